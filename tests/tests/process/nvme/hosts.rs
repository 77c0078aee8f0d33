//! Hosts as machines: their starts, their twins, their preferred nodes, and kernels without multipath.

use std::time::{Duration, Instant};

use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::load::nvme::{Controller, Identity, NvmeError, Queue, gateway, status, status_of};

use super::{PAGE, start, wait_until};

/// Waits until the cluster lists this many controllers.
fn wait_for_paths(cluster: &Cluster, count: usize) {
    wait_until(&format!("{count} paths"), || {
        let host = cluster.cli_json(&["nvme", "host", "show", "web"]).unwrap();
        usize::from(host["active"].is_string()) + host["standby"].as_array().unwrap().len() == count
    });
}

fn refusal(cluster: &Cluster, index: usize, host: &Identity) -> Option<u16> {
    match Controller::connect(gateway(cluster, index), host).err()?.downcast_ref()? {
        NvmeError::Status(status) => Some(*status),
        NvmeError::Closed(_) => None,
    }
}

fn lose_power(cluster: &mut Cluster, nodes: &[usize]) {
    cluster.kill_nodes(nodes).unwrap();
    nodes.iter().for_each(|index| cluster.node_mut(*index).start_after_boot().unwrap());
}

/// Like `blkid -p DEVICE; sync DEVICE`.
fn probe_and_flush(controller: &mut Controller, id: u32) -> Option<u16> {
    status_of(controller.io.read(id, 0, PAGE).and_then(|_| controller.io.flush(id)))
}

/// A standby that had outlasted the loss took a read of page 0 for a boot, and its flush succeeded.
#[test]
fn a_standby_that_outlasts_a_power_failure_of_both_replicas_gets_no_flush() {
    let (mut cluster, host, _) = start(NodeOptions::small());
    cluster.create_volume("two", "64MiB", 2).unwrap();
    let id = host.export(&cluster, "two").unwrap();
    let mut active = Controller::active(gateway(&cluster, 0), &host).unwrap();
    let mut standby = Controller::connect(gateway(&cluster, 2), &host).unwrap();
    wait_for_paths(&cluster, 2);
    (0..16).for_each(|block| active.io.write(id, block << 22, &[1; PAGE]).unwrap());
    lose_power(&mut cluster, &[0, 1]);
    // A new leader ends the paths of a node until it has heard from it.
    if standby.wait_active().is_err() {
        standby = Controller::active(gateway(&cluster, 2), &Identity { reconnects: true, ..host }).unwrap();
    }
    assert_eq!(probe_and_flush(&mut standby, id), Some(status::WRITE_FAULT));
    cluster.wait_finding("WRITES_LOST", "two", true).unwrap();
}

/// The first controller of a boot waits at a node without a lease, while the host writes through another one.
#[test]
fn a_start_that_is_reported_after_a_loss_gets_no_flush() {
    let (mut cluster, host, id) = start(NodeOptions::small());
    let further = Identity { reconnects: true, ..host.clone() };
    drop(Controller::active(gateway(&cluster, 0), &host).unwrap());
    wait_for_paths(&cluster, 0);
    let paused = cluster.pause(0, Part::Control).unwrap();
    let mut late = Controller::connect(gateway(&cluster, 0), &host).unwrap();
    let mut active = Controller::active(gateway(&cluster, 1), &further).unwrap();
    (0..3).for_each(|block| active.io.write(id, block << 22, &[1; PAGE]).unwrap());
    lose_power(&mut cluster, &[1, 2]);
    wait_until("the end of the other path", || {
        let shown = cluster.cli_at(1, &["nvme", "host", "show", "web"]);
        shown.is_ok_and(|shown| shown.stdout.contains("not connected"))
    });
    paused.resume();
    if late.wait_active().is_err() {
        late = Controller::active(gateway(&cluster, 0), &further).unwrap();
    }
    assert_eq!(probe_and_flush(&mut late, id), Some(status::WRITE_FAULT));
}

#[test]
fn only_a_host_that_has_started_again_can_flush_after_a_power_failure_of_all_nodes() {
    let (mut cluster, host, id) = start(NodeOptions::small());
    let old = Identity { reconnects: true, ..host.clone() };
    // SPDK asks for no effects, and has another identifier in each process.
    for restarted in [host.clone(), Identity { is_spdk: true, process: 1, ..old.clone() }] {
        let mut before = Controller::active(gateway(&cluster, 0), &host).unwrap();
        before.io.write(id, PAGE as u64, &[1; PAGE]).unwrap();
        lose_power(&mut cluster, &[0, 1, 2]);
        cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
        // The operator adds a path to a further node, before the others have reconnected.
        let mut added = Controller::active(gateway(&cluster, 1), &host).unwrap();
        cluster.wait_finding("WRITES_LOST", "volume vm: NVMe host web", true).unwrap();
        assert_eq!(probe_and_flush(&mut added, id), Some(status::WRITE_FAULT));
        let mut continued = Controller::connect(gateway(&cluster, 0), &old).unwrap();
        wait_for_paths(&cluster, 2);
        let mut renewed = Controller::connect(gateway(&cluster, 1), &host).unwrap();
        wait_for_paths(&cluster, 3);
        drop(added);
        continued.wait_active().unwrap();
        (0..2).for_each(|_| assert_eq!(probe_and_flush(&mut continued, id), Some(status::WRITE_FAULT)));
        drop(continued);
        renewed.wait_active().unwrap();
        assert_eq!(probe_and_flush(&mut renewed, id), Some(status::WRITE_FAULT));
        cluster.wait_finding("WRITES_LOST", "vm", true).unwrap();
        drop(renewed);
        wait_for_paths(&cluster, 0);
        // In Linux 6.1, a discovery can change the identifier of all controllers.
        let mut renamed =
            Controller::active(gateway(&cluster, 0), &Identity { process: 2, ..old.clone() }).unwrap();
        assert_eq!(probe_and_flush(&mut renamed, id), Some(status::WRITE_FAULT));
        drop(renamed);
        wait_for_paths(&cluster, 0);

        // The path changes before the first write of the new device.
        let mut first = Controller::active(gateway(&cluster, 0), &restarted).unwrap();
        if !restarted.is_spdk {
            first.io.read(id, 0, PAGE).unwrap();
        }
        wait_until("the end of the mark", || {
            let mut volumes = cluster.control().map().unwrap().volumes.into_iter();
            volumes.all(|volume| volume.nvme.is_some_and(|namespace| namespace.exports[0].lost_in == 0))
        });
        let mut second = Controller::connect(gateway(&cluster, 2), &restarted).unwrap();
        wait_for_paths(&cluster, 2);
        drop(first);
        second.wait_active().unwrap();
        second.io.write(id, 0, &[2; PAGE]).and_then(|()| second.io.flush(id)).unwrap();
        cluster.wait_finding("WRITES_LOST", "vm", false).unwrap();
        drop(second);
        wait_for_paths(&cluster, 0);
    }
}

/// After a reset of the first machine's paths, the second one wrote its exclusive volume.
#[test]
fn a_machine_with_the_nqn_of_another_never_serves_beside_it() {
    let (cluster, host, id) = start(NodeOptions::small());
    let at = |last: u8, reconnects| Identity {
        address: Some([127, 0, 0, last].into()),
        reconnects,
        ..host.clone()
    };
    let first = Controller::active(gateway(&cluster, 0), &at(11, false)).unwrap();
    for index in 0..2 {
        assert_eq!(refusal(&cluster, index, &at(12, false)), Some(status::INVALID_HOST));
    }
    cluster.wait_finding("NVME_TWINS", "web", true).unwrap();
    assert!(cluster.node(1).log_text().unwrap().contains("host web: another machine has its NQN"));

    drop(first);
    wait_for_paths(&cluster, 0);
    assert_eq!(refusal(&cluster, 1, &at(12, false)), Some(status::INVALID_HOST), "the first may return");
    // It goes on at another address.
    let mut moved = Controller::active(gateway(&cluster, 2), &at(13, true)).unwrap();
    moved.io.write(id, 0, &[1; PAGE]).unwrap();

    // A further twin connects while the first machine is cut off, whose queued writes must then stay out.
    drop(moved);
    wait_for_paths(&cluster, 0);
    drop(Controller::active(gateway(&cluster, 1), &at(14, false)).unwrap());
    wait_for_paths(&cluster, 0);
    assert_eq!(refusal(&cluster, 2, &at(13, true)), Some(status::INVALID_HOST));

    let networks = "--network 127.0.0.15,127.0.0.16";
    cluster.run(&format!("nvme host add web --nqn {} --replace --no-secret {networks}", host.nqn)).unwrap();
    wait_until("both cards of one machine", || {
        let both = [15, 16].map(|last| Controller::connect(gateway(&cluster, 0), &at(last, false)));
        both.iter().all(Result::is_ok) && cluster.run("nvme host list").unwrap().contains("(active), ")
    });
}

/// After a rolling restart, all hosts used the first node for good.
#[test]
fn a_host_returns_to_its_first_node_and_health_names_its_path_to_a_removed_one() {
    let cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "4MiB", 2).unwrap();
    let host = Identity::add(&cluster, "web").unwrap();
    let id = host.export(&cluster, "vm").unwrap();
    let mut first = Controller::active(gateway(&cluster, 1), &host).unwrap();
    let mut second = Controller::connect(gateway(&cluster, 2), &host).unwrap();
    wait_for_paths(&cluster, 2);
    first.io.write(id, 0, &[1; PAGE]).unwrap();
    cluster.kill_data(1).unwrap();
    second.wait_active().unwrap();
    second.io.write(id, 0, &[2; PAGE]).unwrap();
    let mut returned =
        Controller::connect(gateway(&cluster, 1), &Identity { reconnects: true, ..host }).unwrap();
    returned.wait_active().unwrap();
    assert_eq!(second.io.read_to_end().unwrap(), b"");
    returned.io.flush(id).unwrap();
    assert!(returned.io.read(id, 0, PAGE).unwrap() == [2; PAGE]);

    cluster.run(&format!("node remove {} --yes --wait", cluster.node(2).name)).unwrap();
    cluster.wait_finding("NVME_PATH_LEFT", "web", true).unwrap();
    let portal = gateway(&cluster, 2).ip().to_string();
    let unexported = cluster.cli(&["nvme", "unexport", "vm", "--host", "web"]).unwrap();
    assert!(unexported.stderr.contains(&portal), "{}", unexported.stderr);
    assert!(cluster.run("nvme host forget-paths web").unwrap().contains(&portal));
    cluster.wait_finding("NVME_PATH_LEFT", "web", false).unwrap();
}

#[test]
fn a_host_gets_no_path_and_no_namespace_that_it_cannot_use_yet() {
    let (cluster, host, id) = start(NodeOptions::small());
    for reconnects in [false, true, true] {
        let single = Identity { lacks_multipath: true, reconnects, ..host.clone() };
        let mut only = Controller::connect(gateway(&cluster, 0), &single).unwrap();
        only.io.write(id, 0, &[1; PAGE]).unwrap();
        assert_eq!(only.namespaces().unwrap(), [id]);
        assert_eq!(refusal(&cluster, 1, &single), Some(status::BUSY));
        drop(only);
        wait_for_paths(&cluster, 0);
    }

    // The host has moved to another node. A return to the first one would leave its device without a path.
    let single = Identity { lacks_multipath: true, ..host.clone() };
    let moved = Controller::active(gateway(&cluster, 1), &single).unwrap();
    assert_eq!(refusal(&cluster, 0, &Identity { reconnects: true, ..single }), Some(status::BUSY));
    wait_until("its refusal at once", || cluster.node(0).log_text().unwrap().contains("a path already"));
    drop(moved);
    wait_for_paths(&cluster, 0);

    // os-brick takes the UUID on any path for a device, which needs an active path.
    let mut first = Controller::connect(gateway(&cluster, 0), &host).unwrap();
    assert!(first.is_active().unwrap());
    let spdk = Identity { is_spdk: true, reconnects: true, ..host.clone() };
    let mut standby = Controller::connect(gateway(&cluster, 1), &spdk).unwrap();
    assert_eq!(standby.namespaces().unwrap(), [id]);
    cluster.create_volume("more", "1MiB", 3).unwrap();
    let before = Instant::now();
    let both = [id, host.export(&cluster, "more").unwrap()];
    wait_until("the namespace at the standby", || standby.namespaces().unwrap() == both);
    assert!(before.elapsed() >= Duration::from_secs(1) && first.namespaces().unwrap() == both);

    // A kernel without authentication closes the connection after its connect.
    let nqn = "nqn.2026-01.test.xsan:secret".to_owned();
    cluster.run(&format!("nvme host add secret --nqn {nqn}")).unwrap();
    drop(Queue::connect(gateway(&cluster, 0), &Identity { nqn, ..host }, 0, u16::MAX).unwrap());
    wait_until("the line in the log", || {
        cluster.node(0).log_text().unwrap().contains("host secret is not authenticated: it has not proved")
    });
}
