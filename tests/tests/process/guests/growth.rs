//! Guests on a qcow2 file of a pool that grows ahead. `crate::growth` has the same faults with `qemu-io`.

use std::fs::File;

use anyhow::{Result, ensure};
use xsan_client::{ControlClient, Options};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::guests::host::{FORWARDED_PORT, Host};
use xsan_tests::guests::hypervisor::Hypervisor;
use xsan_tests::guests::libvirt::Guest;

use super::migrate;
use crate::growth::{PUT, Qemu, create_image, fail_power, verify};

/// Waits for 20 further flushed writes, and returns the count of all. A failed one would have ended them.
fn await_writes(guest: &mut Guest) -> Result<u64> {
    let count = "$(wc -l </tmp/done)";
    let wait = format!("end=$(({count} + 20)); while [ {count} -lt $end ]; do sleep 1; done; echo $end");
    Ok(guest.run(&wait)?.parse()?)
}

#[test]
fn a_guest_loses_no_request_through_kills_snapshots_and_a_migration() -> Result<()> {
    let cluster = Cluster::start(3)?;
    let here = Hypervisor::start(&cluster)?;
    let there = here.start_other(&cluster, 1)?;
    let path = |host: &Hypervisor, name: &str| host.pool.directory.join("xsan-pool").join(name);
    create_image(&path(&here, "disk.qcow2"))?;
    here.libvirt.virsh(&["pool-refresh", "xsan-pool"])?;
    here.libvirt.define("web-7", "none")?;
    here.attach_file("web-7", "disk.qcow2", "qcow2", "vda")?;
    let mut guest = here.libvirt.boot("web-7")?;
    let writes = "(n=0; while put $n; do echo >>/tmp/done; n=$((n + 1)); done) &";
    guest.run(&format!("{}; : >/tmp/done; {writes} :", PUT.replace('\n', " ")))?;
    let kills: [&dyn Fn() -> Result<()>; 5] = [
        &|| here.pool.worker()?.kill(),
        &|| cluster.kill_data(0).map(drop),
        &|| cluster.kill_control(0).map(drop),
        &|| cluster.kill_data(1).map(drop),
        &|| cluster.kill_control(cluster.leader()?).map(drop),
    ];
    let mut saved = Vec::new();
    for (round, kill) in kills.iter().enumerate() {
        await_writes(&mut guest)?;
        kill()?;
        saved.push(await_writes(&mut guest)?);
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        cluster.run_in_the_end(&format!("vm snapshot web-7 s{round}"))?;
    }
    migrate(&here.libvirt, &there.libvirt, &[]);
    guest.follow(&there.libvirt);
    let count = await_writes(&mut guest)?;
    there.libvirt.virsh(&["destroy", "web-7"])?;
    verify(&path(&here, "disk.qcow2"), count)?;
    for (round, count) in saved.into_iter().enumerate() {
        cluster.run(&format!("volume clone xsan-pool/disk.qcow2@s{round} xsan-pool/{round}.qcow2"))?;
        verify(&path(&there, &format!("{round}.qcow2")), count)?;
    }
    Ok(())
}

#[test]
fn thirty_power_failures_lose_no_flushed_write_of_a_guest() -> Result<()> {
    fail_power(30, Qemu::boot)
}

/// `qemu-io` makes flushed writes to new clusters, and another program creates and deletes files.
const LOAD: &str = r#"
    cd /run/xsan/pools/images; qemu-img create -q -f qcow2 -o cluster_size=16k disk.qcow2 1G; : >/run/writes; : >/run/names
    place() { echo "-P $(($1 % 255 + 1)) $(($1 * 16))k 4k"; }
    wrote() { grep -c 'wrote 4096/4096' /run/writes || :; }
    for ((n = 0; ; n++)); do
        [ -e /run/stop ] && break
        echo "write -f $(place $n)"
        ((n % 50)) || until [ $(wrote) -gt $((n - 50)) ] || grep -q failed /run/writes; do sleep 0.1; done
    done | stdbuf -oL qemu-io -f qcow2 -t none disk.qcow2 >>/run/writes 2>&1 &
    writer=$!
    until [ -e /run/stop ]; do echo text >name && stat name >/dev/null; done 2>>/run/names &
    names=$!"#;

/// Before Linux 6.9, the kernel cannot send a request again. The end of a worker failed those that it had received.
#[test]
fn the_usual_kernel_loses_no_request_through_kills() -> Result<()> {
    let directory = tempfile::tempdir()?;
    File::create(directory.path().join("disk.img"))?.set_len(2 << 30)?;
    let machine = "-accel tcg -cpu max -m 2048 -smp 2 -device virtio-net-pci,netdev=n,romfile=
        -drive if=none,format=raw,cache=unsafe,id=d,file=disk.img -device nvme,serial=d,drive=d";
    let mut host = Host::boot(directory.path(), "usual", machine, "")?;
    host.wait("test -b /dev/nvme0n1")?;
    host.run(&format!(
        r#"mke2fs -qt ext4 /dev/nvme0n1 && mount /dev/nvme0n1 /mnt; export XSAN_ADDRESS=10.0.2.15:{FORWARDED_PORT}
        echo '{{ "dataplane": {{ "cores": "1", "file_size": "1GiB" }} }}' >/run/node.conf
        xsan-node --init-cluster --open --cluster-id c --node-id n --bind-ip 10.0.2.15 --bind-port {FORWARDED_PORT} \
            --config /run/node.conf --data-dir /mnt/node >/run/ready 2>/run/log &"#
    ))?;
    host.wait("test -s /run/ready")?;
    host.run("xsan-cli volume create parent --size 512MiB --replica-count 1")?;
    tokio::runtime::Runtime::new()?.block_on(async {
        ControlClient::new(vec![host.forwarded.into()], Options::default())
            .serve_pool("parent", "images")
            .await
    })?;
    host.run("xsan-pool --data-dir /mnt/node 2>>/run/log & pool=$!")?;
    host.wait("test -d /run/xsan/pools/images")?;
    host.run(LOAD)?;
    host.wait("[ $(wrote) -gt 0 ]")?;
    let worker = "pkill -KILL -P $pool";
    for kill in [
        worker,
        "kill -USR2 $pool",
        "pkill -KILL -x xsan-data",
        worker,
        "pkill -KILL -x xsan-control",
        worker,
    ] {
        host.run(&format!("{kill} && end=$(($(wrote) + 20))"))?;
        host.wait("{ [ $(wrote) -ge $end ] || grep -q failed /run/writes; }")?;
    }
    let errors = host.run("touch /run/stop; wait $writer $names; grep failed /run/writes; cat /run/names")?;
    ensure!(errors.is_empty(), "{errors}");
    let reads = r#"for n in $(seq 0 $(($(wrote) - 1))); do echo -n "read -q "; place $n; done"#;
    let differences =
        host.run(&format!("{reads} | qemu-io -r -f qcow2 disk.qcow2 2>&1 | sed 's/qemu-io> //g'"))?;
    ensure!(differences.is_empty(), "{differences}");
    host.run("qemu-img check -q disk.qcow2").map(drop)
}
