//! A running guest holds its disks, connected or not. These guests of libvirt never boot, so they stay idle.

use std::fs::OpenOptions;
use std::io::{ErrorKind, Write};

use serde_json::json;
use xsan_protocol::error::Code;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::hypervisor::{Bus, Hypervisor};
use xsan_tests::support::wait::{Look, until};

use crate::guests::assert_no_start;

pub fn wait_for_holds(cluster: &Cluster, volume: &str, wanted: &[(&str, &str)]) {
    until(&format!("the holds of {volume}"), SETTLE_DEADLINE, || {
        let info = cluster.cli_json(&["volume", "info", volume])?;
        let holds = info["holds"].as_array().unwrap().iter();
        let found: Vec<_> = holds.map(|hold| json!([hold["vm"], hold["mode"]])).collect();
        Ok(if json!(found) == json!(wanted) { Look::Done(()) } else { Look::NotYet(info.to_string()) })
    })
    .unwrap();
}

/// After a restart of the data process, an idle disk was attached nowhere. Rollback, delete and another owner's
/// write then succeeded under the running guest. And two guests on one vhost-user socket both wrote.
#[test]
fn an_idle_guest_keeps_its_disks_across_restarts() {
    let cluster = Cluster::start_small(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    libvirt.define("web-7", "none").unwrap();
    for (bus, disk) in Bus::ALL.into_iter().zip(["vda", "vdb", "vdc"]) {
        host.add_disk(&cluster, "web-7", bus, disk, "64MiB").unwrap();
        cluster.cli_at(0, &["snapshot", "create", &format!("{}@a", bus.volume())]).unwrap();
    }
    libvirt.virsh(&["start", "--paused", "web-7"]).unwrap();
    cluster.kill_data(0).unwrap();
    cluster.kill_control(0).unwrap();
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    // A silent libvirtd ends no hold.
    let daemon = libvirt.daemon().unwrap();
    daemon.signal(libc::SIGSTOP).unwrap();
    std::thread::scope(|scope| {
        for volume in Bus::ALL.map(Bus::volume) {
            let cluster = &cluster;
            scope.spawn(move || {
                wait_for_holds(cluster, volume, &[("web-7", "exclusive")]);
                for change in [
                    &["snapshot", "rollback", &format!("{volume}@a"), "--yes"][..],
                    &["volume", "delete", volume, "--yes"],
                    &["volume", "resize", volume, "--size", "1MiB", "--allow-shrink"],
                ] {
                    cluster.cli(change).unwrap().refused_with(&[Code::VolumeAttached], &[volume]).unwrap();
                }
                let refused = xsan_tests::support::tools::try_run(
                    "nbdinfo",
                    [cluster.uri(0, &format!("{volume}~other"))],
                );
                assert_ne!(refused.unwrap().exit_code, Some(0), "{volume}");
            });
        }
    });
    let file = host.pool.directory.join("xsan-pool/file");
    let written = OpenOptions::new().write(true).open(file).unwrap().write_all(b"x");
    assert_eq!(written.unwrap_err().kind(), ErrorKind::ResourceBusy);
    daemon.signal(libc::SIGCONT).unwrap();

    // Another domain with the description of one of these disks does not start.
    libvirt.define("web-8", "none").unwrap();
    let xml = libvirt.virsh(&["dumpxml", "--inactive", "web-7"]).unwrap();
    let disks = xml.split("<disk ").skip(1).map(|rest| rest.split("<address").next().unwrap());
    let reasons = ["running guest web-7", "vhost", "Failed to get \"write\" lock"];
    for (disk, reason) in disks.zip(reasons) {
        let path = cluster.directory().join("disk.xml").display().to_string();
        std::fs::write(&path, format!("<disk {disk}</disk>")).unwrap();
        libvirt.virsh(&["attach-device", "--config", "web-8", &path]).unwrap();
        assert_no_start(libvirt, "web-8", reason);
        libvirt.virsh(&["detach-device", "--config", "web-8", &path]).unwrap();
    }

    // A saved guest held nothing, so its memory no longer fitted the disk after a rollback.
    libvirt.virsh(&["destroy", "web-7"]).unwrap();
    // Not every QEMU can save a guest with a vhost-user disk.
    libvirt.virsh(&["detach-disk", "--config", "web-7", "vdb"]).unwrap();
    libvirt.virsh(&["start", "--paused", "web-7"]).unwrap();
    libvirt.virsh(&["managedsave", "web-7"]).unwrap();
    for volume in [Bus::Nbd, Bus::PoolFile].map(Bus::volume) {
        let rollback = cluster.cli(&["snapshot", "rollback", &format!("{volume}@a"), "--yes"]).unwrap();
        rollback
            .refused_with(&[Code::VolumeAttached], &[volume, "guest web-7", "managedsave-remove"])
            .unwrap();
    }
    libvirt.virsh(&["managedsave-remove", "web-7"]).unwrap();
    for volume in Bus::ALL.map(Bus::volume) {
        cluster.cli_at(0, &["snapshot", "rollback", &format!("{volume}@a"), "--yes"]).unwrap();
    }
}

/// `vm snapshot` took the ISO, so that of the second guest failed. It left out the backing file.
#[test]
fn guests_share_backing_files_isos_and_snapshots() {
    let cluster = Cluster::start_small(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    libvirt.virsh(&["vol-create-as", "xsan-pool", "base", "64M"]).unwrap();
    libvirt.virsh(&["vol-create-as", "xsan-pool", "install.iso", "1M"]).unwrap();
    cluster.create_volume("data", "64MiB", 1).unwrap();
    cluster.cli_at(0, &["snapshot", "create", "data@a"]).unwrap();
    for guest in ["a", "b"] {
        let overlay = ["--format", "qcow2", "--backing-vol", "base", "--backing-vol-format", "raw"];
        libvirt.virsh(&[&["vol-create-as", "xsan-pool", guest, "64M"], &overlay[..]].concat()).unwrap();
        libvirt.define(guest, "vol=xsan-pool/install.iso,device=cdrom").unwrap();
        host.attach_file(guest, guest, "qcow2", "vda").unwrap();
        cluster.cli_at(0, &["vm", "attach", guest, "data@a"]).unwrap();
    }
    libvirt.virsh(&["vol-create-as", "xsan-pool", "c.qcow2", "1M", "--format", "qcow2"]).unwrap();
    let as_raw = cluster.cli(&["vm", "attach", "a", "xsan-pool/c.qcow2"]).unwrap();
    as_raw.refused_with(&[Code::LibvirtFailed], &["--subdriver qcow2"]).unwrap();
    let take = |guest: &str, name: &str| {
        let taken = cluster.cli_json(&["vm", "snapshot", guest, name]).unwrap();
        assert_eq!(taken["left_out"], json!([]));
        json!(taken["snapshots"].as_array().unwrap().iter().map(|one| &one["name"]).collect::<Vec<_>>())
    };
    assert_eq!(take("a", "off"), json!(["xsan-pool/a@off", "xsan-pool/base@off"]));
    for line in ["attach a data@a --if-absent", "snapshot a off --if-absent", "detach a data --if-present"] {
        let repeated =
            cluster.cli_json(&Vec::from_iter(["guest"].into_iter().chain(line.split(' ')))).unwrap();
        assert_eq!((&repeated["changed"], &repeated["name"]), (&json!(false), &json!("a")), "{line}");
    }
    for (line, kind) in [("attach a data@a", "exists"), ("detach none data --if-present", "missing")] {
        let refusal =
            cluster.cli(&Vec::from_iter(["--json", "vm"].into_iter().chain(line.split(' ')))).unwrap();
        assert!(refusal.stderr.contains(&format!(r#""kind": "{kind}""#)), "{refusal:?}");
    }
    for guest in ["a", "b"] {
        libvirt.virsh(&["start", "--paused", guest]).unwrap();
    }
    assert_eq!(take("a", "on"), json!(["xsan-pool/a@on", "xsan-pool/base@on"]));
    assert_eq!(take("b", "on"), json!(["xsan-pool/b@on", "xsan-pool/base@on.b"]));
    wait_for_holds(&cluster, "xsan-pool/base", &[("a", "read-only"), ("b", "read-only")]);
    for change in
        [["snapshot", "rollback", "xsan-pool/base@on", "--yes"], ["snapshot", "delete", "data@a", "--yes"]]
    {
        cluster
            .cli(&change)
            .unwrap()
            .refused_with(&[Code::VolumeAttached], &["a at node-001, b at"])
            .unwrap();
    }

    // Regression: the backup of a file that a guest writes lacked its backing file, or the overlay on top of it.
    let repository = tempfile::tempdir_in(cluster.directory()).unwrap();
    crate::repositories::begin(repository.path());
    let save = |file: &str| {
        let points =
            cluster.cli_json(&["backup", "create", file, "-r", repository.path().to_str().unwrap()]).unwrap();
        json!(
            points
                .as_array()
                .unwrap()
                .iter()
                .map(|one| json!([one["volume"], one["missing"]]))
                .collect::<Vec<_>>()
        )
    };
    assert_eq!(save("xsan-pool/a"), json!([["xsan-pool/a", null], ["xsan-pool/base", null]]));
    let only_vda = ["--disk-only", "--diskspec", "vdb,snapshot=no"];
    libvirt.virsh(&[&["snapshot-create-as", "a", "top"], &only_vda[..]].concat()).unwrap();
    assert_eq!(
        save("xsan-pool/a"),
        json!([["xsan-pool/a", null], ["xsan-pool/a.top", null], ["xsan-pool/base", null]])
    );
}
