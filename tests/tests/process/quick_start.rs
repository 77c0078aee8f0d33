//! The first steps of a new operator, with the defaults of XSAN and libvirt.
//!
//! One test follows `docs/tutorial.md`. Between its commands, it makes the mistakes of a new operator.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::guests::hypervisor::Hypervisor;
use xsan_tests::support::wait::{Look, until};

use hosts::{Console, DEADLINE, Host, Network};
use transcript::{Step, block_lines, steps};

#[path = "quick_start/hosts.rs"]
pub mod hosts;
#[path = "quick_start/transcript.rs"]
mod transcript;

const README: &str = include_str!("../../../README.md");
const TUTORIAL: &str = include_str!("../../../docs/tutorial.md");

/// Commands that only show a state. The test is faster than a reader, so it repeats them until the state is reached.
const VIEWS: [&str; 4] =
    ["xsan-cli health", "xsan-cli health --wait", "xsan-cli node list", "xsan-cli vm list"];

/// A disk with a file system is refused, and nothing changes.
const WRONG_INIT: &str = r#"
xsan-cli libvirt list-pools && exit 1
truncate -s 256M /var/lib/used
mkfs.ext4 -q /var/lib/used
xsan-cli init --devices /var/lib/used 2> used.log && exit 1
grep -q "error 201 DeviceInUse: /var/lib/used: holds an ext2/3/4 file system" used.log
e2fsck -n /var/lib/used
xsan-cli doctor --devices /dev/no-such-disk && exit 1 || [ $? = 2 ]
[ ! -e /etc/xsan ] && [ ! -e /var/lib/xsan ]
"#;

/// A used token leaves nothing behind.
const USED_TOKEN: &str = r#"
xsan-cli join TOKEN --devices /dev/sdb 2> join.log && exit 1
grep -q "error 134 TokenInvalid" join.log
test ! -e /etc/xsan/node.conf
"#;

/// A node can repeat its command, but cannot join another cluster.
const REPEATED_JOIN: &str = r#"
xsan-cli join TOKEN --devices /dev/sdb
xsan-cli join "$(echo TOKEN | sed 's/^xsan1-......../xsan1-00000000/')" 2> other.log && exit 1
grep -q "error 107 ClusterExists" other.log
"#;

/// The join reported success, and the node then stopped the I/O of all others.
const JOIN_BEHIND_FIREWALL: &str = r#"
xsan-cli join TOKEN --devices /dev/sdb 2> closed.log && exit 1
grep -q "error 138 LinkBroken.* host-1 cannot reach host-3 on TCP PORT" closed.log
flock /var/lib/xsan/node.lock true
"#;

/// Without libvirtd the pool cannot be made, and nothing of it may stay.
const POOL_WITHOUT_LIBVIRT: &str = r#"
xsan-cli libvirt create-pool --pool-name xsan-pool --volume-name vm-storage-001 && exit 1
[ "$(xsan-cli --json libvirt list-pools)" = "[]" ]
"#;

/// The pool outlives the node. After a restart of the host's programs, the node starts it again.
const AFTERWARDS: &str = r#"
virsh destroy web
xsan-cli volume create --name fast --size 100GB --replica-count 2 --policy high-performance
virsh vol-create-as xsan-pool vm1-disk.img 50G
file=/run/xsan/pools/xsan-pool/vm1-disk.img
exec 3<> $file
kill "$(cat /run/node.pid)"
flock /var/lib/xsan/node.lock rm /run/node.pid
systemctl enable xsan-node.service --now 3>&-
echo written >&3
exec 3>&-
kill "$(cat /var/lib/xsan/pool.lock)"
while [ -e $file ]; do sleep 0.1; done
virsh pool-refresh xsan-pool && exit 1
until virsh vol-info --pool xsan-pool vm1-disk.img > info.log; do sleep 0.2; done
grep -q "50.00 GiB" info.log
[ "$(head -c 7 $file)" = written ]
"#;

/// A reader of the tutorial, with its three hosts.
struct Reader {
    // Fields are dropped in order: a terminal ends after its host.
    hosts: BTreeMap<u8, Host>,
    console: Option<Console>,
    network: Network,
    /// The tokens that `init` has printed, for hosts 2 and 3.
    tokens: Vec<String>,
}

impl Reader {
    /// A host that is off is switched on by its next command.
    fn host(&mut self, number: u8) -> Result<&Host> {
        if !self.hosts.contains_key(&number) {
            self.hosts.insert(number, self.network.switch_on(number)?);
        }
        Ok(&self.hosts[&number])
    }

    /// Runs a command of the tutorial, and returns its output.
    fn follow(&mut self, step: &Step) -> Result<String> {
        let Some(number) = step.place.strip_prefix("host-") else {
            return self.console.as_mut().context("no console is open")?.run(step.command);
        };
        let (number, mut command) = (number.parse()?, step.command.to_owned());
        match step.command.split(' ').collect::<Vec<_>>()[..] {
            ["systemctl", "poweroff", "--force", "--force"] => {
                self.network.switch_off(self.hosts.remove(&number).context("the host is off")?)?;
                return Ok(String::new());
            }
            ["virsh", "console", _] => {
                let console = self.host(number)?.open_console(step.command)?;
                return self.console.insert(console).text();
            }
            ["xsan-cli", "init", ..] => self.host(number)?.check(WRONG_INIT)?,
            ["echo", "TOKEN", ..] => {
                if number == 3 {
                    self.join_wrongly()?;
                }
                command = command.replace("TOKEN", &self.tokens[usize::from(number) - 2]);
            }
            ["xsan-cli", "libvirt", "create-pool", ..] if number == 1 => {
                self.host(1)?.check(POOL_WITHOUT_LIBVIRT)?;
                for host in self.hosts.values() {
                    host.check("systemctl enable libvirtd.service --now")?;
                }
            }
            ["xsan-cli", "node", "list"] => {
                self.host(3)?.check("xsan-cli doctor | grep -q '^ok  *links '")?
            }
            _ => {}
        }
        let answer = self.host(number)?.run(&command)?;
        // The exit code of `health` is the severity of the findings that it prints.
        let output = if command == "xsan-cli health" { answer.stdout } else { answer.succeeded()?.stdout };
        self.tokens.extend(output.split(' ').filter(|word| word.starts_with("xsan1-")).map(str::to_owned));
        Ok(output)
    }

    /// The mistakes between the joins of hosts 2 and 3.
    fn join_wrongly(&mut self) -> Result<()> {
        let [used, unused] = [0, 1].map(|index| self.tokens[index].clone());
        self.host(3)?.check(&USED_TOKEN.replace("TOKEN", &used))?;
        self.host(2)?.check(&REPEATED_JOIN.replace("TOKEN", &used))?;
        for port in ["8080", "9100"] {
            let rule = format!("to 192.168.1.13 ipproto tcp dport {port} prohibit");
            self.host(1)?.check(&format!("ip rule add {rule}"))?;
            self.host(3)?.check(&JOIN_BEHIND_FIREWALL.replace("PORT", port).replace("TOKEN", &unused))?;
            self.host(1)?.check(&format!("ip rule delete {rule}"))?;
        }
        Ok(())
    }
}

/// Regressions: commands looked only for 127.0.0.1, and a pool needed a special build and an xsan-pool started by hand.
#[test]
fn the_commands_of_the_tutorial_work_as_typed() {
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    let network = Network::start(cluster.directory()).unwrap();
    let mut reader = Reader { hosts: BTreeMap::new(), console: None, network, tokens: Vec::new() };
    for step in steps(TUTORIAL) {
        let line = format!("{}# {}", step.place, step.command);
        let output = until(&format!("the tutorial's output of {line}"), DEADLINE, || {
            let output = reader.follow(&step)?;
            if step.shows(&output) {
                return Ok(Look::Done(output));
            }
            ensure!(VIEWS.contains(&step.command), "the tutorial shows other output for {line}:\n{output}");
            Ok(Look::NotYet(output))
        });
        println!("{line}\n{}", output.unwrap());
    }
    reader.host(2).unwrap().check(AFTERWARDS).unwrap();
}

/// The founder runs in a terminal, whose keyboard is a pipe.
const FOUND: &str = r#"
mkfifo keyboard
script --quiet --flush --command "xsan-node --init-cluster --cluster-id c --node-id node-001 --bind-ip 192.168.1.11" screen <> keyboard > /dev/null 2>&1 &
until grep -q " serves" screen; do sleep 0.1; done
"#;

const JOIN: &str = r#"
xsan-node --join-cluster --cluster-id c --node-id node-00N --bind-ip 192.168.1.1N --join-address 192.168.1.11:8080 > node.log 2>&1 &
until grep -q "^Code" node.log; do kill -0 $!; sleep 0.1; done
sed -n "s/^Code *//p" node.log
"#;

const WAITING: &str = r#"
xsan-cli node list 2>&1 | grep -q "node-002, node-003.*node approve"
xsan-cli health | grep -q NODE_WAITS
xsan-cli volume create --name early --size 1GB 2>&1 | grep -q "wait for their approval: node-00"
"#;

const FIRST_POOL: &str = r#"
until [ "$(xsan-cli node list | grep -c ' up')" = 3 ]; do sleep 0.2; done
systemctl enable libvirtd.service --now
xsan-cli volume create --name vm-storage-001 --size 100GB --replica-count 2 --policy high-performance
xsan-cli libvirt create-pool --pool-name xsan-pool --volume-name vm-storage-001
virsh vol-create-as xsan-pool vm1-disk.img 50G
xsan-cli health | grep CLUSTER_OPEN && exit 1
xsan-cli volume create --name vm-1 --size 4MiB
xsan-cli snapshot create vm-1@monday
qemu-img info nbd://192.168.1.11:10809/vm-1~web-7
nbdcopy nbd://192.168.1.11/vm-1@monday vm-1.img
"#;

const STRANGER: &str = r#"
xsan-cli --address 192.168.1.11 volume list 2>&1 | grep -q "error 130"
qemu-img info nbd://192.168.1.11/vm-1 2>&1 | grep -q TLS
"#;

/// After `xsan-node --init-cluster`, another host read, wrote and deleted everything.
#[test]
fn three_commands_and_one_answer_make_a_secure_cluster() {
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    let network = Network::start(cluster.directory()).unwrap();
    let hosts = [1, 2, 3, 4].map(|number| network.switch_on(number).unwrap());
    let small = r#"mkdir /etc/xsan; echo '{"dataplane": {"cores": "0", "memory": "64MiB", "file_size": "256MiB"}}' > /etc/xsan/node.conf"#;
    hosts.iter().for_each(|host| host.check(small).unwrap());
    hosts[0].check(FOUND).unwrap();
    for number in [2, 3] {
        let code = hosts[number - 1]
            .run(&JOIN.replace('N', &number.to_string()))
            .unwrap()
            .succeeded()
            .unwrap()
            .stdout;
        hosts[0]
            .check(&format!("until grep -q 'node-00{number} .* {}' screen; do sleep 0.1; done", code.trim()))
            .unwrap();
    }
    hosts[0].check(WAITING).unwrap();
    // The founder takes no answer that comes before a reader could have seen the question.
    hosts[0].check("sleep 1; echo y > keyboard").unwrap();
    hosts[0].check(FIRST_POOL).unwrap();
    hosts[3].check(STRANGER).unwrap();
}

const ENCRYPTED_NODE: &str = r#"
mkdir /etc/xsan
echo '{"dataplane": {"cores": "0", "memory": "64MiB", "file_size": "256MiB"}, "storage": {"key_command": "printf %032d 1"}}' > /etc/xsan/node.conf
chmod 644 /etc/xsan/node.conf
xsan-node --init-cluster --cluster-id c --node-id node-001 --bind-ip 192.168.1.11 > node.log 2>&1 < /dev/null &
until grep -q " serves" node.log; do kill -0 $!; sleep 0.1; done
[ "$(stat -c %a /etc/xsan/node.conf /var/lib/xsan/node.json | uniq)" = 600 ]
"#;

const SCHEDULE_WITHOUT_DISK: &str = r#"
mkdir /var/lib/backups
echo "LABEL=backups /var/lib/backups ext4 nofail 0 0" > /etc/fstab
xsan-cli volume create --name vm --size 4MiB --replica-count 1
mount -t tmpfs none /var/lib/backups
xsan-cli backup schedule create nightly vm --repository /var/lib/backups --node node-001 --new-repository
umount /var/lib/backups
xsan-cli backup schedule run nightly > run.log 2>&1 && exit 1
grep "backups is not mounted" run.log
[ -z "$(ls -A /var/lib/backups)" ]
mount -t tmpfs none /var/lib/backups
xsan-cli backup schedule run nightly
"#;

/// Regressions: all users could read the key command, and a schedule succeeded on the bare mount point of a disk in fstab.
#[test]
fn a_node_hides_its_key_command_and_its_schedule_misses_an_unmounted_disk() {
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    let network = Network::start(cluster.directory()).unwrap();
    let host = network.switch_on(1).unwrap();
    host.check(ENCRYPTED_NODE).unwrap();
    host.check(SCHEDULE_WITHOUT_DISK).unwrap();
}

const PLAYGROUND: &str = r#"
mkdir /run/work
mount --bind "$room" /run/work
XSAN_WORK_DIR=/run/work XSAN_BIN_DIR=$(dirname "$(command -v xsan-node)") "$script" --no-build > play.log 2>&1 < /dev/null &
until grep -q "^Three nodes serve" play.log; do kill -0 $!; sleep 0.1; done
xsan-cli --address 127.0.0.2 volume list 2>&1 | grep "error 130"
qemu-io -f raw -c 'write -P 7 0 1M' nbd://127.0.0.1/disk
setpriv --reuid nobody qemu-img info nbd://127.0.0.1/disk 2>&1 | grep TLS
eval "$(grep '^  export ' play.log)"
xsan-cli volume list | grep disk
cd
kill $!
wait $! || [ $? = 143 ]
"#;

/// Regression: every user of the host could read and delete the data of the playground.
#[test]
fn the_playground_admits_only_its_user() {
    let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
    let network = Network::start(cluster.directory()).unwrap();
    let (room, root) = (env!("CARGO_TARGET_TMPDIR"), env!("CARGO_MANIFEST_DIR"));
    let script = format!("room='{room}' script='{root}/../tools/playground'{PLAYGROUND}");
    network.switch_on(1).unwrap().check(&script).unwrap();
}

/// The scripts build XSAN, so this test cannot run them.
#[test]
fn each_command_of_the_readme_is_a_script_or_a_step_of_the_tutorial() {
    let (root, steps) = (Path::new(env!("CARGO_MANIFEST_DIR")).join(".."), steps(TUTORIAL));
    let commands = Vec::from_iter(block_lines(README, "").map(|line| line.split('#').next().unwrap().trim()));
    assert!(commands.iter().any(|command| command.starts_with("xsan-cli init")), "{commands:?}");
    for command in commands {
        let is_script = command.starts_with("./tools/") && root.join(command).is_file();
        assert!(is_script || steps.iter().any(|step| step.command == command), "{command}");
    }
}

/// The file grew with the guest's write. The node took that for a resize, and QEMU cut the disk to 8 MiB.
#[test]
fn a_qcow2_disk_keeps_its_size_and_data_while_its_file_grows() {
    const AT_500_MIB: &str = "of=/dev/vda bs=1M seek=500 oflag=direct conv=fsync";
    let cluster = Cluster::start_small(1).unwrap();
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
