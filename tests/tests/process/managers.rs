//! The files of pools under a QEMU that libvirt has not started, as under Proxmox. The tests need root, for the mounts.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::json;
use xsan_protocol::error::Code;
use xsan_protocol::proto::SetOvercommitRequest;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::{Host, call};
use xsan_tests::guests::qemu::{NO_LOCKS, Qemu};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

use crate::holds::wait_for_holds;
use crate::pools::{cluster_with_pool, create};

const VOLUME: &str = "images/vm.img";

fn start() -> (Cluster, [Host; 2]) {
    let cluster = cluster_with_pool(2);
    let hosts = [0, 1].map(|index| Host::start(&cluster, index).unwrap());
    create(&hosts[0].path("vm.img")).set_len(8 << 20).unwrap();
    (cluster, hosts)
}

fn guest(host: &Host, drive_option: &str, arguments: &[&str]) -> anyhow::Result<Qemu> {
    Qemu::start(&host.path("vm.img"), drive_option, &[&["-name", "web"], arguments].concat())
}

fn wait_until_it_runs(target: &mut Qemu) {
    until("the migration", SETTLE_DEADLINE, || {
        let status = target.call("query-status", json!({}))?;
        Ok(if status["running"] == true { Look::Done(()) } else { Look::NotYet(status.to_string()) })
    })
    .unwrap();
}

fn byte_at(path: &Path, offset: u64) -> u8 {
    let mut byte = [0];
    File::open(path).unwrap().read_exact_at(&mut byte, offset).unwrap();
    byte[0]
}

/// Two nodes wrote one disk, and after a restart of its node an open disk could be deleted.
#[test]
fn a_guest_without_locks_holds_its_disk_until_it_closes_it() {
    let (cluster, hosts) = start();
    let mut first = guest(&hosts[0], NO_LOCKS, &[]).unwrap();
    first.io("write -P 1 4096 4096").unwrap();
    cluster.kill_data(0).unwrap();
    cluster.kill_control(0).unwrap();
    hosts[0].replace_worker().unwrap();
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    wait_for_holds(&cluster, VOLUME, &[("web", "exclusive")]);
    for host in &hosts {
        let refusal = guest(host, NO_LOCKS, &[]).err().unwrap().to_string();
        assert!(refusal.contains("busy"), "{refusal}");
        let file = File::options().write(true).open(host.path("vm.img")).unwrap();
        assert_eq!(file.write_all_at(&[2], 4096).unwrap_err().raw_os_error(), Some(libc::EBUSY));
    }
    let deleted = cluster.cli(&["volume", "delete", VOLUME, "--yes"]).unwrap();
    deleted.refused_with(&[Code::VolumeAttached], &["web at node-001"]).unwrap();
    assert_eq!(byte_at(&hosts[1].path("vm.img"), 4096), 1);
    first.call("human-monitor-command", json!({"command-line": "drive_del disk"})).unwrap();
    wait_for_holds(&cluster, VOLUME, &[]);

    let sharing = ["-set", "device.device.share-rw=on"];
    let _first = guest(&hosts[0], "file.locking=on", &sharing).unwrap();
    wait_for_holds(&cluster, VOLUME, &[("web", "shared")]);
    guest(&hosts[1], "file.locking=on", &sharing).unwrap().io("write -P 3 4096 4096").unwrap();
    assert_eq!(byte_at(&hosts[0].path("vm.img"), 4096), 3);
}

#[test]
fn a_guest_migrates_and_its_source_never_writes_again() {
    let (cluster, hosts) = start();
    let (mut source, mut left) = (guest(&hosts[0], NO_LOCKS, &[]).unwrap(), Vec::new());
    // The second migration stays on its host. Like Proxmox 9, its target opens the disk for writing at once.
    let fixed = format!("{NO_LOCKS},auto-read-only=off");
    for (byte, host, option) in [(1, 1, NO_LOCKS), (2, 1, &fixed), (3, 0, &fixed), (4, 1, "file.locking=on")]
    {
        let directory = tempfile::tempdir().unwrap();
        let uri = format!("unix:{}/migration", directory.path().display());
        let mut target = guest(&hosts[host], option, &["-incoming", &uri]).unwrap();
        source.io(&format!("write -P {byte} 0 512")).unwrap();
        source.call("migrate", json!({"uri": uri})).unwrap();
        wait_until_it_runs(&mut target);
        target.io(&format!("write -P {byte} 4096 4096")).unwrap();
        // QEMU refuses this itself if it has to open the file again.
        if source.call("cont", json!({})).is_ok() {
            source.io("write -P 9 4096 4096").unwrap();
        }
        assert_eq!([0, 4096].map(|offset| byte_at(&hosts[0].path("vm.img"), offset)), [byte; 2]);
        left.push(std::mem::replace(&mut source, target));
    }
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    drop(left);
    wait_for_holds(&cluster, VOLUME, &[("web", "exclusive")]);
}

/// A target with locks shares its disk until it has taken the last one. A write just after that left the source its hold.
#[test]
fn a_target_that_takes_its_last_lock_late_ends_the_hold_of_its_source() {
    let (cluster, hosts) = start();
    let spare = cluster.directory().join("spare");
    fs::write(&spare, [0; 4096]).unwrap();
    let start = |host: &Host, option: &str, arguments: &[&str]| {
        let file = host.path("vm.img").display().to_string();
        let drive = format!("id=late,if=none,format=raw,cache=none,auto-read-only=off,{option},file={file}");
        Qemu::start(&spare, NO_LOCKS, &[&["-name", "web", "-drive", &drive], arguments].concat()).unwrap()
    };
    let write = |qemu: &mut Qemu, byte: u8| {
        let line = format!("qemu-io late \"write -P {byte} 0 512\"");
        qemu.call("human-monitor-command", json!({"command-line": line})).unwrap();
    };
    let uri = format!("unix:{}/migration", cluster.directory().display());
    let mut source = start(&hosts[0], NO_LOCKS, &[]);
    let mut target = start(&hosts[1], "file.locking=on", &["-incoming", &uri]);
    write(&mut source, 1);
    source.call("migrate", json!({"uri": uri})).unwrap();
    wait_until_it_runs(&mut target);
    // An export shares the drive, and a device does not.
    let socket = json!({"type": "unix", "data": {"path": cluster.directory().join("export")}});
    target.call("nbd-server-start", json!({"addr": socket})).unwrap();
    target.call("nbd-server-add", json!({"device": "late", "writable": true})).unwrap();
    wait_for_holds(&cluster, VOLUME, &[("web", "exclusive"), ("web", "shared")]);
    write(&mut target, 3);
    target.call("nbd-server-stop", json!({})).unwrap();
    target.call("device_add", json!({"driver": "virtio-blk-pci", "drive": "late"})).unwrap();
    write(&mut target, 2);
    source.call("cont", json!({})).unwrap();
    write(&mut source, 9);
    assert_eq!(byte_at(&hosts[0].path("vm.img"), 0), 2);
}

/// Each MiB of the disk cost a search to its end, so these copies would have taken hours.
#[test]
fn copies_of_a_thin_disk_find_all_its_data() {
    const SIZE: u64 = 32 << 30;
    let (cluster, hosts) = start();
    call(&cluster, async |mut client| {
        client.set_overcommit(SetOvercommitRequest { pool: "images".into(), percent: 0 }).await
    })
    .unwrap();
    let (path, copy) = (hosts[0].path("vm.img"), cluster.directory().join("copy"));
    let mut offsets = vec![4096, 5 << 20, 1 << 30, (20 << 30) + 8192];
    let file = File::options().write(true).open(&path).unwrap();
    file.set_len(SIZE).unwrap();
    offsets.iter().for_each(|offset| file.write_all_at(&[7; 512], *offset).unwrap());
    drop(file);
    let mut qemu = guest(&hosts[0], NO_LOCKS, &[]).unwrap();
    for (command, offset) in [("blockdev-backup", SIZE - 512), ("blockdev-mirror", 9 << 30)] {
        qemu.io(&format!("write -P 7 {offset} 512")).unwrap();
        offsets.push(offset);
        qemu.copy(command, &copy, SIZE).unwrap();
        let [path, copy] = [&path, &copy].map(|path| path.display().to_string());
        for offset in &offsets {
            run("qemu-io", ["-f", "qcow2", "-c", &format!("read -P 7 {offset} 512"), &copy]).unwrap();
        }
        run("qemu-img", ["compare", "-f", "raw", "-F", "qcow2", &path, &copy]).unwrap();
    }
}

/// The kernel let 256 asynchronous requests wait for the whole mount.
#[test]
fn a_volume_that_waits_stops_no_other() {
    let (cluster, [host, _]) = start();
    fs::write(host.path("other.img"), [5; 4096]).unwrap();
    cluster.run(&format!("volume qos {VOLUME} --iops-max 10")).unwrap();
    let mut slow = guest(&host, &format!("{NO_LOCKS},aio=native"), &[]).unwrap();
    let mut other = Qemu::start(&host.path("other.img"), "aio=native", &[]).unwrap();
    (0..1000).for_each(|page| slow.io(&format!("aio_read -q {} 4096", page * 8192)).unwrap());
    other.io("write -P 6 0 4096").unwrap();
    let done =
        slow.call("query-blockstats", json!({})).unwrap()[0]["stats"]["rd_operations"].as_u64().unwrap();
    assert_eq!(byte_at(&host.path("other.img"), 0), 6);
    assert!(done < 500, "the write has waited for {done} reads of the other volume");
    cluster.run(&format!("volume qos {VOLUME} --iops-max 100000")).unwrap();
}

/// A host that was short of memory could wait in these processes for its own writeback.
#[test]
fn the_processes_on_the_way_of_a_write_are_marked_as_flushers() {
    const CAP_SYS_RESOURCE: u32 = 24;
    const PF_MEMALLOC_NOIO: u64 = 0x8_0000;
    let (cluster, [host, _]) = start();
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let capabilities = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap().trim();
    if u64::from_str_radix(capabilities, 16).unwrap() >> CAP_SYS_RESOURCE & 1 == 0 {
        let log = fs::read_to_string(cluster.directory().join("node-001.log")).unwrap();
        return assert!(log.matches("it needs CAP_SYS_RESOURCE").count() >= 2, "{log}");
    }
    let children = ["xsan-data", "xsan-control"].map(|name| cluster.node(0).child(name).unwrap());
    for process in children.into_iter().chain([host.worker().unwrap()]) {
        let stat = fs::read_to_string(format!("/proc/{}/stat", process.pid)).unwrap();
        let flags: u64 = stat.rsplit_once(") ").unwrap().1.split(' ').nth(6).unwrap().parse().unwrap();
        assert_ne!(flags & PF_MEMALLOC_NOIO, 0, "{stat}");
    }
}
