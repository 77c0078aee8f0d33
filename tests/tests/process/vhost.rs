//! Virtual machines with vhost-user-blk disks. The harness plays QEMU and the guest's driver.

use std::mem::MaybeUninit;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

use blkio::{Blkio, Blkioq, ReqFlags};
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::{NodeOptions, Part, Paused, node_name};
use xsan_tests::guests::vhost::{
    DEPTH, Data, Guest, VIRTIO_BLK_T_DISCARD, VIRTIO_BLK_T_GET_ID, VIRTIO_BLK_T_IN, VIRTIO_BLK_T_OUT,
    VIRTIO_BLK_T_WRITE_ZEROES,
};
use xsan_tests::support::wait::{Look, until};

#[path = "vhost/costs.rs"]
mod costs;
#[path = "vhost/shards.rs"]
mod shards;

const MIB: u64 = 1 << 20;
const SOON: Duration = Duration::from_secs(10);

/// Opens the volume's socket on the first node.
fn socket(cluster: &Cluster, volume: &str) -> PathBuf {
    cluster.cli_json(&["vm", "socket", volume]).unwrap()["path"].as_str().unwrap().into()
}

#[test]
fn a_guest_and_nbd_clients_see_the_same_disk() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("a-disk", "128MiB", 3).unwrap();
    let path = socket(&cluster, "a-disk");
    assert_eq!(socket(&cluster, "a-disk"), path, "the command can be repeated");
    let mut guest = Guest::connect(&path, 2).unwrap();
    assert_eq!(guest.size_bytes().unwrap(), 128 * MIB);
    let (status, id) = guest.request(VIRTIO_BLK_T_GET_ID, 0, Data::Read(20)).unwrap();
    assert_eq!((status, &id[..]), (0, &b"a-disk\0\0\0\0\0\0\0\0\0\0\0\0\0\0"[..]));

    // The second write covers the border of two blocks, and parts of pages at both ends.
    guest.write(0, &[1; 4096]).unwrap();
    guest.write(4 * MIB - 1536, &[2; 100 * 512]).unwrap();
    guest.flush().unwrap();
    let mut nbd = cluster.connect(1, "a-disk").unwrap();
    let mut bytes = vec![0; 102 * 512];
    nbd.read(4 * MIB - 2048, &mut bytes).unwrap();
    assert!(
        bytes[..512] == [0; 512] && bytes[512..101 * 512] == [2; 100 * 512] && bytes[101 * 512..] == [0; 512]
    );
    nbd.write(MIB, &[3; 65536]).unwrap();
    assert!(guest.read(MIB, 65536).unwrap() == [3; 65536]);
    assert!(guest.read(4 * MIB - 2048, 102 * 512).unwrap() == bytes);

    guest.zero(VIRTIO_BLK_T_WRITE_ZEROES, MIB, 4096, 0).unwrap();
    guest.zero(VIRTIO_BLK_T_WRITE_ZEROES, MIB + 4096, 4096, 1).unwrap();
    guest.zero(VIRTIO_BLK_T_DISCARD, MIB + 8192, 57344, 0).unwrap();
    assert!(guest.read(MIB, 65536).unwrap() == [0; 65536]);

    for round in 0..8u64 {
        for queue in 0..2 {
            for slot in 0..DEPTH as u64 {
                let sector = (8 * MIB + (round * 64 + queue as u64 * 32 + slot) * 4096) / 512;
                guest.submit(queue, VIRTIO_BLK_T_OUT, sector, Data::Write(&[slot as u8 + 1; 4096])).unwrap();
            }
        }
        for queue in 0..2 {
            (0..DEPTH).for_each(|_| assert_eq!(guest.next_answer(queue).unwrap().1, 0));
        }
    }
    let mut bytes = vec![0; 8 * 64 * 4096];
    nbd.read(8 * MIB, &mut bytes).unwrap();
    assert!(bytes.chunks(4096).enumerate().all(|(page, bytes)| bytes == [(page % 32) as u8 + 1; 4096]));
}

/// Returns a guest that waits for `DEPTH` writes, each `step` bytes behind the one before.
/// They are not answered while the other nodes are paused.
fn unanswered(cluster: &Cluster, step: u64) -> (Guest, [Paused; 2]) {
    let mut guest = Guest::connect(&socket(cluster, "vm"), 1).unwrap();
    guest.write(0, &[9; 4096]).unwrap();
    let paused = [1, 2].map(|node| cluster.pause(node, Part::Data).unwrap());
    for slot in 0..DEPTH as u64 {
        let data = Data::Write(&[slot as u8 + 1; 4096]);
        guest.submit(0, VIRTIO_BLK_T_OUT, slot * step / 512, data).unwrap();
    }
    std::thread::sleep(Duration::from_millis(200));
    (guest, paused)
}

/// Without the list of requests in flight, the guest would wait for their answers for ever.
#[test]
fn a_killed_data_process_is_a_pause_for_the_guest() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "128MiB", 3).unwrap();
    let (mut guest, paused) = unanswered(&cluster, 4096);
    cluster.kill_data(0).unwrap();
    paused.into_iter().for_each(|paused| paused.resume());
    guest.reconnect().unwrap();
    for _ in 0..DEPTH {
        assert_eq!(guest.next_answer(0).unwrap().1, 0);
    }
    let written = guest.read(0, DEPTH * 4096).unwrap();
    assert!(written.chunks(4096).enumerate().all(|(slot, bytes)| bytes == [slot as u8 + 1; 4096]));
    guest.write(0, &[7; 4096]).unwrap();
    let mut bytes = [0; 4096];
    cluster.connect(1, "vm").unwrap().read(0, &mut bytes).unwrap();
    assert_eq!(bytes, [7; 4096]);

    // A process may die between an answer and its signal. The next one did not signal, so the guest hung.
    cluster.kill_data(0).unwrap();
    guest.take_signal(0);
    guest.reconnect().unwrap();
    let look = || Ok(if guest.take_signal(0) { Look::Done(()) } else { Look::NotYet("none".to_owned()) });
    until("a signal", Duration::from_secs(30), look).unwrap();
}

/// The old connection answered requests that the new one repeated, and both wrote to the same ring.
#[test]
fn requests_in_flight_are_answered_once_after_a_new_connection() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "128MiB", 3).unwrap();
    // Each request has a block of its own, so the first node is the primary of some.
    let (mut guest, paused) = unanswered(&cluster, 4 * MIB);
    guest.reconnect().unwrap();
    paused.into_iter().for_each(|paused| paused.resume());
    let mut answered: Vec<usize> = (0..DEPTH).map(|_| guest.next_answer(0).unwrap().0).collect();
    answered.sort_unstable();
    assert_eq!(answered, (0..DEPTH).collect::<Vec<_>>());
    for slot in 0..DEPTH as u64 {
        assert!(guest.read(slot * 4 * MIB, 4096).unwrap() == [slot as u8 + 1; 4096]);
    }
}

/// The device closed such a connection. So a guest that was paused during a restart lost its disk for good.
#[test]
fn a_front_end_continues_without_a_negotiation() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    guest.write(0, &[7; 4096]).unwrap();
    guest.reconnect_silently().unwrap();
    assert!(guest.read(0, 4096).unwrap() == [7; 4096]);
}

/// Regression: the guest got I/O errors, and its file systems became read-only.
#[test]
fn writes_wait_for_space_also_through_a_migration() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("t-vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "t-vm"), 1).unwrap();
    (0..64).for_each(|unit| guest.write(unit << 16, &[1; 1 << 16]).unwrap());
    guest.flush().unwrap();
    cluster.run("quota set t- --used 1MiB --yes").unwrap();
    until("a full tenant", xsan_tests::cluster::SETTLE_DEADLINE, || {
        let is_full = cluster.run("volume info t-vm")?.contains("full");
        Ok(if is_full { Look::Done(()) } else { Look::NotYet("it has space".to_owned()) })
    })
    .unwrap();
    let has_failed = || cluster.node(0).log_text().unwrap().contains("first failed request");
    // The gateway learns of the full quota a moment later.
    let (mut offset, mut write) = (8 * MIB, None);
    while write.is_none() {
        offset += MIB;
        let used = guest.used_index(0).unwrap();
        let slot = guest.submit(0, VIRTIO_BLK_T_OUT, offset / 512, Data::Write(&[2; 4096])).unwrap();
        wait_for("an answer or a refusal", || has_failed() || guest.used_index(0).unwrap() != used);
        if has_failed() {
            write = Some(slot);
        } else {
            assert_eq!(guest.next_answer(0).unwrap(), (slot, 0));
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    assert!(guest.read(0, 4096).unwrap() == [1; 4096], "reads go on");
    guest.stop(0).unwrap();
    guest.migrate().unwrap();
    cluster.run("quota delete t-").unwrap();
    assert_eq!(guest.next_answer(0).unwrap(), (write.unwrap(), 0));
    assert!(guest.read(offset, 4096).unwrap() == [2; 4096]);
}

#[test]
fn a_guest_gets_the_new_size_of_its_disk() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    assert_eq!(guest.size_bytes().unwrap(), 64 * MIB);
    let behind_end = 64 * MIB / 512;
    assert_eq!(guest.request(VIRTIO_BLK_T_IN, behind_end, Data::Read(512)).unwrap().0, 1);
    cluster.cli(&["volume", "resize", "vm", "--size", "96MiB"]).unwrap().succeeded().unwrap();
    guest.wait_config_change(SOON).unwrap();
    assert_eq!(guest.size_bytes().unwrap(), 96 * MIB);
    guest.write(64 * MIB, &[1; 512]).unwrap();
}

#[test]
fn sockets_follow_their_volumes() {
    let mut cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    cluster.control().take_snapshot("vm@first").unwrap();
    let path = socket(&cluster, "vm");
    // A new socket has no name that another cluster gives to its first volume. One of 0.5.0 keeps that name.
    let bare = path.with_file_name("1.sock");
    assert!(!bare.exists());
    cluster.stop_node(0).unwrap();
    std::fs::rename(&path, &bare).unwrap();
    cluster.restart(0).unwrap();
    cluster.wait_healthy(xsan_tests::cluster::SETTLE_DEADLINE).unwrap();
    assert_eq!(socket(&cluster, "vm"), path);
    assert!(Guest::connect(&bare, 1).unwrap().read(0, 4096).unwrap() == [0; 4096]);
    let mut guest = Guest::connect(&path, 1).unwrap();
    let close = || cluster.cli(&["vm", "socket", "vm", "--close"]).unwrap();
    close().refused_with(&[Code::VhostSocketInUse], &["vm"]).unwrap();
    assert_eq!(guest.stop(0).unwrap(), 0);
    drop(guest);
    close().succeeded().unwrap();
    assert!(!path.exists() && !bare.exists());
    close().succeeded().unwrap();
    cluster.cli(&["vm", "socket", "none"]).unwrap().refused_with(&[Code::VolumeNotFound], &["none"]).unwrap();

    let mut snapshot = Guest::connect(&socket(&cluster, "vm@first"), 1).unwrap();
    assert!(snapshot.read(0, 4096).unwrap() == [0; 4096]);
    assert_eq!(snapshot.request(VIRTIO_BLK_T_OUT, 0, Data::Write(&[1; 512])).unwrap().0, 1);
    drop(snapshot);

    let path = socket(&cluster, "vm");
    until("the snapshot is closed", SOON, || {
        let answer = cluster.cli(&["snapshot", "delete", "vm@first", "--yes"])?;
        Ok(answer.succeeded().map_or_else(|error| Look::NotYet(error.to_string()), |_| Look::Done(())))
    })
    .unwrap();
    cluster.cli(&["volume", "delete", "vm", "--yes"]).unwrap().succeeded().unwrap();
    let directory = path.parent().unwrap();
    until("no socket of a deleted volume", SOON, || {
        let count = directory.read_dir()?.count();
        Ok(if count == 0 { Look::Done(()) } else { Look::NotYet(format!("{count} sockets")) })
    })
    .unwrap();
}

/// A guest controls its ring and its memory, and QEMU is a process that may be taken over by its guest.
#[test]
fn rubbish_in_a_ring_hurts_only_its_guest() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("bad", "64MiB", 1).unwrap();
    cluster.create_volume("good", "64MiB", 1).unwrap();
    let pid = cluster.node(0).child("xsan-data").unwrap().pid;
    let mut good = Guest::connect(&socket(&cluster, "good"), 1).unwrap();
    let path = socket(&cluster, "bad");

    let mut bad = Guest::connect(&path, 1).unwrap();
    assert_eq!(bad.request(99, 0, Data::Read(512)).unwrap().0, 2, "an unknown type of request");
    assert_eq!(bad.request(VIRTIO_BLK_T_OUT, 0, Data::Write(&[1; 100])).unwrap().0, 1, "a part of a sector");
    assert_eq!(bad.request(VIRTIO_BLK_T_IN, u64::MAX / 512, Data::Read(512)).unwrap().0, 1);
    let address_outside = (u64::MAX - 100, 4096);
    for (place, next) in [(address_outside, 121), ((0, u32::MAX), 120), ((0, 4096), 9999)] {
        bad.describe(0, 120, place, 1, next).unwrap();
        bad.offer(0, 120, 1).unwrap();
        bad.next_answer(0).unwrap();
    }
    bad.write(0, &[1; 4096]).unwrap();
    bad.offer(0, 9999, 1).unwrap();
    good.write(0, &[1; 4096]).unwrap();

    let mut bad = Guest::connect(&path, 1).unwrap();
    bad.offer(0, 0, 30_000).unwrap();
    good.write(0, &[2; 4096]).unwrap();

    // The file behind the guest's memory is cut while the device uses it.
    let mut bad = Guest::connect(&path, 1).unwrap();
    bad.write(0, &[1; 4096]).unwrap();
    let kick = bad.kick(0).unwrap();
    bad.memory_file.set_len(0).unwrap();
    kick.write(1).unwrap();
    good.write(0, &[3; 4096]).unwrap();
    assert!(good.read(0, 4096).unwrap() == [3; 4096]);
    drop(bad);
    assert_eq!(cluster.node(0).child("xsan-data").unwrap().pid, pid, "the data process has died");
    cluster.connect(0, "bad").unwrap().read(0, &mut [0; 4096]).unwrap();
}

fn wait_for(what: &str, is_done: impl Fn() -> bool) {
    until(what, SOON, || Ok(if is_done() { Look::Done(()) } else { Look::NotYet("not yet".to_owned()) }))
        .unwrap();
}

/// Returns a guest with one unanswered write, and the slot of that write. A later request has overtaken it.
fn overtaken(cluster: &Cluster) -> (Guest, usize, [Paused; 2]) {
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    let mut guest = Guest::connect(&socket(cluster, "vm"), 1).unwrap();
    guest.write(0, &[9; 4096]).unwrap();
    let paused = [1, 2].map(|node| cluster.pause(node, Part::Data).unwrap());
    let write = guest.submit(0, VIRTIO_BLK_T_OUT, 0, Data::Write(&[1; 4096])).unwrap();
    assert_eq!(guest.request(VIRTIO_BLK_T_GET_ID, 0, Data::Read(20)).unwrap().0, 0);
    (guest, write, paused)
}

fn expect_only_the_write(guest: &mut Guest, write: usize) {
    assert_eq!(guest.next_answer(0).unwrap(), (write, 0));
    assert!(guest.read(0, 4096).unwrap() == [1; 4096]);
    assert_eq!((guest.stop(0).unwrap(), guest.used_index(0).unwrap()), (4, 4));
}

/// QEMU continues at the index of the used ring. So the destination lost the write, and repeated the later request.
#[test]
fn a_guest_migrates_after_its_data_process_died() {
    let cluster = Cluster::start_small(3).unwrap();
    let (mut guest, write, paused) = overtaken(&cluster);
    cluster.kill_data(0).unwrap();
    paused.into_iter().for_each(|paused| paused.resume());
    guest.migrate().unwrap();
    expect_only_the_write(&mut guest, write);
}

/// The stop counted recovered requests as taken, although they still waited for the volume.
#[test]
fn a_guest_migrates_before_its_recovered_requests_begin() {
    let cluster = Cluster::start_small(3).unwrap();
    let (mut guest, write, paused) = overtaken(&cluster);
    let control = cluster.pause(0, Part::Control).unwrap();
    guest.reconnect().unwrap();
    assert_eq!(guest.stop(0).unwrap(), 2);
    control.resume();
    paused.into_iter().for_each(|paused| paused.resume());
    guest.migrate().unwrap();
    expect_only_the_write(&mut guest, write);
}

/// The stop blocked QEMU for the I/O timeout, and then closed the connection.
#[test]
fn a_guest_is_saved_while_storage_is_away() {
    let mut cluster = Cluster::start_small(3).unwrap();
    // A home would have all blocks on the guest's node.
    cluster.run("policy set default --locality any").unwrap();
    cluster.create_volume("vm", "256MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let is_remote =
        |block: &u64| cluster.control().locate("vm", *block).unwrap().replicas[0].node_name == node_name(2);
    let offset = (0..64).find(is_remote).unwrap() * 4 * MIB;
    guest.write(offset, &[9; 4096]).unwrap();
    cluster.stop_node(2).unwrap();
    let write = guest.submit(0, VIRTIO_BLK_T_OUT, offset / 512, Data::Write(&[1; 4096])).unwrap();
    assert_eq!(guest.request(VIRTIO_BLK_T_GET_ID, 0, Data::Read(20)).unwrap().0, 0);
    assert_eq!(guest.stop(0).unwrap(), 2);
    guest.start().unwrap();
    assert_eq!(guest.stop(0).unwrap(), 2);
    cluster.start_again(&[2]).unwrap();
    guest.migrate().unwrap();
    assert_eq!(guest.next_answer(0).unwrap(), (write, 0));
    assert!(guest.read(offset, 4096).unwrap() == [1; 4096]);
}

/// QEMU ignores a new size while the disk is stopped, and does not read it on a new connection.
#[test]
fn a_resize_reaches_a_guest_that_was_stopped_or_disconnected() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    for (size_mib, continues) in
        [(96, Guest::start as fn(&mut Guest) -> _), (128, Guest::reconnect), (160, Guest::migrate)]
    {
        guest.write(0, &[1; 512]).unwrap();
        guest.stop(0).unwrap();
        let size = format!("{size_mib}MiB");
        cluster.cli(&["volume", "resize", "vm", "--size", &size]).unwrap().succeeded().unwrap();
        wait_for("the new size", || {
            cluster.connect(0, "vm").unwrap().read(size_mib * MIB - 512, &mut [0; 512]).is_ok()
        });
        while guest.wait_config_change(Duration::from_millis(1)).is_ok() {}
        continues(&mut guest).unwrap();
        guest.wait_config_change(SOON).unwrap();
        assert_eq!(guest.size_bytes().unwrap(), size_mib * MIB);
    }
}

/// UEFI firmware reads a whole initrd with one request, and got an I/O error above 32 MiB.
#[test]
fn a_request_may_be_longer_than_all_buffers_of_its_connection() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let pages: Vec<[u8; 4096]> = (0..40 * 256).map(|page| [(page % 251) as u8; 4096]).collect();
    let bytes = pages.as_flattened();
    guest.write(512, bytes).unwrap();
    assert!(guest.read(1024, bytes.len() - 512).unwrap() == bytes[512..]);
}

#[test]
fn the_memory_of_a_guest_is_in_no_core_dump() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let pid = cluster.node(0).child("xsan-data").unwrap().pid;
    let maps = std::fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let file = format!("/dev/shm/#{} ", guest.memory_file.metadata().unwrap().ino());
    let flags =
        maps.lines().skip_while(|line| !line.contains(&file)).find(|line| line.starts_with("VmFlags"));
    assert!(flags.unwrap().contains(" dd"), "{flags:?}");
}

/// Both serial numbers were the first 20 bytes of the name, so the guest had one link for two disks.
#[test]
fn disks_with_long_names_have_different_serial_numbers() {
    let cluster = Cluster::start_small(1).unwrap();
    let [first, second] = ["database-server-disk-1", "database-server-disk-2"].map(|name| {
        cluster.create_volume(name, "64MiB", 1).unwrap();
        let mut guest = Guest::connect(&socket(&cluster, name), 1).unwrap();
        guest.request(VIRTIO_BLK_T_GET_ID, 0, Data::Read(20)).unwrap().1
    });
    assert!(first != second && first.starts_with(b"xsan-"), "{first:?}, {second:?}");
}

/// Such a driver takes an answered write for durable, but the write stayed in the device's cache.
#[test]
fn a_driver_without_flush_gets_write_through() {
    const WRITES: u64 = 50;
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "64MiB", 1).unwrap();
    let mut guest = Guest::connect(&socket(&cluster, "vm"), 1).unwrap();
    let flushes = |guest: &mut Guest| {
        let before = cluster.control().counter("device_flushes").unwrap();
        (0..WRITES).for_each(|page| guest.write(page * 4096, &[1; 4096]).unwrap());
        cluster.control().counter("device_flushes").unwrap() - before
    };
    cluster.write_until_cached(|| guest.write(0, &[1; 4096]).unwrap()).unwrap();
    assert!(flushes(&mut guest) < WRITES);
    guest.refuse_flush().unwrap();
    assert!(flushes(&mut guest) >= WRITES);
}

/// The control plane takes both for one owner, so both wrote.
#[test]
fn two_guests_of_one_socket_never_have_an_exclusive_volume_together() {
    const WAITS: &str = "another virtual machine on this socket";
    let cluster = Cluster::start_small(1).unwrap();
    let create =
        ["volume", "create", "vm", "--size", "64MiB", "--replica-count", "1", "--access", "exclusive"];
    cluster.cli(&create).unwrap().succeeded().unwrap();
    let path = socket(&cluster, "vm");
    let mut first = Guest::connect(&path, 1).unwrap();
    first.write(0, &[1; 512]).unwrap();
    first.reconnect().unwrap();
    first.write(0, &[2; 512]).unwrap();
    let lines = || cluster.node(0).log_text().unwrap().matches(WAITS).count();
    let before = lines();
    let mut second = Guest::connect(&path, 1).unwrap();
    let write = second.submit(0, VIRTIO_BLK_T_OUT, 0, Data::Write(&[3; 512])).unwrap();
    wait_for("a line in the log", || lines() > before);
    assert!(first.read(0, 512).unwrap() == [2; 512] && second.used_index(0).unwrap() == 0);
    // The source of a migration stays connected.
    first.stop(0).unwrap();
    assert_eq!(second.next_answer(0).unwrap(), (write, 0));
    assert_eq!(lines(), before + 1);
}

/// libblkio could not connect, because it adds its memory region by region, also while its queue runs.
#[test]
fn a_client_of_libblkio_adds_and_removes_memory() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("a-disk", "128MiB", 3).unwrap();
    let mut nbd = cluster.connect(0, "a-disk").unwrap();
    nbd.write(0, &[7; 4096]).unwrap();
    let mut device = Blkio::new("virtio-blk-vhost-user").unwrap();
    device.set_str("path", socket(&cluster, "a-disk").to_str().unwrap()).unwrap();
    device.connect().unwrap();
    let mut queue = device.start().unwrap().queues.pop().unwrap();
    let finish = |queue: &mut Blkioq| {
        let mut completions = [MaybeUninit::uninit()];
        assert_eq!(queue.do_io(&mut completions, 1, Some(&mut { SOON }), None).unwrap(), 1);
        // SAFETY: `do_io` has written this completion.
        assert_eq!(unsafe { completions[0].assume_init_ref() }.ret, 0);
    };
    // More regions than fit at once. Each one copies a page to the next place.
    for offset in (0..40).map(|page| page * 4096) {
        let region = device.alloc_mem_region(4096).unwrap();
        device.map_mem_region(&region).unwrap();
        queue.read(offset, region.addr as *mut u8, 4096, 0, ReqFlags::empty());
        finish(&mut queue);
        queue.write(offset + 4096, region.addr as *const u8, 4096, 0, ReqFlags::empty());
        finish(&mut queue);
        device.unmap_mem_region(&region);
    }
    let mut page = [0; 4096];
    nbd.read(40 * 4096, &mut page).unwrap();
    assert_eq!(page, [7; 4096]);
}
