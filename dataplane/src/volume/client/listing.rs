//! Finds the blocks of a volume that have data, or may differ from a snapshot, with one request for each group.
//!
//! Block status and discards need a request for each block. So they skip the blocks that are not listed here.
//!
//! Groups cannot list blocks below feature level 5, while the volume moves, or after it has lost blocks.
//! Then every block is `Unknown`.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Range;

use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, VolumeHandle};
use xsan_formats::units::BLOCK_SIZE;

use super::{BACKOFF, Context, PARTS_MAX, VolumeClient};
use crate::disk::runtime::spawn;
use crate::replication::{GroupOperation, LISTED_BLOCKS_MAX, Reply, Urgency};
use crate::volume::pending::Answer;
use crate::volume::request::{BlockContent, BlockReply};
use crate::volume::split::Address;

const BLOCK: u64 = BLOCK_SIZE as u64;
/// Most runs of one answer.
const RUNS_MAX: usize = 4096;
/// Most blocks of an answer without lists. The client then asks again, and a move may have ended.
const UNLISTED_MAX: u32 = 16_384;

/// The blocks of a range that may have data, or differ from a snapshot.
#[derive(Debug)]
pub(super) struct Listed {
    range: Range<u32>,
    blocks: BTreeSet<u32>,
}

impl Listed {
    pub(super) fn covers(&self, block: BlockIndex) -> bool {
        self.range.contains(&block.0)
    }

    pub(super) fn is_hole(&self, block: BlockIndex) -> bool {
        self.covers(block) && !self.blocks.contains(&block.0)
    }
}

impl VolumeClient {
    /// Returns runs of blocks, from the block of `offset` on. They may end before the volume does.
    pub(super) async fn list_blocks(
        &self,
        context: &Context,
        offset: u64,
        since: Option<VolumeHandle>,
    ) -> Result<BlockReply, Code> {
        let map = self.transport.map();
        let volume = map.volumes.get(&context.volume).ok_or(Code::VolumeNotFound)?;
        let (first, mut end) = ((offset / BLOCK) as u32, volume.size_bytes.div_ceil(BLOCK) as u32);
        let mut compared = since;
        if let Some(since) = since {
            let snapshot = map.volumes.of_lineage(volume.lineage).find(|one| one.handle == since);
            let size_bytes = snapshot.ok_or(Code::NotFound)?.size_bytes;
            // Everything behind the end of the snapshot counts as changed, as in block status.
            if size_bytes < volume.size_bytes {
                let last = (size_bytes / BLOCK) as u32;
                match first.cmp(&last) {
                    Ordering::Less => end = last,
                    Ordering::Equal => end = last + 1,
                    Ordering::Greater => compared = None,
                }
            }
        }
        let Some(listed) = self.list(context, first..end, compared).await? else {
            return Ok(BlockReply::Blocks(vec![((end - first).min(UNLISTED_MAX), BlockContent::Unknown)]));
        };
        let others = if compared.is_some() { BlockContent::Same } else { BlockContent::Zero };
        Ok(BlockReply::Blocks(runs(&listed.blocks, first, listed.range.end, others)))
    }

    /// Lists the blocks of a range, or of its beginning. `None`: the groups cannot, or the range is too short.
    pub(super) async fn list(
        &self,
        context: &Context,
        Range { start: first, mut end }: Range<u32>,
        compared: Option<VolumeHandle>,
    ) -> Result<Option<Listed>, Code> {
        let map = self.transport.map();
        let volume = map.volumes.get(&context.volume).ok_or(Code::VolumeNotFound)?;
        let pool = map.pools.get(&volume.pool).ok_or(Code::VolumeNotFound)?;
        // Block status for a few blocks is cheaper than a request to each group.
        if map.feature_level < FeatureLevel::BLOCK_LISTS
            || volume.has_lost_blocks
            || end.saturating_sub(first) <= u32::from(pool.group_count)
        {
            return Ok(None);
        }
        let Address { lineage, token } = context.address;
        let key = BlockKey::for_client(lineage, token, BlockIndex(first));
        let mut blocks = BTreeSet::new();
        for groups in pool.groups().collect::<Vec<_>>().chunks(PARTS_MAX) {
            let ask = |group: &GroupId| {
                let (this, context, group) = (self.clone(), context.clone(), *group);
                spawn(async move { this.list_group(&context, group, key, compared).await })
            };
            for list in groups.iter().map(ask).collect::<Vec<_>>() {
                let list = match list.await {
                    Err(Code::Moved) => return Ok(None),
                    list => list?,
                };
                if list.iter().any(|index| index.0 < first) {
                    return Err(Code::FrameInvalid);
                }
                // The group may have more blocks behind a full list.
                if let Some(last) = list.get(LISTED_BLOCKS_MAX - 1) {
                    end = end.min(last.0.saturating_add(1));
                }
                blocks.extend(list.into_iter().map(|index| index.0));
            }
        }
        // A group may have answered only because it was emptied meanwhile.
        if self.transport.map().volumes.get(&context.volume).is_some_and(|now| now.has_lost_blocks) {
            return Ok(None);
        }
        Ok(Some(Listed { range: first..end, blocks }))
    }

    /// Asks one group, with retries.
    ///
    /// # Errors
    /// 319 `Moved`: the volume moves to another pool, or has just moved.
    async fn list_group(
        &self,
        context: &Context,
        group: GroupId,
        key: BlockKey,
        since: Option<VolumeHandle>,
    ) -> Result<Vec<BlockIndex>, Code> {
        let mut backoff = BACKOFF;
        loop {
            let map = self.transport.map();
            let volume = map.volumes.get(&context.volume).ok_or(Code::VolumeNotFound)?;
            if volume.lineage != key.lineage || map.moves.contains_key(&key.lineage) {
                return Err(Code::Moved);
            }
            if since.is_some_and(|since| map.volumes.of_lineage(key.lineage).all(|one| one.handle != since)) {
                return Err(Code::NotFound);
            }
            let outcome = match self.start(
                group,
                (context.durability, Urgency::Normal),
                GroupOperation::Blocks { key, since },
                None,
            ) {
                Some((_, call)) => call.await,
                None => Err(Code::GroupInactive),
            };
            match outcome {
                Ok(Answer::Reply(Reply::Blocks(list), _)) => return Ok(list),
                Ok(_) => return Err(Code::FrameInvalid),
                Err(Code::Moved) => return Err(Code::Moved),
                Err(code) => self.pause(&mut backoff, context, code).await?,
            }
        }
    }
}

/// Describes `first..end` in at most `RUNS_MAX` runs. Blocks that are not `listed` have the content `others`.
fn runs(listed: &BTreeSet<u32>, first: u32, end: u32, others: BlockContent) -> Vec<(u32, BlockContent)> {
    let (mut runs, mut at) = (Vec::new(), first);
    for index in listed.range(first..end) {
        if *index > at {
            runs.push((index - at, others));
        }
        match runs.last_mut() {
            Some((count, BlockContent::Unknown)) => *count += 1,
            _ => runs.push((1, BlockContent::Unknown)),
        }
        at = index + 1;
    }
    if end > at {
        runs.push((end - at, others));
    }
    runs.truncate(RUNS_MAX);
    runs
}

#[cfg(test)]
mod tests {
    use super::*;
    use BlockContent::{Same, Unknown};

    #[test]
    fn runs_cover_the_range_and_join_neighbours() {
        let listed = BTreeSet::from([2, 3, 7, 9]);
        assert_eq!(runs(&listed, 2, 9, Same), [(2, Unknown), (3, Same), (1, Unknown), (1, Same)]);
        assert_eq!(runs(&listed, 4, 8, Same), [(3, Same), (1, Unknown)]);
    }
}
