//! Recognises files that begin like a raw disk, and have their signature at the end.
//!
//! A guest can write any bytes there too, so a signature counts only if it fits the length of the file.
//! Sources: Microsoft's "Virtual Hard Disk Image Format Specification", and PKWARE's APPNOTE.TXT, 4.3.16.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};

use crate::error::image::ImageError;

pub const VHD_FOOTER_BYTES: usize = 512;
const ZIP_END_BYTES: usize = 22;
/// The end record of a zip archive, with the longest comment.
pub const TAIL_BYTES: usize = ZIP_END_BYTES + u16::MAX as usize;

/// Returns the last bytes of a file or device, and its length.
pub fn read(mut file: &File) -> io::Result<(Vec<u8>, u64)> {
    let (length, mut tail) = (file.seek(SeekFrom::End(0))?, Vec::new());
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES as u64)))?;
    file.take(TAIL_BYTES as u64).read_to_end(&mut tail)?;
    Ok((tail, length))
}

/// Whether a file of `length` bytes that ends with `tail` is a fixed VHD: a raw disk and a footer.
pub fn is_fixed_vhd(tail: &[u8], length: u64) -> bool {
    tail.last_chunk::<VHD_FOOTER_BYTES>().is_some_and(|footer| {
        footer.starts_with(b"conectix")
            && footer[60..64] == [0, 0, 0, 2]
            && footer[48..56] == (length - VHD_FOOTER_BYTES as u64).to_be_bytes()
    })
}

/// Refuses a file whose last bytes are the end record of a zip archive.
pub fn check_no_zip(tail: &[u8], image: &str) -> Result<(), ImageError> {
    let is_end = |(comment_bytes, record): (usize, &[u8])| {
        record.starts_with(b"PK\x05\x06")
            && usize::from(u16::from_le_bytes([record[20], record[21]])) == comment_bytes
    };
    if !tail.windows(ZIP_END_BYTES).rev().enumerate().any(is_end) {
        return Ok(());
    }
    let why = "it is the end of a zip archive; join the parts of a split one first: zip -s 0 NAME.zip --out whole.zip";
    Err(ImageError::NotADisk { image: image.to_owned(), why: why.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_may_contain_a_zip_archive_or_a_vhd() {
        let end = [b"PK\x05\x06".as_slice(), &[0; 16], b"\x02\0hi"].concat();
        assert!(check_no_zip(&end, "a").is_err());
        assert!(check_no_zip(&[&end[..], &[0; 488]].concat(), "a").is_ok());
        let mut footer = [0; VHD_FOOTER_BYTES];
        footer[..8].copy_from_slice(b"conectix");
        (footer[54], footer[63]) = (4, 2);
        assert!(is_fixed_vhd(&footer, 1024 + 512));
        assert!(!is_fixed_vhd(&footer, 4096));
    }
}
