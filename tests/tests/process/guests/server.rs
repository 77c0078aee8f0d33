//! A node in an emulated server with two sockets. `/proc` and `/sys` must agree with the plan.
//!
//! Cores 0 to 3 are NUMA node 0, and 2 and 3 are isolated. Node 1 has the network card.

use std::fs::File;
use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::Value;
use xsan_tests::guests::host::Host;

/// `fast` is on node 1, `old` is a multipath disk on node 0, and so is its successor `new`.
/// With a thread for each CPU, QEMU 10 sometimes aborts while the guest sets up its devices.
const MACHINE: &str = "-accel tcg,thread=single -cpu Westmere -M q35 -m 3072 -smp 8,sockets=2,cores=4
    -object memory-backend-ram,id=m0,size=2048M -numa node,nodeid=0,cpus=0-3,memdev=m0
    -object memory-backend-ram,id=m1,size=1024M -numa node,nodeid=1,cpus=4-7,memdev=m1
    -device pxb-pcie,id=x0,bus_nr=32,numa_node=0,bus=pcie.0 -device pxb-pcie,id=x1,bus_nr=64,numa_node=1,bus=pcie.0
    -device pcie-root-port,id=r0,bus=x1,chassis=1 -device nvme,bus=r0,serial=fast,drive=fast
    -device pcie-root-port,id=r1,bus=x0,chassis=2 -device nvme-subsys,id=s,nqn=s
    -device nvme,id=c,bus=r1,serial=old,subsys=s -device nvme-ns,drive=old,bus=c,shared=on
    -device pcie-root-port,id=r2,bus=x0,chassis=3 -device nvme,bus=r2,serial=new,drive=new
    -device pcie-root-port,id=r3,bus=x1,chassis=4 -device virtio-net-pci,bus=r3,netdev=n,romfile=
    -device nvme,bus=pcie.0,serial=root,drive=root";
const DISKS: [(&str, u64); 4] = [("fast", 130), ("old", 1), ("new", 130), ("root", 4)];

/// Names the disks by their serial numbers, and keeps the node's files on the root disk.
const BOOT: &str = r#"
    for name in fast old new root; do
        until file=$(grep -l "^$name " /sys/block/nvme?n1/device/serial); do sleep 0.2; done
        ln -s "/dev/$(echo $file | cut -d/ -f4)" /dev/$name
    done
    blkid /dev/root >/dev/null || mke2fs -qt ext4 /dev/root
    mount /dev/root /mnt
    for place in etc/xsan var/lib/xsan; do mkdir -p /$place /mnt/$place; mount --bind /mnt/$place /$place; done
    name=$(basename $(readlink /dev/fast))
    scheduler=$(ls /sys/block/{${name%n1}c*n1,$name}/queue/scheduler 2>/dev/null | head -n 1)
    echo mq-deadline >$scheduler; echo never >/sys/kernel/mm/transparent_hugepage/enabled
    interrupts=$(ls /sys/class/net/eth0/device/../msi_irqs | sed 's|.*|/proc/irq/&/smp_affinity_list|')
    export XSAN_ADDRESS=10.0.2.15"#;
const VALUES: &str =
    "cat $scheduler /sys/kernel/mm/transparent_hugepage/enabled $interrupts /etc/xsan/node.conf";

fn boot(directory: &Path, image: &str) -> Result<Host> {
    let drives =
        DISKS.map(|(name, _)| format!(" -drive if=none,format=raw,cache=unsafe,id={name},file={name}.img"));
    let mut host = Host::boot(directory, image, &(MACHINE.to_owned() + &drives.concat()), "isolcpus=2,3")?;
    host.run(BOOT)?;
    Ok(host)
}

/// Reapplies the tuning and starts the node, like the systemd unit.
fn start_node(host: &mut Host) -> Result<()> {
    host.run("xsan-cli tune --reapply && { xsan-node --data-dir /var/lib/xsan >/run/ready 2>>/run/log & node=$!; }")?;
    host.wait("test -s /run/ready")
}

fn stop_node(host: &mut Host) -> Result<()> {
    host.run("kill $node; wait $node; rm /run/ready; sync").map(drop)
}

/// Checks the four shards, and returns the number of their stores.
fn check_places(host: &mut Host) -> Result<usize> {
    host.run("xsan-cli volume list | grep -q ^vm || xsan-cli volume create --name vm --size 1GiB --replica-count 1")?;
    host.run("qemu-io -f raw -c 'write 0 64M' -c flush 'nbd+unix:///vm?socket=/var/lib/xsan/nbd.sock' && data=/proc/$(pidof xsan-data)")?;
    let threads = "for task in $data/task/*; do echo $(cat $task/comm) $(sed -n 's/^Cpus_allowed_list:.//p' $task/status); done";
    let (threads, mut stores) = (host.run(threads)?, 0);
    for (shard, core) in [2, 3, 6, 7].iter().enumerate() {
        ensure!(threads.lines().any(|line| line == format!("shard-{shard} {core}")), "{threads}");
    }
    let mut workers = threads.lines().filter(|line| line.starts_with("iou-wrk")).peekable();
    ensure!(workers.peek().is_some(), "{threads}");
    // Since Linux 6.2, a worker also keeps to the core of its own shard.
    let is_at_shards =
        |line: &str| [" 2-3", " 6-7", " 2", " 3", " 6", " 7"].iter().any(|cores| line.ends_with(cores));
    ensure!(workers.all(is_at_shards), "{threads}");
    // The kernel may merge the buffers of two shards of one node into one line.
    let memory = host.run("grep prefer $data/numa_maps")?;
    for node in [0, 1] {
        let own = memory.lines().filter(|line| line.contains(&format!(":{node} ")));
        let pages = own
            .flat_map(str::split_whitespace)
            .filter_map(|word| word.strip_prefix(&format!("N{node}="))?.parse::<u64>().ok());
        ensure!(pages.sum::<u64>() == (2 * 64) << 8, "{memory}");
    }
    let cores: Value = serde_json::from_str(&host.run("xsan-debug --json cores")?)?;
    for shard in cores[0]["shards"].as_array().into_iter().flatten() {
        for device in shard["devices"].as_array().into_iter().flatten() {
            let is_fast = host.try_run(&format!("test {} -ef /dev/fast", device["path"]))?.0 == 0;
            ensure!(
                shard["numa_node"] == u8::from(is_fast) && device["numa_node"] == shard["numa_node"],
                "{cores}"
            );
            stores += 1;
        }
    }
    // The card's driver has given some of its interrupts a single core.
    let values = host.run("cat $scheduler $interrupts")?;
    let is_near = |line| ["4", "5", "4-5"].contains(&line);
    ensure!(
        values.starts_with("[none]") && values.lines().skip(1).all(is_near),
        "{values}\n{}",
        host.run("xsan-cli tune")?
    );
    let (tuned, health) = (host.run("xsan-cli tune")?, host.try_run("xsan-cli health")?.1);
    ensure!(tuned.contains("The host is as planned") && !health.contains("SHARD_"), "{tuned}\n{health}");
    Ok(stores)
}

fn everything_is_where_the_plan_says(image: &str) -> Result<()> {
    let directory = tempfile::tempdir()?;
    for (name, gib) in DISKS {
        File::create(directory.path().join(format!("{name}.img")))?.set_len(gib << 30)?;
    }
    let mut host = boot(directory.path(), image)?;
    let proposed = host.run("xsan-cli tune --devices /dev/fast,/dev/old")?;
    ensure!(
        proposed.contains("core 1 ")
            && proposed.contains("core 7 ")
            && proposed.contains("4-7, network card"),
        "{proposed}"
    );
    host.run(r#"echo '{ "storage": { "devices": [{ "path": "/dev/fast" }, { "path": "/dev/old" }] } }' >/etc/xsan/node.conf"#)?;
    let before = host.run(VALUES)?;
    host.run("xsan-cli tune --apply --cores 2-3,6-7 && xsan-cli init")?;
    start_node(&mut host)?;
    host.run("xsan-cli device replace guest /dev/old /dev/new --yes --wait")?;
    ensure!(check_places(&mut host)? == 4);
    stop_node(&mut host)?;

    drop(host);
    let mut host = boot(directory.path(), image)?;
    start_node(&mut host)?;
    ensure!(check_places(&mut host)? == 4);
    stop_node(&mut host)?;

    // A strict binding of the buffers made the start hang for as long as guests filled their node.
    host.run("mkdir /run/full && mount -t tmpfs -o size=4G,mpol=bind:1 full /run/full")?;
    host.run("fallocate -l $(awk '/MemFree/ { print $4 - 40000 }' /sys/devices/system/node/node1/meminfo)K /run/full/guest")?;
    start_node(&mut host)?;
    host.wait("xsan-cli health | grep -q 'SHARD_FAR.*buffers outside of NUMA node 1'")?;
    host.run("xsan-cli tune --undo")?;
    let after = host.run(VALUES)?;
    ensure!(after == before, "{before}\n{after}");
    Ok(())
}

#[test]
fn everything_is_where_the_plan_says_on_the_newest_kernel() -> Result<()> {
    everything_is_where_the_plan_says("host")
}

#[test]
fn everything_is_where_the_plan_says_on_the_usual_kernel() -> Result<()> {
    everything_is_where_the_plan_says("usual")
}
