//! Real power failures, on disks that forget: promises survive them, and flushes report the loss of other writes.
//!
//! Needs root. `XSAN_SEED` chooses other moments and other forgotten pages.

use std::fs;
use std::time::Duration;

use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::faults::power::Power;
use xsan_tests::faults::power::rounds::{Failure, NODES, Rounds, ensure_kept};
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::load::stamp::PAGE_SIZE;
use xsan_tests::support::wait::{Look, until};

const ALL: &[usize] = &[0, 1, 2];
const BLOCK_BYTES: u64 = 4 << 20;
const BLOCKS: u64 = 32;
const FINDING: &str = "WRITES_LOST";

fn seed() -> u64 {
    let seed = std::env::var("XSAN_SEED").map_or(1, |seed| seed.parse().expect("XSAN_SEED is a number"));
    println!("seed {seed}");
    seed
}

#[test]
fn promises_survive_power_failures_unless_the_disks_ignore_flushes() {
    let mut rounds = Rounds::start(seed()).unwrap();
    for failure in [Failure::AllAtOnce, Failure::OneByOne, Failure::AfterPromise(0)] {
        ensure_kept(&rounds.run(failure).unwrap()).unwrap();
    }
    rounds.finish().unwrap();

    rounds.ignore_flushes();
    for (name, verdict) in rounds.run(Failure::AllAtOnce).unwrap() {
        assert!(
            !verdict.broken.is_empty(),
            "the control run has not lost any of {} promises of {name}",
            verdict.promised
        );
    }
}

/// Whether the gateway's record names a writer of the volume. Without that, its writes are flushed at once.
fn is_recorded(cluster: &Cluster, volume: &str) -> bool {
    let id = cluster.control().volume(volume).unwrap().volume.unwrap().id;
    let record = fs::read_to_string(cluster.node(0).data_dir.join("data/writers")).unwrap_or_default();
    record.contains(&format!("\n{id} "))
}

/// Leaves an unflushed write in each block of each volume.
fn write(cluster: &Cluster, clients: &mut [(&str, &mut Client)], value: u8) {
    let write_all = |clients: &mut [(&str, &mut Client)], blocks: u64, value: u8| {
        for (_, client) in clients {
            (0..blocks).for_each(|block| client.write(block * BLOCK_BYTES, &[value; PAGE_SIZE]).unwrap());
        }
    };
    until("the record of the writers", SETTLE_DEADLINE, || {
        write_all(clients, 1, 0);
        let is_done = clients.iter().all(|(volume, _)| is_recorded(cluster, volume));
        Ok(if is_done { Look::Done(()) } else { Look::NotYet("it lacks a volume".to_owned()) })
    })
    .unwrap();
    write_all(clients, BLOCKS, value);
}

/// The blocks that lack the last write. It does not read the first page, as a new client would.
fn lost_blocks(client: &mut Client, value: u8) -> usize {
    let mut is_lost = |block: &u64| {
        let mut page = [0; PAGE_SIZE];
        client.read(block * BLOCK_BYTES, &mut page).unwrap();
        page != [value; PAGE_SIZE]
    };
    (1..BLOCKS).filter(&mut is_lost).count()
}

fn flush_fails(client: &mut Client) -> bool {
    match client.flush() {
        Ok(()) => false,
        Err(NbdError::Request(5)) => true,
        Err(error) => panic!("{error}"),
    }
}

/// A restarted gateway had forgotten the unflushed writes of its clients, so their flushes succeeded over lost data.
///
/// Behind the switch, the test is a host that keeps running. On the Unix socket, it is a process of the gateway's host.
#[test]
fn a_client_that_outlives_its_gateway_learns_of_lost_writes_and_no_other_does() {
    let mut cluster = Cluster::prepare_switched(NODES, Power::options(), seed()).unwrap();
    let mut power = Power::start(&mut cluster, NODES, seed()).unwrap();
    // With a home, no block of the volume `single` would be on another node.
    cluster.run("policy set default --locality any").unwrap();
    for (volume, replica_count) in [("single", 1), ("idle", 3), ("running", 3), ("rebooted", 3), ("local", 3)]
    {
        cluster.create_volume(volume, "128MiB", replica_count).unwrap();
    }
    let remote = |cluster: &Cluster, volume| cluster.connect(0, volume).unwrap();
    let local = |cluster: &Cluster, volume| {
        Client::connect(cluster.node(0).socket(), volume, Duration::from_secs(40)).unwrap()
    };
    let mut idle = remote(&cluster, "idle");
    write(&cluster, &mut [("idle", &mut idle)], 1);

    // A host that is shut down loses nothing.
    let mut single = local(&cluster, "single");
    write(&cluster, &mut [("single", &mut single)], 1);
    power.shut_down(&mut cluster, &[1]).unwrap();
    power.restore(&mut cluster, &[1]).unwrap();
    assert_eq!((flush_fails(&mut single), lost_blocks(&mut single, 1)), (false, 0));

    // The only replica loses power while the gateway's data process restarts.
    write(&cluster, &mut [("single", &mut single)], 2);
    power.cut(&mut cluster, &[1], &[], 0).unwrap();
    cluster.kill_data(0).unwrap();
    power.restore(&mut cluster, &[1]).unwrap();
    single = local(&cluster, "single");
    assert!(flush_fails(&mut single) && flush_fails(&mut single));
    cluster.wait_finding(FINDING, "volume single", true).unwrap();
    // QEMU repeats the flush of a paused guest, also after a broken connection or a further restart.
    single.break_off().unwrap();
    single = local(&cluster, "single");
    assert!(flush_fails(&mut single));
    cluster.stop_node(0).unwrap();
    cluster.restart(0).unwrap();
    single = local(&cluster, "single");
    assert!(flush_fails(&mut single));
    drop(single);
    cluster.wait_finding(FINDING, "", false).unwrap();
    assert!(!flush_fails(&mut local(&cluster, "single")));

    // All nodes lose power.
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    until("the idle volume to be flushed", SETTLE_DEADLINE, || {
        Ok(if is_recorded(&cluster, "idle") {
            Look::NotYet("it is recorded".to_owned())
        } else {
            Look::Done(())
        })
    })
    .unwrap();
    let (mut running, mut rebooted, mut own) =
        (remote(&cluster, "running"), remote(&cluster, "rebooted"), local(&cluster, "local"));
    write(&cluster, &mut [("local", &mut own), ("rebooted", &mut rebooted), ("running", &mut running)], 3);
    power.cut(&mut cluster, ALL, &[], 0).unwrap();
    power.restore(&mut cluster, ALL).unwrap();
    rebooted = remote(&cluster, "rebooted");
    rebooted.read(0, &mut [0; PAGE_SIZE]).unwrap();
    (idle, own) = (remote(&cluster, "idle"), local(&cluster, "local"));
    assert_eq!([&mut rebooted, &mut own, &mut idle].map(flush_fails), [false; 3]);
    assert_eq!(lost_blocks(&mut idle, 1), 0);
    until("health to exit with 0", SETTLE_DEADLINE, || {
        let health = cluster.cli(&["health"])?;
        Ok(if health.exit_code == Some(0) { Look::Done(()) } else { Look::NotYet(health.stdout) })
    })
    .unwrap();

    running = remote(&cluster, "running");
    println!("{} of {BLOCKS} unflushed writes are lost", lost_blocks(&mut running, 3));
    assert!(flush_fails(&mut running));
    cluster.wait_finding(FINDING, "volume running", true).unwrap();
    let health = cluster.cli(&["health"]).unwrap();
    assert_eq!((health.exit_code, health.stdout.matches(FINDING).count()), (Some(2), 1), "{}", health.stdout);
    let events = cluster.run("events").unwrap();
    assert!(
        events.contains("volume running may have lost") && !events.contains("volume rebooted"),
        "{events}"
    );
    drop(running);
    cluster.wait_finding(FINDING, "", false).unwrap();
}
