//! The bytes of the NBD protocol: decodes client messages and encodes replies. No I/O and no state.
//!
//! Used by `handshake`, `session` and `request`. Knows neither volumes nor sockets.
//!
//! Invariants
//! - Decoding any bytes returns a value or a [`Malformed`], and never panics.
//! - Decoding allocates at most in proportion to the bytes received, never by a length they announce.
//!
//! Source: <https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md>, all integers big-endian.

use xsan_formats::error::Code;
use zerocopy::big_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::volume::request::BlockContent;

#[cfg(test)]
mod tests;

const GREETING_MAGIC: u64 = 0x4e42_444d_4147_4943;
const OPTION_MAGIC: u64 = 0x4948_4156_454f_5054;
const OPTION_REPLY_MAGIC: u64 = 0x0003_e889_0455_65a9;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
const CHUNK_MAGIC: u32 = 0x668e_33ef;

/// Longest string that the protocol allows, for example an export name or a query.
pub const STRING_BYTES_MAX: usize = 4096;
/// The metadata context that reports which parts of a volume hold data.
pub const CONTEXT_ALLOCATION: &str = "base:allocation";
pub const CONTEXT_ALLOCATION_ID: u32 = 1;
/// Prefix of a context name, which a snapshot's name completes: `xsan:changed-since:vm-1@monday`.
/// The context uses the states of a dirty bitmap, so that programs for dirty bitmaps understand it.
pub const CONTEXT_CHANGED: &str = "xsan:changed-since:";
pub const CONTEXT_CHANGED_ID: u32 = 2;
/// Number of zero bytes that end the reply to `EXPORT_NAME`, unless both sides agreed to omit them.
pub const EXPORT_NAME_ZEROES: usize = 124;

/// Handshake flags, the same for server and client.
pub mod hello {
    pub const FIXED_NEWSTYLE: u16 = 1;
    pub const NO_ZEROES: u16 = 1 << 1;
}

/// Option numbers.
pub mod option {
    pub const EXPORT_NAME: u32 = 1;
    pub const ABORT: u32 = 2;
    pub const LIST: u32 = 3;
    pub const STARTTLS: u32 = 5;
    pub const INFO: u32 = 6;
    pub const GO: u32 = 7;
    pub const STRUCTURED_REPLY: u32 = 8;
    pub const LIST_META_CONTEXT: u32 = 9;
    pub const SET_META_CONTEXT: u32 = 10;
    /// An option of XSAN: the `ACK` brings the file of a `window`. The client then sends one byte with its channel to the `kernel`.
    pub const POOL: u32 = 0x5802;
}

/// Kinds of option replies. Errors have bit 31 set.
pub mod reply {
    pub const ACK: u32 = 1;
    pub const SERVER: u32 = 2;
    pub const INFO: u32 = 3;
    pub const META_CONTEXT: u32 = 4;
    pub const ERR_UNSUP: u32 = 1 << 31 | 1;
    pub const ERR_POLICY: u32 = 1 << 31 | 2;
    pub const ERR_INVALID: u32 = 1 << 31 | 3;
    pub const ERR_TLS_REQD: u32 = 1 << 31 | 5;
    pub const ERR_UNKNOWN: u32 = 1 << 31 | 6;
}

/// Kinds of information about an export.
pub mod info {
    pub const EXPORT: u16 = 0;
    pub const NAME: u16 = 1;
    pub const BLOCK_SIZE: u16 = 3;
}

/// Transmission flags: the features that an export offers.
mod export {
    pub const HAS_FLAGS: u16 = 1;
    pub const READ_ONLY: u16 = 1 << 1;
    pub const SEND_FLUSH: u16 = 1 << 2;
    pub const SEND_FUA: u16 = 1 << 3;
    pub const SEND_TRIM: u16 = 1 << 5;
    pub const SEND_WRITE_ZEROES: u16 = 1 << 6;
    pub const SEND_DF: u16 = 1 << 7;
    pub const CAN_MULTI_CONN: u16 = 1 << 8;
    pub const SEND_CACHE: u16 = 1 << 10;
    pub const SEND_FAST_ZERO: u16 = 1 << 11;
}

/// Request flags.
pub mod flag {
    pub const FUA: u16 = 1;
    pub const NO_HOLE: u16 = 1 << 1;
    pub const DF: u16 = 1 << 2;
    pub const REQ_ONE: u16 = 1 << 3;
    pub const FAST_ZERO: u16 = 1 << 4;
    /// A flag of XSAN: the data of a read goes to the kernel.
    pub const FOR_KERNEL: u16 = 1 << 14;
    /// A flag of XSAN: the data of a write is in the window.
    pub const IN_WINDOW: u16 = 1 << 15;
}

/// Command numbers.
pub mod command {
    pub const READ: u16 = 0;
    pub const WRITE: u16 = 1;
    pub const DISCONNECT: u16 = 2;
    pub const FLUSH: u16 = 3;
    pub const TRIM: u16 = 4;
    pub const CACHE: u16 = 5;
    pub const WRITE_ZEROES: u16 = 6;
    pub const BLOCK_STATUS: u16 = 7;
    /// A command of XSAN, far from the numbers of the protocol. Earlier releases answer it with `EINVAL`.
    ///
    /// It asks about all blocks from `offset` on, because block status cannot describe more than 4 GiB.
    /// The reply is [`super::chunk_blocks`].
    pub const LIST_BLOCKS: u16 = 0x5801;
}

/// Kinds of chunks of a structured reply.
pub mod chunk {
    pub const DATA: u16 = 1;
    pub const HOLE: u16 = 2;
    pub const BLOCK_STATUS: u16 = 5;
    pub const ERROR: u16 = 1 << 15 | 1;
    pub const ERROR_OFFSET: u16 = 1 << 15 | 2;
}

const CHUNK_DONE: u16 = 1;
const STATE_HOLE: u32 = 1;
const STATE_ZERO: u32 = 1 << 1;
const STATE_CHANGED: u32 = 1;

/// Error numbers of replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u32)]
pub enum Errno {
    Perm = 1,
    Io = 5,
    NoMem = 12,
    Inval = 22,
    NoSpc = 28,
    Overflow = 75,
    NotSup = 95,
    Shutdown = 108,
}

/// The error of a request.
#[derive(Clone, Copy, Debug)]
pub struct Failure {
    pub errno: Errno,
    /// Lost data has the number of a timeout in NBD. So the message of a structured reply names it.
    pub loss: Option<Code>,
}

impl From<Errno> for Failure {
    fn from(errno: Errno) -> Self {
        Self { errno, loss: None }
    }
}

/// Invalid bytes from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    #[error("option with magic {0:#x}")]
    OptionMagic(u64),
    #[error("request with magic {0:#x}")]
    RequestMagic(u32),
    #[error("payload of an option is too short or too long")]
    OptionPayload,
    #[error("string is longer than {STRING_BYTES_MAX} bytes or not UTF-8")]
    String,
}

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct GreetingBytes {
    magic: U64,        // 0
    option_magic: U64, // 8
    flags: U16,        // 16
}
const _: () = assert!(size_of::<GreetingBytes>() == 18);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct OptionBytes {
    magic: U64,  // 0
    option: U32, // 8
    length: U32, // 12
}
const _: () = assert!(size_of::<OptionBytes>() == OptionHeader::SIZE);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct OptionReplyBytes {
    magic: U64,  // 0
    option: U32, // 8
    kind: U32,   // 12
    length: U32, // 16
}
const _: () = assert!(size_of::<OptionReplyBytes>() == 20);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct RequestBytes {
    magic: U32,   // 0
    flags: U16,   // 4
    command: U16, // 6
    cookie: U64,  // 8
    offset: U64,  // 16
    length: U32,  // 24
}
const _: () = assert!(size_of::<RequestBytes>() == Request::SIZE);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct SimpleReplyBytes {
    magic: U32,  // 0
    error: U32,  // 4
    cookie: U64, // 8
}
const _: () = assert!(size_of::<SimpleReplyBytes>() == SIMPLE_REPLY_SIZE);

#[derive(FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
struct ChunkBytes {
    magic: U32,  // 0
    flags: U16,  // 4
    kind: U16,   // 6
    cookie: U64, // 8
    length: U32, // 16
}
const _: () = assert!(size_of::<ChunkBytes>() == 20);

#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct ChunkDataBytes {
    head: ChunkBytes, // 0
    offset: U64,      // 20
}

#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct ChunkHoleBytes {
    head: ChunkBytes, // 0
    offset: U64,      // 20
    length: U32,      // 28
}

#[derive(IntoBytes, Immutable, Unaligned)]
#[repr(C)]
struct ChunkErrorBytes {
    head: ChunkBytes,    // 0
    error: U32,          // 20
    message_length: U16, // 24
}

pub const SIMPLE_REPLY_SIZE: usize = 16;
pub const CHUNK_DATA_SIZE: usize = 28;
pub const CHUNK_HOLE_SIZE: usize = 32;

/// The first bytes that the server sends.
pub fn greeting() -> Vec<u8> {
    let greeting = GreetingBytes {
        magic: GREETING_MAGIC.into(),
        option_magic: OPTION_MAGIC.into(),
        flags: (hello::FIXED_NEWSTYLE | hello::NO_ZEROES).into(),
    };
    greeting.as_bytes().to_vec()
}

/// Header of an option; `length` bytes of payload follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OptionHeader {
    pub option: u32,
    pub length: u32,
}

impl OptionHeader {
    pub const SIZE: usize = 16;

    pub fn decode(bytes: &[u8; Self::SIZE]) -> Result<Self, Malformed> {
        let bytes: OptionBytes = zerocopy::transmute!(*bytes);
        if bytes.magic != OPTION_MAGIC {
            return Err(Malformed::OptionMagic(bytes.magic.get()));
        }
        Ok(Self { option: bytes.option.get(), length: bytes.length.get() })
    }
}

/// Payload of `INFO` and `GO`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportQuery<'a> {
    pub name: &'a str,
    /// Whether the client asked for [`info::NAME`]. Other kinds of information do not depend on the request.
    pub wants_name: bool,
}

impl<'a> ExportQuery<'a> {
    pub fn decode(payload: &'a [u8]) -> Result<Self, Malformed> {
        let (name, rest) = string(payload)?;
        let (count, rest) = U16::read_from_prefix(rest).map_err(|_| Malformed::OptionPayload)?;
        let kinds = <[U16]>::ref_from_bytes(rest).map_err(|_| Malformed::OptionPayload)?;
        if kinds.len() != usize::from(count.get()) {
            return Err(Malformed::OptionPayload);
        }
        Ok(Self { name, wants_name: kinds.iter().any(|kind| *kind == info::NAME) })
    }
}

/// Payload of `LIST_META_CONTEXT` and `SET_META_CONTEXT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContextQuery<'a> {
    pub name: &'a str,
    pub queries: Vec<&'a str>,
}

impl<'a> ContextQuery<'a> {
    pub fn decode(payload: &'a [u8]) -> Result<Self, Malformed> {
        let (name, rest) = string(payload)?;
        let (count, mut rest) = U32::read_from_prefix(rest).map_err(|_| Malformed::OptionPayload)?;
        // The vector grows with the decoded queries, because the announced count may be false.
        let mut queries = Vec::new();
        for _ in 0..count.get() {
            let (query, behind) = string(rest)?;
            queries.push(query);
            rest = behind;
        }
        if rest.is_empty() { Ok(Self { name, queries }) } else { Err(Malformed::OptionPayload) }
    }

    /// Whether a list query matches a context. A query for a namespace matches all of its contexts.
    /// No queries at all mean all contexts.
    pub fn lists(&self, context: &str) -> bool {
        let matches = |query: &&str| *query == context || query.ends_with(':') && context.starts_with(*query);
        self.queries.is_empty() || self.queries.iter().any(matches)
    }

    /// Whether the client selects a context.
    pub fn sets(&self, context: &str) -> bool {
        self.queries.contains(&context)
    }
}

/// Splits off a string that follows its 32-bit length, and returns it with the remaining bytes.
fn string(bytes: &[u8]) -> Result<(&str, &[u8]), Malformed> {
    let (length, rest) = U32::read_from_prefix(bytes).map_err(|_| Malformed::OptionPayload)?;
    let length = length.get() as usize;
    if length > STRING_BYTES_MAX {
        return Err(Malformed::String);
    }
    let (string, rest) = rest.split_at_checked(length).ok_or(Malformed::OptionPayload)?;
    Ok((export_name(string)?, rest))
}

/// Decodes a name that fills a whole payload, as in `EXPORT_NAME`.
pub fn export_name(payload: &[u8]) -> Result<&str, Malformed> {
    if payload.len() > STRING_BYTES_MAX {
        return Err(Malformed::String);
    }
    std::str::from_utf8(payload).map_err(|_| Malformed::String)
}

/// Appends a reply of the given kind to `option`.
pub fn option_reply(out: &mut Vec<u8>, option: u32, kind: u32, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("option replies are short");
    let header = OptionReplyBytes {
        magic: OPTION_REPLY_MAGIC.into(),
        option: option.into(),
        kind: kind.into(),
        length: length.into(),
    };
    out.extend_from_slice(header.as_bytes());
    out.extend_from_slice(payload);
}

/// Payload of [`reply::SERVER`]: one export of a list.
pub fn server_payload(name: &str) -> Vec<u8> {
    let length = u32::try_from(name.len()).expect("volume names are short");
    [&length.to_be_bytes(), name.as_bytes()].concat()
}

/// Payload of [`reply::META_CONTEXT`].
pub fn context_payload(id: u32, name: &str) -> Vec<u8> {
    [&id.to_be_bytes(), name.as_bytes()].concat()
}

/// Payload of [`reply::INFO`] with [`info::EXPORT`].
pub fn info_export(size_bytes: u64, flags: u16) -> Vec<u8> {
    [&info::EXPORT.to_be_bytes()[..], &size_bytes.to_be_bytes(), &flags.to_be_bytes()].concat()
}

/// Payload of [`reply::INFO`] with [`info::NAME`].
pub fn info_name(name: &str) -> Vec<u8> {
    [&info::NAME.to_be_bytes()[..], name.as_bytes()].concat()
}

/// Payload of [`reply::INFO`] with [`info::BLOCK_SIZE`].
pub fn info_block_size(min: u32, preferred: u32, max: u32) -> Vec<u8> {
    let kind = info::BLOCK_SIZE.to_be_bytes();
    [&kind[..], &min.to_be_bytes(), &preferred.to_be_bytes(), &max.to_be_bytes()].concat()
}

/// Appends the reply to `EXPORT_NAME`, which ends the handshake.
pub fn export_name_reply(out: &mut Vec<u8>, size_bytes: u64, flags: u16, no_zeroes: bool) {
    out.extend_from_slice(&size_bytes.to_be_bytes());
    out.extend_from_slice(&flags.to_be_bytes());
    if !no_zeroes {
        out.resize(out.len() + EXPORT_NAME_ZEROES, 0);
    }
}

/// The transmission flags of every export.
///
/// `CAN_MULTI_CONN` is correct because a flush covers the writes of all connections to the volume.
/// `DF` is valid only with structured replies.
pub const fn export_flags(structured: bool, read_only: bool) -> u16 {
    let writes = export::SEND_FUA | export::SEND_TRIM | export::SEND_WRITE_ZEROES | export::SEND_FAST_ZERO;
    let flags = export::HAS_FLAGS
        | export::SEND_FLUSH
        | export::CAN_MULTI_CONN
        | export::SEND_CACHE
        | if read_only { export::READ_ONLY } else { writes };
    if structured { flags | export::SEND_DF } else { flags }
}

/// Header of a request; `length` bytes of data follow if it is a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub flags: u16,
    pub command: u16,
    /// Chosen by the client; the reply repeats it.
    pub cookie: u64,
    pub offset: u64,
    pub length: u32,
}

impl Request {
    pub const SIZE: usize = 28;

    pub fn decode(bytes: &[u8; Self::SIZE]) -> Result<Self, Malformed> {
        let bytes: RequestBytes = zerocopy::transmute!(*bytes);
        if bytes.magic != REQUEST_MAGIC {
            return Err(Malformed::RequestMagic(bytes.magic.get()));
        }
        Ok(Self {
            flags: bytes.flags.get(),
            command: bytes.command.get(),
            cookie: bytes.cookie.get(),
            offset: bytes.offset.get(),
            length: bytes.length.get(),
        })
    }

    pub fn encode(&self) -> [u8; Self::SIZE] {
        let bytes = RequestBytes {
            magic: REQUEST_MAGIC.into(),
            flags: self.flags.into(),
            command: self.command.into(),
            cookie: self.cookie.into(),
            offset: self.offset.into(),
            length: self.length.into(),
        };
        zerocopy::transmute!(bytes)
    }
}

/// Header of a simple reply; the data follows if it answers a read.
pub fn simple_reply(cookie: u64, error: Option<Errno>) -> [u8; SIMPLE_REPLY_SIZE] {
    let bytes = SimpleReplyBytes {
        magic: SIMPLE_REPLY_MAGIC.into(),
        error: error.map_or(0, |error| error as u32).into(),
        cookie: cookie.into(),
    };
    zerocopy::transmute!(bytes)
}

fn chunk_head(cookie: u64, kind: u16, done: bool, length: usize) -> ChunkBytes {
    ChunkBytes {
        magic: CHUNK_MAGIC.into(),
        flags: if done { CHUNK_DONE } else { 0 }.into(),
        kind: kind.into(),
        cookie: cookie.into(),
        length: u32::try_from(length).expect("a chunk is no longer than the longest request").into(),
    }
}

/// Header of a data chunk; `length` bytes of the volume from `offset` follow.
pub fn chunk_data(cookie: u64, offset: u64, length: usize, done: bool) -> [u8; CHUNK_DATA_SIZE] {
    let head = chunk_head(cookie, chunk::DATA, done, 8 + length);
    zerocopy::transmute!(ChunkDataBytes { head, offset: offset.into() })
}

/// A chunk for `length` zero bytes at `offset`.
pub fn chunk_hole(cookie: u64, offset: u64, length: u32, done: bool) -> [u8; CHUNK_HOLE_SIZE] {
    let head = chunk_head(cookie, chunk::HOLE, done, 12);
    zerocopy::transmute!(ChunkHoleBytes { head, offset: offset.into(), length: length.into() })
}

/// An error chunk for the part of the request that begins at `offset`, or without one for all of it.
pub fn chunk_error(cookie: u64, failure: Failure, offset: Option<u64>, done: bool) -> Vec<u8> {
    let message = failure.loss.map_or_else(String::new, |code| format!("error {code:?}: {}", code.what()));
    chunk_message(cookie, failure.errno, &message, offset, done)
}

/// Like `chunk_error`, with any message.
pub fn chunk_message(cookie: u64, errno: Errno, message: &str, offset: Option<u64>, done: bool) -> Vec<u8> {
    let kind = if offset.is_some() { chunk::ERROR_OFFSET } else { chunk::ERROR };
    let rest = Vec::from_iter(message.bytes().chain(offset.into_iter().flat_map(u64::to_be_bytes)));
    let head = chunk_head(cookie, kind, done, 6 + rest.len());
    let (error, message_length) = ((errno as u32).into(), (message.len() as u16).into());
    [ChunkErrorBytes { head, error, message_length }.as_bytes(), &rest].concat()
}

/// Appends a chunk of the reply to a block status request.
///
/// An extent is its length and the answer: whether it holds data, or whether it has changed.
pub fn chunk_block_status(out: &mut Vec<u8>, cookie: u64, context: u32, extents: &[(u32, bool)], done: bool) {
    let head = chunk_head(cookie, chunk::BLOCK_STATUS, done, 4 + 8 * extents.len());
    out.extend_from_slice(head.as_bytes());
    out.extend_from_slice(&context.to_be_bytes());
    for (length, answer) in extents {
        let state = match (context, answer) {
            (CONTEXT_CHANGED_ID, true) => STATE_CHANGED,
            (CONTEXT_CHANGED_ID, false) | (_, true) => 0,
            (_, false) => STATE_HOLE | STATE_ZERO,
        };
        out.extend_from_slice(&length.to_be_bytes());
        out.extend_from_slice(&state.to_be_bytes());
    }
}

/// The reply to `LIST_BLOCKS`: a chunk of block status for context 0, whose lengths count blocks.
///
/// State 0: the blocks equal the selected snapshot. 1: only block status can say. 3: they count as changed, and are zeroes.
pub fn chunk_blocks(out: &mut Vec<u8>, cookie: u64, runs: &[(u32, BlockContent)]) {
    out.extend_from_slice(chunk_head(cookie, chunk::BLOCK_STATUS, true, 4 + 8 * runs.len()).as_bytes());
    out.extend_from_slice(&0_u32.to_be_bytes());
    for (count, content) in runs {
        let state = match content {
            BlockContent::Same => 0,
            BlockContent::Unknown => STATE_CHANGED,
            BlockContent::Zero => STATE_CHANGED | STATE_ZERO,
        };
        out.extend_from_slice(&count.to_be_bytes());
        out.extend_from_slice(&state.to_be_bytes());
    }
}
