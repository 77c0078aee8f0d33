//! Libvirt pools: `xsan-pool` serves volumes as files. The tests need root, for the mounts.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::proto::{ServePoolRequest, SetOvercommitRequest};
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::{Host, call};
use xsan_tests::load::fio::{Job, Target};
use xsan_tests::support::process::{Handle, Running};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

const UNIT: u64 = 64 << 10;

fn names(host: &Host) -> Vec<String> {
    let files = fs::read_dir(host.path("")).unwrap();
    let mut names: Vec<String> = files.map(|file| file.unwrap().file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

pub fn cluster_with_pool(node_count: usize) -> Cluster {
    let cluster = Cluster::start_small(node_count).unwrap();
    cluster.create_volume("parent", "64MiB", node_count.min(2)).unwrap();
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(&cluster, async |mut client| client.serve_pool(request).await).unwrap();
    cluster
}

/// Creates the pool `images`, and a file in it with three replicas.
pub fn create_file(cluster: &Cluster, name: &str, size: &str) {
    cluster.create_volume("parent", "1GiB", 3).unwrap();
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(cluster, async |mut client| client.serve_pool(request).await).unwrap();
    cluster.create_volume(name, size, 3).unwrap();
}

pub fn create(path: &Path) -> File {
    OpenOptions::new().read(true).write(true).create_new(true).open(path).unwrap()
}

#[test]
fn volumes_are_files_on_all_hosts() {
    let cluster = cluster_with_pool(2);
    let (here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    let path = here.path("Büro 10.img");
    let file = create(&path);
    file.set_len(8 << 20).unwrap();
    let error = OpenOptions::new().write(true).create_new(true).open(there.path("Büro 10.img")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::AlreadyExists);

    // Any offset and length, also across sectors, blocks and requests.
    let content: Vec<u8> = (0..3_000_001u32).map(|index| (index * 7 + index / 251) as u8).collect();
    let offset = (4 << 20) - 1_500_123;
    file.write_all_at(&content, offset).unwrap();
    file.sync_all().unwrap();
    let mut read = vec![0; content.len() + 2];
    let other = File::open(there.path("Büro 10.img")).unwrap();
    other.read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    assert_eq!((read[0], read[content.len() + 1]), (0, 0));

    let shown = cluster.cli_json(&["volume", "info", "images/Büro 10.img"]).unwrap();
    assert_eq!((shown["size_bytes"].as_u64(), shown["replica_count"].as_u64()), (Some(8 << 20), Some(2)));
    let error = create(&here.path("large.img")).set_len(60 << 20).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "the parent has 64 MiB");

    // Commands for volumes take the name of a file. A clone is a file, too.
    let snapshot = "images/Büro 10.img@monday";
    cluster.cli(&["snapshot", "create", snapshot]).unwrap().succeeded().unwrap();
    let clone = ["volume", "clone", snapshot, "images/clone, too.img"];
    cluster.cli(&clone).unwrap().succeeded().unwrap();
    File::open(there.path("clone, too.img")).unwrap().read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    fs::remove_file(here.path("clone, too.img")).unwrap();
    cluster.cli(&["snapshot", "delete", snapshot, "--yes"]).unwrap().succeeded().unwrap();
    // A hole behind the end changes nothing.
    let punch = ["--punch-hole", "--offset", "1GiB", "--length", "4096"];
    let punched = Command::new("fallocate").args(punch).arg(&path).status().unwrap();
    assert!(punched.success() && file.metadata().unwrap().len() == 8 << 20);
    // A file that another host uses keeps its content.
    let client = cluster.connect(1, "images/Büro 10.img").unwrap();
    let error = File::create(&path).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ResourceBusy);
    file.read_exact_at(&mut read, offset - 1).unwrap();
    assert!(read[1..=content.len()] == content[..]);
    drop(client);

    // A shorter file loses its end for good, also when it grows again.
    drop(other);
    file.set_len(3 << 20).unwrap();
    file.set_len(8 << 20).unwrap();
    file.read_exact_at(&mut read[..4096], 3 << 20).unwrap();
    assert!(read[..4096].iter().all(|byte| *byte == 0));
    // An open file keeps its volume, whatever its name is. Once it was read, it cannot be renamed.
    drop(file);
    let file = OpenOptions::new().read(true).write(true).open(&path).unwrap();
    fs::rename(&path, here.path("kept.img")).unwrap();
    let other = create(&path);
    file.write_all_at(b"kept", 0).unwrap();
    assert_eq!(other.metadata().unwrap().len(), 0);
    file.read_exact_at(&mut read[..4], 0).unwrap();
    assert_eq!(&read[..4], b"kept");
    drop((file, other));
    fs::remove_file(&path).unwrap();
    fs::remove_file(there.path("large.img")).unwrap();
    assert_eq!((names(&here), names(&there)), (vec!["kept.img".to_owned()], vec!["kept.img".to_owned()]));
    let in_use = ["libvirt", "delete-pool", "images"];
    cluster.cli(&in_use).unwrap().refused_with(&[Code::PoolInUse], &["kept.img"]).unwrap();
}

#[test]
fn an_open_file_outlives_its_node() {
    let mut cluster = cluster_with_pool(2);
    let mut host = Host::start(&cluster, 0).unwrap();
    let file = create(&host.path("vm.img"));
    file.set_len(4 << 20).unwrap();
    for round in 1..=3u8 {
        file.write_all_at(&[round; 4096], 8192).unwrap();
        match round {
            1 => drop(cluster.kill_data(0).unwrap()),
            2 => drop(cluster.kill_control(0).unwrap()),
            _ => {
                cluster.kill_node(0).unwrap();
                cluster.restart(0).unwrap();
            }
        }
        let mut read = [0; 4096];
        file.read_exact_at(&mut read, 8192).unwrap();
        assert_eq!(read, [round; 4096]);
    }
    file.sync_all().unwrap();

    // A stop of the service broke the file. A later worker must wait and stop too.
    let server = Handle::open(host.server.pid()).unwrap();
    server.signal(libc::SIGTERM).unwrap();
    for _ in 0..2 {
        host.replace_worker().unwrap();
        file.write_all_at(&[4; 4096], 8192).and_then(|()| file.sync_all()).unwrap();
    }
    drop(file);
    assert!(host.server.wait(SETTLE_DEADLINE).unwrap().success() && !host.path("").exists());
}

/// Full batches start the worker's further loops, and share one with the requests that wait.
#[test]
fn a_deep_queue_keeps_its_data_beside_a_file_that_waits() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let [deep, slow] = ["deep", "slow"].map(|name| host.path(name));
    [&deep, &slow].into_iter().for_each(|path| create(path).set_len(24 << 20).unwrap());
    cluster.run("volume qos images/slow --iops-max 10").unwrap();
    let job = |path, size| Job { target: Target::File(path), depth: 256, ..Job::verified("", 0, size, 1) };
    thread::scope(|scope| {
        // These writes would take ten minutes.
        let waiting = scope.spawn(|| {
            Job { block_size: "4k", ..job(&slow, 24 << 20) }.run(&cluster.directory().join("slow.json"))
        });
        expect(false, || cluster.control().volume("images/slow").unwrap().attached.is_empty());
        job(&deep, 24 << 20).run(&cluster.directory().join("deep.json")).unwrap();
        assert!(!waiting.is_finished());
        cluster.run("volume qos images/slow --iops-max off").unwrap();
        waiting.join().unwrap().unwrap();
    });
}

/// The kernel adds the signature of `FS_IOC_ENABLE_VERITY` to its request, which then fits no datagram.
#[test]
fn a_long_ioctl_is_refused_and_ends_no_worker() {
    const SCRIPT: &str = "import ctypes, fcntl, struct, sys
signature = ctypes.create_string_buffer(300_000)
argument = struct.pack('4IQ2IQ88x', 1, 1, 4096, 0, 0, len(signature), 0, ctypes.addressof(signature))
try:
    fcntl.ioctl(open(sys.argv[1]), 0x40806685, argument)
except OSError as error:
    sys.exit(error.errno)";
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    drop(create(&host.path("a")));
    let worker = host.worker().unwrap().pid;
    let mut ioctl = Running::start(Command::new("python3").args(["-c", SCRIPT]).arg(host.path("a"))).unwrap();
    assert_eq!(ioctl.wait(SETTLE_DEADLINE).unwrap().code(), Some(libc::ENOTTY));
    assert_eq!(host.worker().unwrap().pid, worker);
}

/// Waits until `look` returns the expected value. The kernel and the cluster keep attributes for a moment.
pub fn expect<T: PartialEq + std::fmt::Debug>(expected: T, look: impl Fn() -> T) {
    until(&format!("{expected:?}"), SETTLE_DEADLINE, || {
        let seen = look();
        Ok(if seen == expected { Look::Done(()) } else { Look::NotYet(format!("{seen:?}")) })
    })
    .unwrap();
}

/// Regression: these calls failed after 3 s, and libvirt then deactivated the pool for good.
#[test]
fn calls_wait_while_the_node_is_away() {
    let mut cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    for name in ["old.img", "moved.img"] {
        create(&host.path(name));
    }
    cluster.kill_node(0).unwrap();
    let start = |line: &str| {
        let mut command = Command::new("sh");
        command.args(["-c", &format!("exec {line}")]).env("POOL", host.path("")).stdout(Stdio::null());
        Running::start(&mut command).unwrap()
    };
    let lines = [
        "ls -l $POOL/..",
        "stat -f $POOL",
        "touch $POOL/new.img",
        "rm $POOL/old.img",
        "mv $POOL/moved.img $POOL/kept.img",
    ];
    let mut waiting = lines.map(start);
    let mut killed = start(&format!("stat {}", host.directory.join("other").display()));
    // The SDK gives up after 3 s.
    assert!(killed.wait(Duration::from_secs(4)).is_err(), "a lookup has ended without the node");
    killed.kill().unwrap();
    cluster.restart(0).unwrap();
    for (program, line) in waiting.iter_mut().zip(lines) {
        assert!(program.wait(SETTLE_DEADLINE).unwrap().success(), "{line}");
    }
    assert_eq!(names(&host), ["kept.img", "new.img"]);
}

/// Regression: `virsh vol-wipe` filled the cluster, and QEMU did not open a file of `10GB` with `cache='none'`.
#[test]
fn written_zeroes_take_no_space_and_direct_io_needs_only_sectors() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let (path, size) = (host.path("vm.img"), (8 << 20) + 512);
    let file = create(&path);
    file.set_len(size).unwrap();
    file.write_all_at(&vec![7; 8 * UNIT as usize], 0).unwrap();
    let mut content = vec![0; size as usize];
    content[3 * UNIT as usize + 5] = 1;
    // Like that of libvirt, this buffer is not aligned. The kernel cuts the write in the middle of sectors.
    file.write_all_at(&content[..7 << 20], 0).unwrap();
    for offset in (7 << 20..(7 << 20) + UNIT).step_by(4096).chain([size - 4096]) {
        file.write_all_at(&[0; 4096], offset).unwrap();
    }
    assert!(fs::read(&path).unwrap() == content);
    assert_eq!(crate::images::used_bytes(&cluster, "images/vm.img"), UNIT);

    let commands = ["-c", "write -P 3 8M 512", "-c", "read -P 3 8M 512"];
    run("qemu-io", [&["-f", "raw", "-t", "none", path.to_str().unwrap()], &commands[..]].concat()).unwrap();
    assert_eq!(file.metadata().unwrap().len(), size);
}

#[test]
fn files_and_pools_show_their_space() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let file = create(&host.path("vm.img"));
    file.set_len(32 << 20).unwrap();
    let space_with = |percent| {
        let request = SetOvercommitRequest { pool: "images".into(), percent };
        call(&cluster, async |mut client| client.set_overcommit(request).await).unwrap();
        let shown = run("stat", ["-f", "-c", "%b %a", host.path("").to_str().unwrap()]).unwrap().stdout;
        shown
            .split_whitespace()
            .map(|blocks| (blocks.parse::<u64>().unwrap() * 4096) >> 20)
            .collect::<Vec<_>>()
    };
    assert_eq!((space_with(100), space_with(300)), (vec![64, 32], vec![192, 160]));
    expect(1, || file.metadata().unwrap().blocks());
    file.write_all_at(&vec![7; 1 << 20], 0).unwrap();
    assert_ne!(file.metadata().unwrap().blocks(), 0);
    expect(1 << 20, || file.metadata().unwrap().blocks() * 512);
    assert_eq!(space_with(0), [64, 63]);
}

/// Regression: a shrink failed while the same program had other requests in progress, as QEMU has.
#[test]
fn a_file_grows_and_shrinks_while_its_program_reads() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let file = create(&host.path("vm.qcow2"));
    file.write_all_at(&[1; 4096], 0).unwrap();
    thread::scope(|scope| {
        let changes = scope.spawn(|| {
            for _ in 0..3 {
                file.write_all_at(&[2; 4096], 2 * UNIT).unwrap();
                file.set_len(UNIT).unwrap();
                file.write_all_at(&[3; 512], 3 * UNIT).unwrap();
                let mut read = [1; 4096];
                file.read_exact_at(&mut read, 2 * UNIT).unwrap();
                assert_eq!((read, file.metadata().unwrap().len()), ([0; 4096], 3 * UNIT + 512));
            }
        });
        while !changes.is_finished() {
            let mut read = [0; 4096];
            file.read_exact_at(&mut read, 0).unwrap();
            assert_eq!(read, [1; 4096]);
        }
    });
}

/// Each write behind the end was a Raft commit, so a new qcow2 disk got 150 writes a second.
#[test]
fn a_file_grows_with_few_commits_and_keeps_its_exact_length() -> anyhow::Result<()> {
    const PIECE: u64 = 8192;
    let mut cluster = cluster_with_pool(2);
    let (here, there) = (Host::start(&cluster, 0)?, Host::start(&cluster, 1)?);
    let path = here.path("log");
    let size = |cluster: &Cluster| cluster.control().volume("images/log").unwrap().volume.unwrap().size_bytes;
    let append = |file: &File, pieces: std::ops::Range<u64>| {
        pieces.into_iter().try_for_each(|index| {
            file.write_all_at(&[index as u8 | 1; PIECE as usize], index * PIECE)?;
            anyhow::ensure!(file.metadata()?.len() == (index + 1) * PIECE, "the length after piece {index}");
            Ok(())
        })
    };
    let (file, before) = (create(&path), cluster.control().map()?.version);
    append(&file, 0..500)?;
    let maps = cluster.control().map()?.version - before;
    assert!(maps < 50, "{maps} maps");
    file.sync_all()?;
    assert!(File::open(there.path("log"))?.read_exact_at(&mut [0], 500 * PIECE - 1).is_ok());

    for (round, first) in (500..).step_by(20).take(4).enumerate() {
        append(&file, first..first + 10)?;
        match round {
            0 => here.replace_worker()?,
            1 => drop(cluster.kill_data(0)?),
            2 => drop(cluster.kill_control(0)?),
            _ => {
                cluster.kill_node(0)?;
                cluster.restart(0)?;
            }
        }
        assert_eq!(file.read_at(&mut [0; 512], (first + 10) * PIECE)?, 0, "round {round}");
        append(&file, first + 10..first + 20)?;
    }
    expect(580 * PIECE, || size(&cluster));
    append(&file, 580..600)?;
    drop(file);
    assert_eq!(size(&cluster), 600 * PIECE, "after the close");
    let expected = Vec::from_iter((0..600).flat_map(|index| [index as u8 | 1; PIECE as usize]));
    assert!(fs::read(there.path("log"))? == expected);

    // The old end of a file that was longer must not count as the data of another writer.
    expect(true, || cluster.control().volume("images/log").unwrap().attached.is_empty());
    append(&File::create(&path)?, 0..590)?;
    assert_eq!(size(&cluster), 590 * PIECE);

    // The write of another host is kept, wherever it lands.
    let open = |path| OpenOptions::new().read(true).write(true).open(path);
    let (file, other) = (open(path)?, open(there.path("log"))?);
    append(&file, 590..600)?;
    other.write_all_at(b"other", 610 * PIECE)?;
    drop(file);
    let mut read = [0; 5];
    other.read_exact_at(&mut read, 610 * PIECE)?;
    assert_eq!(&read, b"other");
    Ok(())
}

/// The file kept the length of the write that had failed, so a download that was resumed had zeroes in it.
#[test]
fn an_append_that_finds_no_room_leaves_the_length_as_it_was() -> anyhow::Result<()> {
    let cluster = Cluster::start_small(1)?;
    cluster.create_volume("parent", "1GiB", 1)?;
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(&cluster, async |mut client| client.serve_pool(request).await)?;
    let host = Host::start(&cluster, 0)?;
    let (mut file, mut written) = (create(&host.path("log")), 0);
    let error = loop {
        match file.write(&[1; 256 << 10]) {
            Ok(count) => written += count as u64,
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::StorageFull);
    drop(file);
    assert_eq!(cluster.control().volume("images/log")?.volume.map(|volume| volume.size_bytes), Some(written));
    Ok(())
}

/// Files hung beyond `max_connections` and without descriptors, while `health` was clean.
#[test]
fn files_do_not_compete_with_remote_clients_and_fail_without_descriptors() -> anyhow::Result<()> {
    let configure =
        |config: &mut serde_json::Value, _: &Path| config["network"]["max_connections"] = 8.into();
    let cluster = Cluster::start_with(1, NodeOptions { configure, ..NodeOptions::small() })?;
    cluster.create_volume("parent", "1GiB", 1)?;
    let request = ServePoolRequest { volume: "parent".into(), pool: "images".into() };
    call(&cluster, async |mut client| client.serve_pool(request).await)?;
    let host = Host::start(&cluster, 0)?;
    let written = |index: usize| {
        let file = create(&host.path(&index.to_string()));
        file.write_all_at(&[1; 4096], 0).map(|()| file)
    };
    let remote = Vec::from_iter((0..9).filter_map(|_| TcpStream::connect(cluster.network().nbd(0)).ok()));
    cluster.wait_finding("CONNECTIONS_FULL", "node-001", true)?;
    let mut files = (0..12).map(written).collect::<Result<Vec<_>, _>>()?;
    drop(remote);
    cluster.kill_data(0)?;
    files.iter().try_for_each(|file| file.write_all_at(&[2; 4096], 0))?;

    let data = cluster.node(0).child("xsan-data")?.pid;
    let limit = fs::read_dir(format!("/proc/{data}/fd"))?.count() * 8 / 7 + 8;
    run("prlimit", [format!("--pid={data}"), format!("--nofile={limit}")])?;
    let error = (12..60).find_map(|index| written(index).map(|file| files.push(file)).err());
    assert_eq!(error.and_then(|error| error.raw_os_error()), Some(libc::ENFILE));
    cluster.wait_finding("DESCRIPTORS_FULL", "node-001", true)?;
    Ok(files.iter().try_for_each(|file| file.write_all_at(&[3; 4096], 0))?)
}

/// A shell with the arguments of libvirt's QEMU stands for the guest.
#[test]
fn a_guest_holds_its_file_without_locks_or_a_connection() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let (path, image) = (host.path("vm.img"), cluster.directory().join("disk.raw"));
    fs::write(&path, [1; 4096]).unwrap();
    fs::write(&image, [2; 4096]).unwrap();
    // No libvirtd says here that the disk is not shareable.
    cluster.cli(&["volume", "set", "images/vm.img", "--access", "exclusive"]).unwrap().succeeded().unwrap();
    let (input, _keeps_running) = std::io::pipe().unwrap();
    let (mut output, written) = std::io::pipe().unwrap();
    let mut command = Command::new("sh");
    // The guest truncates its own file, too.
    let script = "exec 3<>\"$0\"; printf old >&3 && printf new >\"$0\"; printf $?; exec 3>&- >&-; read line";
    command.args(["-c", script]).arg(&path).stdin(input).stdout(written);
    command.args(["-name", "guest=web-7", "-uuid", "c7a5fdbd-edaf-9455-926a-d65c16db1809"]);
    let _guest = Running::start(&mut command).unwrap();
    let mut status = [0];
    output.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"0");

    let file = OpenOptions::new().write(true).open(&path).unwrap();
    assert_eq!(file.set_len(0).unwrap_err().kind(), ErrorKind::ResourceBusy);
    assert_eq!(file.write_all_at(&[2], 0).unwrap_err().kind(), ErrorKind::ResourceBusy);
    file.set_len(8192).unwrap();
    drop(file);
    let image = image.to_str().unwrap();
    for command in ["import", "export"] {
        let answer = cluster.cli(&["volume", command, "images/vm.img", image, "--overwrite"]).unwrap();
        answer.refused_with(&[Code::VolumeAttached], &["web-7", "node-001"]).unwrap();
    }
    assert_eq!(fs::read(&path).unwrap()[..4], *b"new\0");
}

#[test]
fn owners_hold_on_all_hosts_and_across_restarts() {
    let cluster = cluster_with_pool(2);
    let (here, there) = (Host::start(&cluster, 0).unwrap(), Host::start(&cluster, 1).unwrap());
    create(&here.path("vm.img")).set_permissions(Permissions::from_mode(0o644)).unwrap();
    // Regression: every user could list a pool, and read the files that a usual umask had made.
    let may = |group: u32| {
        ["ls /dev/fd/0/images", "cat /dev/fd/0/images/vm.img", "test -x /dev/fd/0/images"].map(|script| {
            let mut shell = Command::new("sh");
            shell.args(["-c", script]).uid(65_534).gid(group).stdin(File::open(here.path("..")).unwrap());
            shell.output().unwrap().status.success()
        })
    };
    // Regression: the QEMU of every guest could use the imports and clones of all others.
    cluster.create_volume("images/imported", "1MiB", 1).unwrap();
    let imported = || fs::metadata(here.path("imported")).ok().map(|found| found.mode() & 0o777);
    expect(Some(0o600), imported);
    let kvm = fs::metadata(here.path("imported")).unwrap().gid();
    assert_eq!([may(65_534), may(kvm)], [[false, false, true], [false, kvm == 0, true]]);
    fs::set_permissions(here.path(""), Permissions::from_mode(0o775)).unwrap();
    expect(Some(0o660), imported);
    fs::set_permissions(here.path("vm.img"), Permissions::from_mode(0o644)).unwrap();
    expect([true; 3], || may(65_534));
    for (name, mode) in [("vm.img", 0o640), ("", 0o751)] {
        chown(here.path(name), Some(64055), Some(77)).unwrap();
        fs::set_permissions(here.path(name), Permissions::from_mode(mode)).unwrap();
    }
    drop(here);
    let here = Host::start(&cluster, 0).unwrap();
    let owner = |host: &Host, name| {
        let found = fs::metadata(host.path(name)).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o7777)
    };
    for host in [&here, &there] {
        expect([(64055, 77, 0o640), (64055, 77, 0o751)], || ["vm.img", ""].map(|name| owner(host, name)));
    }
    // After a migration, libvirt on the first host returns the disk to root.
    let migrated = File::open(there.path("vm.img")).unwrap();
    crate::locks::lock(&migrated, libc::F_RDLCK, libc::F_OFD_SETLK).unwrap();
    expect(1, || cluster.control().volume("images/vm.img").unwrap().locked_by.len());
    chown(here.path("vm.img"), Some(0), Some(0)).unwrap();
    assert_eq!(owner(&here, "vm.img"), (64055, 77, 0o640));
    chown(there.path("vm.img"), Some(0), Some(0)).unwrap();
    expect((0, 0, 0o640), || owner(&here, "vm.img"));
}

/// Regression: a refresh waited for one commit of Raft after the other.
#[test]
fn a_scan_of_a_pool_finds_the_next_files_open() {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0).unwrap();
    let paths = ["a", "b", "c", "d"].map(|name| host.path(name));
    paths.iter().for_each(|path| create(path).set_len(4096).unwrap());
    let is_open = || !cluster.control().volume("images/d").unwrap().attached.is_empty();
    expect(false, is_open);
    assert_eq!(names(&host).len(), 4);
    paths[..2].iter().for_each(|path| assert_eq!(fs::read(path).unwrap(), [0; 4096]));
    expect(true, is_open);
    cluster.connect(0, "images/c").unwrap().write(0, &[7; 4096]).unwrap();
    assert_eq!(fs::read(&paths[2]).unwrap(), [7; 4096]);
    // The scan ends early, and its files do not stay open.
    fs::remove_file(&paths[3]).unwrap();
}

#[test]
fn a_host_has_one_server_which_hides_no_files() {
    let cluster = cluster_with_pool(1);
    let data_dir = &cluster.node(0).data_dir;
    let start = |directory: &Path| {
        let mut command = Command::new(program("xsan-pool"));
        Answer::of(command.arg("--data-dir").arg(data_dir).arg("--directory").arg(directory)).unwrap()
    };
    let full = cluster.directory().join("full");
    fs::create_dir_all(full.join("kept")).unwrap();
    start(&full).refused_with(&[Code::PoolDirUnusable], &["full", "not empty"]).unwrap();
    let host = Host::start(&cluster, 0).unwrap();
    start(&cluster.directory().join("second"))
        .refused_with(&[Code::PoolServerReplaced], &["pool.lock"])
        .unwrap();
    assert_eq!(fs::read_to_string(data_dir.join("pool.lock")).unwrap(), format!("{}\n", host.server.pid()));
}
