//! NVMe over TCP, with the host of the harness. `hosts` has the starts of hosts and their twins, and `linux` the real driver.

#[path = "nvme/hosts.rs"]
mod hosts;
#[path = "nvme/linux.rs"]
pub mod linux;

use std::net::SocketAddr;
use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_protocol::nvme::{DISCOVERY_NQN, DISCOVERY_PORT};
use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::faults::proxy::Proxy;
use xsan_tests::load::nvme::NvmeError;
use xsan_tests::load::nvme::{Controller, Identity, Queue, command, gateway, ranged, status, status_of};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

/// A cluster with the volume `vm`, exported to the host `web`.
fn start(options: NodeOptions) -> (Cluster, Identity, u32) {
    let cluster = Cluster::start_with(3, options).unwrap();
    cluster.create_volume("vm", "12MiB", 3).unwrap();
    let host = Identity::add(&cluster, "web").unwrap();
    let namespace = host.export(&cluster, "vm").unwrap();
    (cluster, host, namespace)
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    until(what, SETTLE_DEADLINE, || {
        Ok(if holds() { Look::Done(()) } else { Look::NotYet("not yet".into()) })
    })
    .unwrap();
}

#[test]
fn random_commands_on_two_shards_match_a_model() {
    let (cluster, host, id) = start(NodeOptions::two_shards());
    let mut controller = Controller::active(gateway(&cluster, 0), &host).unwrap();
    let plain = Identity { has_digests: false, ..host };
    let (mut second, _) = Queue::connect(gateway(&cluster, 0), &plain, 2, controller.id).unwrap();
    let (mut model, mut random) = (vec![0; 12 * MIB], Random::new(1));
    for _ in 0..400 {
        let length = [512, PAGE, 16 * 1024 + 512, 200 * 1024, MIB][random.index(5)];
        let offset = random.index((model.len() - length) / 512) * 512;
        let (range, at) = (&mut model[offset..offset + length], offset as u64);
        let queue = if random.index(2) == 0 { &mut controller.io } else { &mut second };
        match random.index(8) {
            0..3 => {
                random.fill(range);
                queue.write(id, at, range).unwrap();
            }
            3 => queue.call(ranged(8, id, at, length), &[], 0).map(|_| range.fill(0)).unwrap(),
            4 => {
                let freed = [0, length as u32 / 512, offset as u32 / 512, 0].map(u32::to_le_bytes);
                queue.call(command(9, id, &[0, 4]), freed.as_flattened(), 0).map(|_| range.fill(0)).unwrap();
            }
            5 => queue.flush(id).unwrap(),
            _ => assert!(queue.read(id, at, length).unwrap() == range, "{length} bytes at {offset}"),
        }
    }
    assert!(cluster.content(1, "vm", model.len()).unwrap() == model);
    assert_eq!(status_of(second.read(id, model.len() as u64 - 512, 1024)), Some(status::OUT_OF_RANGE));
    for length in [PAGE, MIB] {
        controller.io.damages_data = true;
        assert_eq!(status_of(controller.io.write(id, 0, &vec![9; length])), Some(status::DATA_DAMAGED));
    }
    assert!(second.read(id, 0, MIB).unwrap() == model[..MIB], "damaged data has landed");
}

/// Linux repeats a write on another path 13 ms after the first has closed.
#[test]
fn a_late_write_of_an_earlier_path_never_lands() {
    let (cluster, host, id) = start(NodeOptions::small());
    let (old, new) = ([1; PAGE], [2; PAGE]);
    let proxy = Proxy::start(gateway(&cluster, 0).ip(), gateway(&cluster, 0)).unwrap();
    let mut first = Controller::active(proxy.address, &host).unwrap();
    let mut second = Controller::connect(gateway(&cluster, 1), &host).unwrap();
    assert_eq!(status_of(second.io.write(id, 0, &new)), Some(status::INACCESSIBLE));

    // The network delays the write. The host has closed its path, but no gateway knows that.
    proxy.hold();
    first.io.send(ranged(1, id, 0, PAGE), &old, 0).unwrap();
    drop(first);
    cluster.wait_finding("NVME_ONE_PATH", "web", false).unwrap();
    assert_eq!(status_of(second.io.write(id, 0, &new)), Some(status::INACCESSIBLE));
    assert!(proxy.release() > PAGE);
    second.wait_active().unwrap();
    second.io.write(id, 0, &new).unwrap();
    cluster.wait_finding("NVME_ONE_PATH", "web", true).unwrap();

    // The gateway itself is late, and reads the write after its successor has served a newer one.
    let mut third = Controller::connect(gateway(&cluster, 2), &host).unwrap();
    cluster.wait_finding("NVME_ONE_PATH", "web", false).unwrap();
    let paused = cluster.pause(1, Part::Data).unwrap();
    second.io.send(ranged(1, id, 0, PAGE), &old, 0).unwrap();
    third.wait_active().unwrap();
    third.io.write(id, 0, &new).and_then(|()| third.io.flush(id)).unwrap();
    paused.resume();
    assert_eq!(status_of(second.io.finish(&[])), None);
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    assert!(third.io.read(id, 0, PAGE).unwrap() == new);
}

#[test]
fn a_path_ends_with_its_keep_alives_its_maintenance_and_its_quorum() {
    let (mut cluster, host, id) = start(NodeOptions::small());
    let mut silent = Controller::active(gateway(&cluster, 0), &host).unwrap();
    let [mut second, mut third] =
        [1, 2].map(|index| Controller::connect(gateway(&cluster, index), &host).unwrap());
    silent.admin.call(command(9, 0, &[0x0f, 500]), &[], 0).unwrap();
    assert_eq!(silent.io.read_to_end().unwrap(), b"");
    wait_until("a successor", || second.is_active().unwrap() || third.is_active().unwrap());
    let (index, mut next) = if second.is_active().unwrap() { (1, third) } else { (2, second) };
    cluster.run(&format!("node maintenance {} on", cluster.node(index).name)).unwrap();
    next.wait_active().unwrap();
    next.io.write(id, 0, &[1; PAGE]).unwrap();

    cluster.kill_nodes(&[0, index]).unwrap();
    assert_eq!(status_of(next.io.write(id, 0, &[2; PAGE])), None, "the host must get no error");
    // Its connect waits for longer than this keep-alive, and Linux 6.1 sends none meanwhile.
    let quiet = Identity { keep_alive_ms: 3000, ..host.clone() };
    let mut waiting = Controller::connect(gateway(&cluster, 3 - index), &quiet).unwrap();
    waiting.admin.call(command(9, 0, &[0x0f, 0]), &[], 0).unwrap();
    cluster.wait_finding("NVME_NO_PATH", "web", true).unwrap();
    let size = waiting.admin.call(command(6, id, &[0]), &[], PAGE);
    assert_eq!(status_of(size), Some(status::NOT_READY), "the volume may have grown");
    cluster.start_again(&[0, index]).unwrap();
    // A new leader ends the paths of a node until it has heard from it. A host then connects again.
    if waiting.wait_active().is_err_and(|error| matches!(error.downcast_ref(), Some(NvmeError::Closed(_)))) {
        waiting = Controller::active(gateway(&cluster, 3 - index), &host).unwrap();
    }
    waiting.io.write(id, 0, &[2; PAGE]).and_then(|()| waiting.io.flush(id)).unwrap();
}

/// The node detached the volume after the first path, and that late command ended the second one.
#[test]
fn a_host_that_connects_again_at_once_keeps_its_new_path() {
    let (cluster, host, id) = start(NodeOptions::small());
    let mut random = Random::new(1);
    for round in 0..40 {
        let mut controller = Controller::active(gateway(&cluster, 0), &host).unwrap();
        controller.io.write(id, 0, &[round; PAGE]).and_then(|()| controller.io.flush(id)).unwrap();
        drop(controller);
        // The pauses spread the next connection over the time in which the detach is proposed.
        std::thread::sleep(Duration::from_millis(random.index(8) as u64));
    }
}

/// A node that heard of a new host a moment after `nvme host add` had ended refused its first connection.
#[test]
fn a_node_waits_for_a_host_that_it_does_not_know_yet() {
    let (cluster, host, _) = start(NodeOptions::small());
    let (address, late) =
        (gateway(&cluster, 1), Identity { nqn: "nqn.2026-01.test.xsan:late".to_owned(), ..host });
    let connecting = std::thread::spawn(move || Controller::connect(address, &late).map(drop));
    Identity::add(&cluster, "late").unwrap();
    connecting.join().unwrap().unwrap();
}

#[test]
fn a_volume_without_storage_does_not_stall_the_others_of_its_host() {
    let (mut cluster, host, id) = start(NodeOptions::small());
    cluster.run("policy create all --replica-count 3 --min-replicas 3").unwrap();
    cluster.run("volume create --name stuck --size 32MiB --policy all").unwrap();
    let stuck = host.export(&cluster, "stuck").unwrap();
    let mut controller = Controller::active(gateway(&cluster, 0), &host).unwrap();
    let standby = Controller::connect(gateway(&cluster, 2), &host).unwrap();
    wait_until("the second path", || cluster.run("nvme host list").unwrap().contains("(active), "));
    cluster.kill_node(2).unwrap();
    cluster.wait_finding("NVME_ONE_PATH", "web", true).unwrap();
    drop(standby);
    // It ends once the groups go on without the node.
    controller.io.write(id, 0, &vec![1; MIB]).and_then(|()| controller.io.flush(id)).unwrap();
    let data = vec![2; MIB];
    (0..30).for_each(|index| controller.io.send(ranged(1, stuck, index << 20, MIB), &data, 0).unwrap());
    controller.io.write(id, 0, &data).unwrap();
    assert!(controller.io.read(id, 0, MIB).unwrap() == data);
}

#[test]
fn a_host_sees_only_its_exports_and_they_protect_their_volumes() {
    let (cluster, host, id) = start(NodeOptions::small());
    cluster.run("volume set vm --access shared").unwrap();
    let data = cluster.fill(0, "vm", PAGE, 1).unwrap();
    cluster.run("snapshot create vm@monday").unwrap();
    for change in [
        "volume delete vm --yes",
        "volume rename vm db",
        "snapshot rollback vm@monday --yes",
        "nvme host delete web",
    ] {
        let refused = cluster.cli(&Vec::from_iter(change.split(' '))).unwrap();
        refused.refused_with(&[Code::VolumeAttached], &["web", "nvme unexport"]).unwrap();
    }
    let other = Identity::add(&cluster, "backup").unwrap();
    let mut reader = Controller::active(gateway(&cluster, 1), &other).unwrap();
    assert_eq!(reader.namespaces().unwrap().len(), 0);
    assert_eq!(status_of(reader.io.read(id, 0, PAGE)), Some(status::INVALID_NAMESPACE));
    assert_eq!(reader.admin.call(command(6, id, &[0]), &[], PAGE).unwrap().1, [0; PAGE]);

    reader.admin.call(command(9, 0, &[0x0b, 1 << 8]), &[], 0).unwrap();
    reader.admin.send(command(0x0c, 0, &[]), &[], 0).unwrap();
    let snapshot = other.export(&cluster, "vm@monday").unwrap();
    assert_eq!(reader.admin.finish(&[]).unwrap().0, 0x04_0002, "the event about namespaces");
    assert_eq!(reader.log_page(4, 8).unwrap(), [snapshot, 0].map(u32::to_le_bytes).concat());
    assert!(reader.io.read(snapshot, 0, PAGE).unwrap() == data);
    assert_eq!(status_of(reader.io.write(snapshot, 0, &data)), Some(status::WRITE_PROTECTED));

    let mut writer = Controller::active(gateway(&cluster, 2), &host).unwrap();
    writer.io.write(id, 0, &data).unwrap();
    for line in [
        "nvme unexport vm --host web",
        "nvme unexport vm@monday --host backup",
        "nvme unexport vm --host web",
    ] {
        cluster.run(line).unwrap();
    }
    assert_eq!(status_of(writer.io.write(id, 0, &data)), Some(status::INVALID_NAMESPACE));
    for line in ["snapshot delete vm@monday --yes", "volume delete vm --yes", "nvme host delete web"] {
        cluster.run(line).unwrap();
    }
    assert_eq!(writer.admin.read_to_end().unwrap(), b"");
}

#[test]
fn the_queued_writes_of_a_host_fail_when_it_gets_the_volume_again() {
    let (cluster, host, mut old) = start(NodeOptions::small());
    cluster.run("volume set vm --access shared").unwrap();
    let other = Identity::add(&cluster, "db").unwrap();
    let kept = other.export(&cluster, "vm").unwrap();
    let mut successor = Controller::active(gateway(&cluster, 1), &other).unwrap();
    let mut fenced = Controller::active(gateway(&cluster, 0), &host).unwrap();
    let uuid = |controller: &mut Controller, id| {
        controller.admin.call(command(6, id, &[0]), &[], PAGE).unwrap().1[104..120].to_vec()
    };
    assert_eq!(uuid(&mut fenced, old), uuid(&mut successor, kept));
    for (fence, byte) in [("nvme unexport vm --host web", 2), ("nvme export vm --host web --read-only", 3)] {
        fenced.io.write(old, 0, &[1; PAGE]).unwrap();
        let old_uuid = uuid(&mut fenced, old);
        cluster.run(fence).unwrap();
        successor.io.write(kept, 0, &[byte; PAGE]).unwrap();
        cluster.run("nvme export vm --host web --writable").unwrap();
        let new = host.export(&cluster, "vm").unwrap();
        wait_until("the new namespace", || fenced.namespaces().unwrap() == [new]);
        assert_eq!(status_of(fenced.io.write(old, 0, &[1; PAGE])), Some(status::INVALID_NAMESPACE));
        assert_ne!(uuid(&mut fenced, new), old_uuid);
        assert!(fenced.io.read(new, 0, PAGE).unwrap() == [byte; PAGE]);
        old = new;
    }
}

#[test]
fn the_queued_writes_of_a_host_do_not_reach_another_content() {
    let (cluster, host, old) = start(NodeOptions::small());
    cluster.run("snapshot create vm@monday").unwrap();
    let mut controller = Controller::active(gateway(&cluster, 0), &host).unwrap();
    controller.io.write(old, 0, &[1; PAGE]).unwrap();
    let replaced = cluster.cli(&["nvme", "host", "add", "web", "--nqn", &host.nqn, "--replace"]).unwrap();
    replaced.refused_with(&[Code::InvalidArgument], &["web", "nvme disconnect"]).unwrap();
    cluster.run("nvme unexport vm --host web").unwrap();
    cluster.run("snapshot rollback vm@monday --yes").unwrap();
    let new = host.export(&cluster, "vm").unwrap();
    wait_until("the new namespace", || controller.namespaces().unwrap() == [new]);
    assert_eq!(status_of(controller.io.write(old, 0, &[2; PAGE])), Some(status::INVALID_NAMESPACE));
    assert!(controller.io.read(new, 0, PAGE).unwrap() == [0; PAGE]);

    // Another gateway may have shown the old size meanwhile, so a growth is reported again.
    controller.admin.call(command(9, 0, &[0x0b, 1 << 8]), &[], 0).unwrap();
    cluster.run("volume resize vm --size 16MiB").unwrap();
    wait_until("the growth", || {
        controller.admin.call(command(6, new, &[0]), &[], PAGE).unwrap().1[1] == 0x80
    });
    for _ in 0..2 {
        assert_eq!(controller.admin.call(command(0x0c, 0, &[]), &[], 0).unwrap().0, 0x04_0002);
        controller.log_page(4, 8).unwrap();
    }
}

#[test]
fn strangers_and_garbage_disturb_no_host() {
    let (cluster, host, id) = start(NodeOptions::small());
    let address = gateway(&cluster, 0);
    let mut served = Controller::active(address, &host).unwrap();
    let named = |name: &str| Identity { nqn: format!("nqn.2026-01.test.xsan:{name}"), ..host.clone() };
    cluster
        .run(&format!("nvme host add far --nqn {} --no-secret --network 192.0.2.0/24", named("far").nqn))
        .unwrap();
    cluster.run(&format!("nvme host add secret --nqn {}", named("secret").nqn)).unwrap();
    for stranger in ["far", "unknown"] {
        assert_eq!(
            status_of(Queue::connect(address, &named(stranger), 0, u16::MAX)),
            Some(status::INVALID_HOST)
        );
    }
    let (mut unproved, _) = Queue::connect(address, &named("secret"), 0, u16::MAX).unwrap();
    assert_eq!(
        status_of(unproved.call(command(6, 0, &[1]), &[], PAGE)),
        Some(status::AUTHENTICATION_REQUIRED)
    );
    assert_ne!(status_of(Queue::connect(address, &named("secret"), 1, served.id)), Some(0));
    assert_ne!(status_of(Queue::connect(address, &host, 1, served.id)), Some(0), "the queue exists");

    let (fuzzer, mut random) =
        (Identity { has_digests: false, ..Identity::add(&cluster, "fuzzer").unwrap() }, Random::new(2));
    cluster.create_volume("scratch", "1MiB", 3).unwrap();
    let scratch = fuzzer.export(&cluster, "scratch").unwrap();
    let mut controller = Controller::active(address, &fuzzer).unwrap();
    for _ in 0..3000 {
        let words = [(); 6].map(|()| [0, 1, 2, 7, 0x70, u32::MAX, random.next() as u32][random.index(7)]);
        let opcode = [0, 1, 2, 5, 6, 8, 9, 0x0a, 0x0d, 0x0e, 0x11, 0x15, 0x18, 0xff][random.index(14)];
        let length = [0, 4, 16, 512, PAGE, MIB + 512][random.index(6)];
        let (data, room) = if opcode & 1 == 1 { (vec![0xff; length], 0) } else { (Vec::new(), length) };
        // This feature would set the keep-alive.
        let queue = if random.index(2) == 0 && words[0] as u8 != 0x0f {
            &mut controller.admin
        } else {
            &mut controller.io
        };
        let sent = command(opcode, [scratch, id, 0, u32::MAX][random.index(4)], &words);
        assert!(status_of(queue.call(sent, &data, room)).is_some(), "{sent:x?} has ended the connection");
    }
    for _ in 0..50 {
        let (mut queue, mut garbage) = (Queue::open(address, false).unwrap(), [0; 200]);
        random.fill(&mut garbage);
        garbage[0] = [4, 6, 0, 9][random.index(4)];
        queue.send_raw(&garbage).unwrap();
        assert!(queue.read_to_end().unwrap().first().is_none_or(|kind| *kind == 3));
    }
    assert!(served.io.read(id, 0, MIB).unwrap() == vec![0; MIB]);
    assert_eq!(unproved.read_to_end().unwrap(), b"", "an unfinished handshake has a time limit");

    let finder = Identity { subsystem: DISCOVERY_NQN.to_owned(), ..host.clone() };
    let (mut discovery, _) =
        Queue::connect(SocketAddr::new(address.ip(), DISCOVERY_PORT), &finder, 0, u16::MAX).unwrap();
    discovery.call(command(0x7f, 0, &[0, 0x14, 1]), &[], 0).unwrap();
    let (_, page) = discovery.call(command(2, 0, &[0x70 | 1023 << 16]), &[], PAGE).unwrap();
    let text = String::from_utf8_lossy(&page);
    assert!(
        page[8] == 3 && (0..3).all(|index| text.contains(&format!("{} ", gateway(&cluster, index).ip())))
    );
}

#[test]
fn a_reservation_outlasts_its_path_and_a_preemption_fences_its_holder() {
    let (cluster, first, id) = start(NodeOptions::small());
    cluster.run("volume set vm --access shared").unwrap();
    let second = Identity::add(&cluster, "db").unwrap();
    second.export(&cluster, "vm").unwrap();
    let reserve = |controller: &mut Controller, opcode, action: u32, keys: [u64; 2]| {
        status_of(controller.io.call(
            command(opcode, id, &[action | 1 << 8]),
            keys.map(u64::to_le_bytes).as_flattened(),
            0,
        ))
    };
    let mut holder = Controller::active(gateway(&cluster, 0), &first).unwrap();
    let mut other = Controller::active(gateway(&cluster, 1), &second).unwrap();
    assert_eq!(reserve(&mut holder, 0x11, 0, [1, 0]), Some(status::CONFLICT), "it is not registered");
    assert_eq!([reserve(&mut holder, 0x0d, 0, [0, 1]), reserve(&mut holder, 0x11, 0, [1, 0])], [Some(0); 2]);
    assert_eq!(status_of(other.io.write(id, 0, &[2; PAGE])), Some(status::CONFLICT));
    assert_eq!(status_of(other.io.read(id, 0, PAGE)), Some(0));
    let mut by_nbd = cluster.connect(0, "vm").unwrap();
    assert!(by_nbd.write(0, &[3; PAGE]).is_err() && by_nbd.read(0, &mut [0; PAGE]).is_ok());
    drop((holder, by_nbd));
    let mut holder = Controller::active(gateway(&cluster, 2), &first).unwrap();
    holder.io.write(id, 0, &[1; PAGE]).unwrap();
    assert!(cluster.run("nvme list --host web").unwrap().contains("holds write-exclusive"));

    let paused = cluster.pause(2, Part::Data).unwrap();
    holder.io.send(ranged(1, id, 0, PAGE), &[1; PAGE], 0).unwrap();
    assert_eq!([reserve(&mut other, 0x0d, 0, [0, 2]), reserve(&mut other, 0x11, 1, [2, 1])], [Some(0); 2]);
    other.io.write(id, 0, &[2; PAGE]).unwrap();
    paused.resume();
    assert_ne!(status_of(holder.io.finish(&[])), Some(0));
    assert!(other.io.read(id, 0, PAGE).unwrap() == [2; PAGE]);
    let (_, report) = other.io.call(command(0x0e, id, &[47, 1]), &[], 192).unwrap();
    assert_eq!(
        (report[4], report[5], report[66], report[72]),
        (1, 1, 1, 2),
        "type, registrants, holder and key"
    );
}

#[test]
fn a_full_cluster_and_the_limits_of_a_volume_hold_for_hosts() {
    let (cluster, host, _) = start(NodeOptions { file_size: "128MiB".into(), ..NodeOptions::default() });
    cluster.create_volume("large", "1GiB", 3).unwrap();
    let id = host.export(&cluster, "large").unwrap();
    let (mut controller, data) = (Controller::active(gateway(&cluster, 0), &host).unwrap(), vec![7; MIB]);
    let refusal = (0..1024)
        .map(|index| status_of(controller.io.write(id, index << 20, &data)))
        .find(|status| *status != Some(0));
    assert_eq!(refusal, Some(Some(status::CAPACITY_EXCEEDED)));
    cluster.run("volume qos large --iops-max 20").unwrap();
    wait_until("a read that waits for the limit", || {
        (0..20).for_each(|_| drop(controller.io.read(id, 0, PAGE).unwrap()));
        let nodes = cluster.control().perf_stats().unwrap().nodes;
        let mut counters = nodes.iter().flat_map(|node| &node.volumes).flat_map(|volume| &volume.counters);
        counters.any(|counter| counter.name == "limited_us" && counter.value > 0)
    });
    // These would take 30 s, after which Linux resets the path.
    cluster.run("volume qos large --rate-max 1MiB").unwrap();
    (0..30).for_each(|_| controller.io.send(ranged(2, id, 0, MIB), &[], MIB).unwrap());
    let mut ends = Vec::from_iter((0..30).map(|_| status_of(controller.io.finish(&[]))));
    ends.sort_unstable();
    ends.dedup();
    assert_eq!(ends, [Some(0), Some(status::REPEAT)]);
}
