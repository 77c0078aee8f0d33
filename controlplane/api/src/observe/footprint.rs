//! The space that the data of volumes takes, and the number of failures that it survives.

use std::collections::BTreeMap;

use xsan_protocol::ids::PoolId;
use xsan_protocol::map::{Group, Pool, Volume};
use xsan_protocol::proto;

use super::keepers::Keepers;
use super::losses::Losses;
use super::survey::Survey;
use super::usage::Usage;

/// Describes many volumes after one pass over the groups.
pub struct Footprints<'a> {
    survey: &'a Survey,
    usage: &'a Usage,
    /// The least `spare` of the groups of each pool.
    spares: BTreeMap<PoolId, Option<u8>>,
    losses: Losses<'a>,
}

/// The number of further stores that a group can lose, and keep its data. `None`: some data is out of reach.
fn spare(survey: &Survey, pool: &Pool, group: &Group) -> Option<u8> {
    let acting = Some(survey.acting(group) as u8).filter(|acting| *acting >= pool.min_replicas)?;
    let replicas = acting.min(pool.replica_count).checked_sub(1)?;
    match Keepers::of(survey, pool, group) {
        None => Some(replicas),
        Some(keepers) if keepers.are_too_few() => None,
        Some(keepers) => Some(replicas.min(keepers.spare().unwrap_or(0))),
    }
}

impl<'a> Footprints<'a> {
    pub fn new(survey: &'a Survey, usage: &'a Usage) -> Self {
        let mut spares = BTreeMap::new();
        for (pool, group) in survey.state.groups() {
            let least = spares.entry(pool.id).or_insert(Some(u8::MAX));
            *least = spare(survey, pool, group).min(*least);
        }
        Self { survey, usage, spares, losses: Losses::new(survey) }
    }

    /// Adds up the lineages of a volume and its `partner`. The rule for cold data is that of the volume.
    pub fn of(&self, volume: &Volume, partner: Option<&Volume>) -> proto::Footprint {
        let map = self.survey.state.map();
        let wanted = &map.pools[&self.survey.state.destination(volume)];
        let (mut bytes, mut least, mut most) = (Some((0, 0, 0)), Some(u8::MAX), u8::MAX);
        for volume in [volume].into_iter().chain(partner) {
            let moved = map.move_of(volume).map(|one| (one.pool, one.to));
            for (pool, lineage) in [(volume.pool, volume.lineage)].into_iter().chain(moved) {
                let pool = &map.pools[&pool];
                bytes = bytes.zip(self.usage.stored(lineage)).map(|((hot, cold, raw), more)| {
                    (hot + more.hot_bytes, cold + more.cold_bytes, raw + more.raw_bytes(pool))
                });
                least = least.min(self.spare(pool, volume));
                most = most.min(pool.replica_count - 1).min(pool.code.map_or(u8::MAX, |code| code.parity));
            }
        }
        proto::Footprint {
            code: wanted.code.map(|code| code.to_message()),
            cold_media: wanted.cold_media.to_message(),
            cold_after_ms: volume.cold_after_ms,
            hot_bytes: bytes.map(|(hot, _, _)| hot),
            cold_bytes: bytes.map(|(_, cold, _)| cold),
            raw_bytes: bytes.map(|(_, _, raw)| raw),
            failures_survived: least.filter(|_| self.losses.of(volume).is_empty()).map(u32::from),
            failures_survived_max: most.into(),
        }
    }

    fn spare(&self, pool: &Pool, volume: &Volume) -> Option<u8> {
        // A small volume may have no block in the groups that are out of reach.
        self.spares[&pool.id].or_else(|| {
            let map = self.survey.state.map();
            map.groups_with_blocks(volume)?
                .iter()
                .map(|id| spare(self.survey, pool, &map.groups[id]))
                .min()?
        })
    }
}
