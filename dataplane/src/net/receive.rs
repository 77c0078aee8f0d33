//! Receiver: the reading half of a connection. One system call can fill its buffer with many requests.
//!
//! Used by peer connections and by gateways. It knows only bytes.
//!
//! - A small payload is copied once, out of the receive buffer.
//! - Of a large payload, only the bytes that arrived with its header are copied.
//!   The kernel writes the remaining bytes directly into the payload's buffer.
//! - Another large payload is likely to follow. So until a small one, the receiver asks only for the bytes that it needs.

use std::cell::Cell;
use std::io;
use std::rc::Rc;

use monoio::buf::IoBufMut;
use monoio::io::AsyncReadRent;

use crate::disk::buffers::BufferMut;

/// Initial size of the receive buffer, enough for a handshake.
const BYTES_FIRST: usize = 4096;
/// A payload of this size is received directly into its buffer.
const DIRECT_BYTES_MIN: usize = 32 * 1024;
/// After a large payload, this many messages without a payload are received without the bytes behind them.
const EXACT_MESSAGES: u8 = 32;

/// Why no further data can be received.
#[derive(Debug, thiserror::Error)]
pub enum ReceiveError {
    #[error("the connection ended in the middle of a message")]
    Truncated,
    #[error("receiving failed: {0}")]
    Io(#[from] io::Error),
}

pub struct Receiver<R> {
    stream: R,
    buffer: Box<[u8]>,
    /// `buffer[start..end]` holds bytes that were received and not yet taken.
    start: usize,
    end: usize,
    /// While this is not 0, a receive asks only for the missing bytes of one item.
    exact_messages: u8,
    copied_bytes: u64,
    received_bytes: Rc<Cell<u64>>,
}

impl<R: AsyncReadRent> Receiver<R> {
    pub fn new(stream: R) -> Self {
        let buffer = vec![0; BYTES_FIRST].into_boxed_slice();
        Self {
            stream,
            buffer,
            start: 0,
            end: 0,
            exact_messages: 0,
            copied_bytes: 0,
            received_bytes: Rc::default(),
        }
    }

    /// The stream below. Bytes that `holds` reports have left it already.
    pub const fn stream(&mut self) -> &mut R {
        &mut self.stream
    }

    /// Enlarges the receive buffer to `bytes` and keeps its content.
    pub fn grow(&mut self, bytes: usize) {
        let mut buffer = vec![0; bytes.max(BYTES_FIRST)].into_boxed_slice();
        let held = self.end - self.start;
        buffer[..held].copy_from_slice(&self.buffer[self.start..self.end]);
        (self.buffer, self.start, self.end) = (buffer, 0, held);
    }

    /// Whether the buffer holds at least `bytes`, so that taking them does not wait.
    pub fn holds(&self, bytes: usize) -> bool {
        self.end - self.start >= bytes
    }

    /// Number of bytes received so far. Other tasks can watch it to check for progress.
    pub fn received_bytes(&self) -> Rc<Cell<u64>> {
        self.received_bytes.clone()
    }

    fn count(&self, bytes: usize) {
        self.received_bytes.set(self.received_bytes.get() + bytes as u64);
    }

    /// Number of payload bytes copied since the last call.
    pub fn take_copied_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.copied_bytes)
    }

    /// Returns the next `N` bytes, or `None` if the client closed the connection before the first.
    pub async fn array<const N: usize>(&mut self) -> Result<Option<[u8; N]>, ReceiveError> {
        self.exact_messages = self.exact_messages.saturating_sub(1);
        while self.end - self.start < N {
            let held = self.end - self.start;
            if self.fill(N - held).await? == 0 {
                return if held == 0 { Ok(None) } else { Err(ReceiveError::Truncated) };
            }
        }
        let bytes = self.buffer[self.start..self.start + N].try_into().expect("the range is N long");
        self.start += N;
        Ok(Some(bytes))
    }

    /// Returns the next `length` bytes. The caller limits `length`, which is allocated at once.
    pub async fn bytes(&mut self, length: usize) -> Result<Vec<u8>, ReceiveError> {
        let mut bytes = Vec::with_capacity(length);
        self.fill_vec(&mut bytes, length).await?;
        Ok(bytes)
    }

    /// Replaces the content of `out` with the next `length` bytes. The caller limits `length`.
    pub async fn fill_vec(&mut self, out: &mut Vec<u8>, length: usize) -> Result<(), ReceiveError> {
        out.clear();
        while out.len() < length {
            if self.start == self.end && self.fill(length - out.len()).await? == 0 {
                return Err(ReceiveError::Truncated);
            }
            let take = (length - out.len()).min(self.end - self.start);
            out.extend_from_slice(&self.buffer[self.start..self.start + take]);
            self.start += take;
        }
        Ok(())
    }

    /// Skips the next `length` bytes.
    pub async fn skip(&mut self, length: u32) -> Result<(), ReceiveError> {
        let mut left = length as usize;
        loop {
            let take = left.min(self.end - self.start);
            self.start += take;
            left -= take;
            if left == 0 {
                return Ok(());
            }
            if self.fill(left).await? == 0 {
                return Err(ReceiveError::Truncated);
            }
        }
    }

    /// Announces a payload of `bytes`, before the items between its header and it are taken.
    pub const fn expect_payload(&mut self, bytes: usize) {
        if bytes > 0 {
            self.exact_messages = if bytes >= DIRECT_BYTES_MIN { EXACT_MESSAGES } else { 0 };
        }
    }

    /// Fills `buffer` with the next bytes, from `begin` to its end.
    pub async fn payload(&mut self, mut buffer: BufferMut, begin: usize) -> Result<BufferMut, ReceiveError> {
        let mut next = begin;
        let length = buffer.len();
        self.expect_payload(length - begin);
        loop {
            let take = (length - next).min(self.end - self.start);
            buffer[next..next + take].copy_from_slice(&self.buffer[self.start..self.start + take]);
            self.start += take;
            self.copied_bytes += take as u64;
            next += take;
            if next == length || self.exact_messages > 0 {
                break;
            }
            if self.fill(length - next).await? == 0 {
                return Err(ReceiveError::Truncated);
            }
        }
        while next < length {
            let (result, slice) = self.stream.read(buffer.slice_mut(next..length)).await;
            buffer = slice.into_inner();
            match result? {
                0 => return Err(ReceiveError::Truncated),
                bytes => {
                    self.count(bytes);
                    next += bytes;
                }
            }
        }
        Ok(buffer)
    }

    /// Receives bytes with one system call and appends them to the buffer's content. The caller needs `missing` more.
    async fn fill(&mut self, missing: usize) -> Result<usize, io::Error> {
        // The buffer holds less than the next item, so this moves only a few bytes.
        self.buffer.copy_within(self.start..self.end, 0);
        (self.start, self.end) = (0, self.end - self.start);
        let wanted = if self.exact_messages > 0 { self.end + missing } else { usize::MAX };
        let limit = wanted.min(self.buffer.len());
        let buffer = std::mem::take(&mut self.buffer);
        let (result, slice) = self.stream.read(buffer.slice_mut(self.end..limit)).await;
        self.buffer = slice.into_inner();
        let bytes = result?;
        self.count(bytes);
        self.end += bytes;
        Ok(bytes)
    }
}
