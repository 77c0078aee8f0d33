//! Files with the changes of a volume between two snapshots, for incremental backups.
//!
//! ```text
//! "XSANDIFF" | version: u32 | length: u32 | head: JSON | CRC-32C: u32
//! kind: u8 | offset: u64 | length: u64 | data | CRC-32C: u32         for each change, in order
//! ```
//!
//! All numbers are little-endian. Each checksum covers everything since the last one.
//! The last record has kind `end`. Its offset is the number of changes, and its length is 0.

use std::io::{self, Read, Write};

use serde_json::{Value, json};
use xsan_protocol::checksum::crc32c;

const MAGIC: &[u8; 8] = b"XSANDIFF";
const VERSION: u32 = 1;
const HEAD_BYTES_MAX: u32 = 64 << 10;
/// Longest data of one change.
const DATA_BYTES_MAX: u64 = 32 << 20;

const KIND_DATA: u8 = 1;
const KIND_ZERO: u8 = 2;
const KIND_END: u8 = 255;

/// Describes the changes of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesHead {
    /// The volume that the changes come from.
    pub volume: String,
    /// The name of the snapshot that the changes build on. Empty: they build on an empty volume.
    pub from: String,
    /// The name of the snapshot that they lead to.
    pub to: String,
    pub size_bytes: u64,
    /// The `content_id` of `from` and of `to`. 0: unknown.
    pub content_ids: [u64; 2],
}

impl ChangesHead {
    fn encode(&self) -> String {
        let Self { volume, from, to, size_bytes, content_ids } = self;
        let [from_id, to_id] = content_ids.map(|id| format!("{id:016x}"));
        let fields = json!({
            "volume": volume, "from": from, "to": to, "size_bytes": size_bytes, "from_id": from_id, "to_id": to_id,
        });
        fields.to_string()
    }

    fn decode(text: &str) -> Option<Self> {
        let value: Value = serde_json::from_str(text).ok()?;
        let text = |field: &str| Some(value[field].as_str()?.to_owned());
        let size_bytes = value["size_bytes"].as_u64()?;
        let id = |field| text(field).map_or(Some(0), |id| u64::from_str_radix(&id, 16).ok());
        let content_ids = [id("from_id")?, id("to_id")?];
        Some(Self { volume: text("volume")?, from: text("from")?, to: text("to")?, size_bytes, content_ids })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    Data { offset: u64, data: Vec<u8> },
    Zero { offset: u64, length: u64 },
}

#[derive(Debug, thiserror::Error)]
pub enum ChangesError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("it is no file with changes of a volume")]
    Kind,
    #[error("a newer release wrote it, in format {0}")]
    Version(u32),
    #[error("it is damaged behind byte {0}")]
    Damaged(u64),
    #[error("it ends too early, behind byte {0}")]
    Incomplete(u64),
}

pub struct ChangesWriter<W> {
    output: W,
    count: u64,
}

impl<W: Write> ChangesWriter<W> {
    pub fn new(mut output: W, head: &ChangesHead) -> io::Result<Self> {
        let head = head.encode();
        let mut bytes = MAGIC.to_vec();
        bytes.extend_from_slice(&VERSION.to_le_bytes());
        bytes.extend_from_slice(&(head.len() as u32).to_le_bytes());
        bytes.extend_from_slice(head.as_bytes());
        output.write_all(&bytes)?;
        output.write_all(&crc32c(&bytes).to_le_bytes())?;
        Ok(Self { output, count: 0 })
    }

    pub fn add(&mut self, change: &Change) -> io::Result<()> {
        self.count += 1;
        match change {
            Change::Data { offset, data } => self.record(KIND_DATA, *offset, data.len() as u64, data),
            Change::Zero { offset, length } => self.record(KIND_ZERO, *offset, *length, &[]),
        }
    }

    /// Ends the file. Without this, readers know that it is incomplete.
    pub fn finish(mut self) -> io::Result<W> {
        self.record(KIND_END, self.count, 0, &[])?;
        self.output.flush()?;
        Ok(self.output)
    }

    fn record(&mut self, kind: u8, offset: u64, length: u64, data: &[u8]) -> io::Result<()> {
        let mut bytes = vec![kind];
        bytes.extend_from_slice(&offset.to_le_bytes());
        bytes.extend_from_slice(&length.to_le_bytes());
        bytes.extend_from_slice(data);
        self.output.write_all(&bytes)?;
        self.output.write_all(&crc32c(&bytes).to_le_bytes())
    }
}

pub struct ChangesReader<R> {
    input: R,
    pub head: ChangesHead,
    /// Bytes up to the last complete record.
    read_bytes: u64,
    count: u64,
    /// The next change starts here or later.
    next_offset: u64,
    is_over: bool,
}

impl<R: Read> ChangesReader<R> {
    pub fn new(mut input: R) -> Result<Self, ChangesError> {
        let mut bytes = vec![0; 16];
        input.read_exact(&mut bytes).map_err(|_| ChangesError::Kind)?;
        let number =
            |place: usize| u32::from_le_bytes(bytes[place..place + 4].try_into().expect("four bytes"));
        let (version, length) = (number(8), number(12));
        if bytes[..8] != *MAGIC {
            return Err(ChangesError::Kind);
        }
        if version != VERSION {
            return Err(ChangesError::Version(version));
        }
        if length > HEAD_BYTES_MAX {
            return Err(ChangesError::Damaged(0));
        }
        append(&mut input, &mut bytes, u64::from(length), 0)?;
        check(&mut input, &bytes, 0)?;
        let head = std::str::from_utf8(&bytes[16..]).ok().and_then(ChangesHead::decode);
        let head = head.ok_or(ChangesError::Damaged(0))?;
        Ok(Self { input, head, read_bytes: bytes.len() as u64 + 4, count: 0, next_offset: 0, is_over: false })
    }

    fn next_change(&mut self) -> Result<Option<Change>, ChangesError> {
        let at = self.read_bytes;
        let mut bytes = Vec::new();
        append(&mut self.input, &mut bytes, 17, at)?;
        let number =
            |place: usize| u64::from_le_bytes(bytes[place..place + 8].try_into().expect("eight bytes"));
        let (kind, offset, length) = (bytes[0], number(1), number(9));
        let has_data = kind == KIND_DATA;
        if has_data && length > DATA_BYTES_MAX {
            return Err(ChangesError::Damaged(at));
        }
        append(&mut self.input, &mut bytes, if has_data { length } else { 0 }, at)?;
        check(&mut self.input, &bytes, at)?;
        self.read_bytes += bytes.len() as u64 + 4;
        let end = offset.checked_add(length).filter(|end| *end <= self.head.size_bytes);
        let is_in_order = offset >= self.next_offset && length > 0;
        match (kind, end) {
            (KIND_END, _) if offset == self.count && length == 0 => return Ok(None),
            (KIND_DATA | KIND_ZERO, Some(end)) if is_in_order => self.next_offset = end,
            _ => return Err(ChangesError::Damaged(at)),
        }
        self.count += 1;
        let zero = Change::Zero { offset, length };
        Ok(Some(if has_data { Change::Data { offset, data: bytes.split_off(17) } } else { zero }))
    }
}

/// Ends after the last change, or after the first error.
impl<R: Read> Iterator for ChangesReader<R> {
    type Item = Result<Change, ChangesError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_over {
            return None;
        }
        let next = self.next_change().transpose();
        self.is_over = !matches!(next, Some(Ok(_)));
        next
    }
}

/// Reads `length` more bytes. `at` is the place of the record, for the error.
fn append(input: &mut impl Read, bytes: &mut Vec<u8>, length: u64, at: u64) -> Result<(), ChangesError> {
    let read = input.take(length).read_to_end(bytes)?;
    if read as u64 == length { Ok(()) } else { Err(ChangesError::Incomplete(at)) }
}

/// Compares the checksum behind `bytes`.
fn check(input: &mut impl Read, bytes: &[u8], at: u64) -> Result<(), ChangesError> {
    let mut checksum = Vec::new();
    append(input, &mut checksum, 4, at)?;
    if checksum == crc32c(bytes).to_le_bytes() { Ok(()) } else { Err(ChangesError::Damaged(at)) }
}

#[cfg(test)]
mod tests;
