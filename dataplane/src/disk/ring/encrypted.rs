//! Buffers for the encrypted copies of writes. The originals stay plain, because the network sends them too.
//!
//! The copies in flight are no larger than their originals, which the shard's pool bounds.

use xsan_formats::units::PAGE_SIZE;

use crate::disk::buffers::Buffer;
use crate::disk::region::Region;

/// Pages of a chunk. A write takes as many chunks as it needs.
const CHUNK_PAGES: usize = 16;
/// Most chunks that are kept for later writes: 16 MiB.
const FREE_MAX: usize = 256;

#[repr(C, align(4096))]
pub(super) struct Chunk([[u8; PAGE_SIZE]; CHUNK_PAGES]);

/// Free chunks. The last one is used first, because the CPU's cache may still have it.
#[derive(Default)]
pub(super) struct Chunks(Vec<Box<Chunk>>);

impl Chunks {
    /// Encrypts a write at `offset`. Returns the chunks, and the iovecs that point into them.
    pub(super) fn encrypt(
        &mut self,
        region: &Region,
        offset: u64,
        parts: &[Buffer],
    ) -> (Vec<Box<Chunk>>, Vec<libc::iovec>) {
        let (mut chunks, mut iovecs): (Vec<Box<Chunk>>, Vec<libc::iovec>) = Default::default();
        let mut pages = parts
            .iter()
            .flat_map(|part| part.as_chunks::<PAGE_SIZE>().0)
            .zip((offset..).step_by(PAGE_SIZE))
            .peekable();
        while pages.peek().is_some() {
            chunks.push(self.0.pop().unwrap_or_else(|| Box::new(Chunk([[0; PAGE_SIZE]; CHUNK_PAGES]))));
            let chunk = &mut chunks.last_mut().expect("it was just added").0;
            let filled = chunk
                .iter_mut()
                .zip(&mut pages)
                .map(|(out, (plain, offset))| region.encrypt(offset, plain, out));
            let iov_len = filled.fold(0, |bytes, ()| bytes + PAGE_SIZE);
            iovecs.push(libc::iovec { iov_base: chunk.as_mut_ptr().cast(), iov_len });
        }
        (chunks, iovecs)
    }

    pub(super) fn put_back(&mut self, chunks: Vec<Box<Chunk>>) {
        let room = FREE_MAX.saturating_sub(self.0.len());
        self.0.extend(chunks.into_iter().take(room));
    }
}
