//! Virtual machines of libvirt on volumes.
//! Each test starts its own libvirtd, and small guests under software emulation.
//!
//! `tools/test guests` runs them: they need QEMU, libvirt's daemon and a kernel for the guests.

use std::thread;
use std::time::{Duration, Instant};

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::guests::hypervisor::{Bus, Hypervisor};
use xsan_tests::guests::libvirt::{Guest, Libvirt};
use xsan_tests::support::wait::{Look, until};

#[path = "guests/backups.rs"]
mod backups;
#[path = "guests/exports.rs"]
mod exports;
#[path = "guests/failures.rs"]
mod failures;
#[path = "guests/formats.rs"]
mod formats;
#[path = "guests/growth.rs"]
mod growth;
#[path = "guests/mirrors.rs"]
mod mirrors;
#[path = "guests/nvme.rs"]
mod nvme;
#[path = "guests/restarts.rs"]
mod restarts;
#[path = "guests/rooms.rs"]
mod rooms;
#[path = "guests/server.rs"]
mod server;

/// Four times as long as a gateway retries a request.
const OUTAGE: Duration = Duration::from_secs(120);
/// A move takes two to three seconds on an idle host.
const MOVE_DEADLINE: Duration = Duration::from_secs(60);
/// Writes random pages, and reads each of them back.
const VERIFIED: &str = "fio --name=w --rw=randwrite --bs=4k --iodepth=8 --ioengine=libaio --direct=1 \
    --verify=crc32c --verify_backlog=64 --size=48M";

fn ok(cluster: &Cluster, arguments: &[&str]) {
    cluster.cli_at(0, arguments).unwrap();
}

/// Starts endless rounds of writes and reads in the background. Each round has other content.
fn start_rounds(guest: &mut Guest, disk: &str) {
    let fio = format!(
        "fio --name=w --filename=/dev/{disk} --rw=randwrite --bs=4k --iodepth=8 --ioengine=libaio --direct=1 \
         --size=2M --rate_iops=300 --verify=pattern --verify_pattern=%o$round"
    );
    let rounds = format!("for round in $(seq 9999); do {fio} > /tmp/{disk}.log 2>&1; echo $?; done");
    guest.run(&format!("echo 0 > /tmp/{disk}; ({rounds}) >> /tmp/{disk} &")).unwrap();
}

/// Waits for a whole further round on each of `disks`, which spaces separate. No round may have failed.
fn assert_rounds_continue(guest: &mut Guest, disks: &str) {
    let (each, count) = (format!("for disk in {disks}; do"), "$(wc -l < /tmp/$disk)");
    let note = format!("{each} echo $(({count} + 2)) > /tmp/$disk.end; done");
    let wait = format!("{each} while [ {count} -lt $(cat /tmp/$disk.end) ]; do sleep 1; done; done");
    guest.run(&format!("{note}; {wait}; ! (cd /tmp; grep -vx 0 {disks})")).unwrap();
}

fn resize(cluster: &Cluster, guest: &mut Guest, volume: &str, disk: &str, mib: u64) {
    ok(cluster, &["volume", "resize", volume, "--size", &format!("{mib}MiB")]);
    wait_for_size(guest, disk, mib);
}

fn wait_for_size(guest: &mut Guest, disk: &str, mib: u64) {
    let read = format!("dd if=/dev/{disk} of=/dev/null count=1 iflag=direct");
    let is_old = format!("[ $(cat /sys/block/{disk}/size) != {} ]", mib * 2048);
    guest.run(&format!("while {is_old}; do sleep 1; {read}; done")).unwrap();
}

#[track_caller]
pub fn assert_no_start(libvirt: &Libvirt, guest: &str, reason: &str) {
    let refused = libvirt.try_virsh(&["start", guest]).unwrap();
    assert!(refused.stderr.contains(reason), "{refused:?}");
}

/// The commands of the manual, on a host with Debian's packages.
#[test]
fn guests_use_files_of_a_pool_and_attached_volumes() {
    let cluster = Cluster::start(2).unwrap();
    cluster.create_volume("vm-1", "256MiB", 2).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    libvirt.virsh(&["vol-create-as", "xsan-pool", "large.img", "50G"]).unwrap();
    libvirt.virsh(&["vol-delete", "large.img", "--pool", "xsan-pool"]).unwrap();
    libvirt.virsh(&["vol-create-as", "xsan-pool", "vm1-disk.img", "64M"]).unwrap();
    libvirt.virsh(&["vol-resize", "vm1-disk.img", "256M", "--pool", "xsan-pool"]).unwrap();
    libvirt.define("web-7", "vol=xsan-pool/vm1-disk.img").unwrap();
    let mut guest = libvirt.boot("web-7").unwrap();

    // A hot-plugged volume. A second guest does not start with it.
    let attached = cluster.cli_json(&["vm", "attach", "web-7", "vm-1"]).unwrap();
    assert_eq!(attached["target"], "vdb");
    guest.wait_for_disk("vdb").unwrap();
    guest.run(&format!("{VERIFIED} --filename=/dev/vdb")).unwrap();
    let shown = cluster.cli_json(&["vm", "list"]).unwrap();
    let disks = shown[0]["disks"].as_array().unwrap();
    let volumes: Vec<_> = disks.iter().map(|disk| disk["volume"].as_str().unwrap()).collect();
    assert_eq!(volumes, ["xsan-pool/vm1-disk.img", "vm-1"]);
    assert_eq!((&shown[0]["vm"], &shown[0]["node"]), (&"web-7".into(), &"node-001".into()));
    libvirt.define("web-8", "none").unwrap();
    ok(&cluster, &["vm", "attach", "web-8", "vm-1", "--bus", "nbd"]);
    assert_no_start(libvirt, "web-8", "running guest web-7 at node-001");
    resize(&cluster, &mut guest, "vm-1", "vdb", 272);
    ok(&cluster, &["vm", "detach", "web-7", "vm-1"]);

    // A hot-plugged file.
    host.add_disk(&cluster, "web-7", Bus::PoolFile, "vdb", "64MiB").unwrap();
    guest.wait_for_disk("vdb").unwrap();
    resize(&cluster, &mut guest, "xsan-pool/file", "vdb", 80);
    ok(&cluster, &["vm", "detach", "web-7", "xsan-pool/file"]);

    // The first volume through shared memory. Its content is the one that was written over NBD.
    // libvirt 9.0 would add it to the running guest without a reconnect.
    let attach = ["vm", "attach", "web-7", "vm-1", "--bus", "vhost-user"];
    cluster.cli(&attach).unwrap().refused_with(&[Code::LibvirtFailed], &["--bus nbd"]).unwrap();
    libvirt.virsh(&["destroy", "web-7"]).unwrap();
    ok(&cluster, &["vm", "detach", "web-8", "vm-1"]);
    let attached = cluster.cli_json(&attach).unwrap();
    assert_eq!(attached["bus"], "vhost-user");
    let second = cluster.cli(&["vm", "attach", "web-8", "vm-1", "--bus", "vhost-user"]).unwrap();
    second.refused_with(&[Code::LibvirtFailed], &["web-7"]).unwrap();
    let mut guest = libvirt.boot("web-7").unwrap();
    guest.run(&format!("{VERIFIED} --filename=/dev/vdb --verify_only")).unwrap();
    resize(&cluster, &mut guest, "vm-1", "vdb", 288);

    // A system on each disk, and both at one point. Only the agent in the guest makes it write the last file.
    for disk in ["vda", "vdb"] {
        guest
            .run(&format!("/bin/mke2fs -q -t ext4 /dev/{disk} && mkdir /{disk} && mount /dev/{disk} /{disk}"))
            .unwrap();
        guest.run(&format!("{VERIFIED} --filename=/{disk}/data")).unwrap();
        guest
            .run(&format!("(cd /{disk} && cp -a /bin /lib* /usr /init . && mkdir dev proc sys run tmp)"))
            .unwrap();
    }
    guest.run("echo vda > /vda/on-disk && echo vdb > /vdb/on-disk").unwrap();
    let taken = cluster.cli_json(&["vm", "snapshot", "web-7", "before-upgrade"]).unwrap();
    assert_eq!(
        (&taken["frozen"], taken["snapshots"].as_array().unwrap().len()),
        (&true.into(), 2),
        "{taken}"
    );
    guest.run("echo later > /vda/on-disk && echo later > /vdb/on-disk && umount /vda /vdb").unwrap();
    ok(&cluster, &["vm", "detach", "web-7", "vm-1"]);
    guest.run("! [ -e /dev/vdb ]").unwrap();
    let missing = cluster.cli(&["vm", "detach", "web-7", "vm-1"]).unwrap();
    missing.refused_with(&[Code::LibvirtFailed], &["web-7", "vm-1"]).unwrap();
    libvirt.virsh(&["destroy", "web-7"]).unwrap();

    // Guests run from clones of both snapshots, and from libvirt's copy of the file.
    ok(&cluster, &["volume", "clone", "xsan-pool/vm1-disk.img@before-upgrade", "xsan-pool/clone.img"]);
    ok(&cluster, &["volume", "clone", "vm-1@before-upgrade", "vm-2"]);
    libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
    libvirt.virsh(&["vol-clone", "vm1-disk.img", "copy.img", "--pool", "xsan-pool"]).unwrap();
    libvirt.define("clone", "vol=xsan-pool/clone.img").unwrap();
    libvirt.define("copy", "vol=xsan-pool/copy.img").unwrap();
    libvirt.define("shared-memory", "none").unwrap();
    ok(&cluster, &["vm", "attach", "shared-memory", "vm-2", "--bus", "vhost-user"]);
    // The guest boots from the same disk through vhost-user.
    assert_eq!(cluster.cli_json(&["vm", "set", "copy", "--bus", "vhost-user"]).unwrap()["changed"], true);
    for (name, content) in [("clone", "vda"), ("copy", "later"), ("shared-memory", "vdb")] {
        let mut clone = libvirt.boot(name).unwrap();
        assert_eq!(clone.run("cat /on-disk").unwrap(), content);
        clone.run(&format!("{VERIFIED} --filename=/data --verify_only")).unwrap();
        libvirt.virsh(&["destroy", name]).unwrap();
    }
}

/// A guest that was paused for a moment kept the old size. Over NBD, the resize itself can cause that pause.
#[test]
fn a_paused_guest_gets_the_new_size_when_it_continues() {
    let cluster = Cluster::start(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    host.libvirt.define("web-7", "none").unwrap();
    host.add_disk(&cluster, "web-7", Bus::Nbd, "vda", "64MiB").unwrap();
    host.add_disk(&cluster, "web-7", Bus::PoolFile, "vdb", "64MiB").unwrap();
    let mut guest = host.libvirt.boot("web-7").unwrap();
    host.libvirt.virsh(&["suspend", "web-7"]).unwrap();
    for volume in ["nbd", "xsan-pool/file"] {
        ok(&cluster, &["volume", "resize", volume, "--size", "80MiB"]);
    }
    // The fault is a pause of fixed length, so this test has to sleep.
    thread::sleep(Duration::from_secs(3));
    host.libvirt.virsh(&["resume", "web-7"]).unwrap();
    wait_for_size(&mut guest, "vda", 80);
    wait_for_size(&mut guest, "vdb", 80);
}

/// Whatever dies, guests see no error: they wait, or libvirt pauses them until storage is back.
///
/// Their host has no disks. Guests on files and in shared memory got I/O errors after 30 s without replicas.
#[test]
fn guests_outlive_failures_of_their_storage() {
    let options = NodeOptions { without_stores: Some(0), ..NodeOptions::default() };
    let mut cluster = Cluster::start_with(4, options).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let mut guests = Bus::ALL.map(|bus| {
        host.libvirt.define(bus.name(), "none").unwrap();
        host.add_disk(&cluster, bus.name(), bus, "vda", "64MiB").unwrap();
        host.libvirt.boot(bus.name()).unwrap()
    });
    guests.iter_mut().for_each(|guest| start_rounds(guest, "vda"));
    let mut assert_all_continue = |fault: &str| {
        for (guest, bus) in guests.iter_mut().zip(Bus::ALL) {
            println!("{bus:?} after: {fault}");
            assert_rounds_continue(guest, "vda");
        }
    };
    assert_all_continue("the start");
    cluster.kill_data(0).unwrap();
    assert_all_continue("the data process");
    cluster.kill_control(0).unwrap();
    assert_all_continue("the control process");
    host.pool.worker().unwrap().kill().unwrap();
    assert_all_continue("the worker of xsan-pool");
    cluster.kill_node(1).unwrap();
    assert_all_continue("another node");
    cluster.restart(1).unwrap();
    for (nodes, outage) in [(&[0][..], OUTAGE / 10), (&[1, 2, 3], OUTAGE)] {
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
        cluster.kill_nodes(nodes).unwrap();
        // The fault is an outage of fixed length, so this test has to sleep.
        thread::sleep(outage);
        cluster.start_again(nodes).unwrap();
        assert_all_continue(&format!("nodes {nodes:?} for {outage:?}"));
    }
}

fn migrate(from: &Libvirt, to: &Libvirt, options: &[&str]) {
    let channel = format!("unix://{}", to.sockets().join("migration.sock").display());
    // Debian 12's libvirt cannot be configured to take a pool's directory for shared storage.
    let migrate = ["migrate", "--live", "--p2p", "--persistent", "--undefinesource", "--unsafe"];
    from.virsh(&[&migrate[..], options, &["web-7", to.uri(), "--migrateuri", &channel]].concat()).unwrap();
}

/// The target lost its attachment with its data process. After the move, it took the guest for a replaced one,
/// which stayed paused. And other paused guests of the target were not continued during the move.
#[test]
fn a_guest_moves_although_the_data_process_of_its_target_dies() {
    let cluster = Cluster::start(3).unwrap();
    let here = Hypervisor::start(&cluster).unwrap();
    let there = here.start_other(&cluster, 1).unwrap();
    here.libvirt.define("web-7", "none").unwrap();
    here.add_disk(&cluster, "web-7", Bus::Nbd, "vda", "64MiB").unwrap();
    here.add_disk(&cluster, "web-7", Bus::VhostUser, "vdb", "64MiB").unwrap();
    cluster.cli_at(1, &["vm", "socket", "vhost-user"]).unwrap();
    let mut guest = here.libvirt.boot("web-7").unwrap();
    start_rounds(&mut guest, "vda");
    start_rounds(&mut guest, "vdb");
    there.libvirt.define("other", "none").unwrap();
    cluster.create_volume("other", "64MiB", 3).unwrap();
    cluster.cli_at(1, &["vm", "attach", "other", "other", "--bus", "nbd"]).unwrap();
    let mut other = there.libvirt.boot("other").unwrap();
    start_rounds(&mut other, "vda");
    // A node knows its guests by its data directory, which is the same on real hosts.
    let xml = cluster.directory().join("moved.xml").display().to_string();
    let present = here.libvirt.virsh(&["dumpxml", "--migratable", "web-7"]).unwrap();
    std::fs::write(&xml, present.replace("node-001", "node-002")).unwrap();
    here.libvirt.virsh(&["migrate-setspeed", "web-7", "1"]).unwrap();
    thread::scope(|scope| {
        scope.spawn(|| migrate(&here.libvirt, &there.libvirt, &["--xml", &xml]));
        until("memory to move", SETTLE_DEADLINE, || {
            let job = here.libvirt.virsh(&["domjobinfo", "web-7"])?;
            Ok(if job.contains("Memory processed") { Look::Done(()) } else { Look::NotYet(job) })
        })
        .unwrap();
        cluster.kill_data(1).unwrap();
        let continued = until("the other guest to continue", Duration::from_secs(20), || {
            let is_logged = cluster.node(1).log_text()?.contains("continued a guest");
            Ok(if is_logged { Look::Done(()) } else { Look::NotYet("it is paused".into()) })
        });
        // QEMU reconnects a vhost-user disk after a fixed time, and shows that nowhere.
        thread::sleep(Duration::from_secs(2));
        here.libvirt.virsh(&["migrate-setspeed", "web-7", "10000"]).unwrap();
        continued.unwrap();
    });
    assert_rounds_continue(&mut other, "vda");
    guest.follow(&there.libvirt);
    // The NBD disk pauses the guest at each restart, and its vhost-user disk then hung for good.
    for kills_left in (0..=3).rev() {
        assert_rounds_continue(&mut guest, "vda");
        assert_rounds_continue(&mut guest, "vdb");
        if kills_left > 0 {
            cluster.kill_data(1).unwrap();
        }
    }
}

/// The guest writes and verifies on a disk of each kind while it moves to another host and back.
#[test]
fn a_guest_moves_to_another_host_and_back() {
    const DISKS: [&str; 3] = ["vda", "vdb", "vdc"];
    let cluster = Cluster::start_with(2, NodeOptions::two_shards()).unwrap();
    let here = Hypervisor::start(&cluster).unwrap();
    let there = here.start_other(&cluster, 1).unwrap();
    here.libvirt.define("web-7", "none").unwrap();
    // Each processor gets a queue of the vhost-user disk, and each queue a shard.
    here.libvirt.virsh(&["setvcpus", "web-7", "2", "--config", "--maximum"]).unwrap();
    here.libvirt.virsh(&["setvcpus", "web-7", "2", "--config"]).unwrap();
    for (bus, disk) in Bus::ALL.into_iter().zip(DISKS) {
        here.add_disk(&cluster, "web-7", bus, disk, "64MiB").unwrap();
    }
    cluster.cli_at(1, &["vm", "socket", "vhost-user"]).unwrap();
    let mut guest = here.libvirt.boot("web-7").unwrap();
    DISKS.iter().for_each(|disk| start_rounds(&mut guest, disk));
    assert_rounds_continue(&mut guest, &DISKS.join(" "));
    for (from, to, node) in
        [(&here.libvirt, &there.libvirt, "node-002"), (&there.libvirt, &here.libvirt, "node-001")]
    {
        let started = Instant::now();
        migrate(from, to, &[]);
        assert!(started.elapsed() < MOVE_DEADLINE, "{:?}", started.elapsed());
        guest.follow(to);
        assert_rounds_continue(&mut guest, &DISKS.join(" "));
        for cpu in 0..2 {
            let fio = "fio --name=q --filename=/dev/vdb --rw=write --direct=1 --offset=8M --size=256k --verify=crc32c";
            guest
                .run(&format!("test -d /sys/block/vdb/mq/{cpu}/cpu{cpu} && {fio} --cpus_allowed={cpu}"))
                .unwrap();
        }
        for volume in ["nbd", "vhost-user", "xsan-pool/file"] {
            let info = cluster.cli_json(&["volume", "info", volume]).unwrap();
            assert_eq!(info["attached"], serde_json::json!([node]), "{volume}");
        }
    }
}

/// Over NBD, the same guest could run on two hosts. And a paused guest was continued once its successor had ended.
#[test]
fn a_guest_runs_on_one_host_only() {
    let mut cluster = Cluster::start(3).unwrap();
    let here = Hypervisor::start(&cluster).unwrap();
    let there = here.start_other(&cluster, 1).unwrap();
    here.libvirt.define("web-7", "none").unwrap();
    there.libvirt.define("web-7", "none").unwrap();
    here.add_disk(&cluster, "web-7", Bus::Nbd, "vda", "64MiB").unwrap();
    cluster.cli_at(1, &["vm", "attach", "web-7", "nbd", "--bus", "nbd"]).unwrap();
    let mut guest = here.libvirt.boot("web-7").unwrap();
    start_rounds(&mut guest, "vda");
    assert_no_start(&there.libvirt, "web-7", "running guest web-7 at node-001");
    assert_rounds_continue(&mut guest, "vda");

    // The first host seems dead, so the guest runs on the other one for a while.
    cluster.kill_node(0).unwrap();
    there.libvirt.virsh(&["start", "web-7"]).unwrap();
    there.libvirt.virsh(&["destroy", "web-7"]).unwrap();
    cluster.restart(0).unwrap();
    let warnings = || cluster.node(0).log_text().unwrap().matches("a paused guest stays paused").count();
    let assert_pauses = |before| {
        let look =
            || Ok(if warnings() > before { Look::Done(()) } else { Look::NotYet("no warning".to_owned()) });
        until("the first guest to stay paused", 4 * SETTLE_DEADLINE, look).unwrap();
    };
    assert_pauses(0);
    // An operator cannot continue it by mistake either.
    here.libvirt.virsh(&["resume", "web-7"]).unwrap();
    assert_pauses(warnings() + 1);

    // A new start is no problem.
    here.libvirt.virsh(&["destroy", "web-7"]).unwrap();
    here.libvirt.virsh(&["start", "web-7"]).unwrap();
}
