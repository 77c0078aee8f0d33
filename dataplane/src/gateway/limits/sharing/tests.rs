use xsan_formats::map::Volume;

use super::*;

const MS: u64 = 1_000_000;
const VOLUME: VolumeId = VolumeId(1);
const SECONDS: u64 = 60;
/// Far more operations in a millisecond than the limits allow.
const MANY: u64 = 100;
const IOPS: Limits = Limits { iops_max: 2000, iops_burst: 0, rate_max: 0, rate_burst: 0, iops_min: 0 };

/// Runs three nodes, and returns the operations per second of each.
/// `wanted` returns the operations of 4 KiB that a node's clients try in a millisecond.
fn rates(limits: Limits, are_connected: bool, wanted: impl Fn(usize, u64) -> u64) -> [u64; 3] {
    let ids = [0, 1, 2].map(NodeId);
    let volume = Volume { id: VOLUME, limits, attached_nodes: ids.into(), ..Volume::default() };
    let map = ClusterMap { volumes: [(VOLUME, volume)].into_iter().collect(), ..ClusterMap::default() };
    let mut nodes = ids.map(|id| Sharing::new(id, Arc::default(), 0));
    let throttles = nodes.each_ref().map(|node| node.gateways.throttles.of(VOLUME));
    let mut admitted = [0; 3];
    for ms in 1..=SECONDS * 1000 {
        for node in 0..3 {
            let is_admitted = |_: &u64| throttles[node].admit(&limits, ms * MS, 4096).is_ok();
            admitted[node] += (0..wanted(node, ms)).take_while(is_admitted).count() as u64;
            if ms % 250 == 70 * node as u64 {
                let mut sent = Vec::new();
                nodes[node].on_tick(&map, ms * MS, |to, demand| sent.push((to, demand)));
                for (to, demand) in sent.into_iter().filter(|_| are_connected) {
                    nodes[to.0 as usize].on_demand(ids[node], demand, ms * MS);
                }
            }
        }
    }
    admitted.map(|count| count / SECONDS)
}

#[track_caller]
fn assert_near(found: [u64; 3], expected: [u64; 3]) {
    let is_near =
        found.iter().zip(expected).all(|(found, expected)| found.abs_diff(expected) <= expected / 50);
    assert!(is_near, "{found:?}, expected {expected:?}");
}

#[test]
fn busy_nodes_share_the_part_that_the_others_leave() {
    for limits in [IOPS, Limits { rate_max: 2000 * 4096, ..Limits::default() }] {
        assert_near(rates(limits, true, |node, _| [MANY, 0, 0][node]), [2000, 0, 0]);
        assert_near(rates(limits, true, |_, _| MANY), [667; 3]);
        assert_near(
            rates(limits, true, |node, ms| [MANY, u64::from(ms % 5 == 0), MANY][node]),
            [900, 200, 900],
        );
    }
}

#[test]
fn nodes_that_take_turns_do_not_exceed_the_limit() {
    for turn_ms in [100, 250, 400, 1000, 3000] {
        // Two nodes are busy at any time.
        let found = rates(IOPS, true, |node, ms| if ms / turn_ms % 3 == node as u64 { 0 } else { MANY });
        assert!((1300..=2040).contains(&found.iter().sum::<u64>()), "{turn_ms} ms: {found:?}");
    }
}

/// The requests that made up for a stall counted as an excess. So a volume that was open on two nodes lost 5 %.
#[test]
fn a_client_makes_up_for_short_stalls() {
    let is_stalled = |ms| (455..500).contains(&(ms % 1000));
    assert_near(
        rates(IOPS, true, |node, ms| if node == 0 && !is_stalled(ms) { MANY } else { 0 }),
        [2000, 0, 0],
    );
}

#[test]
fn nodes_without_reports_have_equal_parts() {
    assert_near(rates(IOPS, false, |node, _| [MANY, MANY, 0][node]), [667, 667, 0]);
}
