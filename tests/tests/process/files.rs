//! File systems through xsan-mount: programs on two hosts (`files.py`), failures, and a full cluster.

use std::fs::{self, File};
use std::io::{self, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::process::Command;

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, Part, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::files::{FileCrowd, Mount, empty};
use xsan_tests::load::objects::service_node;
use xsan_tests::support::process::Handle;
use xsan_tests::support::wait::{Look, until};

const MIB: u64 = 1 << 20;

fn create(cluster: &Cluster, replicas: &str) {
    cluster.cli(&["policy", "create", "files", "--replica-count", replicas]).unwrap().succeeded().unwrap();
    cluster.cli(&["fs", "create", "home", "--policy", "files"]).unwrap().succeeded().unwrap();
}

fn errno<T: std::fmt::Debug>(result: io::Result<T>) -> i32 {
    result.unwrap_err().raw_os_error().unwrap()
}

#[test]
fn programs_work_on_two_hosts() {
    let cluster = Cluster::start_small(2).unwrap();
    create(&cluster, "2");
    let mounts = [0, 1].map(|index| Mount::start(&cluster, index, "home").unwrap());
    let mut python = Command::new("python3");
    python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/files.py"));
    python.env("MOUNTS", std::env::join_paths(mounts.iter().map(|mount| &mount.directory)).unwrap());
    Answer::of(&mut python).unwrap().succeeded().unwrap();
    empty(&cluster, &mounts[1]).unwrap();
    drop(mounts);
    cluster.stop().unwrap();
}

#[test]
fn no_change_of_a_file_is_lost_or_doubled_while_services_and_nodes_fail() {
    let mut cluster = Cluster::start_small(3).unwrap();
    create(&cluster, "3");
    let mounts = [0, 1].map(|index| Mount::start(&cluster, index, "home").unwrap());
    let crowd = FileCrowd::start(&[&mounts[0].directory, &mounts[1].directory], 2).unwrap();
    crowd.wait_rounds(5).unwrap();
    for kill in ["xsan-meta", "xsan-data", "xsan-control"] {
        cluster.node(service_node(&cluster).unwrap()).child(kill).unwrap().kill().unwrap();
        crowd.wait_rounds(5).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    let paused = cluster.pause(service_node(&cluster).unwrap(), Part::Meta).unwrap();
    crowd.wait_rounds(5).unwrap();
    drop(paused);
    // The service moves away, and the mount on its node must learn that from the others.
    let stopped = service_node(&cluster).unwrap();
    let beside = Mount::start(&cluster, stopped, "home").unwrap();
    cluster.stop_node(stopped).unwrap();
    fs::create_dir(beside.path("made while its node is down")).unwrap();
    cluster.start_again(&[stopped]).unwrap();
    drop(beside);
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.kill_all().unwrap();
    cluster.start_again(&[0, 1, 2]).unwrap();
    crowd.wait_rounds(5).unwrap();
    println!("{} rounds", crowd.finish().unwrap());
    empty(&cluster, &mounts[0]).unwrap();
    drop(mounts);
    cluster.stop().unwrap();
}

#[test]
fn the_late_writes_of_a_paused_mount_never_land() {
    let cluster = Cluster::start_small(2).unwrap();
    create(&cluster, "2");
    let [silent, other] = [0, 1].map(|index| Mount::start(&cluster, index, "home").unwrap());
    fs::write(silent.path("file"), [1; 100_000]).unwrap();
    fs::write(silent.path("cached"), [1; 100_000]).unwrap();
    let cached = File::open(silent.path("cached")).unwrap();
    fs::read(silent.path("cached")).unwrap();
    let late = File::options().write(true).open(silent.path("file")).unwrap();
    late.lock().unwrap();
    late.write_all_at(&[2; 100_000], 0).unwrap();
    let process = Handle::open(silent.server.pid()).unwrap();
    process.signal(libc::SIGSTOP).unwrap();

    let next = File::options().write(true).open(other.path("file")).unwrap();
    next.lock().unwrap();
    next.write_all_at(&[3; 100_000], 0).unwrap();
    drop(next);
    File::options().write(true).open(other.path("cached")).unwrap().write_all(&[3; 100_000]).unwrap();
    process.signal(libc::SIGCONT).unwrap();
    let outcome = late.write_all_at(&[2; 100_000], 0).and_then(|()| late.sync_all());
    assert_eq!(errno(outcome), libc::EIO);
    for mount in [&silent, &other] {
        assert!(fs::read(mount.path("file")).unwrap() == [3; 100_000]);
    }
    // The handle of the ended session used to keep the old pages for all later opens.
    assert!(fs::read(silent.path("cached")).unwrap() == [3; 100_000]);
    drop((late, cached, silent, other));
    cluster.stop().unwrap();
}

#[test]
fn a_full_cluster_is_enospc_and_a_mount_returns_to_its_caller() {
    let options = NodeOptions { file_size: "256MiB".to_owned(), ..NodeOptions::default() };
    let cluster = Cluster::start_with(1, options).unwrap();
    create(&cluster, "1");
    let mount = Mount::start(&cluster, 0, "home").unwrap();
    let (mut file, mut synced) = (File::create(mount.path("large")).unwrap(), 0);
    let refusal = loop {
        match file.write_all(&vec![7; 8 * MIB as usize]).and_then(|()| file.sync_all()) {
            Ok(()) => synced += 8 * MIB,
            refusal => break refusal,
        }
    };
    assert_eq!(errno(refusal), libc::ENOSPC);
    // If a write has got the error, this sync gets it too.
    let _ = file.sync_all();
    // The close of a copy, as by a child process, used to take the error away from the next sync.
    file.seek(SeekFrom::End(0)).unwrap();
    let refusal = loop {
        let written = file.write_all(&vec![7; MIB as usize]);
        drop(file.try_clone().unwrap());
        if file.metadata().unwrap().len() < file.stream_position().unwrap() || written.is_err() {
            break file.sync_all();
        }
    };
    assert_eq!(errno(refusal), libc::ENOSPC);
    drop(file);

    let second = cluster.directory().join("second");
    let start = |name: &str| {
        let option = format!("ro,data-dir={}", cluster.node(0).data_dir.display());
        Answer::of(Command::new(program("xsan-mount")).arg(name).arg(&second).args(["-o", &option])).unwrap()
    };
    start("home").refused_with(&[Code::MountFailed], &["second"]).unwrap();
    fs::create_dir(&second).unwrap();
    start("none").refused_with(&[Code::FileSystemNotFound], &["none"]).unwrap();
    start("home").succeeded().unwrap();
    let (content, change) = (fs::read(second.join("large")), fs::write(second.join("new"), ""));
    let refusal = cluster.cli(&["fs", "delete", "home", "--yes"]);
    Answer::of(Command::new("umount").arg(&second)).unwrap().succeeded().unwrap();
    let content = content.unwrap();
    assert!(content.len() as u64 >= synced && content.iter().all(|byte| *byte == 7), "{}", content.len());
    assert_eq!(errno(change), libc::EROFS);
    refusal.unwrap().refused_with(&[Code::FileSystemMounted], &["second"]).unwrap();

    empty(&cluster, &mount).unwrap();
    fs::write(mount.path("again"), vec![1; 64 * MIB as usize]).unwrap();
    drop(mount);
    until("both mounts to have ended their sessions", SETTLE_DEADLINE, || {
        let answer = cluster.cli(&["fs", "delete", "home", "--yes"])?;
        Ok(answer.succeeded().map_or_else(|error| Look::NotYet(error.to_string()), |_| Look::Done(())))
    })
    .unwrap();
    cluster.stop().unwrap();
}
