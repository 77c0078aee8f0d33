//! The NVMe driver of Linux goes on through every fault of every gateway. `nvme::linux` has the short form.

use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::faults::proxy::Proxy;
use xsan_tests::guests::ext4::DEVICE;
use xsan_tests::guests::host::Host;
use xsan_tests::load::nvme::{Controller, Identity, gateway};

use crate::nvme::linux::{NQN, active_node, grow, start};

const STALL_SECONDS_MAX: f64 = 10.0;

#[test]
fn ext4_and_fio_outlast_kills_pauses_a_restart_and_growth() {
    let (mut cluster, mut guest, connect) = start();
    guest.run(&connect).unwrap();
    guest.begin_load().unwrap();
    for fault in [Part::Data, Part::All]
        .into_iter()
        .flat_map(|part| [(part, false), (part, true)])
        .flat_map(|fault| [fault; 3])
    {
        let index = active_node(&cluster);
        match fault {
            (Part::Data, false) => drop(cluster.kill_data(index).unwrap()),
            (_, false) => cluster.kill_node(index).unwrap(),
            (part, true) => {
                let paused = cluster.pause(index, part).unwrap();
                guest.wait_for_writes().unwrap();
                paused.resume();
            }
        }
        guest.wait_for_writes().unwrap();
        if !cluster.node(index).is_running() {
            cluster.start_again(&[index]).unwrap();
        }
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    cluster.kill_all().and_then(|()| cluster.start_again(&[0, 1, 2])).unwrap();
    guest.wait_for_writes().unwrap();
    grow(&cluster, &mut guest);
    let longest = guest.end_load().unwrap();
    println!("the longest stall: {longest:.1} s");
    assert!(longest <= STALL_SECONDS_MAX, "{longest} s");
}

#[test]
fn writes_that_a_proxy_delays_across_a_failover_cause_no_wrong_byte() {
    let (cluster, mut guest, connect) = start();
    let subsystem =
        cluster.cli_json(&["nvme", "host", "show", "web"]).unwrap()["subsystem"].as_str().unwrap().to_owned();
    let options = connect.rsplit_once(" -q ").unwrap().1;
    let proxies =
        [0, 1, 2].map(|index| Proxy::start([127, 0, 0, 1].into(), gateway(&cluster, index)).unwrap());
    for proxy in &proxies {
        guest
            .run(&format!(
                "nvme connect -t tcp -a 10.0.2.2 -s {} -n {subsystem} -q {options}",
                proxy.address.port()
            ))
            .unwrap();
    }
    guest.begin_load().unwrap();
    for _ in 0..3 {
        let proxy = &proxies[active_node(&cluster)];
        proxy.hold();
        // fio overwrites its whole file in the meantime.
        (0..10).for_each(|_| guest.wait_for_writes().unwrap());
        assert!(proxy.release() > 0);
        guest.wait_for_writes().unwrap();
    }
    let longest = guest.end_load().unwrap();
    println!("the longest stall: {longest:.1} s");
    assert!(longest <= STALL_SECONDS_MAX, "{longest} s");
}

#[test]
fn a_mapped_volume_outlasts_the_removal_of_its_node() {
    let (mut cluster, mut guest, _) = start();
    guest.run("xsan-cli volume map vm --host web").unwrap();
    guest.begin_load().unwrap();
    let index = active_node(&cluster);
    cluster.add_nodes(1).unwrap();
    cluster.run(&format!("node remove {} --yes --wait", cluster.node(index).name)).unwrap();
    guest.wait_for_writes().unwrap();
    cluster.wait_finding("NVME_PATH_LEFT", "web", true).unwrap();
    guest.wait("xsan-cli volume map vm --host web && [ \"$(cat /sys/class/nvme/*/state | xargs)\" = 'live live live' ]").unwrap();
    cluster.wait_finding("NVME_PATH_LEFT", "web", false).unwrap();
    guest.end_load().unwrap();
}

/// Regression: it exited with 0, and each later access to the device hung.
#[test]
fn unmap_fails_while_a_dead_path_keeps_the_device() {
    let (mut cluster, mut guest, _) = start();
    cluster.create_volume("other", "4MiB", 3).unwrap();
    let map = "xsan-cli --json volume map other --host web";
    guest.run(&format!("xsan-cli volume map vm --host web && {map} | grep 'changed.*true' && {map} | grep 'changed.*false'")).unwrap();
    // A standby lists a new namespace a second later. A path that dies before keeps no device.
    guest.wait("[ $(cat /sys/class/nvme/*/nvme*/uuid | wc -l) = 6 ]").unwrap();
    // The guest asks the first node.
    let dead = if active_node(&cluster) == 1 { 2 } else { 1 };
    cluster.kill_node(dead).unwrap();
    guest.wait("grep connecting /sys/class/nvme/*/state").unwrap();
    let unmap = "xsan-cli volume unmap other --host web";
    for _ in 0..2 {
        let refusal = guest.try_run(unmap).unwrap().1;
        assert!(refusal.contains("stays, and its requests wait"), "{refusal}");
    }
    guest.run("echo 1 > $(dirname $(grep -l connecting /sys/class/nvme/*/state))/delete_controller").unwrap();
    guest.run(&format!("{unmap} | grep 'was not mapped'")).unwrap();
}

/// A cluster with the volume `vm` of two replicas, and a guest that it does not know.
fn start_unknown(image: &str, parameters: &str) -> (Cluster, Host) {
    let mut cluster = Cluster::prepare_switched(4, NodeOptions::small(), 1).unwrap();
    cluster.add_nodes(3).unwrap();
    cluster.create_volume("vm", "64MiB", 2).unwrap();
    let guest = Host::start_with(&cluster, image, parameters).unwrap();
    (cluster, guest)
}

/// A standby that had outlasted the loss took the read of `blkid` for a boot.
fn only_a_new_device_can_flush_after_a_loss(image: &str) {
    let (mut cluster, mut guest) = start_unknown(image, "");
    // Linux 6.1 cannot authenticate, and does not know its address behind QEMU's NAT.
    let nqn = Identity::add(&cluster, "web").unwrap().nqn;
    guest.run(&format!("mkdir -p /etc/nvme; echo {nqn} > /etc/nvme/hostnqn")).unwrap();
    let map = "xsan-cli volume map vm --host web";
    let write = format!(
        "for n in $(seq 0 15); do dd if=/dev/urandom of={DEVICE} bs=4k count=1 seek=$((n * 1024 + 1)) oflag=direct; done"
    );
    guest.run(map).unwrap();
    for count in [2, 3] {
        let active = active_node(&cluster);
        let lost = Vec::from_iter((active..active + count).map(|index| index % 3));
        guest.run(&write).unwrap();
        cluster.kill_nodes(&lost).unwrap();
        lost.iter().for_each(|index| cluster.node_mut(*index).start_after_boot().unwrap());
        guest
            .run(&format!("dd if={DEVICE} of=/dev/null bs=4k count=1 iflag=direct && ! sync {DEVICE}"))
            .unwrap();
        cluster.wait_finding("WRITES_LOST", "vm", true).unwrap();
        guest.run(&format!("nvme disconnect-all && {map}")).unwrap();
        // The path changes before the first write.
        cluster.kill_data(active_node(&cluster)).unwrap();
        guest.run(&format!("{write} && sync {DEVICE}")).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
}

#[test]
fn after_a_power_failure_of_all_replicas_only_a_new_device_can_flush() {
    only_a_new_device_can_flush_after_a_loss("host");
}

#[test]
fn the_usual_kernel_flushes_only_a_new_device_too() {
    only_a_new_device_can_flush_after_a_loss("usual");
}

#[test]
fn a_host_without_multipath_has_one_device_that_outlasts_its_reconnects() {
    let (cluster, mut guest) = start_unknown("host", "NVME_CORE=multipath=N");
    assert!(guest.try_run("xsan-cli volume map vm").unwrap().1.contains("nvme_core.multipath=Y"));
    let added = cluster.cli_json(&["nvme", "host", "add", "web", "--nqn", NQN]).unwrap();
    cluster.run("nvme export vm --host web").unwrap();
    guest.run(&format!("{} -I {}", added["command"].as_str().unwrap(), &NQN[32..])).unwrap();
    guest.begin_load().unwrap();
    assert_eq!(guest.run("ls -d /sys/block/nvme* | wc -l").unwrap(), "1");
    for _ in 0..3 {
        let active = cluster.cli_json(&["nvme", "host", "show", "web"]).unwrap()["active"].clone();
        cluster
            .kill_data(cluster.nodes().iter().position(|node| active == node.name.as_str()).unwrap())
            .unwrap();
        guest.wait_for_writes().unwrap();
    }
    guest.end_load().unwrap();

    // The cluster knows the second path from before. Its refusal came within the authentication, and hung the kernel.
    let (command, subsystem) = (added["command"].as_str().unwrap(), added["subsystem"].as_str().unwrap());
    let (options, id) = (command.rsplit_once(" -q ").unwrap().1, &NQN[32..]);
    for index in 0..3 {
        guest.run("nvme disconnect-all").unwrap();
        let address = gateway(&cluster, index).ip();
        guest.wait(&format!("nvme connect -t tcp -a {address} -n {subsystem} -I {id} -q {options}")).unwrap();
        guest.run(&format!("{command} -I {id}")).unwrap();
        guest.wait("[ \"$(cat /sys/class/nvme/*/state)\" = live ]").unwrap();
    }
}

#[test]
fn the_commands_of_a_twin_leave_the_volumes_of_its_original_alone() {
    let (cluster, mut guest) = start_unknown("host", "");
    let original = Identity::add(&cluster, "guest").unwrap();
    let id = original.export(&cluster, "vm").unwrap();
    let mut connected = Controller::active(gateway(&cluster, 0), &original).unwrap();
    guest.run(&format!("mkdir -p /etc/nvme; echo {} > /etc/nvme/hostnqn", original.nqn)).unwrap();
    for command in ["map vm", "unmap vm --force"] {
        let refusal = guest.try_run(&format!("xsan-cli volume {command}")).unwrap().1;
        assert!(refusal.contains("another machine at"), "{refusal}");
    }
    connected.io.write(id, 0, &[1; 512]).unwrap();
    drop(connected);
    let refusal = guest.try_run("hostname twin; xsan-cli volume unmap vm").unwrap().1;
    assert!(refusal.contains("under the name guest"), "{refusal}");
}
