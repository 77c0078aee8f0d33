//! A writer with its memory, its cipher, and the digests that are not known yet.
//!
//! The writer gets whole chunks, and writes those without a copy. So each keeps its share until it is written.
//! A slow client, or one for which no share is left, fills one unit at a time instead. That needs no share.

use bytes::Bytes;
use ctr::cipher::StreamCipher;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Result, s3_error};
use tokio::time::Instant;
use xsan_meta_core::limits::{LARGE_BYTES, PART_BYTES_MAX};
use xsan_meta_gateway::{Content, Writer};
use xsan_protocol::units::UNIT_SIZE;

use super::Context;
use crate::checksum::{Algorithm, Hasher};
use crate::encryption::{Cipher, Seal};
use crate::error::{self, OrS3};
use crate::limits::FILL_WAIT;
use crate::memory::{Budget, Share};
use crate::wire;

const CHUNK_BYTES: usize = LARGE_BYTES as usize;

pub struct Hashing {
    writer: Writer,
    expected_bytes: Option<u64>,
    budget: Budget,
    /// The chunk that is being filled.
    chunk: Vec<u8>,
    begun: Instant,
    /// `None`: the chunk is a unit.
    share: Option<Share>,
    is_slow: bool,
    md5: Option<Md5>,
    hasher: Option<Hasher>,
    /// With its nonce.
    seal: Option<(Seal, Box<Cipher>, u64)>,
}

impl Hashing {
    pub fn new(
        context: &Context<'_>,
        size_bytes: Option<u64>,
        needs_md5: bool,
        algorithm: Option<Algorithm>,
        seal: Option<Seal>,
    ) -> S3Result<Self> {
        if size_bytes.unwrap_or(0) > PART_BYTES_MAX {
            return Err(s3_error!(
                EntityTooLarge,
                "one request stores at most 5 GiB; use a multipart upload"
            ));
        }
        let with_cipher = |seal: Seal| {
            let nonce = xsan_common::host::random::number();
            let cipher = Box::new(seal.cipher(nonce));
            (seal, cipher, nonce)
        };
        Ok(Self {
            writer: context.bucket().writer(size_bytes),
            expected_bytes: size_bytes,
            budget: context.sender.exchange.memory.uploads.clone(),
            chunk: Vec::new(),
            begun: Instant::now(),
            share: None,
            is_slow: false,
            md5: needs_md5.then(Md5::new),
            hasher: algorithm.map(Hasher::new),
            seal: seal.map(with_cipher),
        })
    }

    pub fn size_bytes(&self) -> u64 {
        self.writer.size_bytes() + self.chunk.len() as u64
    }

    pub async fn push(&mut self, mut data: Bytes) -> S3Result {
        self.md5.iter_mut().for_each(|md5| md5.update(&data));
        self.hasher.iter_mut().for_each(|hasher| hasher.update(&data));
        while !data.is_empty() {
            if self.chunk.is_empty() {
                self.begin_chunk();
            }
            let (start, all) = (self.chunk.len(), if self.share.is_some() { CHUNK_BYTES } else { UNIT_SIZE });
            self.chunk.extend_from_slice(&data.split_to(data.len().min(all - start)));
            self.seal.iter_mut().for_each(|(_, cipher, _)| cipher.apply_keystream(&mut self.chunk[start..]));
            if let Some(share) = self.share.take_if(|_| self.chunk.len() == CHUNK_BYTES) {
                self.writer.push(share.attach(std::mem::take(&mut self.chunk).into())).await.or_s3()?;
            } else if self.chunk.len() == all || self.share.is_some() && self.begun.elapsed() > FILL_WAIT {
                self.write_units().await?;
            }
        }
        Ok(())
    }

    fn begin_chunk(&mut self) {
        let left = self.expected_bytes.map_or(LARGE_BYTES, |all| all.saturating_sub(self.size_bytes()));
        let bytes = left.min(LARGE_BYTES) as usize;
        (self.share, self.begun) =
            (if self.is_slow { None } else { self.budget.try_take(bytes) }, Instant::now());
        self.chunk.reserve_exact(if self.share.is_some() { bytes } else { bytes.min(UNIT_SIZE) });
    }

    /// Writes the whole units of the chunk, and gives up its share.
    async fn write_units(&mut self) -> S3Result {
        self.is_slow = self.begun.elapsed() > FILL_WAIT * self.chunk.len() as u32 / CHUNK_BYTES as u32;
        let rest = self.chunk.split_off(self.chunk.len() / UNIT_SIZE * UNIT_SIZE);
        let units = std::mem::replace(&mut self.chunk, rest);
        if !units.is_empty() {
            self.writer.write_through(units.into()).await.or_s3()?;
        }
        self.share = None;
        Ok(())
    }

    /// Refuses data that does not have this MD5.
    pub async fn finish(mut self, claimed_md5: Option<[u8; 16]>) -> S3Result<Content> {
        let md5 = self.md5.map(Md5::finalize);
        if claimed_md5.is_some() && claimed_md5 != md5 {
            return Err(error::bad_digest("Content-MD5"));
        }
        // The writer copies this last chunk. Its share stays here until the copy is written.
        self.writer.push(self.chunk.into()).await.or_s3()?;
        let mut content = self.writer.finish().await.or_s3()?;
        content.etag = md5.map(|md5| wire::hex(&md5)).unwrap_or_default();
        content.checksum = self.hasher.map(Hasher::finish);
        if let Some((seal, _, nonce)) = self.seal {
            (content.etag, content.nonce) = (seal.mask(&content.etag), nonce);
        }
        Ok(content)
    }
}
