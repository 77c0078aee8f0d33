//! Clients that stop in the middle of a transfer, next to others that share their shard's buffers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use xsan_dataplane::disk::buffers::{Area, CHUNK_BYTES, Claim};
use xsan_dataplane::gateway::nbd::Options;
use xsan_dataplane::gateway::nbd::wire::{Request, command};
use xsan_formats::ids::VolumeId;

use crate::raw::{Raw, pattern};
use crate::server::{Server, eventually};

const MIB: usize = 1024 * 1024;
/// A pool with 24 buffers of the largest size.
const POOL_BYTES: usize = 32 * CHUNK_BYTES;

fn server(stall_timeout: Duration) -> Server {
    Server::with(Options { stall_timeout, ..Options::default() }, POOL_BYTES)
}

/// Begins a write of 1 MiB at offset 0, and sends `sent` bytes of its payload.
fn begin_write(raw: &mut Raw, sent: usize) {
    let header = Request { flags: 0, command: command::WRITE, cookie: 99, offset: 0, length: MIB as u32 };
    raw.send(&[&header.encode(), &pattern(7, MIB)[..sent]].concat());
}

/// Twelve clients sent the header of a large write and no payload.
/// No other client of the shard could write more than 128 KiB at once, for ever.
#[test]
fn clients_that_send_no_payload_are_disconnected() {
    let server = server(Duration::from_millis(600));
    let mut idle = Raw::open(&server, "disk");
    let mut stalled: Vec<Raw> = (0..12).map(|_| Raw::open(&server, "disk")).collect();
    stalled.iter_mut().enumerate().for_each(|(index, raw)| begin_write(raw, index * 1000));
    let mut good = Raw::open(&server, "disk");
    assert_eq!(good.write(0, &pattern(1, MIB)), 0);
    stalled.iter_mut().for_each(Raw::assert_closed);
    // A client without an unfinished payload may be silent for any time.
    eventually("the stalled clients are disconnected", || server.counters.connections() == 2);
    assert_eq!(idle.write(0, &pattern(2, MIB)), 0);
    idle.disconnect();
    good.disconnect();
    server.assert_quiet();
}

mod timed {
    use super::*;

    /// Clients that sent a few bytes at a time could hold buffers for minutes.
    #[test]
    fn clients_that_trickle_are_disconnected_while_others_wait() {
        let timeout = Duration::from_millis(800);
        // The spare memory has one large slot, which the thirteenth client takes.
        let options = Options { stall_timeout: timeout, spare_bytes: 2 * MIB, ..Options::default() };
        let server = Server::with(options, POOL_BYTES);
        let mut slow: Vec<Raw> = (0..13).map(|_| Raw::open(&server, "disk")).collect();
        slow.iter_mut().for_each(|raw| begin_write(raw, 0));
        let mut good = Raw::open(&server, "disk");
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // This exceeds the minimum rate by far, but the whole payload takes four seconds.
                for part in pattern(7, MIB).chunks(MIB / 40) {
                    if done.load(Ordering::Relaxed) {
                        return;
                    }
                    slow.iter_mut().for_each(|raw| raw.try_send(part));
                    std::thread::sleep(Duration::from_millis(100));
                }
            });
            let started = Instant::now();
            assert_eq!(good.write(0, &pattern(1, MIB)), 0);
            let waited = started.elapsed();
            done.store(true, Ordering::Relaxed);
            assert!(waited < 3 * timeout, "{waited:?}");
        });
        good.disconnect();
    }

    #[test]
    fn a_slow_payload_is_received_completely() {
        let server = server(Duration::from_millis(400));
        let mut slow = Raw::open(&server, "disk");
        begin_write(&mut slow, 0);
        // The whole payload takes longer than the limit, but each pause is shorter.
        for part in pattern(7, MIB).chunks(MIB / 16) {
            std::thread::sleep(Duration::from_millis(50));
            slow.send(part);
        }
        assert_eq!(slow.simple(), (99, 0));
        slow.disconnect();
        server.assert_quiet();
    }
}

/// One client requested 64 reads of 256 KiB and read no replies. It held every large buffer of the shard.
///
/// Requests of other clients failed before it was disconnected.
#[test]
fn unread_replies_of_one_client_leave_buffers_for_the_others() {
    // The long timeout keeps the server from disconnecting a client in this test.
    let server = server(Duration::from_secs(3600));
    let mut good = Raw::open(&server, "disk");
    assert_eq!(good.write(0, &pattern(1, MIB)), 0);
    let mut greedy = Raw::open_structured(&server, "disk");
    // These requests are enough to fill the socket's buffers too.
    for _ in 0..256 {
        greedy.request(command::READ, 0, 0, 256 * 1024, &[]);
    }
    eventually("replies wait for the client", || server.pool.used_bytes() > MIB);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(1) {
        assert_eq!(good.write(0, &pattern(1, MIB)), 0);
        assert!(good.read(0, MIB as u32).is_ok());
    }
    assert!(
        server.pool.used_bytes() <= server.pool.room_for(Some(Claim::Client), Area::Large),
        "{:?}",
        server.pool
    );
    drop(greedy);
    good.disconnect();
    server.assert_quiet();
}

/// Three clients that read no replies stopped the large requests of all others, until they were dropped.
#[test]
fn large_requests_pass_clients_that_have_stopped() {
    let server = server(Duration::from_secs(3600));
    let (mut good, data) = (Raw::open(&server, "disk"), pattern(1, 2 * MIB));
    assert_eq!(good.write(0, &data), 0);
    let mut readers: Vec<Raw> = (0..8).map(|_| Raw::open(&server, "disk")).collect();
    for _ in 0..16 {
        readers.iter_mut().for_each(|raw| _ = raw.request(command::READ, 0, 0, 2 * MIB as u32, &[]));
    }
    let mut writers: Vec<Raw> = (0..16).map(|_| Raw::open(&server, "disk")).collect();
    writers.iter_mut().for_each(|raw| begin_write(raw, 1000));
    let room = server.pool.room_for(Some(Claim::Client), Area::Large);
    eventually("the stopped clients hold all slots", || server.pool.used_bytes() >= room);
    for round in 0..8 {
        let data = pattern(round, 2 * MIB);
        assert_eq!(good.write(4 * MIB as u64 + 512, &data), 0);
        assert!(good.read(4 * MIB as u64 + 512, 2 * MIB as u32) == Ok(data));
    }
    // The stopped clients have lost nothing.
    for _ in 0..16 {
        for raw in &mut readers {
            assert!(raw.simple().1 == 0 && raw.take(2 * MIB) == data);
        }
    }
    for raw in &mut writers {
        raw.send(&pattern(7, MIB)[1000..]);
        assert_eq!(raw.simple(), (99, 0));
    }
    readers.into_iter().chain(writers).chain([good]).for_each(Raw::disconnect);
    server.assert_quiet();
}

/// Opens a connection with a write that waits for its volume.
fn stuck_write(server: &Server) -> Raw {
    let requests = server.counters.requests.load(Ordering::Relaxed);
    let mut raw = Raw::open(server, "stuck-disk");
    raw.request(command::WRITE, 0, 0, 4096, &pattern(1, 4096));
    eventually("the write has begun", || server.counters.requests.load(Ordering::Relaxed) > requests);
    raw
}

/// Requests of a killed client were retried, and could overwrite the data of the restarted client.
#[test]
fn requests_of_a_killed_client_are_cancelled() {
    let server = Server::start();
    let killed = stuck_write(&server);
    drop(killed);
    server.assert_quiet();
    let half_closed = stuck_write(&server);
    half_closed.half_close();
    server.assert_quiet();
    let mut broken = stuck_write(&server);
    broken.send(&[0xff; 28]);
    broken.assert_closed();
    server.assert_quiet();
    assert_eq!(server.volumes[3].carried_out.load(Ordering::Relaxed), 0);
}

/// Old requests of a client could overwrite the data that it wrote after a reconnect.
///
/// If its requests filled the gateway's budget, the gateway did not notice the closed connection.
#[test]
fn a_sweep_ends_the_sessions_of_closed_connections() {
    let options = Options { operations_in_flight_max: 1, ..Options::default() };
    let server = Server::with(options, 256 << 20);
    let (volume, shared) = (VolumeId(5), &server.volumes[4]);
    let mut gone = Raw::open(&server, "sent-disk");
    for _ in 0..4 {
        gone.request(command::WRITE, 0, 0, 4096, &pattern(1, 4096));
    }
    eventually("the first write has begun", || server.counters.requests.load(Ordering::Relaxed) > 0);
    let swept = server.sweep(volume);
    swept.recv_timeout(Duration::from_secs(5)).expect("the sweep has no session to wait for");
    drop(gone);
    std::thread::sleep(Duration::from_millis(50));
    let swept = server.sweep(volume);
    swept.recv_timeout(Duration::from_millis(200)).expect_err("a write is still in flight");
    shared.released.store(true, Ordering::Relaxed);
    swept.recv_timeout(Duration::from_secs(5)).expect("the write has ended");
    assert_eq!(shared.carried_out.load(Ordering::Relaxed), 1, "the other writes were not started");
    server.assert_quiet();
}

#[test]
fn requests_of_a_client_that_disconnects_are_finished() {
    let server = Server::start();
    let mut raw = stuck_write(&server);
    raw.request(command::DISCONNECT, 0, 0, 0, &[]);
    std::thread::sleep(Duration::from_millis(100));
    server.volumes[3].released.store(true, Ordering::Relaxed);
    assert_eq!(raw.simple(), (1, 0));
    raw.assert_closed();
    server.assert_quiet();
    assert_eq!(server.volumes[3].carried_out.load(Ordering::Relaxed), 1);
}
