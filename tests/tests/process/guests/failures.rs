//! Failures of the programs around a guest, and what `health` reports about them.

use std::fs;
use std::process::Command;
use std::time::Duration;

use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::hypervisor::{Bus, Hypervisor};
use xsan_tests::support::process::{Handle, Running, children};
use xsan_tests::support::wait::{Look, until};

use super::{assert_rounds_continue, ok, start_rounds};
use crate::holds::wait_for_holds;

fn helpers(cluster: &Cluster) -> Vec<u32> {
    children(cluster.node(0).child("xsan-control").unwrap().pid).unwrap()
}

fn wait_for(what: &str, is_done: impl Fn() -> bool) {
    let look = || Ok(if is_done() { Look::Done(()) } else { Look::NotYet(String::new()) });
    until(what, 2 * SETTLE_DEADLINE, look).unwrap();
}

/// A freeze of more than 12 s, or Ctrl-C, left the guest frozen. A longer `--timeout` had no effect.
#[test]
fn a_frozen_guest_is_thawed_whichever_process_dies() {
    let cluster = Cluster::start(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    host.libvirt.define("web", "none").unwrap();
    host.add_disk(&cluster, "web", Bus::PoolFile, "vda", "64MiB").unwrap();
    let mut guest = host.libvirt.boot("web").unwrap();
    guest
        .run("/bin/mke2fs -q -t ext4 /dev/vda && mount /dev/vda /mnt && echo 14 > /tmp/freeze-delay")
        .unwrap();
    let taken = cluster.cli_json(&["--timeout", "60", "vm", "snapshot", "web", "slow"]).unwrap();
    assert_eq!(taken["frozen"], true);

    let markers = cluster.node(0).data_dir.join("frozen");
    let is_freezing = || fs::read_dir(&markers).unwrap().next().is_some();
    for victim in ["cli", "helpers", "control", "libvirtd"] {
        println!("{victim}");
        guest.run("echo 3 > /tmp/freeze-delay; rm -f /tmp/freezing").unwrap();
        let mut command = Command::new(program("xsan-cli"));
        command.args(["--address", &cluster.node(0).control.to_string(), "vm", "snapshot", "web", victim]);
        let cli = Running::start(&mut command).unwrap();
        guest.run("until [ -e /tmp/freezing ]; do sleep 0.1; done").unwrap();
        assert!(is_freezing());
        match victim {
            "cli" => Handle::open(cli.pid()).unwrap().signal(libc::SIGINT).unwrap(),
            "helpers" => {
                helpers(&cluster).into_iter().for_each(|pid| drop(Handle::open(pid).map(|one| one.kill())))
            }
            "control" => drop(cluster.kill_control(0).unwrap()),
            _ => host.libvirt.restart().unwrap(),
        }
        wait_for("the thaw", || !is_freezing());
        // The write would wait for ever in a frozen file system. The sleep outlasts the agent's delay.
        guest.run("sleep 3; echo thawed > /mnt/file && sync").unwrap();
    }
}

/// One guest with a hung monitor stopped the resume of all, and each failed round leaked a connection.
#[test]
fn a_hung_guest_keeps_no_other_paused() {
    let mut cluster = Cluster::start(3).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    for (guest, bus) in [("hung", Bus::PoolFile), ("web", Bus::Nbd)] {
        libvirt.define(guest, "none").unwrap();
        host.add_disk(&cluster, guest, bus, "vda", "64MiB").unwrap();
    }
    let sockets = || {
        wait_for("only the watching helper", || helpers(&cluster).len() == 1);
        fs::read_dir(format!("/proc/{}/fd", helpers(&cluster)[0])).unwrap().count()
    };
    let mut guest = libvirt.boot("web").unwrap();
    let before = sockets();
    for mib in 65..68 {
        libvirt.restart().unwrap();
        // The guest gets a size only from a node that is connected again.
        super::resize(&cluster, &mut guest, "nbd", "vda", mib);
    }
    assert_eq!(sockets(), before);

    libvirt.virsh(&["start", "--paused", "hung"]).unwrap();
    libvirt.qemu("hung").unwrap().signal(libc::SIGSTOP).unwrap();
    start_rounds(&mut guest, "vda");
    cluster.kill_nodes(&[1, 2]).unwrap();
    cluster.kill_data(0).unwrap();
    cluster
        .wait_finding("GUEST_PAUSED", "guest web: at node-001: paused, because its disk vda", true)
        .unwrap();
    cluster.start_again(&[1, 2]).unwrap();
    assert_rounds_continue(&mut guest, "vda");
    cluster.wait_finding("GUEST_PAUSED", "", false).unwrap();
}

#[test]
fn health_reports_disks_and_pools_that_do_not_come_back() {
    let cluster = Cluster::start(1).unwrap();
    let mut host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    libvirt.define("web", "none").unwrap();
    host.add_disk(&cluster, "web", Bus::PoolFile, "vda", "64MiB").unwrap();
    host.add_disk(&cluster, "web", Bus::Nbd, "vdb", "64MiB").unwrap();
    let mut guest = libvirt.boot("web").unwrap();

    // An operator's own hot plug has no reconnect.
    cluster.create_volume("plugged", "64MiB", 1).unwrap();
    let socket = cluster.cli_at(0, &["vm", "socket", "plugged"]).unwrap().stdout;
    let xml = cluster.directory().join("disk.xml").display().to_string();
    let source = format!("<source type='unix' path='{}'/>", socket.trim());
    fs::write(
        &xml,
        format!("<disk type='vhostuser'><driver name='qemu' type='raw'/>{source}<target dev='vdc'/></disk>"),
    )
    .unwrap();
    libvirt.virsh(&["attach-device", "web", &xml]).unwrap();
    guest.wait_for_disk("vdc").unwrap();
    cluster.wait_finding("DISK_UNPROTECTED", "disk vdc: it lacks reconnect", true).unwrap();
    cluster.wait_finding("DISK_UNPROTECTED", "disk vdb", false).unwrap();
    cluster.kill_data(0).unwrap();
    cluster.wait_finding("DISK_DISCONNECTED", "vdc is cut off from volume plugged", true).unwrap();

    libvirt.virsh(&["pool-autostart", "--disable", "xsan-pool"]).unwrap();
    libvirt.virsh(&["pool-destroy", "xsan-pool"]).unwrap();
    cluster.wait_finding("POOL_INACTIVE", "xsan-pool", true).unwrap();
    libvirt.virsh(&["pool-autostart", "xsan-pool"]).unwrap();
    cluster.wait_finding("POOL_INACTIVE", "", false).unwrap();

    host.pool.server.kill().unwrap();
    cluster.wait_finding("POOL_SERVER_DOWN", "node-001", true).unwrap();
    cluster.wait_finding("DISK_DISCONNECTED", "vda is cut off from volume xsan-pool/file", true).unwrap();
    cluster.wait_finding("POOL_SERVER_DOWN", "", false).unwrap();

    // After a takeover, this run of the guest never gets the volume back, even when the other writer has gone.
    ok(&cluster, &["volume", "takeover", "nbd"]);
    cluster.connect(0, "nbd~other").unwrap().write(0, &[7; 4096]).unwrap();
    cluster.wait_finding("GUEST_REPLACED", "guest web: at node-001: it has lost volume nbd", true).unwrap();
    // The shell must answer before the write pauses the guest.
    guest.run("(sleep 5; dd if=/dev/zero of=/dev/vdb count=8 oflag=direct) > /dev/null 2>&1 &").unwrap();
    cluster.wait_finding("GUEST_PAUSED", "its disk vdb", true).unwrap();
    libvirt.virsh(&["destroy", "web"]).unwrap();
    cluster.wait_finding("GUEST_REPLACED", "", false).unwrap();
    let mut page = [0; 4096];
    cluster.connect(0, "nbd~other").unwrap().read(0, &mut page).unwrap();
    assert_eq!(page, [7; 4096]);
}

/// A file behind a symbolic link lost its hold after 15 s. A guest on TCP refused its own migration.
/// And a reader took the disk from a guest whose node was only stopped.
#[test]
fn unusual_disks_and_readers_cost_no_guest_its_hold() {
    let mut cluster = Cluster::start(3).unwrap();
    let here = Hypervisor::start(&cluster).unwrap();
    let there = here.start_other(&cluster, 1).unwrap();
    let libvirt = &here.libvirt;
    libvirt.define("web-7", "none").unwrap();
    here.add_disk(&cluster, "web-7", Bus::Nbd, "vda", "64MiB").unwrap();
    cluster.create_volume("tcp", "64MiB", 3).unwrap();
    let source = ["--source-protocol", "nbd", "--source-host-name", &cluster.node(2).nbd.to_string()];
    libvirt.virsh(&[&["attach-disk", "--config", "web-7", "tcp", "vdb"], &source[..]].concat()).unwrap();
    libvirt.virsh(&["vol-create-as", "xsan-pool", "file", "64M"]).unwrap();
    let link = cluster.directory().join("link");
    std::os::unix::fs::symlink(here.pool.directory.join("xsan-pool/file"), &link).unwrap();
    libvirt.virsh(&["attach-disk", "--config", "web-7", &link.display().to_string(), "vdc"]).unwrap();
    libvirt.virsh(&["start", "--paused", "web-7"]).unwrap();
    wait_for_holds(&cluster, "tcp", &[("web-7", "shared")]);
    // The fault came after a fixed time, so this test has to sleep.
    std::thread::sleep(Duration::from_secs(22));
    wait_for_holds(&cluster, "xsan-pool/file", &[("web-7", "shared")]);

    super::migrate(libvirt, &there.libvirt, &[]);
    wait_for_holds(&cluster, "nbd", &[("web-7", "exclusive")]);

    cluster.kill_node(1).unwrap();
    cluster.wait_finding("NODE_DOWN", "node-002", true).unwrap();
    assert_ne!(
        xsan_tests::support::tools::try_run("nbdinfo", [cluster.uri(0, "nbd")]).unwrap().exit_code,
        Some(0)
    );
    let hold = &cluster.cli_json(&["volume", "info", "nbd"]).unwrap()["holds"][0];
    assert!(hold["node"] == "node-002" && hold["lost"] == false, "{hold}");
}
