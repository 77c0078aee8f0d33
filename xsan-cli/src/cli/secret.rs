//! Reads a secret of one line from a file. Other users can read a command line.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use crate::failure::Failure;

const BYTES_MAX: u64 = 16 << 10;

/// Returns the line without the blanks around it. `-` stands for standard input.
pub fn read(path: &Path) -> Result<String, Failure> {
    let line = || {
        let mut bytes = Vec::new();
        match path.as_os_str() == "-" {
            true => io::stdin().take(BYTES_MAX).read_to_end(&mut bytes)?,
            false => File::open(path)?.take(BYTES_MAX).read_to_end(&mut bytes)?,
        };
        parse(&bytes).ok_or_else(|| io::Error::other("it must have one line of text, with the secret alone"))
    };
    line().map_err(|error| Failure::unusable(path.display(), error))
}

/// PowerShell saves text as UTF-16.
fn parse(bytes: &[u8]) -> Option<String> {
    let wide = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16(&Vec::from_iter(bytes.as_chunks().0.iter().copied().map(unit))).ok()
    };
    let text = match bytes {
        [0xff, 0xfe, ..] => wide(u16::from_le_bytes)?,
        [0xfe, 0xff, ..] => wide(u16::from_be_bytes)?,
        _ => str::from_utf8(bytes).ok()?.to_owned(),
    };
    let line = text.trim_start_matches('\u{feff}').trim();
    (!line.is_empty() && !line.contains(char::is_control)).then(|| line.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_read_as_people_save_it() {
        for saved in [
            &b"a+b"[..],
            b" a+b\n\n",
            b"\xef\xbb\xbfa+b\r\n",
            b"\xff\xfea\0+\0b\0\r\0\n\0",
            b"\xfe\xff\0a\0+\0b",
        ] {
            assert_eq!(parse(saved).as_deref(), Some("a+b"), "{saved:?}");
        }
        for saved in [&b"\n"[..], b"id\nsecret\n", b"\xe9"] {
            assert_eq!(parse(saved), None, "{saved:?}");
        }
    }
}
