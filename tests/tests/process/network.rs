//! Network faults between nodes: links that are cut in one or both directions, lossy or slow.
//!
//! No acknowledged write is lost, no client sees an error, and every history is linearizable.
//! The groups stop changing during the fault and after it.
//! Each node has its own network namespace, which needs root.

use std::sync::Barrier;
use std::thread;
use std::time::{Duration, Instant};

use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::switch::Link;
use xsan_tests::load::crowd::{Crowd, Region, Summary};
use xsan_tests::load::writer::{Pages, Work, Writer};
use xsan_tests::support::wait::{Look, until};

const VOLUME: &str = "net";
const VOLUME_PAGES: u64 = (256 << 20) / 4096;
/// Longest allowed stall for a client of another gateway when a node is cut off.
const CUT_STALL_MAX: Duration = Duration::from_secs(4);
/// Longest allowed stall when only one direction is cut, because detection takes two steps.
/// A leader that receives nothing is replaced first, and then its lease must end.
/// A follower that receives nothing must first be detected.
const ONE_WAY_STALL_MAX: Duration = Duration::from_secs(6);
/// Duration of loss and delay.
const DISTURBED: Duration = Duration::from_secs(4);
/// Longer than a lease and an election together.
const CUT_HELD: Duration = Duration::from_secs(6);
/// Time after which the groups have adapted to a node that cannot be reached.
const ADAPTED_AFTER: Duration = Duration::from_secs(4);
/// Time after which the groups have adapted to two nodes that reach the leader but not each other.
const PAIR_ADAPTED_AFTER: Duration = Duration::from_secs(6);
/// Length of the period in which changes of groups are counted.
const OBSERVED: Duration = Duration::from_secs(4);
/// Longer than a lease, plus the time for an answer that was already on its way.
const LEASE_ENDED: Duration = Duration::from_secs(2);
/// Largest number of changes in that period for a cluster at rest. One unstable group alone causes dozens.
const CHANGES_MAX: u64 = 12;
const OPERATIONS_AFTER: u64 = 200;

fn start(seed: u64) -> Cluster {
    let cluster = Cluster::start_switched(3, NodeOptions::small(), seed).unwrap();
    cluster.run("cluster set link-trust-delay 2s").unwrap();
    cluster.create_volume(VOLUME, "256MiB", 3).unwrap();
    cluster
}

fn crowd(cluster: &Cluster, round: u64, seed: u64) -> Crowd {
    let crowd = Crowd::start(cluster, VOLUME, Region { first: 0, pages: VOLUME_PAGES, round }, seed).unwrap();
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
    crowd
}

/// Checks the clients after the links are restored: no process died, so no connection may have broken.
fn finish(cluster: &Cluster, crowd: Crowd, touched: &[usize]) -> Summary {
    let summary = finish_after_kills(cluster, crowd, touched);
    assert_eq!(summary.disconnects, 0, "no gateway's process died");
    summary
}

fn finish_after_kills(cluster: &Cluster, crowd: Crowd, touched: &[usize]) -> Summary {
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[]).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    crowd.finish(cluster, touched).unwrap()
}

mod timed {
    use super::*;

    #[test]
    fn clients_continue_when_a_node_is_cut_off_and_it_catches_up_later() {
        let mut cluster = start(1);
        let leader = cluster.leader().unwrap();
        let (victim, gateway) = ((leader + 1) % 3, (leader + 2) % 3);
        // The pages spread over all groups. Their number is small, because a resync sends a whole unit for each.
        let pages = Pages { first: 0, step: 64, count: VOLUME_PAGES / 64 };
        let work =
            Work { flush_interval: 50, ..Work::new(vec![cluster.node(gateway).nbd], VOLUME, pages, 1) };
        let writer = Writer::start(work).unwrap();
        writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();

        cluster.set_links(victim, Link::CUT);
        cluster
            .wait_status("the node to be counted out", SETTLE_DEADLINE, |status| {
                status.groups.is_some_and(|groups| groups.degraded == groups.total && groups.inactive == 0)
            })
            .unwrap();
        writer.wait_operations(5 * OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
        let healed = Instant::now();
        cluster.heal();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
        let healthy = healed.elapsed();
        let report = writer.stop().unwrap();
        println!(
            "cut off: stall {:?}; healthy {healthy:?} after the links were restored; {:?}",
            report.stall,
            cluster.switch().counts()
        );
        assert_eq!(report.disconnects, 0, "the writer's own gateway was not cut off");
        assert!(report.stall < CUT_STALL_MAX, "stall {:?}", report.stall);
        // The gateway that was cut off must have all data, also when only one other node is left.
        report.verify(&mut cluster.connect(victim, VOLUME).unwrap(), 1).unwrap();
        cluster.kill_node(gateway).unwrap();
        report.verify(&mut cluster.connect(victim, VOLUME).unwrap(), 1).unwrap();
    }

    /// The groups waited ten seconds for the second node, although the first could take its place.
    #[test]
    fn a_returning_node_stands_in_for_the_next_that_fails() {
        let mut cluster = start(9);
        let leader = cluster.leader().unwrap();
        let (first, second) = ((leader + 1) % 3, (leader + 2) % 3);
        let pages = Pages { first: 0, step: 1024, count: VOLUME_PAGES / 1024 };
        let writer = Writer::start(Work::new(vec![cluster.node(leader).nbd], VOLUME, pages, 9)).unwrap();
        writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
        let paused = cluster.pause(first, Part::Data).unwrap();
        cluster
            .wait_status("the node to be counted out", SETTLE_DEADLINE, |status| {
                status.groups.is_some_and(|groups| groups.degraded == groups.total && groups.inactive == 0)
            })
            .unwrap();
        writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
        cluster.set_links(second, Link::CUT);
        let cut = Instant::now();
        paused.resume();
        writer.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE).unwrap();
        let stall = cut.elapsed();
        println!("the writer continued after {stall:?}");
        cluster.heal();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
        writer.stop().unwrap().verify(&mut cluster.connect(first, VOLUME).unwrap(), 9).unwrap();
        assert!(stall < ONE_WAY_STALL_MAX, "{stall:?}");
    }

    #[test]
    fn a_leader_that_is_cut_off_serves_no_stale_data() {
        let mut cluster = start(2);
        for round in 0..2 {
            let victim = cluster.leader().unwrap();
            let crowd = crowd(&cluster, round, 20 + round);
            let before = cluster.control().map().unwrap().groups;
            let led = before.iter().filter(|group| group.primary == victim as u32 + 1).count();

            cluster.set_links(victim, Link::CUT);
            thread::sleep(LEASE_ENDED);
            let answered = crowd.operations(victim);
            crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[victim]).unwrap();
            // The client must not get any answer in the remaining time.
            thread::sleep(CUT_HELD - LEASE_ENDED);
            assert_eq!(crowd.operations(victim), answered, "a node without a lease answered");
            assert_ne!(cluster.leader().unwrap(), victim);
            cluster.heal();
            let summary = finish(&cluster, crowd, &[victim]);
            println!("leader of the control plane and {led} groups cut off: {summary:?}");
            assert!(led > 0, "the node was primary of no group");
            assert!(summary.stall_elsewhere < CUT_STALL_MAX, "stall {:?}", summary.stall_elsewhere);
        }
    }

    #[test]
    fn the_groups_adapt_to_a_node_that_is_cut_off_in_one_direction() {
        let mut cluster = start(3);
        for round in 0..4 {
            let (deaf, leads) = (round % 2 == 0, round >= 2);
            let leader = cluster.leader().unwrap();
            let victim = if leads { leader } else { (leader + 1) % 3 };
            let others = [(victim + 1) % 3, (victim + 2) % 3];
            let cuts = others.map(|other| if deaf { (other, victim) } else { (victim, other) });
            let crowd = crowd(&cluster, round, 30 + round);
            let rested = hold_cut(&mut cluster, &crowd, &cuts, ADAPTED_AFTER, others[1]);
            let summary = finish(&cluster, crowd, &[victim]);
            let role = if leads { "leader" } else { "follower" };
            let what = if deaf { "receives nothing" } else { "reaches no other node" };
            println!("a {role} {what}: at rest after {rested:?}; {summary:?}");
            assert!(summary.stall_elsewhere < ONE_WAY_STALL_MAX, "stall {:?}", summary.stall_elsewhere);
        }
    }

    #[test]
    fn the_groups_adapt_to_two_nodes_that_reach_only_the_third() {
        let mut cluster = start(4);
        for round in 0..3 {
            let leader = cluster.leader().unwrap();
            let [second, third] = [(leader + 1) % 3, (leader + 2) % 3];
            let (what, cuts, adapted_after, untouched) = match round {
                0 => ("two followers", vec![(second, third), (third, second)], PAIR_ADAPTED_AFTER, leader),
                1 => (
                    "the leader and a follower",
                    vec![(leader, third), (third, leader)],
                    ADAPTED_AFTER,
                    second,
                ),
                _ => ("one way from a follower to the leader", vec![(third, leader)], ADAPTED_AFTER, second),
            };
            let crowd = crowd(&cluster, round, 40 + round);
            let rested = hold_cut(&mut cluster, &crowd, &cuts, adapted_after, untouched);
            let touched: Vec<usize> = (0..3).filter(|node| *node != untouched).collect();
            let summary = finish(&cluster, crowd, &touched);
            println!("cut: {what}: at rest after {rested:?}; {summary:?}");
            assert!(summary.stall_elsewhere < CUT_STALL_MAX, "stall {:?}", summary.stall_elsewhere);
        }
    }
}

/// The leader counted as safe to stop, and the two nodes that were left could not go on.
#[test]
fn a_leader_is_not_safe_to_stop_while_its_followers_have_no_contact() {
    let options = NodeOptions::small();
    let cluster = Cluster::start_switched(3, options, 5).unwrap();
    let leader = cluster.leader().unwrap();
    let command = ["node", "safe-to-stop", &cluster.node(leader).name];
    let wait_for = |text: &str| {
        until(text, SETTLE_DEADLINE, || {
            let answer = cluster
                .cli_at(leader, &command)
                .map_or_else(|error| error.to_string(), |answer| answer.stdout);
            Ok(if answer.contains(text) { Look::Done(()) } else { Look::NotYet(answer) })
        })
        .unwrap();
    };
    wait_for("is safe to stop");
    cluster.switch().set((leader + 1) % 3, (leader + 2) % 3, Link::CUT);
    wait_for("has no contact with");
}

/// Regression: such a node took the snapshot of the volume that had had the name before, and denied that new ones exist.
#[test]
fn a_node_that_has_missed_a_rename_does_not_change_the_wrong_volume() {
    let mut cluster = Cluster::start_switched(3, NodeOptions::small(), 6).unwrap();
    cluster.create_volume("vm", "1MiB", 3).unwrap();
    let leader = cluster.leader().unwrap();
    let deaf = (leader + 1) % 3;
    cluster.cli_at(deaf, &["snapshot", "list", "vm"]).unwrap();
    for other in [leader, (leader + 2) % 3] {
        cluster.switch().set(other, deaf, Link::CUT);
    }
    cluster.cli_at(leader, &["volume", "rename", "vm", "kept"]).unwrap();
    let asked = Barrier::new(3);
    let answers = thread::scope(|scope| {
        let commands = [["snapshot", "create", "vm@s"], ["snapshot", "create", "kept@new"]];
        let calls = commands.map(|command| {
            let (cluster, asked) = (&cluster, &asked);
            scope.spawn(move || {
                asked.wait();
                cluster.cli_at(deaf, &command).map_err(|error| error.to_string())
            })
        });
        asked.wait();
        thread::sleep(Duration::from_secs(2));
        for other in [leader, (leader + 2) % 3] {
            cluster.switch().set(other, deaf, Link::default());
        }
        calls.map(|call| call.join().unwrap())
    });
    cluster.heal();
    assert!(answers[0].is_err(), "{answers:?}");
    assert!(answers[1].as_ref().err().is_none_or(|error| !error.contains("VolumeNotFound")), "{answers:?}");
    assert!(!cluster.cli_at(leader, &["snapshot", "list"]).unwrap().stdout.contains("kept@s"));
}

/// Cuts links, each in one direction, until the groups stop changing. Returns the time that took.
fn hold_cut(
    cluster: &mut Cluster,
    crowd: &Crowd,
    cuts: &[(usize, usize)],
    adapts_within: Duration,
    untouched: usize,
) -> Duration {
    for (from, to) in cuts {
        cluster.switch().set(*from, *to, Link::CUT);
    }
    let but: Vec<usize> = (0..3).filter(|client| *client != untouched).collect();
    but.iter().for_each(|node| cluster.avoid(*node));
    let cut = Instant::now();
    thread::sleep(adapts_within);
    until("the groups to stop changing during a cut", SETTLE_DEADLINE, || {
        let epochs = cluster.epochs()?;
        thread::sleep(OBSERVED);
        let changes = cluster.epochs()? - epochs;
        let rests = changes <= CHANGES_MAX;
        Ok(if rests { Look::Done(()) } else { Look::NotYet(format!("{changes} changes in {OBSERVED:?}")) })
    })
    .unwrap();
    let rested = cut.elapsed() - OBSERVED;
    crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &but).unwrap();
    cluster.heal();
    rested
}

/// A leader with a round trip of 75 ms or more granted no lease, and its heartbeats prevented an election. All I/O stopped.
#[test]
fn a_leader_behind_a_slow_link_does_not_stop_the_cluster() {
    let mut cluster = start(7);
    for (round, delay_ms) in [(0, 50), (1, 130)] {
        let crowd = crowd(&cluster, round, 70 + round);
        let victim = cluster.leader().unwrap();
        cluster.set_links(victim, Link::slow(Duration::from_millis(delay_ms)));
        thread::sleep(LEASE_ENDED);
        crowd.wait_operations(10, SETTLE_DEADLINE, &[]).unwrap();
        cluster.heal();
        println!("{delay_ms} ms in each direction: {:?}", finish(&cluster, crowd, &[victim]));
    }
}

#[test]
fn loss_and_delay_cause_no_error() {
    let mut cluster = start(5);
    let rounds = [
        (Link::lossy(10), 1),
        (Link::slow(Duration::from_millis(50)), 2),
        (Link { delay: Duration::from_millis(20), ..Link::lossy(5) }, 0),
    ];
    for (round, (link, behind_leader)) in rounds.into_iter().enumerate() {
        let victim = (cluster.leader().unwrap() + behind_leader) % 3;
        let crowd = crowd(&cluster, round as u64, 50 + round as u64);
        let (before, lost_before) = (cluster.epochs().unwrap(), cluster.switch().counts().lost);
        cluster.set_links(victim, link);
        thread::sleep(DISTURBED);
        crowd.wait_operations(20, SETTLE_DEADLINE, &[]).unwrap();
        let changes = cluster.epochs().unwrap() - before;
        let lost = cluster.switch().counts().lost - lost_before;
        cluster.heal();
        let summary = finish(&cluster, crowd, &[victim]);
        println!("{link:?}: {lost} packets lost, {changes} changes of groups, {summary:?}");
        assert_eq!(lost > 0, link.loss_percent > 0, "{lost} packets were lost");
    }
}

#[test]
fn all_nodes_killed_during_a_cut_lose_nothing_acknowledged() {
    let mut cluster = start(6);
    let leader = cluster.leader().unwrap();
    for (round, victim) in [(leader + 1) % 3, leader].into_iter().enumerate() {
        let crowd = crowd(&cluster, round as u64, 60 + round as u64);
        cluster.set_links(victim, Link::CUT);
        // The other nodes write data that the isolated node does not have.
        thread::sleep(ADAPTED_AFTER);
        crowd.wait_operations(OPERATIONS_AFTER, SETTLE_DEADLINE, &[victim]).unwrap();
        cluster.kill_all().unwrap();
        cluster.heal();
        let started = Instant::now();
        cluster.start_again(&[0, 1, 2]).unwrap();
        let summary = finish_after_kills(&cluster, crowd, &[0, 1, 2]);
        println!("killed during a cut: healthy after {:?}; {summary:?}", started.elapsed());
        // Nodes die one after the other, so a client may also lose its next gateway.
        assert!(
            (3..=6).contains(&summary.disconnects),
            "every client lost its gateway: {} disconnects",
            summary.disconnects
        );
    }
}
