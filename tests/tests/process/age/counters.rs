//! A cluster whose counters are just below their ends. It starts from a saved state with these numbers.

use std::fs;

use xsan_protocol::error::Code;
use xsan_protocol::proto::{NvmeTable, StateBackup, StateImage};
use xsan_tests::cluster::Cluster;
use xsan_tests::support::random::Random;

use super::{BLOCK, wait_for_layers, write_pages};
use crate::recovery::{begin_restore, lose_directories};

const SNAPSHOT_NUMBERS_END: u32 = 4_000_000_000;
const HOME_NUMBERS_END: u32 = 60_000;

fn restart_with(cluster: &mut Cluster, change: impl FnOnce(&mut StateImage)) {
    let file = cluster.directory().join("state");
    cluster.run(&format!("cluster backup {}", file.display())).unwrap();
    lose_directories(cluster);
    let mut backup = StateBackup::from_file(&fs::read(&file).unwrap()).unwrap();
    change(backup.image.as_mut().unwrap());
    fs::write(&file, backup.to_file()).unwrap();
    (0..3).for_each(|index| begin_restore(cluster, index, &file));
    (0..3).for_each(|index| cluster.node_mut(index).wait_ready(1).unwrap());
    fs::remove_file(&file).unwrap();
}

fn refused(cluster: &Cluster, line: &str, what: &str) {
    let answer = cluster.cli(&Vec::from_iter(line.split(' '))).unwrap();
    answer.refused_with(&[Code::ClusterFull], &["no number left", what]).unwrap();
}

/// Repeats a command with the numbers from 0 in place of `#`. Returns the number at which it is refused.
fn until_refused(cluster: &Cluster, line: &str, what: &str, mut before: impl FnMut(usize)) -> usize {
    let line = |number: usize| line.replace('#', &number.to_string());
    let end = (0..100).find(|number| {
        before(*number);
        cluster.run(&line(*number)).is_err()
    });
    refused(cluster, &line(end.unwrap()), what);
    end.unwrap()
}

/// No volume opened any more once snapshots had taken the last number.
#[test]
fn all_data_stays_usable_when_the_numbers_end() {
    let mut cluster = super::start(3);
    cluster.create_volume("vm", "4MiB", 3).unwrap();
    cluster.run("nvme host add early --nqn nqn.2026-01.test.xsan:early").unwrap();
    let mut content = cluster.fill(0, "vm", BLOCK, 1).unwrap();
    restart_with(&mut cluster, |image| {
        let head = image.head.as_mut().unwrap();
        head.next_layer = SNAPSHOT_NUMBERS_END - 40;
        head.next_volume = u32::MAX - 60;
        head.next_pool = HOME_NUMBERS_END - 1;
        head.next_node = u32::MAX - 1;
        let nvme: &mut NvmeTable = image.nvme.as_mut().unwrap();
        nvme.last_host = u32::MAX - 1;
    });
    for what in ["numbers for snapshots", "numbers for volumes", "numbers for pools"] {
        cluster.wait_finding("LIMIT_NEAR", what, true).unwrap();
    }

    let (mut random, mut taken) = (Random::new(1), Vec::new());
    let count = until_refused(&cluster, "snapshot create vm@s#", "snapshot", |number| {
        let mut client = cluster.connect(number % 3, "vm").unwrap();
        assert!(write_pages(&mut client, &mut content, 40, &mut random));
        client.flush().unwrap();
        taken.push(content.clone());
    });
    assert!(count >= 8, "only {count} snapshots");
    refused(&cluster, "volume clone vm@s0 copy", "clone");
    for number in 1..count - 1 {
        cluster.run(&format!("snapshot delete --yes vm@s{number}")).unwrap();
    }
    wait_for_layers(&cluster, 3);
    for number in [0, count - 1] {
        assert!(cluster.content(1, &format!("vm@s{number}"), BLOCK).unwrap() == taken[number]);
    }
    assert!(cluster.content(2, "vm", BLOCK).unwrap() == content);
    cluster.run_in_the_end("snapshot rollback --yes vm@s0").unwrap();
    assert!(cluster.content(0, "vm", BLOCK).unwrap() == taken[0]);

    // The first of these gets the last home, and the other one stays in the common pool.
    cluster.run("policy create near --replica-count 3 --locality home").unwrap();
    for (index, name) in ["home", "common"].into_iter().enumerate() {
        cluster.run(&format!("volume create --name {name} --size 4MiB --policy near")).unwrap();
        let written = cluster.fill(index, name, BLOCK, 2).unwrap();
        assert!(cluster.content(2, name, BLOCK).unwrap() == written);
    }
    assert_eq!(cluster.control().map().unwrap().pools.iter().filter(|pool| pool.home != 0).count(), 1);

    let count =
        until_refused(&cluster, "volume create --name v# --size 4MiB --replica-count 2", "volume", drop);
    let last = format!("v{}", count - 1);
    let written = cluster.fill(0, &last, BLOCK, 3).unwrap();
    let hosts = until_refused(&cluster, "nvme host add h# --nqn nqn.2026-01.test.xsan:h#", "NVMe host", drop);
    assert_eq!(hosts, 1);
    cluster.add_nodes(1).unwrap();
    cluster.kill_node(0).unwrap();
    cluster.restart(0).unwrap();
    assert!(cluster.content(3, &last, BLOCK).unwrap() == written);
    assert!(cluster.content(0, "vm", BLOCK).unwrap() == taken[0]);
}
