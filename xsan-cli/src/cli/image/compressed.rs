//! Reads compressed streams. A stream may have several members, as parallel compressors write them.
//!
//! Invariant: a reader reports its end only after the end of a member, and after its checksum has matched.
//! The format lzma has no checksum, and only one member.

use std::io::{self, BufRead, BufReader, Cursor, Read};

use lzma_rust2::{Action, LzmaStream, Status};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};

const BUFFER_BYTES: usize = 256 << 10;
/// The window of `zstd --long=31`, and more than the dictionary of any xz file.
const WINDOW_BYTES_MAX: u64 = 2 << 30;

pub type Input<'a> = Box<dyn Read + 'a>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compression {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    Lzma,
}

impl Compression {
    /// Bytes that [`Compression::of`] needs.
    pub const HEAD_BYTES: usize = 14;

    /// Recognises the first bytes of a stream.
    pub fn of(head: &[u8]) -> Option<Self> {
        match head {
            [0x1f, 0x8b, 8, 0..0x20, ..] => Some(Self::Gzip),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            // pzstd begins with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [b'B', b'Z', b'h', b'1'..=b'9', 0x31 | 0x17, ..] => Some(Self::Bzip2),
            _ => is_lzma(head).then_some(Self::Lzma),
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Xz => "xz",
            Self::Zstd => "zstd",
            Self::Bzip2 => "bzip2",
            Self::Lzma => "lzma",
        }
    }

    /// Returns the unpacked bytes.
    pub fn decoder(self, input: Input<'_>) -> Input<'_> {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            Self::Xz => {
                Box::new(lzma_rust2::XzReader::new_mem_limit(input, true, (WINDOW_BYTES_MAX >> 10) as u32))
            }
            Self::Bzip2 => Box::new(bzip2::bufread::MultiBzDecoder::new(input)),
            Self::Lzma => {
                let decoder = LzmaStream::new_mem_limit((WINDOW_BYTES_MAX >> 10) as u32, None);
                Box::new(Lzma { input, decoder, has_ended: false })
            }
            Self::Zstd => {
                let mut decoder = FrameDecoder::new();
                decoder.set_max_window_size(WINDOW_BYTES_MAX);
                Box::new(Zstd { input, decoder, is_in_frame: false })
            }
        }
    }
}

/// The format lzma has no signature. Like xz, this accepts only the values that encoders write to its header.
fn is_lzma(head: &[u8]) -> bool {
    let Some(&[properties, a, b, c, d, ref size @ .., first]) = head.first_chunk::<14>() else {
        return false;
    };
    let (dictionary, size) = (u32::from_le_bytes([a, b, c, d]), u64::from_le_bytes(*size));
    // 2^n or 2^n + 2^(n-1).
    let is_dictionary = dictionary >= 4096 && matches!(dictionary >> dictionary.trailing_zeros(), 1 | 3);
    // Sparse binary data can look like a known size, so that counts only with the default properties.
    let is_size = size == u64::MAX || (properties == 0x5d && (1..1 << 48).contains(&size));
    properties < 225 && is_dictionary && is_size && first == 0
}

/// Refuses bytes behind the end of the stream, which may be a further part of the disk.
struct Lzma<R> {
    input: R,
    decoder: LzmaStream,
    has_ended: bool,
}

impl<R: BufRead> Read for Lzma<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        while !self.has_ended && !bytes.is_empty() {
            let packed = self.input.fill_buf()?;
            let action = if packed.is_empty() { Action::Finish } else { Action::Run };
            let step = self.decoder.process(packed, bytes, action)?;
            self.input.consume(step.bytes_consumed);
            self.has_ended = step.status == Status::StreamEnd;
            if step.bytes_produced > 0 {
                return Ok(step.bytes_produced);
            }
            if action == Action::Finish && !self.has_ended {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        if self.has_ended && !(self.decoder.unused_input().is_empty() && self.input.fill_buf()?.is_empty()) {
            return Err(io::Error::other("other bytes follow the end of the lzma stream"));
        }
        Ok(0)
    }
}

/// Returns the first `length` bytes, and the whole input.
pub fn peek(mut input: Input<'_>, length: usize) -> io::Result<(Vec<u8>, Input<'_>)> {
    let mut head = Vec::with_capacity(length);
    input.by_ref().take(length as u64).read_to_end(&mut head)?;
    Ok((head.clone(), Box::new(Cursor::new(head).chain(input))))
}

/// The reader of ruzstd stops after one frame, and does not compare its checksum.
struct Zstd<R> {
    input: R,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl<R: BufRead> Zstd<R> {
    /// Returns false at the end of the input.
    fn begin_frame(&mut self) -> io::Result<bool> {
        while !self.input.fill_buf()?.is_empty() {
            match self.decoder.reset(&mut self.input) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let length = u64::from(length);
                    if io::copy(&mut self.input.by_ref().take(length), &mut io::sink())? < length {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                }
                Err(error) => return Err(io::Error::other(error)),
            }
        }
        Ok(false)
    }
}

impl<R: BufRead> Read for Zstd<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        loop {
            self.is_in_frame = self.is_in_frame || self.begin_frame()?;
            if !self.is_in_frame || bytes.is_empty() {
                return Ok(0);
            }
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                self.decoder.decode_blocks(&mut self.input, one).map_err(io::Error::other)?;
            }
            let count = self.decoder.read(bytes)?;
            if count > 0 {
                return Ok(count);
            }
            let stored = self.decoder.get_checksum_from_data();
            if stored.is_some() && stored != self.decoder.get_calculated_checksum() {
                return Err(io::Error::other("the checksum of a zstd frame does not match"));
            }
            self.is_in_frame = false;
        }
    }
}
