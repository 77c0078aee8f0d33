use super::*;

const NODE: NodeId = NodeId(1);
const FIRST: Option<Incarnation> = Some(Incarnation(11));
const SECOND: Option<Incarnation> = Some(Incarnation(12));
const GRACE: Duration = Duration::from_millis(1800);

fn at(ms: u64) -> BootTime {
    BootTime(ms * 1_000_000)
}

fn beat(incarnation: Option<Incarnation>, map_version: u64) -> Beat {
    Beat {
        node: NODE,
        incarnation,
        stopped: None,
        sent: at(5),
        map_version: MapVersion(map_version),
        heard: at(0),
    }
}

#[test]
fn a_new_leader_assumes_the_leases_of_its_predecessor() {
    let table = LeaseTable::new(at(1000), GRACE);
    assert_eq!(table.health(at(2799), NODE, FIRST), Health::Assumed);
    assert_eq!(table.health(at(2800), NODE, FIRST), Health::Gone);
    assert_eq!(table.health(at(1000), NODE, None), Health::Gone, "the node never had a data process");
}

#[test]
fn a_lease_runs_from_the_beat_with_slack() {
    let mut table = LeaseTable::new(at(0), Duration::ZERO);
    assert_eq!(table.on_beat(at(100), &beat(FIRST, 1), FIRST, true), Some(LEASE));
    assert_eq!(table.health(at(100 + 1549), NODE, FIRST), Health::Up);
    assert_eq!(table.health(at(100 + 1550), NODE, FIRST), Health::Gone);
    assert_eq!(
        table.on_beat(at(3000), &beat(FIRST, 1), FIRST, true),
        Some(LEASE),
        "the node may get a lease again"
    );
    assert_eq!(table.health(at(3001), NODE, FIRST), Health::Up);
}

#[test]
fn no_lease_without_a_quorum_or_for_an_unregistered_process() {
    let mut table = LeaseTable::new(at(0), Duration::ZERO);
    assert_eq!(table.on_beat(at(100), &beat(FIRST, 1), FIRST, false), None);
    assert_eq!(table.on_beat(at(100), &beat(SECOND, 1), FIRST, true), None);
    assert_eq!(table.on_beat(at(100), &beat(None, 1), FIRST, true), None);
    assert_eq!(table.health(at(101), NODE, FIRST), Health::Gone);
}

#[test]
fn a_reported_death_ends_the_lease_of_that_incarnation_at_once() {
    let mut table = LeaseTable::new(at(0), GRACE);
    assert_eq!(table.on_beat(at(100), &beat(FIRST, 7), FIRST, true), Some(LEASE));
    table.on_beat(at(200), &Beat { incarnation: None, stopped: FIRST, ..beat(None, 7) }, FIRST, true);
    assert_eq!(table.health(at(201), NODE, FIRST), Health::Gone);
    assert_eq!(table.on_beat(at(210), &beat(FIRST, 7), FIRST, true), None, "a late beat does not revive it");
    assert_eq!(table.on_beat(at(300), &beat(SECOND, 0), SECOND, true), Some(LEASE));
    assert_eq!(table.health(at(301), NODE, SECOND), Health::Up);
    assert_eq!(
        table.confirmed(NODE, Incarnation(12)),
        MapVersion(0),
        "the new incarnation has confirmed no map yet"
    );
    assert_eq!(table.confirmed(NODE, Incarnation(11)), MapVersion(0));
}

#[test]
fn confirmation_only_grows() {
    let mut table = LeaseTable::new(at(0), GRACE);
    table.on_beat(at(1), &beat(FIRST, 9), FIRST, true);
    table.on_beat(at(2), &beat(FIRST, 8), FIRST, true);
    assert_eq!(table.confirmed(NODE, Incarnation(11)), MapVersion(9));
}

#[test]
fn a_held_node_gets_no_lease() {
    let mut table = LeaseTable::new(at(0), Duration::ZERO);
    table.hold([NODE].into());
    assert_eq!(table.on_beat(at(100), &beat(FIRST, 1), FIRST, true), None);
    table.release();
    assert_eq!(table.on_beat(at(110), &beat(FIRST, 1), FIRST, true), Some(LEASE));
}

/// Regression: a node that received nothing, but whose beats arrived, kept its leases.
/// Its beats renewed leases that it did not know of, so all groups that it led stood still.
#[test]
fn a_deaf_node_gets_no_lease_until_it_receives_answers_again() {
    let mut table = LeaseTable::new(at(0), Duration::ZERO);
    // The answer to each beat arrives before the next beat.
    let hearing = |ms: u64| Beat { heard: at(ms - 250), ..beat(FIRST, 1) };
    for ms in (500..5000).step_by(250) {
        assert_eq!(table.on_beat(at(ms), &hearing(ms), FIRST, true), Some(LEASE), "at {ms}");
    }
    // The answer to the beat at 4,750 ms and all later ones are lost. At first that may be chance.
    let deaf = hearing(4750);
    for ms in (5000..5750).step_by(250) {
        assert_eq!(table.on_beat(at(ms), &deaf, FIRST, true), Some(LEASE), "at {ms}");
    }
    for ms in (5750..9000).step_by(250) {
        assert_eq!(table.on_beat(at(ms), &deaf, FIRST, true), Some(Duration::ZERO), "at {ms}");
    }
    assert_eq!(table.health(at(5500 + 1549), NODE, FIRST), Health::Up, "the last lease may have arrived");
    assert_eq!(table.health(at(5500 + 1550), NODE, FIRST), Health::Gone);
    assert_eq!(table.on_beat(at(9000), &hearing(9000), FIRST, true), Some(LEASE));
    assert_eq!(table.health(at(9001), NODE, FIRST), Health::Up);
}

#[test]
fn a_node_of_a_release_without_answer_times_counts_as_receiving() {
    let mut table = LeaseTable::new(at(0), Duration::ZERO);
    for ms in (0..5000).step_by(250) {
        assert_eq!(table.on_beat(at(ms), &beat(FIRST, 1), FIRST, true), Some(LEASE));
    }
}
