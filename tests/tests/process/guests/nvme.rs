//! The NVMe driver of Linux goes on through every fault of every gateway. `nvme::linux` has the short form.

use xsan_tests::cluster::RESYNC_DEADLINE;
use xsan_tests::cluster::node::Part;
use xsan_tests::faults::proxy::Proxy;
use xsan_tests::load::nvme::gateway;

use crate::nvme::linux::{DEVICE, active_node, begin_load, end_load, grow, start, wait_for_writes};

const STALL_SECONDS_MAX: f64 = 10.0;

#[test]
fn ext4_and_fio_outlast_kills_pauses_a_restart_and_growth() {
    let (mut cluster, mut guest, connect) = start();
    guest.run(&format!("{connect} -g -G")).unwrap();
    begin_load(&mut guest);
    // The oldest other path follows, so each fault meets all three gateways.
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
                wait_for_writes(&mut guest);
                paused.resume();
            }
        }
        wait_for_writes(&mut guest);
        if !cluster.node(index).is_running() {
            cluster.start_again(&[index]).unwrap();
        }
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    cluster.kill_all().and_then(|()| cluster.start_again(&[0, 1, 2])).unwrap();
    wait_for_writes(&mut guest);
    grow(&cluster, &mut guest);
    let longest = end_load(&mut guest);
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
    begin_load(&mut guest);
    for _ in 0..3 {
        let proxy = &proxies[active_node(&cluster)];
        proxy.hold();
        // fio overwrites its whole file in the meantime.
        (0..10).for_each(|_| wait_for_writes(&mut guest));
        assert!(proxy.release() > 0);
        wait_for_writes(&mut guest);
    }
    let longest = end_load(&mut guest);
    println!("the longest stall: {longest:.1} s");
    assert!(longest <= STALL_SECONDS_MAX, "{longest} s");
}

#[test]
fn a_mapped_volume_outlasts_the_removal_of_its_node() {
    let (mut cluster, mut guest, _) = start();
    guest.run("xsan-cli volume map vm --host web").unwrap();
    begin_load(&mut guest);
    let index = active_node(&cluster);
    cluster.add_nodes(1).unwrap();
    cluster.run(&format!("node remove {} --yes --wait", cluster.node(index).name)).unwrap();
    wait_for_writes(&mut guest);
    guest.wait("xsan-cli volume map vm --host web && [ \"$(cat /sys/class/nvme/*/state | xargs)\" = 'live live live' ]").unwrap();
    end_load(&mut guest);
}

#[test]
fn after_a_power_failure_of_all_nodes_only_a_new_device_can_flush() {
    let (mut cluster, mut guest, _) = start();
    guest.run("xsan-cli volume map vm --host web").unwrap();
    let write = format!("dd if=/dev/urandom of={DEVICE} bs=4k count=1 seek=1 oflag=direct");
    guest.run(&write).unwrap();
    cluster.kill_all().unwrap();
    (0..3).for_each(|index| cluster.node_mut(index).start_after_boot().unwrap());
    // Like udev, this reads the start of the old device.
    guest.run(&format!("dd if={DEVICE} of=/dev/null bs=4k count=1 iflag=direct && ! sync {DEVICE}")).unwrap();
    cluster.wait_finding("WRITES_LOST", "vm", true).unwrap();
    guest.run("nvme disconnect-all && xsan-cli volume map vm --host web").unwrap();
    guest.run(&format!("{write} && sync {DEVICE}")).unwrap();
    cluster.wait_finding("WRITES_LOST", "vm", false).unwrap();
}
