//! Recognises a raw disk that was cut. It has no header, but its partition table or file system may name its length.
//!
//! Sources: chapter 5 of the UEFI specification, and the superblocks in Linux's `fs/ext4/ext4.h` and `xfs_format.h`.

use xsan_protocol::units::SECTOR_SIZE;

use super::ends::{big, little};
use crate::error::image::ImageError;

const SECTOR: u64 = SECTOR_SIZE as u64;

/// Checks that a disk that begins with `head` can have `length` bytes.
pub fn check_length(head: &[u8], length: u64, image: &str) -> Result<(), ImageError> {
    let ends = [("partition table", mbr(head).max(gpt(head))), ("file system", ext(head).max(xfs(head)))];
    let why = match ends.into_iter().find(|(_, end)| *end > Some(length)) {
        Some((part, Some(end))) => format!("it has {length} bytes, and its {part} needs {end}"),
        _ if !length.is_multiple_of(SECTOR) => format!("its {length} bytes end within a sector"),
        _ => return Ok(()),
    };
    Err(ImageError::RawCutOff { image: image.to_owned(), why })
}

fn mbr(head: &[u8]) -> Option<u64> {
    /// Its length says nothing about the disk.
    const PROTECTIVE: u8 = 0xee;
    let entries = head.get(446..512)?.strip_suffix(b"\x55\xaa")?.as_chunks::<16>().0;
    // The boot sector of a file system has the same signature, and code in place of the table.
    if entries.iter().any(|entry| entry[0] & 0x7f != 0) {
        return None;
    }
    let used = entries.iter().filter(|entry| ![0, PROTECTIVE].contains(&entry[4]));
    used.map(|entry| (little(&entry[8..12]) + little(&entry[12..16])) * SECTOR).max()
}

/// The header is in the second sector, and names the place of its copy in the last one.
fn gpt(head: &[u8]) -> Option<u64> {
    [SECTOR, 4096].into_iter().find_map(|sector| {
        let header =
            head.get(sector as usize..)?.get(..40).filter(|header| header.starts_with(b"EFI PART"))?;
        little(&header[32..40]).checked_add(1)?.checked_mul(sector)
    })
}

fn ext(head: &[u8]) -> Option<u64> {
    const HAS_64_BITS: u8 = 0x80;
    let block = head.get(1024..2048).filter(|block| block[56..58] == [0x53, 0xef])?;
    let block_bytes = 1024 << Some(little(&block[24..28])).filter(|shift| *shift <= 6)?;
    let high = if block[96] & HAS_64_BITS == 0 { 0 } else { little(&block[336..340]) };
    (high << 32 | little(&block[4..8])).checked_mul(block_bytes)
}

fn xfs(head: &[u8]) -> Option<u64> {
    let block = head.get(..16).filter(|block| block.starts_with(b"XFSB"))?;
    big(&block[8..16]).checked_mul(big(&block[4..8]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_table_and_superblock_shows_a_missing_end() {
        const LENGTH: u64 = 1 << 20;
        let disks: [&[(usize, &[u8])]; 5] = [
            &[(450, b"\x83\0\0\0\0\x04\0\0\0\x04"), (510, b"\x55\xaa")],
            &[(450, b"\xee\0\0\0\x01\0\0\0\xff\xff\xff\xff"), (510, b"\x55\xaaEFI PART"), (544, b"\xff\x07")],
            &[(4096, b"EFI PART"), (4128, b"\xff")],
            &[(1028, b"\0\x01"), (1048, b"\x02"), (1080, b"\x53\xef")],
            &[(0, b"XFSB\0\0\x10\0\0\0\0\0\0\0\x01\0")],
        ];
        for fields in disks {
            let mut head = [0; 8192];
            for (offset, bytes) in fields {
                head[*offset..][..bytes.len()].copy_from_slice(bytes);
            }
            let fits = [LENGTH - SECTOR, LENGTH, LENGTH + 1, 2 * LENGTH]
                .map(|length| check_length(&head, length, "a").is_ok());
            assert_eq!(fits, [false, true, false, true], "{fields:?}");
        }
    }
}
