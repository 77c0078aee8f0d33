//! The first steps of a new operator, with the defaults of libvirt.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster};
use xsan_tests::guests::hypervisor::Hypervisor;

/// A host with its own addresses, processes and system directories. Its argument is an empty directory.
/// `host N COMMAND` starts a node. The second and the third have their own directories, as on other hosts.
const HOST: &str = r#"
set -e
cd "$1"
mkdir lib-1 lib-2 lib-3
cp -a /etc etc
rm -rf etc/libvirt/* etc/xsan
mkdir etc/xsan
echo '{ "dataplane": { "cores": "0", "memory": "64MiB", "file_size": "512MiB" } }' > etc/xsan/node.conf
mount --bind etc /etc
mount --bind lib-1 /var/lib
for private in /run /var/log /var/cache; do mount -t tmpfs none $private; done
ip link set lo up
for last in 10 11 12; do ip address add 192.168.1.$last/32 dev lo; done
host() {
    number=$1
    shift
    if [ "$number" = 1 ]; then
        "$@" > node-1.log 2>&1 &
        first=$!
    else
        unshare --mount sh -c 'mount --bind "$0" /var/lib && mount -t tmpfs none /run && exec "$@"' \
            "lib-$number" "$@" > "node-$number.log" 2>&1 &
    fi
    until grep -q " serves" "node-$number.log"; do kill -0 $!; sleep 0.1; done
}
xsan-cli libvirt list-pools 2> no-node.log && exit 1
"#;

/// Without libvirtd the pool cannot be made, and nothing of it may stay.
const FAILED_ATTEMPT: &str = r#"
xsan-cli libvirt create-pool --pool-name xsan-pool --volume-name vm-storage-001 2> no-libvirt.log && exit 1
[ "$(xsan-cli --json libvirt list-pools)" = "[]" ]
libvirtd > libvirtd.log 2>&1 &
until virsh version > /dev/null 2>&1; do kill -0 $!; sleep 0.1; done
"#;

/// The pool outlives the node. After a restart of the host's programs, the node starts it again.
const AFTERWARDS: &str = r#"
file=/run/xsan/pools/xsan-pool/vm1-disk.img
exec 3<> $file
kill $first
wait $first
host 1 xsan-node --data-dir /var/lib/xsan
echo written >&3
exec 3>&-
server=$(cat /var/lib/xsan/pool.lock)
kill "$server"
while [ -e $file ]; do sleep 0.1; done
virsh pool-refresh xsan-pool && exit 1
until virsh vol-info --pool xsan-pool vm1-disk.img 2> /dev/null; do sleep 0.2; done
head -c 7 $file
"#;

/// The second command looked for 127.0.0.1. The third needed a special build and an xsan-pool started by hand.
#[test]
fn the_commands_of_the_readme_work_as_typed() {
    let readme = include_str!("../../../README.md");
    let block = readme.split("## A first cluster").nth(1).and_then(|rest| rest.split("```").nth(1)).unwrap();
    let (mut script, mut hosts) = (HOST.to_owned(), 1..);
    for line in block.replace("\\\n", "").lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with("xsan-node") {
            script += &format!("host {} ", hosts.next().unwrap());
        } else if line.contains("create-pool") {
            script += FAILED_ATTEMPT;
        }
        script += &format!("{line}\n");
    }
    assert_eq!(hosts.next(), Some(4), "the README has three nodes");
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    fs::write(cluster.directory().join("script"), script + AFTERWARDS).unwrap();
    let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", program("xsan-node").parent().unwrap().display());
    let mut command = Command::new("timeout");
    command.args(["--signal=KILL", "120", "unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]);
    command
        .args(["--mount-proc", "sh", "-x"])
        .arg(cluster.directory().join("script"))
        .arg(cluster.directory());
    let answer = Answer::of(command.env_clear().env("PATH", path)).unwrap().succeeded().unwrap();
    assert!(answer.stdout.contains("50.00 GiB") && answer.stdout.ends_with("written"), "{}", answer.stdout);
}

/// The file grew with the guest's write. The node took that for a resize, and QEMU cut the disk to 8 MiB.
#[test]
fn a_qcow2_disk_keeps_its_size_and_data_while_its_file_grows() {
    const AT_500_MIB: &str = "of=/dev/vda bs=1M seek=500 oflag=direct conv=fsync";
    let cluster = Cluster::start(1).unwrap();
    let host = Hypervisor::start(&cluster).unwrap();
    host.libvirt.virsh(&["vol-create-as", "xsan-pool", "q.qcow2", "1G", "--format", "qcow2"]).unwrap();
    host.libvirt.virsh(&["vol-create-as", "xsan-pool", "raw.img", "1M"]).unwrap();
    host.libvirt.define("web", "vol=xsan-pool/q.qcow2").unwrap();
    host.attach_file("web", "raw.img", "raw", "vdb").unwrap();
    let mut guest = host.libvirt.boot("web").unwrap();
    guest
        .run(&format!("dd if=/dev/urandom of=/tmp/data bs=1M count=8 && dd if=/tmp/data {AT_500_MIB}"))
        .unwrap();
    assert_eq!(cluster.cli_json(&["vm", "list"]).unwrap()[0]["disks"][0]["format"], json!("qcow2"));
    // Once the raw disk has its new size, the node has seen that of the other file, too.
    cluster.cli_at(0, &["volume", "resize", "xsan-pool/q.qcow2", "--size", "2GiB"]).unwrap();
    cluster.cli_at(0, &["volume", "resize", "xsan-pool/raw.img", "--size", "2MiB"]).unwrap();
    guest.run("until [ $(cat /sys/block/vdb/size) = 4096 ]; do sleep 0.2; done").unwrap();
    // The fault came a moment after the growth, so this test has to sleep.
    std::thread::sleep(Duration::from_secs(1));
    assert_eq!(guest.run("cat /sys/block/vda/size").unwrap(), (2 << 20).to_string());
    let read = "dd if=/dev/vda bs=1M skip=500 count=8 iflag=direct 2> /dev/null | sha256sum";
    assert_eq!(guest.run(read).unwrap(), guest.run("sha256sum < /tmp/data").unwrap());
}
