//! Bounds the chunks of an `aws-chunked` body. s3s keeps each chunk in memory, and accepts chunks of 4 GiB.
//!
//! Some clients send a whole object as one unsigned chunk. Such a chunk is split. A signed one cannot be, and has a limit.
//! It is joined into one piece, because each piece that s3s keeps would hold a whole buffer of the connection.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use s3s::{S3Result, s3_error};

use crate::limits::SIGNED_CHUNK_BYTES_MAX;

const LINE_BYTES_MAX: usize = 256;
const LINE_END: &[u8] = b"\r\n";

/// The place in the body. With all counts at 0, the first line of a chunk follows.
#[derive(Default)]
pub struct Splitter {
    line: Vec<u8>,
    /// Remaining data of an unsigned chunk.
    bytes_to_split: u64,
    /// Remaining data of a signed chunk.
    bytes_to_join: u64,
    joined: BytesMut,
    /// Bytes behind these that pass unchanged.
    bytes_to_pass: u64,
}

fn take(data: &mut Bytes, left: &mut u64) -> Bytes {
    let piece = data.split_to((*left).min(data.len() as u64) as usize);
    *left -= piece.len() as u64;
    piece
}

impl Splitter {
    /// The size of the signed chunk that is arriving, or 0.
    pub fn signed_bytes(&self) -> usize {
        self.joined.len() + self.bytes_to_join as usize
    }

    /// The part of it that has arrived.
    pub fn joined_bytes(&self) -> usize {
        self.joined.len()
    }

    /// Takes the next bytes of the body, and appends those that s3s gets instead.
    pub fn push(&mut self, mut data: Bytes, output: &mut VecDeque<Bytes>) -> S3Result {
        while !data.is_empty() {
            if self.bytes_to_split > 0 {
                let piece = take(&mut data, &mut self.bytes_to_split);
                output.extend([format!("{:x}\r\n", piece.len()).into(), piece]);
                // The last piece keeps the client's line end, so that s3s checks it.
                output.extend((self.bytes_to_split > 0).then_some(Bytes::from_static(LINE_END)));
            } else if self.bytes_to_join > 0 {
                self.joined.reserve(self.bytes_to_join as usize);
                self.joined.extend_from_slice(&take(&mut data, &mut self.bytes_to_join));
                if self.bytes_to_join == 0 {
                    output.push_back(std::mem::take(&mut self.joined).freeze());
                }
            } else if self.bytes_to_pass > 0 {
                output.push_back(take(&mut data, &mut self.bytes_to_pass));
            } else {
                let end = data.iter().position(|byte| *byte == b'\n');
                self.line.extend_from_slice(&data.split_to(end.map_or(data.len(), |index| index + 1)));
                if self.line.len() > LINE_BYTES_MAX {
                    return Err(s3_error!(IncompleteBody, "a chunk does not begin with its size"));
                }
                if end.is_some() {
                    self.begin_chunk(output)?;
                }
            }
        }
        Ok(())
    }

    fn begin_chunk(&mut self, output: &mut VecDeque<Bytes>) -> S3Result {
        let line = std::mem::take(&mut self.line);
        let digits = line.split(|byte| b";\r".contains(byte)).next().unwrap_or_default();
        let size = str::from_utf8(digits).ok().and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let size = size.ok_or_else(|| s3_error!(IncompleteBody, "a chunk does not begin with its size"))?;
        if size > 0 && !line.contains(&b';') {
            (self.bytes_to_split, self.bytes_to_pass) = (size, LINE_END.len() as u64);
            return Ok(());
        }
        if size > SIGNED_CHUNK_BYTES_MAX {
            return Err(s3_error!(
                InvalidRequest,
                "a signed chunk has more than {SIGNED_CHUNK_BYTES_MAX} bytes"
            ));
        }
        // Trailers follow the empty chunk. s3s bounds them.
        self.bytes_to_pass = if size == 0 { u64::MAX } else { LINE_END.len() as u64 };
        self.bytes_to_join = size;
        // s3s reads only 8 digits, so leading zeroes are dropped.
        output.push_back([format!("{size:x}").as_bytes(), &line[digits.len()..]].concat().into());
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(pieces: &[&'static str]) -> Option<Vec<u8>> {
        let (mut splitter, mut output) = (Splitter::default(), VecDeque::new());
        pieces.iter().try_for_each(|piece| splitter.push(Bytes::from(*piece), &mut output)).ok()?;
        Some(output.into_iter().flatten().collect())
    }

    #[test]
    fn an_unsigned_chunk_is_split_as_it_arrives() {
        let output = split(&["5\r", "\nab", "cde\r\n0\r\nname:value\r\n\r\n"]);
        assert_eq!(output.as_deref(), Some(&b"2\r\nab\r\n3\r\ncde\r\n0\r\nname:value\r\n\r\n"[..]));
    }

    #[test]
    fn a_signed_chunk_passes_unless_it_is_too_large() {
        let output = split(&["3;s=1\r\na", "\nc\r\n0;s=2\r\n\r\n"]);
        assert_eq!(output.as_deref(), Some(&b"3;s=1\r\na\nc\r\n0;s=2\r\n\r\n"[..]));
        assert_eq!(split(&["800001;s=1\r\n"]), None);
        assert_eq!(split(&["data\r\n"]), None);
    }

    #[test]
    fn a_signed_chunk_becomes_one_piece() {
        let (mut splitter, mut output) = (Splitter::default(), VecDeque::new());
        for (piece, signed_bytes) in [("3;s=1\r\na", 3), ("b", 3), ("c", 0)] {
            splitter.push(piece.into(), &mut output).expect("the chunk is valid");
            assert_eq!(splitter.signed_bytes(), signed_bytes);
        }
        assert_eq!(output, ["3;s=1\r\n", "abc"]);
    }
}
