//! The ranges of a volume whose groups serve no I/O, or may fail reads of its data.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::ids::{BlockIndex, GroupId};
use xsan_protocol::map::Volume;
use xsan_protocol::proto::{self, ByteRange};
use xsan_protocol::units::{BLOCK_SIZE, PAGE_SIZE};

use super::keepers::Keepers;
use super::losses::Losses;
use super::survey::Survey;

/// Blocks of one reply: 1 TiB.
const BLOCKS_MAX: u64 = 1 << 18;

/// Returns the ranges from the block with the byte `offset` on. A block counts even if it is hot, or was never written.
pub fn ranges(survey: &Survey, volume: &Volume, offset: u64) -> proto::ListMissingReply {
    let (map, block_bytes) = (survey.state.map(), BLOCK_SIZE as u64);
    // A block that moves needs both of its groups.
    let destination = map.move_of(volume).map(|one| (one.pool, one.to));
    let places = [(volume.pool, volume.lineage)].into_iter().chain(destination);
    let places = Vec::from_iter(places.filter_map(|(pool, lineage)| Some((map.pools.get(&pool)?, lineage))));
    let groups = places.iter().flat_map(|(pool, lineage)| pool.groups().map(move |id| (pool, *lineage, id)));
    let losses = Losses::new(survey);
    let loss = losses.of(volume);
    let pages = BTreeMap::from_iter(loss.pages.iter().map(|pages| (u64::from(pages.block), pages)));
    let stopped: BTreeSet<GroupId> = groups
        .filter(|(pool, lineage, id)| {
            survey.acting(&map.groups[id]) < usize::from(pool.min_replicas)
                || Keepers::of(survey, pool, &map.groups[id]).is_some_and(Keepers::may_fail_reads)
                || losses.may_have_lost(*id, *lineage)
        })
        .map(|(.., id)| id)
        .chain(&loss.lost_groups | &loss.damaged_groups)
        .collect();
    let mut reply = proto::ListMissingReply::default();
    if stopped.is_empty() && pages.is_empty() {
        return reply;
    }
    let (first, blocks) = (offset / block_bytes, volume.size_bytes.div_ceil(block_bytes));
    let end = blocks.min(first + BLOCKS_MAX);
    for block in first..end {
        let index = BlockIndex(u32::try_from(block).expect("a volume has fewer than 2^32 blocks"));
        let is_stopped =
            places.iter().any(|(pool, lineage)| stopped.contains(&pool.group_of(*lineage, index)));
        let [start, end] = match pages.get(&block) {
            _ if is_stopped => [0, block_bytes],
            Some(lost) => {
                [u64::from(lost.first), u64::from(lost.last) + 1].map(|page| page * PAGE_SIZE as u64)
            }
            None => continue,
        }
        .map(|within| volume.size_bytes.min(block * block_bytes + within));
        match reply.ranges.last_mut() {
            _ if start >= end => {}
            Some(last) if last.offset + last.length == start => last.length += end - start,
            _ => reply.ranges.push(ByteRange { offset: start, length: end - start }),
        }
    }
    proto::ListMissingReply { next_offset: (end < blocks).then_some(end * block_bytes), ..reply }
}
