//! The state of the keepers of a group, from the map, the health of their nodes, and the report of the primary.
//!
//! As with replicas, a group counts whether or not it has data.

use xsan_control_core::state::ClusterState;
use xsan_protocol::cold::{ErasureCode, FragmentGroup, Keeper};
use xsan_protocol::ids::{GroupId, Lineage};
use xsan_protocol::map::{Group, Pool};
use xsan_protocol::proto;

use super::survey::Survey;

/// The present keepers of a group.
#[derive(Clone, Copy, Debug)]
pub struct Keepers {
    code: ErasureCode,
    /// Their node serves, and their store works.
    live: u8,
    /// They are live, and the primary knows of no fragment that they lack.
    complete: u8,
}

impl Keepers {
    /// Returns `None` if the pool has no code.
    pub fn of(survey: &Survey, pool: &Pool, group: &Group) -> Option<Self> {
        Self::among(survey, pool, group, |_| true)
    }

    /// Like `of`, if only the chosen keepers were left.
    pub fn among(
        survey: &Survey,
        pool: &Pool,
        group: &Group,
        is_chosen: impl Fn(&Keeper) -> bool,
    ) -> Option<Self> {
        let mut keepers = Self { code: pool.code?, live: 0, complete: 0 };
        let incomplete = incomplete_positions(survey, group);
        for keeper in group.present_keepers() {
            if is_chosen(keeper) && survey.serves_store(keeper.node, keeper.store) {
                keepers.live += 1;
                keepers.complete += u8::from(incomplete >> keeper.position & 1 == 0);
            }
        }
        // A primary remembers only some damaged blocks, and none after a restart.
        if incomplete == 0 && survey.state.histories().scrubs(group.id).unrepaired_pages() > 0 {
            keepers.complete = keepers.complete.saturating_sub(1);
        }
        Some(keepers)
    }

    pub const fn lack_fragments(self) -> bool {
        self.complete < self.code.width()
    }

    /// Whether too few keepers are live to decode any unit.
    pub const fn are_too_few(self) -> bool {
        self.live < self.code.data
    }

    /// Whether some units may be readable only with a keeper that is down.
    pub const fn may_fail_reads(self) -> bool {
        self.live < self.code.width() && self.complete < self.code.data
    }

    /// The number of further keepers that may fail. `None`: some units may have too few fragments already.
    pub const fn spare(self) -> Option<u8> {
        self.complete.checked_sub(self.code.data)
    }

    /// Whether one more failure stops reads of cold data.
    pub const fn are_at_risk(self) -> bool {
        self.code.parity > 0 && !self.are_too_few() && self.complete <= self.code.data
    }
}

/// Only the present primary's report counts.
fn report<'a>(survey: &'a Survey, group: &Group) -> Option<&'a proto::MissingFragments> {
    let data = survey.answers.get(&group.primary?)?.status.data.as_ref()?;
    data.missing_fragments.iter().find(|missing| missing.group == group.id.0)
}

fn incomplete_positions(survey: &Survey, group: &Group) -> u32 {
    report(survey, group).map_or(0, |missing| missing.positions)
}

/// Whether the primary fills an incoming keeper, or rebuilds fragments of a present one.
pub fn are_filling(survey: &Survey, group: &Group) -> bool {
    group.keepers.iter().any(|keeper| keeper.is_incoming)
        || report(survey, group).is_some_and(|missing| missing.positions != 0 && missing.lost_units == 0)
}

/// The lineages with lost units in a group, according to its present primary.
pub fn lost_lineages(survey: &Survey, group: &Group) -> impl Iterator<Item = Lineage> {
    report(survey, group).into_iter().flat_map(|missing| &missing.lost_lineages).copied().map(Lineage)
}

/// Counts the groups with such a keeper, present or incoming.
pub fn count_groups(state: &ClusterState, is_counted: impl Fn(&Keeper) -> bool) -> u32 {
    state.groups().filter(|(_, group)| group.keepers.iter().any(&is_counted)).count() as u32
}

/// The space of all fragments on the nodes that answer.
pub fn fragment_bytes(survey: &Survey) -> u64 {
    let of_node = |data: &proto::DataStatus| {
        let held = data.space.iter().flat_map(|report| &report.stores).flat_map(|store| &store.replicas);
        let fragments = held.filter(|one| FragmentGroup::of(GroupId(one.group)).is_some());
        // Sparse blocks are reported by their slots, which the used space leaves out.
        u64::min(fragments.map(|one| one.bytes).sum(), data.stores.iter().map(|store| store.used_bytes).sum())
    };
    survey.answers.values().filter_map(|answer| answer.status.data.as_ref()).map(of_node).sum()
}

/// Lists the keepers of a group and its vacant positions, in order.
pub fn describe(survey: &Survey, code: ErasureCode, group: &Group) -> Vec<proto::BlockKeeper> {
    let is_vacant = |position: &u8| group.present_keepers().all(|keeper| keeper.position != *position);
    let vacant = (0..code.width()).filter(is_vacant).map(|position| proto::BlockKeeper {
        position: position.into(),
        state: "vacant".to_owned(),
        ..proto::BlockKeeper::default()
    });
    let listed = group.keepers.iter().map(|keeper| {
        let state = if keeper.is_incoming {
            "incoming"
        } else if !survey.serves_store(keeper.node, keeper.store) {
            "down"
        } else if incomplete_positions(survey, group) >> keeper.position & 1 != 0 {
            "incomplete"
        } else {
            "up"
        };
        let store = survey.store(keeper.node, keeper.store).cloned().unwrap_or_default();
        proto::BlockKeeper {
            position: keeper.position.into(),
            state: state.to_owned(),
            node_name: survey.state.node_name(keeper.node),
            store: keeper.store.0,
            device: store.device,
            media: store.media,
            encrypted: store.encrypted,
        }
    });
    let mut all = Vec::from_iter(vacant.chain(listed));
    all.sort_by_key(|keeper| keeper.position);
    all
}

#[cfg(test)]
mod tests;
