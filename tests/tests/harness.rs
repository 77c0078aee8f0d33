//! Tests of the harness itself, against a plain `qemu-nbd` instead of a gateway.
//!
//! They cover the NBD client, the writer, the foreground load, fio behind a bridge, the image and the switch.

use std::fs::File;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::time::{Duration, Instant};

use xsan_tests::cluster::network::Network;
use xsan_tests::faults::switch::Link;
use xsan_tests::load::fio::{Job, Load};
use xsan_tests::load::foreground::{self, Foreground};
use xsan_tests::load::image::Image;
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::load::stamp::{PAGE_SIZE, Stamp};
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::process::{Handle, Running};
use xsan_tests::support::tools::{Export, raw_export, run};

const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(20);
/// Time for which the server is down or paused. Measured stalls must be at least this long.
const PAUSE: Duration = Duration::from_millis(300);

fn disk(directory: &Path) -> std::path::PathBuf {
    let path = directory.join("disk.raw");
    File::create(&path).unwrap().set_len(256 * MIB).unwrap();
    path
}

#[test]
fn the_client_reads_writes_and_reports_errors() {
    let (directory, network) = (work_directory(), Network::take().unwrap());
    let _server = raw_export(network.nbd(0), &disk(directory.path())).unwrap();
    let mut client = Client::connect(network.nbd(0), "", TIMEOUT).unwrap();
    assert_eq!(client.size_bytes(), 256 * MIB);
    let stamp = Stamp { page: 5, generation: 1, seed: 1 };
    client.write_fua(5 * PAGE_SIZE as u64, &stamp.to_page()).unwrap();
    client.flush().unwrap();
    let mut bytes = vec![0; PAGE_SIZE];
    client.read(5 * PAGE_SIZE as u64, &mut bytes).unwrap();
    assert_eq!(Stamp::parse(&bytes), Some(stamp));
    client.write_zeroes(5 * PAGE_SIZE as u64, PAGE_SIZE as u32).unwrap();
    client.trim(0, PAGE_SIZE as u32).unwrap();
    client.read(5 * PAGE_SIZE as u64, &mut bytes).unwrap();
    assert_eq!(bytes, vec![0; PAGE_SIZE]);
    assert!(matches!(client.read(256 * MIB, &mut bytes), Err(NbdError::Request(_))));
    let absent = Client::connect(network.nbd(0), "absent", TIMEOUT);
    assert!(matches!(absent, Err(NbdError::Refused(_))), "{absent:?}");
}

mod timed {
    use super::*;

    #[test]
    fn the_writer_measures_a_stall_and_detects_a_lost_write() {
        let (directory, network) = (work_directory(), Network::take().unwrap());
        let path = disk(directory.path());
        let server = raw_export(network.nbd(0), &path).unwrap();
        let work =
            Work { flush_interval: 20, read_percent: 30, ..Work::new(vec![network.nbd(0)], "", 0..500, 4) };
        let writer = Writer::start(work).unwrap();
        writer.wait_operations(200, TIMEOUT).unwrap();
        drop(server);
        std::thread::sleep(PAUSE);
        let _server = raw_export(network.nbd(0), &path).unwrap();
        writer.wait_operations(200, TIMEOUT).unwrap();
        let mut report = writer.stop().unwrap();
        assert!(report.stall >= PAUSE, "{:?}", report.stall);
        assert!(report.disconnects == 1 && report.flushes > 0, "{} {}", report.disconnects, report.flushes);
        report.history.check().unwrap();
        let mut client = Client::connect(network.nbd(0), "", TIMEOUT).unwrap();
        report.verify(&mut client, 4).unwrap();
        report.verify_flushed(&mut client, 4).unwrap();

        // `verify` must detect a lost acknowledged write.
        let state = report.pages.values_mut().next().unwrap();
        state.acknowledged += 1;
        state.sent += 1;
        let message = format!("{:#}", report.clone().verify(&mut client, 4).unwrap_err());
        assert!(message.contains(&format!("page {}", report.pages.keys().next().unwrap())), "{message}");
    }

    #[test]
    fn fio_behind_a_bridge_survives_a_restart_of_the_gateway() {
        let (directory, network) = (work_directory(), Network::take().unwrap());
        let path = disk(directory.path());
        let server = raw_export(network.nbd(0), &path).unwrap();
        let bridge = Export::bridge(directory.path(), network.nbd(0), "", TIMEOUT).unwrap();
        let uri = bridge.uri();
        let job = Job { runtime: Some(Duration::from_secs(4)), ..Job::verified(&uri, 0, 64 * MIB, 1) };
        let mut load = Load::start(&job, &directory.path().join("fio.json")).unwrap();
        std::thread::sleep(PAUSE);
        drop(server);
        std::thread::sleep(PAUSE);
        assert!(load.exit_status().unwrap().is_none(), "fio did not wait for its gateway");
        let _server = raw_export(network.nbd(0), &path).unwrap();
        let outcome = load.finish(TIMEOUT).unwrap();
        assert!(outcome.write.bytes > 0 && outcome.read.bytes > 0, "{outcome:?}");
    }

    #[test]
    fn the_switch_cuts_loses_and_delays_packets() {
        let network = Network::switched(2, 1).unwrap();
        let switch = network.switch().unwrap();
        let address = |index| SocketAddr::new(network.address(index), 4000);
        let sockets = [0, 1].map(|index| {
            let bind = || {
                let socket = UdpSocket::bind(address(index))?;
                socket.set_read_timeout(Some(PAUSE))?;
                Ok(socket)
            };
            network.namespace(index).unwrap().enter(bind).unwrap()
        });
        let there = |count| arrivals(&sockets[0], &sockets[1], address(1), count);
        let back = |count| arrivals(&sockets[1], &sockets[0], address(0), count);
        assert_eq!((there(100).0, back(100).0), (100, 100));
        // A cut affects one direction only.
        switch.set(0, 1, Link::CUT);
        assert_eq!((there(100).0, back(100).0), (0, 100));
        switch.set(0, 1, Link::lossy(10));
        // 200 datagrams fit into the receive buffer of a socket.
        let arrived: u32 = (0..4).map(|_| there(200).0).sum();
        assert!((685..=755).contains(&arrived), "{arrived} of 800 arrived");
        assert_eq!(switch.counts().lost, 100 + u64::from(800 - arrived));
        let delay = Duration::from_millis(50);
        switch.set(0, 1, Link::slow(delay));
        let (arrived, took) = there(100);
        assert!(
            arrived == 100 && took >= delay && took < delay * 3,
            "{arrived} arrived, the first after {took:?}"
        );
        // Faults do not affect the harness, and `heal` restores all links.
        switch.set_all(1, Link::CUT);
        let host = UdpSocket::bind("0.0.0.0:0").unwrap();
        assert_eq!(arrivals(&host, &sockets[1], address(1), 10).0, 10);
        assert_eq!((there(10).0, back(10).0), (0, 0));
        switch.heal();
        assert_eq!((there(10).0, back(10).0), (10, 10));
        assert_eq!(switch.counts().overflowed, 0);
    }
}

/// Each client has at most one operation in flight.
/// Counted from sending, each would report a single slow write, even during a long outage.
///
/// Regression: this test expected the server to catch up within 300 ms, and failed on a busy host.
#[test]
fn the_foreground_counts_every_write_that_was_due_during_a_pause() {
    let (directory, network) = (work_directory(), Network::take().unwrap());
    let path = disk(directory.path());
    let server = raw_export(network.nbd(0), &path).unwrap();
    let (gateway, clients, rate) = (network.nbd(0), 4, 400);
    let pages = 16 * MIB / PAGE_SIZE as u64;
    let load = foreground::Load { gateway, export: String::new(), pages, rate, clients, seed: 6 };
    let foreground = Foreground::start(load).unwrap();
    let handle = Handle::open(server.pid()).unwrap();
    handle.signal(libc::SIGSTOP).unwrap();
    handle.wait_stopped(TIMEOUT).unwrap();
    let stopped = foreground.now();
    // The fault is a pause of fixed length, so this test has to sleep.
    std::thread::sleep(3 * PAUSE);
    let resumed = foreground.now();
    handle.signal(libc::SIGCONT).unwrap();
    let writes = foreground.writes(stopped..resumed).unwrap();
    let now = foreground.now();
    // Half of the operations are writes.
    let due = (resumed - stopped).as_secs_f64() * f64::from(rate) / 2.0;
    assert!((writes.len() as f64 - due).abs() < due / 4.0, "{} writes, not {due}", writes.len());
    assert!(writes.iter().all(|write| write.due + write.wait <= now), "{writes:?} at {now:?}");
    // The wait of a client's first write counts from sending, which is later than `due`.
    for client in 0..u64::from(clients) {
        let own = writes.iter().filter(|write| write.page % u64::from(clients) == client);
        let early: Vec<_> = own.skip(1).filter(|write| write.due + write.wait < resumed).collect();
        assert!(early.is_empty(), "{early:?} ended before the server continued at {resumed:?}");
    }
    assert!(foreground::percentile(&writes, 100).unwrap() > 2 * PAUSE);
    assert_eq!(foreground.finish(gateway).unwrap(), 16 * MIB);

    // `finish` must detect a page that does not hold its last write.
    let load = foreground::Load { gateway, export: String::new(), pages, rate, clients, seed: 7 };
    let foreground = Foreground::start(load).unwrap();
    let mut client = Client::connect(gateway, "", TIMEOUT).unwrap();
    client.write(9 * PAGE_SIZE as u64, &Stamp { page: 9, generation: 99, seed: 7 }.to_page()).unwrap();
    let failed = foreground.finish(gateway).unwrap_err().to_string();
    assert!(failed.contains("page 9") && failed.contains("generation 99"), "{failed}");
}

#[test]
fn an_image_is_a_file_system_and_a_changed_byte_is_found() {
    let directory = work_directory();
    let image = Image::make(directory.path(), 256 * MIB, 32 * MIB).unwrap();
    assert!(image.file_count > 10 && image.content_bytes > 64 * MIB, "{image:?}");
    let copy = directory.path().join("copy.raw");
    let [qcow2, raw] = [&image.qcow2, &copy].map(|path| path.display().to_string());
    run("qemu-img", ["convert", "-O", "raw", &qcow2, &raw]).unwrap();
    assert_eq!(image.compare(&copy).unwrap(), 256 * MIB);
    run("e2fsck", ["-fn", &raw]).unwrap();

    let offset = 200 * MIB + 17;
    let file = File::options().write(true).open(&copy).unwrap();
    std::os::unix::fs::FileExt::write_all_at(&file, &[0xa5], offset).unwrap();
    let message = image.compare(&copy).unwrap_err().to_string();
    assert!(message.ends_with(&format!("byte {offset}")), "{message}");
}

/// Sends `count` datagrams. Returns how many arrive and the time until the first one; they must be in order.
fn arrivals(from: &UdpSocket, to: &UdpSocket, address: SocketAddr, count: u32) -> (u32, Duration) {
    let (began, mut first, mut last, mut arrived) = (Instant::now(), Duration::ZERO, None, 0);
    for number in 0..count {
        from.send_to(&number.to_le_bytes(), address).unwrap();
    }
    let mut bytes = [0; 4];
    while to.recv_from(&mut bytes).is_ok() {
        first = if arrived == 0 { began.elapsed() } else { first };
        let number = u32::from_le_bytes(bytes);
        assert!(last.is_none_or(|last| last < number), "{number} arrived after {last:?}");
        (last, arrived) = (Some(number), arrived + 1);
        if arrived == count {
            break;
        }
    }
    (arrived, first)
}

#[test]
fn a_namespace_disappears_with_its_last_user() {
    let network = Network::switched(1, 1).unwrap();
    let address = SocketAddr::new(network.address(0), 4000);
    let mut command = std::process::Command::new("sleep");
    network.namespace(0).unwrap().confine(command.arg("1000"));
    let running = Running::start(&mut command).unwrap();
    let inside = std::fs::read_link(format!("/proc/{}/ns/net", running.pid())).unwrap();
    assert_ne!(
        inside,
        std::fs::read_link("/proc/self/ns/net").unwrap(),
        "the process runs in the harness's namespace"
    );
    drop((running, network));
    // No network device of the harness may still lead to the removed network.
    let routes = std::fs::read_to_string("/proc/net/route").unwrap();
    let std::net::IpAddr::V4(ip) = address.ip() else { unreachable!("networks use IPv4") };
    let network = format!("\t{:08X}\t", u32::from_le_bytes(ip.octets()) & 0x00ff_ffff);
    assert!(!routes.contains(&network), "{network} is in\n{routes}");
}

/// Makes a directory on the disk that holds the build. Some temporary directories do not support direct I/O.
fn work_directory() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}
