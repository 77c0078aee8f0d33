//! Disks of every format, and guests that boot from them.

use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::guests::hypervisor::{Bus, Hypervisor};
use xsan_tests::guests::libvirt::Guest;
use xsan_tests::support::process::{Handle, children};

use super::{assert_rounds_continue, ok, start_rounds, wait_for_size};

const DISKS: [&str; 4] = ["vda", "vdb", "vdc", "vdd"];
const UEFI: &str = "hd,loader=/usr/share/OVMF/OVMF_CODE_4M.fd,loader.readonly=yes,loader.type=pflash,\
    nvram.template=/usr/share/OVMF/OVMF_VARS_4M.fd";

/// Writes new places of each disk, so that images grow. Then checks those of all steps, and the sizes.
fn write_and_check(guest: &mut Guest, step: u64, mibs: [u64; 4]) {
    assert_rounds_continue(guest, &DISKS.join(" "));
    for (disk, mib) in DISKS.into_iter().zip(mibs) {
        let write =
            format!("dd if=/dev/urandom of=/tmp/part bs=1M count=1 && cat /tmp/part >> /tmp/{disk}.all");
        let at = 16 + step;
        guest
            .run(&format!(
                "{write} && dd if=/tmp/part of=/dev/{disk} bs=1M seek={at} oflag=direct conv=fsync"
            ))
            .unwrap();
        let read = format!("dd if=/dev/{disk} bs=1M skip=16 count={} iflag=direct 2> /dev/null", step + 1);
        guest.run(&format!("{read} | cmp - /tmp/{disk}.all")).unwrap();
        assert_eq!(
            guest.run(&format!("cat /sys/block/{disk}/size")).unwrap(),
            (mib * 2048).to_string(),
            "{disk}"
        );
    }
}

/// A growing overlay counted as a resize of its disk, and QEMU cut the disk.
#[test]
fn disks_of_all_formats_keep_data_and_size() {
    let mut cluster = Cluster::start(3).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let libvirt = &host.libvirt;
    let qcow2 = ["--format", "qcow2"];
    let overlay = ["--format", "qcow2", "--backing-vol", "base", "--backing-vol-format", "qcow2"];
    for (file, options) in
        [("raw", &[][..]), ("qcow2", &qcow2), ("base", &qcow2), ("overlay", &overlay), ("below", &[])]
    {
        libvirt.virsh(&[&["vol-create-as", "xsan-pool", file, "256M"], options].concat()).unwrap();
    }
    libvirt.define("web", "none").unwrap();
    for ((file, format), disk) in
        [("raw", "raw"), ("qcow2", "qcow2"), ("overlay", "qcow2"), ("below", "raw")].into_iter().zip(DISKS)
    {
        host.attach_file("web", file, format, disk).unwrap();
    }
    let mut guest = libvirt.boot("web").unwrap();
    DISKS.iter().for_each(|disk| start_rounds(&mut guest, disk));
    let mut steps = 0..;
    let mut check = |guest: &mut Guest, after: &str, mibs| {
        println!("after: {after}");
        write_and_check(guest, steps.next().unwrap(), mibs);
    };
    check(&mut guest, "the start", [256; 4]);

    let others = ["vda", "vdb", "vdc"].map(|disk| format!("--diskspec={disk},snapshot=no"));
    let snapshot = ["snapshot-create-as", "web", "top", "--disk-only", "--no-metadata"];
    libvirt.virsh(&[&snapshot[..], &others.each_ref().map(String::as_str)].concat()).unwrap();
    check(&mut guest, "an external snapshot", [256; 4]);

    for file in ["qcow2", "overlay", "below.top", "raw"] {
        ok(&cluster, &["volume", "resize", &format!("xsan-pool/{file}"), "--size", "300MiB"]);
    }
    wait_for_size(&mut guest, "vda", 300);
    check(&mut guest, "volume resize", [300, 256, 256, 256]);
    libvirt.virsh(&["blockresize", "web", "vdb", "512M"]).unwrap();
    let mibs = [300, 512, 256, 256];
    wait_for_size(&mut guest, "vdb", 512);

    cluster.kill_data(0).unwrap();
    check(&mut guest, "the data process", mibs);
    cluster.kill_control(0).unwrap();
    check(&mut guest, "the control process", mibs);
    host.pool.worker().unwrap().kill().unwrap();
    check(&mut guest, "the worker of xsan-pool", mibs);
    for helper in children(cluster.node(0).child("xsan-control").unwrap().pid).unwrap() {
        // One for a single request may have ended already.
        let _ = Handle::open(helper).map(|helper| helper.kill());
    }
    libvirt.restart().unwrap();
    check(&mut guest, "xsan-libvirt and libvirtd", mibs);
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.kill_node(0).unwrap();
    cluster.restart(0).unwrap();
    check(&mut guest, "the node", mibs);

    libvirt.virsh(&["blockcommit", "web", "vdd", "--active", "--pivot", "--wait"]).unwrap();
    ok(&cluster, &["volume", "delete", "xsan-pool/below.top", "--yes"]);
    check(&mut guest, "blockcommit", mibs);
    ok(&cluster, &["volume", "resize", "xsan-pool/below", "--size", "300MiB"]);
    wait_for_size(&mut guest, "vdd", 300);
    libvirt.virsh(&["destroy", "web"]).unwrap();
    for file in ["qcow2", "overlay"] {
        let path = host.pool.directory.join("xsan-pool").join(file);
        xsan_tests::support::tools::run(
            "qemu-img",
            ["check".as_ref(), "-r".as_ref(), "leaks".as_ref(), path.as_os_str()],
        )
        .unwrap();
    }
}

/// UEFI reads the guest's kernel in one request of more than 32 MiB, which vhost-user refused.
#[test]
fn guests_boot_through_bios_and_uefi() {
    let cluster = Cluster::start(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    let image = format!("{}/boot.img", std::env::var("XSAN_GUEST").unwrap());
    ok(&cluster, &["volume", "import", "template", &image, "--format", "raw", "--replica-count", "1"]);
    ok(&cluster, &["snapshot", "create", "template@new"]);
    for (firmware, boot) in [("bios", "hd"), ("uefi", UEFI)] {
        for bus in Bus::ALL {
            let name = format!("{firmware}-{}", bus.name());
            println!("{name}");
            host.libvirt.define_with(&name, "none", boot).unwrap();
            if bus == Bus::PoolFile {
                ok(&cluster, &["volume", "clone", "template@new", &format!("xsan-pool/{name}")]);
                host.libvirt.virsh(&["pool-refresh", "xsan-pool"]).unwrap();
                host.attach_file(&name, &name, "raw", "vda").unwrap();
            } else {
                ok(&cluster, &["volume", "clone", "template@new", &name]);
                ok(&cluster, &["vm", "attach", &name, &name, "--bus", bus.name()]);
            }
            let mut guest = host.libvirt.boot(&name).unwrap();
            assert_eq!(guest.run("[ -d /sys/firmware/efi ] && echo uefi || echo bios").unwrap(), firmware);
            host.libvirt.virsh(&["destroy", &name]).unwrap();
        }
    }
}
