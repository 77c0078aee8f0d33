//! Compresses a unit into whole pages, and back.
//!
//! Each quarter of the unit is compressed by itself, so a small read decompresses only 16 KiB.
//! The pages begin with the compressed length of each quarter, as a little-endian u16. Zeroes follow the data.
//! LZ4 data is a block without a frame, and zstd data is one frame.

use std::cell::RefCell;
use std::ops::Range;

use xsan_formats::disk::block_record::PACKED_PAGES_MAX;
use xsan_formats::policy::Compression;
use xsan_formats::units::{PAGE_SIZE, PAGES_PER_UNIT, UNIT_SIZE};
use zstd::bulk::{Compressor, Decompressor};

const PIECES: usize = 4;
const PIECE_PAGES: usize = PAGES_PER_UNIT / PIECES;
const PIECE_BYTES: usize = PIECE_PAGES * PAGE_SIZE;
const LENGTHS_BYTES: usize = PIECES * size_of::<u16>();
/// The fastest regular level, because a shard serves no client while it packs a unit.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    static ZSTD: RefCell<(Compressor<'static>, Decompressor<'static>)> = RefCell::new((
        Compressor::new(ZSTD_LEVEL).expect("zstd has this level"),
        Decompressor::new().expect("a context without a dictionary needs only memory"),
    ));
}

/// Returns the pages of a packed unit; `None` if the unit does not shrink enough.
///
/// The result has been decompressed and compared. So a fault of the codec or of memory cannot reach the device.
pub fn pack(codec: Compression, unit: &[u8]) -> Option<Vec<u8>> {
    assert!(unit.len() == UNIT_SIZE);
    let mut packed = vec![0; LENGTHS_BYTES + PIECES * lz4_flex::block::get_maximum_output_size(PIECE_BYTES)];
    let mut end = LENGTHS_BYTES;
    for (index, piece) in unit.chunks(PIECE_BYTES).enumerate() {
        let data = &mut packed[end..];
        let length = match codec {
            Compression::None => None,
            Compression::Lz4 => lz4_flex::block::compress_into(piece, data).ok(),
            Compression::Zstd => ZSTD.with_borrow_mut(|(zstd, _)| zstd.compress_to_buffer(piece, data).ok()),
        }?;
        packed.as_chunks_mut().0[index] = u16::try_from(length).ok()?.to_le_bytes();
        end += length;
    }
    let pages = end.div_ceil(PAGE_SIZE);
    if pages > usize::from(PACKED_PAGES_MAX) {
        return None;
    }
    packed.truncate(end);
    packed.resize(pages * PAGE_SIZE, 0);
    packed.shrink_to_fit();
    let mut check = vec![0; UNIT_SIZE];
    (unpack(codec, &packed, &mut check, 0..PAGES_PER_UNIT) && check == unit).then_some(packed)
}

/// Decompresses at least these pages of a packed unit. Returns false if a quarter is damaged, and zeroes that one.
pub fn unpack(codec: Compression, packed: &[u8], unit: &mut [u8], pages: Range<usize>) -> bool {
    assert!(unit.len() == UNIT_SIZE && packed.len() >= PAGE_SIZE);
    let wanted = pages.start / PIECE_PAGES..pages.end.div_ceil(PIECE_PAGES);
    let (mut end, mut is_intact) = (LENGTHS_BYTES, true);
    for (index, piece) in unit.chunks_mut(PIECE_BYTES).enumerate() {
        let start = end;
        end += usize::from(u16::from_le_bytes(packed.as_chunks().0[index]));
        if !wanted.contains(&index) {
            continue;
        }
        let length = packed.get(start..end).and_then(|data| match codec {
            Compression::None => None,
            Compression::Lz4 => lz4_flex::block::decompress_into(data, piece).ok(),
            Compression::Zstd => {
                ZSTD.with_borrow_mut(|(_, zstd)| zstd.decompress_to_buffer(data, piece).ok())
            }
        });
        if length != Some(PIECE_BYTES) {
            piece.fill(0);
            is_intact = false;
        }
    }
    is_intact
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Random;

    /// A unit with this many random bytes, and zeroes behind them.
    fn unit(random_bytes: usize) -> Vec<u8> {
        let mut random = Random::new(1);
        Vec::from_iter((0..UNIT_SIZE).map(|at| if at < random_bytes { random.next() as u8 } else { 0 }))
    }

    #[test]
    fn a_unit_is_packed_only_if_it_saves_two_pages() {
        for codec in [Compression::Lz4, Compression::Zstd] {
            let pages =
                |random_bytes| pack(codec, &unit(random_bytes)).map(|packed| packed.len() / PAGE_SIZE);
            assert_eq!([0, 54 << 10, 57 << 10, UNIT_SIZE].map(pages), [Some(1), Some(14), None, None]);
        }
    }

    #[test]
    fn damaged_pages_never_cause_a_panic() {
        let (mut random, mut out) = (Random::new(2), vec![0; UNIT_SIZE]);
        let text = Vec::from_iter((0..UNIT_SIZE).map(|_| b'a' + random.below(3) as u8));
        for codec in [Compression::Lz4, Compression::Zstd] {
            let packed = pack(codec, &text).unwrap();
            let refused = (0..500).filter(|round| {
                let mut damaged = packed.clone();
                damaged[random.below(if round % 2 == 0 { 16 } else { 8192 }) as usize] = random.next() as u8;
                !unpack(codec, &damaged, &mut out, 0..PAGES_PER_UNIT)
            });
            assert!(refused.count() > 100);
            assert!(unpack(codec, &packed, &mut out, 0..PAGES_PER_UNIT) && out == text);
        }
    }
}
