//! Block status: which ranges of a volume hold data, or differ from a snapshot.

use xsan_formats::error::Code;
use xsan_formats::ids::VolumeHandle;
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PAGES_PER_BLOCK, PAGES_PER_UNIT};

use super::{Context, PARTS_MAX, VolumeClient, comparable};
use crate::replication::Reply;
use crate::volume::request::BlockReply;
use crate::volume::split::{self, CoverPart};

impl VolumeClient {
    /// Returns at most `extents_max` extents from `offset` on. Neighbours of the same kind are joined.
    ///
    /// It queries a few blocks at a time and stops once the answer is full.
    /// Clients that copy a fragmented volume ask for one extent at a time.
    /// Querying every block of the range for each of these requests would be too slow.
    pub(super) async fn extents(
        &self,
        context: &Context,
        (offset, length): (u64, u64),
        extents_max: usize,
        since: Option<VolumeHandle>,
    ) -> Result<BlockReply, Code> {
        assert!(extents_max > 0);
        let parts = split::cover(context.address, offset, length);
        let mut extents: Vec<(u64, bool)> = Vec::new();
        let mut seen = 0;
        // The answer has room for all extents of this many blocks, however fragmented the blocks are.
        let mut count = (extents_max / PAGES_PER_BLOCK).max(1);
        while seen < parts.len() {
            let batch = &parts[seen..parts.len().min(seen + count)];
            let states = match since {
                Some(since) => self.changed(context, batch, since).await?,
                None => self.held(context, batch).await?,
            };
            for (part, held) in batch.iter().zip(states) {
                if held.len() != usize::from(part.pages.count) {
                    return Err(Code::FrameInvalid);
                }
                if !append_extents(&mut extents, extents_max, part, &held) {
                    return Ok(BlockReply::Extents(extents));
                }
            }
            seen += batch.len();
            // The next batch assumes the fragmentation seen so far.
            // While a single extent continues, the batch size may double.
            let room = extents_max - extents.len();
            count = seen * room.max(extents.len()) / extents.len();
        }
        Ok(BlockReply::Extents(extents))
    }

    /// For each part, whether each of its pages holds data.
    async fn held(&self, context: &Context, parts: &[CoverPart]) -> Result<Vec<Vec<bool>>, Code> {
        let replies = self.carry_out_all(context, parts.iter().map(CoverPart::status), PARTS_MAX).await?;
        let held = |reply| if let Reply::Status(held) = reply { Ok(held) } else { Err(Code::FrameInvalid) };
        replies.into_iter().map(held).collect()
    }

    /// For each part, whether each of its pages may differ from the snapshot with the handle `since`.
    ///
    /// Both have the same content in units that they read from the same layer.
    async fn changed(
        &self,
        context: &Context,
        parts: &[CoverPart],
        since: VolumeHandle,
    ) -> Result<Vec<Vec<bool>>, Code> {
        let map = self.transport.map();
        // The lineage may have changed since the request began.
        let volume = map.volumes.get(&context.volume).ok_or(Code::NotFound)?;
        let snapshot = comparable(&map, volume).find(|one| one.handle == since);
        // The snapshot may have been deleted since the client selected it.
        let size_bytes = snapshot.ok_or(Code::NotFound)?.size_bytes;
        let operations =
            parts.iter().flat_map(|part| [part.holders(part.key.token()), part.holders(since.as_token())]);
        let replies = self.carry_out_all(context, operations, PARTS_MAX).await?;
        let mut changed = Vec::with_capacity(parts.len());
        for (part, pair) in parts.iter().zip(replies.as_chunks::<2>().0) {
            let [Reply::Holders(now), Reply::Holders(before)] = pair else { return Err(Code::FrameInvalid) };
            let (first, count) = (part.pages.first_unit(), part.pages.units().count());
            if now.len() != count || before.len() != count {
                return Err(Code::FrameInvalid);
            }
            let block = u64::from(part.key.index.0) * BLOCK_SIZE as u64;
            let differs = |page: u16| {
                // Behind the end of the snapshot, old data of the volume may have come back.
                let end = block + (u64::from(page) + 1) * PAGE_SIZE as u64;
                if end.min(volume.size_bytes) > size_bytes {
                    return true;
                }
                let unit = page as usize / PAGES_PER_UNIT - usize::from(first);
                now[unit] != before[unit]
            };
            changed.push(part.pages.pages().map(differs).collect());
        }
        Ok(changed)
    }
}

/// Appends the pages of one part. Returns false if that would need more than `extents_max` extents.
fn append_extents(
    extents: &mut Vec<(u64, bool)>,
    extents_max: usize,
    part: &CoverPart,
    held: &[bool],
) -> bool {
    for (index, held) in held.iter().enumerate() {
        let bytes = part.bytes_of_page(index);
        let count = extents.len();
        match extents.last_mut() {
            Some((length, last)) if *last == *held => *length += bytes,
            _ if count == extents_max => return false,
            _ => extents.push((bytes, *held)),
        }
    }
    true
}
