//! Restarts of a data process: its clients wait for the next one, because xsan-node keeps the NBD sockets open.

use std::fs;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use xsan_tests::cluster::node::{Part, program};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::strace;
use xsan_tests::support::tools::{Export, run};
use xsan_tests::support::wait::{Look, until};

const RECONNECT: Duration = Duration::from_secs(30);
const OPERATIONS: u64 = 300;
const GREETING: &[u8; 8] = b"NBDMAGIC";

/// Both clients use the gateway of the killed process. One is QEMU, and the other reconnects every 10 ms.
/// QEMU waits for 1 s after a refused connection, so the first attempt must succeed. Needs root, for strace.
#[test]
fn clients_of_a_killed_data_process_connect_again_with_one_attempt() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    let bridge = Export::bridge(cluster.directory(), cluster.node(0).nbd, "vm", RECONNECT).unwrap();
    let (uri, calls) = (bridge.uri(), cluster.directory().join("calls"));
    let qemu_io = |command| run("qemu-io", ["-f", "raw", "-c", command, &uri]).unwrap().stdout;
    qemu_io("write -P 1 0 4k");
    let writer = Writer::start(Work::new(vec![cluster.node(0).nbd], "vm", 1000..2000, 1)).unwrap();
    let _strace = strace::attach(bridge.pid(), &["trace=connect"], &calls).unwrap();
    let attempts = || fs::read_to_string(&calls).unwrap().matches("connect(").count();

    // The paused supervisor starts the next process only after QEMU has tried to connect.
    let paused = cluster.pause(0, Part::All).unwrap();
    cluster.node(0).kill_data().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| qemu_io("write -P 2 0 4k"));
        let look = || Ok(if attempts() > 0 { Look::Done(()) } else { Look::NotYet("none".to_owned()) });
        until("an attempt of QEMU", SETTLE_DEADLINE, look).unwrap();
        paused.resume();
    });
    writer.wait_operations(OPERATIONS, SETTLE_DEADLINE).unwrap();
    let report = writer.stop().unwrap();
    assert_eq!((report.disconnects, report.reconnects, attempts()), (1, 1, 1));
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    let mut client = cluster.connect(1, "vm").unwrap();
    report.verify(&mut client, 1).unwrap();
    let mut bytes = [0; 4096];
    client.read(0, &mut bytes).unwrap();
    assert_eq!(bytes, [2; 4096]);
}

/// Creates a directory with the node's programs, in which a test may replace `xsan-data`.
fn replaceable_programs(directory: &Path) -> PathBuf {
    let programs = directory.join("programs");
    fs::create_dir(&programs).unwrap();
    // The node looks for the others in the directory of its own file.
    fs::copy(program("xsan-node"), programs.join("xsan-node")).unwrap();
    for name in ["xsan-control", "xsan-data"] {
        symlink(program(name), programs.join(name)).unwrap();
    }
    programs
}

/// Returns whether the gateway greets a client that has connected. `false`: it closed the connection.
fn is_greeted(mut client: impl Read) -> bool {
    let mut greeting = [0; GREETING.len()];
    match client.read_exact(&mut greeting) {
        Ok(()) => greeting == *GREETING,
        Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => false,
        Err(error) => panic!("neither an answer nor an end: {error}"),
    }
}

/// Before its first map, a gateway denied that the volume exists, and then let the client open it.
/// QEMU had no metadata context after that, and reads through qemu-nbd failed with EINVAL.
#[test]
fn a_gateway_answers_questions_about_volumes_only_with_a_map() {
    const FLAGS_AND_LIST: &[u8] = b"\0\0\0\x03IHAVEOPT\0\0\0\x03\0\0\0\0";
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "16MiB", 1).unwrap();
    let paused = cluster.pause(0, Part::Control).unwrap();
    cluster.node(0).kill_data().unwrap();
    let mut client = TcpStream::connect(cluster.node(0).nbd).unwrap();
    client.set_read_timeout(Some(SETTLE_DEADLINE)).unwrap();
    client.write_all(FLAGS_AND_LIST).unwrap();
    client.read_exact(&mut [0; 18]).unwrap();
    drop(paused);
    let mut reply = [0; 26];
    client.read_exact(&mut reply).expect("the list has an entry");
    assert!(reply.ends_with(b"vm"), "{reply:?}");
}

#[test]
fn clients_wait_for_the_next_data_process_unless_it_does_not_start() {
    let mut cluster = Cluster::start_small(1).unwrap();
    let programs = replaceable_programs(cluster.directory());
    cluster.stop_node(0).unwrap();
    cluster.use_programs(0, programs.clone());
    cluster.restart(0).unwrap();
    let (address, data) = (cluster.node(0).nbd, programs.join("xsan-data"));
    let socket = cluster.node(0).data_dir.join("nbd.sock");
    let connect = || {
        let client = TcpStream::connect(address).unwrap();
        client.set_read_timeout(Some(SETTLE_DEADLINE)).unwrap();
        client
    };

    // The process stops cleanly here, and is killed below.
    fs::remove_file(&data).unwrap();
    let process = cluster.node(0).child("xsan-data").unwrap();
    process.signal(libc::SIGTERM).unwrap();
    process.wait_ended(SETTLE_DEADLINE).unwrap();
    let (tcp, unix) = (connect(), UnixStream::connect(&socket).unwrap());
    unix.set_read_timeout(Some(SETTLE_DEADLINE)).unwrap();
    symlink(program("xsan-data"), &data).unwrap();
    assert!(is_greeted(tcp) && is_greeted(unix), "the next process must serve both clients");

    fs::remove_file(&data).unwrap();
    cluster.kill_data(0).unwrap();
    assert!(!is_greeted(connect()), "no process can serve the client");
    symlink(program("xsan-data"), &data).unwrap();
    until("a data process", SETTLE_DEADLINE, || {
        Ok(if is_greeted(connect()) { Look::Done(()) } else { Look::NotYet("refused".to_owned()) })
    })
    .unwrap();

    cluster.stop_node(0).unwrap();
    for refused in [TcpStream::connect(address).map(drop), UnixStream::connect(&socket).map(drop)] {
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}

/// During an upgrade, a new xsan-node may start a data process that cannot inherit sockets.
#[test]
fn a_data_process_of_an_earlier_release_binds_its_own_sockets() {
    let mut cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let programs = replaceable_programs(cluster.directory());
    let data = programs.join("xsan-data");
    let script = format!(
        "#!/bin/sh\nfor option; do [ \"$option\" != --socket ] || exit 2; done\nexec {} \"$@\"\n",
        program("xsan-data").display()
    );
    fs::remove_file(&data).unwrap();
    fs::write(&data, script).unwrap();
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.stop_node(0).unwrap();
    cluster.use_programs(0, programs);
    cluster.restart(0).unwrap();
    for _ in 0..2 {
        cluster.connect(0, "vm").unwrap().write(0, &[7; 4096]).unwrap();
        UnixStream::connect(cluster.node(0).data_dir.join("nbd.sock")).unwrap();
        cluster.kill_data(0).unwrap();
        cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    }
}
