//! The keepers of a fleet. Primaries fill them with bytes, and propose the switch.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::cold::{FragmentGroup, Keeper};
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, StoreId};
use xsan_formats::map::{Group, Pool};
use xsan_formats::proto::PolicyChange;

use super::{CAPACITY, Fleet, GROUP_COUNT, Place};
use crate::placement::{Proposal, ProposedChange};
use crate::state::command::{Command, Reply};

#[derive(Default)]
pub struct Fragments {
    /// Bytes of each complete keeper.
    pub bytes: u64,
    pub(super) held: BTreeMap<Place, u64>,
    /// The number of fills that have begun.
    pub fills: usize,
    /// Whether fills make no progress.
    pub are_stuck: bool,
    /// The fills that their stores have stopped for lack of room.
    pub(super) waiting: BTreeSet<Place>,
}

impl Fragments {
    pub(super) fn used(&self, store: (NodeId, StoreId)) -> u64 {
        self.held.iter().filter(|((_, node, id), _)| (*node, *id) == store).map(|(_, bytes)| bytes).sum()
    }
}

fn place(pool: &Pool, group: &Group, keeper: &Keeper) -> Place {
    (FragmentGroup::new(group.id, pool.code.unwrap(), keeper.position).id(), keeper.node, keeper.store)
}

impl Fleet {
    /// A fleet whose volume has this policy. One position of all groups takes `percent` of a store.
    pub fn cold(nodes: u32, policy: PolicyChange, percent: u64) -> Self {
        let mut fleet = Self::without_volume(FeatureLevel::ERASURE_CODES, nodes);
        fleet.state.apply(&Command::CreatePolicy(policy.clone()));
        let mut fleet = fleet.with_volume(3, &policy.name);
        fleet.cool(percent);
        fleet
    }

    /// Data cools until one position of all groups takes `percent` of a store.
    pub fn cool(&mut self, percent: u64) {
        let bytes = CAPACITY * percent / 100 / u64::from(GROUP_COUNT);
        self.fragments.bytes = bytes;
        for (pool, group) in self.state.groups() {
            self.fragments
                .held
                .extend(group.present_keepers().map(|keeper| (place(pool, group, keeper), bytes)));
        }
    }

    /// Restarts a node with a new, empty store on its device.
    pub fn wipe(&mut self, node: NodeId) {
        self.stores.retain(|(other, _), _| *other != node);
        self.held.retain(|(_, other, _), _| *other != node);
        self.fragments.held.retain(|(_, other, _), _| *other != node);
        self.stores.insert((node, StoreId(self.next_incarnation * 1000)), CAPACITY);
        self.start(node);
    }

    pub(super) fn fill_keepers(&mut self) -> Vec<Proposal> {
        let (mut proposals, serves) = (Vec::new(), |node| !self.stopped.contains(&node));
        let can_fill = |group| !self.fragments.are_stuck && self.state.can_decode(group, serves);
        for (pool, group) in self.state.groups().filter(|(_, group)| can_fill(group)) {
            for keeper in group.keepers.iter().filter(|keeper| keeper.is_incoming && serves(keeper.node)) {
                let held = self.fragments.held.entry(place(pool, group, keeper)).or_default();
                *held = self.fragments.bytes.min(*held + self.copy_bytes);
                let (epoch, change) = (group.epoch, ProposedChange::SwitchKeeper);
                let proposal = Proposal { group: group.id, epoch, node: keeper.node, change };
                proposals.extend((*held == self.fragments.bytes).then_some(proposal));
            }
        }
        proposals
    }

    /// Commits the planner's changes, and frees the fragments that the map no longer lists.
    pub(super) fn change_keepers(&mut self) {
        let changes = self.planner.keeper_changes();
        for change in changes {
            let before = &self.state.map().groups[&change.group].keepers;
            self.fragments.fills +=
                change.keepers.iter().filter(|one| one.is_incoming && !before.contains(one)).count();
        }
        let reply = self.state.apply(&Command::ChangeKeepers(changes.iter().cloned().collect())).0;
        assert!(matches!(reply, Reply::Groups { refused: 0, .. }), "{reply:?}");
        self.fragments.held.retain(|(id, node, store), _| {
            let FragmentGroup { group, position, .. } = FragmentGroup::of(*id).unwrap();
            let keepers =
                || self.state.map().groups[&group].keepers.iter().filter(|one| one.position == position);
            self.stopped.contains(node)
                || keepers().any(|one| one.store == *store)
                || keepers().all(|one| one.is_incoming)
        });
    }

    /// The stores report that all present fills wait for room.
    pub fn stop_fills(&mut self) {
        for (pool, group) in self.state.groups() {
            let incoming = group.keepers.iter().filter(|keeper| keeper.is_incoming);
            self.fragments.waiting.extend(incoming.map(|keeper| place(pool, group, keeper)));
        }
    }

    pub fn keepers(&self) -> impl Iterator<Item = &Keeper> {
        self.state.groups().flat_map(|(_, group)| &group.keepers)
    }

    pub fn keepers_on(&self, node: u32) -> usize {
        self.keepers().filter(|keeper| keeper.node == NodeId(node)).count()
    }

    pub fn incoming(&self) -> usize {
        self.keepers().filter(|keeper| keeper.is_incoming).count()
    }

    /// Whether all keepers serve and have all their bytes, and the planner wants no others.
    pub fn is_kept(&self) -> bool {
        let is_whole = |(pool, group): (&Pool, &Group)| {
            let is_complete = |keeper: &&Keeper| {
                let held = self.fragments.held.get(&place(pool, group, keeper));
                !self.stopped.contains(&keeper.node) && held == Some(&self.fragments.bytes)
            };
            self.state.working_keepers(group).filter(is_complete).count()
                == usize::from(pool.code.unwrap().width())
        };
        self.state.groups().all(is_whole) && !self.planner.has_keeper_work()
    }
}
