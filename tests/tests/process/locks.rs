//! Locks of pool files hold on all hosts, so that no guest is started twice. The tests need root, for the mounts.
//!
//! qemu-io stands for a guest: it opens and locks an image as QEMU does.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt, chown};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::Part;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::Host;
use xsan_tests::support::process::{Handle, Running};
use xsan_tests::support::tools::{run, try_run};
use xsan_tests::support::wait::{Look, until};

use crate::pools::{cluster_with_pool, create};

/// Longest time from the death of a host until a guest starts on another one.
const TAKEOVER_MAX: Duration = Duration::from_secs(20);

/// Creates an image. qemu-io shares raw ones with other writers, but not those with a format.
fn new_image(host: &Host) {
    let path = host.path("vm.img").display().to_string();
    run("qemu-img", ["create", "-q", "-f", "qcow2", &path, "4M"]).unwrap();
}

/// A program that has an image open until it is killed.
struct Guest(Running);

impl Guest {
    fn start(cluster: &Cluster, image: &Path) -> Self {
        let output = cluster.directory().join("guest.log");
        let mut command = Command::new("stdbuf");
        command.args([
            "--output=L",
            "qemu-io",
            "-f",
            "qcow2",
            "-c",
            "write -P 1 0 64k",
            "-c",
            "sleep 600000",
        ]);
        command.arg(image).stdin(Stdio::null()).stdout(File::create(&output).unwrap());
        let guest = Self(Running::start(&mut command).unwrap());
        until("the first write of the guest", SETTLE_DEADLINE, || {
            let text = fs::read_to_string(&output)?;
            Ok(if text.contains("wrote 65536/65536") { Look::Done(()) } else { Look::NotYet(text) })
        })
        .unwrap();
        guest
    }

    fn kill(mut self) {
        self.0.kill().unwrap();
    }
}

/// Opens an image as a guest does, and carries out one command.
fn qemu_io(image: &Path, options: &[&str], command: &str) -> Result<(), String> {
    let image = image.display().to_string();
    let answer = try_run("qemu-io", [options, &["-f", "qcow2", "-c", command, &image]].concat()).unwrap();
    if answer.exit_code == Some(0) { Ok(()) } else { Err(answer.stderr) }
}

fn write(image: &Path) -> Result<(), String> {
    qemu_io(image, &[], "write -P 2 0 64k")
}

fn assert_locked(image: &Path) {
    let refused = write(image).unwrap_err();
    assert!(refused.contains("lock") && refused.contains("another process"), "{refused}");
}

fn locked_by(cluster: &Cluster) -> Vec<String> {
    let shown = cluster.cli_json(&["volume", "info", "images/vm.img"]).unwrap();
    let nodes = shown["locked_by"].as_array().unwrap().iter();
    nodes.map(|node| node.as_str().unwrap().to_owned()).collect()
}

/// Locks or unlocks one byte for an open file.
pub fn lock(file: &File, kind: i32, command: i32) -> std::io::Result<()> {
    lock_range(file, kind, command, (7, 1)).map(drop)
}

/// Takes the start and the length. Returns the kind of lock that a test has found.
fn lock_range(file: &File, kind: i32, command: i32, (start, length): (i64, i64)) -> std::io::Result<i32> {
    // SAFETY: all fields are numbers, and zero is valid for each.
    let mut range: libc::flock = unsafe { std::mem::zeroed() };
    (range.l_type, range.l_start, range.l_len) = (kind as libc::c_short, start, length);
    // SAFETY: the file is open, and `range` lives until the call returns.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut range) };
    if result == 0 { Ok(range.l_type.into()) } else { Err(std::io::Error::last_os_error()) }
}

/// It does not conflict with the locks of a guest, and ends with its file.
fn flock_holds_on_all_hosts(hosts: [&Host; 2]) {
    let [first, second] = hosts.map(|host| File::open(host.path("vm.img")).unwrap());
    first.try_lock().unwrap();
    assert!(matches!(second.try_lock_shared(), Err(fs::TryLockError::WouldBlock)));
    drop(first);
    second.lock().unwrap();
    // A lock up to the end of the file touches the byte of `flock`. A test of it then failed with EIO.
    second.lock_shared().unwrap();
    lock_range(&second, libc::F_RDLCK, libc::F_OFD_SETLK, (1000, 0)).unwrap();
    for host in hosts {
        let other = File::open(host.path("vm.img")).unwrap();
        assert_eq!(lock_range(&other, libc::F_WRLCK, libc::F_OFD_GETLK, (1000, 0)).unwrap(), libc::F_RDLCK);
    }
    lock_range(&second, libc::F_UNLCK, libc::F_OFD_SETLK, (1000, 0)).unwrap();
    second.unlock().unwrap();
}

#[test]
fn a_guest_starts_on_one_host_only() {
    let cluster = cluster_with_pool(2);
    let (here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    new_image(&here);
    let guest = Guest::start(&cluster, &here.path("vm.img"));
    assert_locked(&here.path("vm.img"));
    assert_locked(&there.path("vm.img"));
    assert_eq!(locked_by(&cluster), ["node-001"]);
    flock_holds_on_all_hosts([&here, &there]);
    // The locks outlive the processes of the node.
    cluster.cli_at(1, &["snapshot", "create", "images/vm.img@first"]).unwrap();
    cluster.kill_data(0).unwrap();
    // The idle guest has no attachment now. Its disk was once rolled back or deleted under it.
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    let refused = |command: &[&str]| {
        cluster.cli(command).unwrap().refused_with(&[Code::VolumeAttached], &["node-001"]).unwrap()
    };
    refused(&["snapshot", "rollback", "images/vm.img@first", "--yes"]);
    cluster.cli_at(1, &["snapshot", "delete", "images/vm.img@first", "--yes"]).unwrap();
    refused(&["volume", "delete", "images/vm.img", "--yes"]);
    assert_locked(&there.path("vm.img"));
    cluster.kill_control(0).unwrap();
    assert_locked(&there.path("vm.img"));
    cluster.kill_control(1).unwrap();
    assert_locked(&there.path("vm.img"));
    // They outlive the worker too, and the next one ends them with the guest.
    here.worker().unwrap().kill().unwrap();
    assert_locked(&here.path("vm.img"));
    assert_locked(&there.path("vm.img"));
    guest.kill();
    write(&there.path("vm.img")).unwrap();
    assert_eq!(locked_by(&cluster), [""; 0]);

    // Programs that only read share the file.
    let (first, second) =
        (File::open(here.path("vm.img")).unwrap(), File::open(there.path("vm.img")).unwrap());
    lock(&first, libc::F_RDLCK, libc::F_OFD_SETLK).unwrap();
    lock(&second, libc::F_RDLCK, libc::F_OFD_SETLK).unwrap();
    qemu_io(&here.path("vm.img"), &["-r"], "read -P 2 0 64k").unwrap();
    drop(second);
    let writer = File::options().write(true).open(there.path("vm.img")).unwrap();
    let error = lock(&writer, libc::F_WRLCK, libc::F_OFD_SETLK).unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::EAGAIN));
    // A program can wait for a lock.
    let waiting = thread::spawn(move || lock(&writer, libc::F_WRLCK, libc::F_OFD_SETLKW));
    thread::sleep(Duration::from_millis(300));
    assert!(!waiting.is_finished());
    here.replace_worker().unwrap();
    lock(&first, libc::F_UNLCK, libc::F_OFD_SETLK).unwrap();
    waiting.join().unwrap().unwrap();
}

#[test]
fn a_guest_of_a_dead_host_starts_elsewhere() {
    let mut cluster = cluster_with_pool(3);
    let (mut here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    new_image(&here);
    let guest = Guest::start(&cluster, &here.path("vm.img"));
    let died = Instant::now();
    cluster.avoid(0);
    cluster.kill_node(0).unwrap();
    here.server.kill().unwrap();
    guest.kill();
    until("the guest to start on another host", TAKEOVER_MAX, || {
        Ok(match write(&there.path("vm.img")) {
            Ok(()) => Look::Done(()),
            Err(error) => Look::NotYet(error),
        })
    })
    .unwrap();
    println!("a guest started {:.1} s after the death of its host", died.elapsed().as_secs_f64());
    // The locks of an earlier run end when the next one starts.
    cluster.restart(0).unwrap();
    let mut back = Host::start(&cluster, 0).unwrap();
    let guest = Guest::start(&cluster, &back.path("vm.img"));
    back.server.kill().unwrap();
    guest.kill();
    assert_locked(&there.path("vm.img"));
    let mut again = Host::start(&cluster, 0).unwrap();
    write(&there.path("vm.img")).unwrap();
    // A stop with two signals ends the locks, even those of a guest that still runs.
    let _guest = Guest::start(&cluster, &again.path("vm.img"));
    Handle::open(again.server.pid()).unwrap().signal(libc::SIGINT).unwrap();
    again.server.terminate(SETTLE_DEADLINE).unwrap();
    write(&there.path("vm.img")).unwrap();
}

#[test]
fn a_host_that_was_cut_off_writes_no_more() {
    let mut cluster = cluster_with_pool(3);
    let (here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    let old = create(&here.path("vm.img"));
    old.set_len(4 << 20).unwrap();
    lock(&old, libc::F_RDLCK, libc::F_OFD_SETLK).unwrap();
    // The lock of a process ends when it closes `late`. The next worker must still know that this file lost it.
    let of_process = File::options().read(true).write(true).open(here.path("vm.img")).unwrap();
    lock(&of_process, libc::F_RDLCK, libc::F_SETLK).unwrap();
    old.write_all_at(&[1; 4096], 0).unwrap();
    cluster.avoid(0);
    let paused = cluster.pause(0, Part::All).unwrap();
    // This write waits until the host is back.
    let late = old.try_clone().unwrap();
    let late = thread::spawn(move || (late.write_all_at(&[3; 4096], 0), Instant::now()));

    let new = File::options().read(true).write(true).open(there.path("vm.img")).unwrap();
    until("the lock", TAKEOVER_MAX, || {
        Ok(match lock(&new, libc::F_WRLCK, libc::F_OFD_SETLK) {
            Ok(()) => Look::Done(()),
            Err(error) => Look::NotYet(error.to_string()),
        })
    })
    .unwrap();
    new.write_all_at(&[2; 4096], 0).unwrap();
    let resumed = Instant::now();
    paused.resume();
    let (result, ended) = late.join().unwrap();
    assert!(ended > resumed, "the write ended {:?} before the host was back", resumed - ended);
    assert_eq!(result.unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(old.write_all_at(&[3; 4096], 0).unwrap_err().raw_os_error(), Some(libc::EIO));
    // The next worker refuses the file too, even if it first gives up the lock that it has lost.
    here.replace_worker().unwrap();
    assert_eq!(lock(&old, libc::F_UNLCK, libc::F_OFD_SETLK).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(old.write_all_at(&[3; 4096], 0).unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(of_process.write_all_at(&[3; 4096], 0).unwrap_err().raw_os_error(), Some(libc::EIO));
    let mut read = [0; 4096];
    new.read_exact_at(&mut read, 0).unwrap();
    assert_eq!(read, [2; 4096]);
    // A program that opens the file again can use it.
    let again = File::open(here.path("vm.img")).unwrap();
    again.read_exact_at(&mut read, 0).unwrap();
    assert_eq!(read, [2; 4096]);
    assert_eq!(locked_by(&cluster), ["node-002"]);
}

/// Whether the kernel repeats the requests that a worker has left unanswered.
fn kernel_resends() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap();
    let version: Vec<u32> = release.split(['.', '-']).take(2).map(|part| part.parse().unwrap()).collect();
    version >= vec![6, 9]
}

/// Workers end in the middle of opens, locks, writes, reads and closes. No request fails, and nothing stays open.
#[test]
fn open_files_outlive_the_worker() {
    let cluster = cluster_with_pool(2);
    let host = Host::start(&cluster, 0).unwrap();
    let (path, rounds, stops) = (host.path("vm.img"), AtomicU64::new(0), AtomicBool::new(false));
    let disk = create(&path);
    disk.set_len(4 << 20).unwrap();
    chown(&path, Some(64055), None).unwrap();
    let verify = |file: &File, place: u64| {
        let written = rounds.fetch_add(1, Ordering::Relaxed).to_le_bytes().repeat(512);
        let mut read = [0; 4096];
        file.write_all_at(&written, place * 4096).unwrap();
        file.read_exact_at(&mut read, place * 4096).unwrap();
        assert!(read[..] == written, "page {place} has an earlier write");
    };
    let load = |place| {
        while !stops.load(Ordering::Relaxed) {
            verify(&disk, place);
            if place % 2 == 0 {
                let file = File::open(&path).unwrap();
                lock(&file, libc::F_RDLCK, libc::F_OFD_SETLK).unwrap();
            }
        }
    };
    thread::scope(|scope| {
        // Earlier kernels keep the files too, but fail the requests in progress.
        for place in (1..=4).filter(|_| kernel_resends()) {
            scope.spawn(move || load(place));
        }
        let faults = scope.spawn(|| {
            for round in 0..20 {
                (0..20).for_each(|_| verify(&disk, 0));
                if round < 3 { host.worker().unwrap().kill() } else { host.replace_worker() }.unwrap();
            }
        });
        let ended = faults.join();
        stops.store(true, Ordering::Relaxed);
        ended.unwrap();
    });
    // A write makes the kernel ask for the attributes again.
    verify(&disk, 0);
    assert_eq!(fs::metadata(&path).unwrap().uid(), 64055);
    until("the locks of closed files to end", SETTLE_DEADLINE, || {
        let nodes = locked_by(&cluster);
        Ok(if nodes.is_empty() { Look::Done(()) } else { Look::NotYet(nodes.concat()) })
    })
    .unwrap();
    drop(disk);
    fs::remove_file(&path).unwrap();
}

/// Regression: after 10 s of a planned stop, another host got the lock of a guest that only waited for its node.
#[test]
fn a_node_that_has_stopped_cleanly_keeps_its_locks() {
    let mut cluster = cluster_with_pool(3);
    let (here, there) = (Host::start(&cluster, 2).unwrap(), Host::start(&cluster, 0).unwrap());
    new_image(&here);
    let _guest = Guest::start(&cluster, &here.path("vm.img"));
    cluster.stop_node(2).unwrap();
    let end = Instant::now() + Duration::from_secs(12);
    while Instant::now() < end {
        write(&there.path("vm.img")).unwrap_err();
        thread::sleep(Duration::from_secs(2));
    }
    assert_locked(&there.path("vm.img"));
    cluster.run("volume takeover images/vm.img --yes").unwrap();
    until("the write of the next guest", TAKEOVER_MAX, || {
        Ok(write(&there.path("vm.img")).map_or_else(Look::NotYet, Look::Done))
    })
    .unwrap();
}
