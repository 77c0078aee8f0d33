//! When a home follows its writers.

use xsan_formats::ids::{NodeId, StoreId};

use super::*;
use crate::placement::usage::StoreSpace;
use crate::sample::{self, add_home_volume, close, open};
use crate::timing::HOME_DELAY;

struct Rig {
    state: ClusterState,
    homes: Homes,
    usage: Usage,
    now: BootTime,
}

impl Rig {
    /// These volumes are at home on node 1, and open on node 2.
    fn new(names: &[&str]) -> Self {
        let mut state = sample::state(3, 3);
        for name in names {
            add_home_volume(&mut state, name, 3);
            open(&mut state, name, 1);
            close(&mut state, name, 1);
            open(&mut state, name, 2);
        }
        let mut rig = Self { state, homes: Homes::default(), usage: Usage::default(), now: BootTime(1) };
        (1..=3).for_each(|node| rig.fill(node, 0));
        rig
    }

    fn fill(&mut self, node: u32, percent: u64) {
        let space = StoreSpace { capacity_bytes: 100 << 30, used_bytes: percent << 30 };
        self.usage.stores.insert((NodeId(node), StoreId(node.into())), space);
    }

    /// Returns the homes to which moves begin within this time.
    fn pass(&mut self, time: Duration) -> Vec<u32> {
        let (end, mut homes) = (self.now + time, Vec::new());
        while self.now < end {
            self.now = self.now + HOME_DELAY / 60;
            if let Some(Command::MoveHome(command)) = self.homes.decide(self.now, &self.state, &self.usage) {
                assert!(!self.state.apply(&Command::MoveHome(command)).1.is_empty());
                homes.push(command.home);
            }
        }
        homes
    }
}

const NONE: [u32; 0] = [];

#[test]
fn the_writers_must_stay_for_the_whole_delay() {
    let mut rig = Rig::new(&["a"]);
    assert_eq!(rig.pass(HOME_DELAY * 3 / 4), NONE);
    close(&mut rig.state, "a", 2);
    open(&mut rig.state, "a", 3);
    assert_eq!(rig.pass(HOME_DELAY * 3 / 4), NONE);
    close(&mut rig.state, "a", 3);
    assert_eq!(rig.pass(HOME_DELAY * 2), NONE);
    open(&mut rig.state, "a", 3);
    assert_eq!(rig.pass(HOME_DELAY * 3 / 4), NONE);
    assert_eq!(rig.pass(HOME_DELAY * 2), [3]);
}

#[test]
fn writers_on_several_nodes_get_the_common_pool() {
    let mut rig = Rig::new(&["a"]);
    open(&mut rig.state, "a", 1);
    assert_eq!(rig.pass(HOME_DELAY * 2), [0]);
}

#[test]
fn a_move_waits_for_room_and_for_other_moves() {
    let mut rig = Rig::new(&["a", "b", "c", "d", "e"]);
    rig.fill(2, 82);
    assert_eq!(rig.pass(HOME_DELAY * 2), NONE, "the new home is too full");
    rig.fill(2, 50);
    rig.fill(3, 91);
    assert_eq!(rig.pass(HOME_DELAY), NONE, "the move would stall");
    rig.fill(3, 85);
    assert_eq!(rig.pass(HOME_DELAY / 4), [2; MOVES_MAX]);
}

#[test]
fn no_move_begins_into_groups_that_cannot_serve() {
    let mut rig = Rig::new(&["a"]);
    rig.usage.stores.retain(|(node, _), _| *node == NodeId(2));
    assert_eq!(rig.pass(HOME_DELAY * 2), NONE);
    rig.fill(3, 0);
    assert_eq!(rig.pass(HOME_DELAY * 2), [2]);
}
