//! Groups with a home: their primaries stay there or return, and the stores stay balanced.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::NodeId;
use xsan_formats::limits::GROUPS_PER_HOME;

use super::fleet::{CAPACITY, Fleet};
use super::{MINUTE, SOON};
use crate::links::{Link, Plane};
use crate::state::Departure;
use crate::state::command::Command;
use crate::state::distrust::Distrust;

const ALL: usize = GROUPS_PER_HOME as usize;
const HOME: NodeId = NodeId(2);

/// A half full cluster whose first nodes are homes.
fn fleet(node_count: u32, home_count: u32) -> Fleet {
    let mut fleet = Fleet::new(FeatureLevel::HOMES, node_count, 3);
    (1..=home_count).for_each(|node| fleet.add_home(NodeId(node)));
    fleet.fill(50);
    fleet.pass(2 * MINUTE);
    fleet
}

fn is_at_rest(fleet: &mut Fleet) -> bool {
    let before = (fleet.copies(), fleet.primaries());
    fleet.pass(MINUTE);
    fleet.degraded() == 0 && fleet.learners() == 0 && (fleet.copies(), fleet.primaries()) == before
}

#[test]
fn stores_are_balanced_with_several_homes() {
    for (node_count, home_count) in [(3, 1), (3, 3), (5, 2), (5, 5), (10, 6), (10, 10)] {
        let mut fleet = fleet(node_count, home_count);
        let case = format!("{home_count} homes on {node_count} nodes: {:?}", fleet.fills());
        assert!((1..=home_count).all(|node| fleet.led_at_home(NodeId(node)) == ALL), "{case}");
        assert!(fleet.is_even() && is_at_rest(&mut fleet), "{case}");
        // With a home on every node, the first places are good enough.
        let (moved, all) = (fleet.copies(), fleet.groups() * 3);
        assert!(
            moved <= if home_count == node_count { all / 25 } else { all / 6 },
            "{moved} of {all}; {case}"
        );
    }
}

#[test]
fn homes_do_not_displace_the_primaries_of_the_common_pool() {
    let fleet = fleet(3, 1);
    let primaries = fleet.primaries();
    let common = [primaries[&NodeId(1)] - ALL, primaries[&NodeId(2)], primaries[&NodeId(3)]];
    assert!(common.iter().all(|count| (20..=23).contains(count)), "{common:?}");
}

#[test]
fn a_new_node_gets_its_share_and_no_replica_leaves_its_home() {
    let mut fleet = fleet(5, 5);
    let before = fleet.copies();
    fleet.join(CAPACITY, "");
    for _ in 0..120 {
        fleet.pass(MINUTE / 60);
        assert!((1..=5).all(|node| fleet.led_at_home(NodeId(node)) == ALL));
    }
    let (moved, all) = (fleet.copies() - before, fleet.groups() * 3);
    assert!(fleet.is_even() && moved <= all * 12 / 60, "{moved} of {all}: {:?}", fleet.fills());
}

#[test]
fn primaries_return_after_an_outage_maintenance_and_slowness() {
    let mut fleet = fleet(5, 3);
    fleet.demote_slow_nodes();
    let changes: [fn(&mut Fleet, bool); 3] = [
        |fleet, on| if on { fleet.stop(HOME) } else { fleet.start(HOME) },
        |fleet, on| fleet.set_maintenance(HOME, on),
        |fleet, on| fleet.slow = on.then_some(HOME).into_iter().collect(),
    ];
    let copied = fleet.copied_bytes();
    for change in changes {
        change(&mut fleet, true);
        fleet.pass(MINUTE / 12);
        assert_eq!(fleet.led_at_home(HOME), 0);
        change(&mut fleet, false);
        fleet.pass(SOON);
        assert_eq!((fleet.led_at_home(HOME), fleet.copied_bytes()), (ALL, copied));
    }
}

#[test]
fn replicas_return_to_a_home_that_was_marked_out_even_across_elections() {
    let mut fleet = fleet(5, 3);
    fleet.stop(HOME);
    fleet.pass(2 * MINUTE);
    assert_eq!((fleet.degraded(), fleet.replicas_on(HOME)), (0, 0));
    fleet.start(HOME);
    for _ in 0..4 {
        fleet.pass(MINUTE / 6);
        fleet.new_leader();
    }
    fleet.pass(3 * MINUTE);
    assert_eq!(fleet.led_at_home(HOME), ALL);
    assert!(fleet.is_even() && is_at_rest(&mut fleet), "{:?}", fleet.fills());
}

#[test]
fn a_home_can_leave_the_cluster() {
    let mut fleet = fleet(5, 3);
    fleet.leave(HOME, Departure::Leaving);
    fleet.pass(3 * MINUTE);
    assert_eq!((fleet.replicas_on(HOME), fleet.acting_min), (0, 3));
    assert!(is_at_rest(&mut fleet));
}

#[test]
fn a_full_home_gives_up_some_groups_and_gets_them_back() {
    let mut fleet = Fleet::new(FeatureLevel::HOMES, 6, 3);
    fleet.add_home(HOME);
    fleet.fill_home(HOME, CAPACITY * 80 / 100);
    fleet.pass(2 * MINUTE);
    assert_eq!(fleet.led_at_home(HOME), ALL, "balance alone takes nothing from a home");
    fleet.fill_home(HOME, CAPACITY * 96 / 100);
    fleet.pass(2 * MINUTE);
    assert_eq!((fleet.led_at_home(HOME), fleet.fullest()), (28, 84));
    assert!(is_at_rest(&mut fleet));
    fleet.fill_home(HOME, CAPACITY * 70 / 100);
    fleet.pass(2 * MINUTE);
    assert_eq!(fleet.led_at_home(HOME), ALL);
}

/// While any node was down, no replica moved. So a guest got ENOSPC beside empty stores.
#[test]
fn a_crowded_home_gives_up_groups_while_another_node_is_down() {
    let mut fleet = Fleet::new(FeatureLevel::HOME_SETS, 8, 3);
    fleet.add_home(HOME);
    fleet.fill_home(HOME, CAPACITY * 60 / 100);
    fleet.pass(2 * MINUTE);
    let (&(other, _), _) = fleet.fills().iter().min_by_key(|(_, fill)| **fill).expect("there are stores");
    fleet.set_maintenance(other, true);
    fleet.stop(other);
    fleet.pass(MINUTE);
    let copies = fleet.copies();
    fleet.fill_home(HOME, CAPACITY * 80 / 100);
    fleet.pass(MINUTE);
    assert_eq!(fleet.copies(), copies, "nothing moves for balance");
    let distrust = |fleet: &mut Fleet, count: u32| {
        let links = (1..=count).map(|to| Link { from: other, to: NodeId(to), plane: Plane::Data });
        let links = links.filter(|link| link.to != other).collect();
        fleet.state.apply(&Command::SetDistrust((&Distrust { links, isolated: [].into() }).into()));
    };
    distrust(&mut fleet, 8);
    fleet.fill_home(HOME, CAPACITY * 96 / 100);
    fleet.pass(MINUTE);
    assert_eq!(fleet.copies(), copies, "nothing moves to nodes with broken links");
    distrust(&mut fleet, 0);
    fleet.pass(2 * MINUTE);
    assert!(fleet.degraded() > 0 && fleet.learners() == 0);
    assert_eq!((fleet.led_at_home(HOME), fleet.fullest()), (28, 84), "{:?}", fleet.fills());
}
