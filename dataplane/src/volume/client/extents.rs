//! Block status: which ranges of a volume hold data, or differ from a snapshot.

use std::collections::VecDeque;
use std::rc::Rc;

use xsan_formats::error::Code;
use xsan_formats::ids::{BlockIndex, VolumeHandle, VolumeId};
use xsan_formats::units::{BLOCK_SIZE, PAGE_SIZE, PAGES_PER_BLOCK, PAGES_PER_UNIT};

use super::listing::Listed;
use super::{Context, PARTS_MAX, VolumeClient, comparable};
use crate::replication::Reply;
use crate::volume::request::BlockReply;
use crate::volume::split::{self, CoverPart};

/// After a hole of this length, the groups are asked for their blocks.
const LIST_AFTER_BYTES: u64 = 8 * BLOCK_SIZE as u64;
/// Most blocks for which one request asks their groups: those of an unaligned range of 256 MiB.
const ASKED_MAX: usize = 65;
const OUTLINES_MAX: usize = 8;

/// The last list of blocks of some snapshots, the newest first. A snapshot never changes, and its id is not used again.
#[derive(Default)]
pub(super) struct Outlines(VecDeque<(VolumeId, Rc<Listed>)>);

impl Outlines {
    fn of(&self, snapshot: VolumeId) -> Option<Rc<Listed>> {
        self.0.iter().find(|(id, _)| *id == snapshot).map(|(_, listed)| Rc::clone(listed))
    }

    fn insert(&mut self, snapshot: VolumeId, listed: Rc<Listed>) {
        self.0.retain(|(id, _)| *id != snapshot);
        self.0.push_front((snapshot, listed));
        self.0.truncate(OUTLINES_MAX);
    }
}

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
        let (mut seen, mut asked) = (0, 0);
        // The answer has room for all extents of this many blocks, however fragmented the blocks are.
        let mut count = (extents_max / PAGES_PER_BLOCK).max(1);
        let mut listed = self.outlines.borrow().of(context.volume).filter(|_| since.is_none());
        let mut may_list = since.is_none();
        while seen < parts.len() && asked < ASKED_MAX {
            let block = parts[seen].key.index;
            let is_long_hole = matches!(extents.last(), Some((bytes, false)) if *bytes >= LIST_AFTER_BYTES);
            if may_list && is_long_hole && listed.as_ref().is_none_or(|listed| !listed.covers(block)) {
                listed = self.list_from(context, block, parts.len() - seen).await?;
                may_list = listed.is_some();
            }
            let is_hole =
                |part: &CoverPart| listed.as_ref().is_some_and(|listed| listed.is_hole(part.key.index));
            if is_hole(&parts[seen]) {
                if !append(&mut extents, extents_max, parts[seen].bytes(), false) {
                    break;
                }
                seen += 1;
                continue;
            }
            // Within a hole the batches stay short, so that a list takes over soon.
            let most = if may_list && extents.last().is_none_or(|(_, held)| !held) {
                count.min(PARTS_MAX)
            } else {
                count
            };
            let batch = &parts[seen..][..parts[seen..]
                .iter()
                .take(most.min(ASKED_MAX - asked))
                .take_while(|part| !is_hole(part))
                .count()];
            let states = match since {
                Some(since) => self.changed(context, batch, since).await?,
                None => self.held(context, batch).await?,
            };
            for (part, held) in batch.iter().zip(states) {
                if held.len() != usize::from(part.pages.count) {
                    return Err(Code::FrameInvalid);
                }
                let mut pages = held.iter().enumerate();
                if !pages
                    .all(|(page, held)| append(&mut extents, extents_max, part.bytes_of_page(page), *held))
                {
                    return Ok(BlockReply::Extents(extents));
                }
            }
            (seen, asked) = (seen + batch.len(), asked + batch.len());
            // The next batch assumes the fragmentation seen so far.
            // While a single extent continues, the batch size may double.
            let room = extents_max - extents.len();
            count = seen * room.max(extents.len()) / extents.len();
        }
        Ok(BlockReply::Extents(extents))
    }

    /// Lists `count` blocks. The list of a snapshot goes further, and serves the next requests too.
    async fn list_from(
        &self,
        context: &Context,
        first: BlockIndex,
        count: usize,
    ) -> Result<Option<Rc<Listed>>, Code> {
        let map = self.transport.map();
        let snapshot = map.volumes.get(&context.volume).filter(|volume| volume.snapshot_of.is_some());
        let end =
            snapshot.map_or(first.0 + count as u32, |one| one.size_bytes.div_ceil(BLOCK_SIZE as u64) as u32);
        let listed = self.list(context, first.0..end, None).await?.map(Rc::new);
        if let Some(listed) = listed.clone().filter(|_| snapshot.is_some()) {
            self.outlines.borrow_mut().insert(context.volume, listed);
        }
        Ok(listed)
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

/// Returns false if these bytes would need more than `extents_max` extents.
fn append(extents: &mut Vec<(u64, bool)>, extents_max: usize, bytes: u64, held: bool) -> bool {
    let count = extents.len();
    match extents.last_mut() {
        Some((length, last)) if *last == held => *length += bytes,
        _ if count == extents_max => return false,
        _ => extents.push((bytes, held)),
    }
    true
}
