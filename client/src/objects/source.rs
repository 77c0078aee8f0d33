//! The data of an upload, in chunks. Each kind of source has its own way to start again.

use std::io::{self, SeekFrom};

use bytes::{BufMut, Bytes, BytesMut};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeek, AsyncSeekExt};
use xsan_protocol::limits::OBJECT_CHUNK_MAX;

/// Bytes of one message. Small messages show the progress of a slow link.
const CHUNK_BYTES: usize = OBJECT_CHUNK_MAX / 4;
/// A stream is kept in memory up to this size, so that its upload can be repeated.
const KEPT_BYTES_MAX: usize = 16 << 20;

pub trait Source {
    /// The size, if it is known before the end.
    fn size_bytes(&self) -> Option<u64>;

    /// Returns the next chunk, or an empty one at the end. A call that is dropped loses no data.
    async fn next(&mut self) -> io::Result<Bytes>;

    /// Goes back to the first byte. Returns false if that is impossible.
    async fn rewind(&mut self) -> io::Result<bool>;
}

async fn read_chunk(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
    reader.read_buf(&mut (&mut chunk).limit(CHUNK_BYTES)).await?;
    Ok(chunk.freeze())
}

/// Data in memory.
pub struct Memory {
    pub data: Bytes,
    pub position: usize,
}

impl Source for Memory {
    fn size_bytes(&self) -> Option<u64> {
        Some(self.data.len() as u64)
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        let start = self.position;
        self.position = self.data.len().min(start + CHUNK_BYTES);
        Ok(self.data.slice(start..self.position))
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        self.position = 0;
        Ok(true)
    }
}

/// A reader that can go back, such as a file.
pub struct Seekable<R> {
    reader: R,
    start: u64,
    size_bytes: u64,
}

impl<R: AsyncSeek + Unpin> Seekable<R> {
    /// Takes the data from the reader's position to its end.
    pub async fn new(mut reader: R) -> io::Result<Self> {
        let start = reader.stream_position().await?;
        let size_bytes = reader.seek(SeekFrom::End(0)).await?.saturating_sub(start);
        reader.seek(SeekFrom::Start(start)).await?;
        Ok(Self { reader, start, size_bytes })
    }
}

impl<R: AsyncRead + AsyncSeek + Unpin> Source for Seekable<R> {
    fn size_bytes(&self) -> Option<u64> {
        Some(self.size_bytes)
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        read_chunk(&mut self.reader).await
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        self.reader.seek(SeekFrom::Start(self.start)).await.map(|_| true)
    }
}

/// A reader that cannot go back, such as a pipe.
pub struct Stream<R> {
    reader: R,
    /// All bytes that were read. `None`: they are too many.
    kept: Option<Vec<u8>>,
    /// The next byte in `kept`.
    position: usize,
    /// A terminal would wait for more input after its end.
    has_ended: bool,
}

impl<R> Stream<R> {
    pub const fn new(reader: R) -> Self {
        Self { reader, kept: Some(Vec::new()), position: 0, has_ended: false }
    }
}

impl<R: AsyncRead + Unpin> Source for Stream<R> {
    fn size_bytes(&self) -> Option<u64> {
        None
    }

    async fn next(&mut self) -> io::Result<Bytes> {
        if let Some(chunk) =
            self.kept.as_ref().and_then(|kept| kept[self.position..].chunks(CHUNK_BYTES).next())
        {
            self.position += chunk.len();
            return Ok(Bytes::copy_from_slice(chunk));
        }
        let chunk = if self.has_ended { Bytes::new() } else { read_chunk(&mut self.reader).await? };
        self.has_ended = chunk.is_empty();
        match &mut self.kept {
            Some(kept) if kept.len() + chunk.len() <= KEPT_BYTES_MAX => {
                kept.extend_from_slice(&chunk);
                self.position = kept.len();
            }
            _ => self.kept = None,
        }
        Ok(chunk)
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        self.position = 0;
        Ok(self.kept.is_some())
    }
}
