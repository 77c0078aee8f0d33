//! Backups, restores, imports and exports outlast the node that they were started at.
//!
//! They once had one connection and one address. They failed with that node, and a restore deleted its volume.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;

use xsan_client::booted_node;
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::support::process::{Running, child_named};
use xsan_tests::support::tools;
use xsan_tests::support::wait::{Look, until};

use super::MIB;
use crate::images::shell;

/// More than one part of a point.
const LARGE: usize = 34 * MIB;
const SMALL: usize = 16 * MIB;

/// Starts an `xsan-cli` that knows only the first node.
fn start(cluster: &Cluster, name: &'static str, line: &str) -> (&'static str, Running) {
    let mut command = Command::new("sh");
    command.args(["-c", &format!(r#"exec "$0" {line} 2>{name}.errors"#)]).arg(program("xsan-cli"));
    command.current_dir(cluster.directory()).env("XSAN_ADDRESS", cluster.node(0).control.to_string());
    (name, Running::start(&mut command).unwrap())
}

/// Waits for the success of a command. Returns its notes.
fn finish(cluster: &Cluster, (name, mut process): (&str, Running)) -> String {
    let status = process.wait(RESYNC_DEADLINE);
    let errors = fs::read_to_string(cluster.directory().join(format!("{name}.errors"))).unwrap();
    assert!(status.is_ok_and(|status| status.success()), "{name}: {errors}");
    errors
}

/// Waits until the first node serves a snapshot of each of `read`, and each of `written` has data.
fn wait_in_progress(cluster: &Cluster, read: &[&str], written: &[&str]) {
    until("all commands to move data", SETTLE_DEADLINE, || {
        let map = cluster.control().map()?;
        let is_open = |start: &&str| {
            let mut volumes = map.volumes.iter().filter(|volume| volume.name.starts_with(*start));
            volumes.any(|volume| volume.attached_nodes == [map.nodes[0].id])
        };
        let has_data = |name: &&str| cluster.control().volume(name).is_ok_and(|one| one.used_bytes > Some(0));
        let late = read.iter().chain(written).find(|name| !is_open(name));
        let late = late.or_else(|| written.iter().find(|name| !has_data(name)));
        Ok(late.map_or(Look::Done(()), |name| Look::NotYet((*name).to_owned())))
    })
    .unwrap();
}

#[test]
fn long_commands_go_on_when_their_node_is_killed() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let directory = cluster.directory().to_owned();
    cluster.create_volume("large", "34MiB", 2).unwrap();
    let large = cluster.fill(1, "large", LARGE, 1).unwrap();
    cluster.run("policy create slow --replica-count 3").unwrap();
    cluster.run("volume create --name vm --size 16MiB --policy slow").unwrap();
    let small = cluster.fill(1, "vm", SMALL, 2).unwrap();
    fs::write(directory.join("vm.raw"), &small).unwrap();
    let prepare = "mkdir repository; xsan-cli backup create large -r repository --new-repository; xsan-cli snapshot create vm@a
        xsan-cli volume export-diff vm --to a a.diff; xsan-cli volume create --name copy --size 16MiB --replica-count 3
        xsan-cli policy set slow --rate-max 1MB
        part=$(ls repository/large/*.000001); mv $part last-part; mkfifo $part diff.pipe; echo $part";
    let output = shell(&cluster, prepare).succeeded().unwrap().stdout;
    let part_pipe = directory.join(output.lines().last().unwrap());

    // Pipes, a signal or the limit hold each command in its middle.
    let import_diff = start(&cluster, "import-diff", "volume import-diff copy diff.pipe");
    let restore =
        start(&cluster, "restore", "backup restore large --name restored -r repository --access exclusive");
    let import = start(&cluster, "import", "volume import imported vm.raw --policy slow");
    wait_in_progress(&cluster, &[], &["imported"]);
    let qemu = child_named(import.1.pid(), "qemu-img").unwrap().unwrap().pid.to_string();
    tools::run("kill", ["-STOP", &qemu]).unwrap();
    let diff = fs::read(directory.join("a.diff")).unwrap();
    let mut diff_pipe = File::create(directory.join("diff.pipe")).unwrap();
    diff_pipe.write_all(&diff[..SMALL / 2]).unwrap();
    wait_in_progress(&cluster, &[], &["copy", "restored"]);
    let backup = start(&cluster, "backup", "backup create vm -r repository");
    let export_diff = start(&cluster, "export-diff", "volume export-diff vm --to a again.diff");
    wait_in_progress(&cluster, &["vm@backup-", "vm@a"], &[]);
    cluster.kill_node(0).unwrap();
    // If the command has failed, its end shows the reason.
    let _ = diff_pipe.write_all(&diff[SMALL / 2..]);
    drop(diff_pipe);
    until("a leader", SETTLE_DEADLINE, || {
        let answer = cluster.cli_at(1, &["policy", "set", "slow", "--rate-max", "off"])?;
        Ok(answer.succeeded().map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })
    .unwrap();
    for command in [import_diff, backup, export_diff] {
        finish(&cluster, command);
    }
    assert!(fs::read(directory.join("again.diff")).unwrap() == diff, "the exported changes differ");
    assert!(cluster.content(1, "copy@a", SMALL).unwrap() == small, "the imported changes differ");

    // After a boot, the flush of another connection proves nothing about earlier writes.
    // The node may still count as up from before the kill, so its state does not show that it is back.
    let before = cluster.control().map().unwrap().nodes;
    cluster.node_mut(0).start_after_boot().unwrap();
    cluster
        .wait_status("the boot to be known", SETTLE_DEADLINE, |status| {
            booted_node(&before, &Vec::from_iter(status.nodes.iter().filter_map(|one| one.node.clone())))
                .is_some()
        })
        .unwrap();
    tools::run("kill", ["-CONT", &qemu]).unwrap();
    tools::run(
        "timeout",
        ["30", "cp", directory.join("last-part").to_str().unwrap(), part_pipe.to_str().unwrap()],
    )
    .unwrap();
    for command in [restore, import] {
        let (name, notes) = (command.0, finish(&cluster, command));
        assert!(notes.contains("repeated"), "{name}: {notes}");
    }
    assert!(cluster.content(1, "restored", LARGE).unwrap() == large, "the restored volume differs");
    cluster
        .run(&format!("backup restore vm --name saved -r {}", directory.join("repository").display()))
        .unwrap();
    for volume in ["imported", "saved"] {
        assert!(cluster.content(1, volume, SMALL).unwrap() == small, "volume {volume} differs");
    }
}
