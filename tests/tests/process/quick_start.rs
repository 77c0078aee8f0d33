//! The first steps of a new operator, with the defaults of XSAN and libvirt.

use std::fs;
use std::process::Command;
use std::time::Duration;

use serde_json::json;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster};
use xsan_tests::guests::hypervisor::Hypervisor;

/// Three hosts on one bridge, each with its own name, addresses and system directories. The argument is an empty directory.
/// The script runs on the first, and `on N COMMAND` on another. `systemctl` is a stand-in that starts the node.
const HOSTS: &str = r#"
set -e
cd "$1"
mkdir bin
cat > bin/systemctl <<'END'
#!/bin/sh
case "$*" in
"cat xsan-node.service" | "is-active xsan-node.service") ;;
"enable xsan-node.service --now")
    [ ! -e /run/node.pid ] || exit 0
    xsan-node --data-dir /var/lib/xsan > /run/node.log 2>&1 < /dev/null &
    echo $! > /run/node.pid
    until grep -q " serves" /run/node.log; do kill -0 $! || exit; sleep 0.1; done ;;
*) exit 1 ;;
esac
END
cat > bin/boot <<'END'
#!/bin/sh -e
hostname "host-$1"
mkdir "lib-$1"
cp -a /etc "etc-$1"
rm -rf "etc-$1"/libvirt/* "etc-$1/xsan"
mount --bind "etc-$1" /etc
mount --bind "lib-$1" /var/lib
for private in /run /var/log /var/cache; do mount -t tmpfs none $private; done
mkdir -p /run/systemd/system
truncate -s 512M /var/lib/disk
ip link set lo up
END
chmod +x bin/*
PATH=$PWD/bin:$PATH
boot 1
ip link add lan up type bridge
ip address add 192.168.1.11/24 dev lan
on() {
    pid=$(cat "host-$1.pid")
    shift
    nsenter --target "$pid" --mount --net --uts --wd="$PWD" "$@"
}
for host in 2 3; do
    unshare --mount --net --uts sh -c "boot $host && echo \$\$ > host-$host.pid && exec sleep 600" &
    until [ -s host-$host.pid ]; do kill -0 $!; sleep 0.1; done
    ip link add to-$host up master lan type veth peer name eth0 netns $!
    on $host ip address add 192.168.1.1$host/24 dev eth0
    on $host ip link set eth0 up
done
token() { grep -o 'xsan1-[^ ]*' init.log | sed -n "$1p"; }
xsan-cli libvirt list-pools 2> no-node.log && exit 1

# A disk with a file system is refused, and nothing changes.
truncate -s 256M /var/lib/used
mkfs.ext4 -q /var/lib/used
xsan-cli init --devices /var/lib/used 2> used.log && exit 1
grep -q "error 201 DeviceInUse: /var/lib/used: holds an ext2/3/4 file system" used.log
e2fsck -n /var/lib/used >&2
xsan-cli doctor --devices /dev/no-such-disk >&2 && exit 1 || [ $? = 2 ]
[ ! -e /etc/xsan ] && [ ! -e /var/lib/xsan ] || exit 1
"#;

/// A used token leaves nothing behind, and the command can be repeated on a node.
const WRONG_JOIN: &str = r#"
on 3 xsan-cli join "$(token 1)" --devices /var/lib/disk 2> join.log && exit 1
grep -q "error 134 TokenInvalid" join.log
on 3 test ! -e /etc/xsan/node.conf
on 2 xsan-cli join "$(token 1)" --devices /var/lib/disk
on 2 xsan-cli join "$(token 1 | sed 's/^xsan1-......../xsan1-00000000/')" 2> other.log && exit 1
grep -q "error 107 ClusterExists" other.log
"#;

/// The join reported success, and the node then stopped the I/O of all others.
const JOIN_BEHIND_FIREWALL: &str = r#"
for port in 8080 9100; do
    ip rule add to 192.168.1.13 ipproto tcp dport $port prohibit
    on 3 xsan-cli join "$(token 2)" --devices /var/lib/disk 2> closed.log && exit 1
    grep -q "error 138 LinkBroken.* host-1 cannot reach host-3 on TCP $port" closed.log
    ip rule delete to 192.168.1.13 ipproto tcp dport $port prohibit
    on 3 flock /var/lib/xsan/node.lock true
done
"#;

const DOCTOR: &str = "on 3 xsan-cli doctor | grep -q '^ok  *links '\n";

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
kill "$(cat /run/node.pid)"
flock /var/lib/xsan/node.lock rm /run/node.pid /run/node.log
systemctl enable xsan-node.service --now 3>&-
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
    let mut script = HOSTS.to_owned();
    for line in block.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let line = line.replace("/dev/nvme1n1", "/var/lib/disk");
        let join = |host: u8| {
            format!("on {host} {}\n", line.replace("TOKEN", &format!("\"$(token {})\"", host - 1)))
        };
        script += &match line.split(' ').nth(1) {
            Some("init") => format!("{line} > init.log\n"),
            Some("join") => join(2) + WRONG_JOIN + JOIN_BEHIND_FIREWALL + &join(3) + DOCTOR,
            Some("libvirt") => format!("{FAILED_ATTEMPT}{line}\n"),
            _ => format!("{line}\n"),
        };
    }
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    fs::write(cluster.directory().join("script"), script + AFTERWARDS).unwrap();
    let path = format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", program("xsan-node").parent().unwrap().display());
    let mut command = Command::new("timeout");
    command.args([
        "--signal=KILL",
        "120",
        "unshare",
        "--mount",
        "--net",
        "--uts",
        "--pid",
        "--fork",
        "--kill-child",
    ]);
    command
        .args(["--mount-proc", "sh", "-x"])
        .arg(cluster.directory().join("script"))
        .arg(cluster.directory());
    let answer = Answer::of(command.env_clear().env("PATH", path)).unwrap().succeeded().unwrap();
    assert!(
        answer.stdout.contains("This host is node host-3 of cluster xsan, at 192.168.1.13:8080. It runs.")
    );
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
