//! A guest starts at the second site after the first one has died, and returns.

use std::fs;

use xsan_protocol::error::Code;
use xsan_tests::cluster::RESYNC_DEADLINE;
use xsan_tests::guests::hypervisor::Hypervisor;
use xsan_tests::guests::libvirt::Guest;

use crate::mirrors::{in_the_end, start};

const DISK: &str = "xsan-pool/web.img";
const DISK_BYTES: usize = 128 << 20;

fn add_file(guest: &mut Guest, name: &str, mib: u32) {
    let write = format!("dd if=/dev/urandom of={name} bs=1M count={mib} && md5sum {name} >> sums");
    guest.run(&format!("(cd /data && {write}) && sync")).unwrap();
}

/// Mounts the disk, which replays the journal of ext4, and returns the names of the files whose sums are right.
fn mount(guest: &mut Guest) -> String {
    guest.run("mkdir -p /data && mount /dev/vdb /data").unwrap();
    guest.run("(cd /data && md5sum -c sums > /dev/null && cut -c 35- sums | xargs)").unwrap()
}

#[test]
fn a_guest_with_ext4_starts_at_the_other_site_and_returns() {
    let mut sites = start([1, 1]);
    let [a, b] = sites.clusters.each_ref().map(|cluster| Hypervisor::start(cluster).unwrap());
    a.libvirt.virsh(&["vol-create-as", "xsan-pool", "system.img", "16M"]).unwrap();
    a.libvirt.virsh(&["vol-create-as", "xsan-pool", "web.img", "128M"]).unwrap();
    a.libvirt.define("web", "vol=xsan-pool/system.img").unwrap();
    a.attach_file("web", "web.img", "raw", "vdb").unwrap();
    let mut guest = a.libvirt.boot("web").unwrap();
    guest.run("/bin/mke2fs -q -t ext4 /dev/vdb && mkdir /data && mount /dev/vdb /data").unwrap();
    add_file(&mut guest, "first", 24);
    sites.clusters[0].run("mirror create web --guest web --to site-b --every 1h").unwrap();
    sites.sync(0, "web").unwrap();
    add_file(&mut guest, "second", 4);
    let common = sites.sync(0, "web").unwrap();
    add_file(&mut guest, "lost", 4);
    let refused = sites.clusters[1].cli(&["mirror", "promote", "web"]).unwrap();
    refused.refused_with(&[Code::VolumeAttached], &["web"]).unwrap();
    a.libvirt.qemu("web").unwrap().kill().unwrap();
    sites.clusters[0].kill_all().unwrap();

    let [first, second] = &sites.clusters;
    second.run("mirror promote web --force --yes").unwrap();
    // Both sites of the test share one host, so the consoles of their guests need different paths.
    let [old, new] = [first, second].map(|cluster| cluster.directory().display().to_string());
    let definition = second.directory().join("web.xml");
    fs::write(&definition, second.run("mirror guest web web").unwrap().replace(&old, &new)).unwrap();
    b.libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
    b.libvirt.virsh(&["define", definition.to_str().unwrap()]).unwrap();
    let mut guest = b.libvirt.boot("web").unwrap();
    assert_eq!(mount(&mut guest), "first second");
    add_file(&mut guest, "third", 8);

    sites.clusters[0].restart(0).unwrap();
    let first = &sites.clusters[0];
    first.wait_healthy(RESYNC_DEADLINE).unwrap();
    first.wait_finding("MIRROR_DIVERGED", "web", true).unwrap();
    assert!(a.libvirt.boot("web").is_err(), "the guest runs at both sites");
    let before = sites.cable_bytes();
    in_the_end(first, "mirror rejoin web");
    sites.sync(1, "web").unwrap();
    guest.run("umount /data").unwrap();
    b.libvirt.virsh(&["destroy", "web"]).unwrap();
    in_the_end(first, "mirror promote web");
    let sent = sites.cable_bytes() - before;

    let status = first.cli_json(&["mirror", "status", "web"]).unwrap();
    let last = status["points"].as_array().unwrap().iter().rfind(|point| point["state"] == "last").unwrap();
    let [old, new] = [&common, last].map(|point| {
        first.content(0, &format!("{DISK}@{}", point["name"].as_str().unwrap()), DISK_BYTES).unwrap()
    });
    let changed =
        4096 * old.chunks(4096).zip(new.chunks(4096)).filter(|(old, new)| old != new).count() as u64;
    println!("the way back: {sent} bytes on the cable for {changed} changed bytes");
    assert!(2 * sent <= 3 * changed);
    a.libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
    assert_eq!(mount(&mut a.libvirt.boot("web").unwrap()), "first second third");
}
