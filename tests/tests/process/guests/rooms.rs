//! Two rooms and a witness lose each of their parts in turn. These guests never boot.

use xsan_tests::cluster::RESYNC_DEADLINE;
use xsan_tests::faults::switch::Link;

use crate::protection::Lab;
use crate::rooms::{A, B, WITNESS, goes_on, heal, start, verify, writer};

#[test]
fn writes_outlive_the_witness_and_each_room() {
    let mut cluster = start();
    let writers = [0, 2].map(|node| writer(&cluster, node, 1));
    for (lost, staying) in [(&[WITNESS][..], &writers[..]), (&A, &writers[1..]), (&B, &writers[..1])] {
        staying.iter().for_each(|writer| writer.reset_stall());
        lost.iter().for_each(|node| cluster.set_links(*node, Link::CUT));
        cluster.wait_finding("NODE_DOWN", &cluster.node(lost[0]).name, true).unwrap();
        staying.iter().for_each(goes_on);
        println!("without the nodes {lost:?}: a stall of {:.1?}", staying[0].stall());
        heal(&mut cluster);
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }
    let [near, far] = writers;
    verify(&cluster, far, 1, 1);

    // The operator gives a room up, and keeps the data in the other one.
    cluster.kill_nodes(&B).unwrap();
    cluster.give_up(&B).unwrap();
    cluster.run("policy set metro --per-domain 1 --failure-domain node --replica-count 2").unwrap();
    cluster.wait_finding("ROOM_MISSING", "", false).unwrap();
    verify(&cluster, near, 1, 1);
}

#[test]
fn the_guests_of_one_room_restart_in_the_other() {
    let [a, b] = ["--devices /dev/sdb --failure-domain a", "--devices /dev/sdb --failure-domain b"];
    let mut lab = Lab::start_with(&[a, a, b, b, "--devices /dev/sdb --failure-domain witness"]).unwrap();
    lab.run(1, "xsan-cli policy create metro --replica-count 4 --per-domain 2").unwrap();
    lab.run(1, "xsan-cli volume set parent --policy metro; xsan-cli cluster set link-trust-delay 2s")
        .unwrap();
    for (guest, host) in [("one", 1), ("two", 3)] {
        lab.define(guest, "/usr/bin/virt-install --memory 64 --vcpus 1", &[]).unwrap();
        lab.run(1, &format!("virsh start {guest}; xsan-cli vm protect {guest}; virsh destroy {guest}"))
            .unwrap();
        lab.wait_for(1, &format!("xsan-cli vm start {guest} --on host-{host} && echo started"), "started")
            .unwrap();
    }
    lab.run(1, "xsan-cli health --wait").unwrap();

    // Frames for the other room go to an address that no host has.
    let set_link = |lab: &Lab, action: &str| {
        for (host, others) in [(1, "3 4"), (2, "3 4"), (3, "1 2"), (4, "1 2")] {
            lab.run(
                host,
                &format!("for n in {others}; do ip neighbour {action} dev eth0 to 192.168.1.1$n; done"),
            )
            .unwrap();
        }
    };
    let pids = [(1, "one"), (3, "two")]
        .map(|(host, guest)| lab.run(host, &format!("cat /run/libvirt/qemu/{guest}.pid")).unwrap());
    set_link(&lab, "replace lladdr 02:00:00:00:00:ff nud permanent");
    lab.wait_for(5, "xsan-cli health", "it is set aside, and its nodes").unwrap();
    let is_a_aside = lab.run(5, "xsan-cli health | grep ROOM_MISSING").unwrap().contains("room a");
    let ((moved, old), (kept, host, pid), staying) = match is_a_aside {
        true => (("one", 1), ("two", 3, &pids[1]), [3, 4]),
        false => (("two", 3), ("one", 1, &pids[0]), [1, 2]),
    };
    assert!(staying.contains(&lab.wait_elsewhere(5, moved, old).unwrap()));
    assert!(["T", ""].contains(&lab.qemu_state(old, moved).unwrap().as_str()));
    assert_eq!(&lab.run(host, &format!("cat /run/libvirt/qemu/{kept}.pid")).unwrap(), pid);
    assert_ne!(lab.qemu_state(host, kept).unwrap(), "T");
    set_link(&lab, "delete");
    lab.wait_for_qemu(old, moved, "").unwrap();
    lab.run(5, "xsan-cli health --wait").unwrap();

    // The room that has both guests now loses its power.
    let hosts = ["one", "two"].map(|guest| lab.wait_elsewhere(5, guest, 0).unwrap());
    staying.into_iter().try_for_each(|host| lab.switch_off(host)).unwrap();
    for (guest, old) in ["one", "two"].into_iter().zip(hosts) {
        assert!(![staying[0], staying[1], 5].contains(&lab.wait_elsewhere(5, guest, old).unwrap()));
    }
}
