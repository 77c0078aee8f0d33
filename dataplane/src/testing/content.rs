//! Content of test writes: every byte of a sector depends on the write and on the sector's address.
//!
//! So a check finds a page at a wrong address, even from the same write, and a sector mixed from two writes.

use xsan_formats::units::SECTOR_SIZE;

use super::history::Sector;

/// The word at `index` of a sector written with `value`. The first word is the value itself; 0 means zeroes.
const fn word(value: u64, (block, page, sector): Sector, index: u64) -> u64 {
    if value == 0 || index == 0 {
        return value;
    }
    let place = block.rotate_left(40) ^ (page as u64) << 32 ^ (sector as u64) << 16 ^ index;
    (value ^ place.rotate_left(23)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Fills `bytes` with the content that a write of `value` leaves in these sectors.
pub fn fill(bytes: &mut [u8], sectors: impl Iterator<Item = Sector>, value: u64) {
    for (sector, bytes) in sectors.zip(bytes.as_chunks_mut::<{ SECTOR_SIZE as usize }>().0) {
        for (index, bytes) in (0..).zip(bytes.as_chunks_mut::<8>().0) {
            bytes.copy_from_slice(&word(value, sector, index).to_le_bytes());
        }
    }
}

/// Returns the value with which a sector was written.
///
/// # Errors
/// Some bytes come from another write or from another address.
pub fn value_of(bytes: &[u8], sector: Sector) -> Result<u64, String> {
    let words = bytes.as_chunks::<8>().0.iter();
    let mut words = words.map(|bytes| u64::from_le_bytes(*bytes));
    let value = words.next().expect("a sector is longer than a word");
    match (1..).zip(words).find(|(index, found)| *found != word(value, sector, *index)) {
        None => Ok(value),
        Some((index, found)) => Err(format!(
            "sector {sector:?} begins like a write of {value}, but its word {index} is {found:#x}"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: Sector = (1, 1, 1);

    fn written(value: u64) -> Vec<u8> {
        let mut bytes = vec![0xee; SECTOR_SIZE as usize];
        fill(&mut bytes, [PLACE].into_iter(), value);
        bytes
    }

    #[test]
    fn a_wrong_byte_or_a_wrong_address_is_found() {
        assert_eq!((value_of(&written(5), PLACE), value_of(&written(0), PLACE)), (Ok(5), Ok(0)));
        for place in [(2, 1, 1), (1, 2, 1), (1, 1, 2)] {
            value_of(&written(5), place).expect_err("the content belongs to another sector");
        }
        for byte in 0..SECTOR_SIZE as usize {
            for value in [0, 5] {
                let mut bytes = written(value);
                bytes[byte] ^= 1;
                assert_ne!(value_of(&bytes, PLACE), Ok(value), "byte {byte}");
            }
        }
    }
}
