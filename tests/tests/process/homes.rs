//! A volume with the locality `home` has its primaries on the node of its writers.

use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::ids::GroupId;
use xsan_tests::cluster::node::{NodeOptions, node_name};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::nbd::Client;
use xsan_tests::support::wait::{Look, until};

const BLOCK: u64 = 4 << 20;
const BLOCKS: u64 = 64;

fn run(cluster: &Cluster, line: &str) -> serde_json::Value {
    cluster.cli_json(&line.split(' ').collect::<Vec<_>>()).unwrap()
}

/// Opens a volume as a program on the node does.
fn connect_locally(cluster: &Cluster, index: usize, name: &str) -> Client {
    Client::connect(cluster.node(index).socket(), name, Duration::from_secs(60)).unwrap()
}

fn write(client: &mut Client, generation: u8) {
    (0..BLOCKS).for_each(|block| client.write(block * BLOCK, &[generation + block as u8; 4096]).unwrap());
}

fn verify(client: &mut Client, generation: u8) {
    let mut page = [0; 4096];
    for block in 0..BLOCKS {
        client.read(block * BLOCK, &mut page).unwrap();
        assert!(page == [generation + block as u8; 4096], "block {block} differs");
    }
}

/// The number of groups of the volume `vm` that a node leads.
fn led_by(cluster: &Cluster, index: usize) -> anyhow::Result<usize> {
    let map = cluster.control().map()?;
    let node = map.nodes.iter().find(|node| node.name == node_name(index)).expect("the node exists").id;
    let pool = map.volumes.iter().find(|volume| volume.name == "vm").expect("the volume exists").pool;
    let groups = map.groups.iter().filter(|group| u32::from(GroupId(group.id).pool().0) == pool);
    Ok(groups.filter(|group| group.primary == node).count())
}

/// Waits until the volume `vm` is at home on a node, or in the common pool, and no other home is left.
fn wait_home(cluster: &Cluster, index: Option<usize>) {
    until("the volume gets its home", RESYNC_DEADLINE, || {
        let (status, pools) = (cluster.control().volume("vm")?, cluster.control().map()?.pools);
        let led = index.map(|index| led_by(cluster, index)).transpose()?;
        let is_there = status.home == index.map(node_name).unwrap_or_default() && status.moving_to.is_empty();
        let is_done = is_there && led.is_none_or(|led| led == 32) && pools.len() == 1 + index.iter().len();
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("{led:?}, {pools:?}, {status:?}")) })
    })
    .unwrap();
}

#[test]
fn primaries_are_at_home_return_after_a_failure_and_follow_the_writer() {
    let mut cluster = Cluster::start_small(3).unwrap();
    assert_eq!(run(&cluster, "policy create near --replica-count 3 --locality home")["locality"], "home");
    let created = run(&cluster, "volume create --name vm --size 256MiB --policy near");
    assert!(created["home"].is_null());
    let mut client = cluster.connect(1, "vm").unwrap();
    write(&mut client, 1);
    assert_eq!(led_by(&cluster, 1).unwrap(), 32);
    let shown = run(&cluster, "volume info vm");
    assert_eq!(
        (&shown["home"], &shown["lineage"]),
        (&node_name(1).into(), &created["lineage"]),
        "nothing moved"
    );
    let text = cluster.cli(&["volume", "info", "vm"]).unwrap().succeeded().unwrap().stdout;
    assert!(text.lines().any(|line| line.starts_with("Home") && line.ends_with(&node_name(1))), "{text}");

    cluster.kill_node(1).unwrap();
    let mut client = cluster.connect(2, "vm").unwrap();
    verify(&mut client, 1);
    write(&mut client, 2);
    cluster.restart(1).unwrap();
    wait_home(&cluster, Some(1));
    verify(&mut client, 2);

    let refused = cluster.cli(&["cluster", "set", "home-delay", "400d"]).unwrap();
    refused.refused_with(&[Code::InvalidArgument], &["home-delay"]).unwrap();
    assert_eq!(run(&cluster, "cluster set home-delay 2s")["home_delay_ms"], 2000);
    until("the home follows a busy writer", RESYNC_DEADLINE, || {
        write(&mut client, 4);
        write(&mut client, 3);
        let home = cluster.control().volume("vm")?.home;
        Ok(if home == node_name(2) { Look::Done(()) } else { Look::NotYet(home) })
    })
    .unwrap();
    wait_home(&cluster, Some(2));
    verify(&mut client, 3);

    let plan = run(&cluster, "policy set near --locality any --dry-run");
    assert_eq!(plan["moves"][0]["from"], format!("3 replicas on any devices, with home {}", node_name(2)));
    run(&cluster, "policy set near --locality any");
    wait_home(&cluster, None);
    verify(&mut client, 3);
    drop(client);
    cluster.stop().unwrap();
}

/// `nbdinfo --size` on any node chose the home for an hour.
#[test]
fn a_client_that_writes_nothing_does_not_keep_the_home() {
    let cluster = Cluster::start_small(3).unwrap();
    run(&cluster, "policy create near --replica-count 3 --locality home");
    run(&cluster, "volume create --name vm --size 256MiB --policy near");
    drop(cluster.connect(0, "vm").unwrap());
    until("an open on another node takes the home", RESYNC_DEADLINE, || {
        let _client = cluster.connect(1, "vm")?;
        let status = cluster.control().volume("vm")?;
        let follows = status.home == node_name(1) || !status.moving_to.is_empty();
        Ok(if follows { Look::Done(()) } else { Look::NotYet(status.home) })
    })
    .unwrap();
    write(&mut cluster.connect(1, "vm").unwrap(), 1);
    wait_home(&cluster, Some(1));
    let mut reader = cluster.connect(2, "vm").unwrap();
    verify(&mut reader, 1);
    let status = cluster.control().volume("vm").unwrap();
    assert_eq!((status.home, status.moving_to), (node_name(1), String::new()));
}

/// The move completed every partial unit of the snapshots. A cluster went from 29 % to 78 % full.
#[test]
fn the_snapshots_of_a_home_that_moves_stay_packed() -> anyhow::Result<()> {
    const UNIT: usize = 64 << 10;
    const SIZE: usize = 8 << 20;
    let configure = |config: &mut serde_json::Value, _: &_| config["storage"]["compress_after"] = "1s".into();
    let cluster = Cluster::start_with(3, NodeOptions { configure, ..NodeOptions::small() })?;
    cluster.create_volume("vm", "8MiB", 3)?;
    let (mut guest, mut content, mut taken) = (connect_locally(&cluster, 0, "vm"), vec![1; SIZE], Vec::new());
    content.chunks(1 << 20).zip(0..).try_for_each(|(part, index)| guest.write(index << 20, part))?;
    for round in 0..9 {
        cluster.control().take_snapshot(&format!("vm@{round}"))?;
        taken.push(content.clone());
        // Each unit gets two separate pages.
        for at in (0..SIZE).step_by(UNIT / 2).map(|at| at + round % 8 * 4096).filter(|_| round < 8) {
            content[at..at + 4096].fill(2 + round as u8);
            guest.write(at as u64, &content[at..at + 4096])?;
        }
    }
    // The pages are twice the size of the volume. Whole units would be nine times that size.
    let wait_packed = || {
        cluster.wait_destaged()?;
        until("packed snapshots", RESYNC_DEADLINE, || {
            let times = cluster.status()?.used_bytes as f64 / (3 * SIZE) as f64;
            Ok(if times <= 3.0 { Look::Done(()) } else { Look::NotYet(times.to_string()) })
        })
    };
    wait_packed()?;
    drop(guest);
    cluster.run("cluster set home-delay 1s")?;
    let mut guest = connect_locally(&cluster, 1, "vm");
    guest.write(0, &content[..4096])?;
    until("the end of the move", RESYNC_DEADLINE, || {
        let status = cluster.control().volume("vm")?;
        let is_done = status.home == node_name(1) && status.moving_to.is_empty();
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("{status:?}")) })
    })?;
    wait_packed()?;
    for (round, expected) in taken.iter().enumerate() {
        assert!(cluster.content(2, &format!("vm@{round}"), SIZE)? == *expected, "snapshot {round}");
    }
    Ok(())
}

/// Writes 256 MiB as fast as it can, and reads them again.
fn write_all(client: &mut Client) {
    for index in 0..BLOCKS {
        client
            .write(index * BLOCK, &vec![index as u8; BLOCK as usize])
            .unwrap_or_else(|error| panic!("block {index}: {error}"));
    }
    let mut read = vec![0; BLOCK as usize];
    for index in 0..BLOCKS {
        client.read(index * BLOCK, &mut read).unwrap();
        assert!(read.iter().all(|byte| *byte == index as u8), "block {index} differs");
    }
}

/// The number of a volume's replicas on each node.
fn replicas(cluster: &Cluster, name: &str) -> Vec<usize> {
    let map = cluster.control().map().unwrap();
    let pool = map.volumes.iter().find(|volume| volume.name == name).expect("the volume exists").pool;
    let groups = map.groups.iter().filter(|group| u32::from(GroupId(group.id).pool().0) == pool);
    let members = Vec::from_iter(groups.flat_map(|group| &group.members).map(|member| member.node));
    let id = |index| map.nodes.iter().find(|node| node.name == node_name(index)).expect("the node exists").id;
    (0..map.nodes.len()).map(|index| members.iter().filter(|node| **node == id(index)).count()).collect()
}

/// A home of 184 MiB refused writes after 181 MiB, while the other nodes were nearly empty.
/// Later it did so only while some node was down, and `health` did not show the slowed writes.
#[test]
fn a_guest_gets_a_home_without_asking_and_writes_more_than_that_holds() {
    let mut cluster = Cluster::start_small(5).unwrap();
    for name in ["vm", "remote"] {
        cluster.create_volume(name, "256MiB", 2).unwrap();
    }
    drop(cluster.connect(1, "remote").unwrap());
    let mut guest = connect_locally(&cluster, 1, "vm");
    let homes = ["vm", "remote"].map(|name| cluster.control().volume(name).unwrap().home);
    assert_eq!(homes, [node_name(1), String::new()]);
    let other = replicas(&cluster, "vm").iter().rposition(|count| *count == 0).expect("a set has two nodes");
    cluster.kill_node(other).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| write_all(&mut guest));
        cluster.wait_finding("WRITES_SLOWED", "volume vm: at node-002", true).unwrap();
    });
}

/// The home had pushed the common pool to half of the stores. After its deletion, writes failed at 56 % of the space.
#[test]
fn a_common_pool_gets_the_room_of_a_deleted_home() {
    let cluster = Cluster::start_small(4).unwrap();
    for name in ["vm", "remote"] {
        cluster.create_volume(name, "256MiB", 2).unwrap();
    }
    let mut remote = cluster.connect(0, "remote").unwrap();
    drop(connect_locally(&cluster, 1, "vm"));
    cluster.fill(1, "vm", 96 << 20, 1).unwrap();
    until("the common pool leaves the home", RESYNC_DEADLINE, || {
        let counts = replicas(&cluster, "remote");
        Ok(if counts[1] < counts.iter().sum::<usize>() / 8 {
            Look::Done(())
        } else {
            Look::NotYet(format!("{counts:?}"))
        })
    })
    .unwrap();
    cluster.run_in_the_end("volume delete vm --yes").unwrap();
    write_all(&mut remote);
}

/// The node was still attached for the earlier client, so the guest got its home only after an hour.
#[test]
fn a_guest_gets_its_home_directly_after_a_look_over_the_network() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "64MiB", 2).unwrap();
    drop(cluster.connect(1, "vm").unwrap());
    until("a local open takes the home", RESYNC_DEADLINE, || {
        let _guest = connect_locally(&cluster, 1, "vm");
        let home = cluster.control().volume("vm")?.home;
        Ok(if home == node_name(1) { Look::Done(()) } else { Look::NotYet(home) })
    })
    .unwrap();
}
