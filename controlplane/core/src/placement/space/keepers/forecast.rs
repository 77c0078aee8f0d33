//! Carries out a plan for keepers on a copy of the state, as if each fill ended at once. Dry runs use it.

use xsan_formats::cold::FragmentGroup;
use xsan_formats::ids::{GroupId, NodeId, StoreId};

use super::KeeperPlan;
use super::positions::bytes_by_position;
use crate::placement::space::SpacePlanner;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::{Command, KeeperChange};

/// A store that has become a keeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NewKeeper {
    pub group: GroupId,
    pub node: NodeId,
    pub store: StoreId,
    /// The bytes that it has received.
    pub bytes: u64,
}

impl SpacePlanner {
    /// Applies the last plan for keepers, switches to all incoming keepers, and moves their space in `usage`.
    pub fn complete_keepers(&self, state: &mut ClusterState, usage: &mut Usage) -> Vec<NewKeeper> {
        let change = |plan: &KeeperPlan| KeeperChange {
            keepers: plan.keepers.clone(),
            ..KeeperChange::of(&state.map().groups[&plan.group])
        };
        let planned = self.keeper_plans().iter().map(change).collect();
        state.apply(&Command::ChangeKeepers(planned));
        let (mut new, mut switches) = (Vec::new(), Vec::new());
        for (pool, group) in state.groups() {
            let incoming = || group.keepers.iter().filter(|keeper| keeper.is_incoming);
            let Some(code) = pool.code.filter(|_| incoming().next().is_some()) else { continue };
            let sizes = bytes_by_position(usage, group, code);
            for keeper in incoming() {
                let id = FragmentGroup::new(group.id, code, keeper.position).id();
                let (node, store, bytes) = (keeper.node, keeper.store, sizes[usize::from(keeper.position)]);
                let held = set_bytes(usage, id, node, store, bytes);
                new.push(NewKeeper { group: group.id, node, store, bytes: bytes.saturating_sub(held) });
                if let Some(old) = group.present_keepers().find(|old| old.position == keeper.position) {
                    set_bytes(usage, id, old.node, old.store, 0);
                }
            }
            let mut change = KeeperChange::of(group);
            change.switch(|_| true);
            switches.push(change);
        }
        state.apply(&Command::ChangeKeepers(switches.into_iter().collect()));
        new
    }
}

/// Sets the space of fragments in a store, and returns the earlier value.
fn set_bytes(usage: &mut Usage, id: GroupId, node: NodeId, store: StoreId, bytes: u64) -> u64 {
    let earlier = usage.replicas.insert((id, node, store), bytes).unwrap_or(0);
    if let Some(space) = usage.stores.get_mut(&(node, store)) {
        space.used_bytes = (space.used_bytes + bytes).saturating_sub(earlier);
    }
    earlier
}
