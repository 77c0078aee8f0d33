//! When a pool gets more groups, and when its volumes follow.

use xsan_formats::map::MoveStage;
use xsan_formats::proto::command::CancelMove;

use super::*;
use crate::placement::usage::StoreSpace;
use crate::sample::{self, new_volume};
use crate::state::command::{AdvanceMove, NewVolume, SettingsChange};
use crate::timing::GROUP_COUNT_DELAY as DELAY;

struct Rig {
    state: ClusterState,
    counts: GroupCounts,
    usage: Usage,
    now: BootTime,
}

impl Rig {
    /// The volumes were created on 24 stores, and the cluster has 40 now.
    fn new(volume_count: usize) -> Self {
        let mut state = sample::large(3);
        for number in 0..volume_count {
            let new = NewVolume { size_bytes: 1 << 40, ..new_volume(&format!("vm-{number}"), 3) };
            state.apply(&Command::CreateVolume(new.into()));
        }
        (4..=5).for_each(|node| sample::add_large_node(&mut state, node, 8));
        let mut rig =
            Self { state, counts: GroupCounts::default(), usage: Usage::default(), now: BootTime(1) };
        (1..=5).for_each(|node| rig.fill(node, Some(10)));
        rig
    }

    /// `None`: the node is down.
    fn fill(&mut self, node: u32, percent: Option<u64>) {
        self.usage.stores.retain(|(of, _), _| of.0 != node);
        let stores = &self.state.map().nodes[&NodeId(node)].data.as_ref().unwrap().stores;
        let space = |percent: u64| StoreSpace { capacity_bytes: 100 << 30, used_bytes: percent << 30 };
        self.usage
            .stores
            .extend(stores.iter().filter_map(|store| Some(((NodeId(node), store.id), space(percent?)))));
    }

    /// Returns the numbers of pools and of moves after this time.
    fn pass(&mut self, time: Duration) -> (usize, usize) {
        let (end, step) = (self.now + time, if time < DELAY / 20 { INTERVAL } else { DELAY / 20 });
        while self.now < end {
            self.now = self.now + step;
            if let Some(command) = self.counts.decide(self.now, &self.state, &self.usage) {
                assert!(!self.state.apply(&command).1.is_empty(), "{command}");
            }
        }
        (self.state.map().pools.len(), self.state.map().moves.len())
    }

    /// Brings this many moves through these stages.
    fn advance(&mut self, count: usize, stages: &[MoveStage]) {
        for lineage in Vec::from_iter(self.state.map().moves.keys().map(|lineage| lineage.0).take(count)) {
            for stage in stages.iter().map(|stage| *stage as u32) {
                self.state.apply(&Command::AdvanceMove(AdvanceMove { lineage, stage, since: 0 }));
            }
        }
    }

    fn set_delay(&mut self, delay: Duration) {
        let change = SettingsChange { group_count_delay: Some(delay), ..Default::default() };
        self.state.apply(&Command::ChangeSettings(change.into()));
    }
}

const ALL: [MoveStage; 3] = [MoveStage::Announced, MoveStage::Copying, MoveStage::Done];

#[test]
fn the_pool_grows_after_the_delay_and_its_volumes_follow_in_batches() {
    let mut rig = Rig::new(60);
    assert_eq!(rig.pass(DELAY * 3 / 4), (1, 0));
    assert_eq!(rig.pass(DELAY / 2), (2, MOVES_MAX));
    rig.advance(15, &ALL);
    assert_eq!(rig.pass(DELAY), (2, 17));
    rig.advance(1, &ALL);
    assert_eq!(rig.pass(DELAY), (2, MOVES_MAX));
    rig.advance(MOVES_MAX, &ALL);
    assert_eq!(rig.pass(DELAY), (2, 12));
    rig.advance(12, &ALL);
    assert_eq!((rig.pass(DELAY * 2), changes(&rig.state)), ((2, 0), Vec::new()));
}

#[test]
fn nothing_begins_while_it_is_switched_off_a_replica_is_missing_or_a_store_is_full() {
    let mut rig = Rig::new(1);
    rig.set_delay(Duration::ZERO);
    assert_eq!(rig.pass(DELAY * 2), (1, 0));
    rig.set_delay(DELAY);
    for (node, percent, obstacle) in
        [(1, None, Obstacle::ReplicasMissing), (4, Some(91), Obstacle::StoreFull)]
    {
        rig.fill(node, percent);
        assert_eq!(rig.pass(DELAY * 2), (1, 0));
        assert_eq!(changes(&rig.state)[0].obstacle(&rig.state, &rig.usage), Some(obstacle));
        rig.fill(node, Some(10));
    }
    rig.fill(5, None);
    assert_eq!(rig.pass(DELAY / 5), (2, 1));
    assert!(rig.state.map().groups.values().all(|group| group.member(NodeId(5)).is_none()), "it is down");
}

#[test]
fn a_reversed_move_begins_again_only_after_the_delay() {
    let mut rig = Rig::new(1);
    assert_eq!(rig.pass(DELAY * 2), (2, 1));
    rig.advance(1, &[MoveStage::Announced]);
    let lineage = rig.state.map().moves.keys().next().unwrap().0;
    rig.state.apply(&Command::CancelMove(CancelMove { lineage }));
    rig.pass(DELAY / 10);
    rig.advance(1, &[MoveStage::Turning]);
    assert_eq!(changes(&rig.state).len(), 1, "health still reports the pool");
    rig.advance(1, &ALL[1..]);
    assert_eq!(rig.pass(DELAY * 3 / 4), (2, 0));
    assert_eq!(rig.pass(DELAY / 2), (2, 1));
}

#[test]
fn a_move_that_is_reversed_before_it_copies_also_waits_for_the_delay() {
    let mut rig = Rig::new(1);
    assert_eq!(rig.pass(DELAY * 2), (2, 1));
    let lineage = rig.state.map().moves.keys().next().unwrap().0;
    rig.state.apply(&Command::CancelMove(CancelMove { lineage }));
    assert_eq!(rig.pass(DELAY * 3 / 4), (2, 0));
    assert_eq!(rig.pass(DELAY / 2), (2, 1));
}

/// Thousands of new groups demoted members at their start, while a volume already moved into them.
#[test]
fn no_move_begins_until_the_new_groups_have_stayed_whole() {
    let mut rig = Rig::new(1);
    rig.set_delay(INTERVAL);
    assert_eq!(rig.pass(WHOLE_FOR), (2, 0));
    rig.fill(5, None);
    assert_eq!(rig.pass(WHOLE_FOR), (2, 0));
    rig.fill(5, Some(10));
    assert_eq!(rig.pass(WHOLE_FOR), (2, 0));
    assert_eq!(rig.pass(INTERVAL), (2, 1));
}
