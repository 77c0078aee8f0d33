//! The ranges of a volume whose groups serve no I/O, or may fail reads of its data.

use std::collections::BTreeSet;

use xsan_protocol::ids::{BlockIndex, GroupId};
use xsan_protocol::map::Volume;
use xsan_protocol::proto::{self, ByteRange};
use xsan_protocol::units::BLOCK_SIZE;

use super::keepers::{self, Keepers};
use super::survey::Survey;

/// Blocks of one reply: 1 TiB.
const BLOCKS_MAX: u64 = 1 << 18;

/// Returns the ranges from the block with the byte `offset` on. A block counts even if it is hot, or was never written.
pub fn ranges(survey: &Survey, volume: &Volume, offset: u64) -> proto::ListMissingReply {
    let (map, block_bytes) = (survey.state.map(), BLOCK_SIZE as u64);
    // A block that moves needs both of its groups.
    let destination = map.moves.get(&volume.lineage).map(|one| (one.pool, one.to));
    let places = [(volume.pool, volume.lineage)].into_iter().chain(destination);
    let places = Vec::from_iter(places.filter_map(|(pool, lineage)| Some((map.pools.get(&pool)?, lineage))));
    let groups = places.iter().flat_map(|(pool, lineage)| pool.groups().map(move |id| (pool, *lineage, id)));
    let stopped: BTreeSet<GroupId> = groups
        .filter(|(pool, lineage, id)| {
            survey.acting(&map.groups[id]) < usize::from(pool.min_replicas)
                || Keepers::of(survey, pool, &map.groups[id]).is_some_and(Keepers::may_fail_reads)
                || survey.state.scrubs(*id).may_have_lost(*lineage)
        })
        .map(|(.., id)| id)
        .chain(keepers::losses(survey).remove(&volume.lineage).unwrap_or_default())
        .collect();
    let mut reply = proto::ListMissingReply::default();
    if stopped.is_empty() {
        return reply;
    }
    let (first, blocks) = (offset / block_bytes, volume.size_bytes.div_ceil(block_bytes));
    let end = blocks.min(first + BLOCKS_MAX);
    for block in first..end {
        let index = BlockIndex(u32::try_from(block).expect("a volume has fewer than 2^32 blocks"));
        if places.iter().any(|(pool, lineage)| stopped.contains(&pool.group_of(*lineage, index))) {
            let offset = block * block_bytes;
            let length = block_bytes.min(volume.size_bytes - offset);
            match reply.ranges.last_mut() {
                Some(last) if last.offset + last.length == offset => last.length += length,
                _ => reply.ranges.push(ByteRange { offset, length }),
            }
        }
    }
    proto::ListMissingReply { next_offset: (end < blocks).then_some(end * block_bytes), ..reply }
}
