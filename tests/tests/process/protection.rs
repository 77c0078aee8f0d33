//! Protected guests on three hosts with their own libvirtd. These guests never boot; `guests::restarts` has others.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::Value;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::support::wait::{Look, until};

use crate::quick_start::hosts::{DEADLINE, Host, Network, START_SERVICES};

/// The shortest `guest-restart-delay`.
pub const DELAY: Duration = Duration::from_secs(10);
/// Prints the state of a guest's QEMU as the kernel has it, or nothing.
const QEMU_STATE: &str =
    "cut -d' ' -f3 /proc/$(cat /run/libvirt/qemu/NAME.pid 2>&- || echo 0)/stat 2>&- || :";
pub const STOP_NODE: &str = r#"kill "$(cat /run/node.pid)"; flock /var/lib/xsan/node.lock rm /run/node.pid"#;
pub const START_NODE: &str = "systemctl enable xsan-node.service --now";
const MACHINE: &str = "--import --noreboot --noautoconsole --osinfo linux2020 --cpu qemu64 --network none --graphics none \
    --memorybacking source.type=memfd,access.mode=shared --memballoon none --rng none --controller usb,model=none";

/// A cluster of three hosts, each with the pool `pool`.
pub struct Lab {
    // Fields are dropped in order.
    hosts: BTreeMap<u8, Host>,
    pub network: Network,
    _directory: Cluster,
}

impl Lab {
    pub fn start() -> Result<Self> {
        Self::start_with(&["--devices /dev/sdb"; 3])
    }

    /// One host for each of these options of `init` and `join`.
    pub fn start_with(options: &[&str]) -> Result<Self> {
        let directory = Cluster::prepare(NodeOptions::default())?;
        let network = Network::start(directory.directory())?;
        let numbers = 1..=options.len() as u8;
        let hosts = Result::<_>::from_iter(numbers.map(|number| Ok((number, network.switch_on(number)?))))?;
        let lab = Self { hosts, network, _directory: directory };
        lab.run(1, &format!("xsan-cli init {}", options[0]))?;
        for (number, options) in (2..).zip(&options[1..]) {
            let token = lab.run(1, "xsan-cli token create | grep -o 'xsan1-[^ ]*'")?;
            lab.run(number, &format!("xsan-cli join {token} {options}"))?;
        }
        lab.run(1, "xsan-cli volume create --name parent --size 10GB")?;
        lab.on_all("systemctl enable libvirtd.service --now; xsan-cli libvirt create-pool --pool-name pool --volume-name parent")?;
        lab.run(
            1,
            &format!("xsan-cli cluster set guest-restart-delay {}s; xsan-cli health --wait", DELAY.as_secs()),
        )?;
        Ok(lab)
    }

    pub fn host(&self, number: u8) -> &Host {
        &self.hosts[&number]
    }

    /// Runs a script that must succeed, and returns its output.
    pub fn run(&self, number: u8, script: &str) -> Result<String> {
        let answer = self.host(number).run(script)?.succeeded().with_context(|| self.logs())?;
        Ok(answer.stdout.trim().to_owned())
    }

    #[track_caller]
    pub fn refuses(&self, number: u8, script: &str, reason: &str) {
        let answer = self.host(number).run(script).unwrap();
        assert!(answer.exit_code != Some(0) && answer.stdout.contains(reason), "{script}: {answer:?}");
    }

    /// Runs a script on all hosts at once.
    pub fn on_all(&self, script: &str) -> Result<()> {
        std::thread::scope(|scope| {
            let threads =
                Vec::from_iter(self.hosts.keys().map(|number| scope.spawn(|| self.run(*number, script))));
            threads.into_iter().try_for_each(|thread| thread.join().unwrap().map(drop))
        })
    }

    fn logs(&self) -> String {
        let log = |host: &Host| {
            host.run("hostname; grep -i 'guest\\|libvirt' /var/log/node.log | tail -n 8")
                .map(|log| log.stdout)
        };
        self.hosts.values().flat_map(log).collect()
    }

    /// Repeats a script until its output has this text.
    pub fn wait_for(&self, number: u8, script: &str, text: &str) -> Result<()> {
        let shown = until(&format!("{text} from {script}"), DEADLINE / 2, || {
            let output = self.host(number).run(script)?.stdout;
            Ok(if output.contains(text) { Look::Done(()) } else { Look::NotYet(output) })
        });
        shown.with_context(|| self.logs())
    }

    /// Defines a guest on the first host, with a new disk of each of these kinds. `install` is a `virt-install`.
    pub fn define(&self, name: &str, install: &str, buses: &[&str]) -> Result<()> {
        self.run(1, &format!("virsh vol-create-as pool {name} 16M; {install} {MACHINE} --name {name} --disk vol=pool/{name}"))?;
        buses.iter().try_for_each(|bus| {
            let create = format!("xsan-cli volume create --name {name}-{bus} --size 16MiB");
            self.run(1, &format!("{create}; xsan-cli vm attach {name} {name}-{bus} --bus {bus}")).map(drop)
        })
    }

    pub fn info(&self, number: u8, guest: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(number, &format!("xsan-cli --json vm info {guest}"))?)?)
    }

    /// Waits until a guest runs on another host than `old`, and returns that host. `asked` must be up.
    pub fn wait_elsewhere(&self, asked: u8, guest: &str, old: u8) -> Result<u8> {
        let found = until(&format!("{guest} to run elsewhere"), DEADLINE / 2, || {
            let info = self.info(asked, guest)?;
            let number = info["node"].as_str().and_then(|name| name.strip_prefix("host-")?.parse().ok());
            let number = number.filter(|number| *number != old && info["state"] == "running");
            Ok(number.map_or_else(|| Look::NotYet(info.to_string()), Look::Done))
        });
        found.with_context(|| self.logs())
    }

    pub fn qemu_state(&self, number: u8, guest: &str) -> Result<String> {
        self.run(number, &QEMU_STATE.replace("NAME", guest))
    }

    pub fn wait_for_qemu(&self, number: u8, guest: &str, state: &str) -> Result<()> {
        self.wait_for(
            number,
            &format!("echo \"<$({})>\"", QEMU_STATE.replace("NAME", guest)),
            &format!("<{state}>"),
        )
    }

    pub fn switch_off(&mut self, number: u8) -> Result<()> {
        self.network.switch_off(self.hosts.remove(&number).context("the host is off")?)
    }

    pub fn switch_on(&mut self, number: u8) -> Result<()> {
        self.hosts.insert(number, self.network.switch_on(number)?);
        Ok(())
    }

    /// A node is ready only with a quorum, so the hosts boot at once.
    pub fn switch_all_on(&mut self) -> Result<()> {
        self.hosts = Result::<_>::from_iter((1..=3).map(|number| Ok((number, self.network.boot(number)?))))?;
        self.on_all(START_SERVICES)
    }
}

/// Stands in for SSH: it leads to the other host's libvirtd, and records what it sends.
const SSH: &str = r#"#!/bin/bash
while [ "$1" != -- ]; do shift; done
exec 3<> "/dev/tcp/$2/16509"
cat <&3 &
tee -a /var/log/ssh >&3
kill $!
"#;
const IDLE: &str = "/usr/bin/virt-install --memory 64 --vcpus 1";

#[test]
fn one_command_changes_the_disks_of_a_protected_guest_to_vhost_user_and_back() {
    let lab = Lab::start().unwrap();
    lab.define("web", IDLE, &["nbd"]).unwrap();
    let buses = |number| {
        let list = "xsan-cli vm list | awk '$1 == \"web\" { print $(NF - 3) }' | xargs";
        lab.run(number, list).unwrap()
    };
    let more = "virsh vol-create-as pool image 16M --format qcow2
        virsh attach-disk web /run/xsan/pools/pool/image vdc --subdriver qcow2 --config
        virsh dumpxml web | sed '/<memoryBacking>/,/<.memoryBacking>/d' >/tmp/web.xml; virsh define /tmp/web.xml
        virsh start web; xsan-cli vm protect web";
    lab.run(1, more).unwrap();
    let plan = lab.run(1, "xsan-cli vm set web --bus vhost-user --dry-run").unwrap();
    for part in ["its format is qcow2", "gets shared memory", "block jobs"] {
        assert!(plan.contains(part), "{plan}");
    }
    lab.refuses(1, "xsan-cli vm set web --bus vhost-user", "only while it is shut off");
    lab.run(1, "virsh destroy web").unwrap();
    assert_eq!(buses(1), "file nbd file");
    lab.run(1, "xsan-cli vm set web --bus vhost-user").unwrap();
    assert!(lab.run(1, "xsan-cli vm set web --bus vhost-user").unwrap().contains("nothing changed"));

    // Another host has no socket yet. The guest now suits vhost-user, so a further disk gets it by itself.
    lab.run(2, "xsan-cli vm start web --on host-2; xsan-cli vm snapshot web a; virsh destroy web").unwrap();
    lab.run(2, "xsan-cli volume create --name new --size 16MiB; xsan-cli vm attach web new").unwrap();
    assert_eq!(buses(2), "vhost-user vhost-user file vhost-user");
    lab.run(2, "xsan-cli volume create --name gone --size 16MiB; xsan-cli vm attach web gone --target vdz")
        .unwrap();
    let back = lab.run(2, "xsan-cli volume delete gone --yes; xsan-cli vm set web --bus file").unwrap();
    assert!(back.contains("its socket is no volume"), "{back}");
    lab.run(2, "virsh detach-disk web vdz --config").unwrap();
    lab.wait_for(3, "xsan-cli vm info web | grep -c vdz", "0").unwrap();
    lab.run(3, "xsan-cli vm start web --on host-3").unwrap();
    assert_eq!(buses(3), "file nbd file nbd");
}

#[test]
fn a_guest_restarts_once_whatever_happens_to_its_host() {
    let lab = Lab::start().unwrap();
    lab.define("web", IDLE, &["nbd", "vhost-user"]).unwrap();
    lab.run(1, "virsh autostart web; virsh start web; xsan-cli vm protect web --priority high").unwrap();
    lab.wait_for(1, "virsh dominfo web", "Autostart:      disable").unwrap();
    assert!(lab.run(2, "xsan-cli node safe-to-stop host-1").unwrap().contains("the guests web run"));

    // A cut host pauses its run before the next one starts, and ends it at its return.
    lab.network.set_link(1, false).unwrap();
    lab.wait_for(2, "xsan-cli health", "its guests web restart on other hosts").unwrap();
    let second = lab.wait_elsewhere(2, "web", 1).unwrap();
    assert_eq!(lab.qemu_state(1, "web").unwrap(), "T");
    lab.network.set_link(1, true).unwrap();
    lab.wait_for_qemu(1, "web", "").unwrap();
    lab.wait_for(1, "echo \"<$(virsh list --all --name)>\"", "<>").unwrap();
    lab.run(1, "xsan-cli health --wait; xsan-cli events | grep 'guest web of host-1 starts at'").unwrap();

    // The unit's hook pauses the guests of a node that is killed.
    let kill = "kill -KILL $(cat /run/node.pid); flock /var/lib/xsan/node.lock rm /run/node.pid";
    lab.run(second, &format!("{kill}; xsan-control --data-dir /var/lib/xsan --pause-guests")).unwrap();
    lab.wait_for_qemu(second, "web", "T").unwrap();
    let third = lab.wait_elsewhere(1, "web", second).unwrap();
    lab.run(second, "xsan-control --data-dir /var/lib/xsan --end-paused-guests").unwrap();
    lab.wait_for_qemu(second, "web", "").unwrap();
    lab.run(second, START_NODE).unwrap();
    lab.run(second, "xsan-cli health --wait").unwrap();

    // A whole host stands still, and then goes on.
    let all = "for file in node libvirtd libvirt/qemu/web; do echo $(cat /run/$file.pid); done; pgrep -P $(cat /run/node.pid)";
    let all = lab.run(third, all).unwrap().replace('\n', " ");
    lab.run(third, &format!("kill -STOP {all}")).unwrap();
    let fourth = lab.wait_elsewhere(second, "web", third).unwrap();
    lab.run(third, &format!("kill -CONT {all}")).unwrap();
    let resumed = Instant::now();
    until("the old run to stop", DEADLINE, || {
        let state = lab.qemu_state(third, "web")?;
        Ok(if ["", "T", "Z"].contains(&state.as_str()) { Look::Done(()) } else { Look::NotYet(state) })
    })
    .unwrap();
    println!("the old run stopped {:.2?} after its host went on", resumed.elapsed());
    lab.wait_for_qemu(third, "web", "").unwrap();

    // A QEMU that crashes starts again. One that an operator ends does not, and its undefine ends the record.
    let first_id = lab.run(fourth, "virsh domid web; kill -KILL $(cat /run/libvirt/qemu/web.pid)").unwrap();
    lab.wait_for(
        fourth,
        &format!("virsh domid web | grep -vx '{first_id}' | grep -q '[0-9]' && echo again"),
        "again",
    )
    .unwrap();
    lab.wait_for(fourth, "xsan-cli vm info web", "running\n").unwrap();
    lab.run(fourth, "virsh destroy web").unwrap();
    lab.wait_for(second, "xsan-cli --json vm info web", "\"wanted\": false").unwrap();
    lab.refuses(second, "xsan-cli volume delete --yes web-nbd", "protected guest web");
    lab.run(fourth, "virsh undefine web --storage vda").unwrap();
    lab.refuses(second, "xsan-cli vm info web", "guest web is unknown");
    lab.refuses(second, "xsan-cli volume info pool/web", "does not exist");
}

#[test]
fn a_clean_stop_a_dead_libvirtd_and_a_lost_quorum_restart_nothing() {
    let lab = Lab::start().unwrap();
    lab.define("web", IDLE, &[]).unwrap();
    lab.define("plain", IDLE, &["nbd"]).unwrap();
    lab.run(1, "virsh start web; virsh start plain; xsan-cli vm protect web").unwrap();
    let pid = || lab.run(1, "cat /run/libvirt/qemu/web.pid").unwrap();
    let first = pid();

    lab.run(
        1,
        &format!(
            "kill -KILL $(cat /run/libvirtd.pid); {STOP_NODE}; xsan-control --data-dir /var/lib/xsan --pause-guests"
        ),
    )
    .unwrap();
    // The guests of a silent host were missing in this list.
    let listed: Value = serde_json::from_str(&lab.run(2, "xsan-cli --json vm list").unwrap()).unwrap();
    let listed = Vec::from_iter(
        listed.as_array().unwrap().iter().map(|one| format!("{} {}", one["vm"], one["state"])),
    );
    assert_eq!(listed, [r#""plain" "unknown""#, r#""web" "unknown""#]);
    lab.wait_for(2, "xsan-cli health", "do not restart elsewhere").unwrap();
    lab.wait_for(2, "xsan-cli events", "node host-1 had the running guests").unwrap();
    lab.refuses(2, "xsan-cli vm start plain --on host-2", "only host-1 has its definition");
    lab.refuses(2, "xsan-cli vm start web", "it may still run at host-1");
    // Nothing shows that a restart is not due, so this test has to sleep.
    std::thread::sleep(DELAY + DELAY / 4);
    assert_ne!(lab.qemu_state(1, "web").unwrap(), "T");
    lab.run(1, &format!("{START_NODE}; xsan-cli health --wait")).unwrap();

    lab.network.set_link(2, false).unwrap();
    lab.network.set_link(3, false).unwrap();
    lab.wait_for_qemu(1, "web", "T").unwrap();
    assert_ne!(lab.qemu_state(1, "plain").unwrap(), "T");
    std::thread::sleep(DELAY);
    lab.network.set_link(2, true).unwrap();
    lab.network.set_link(3, true).unwrap();
    lab.wait_for_qemu(1, "web", "S").unwrap();
    lab.run(1, "systemctl enable libvirtd.service --now").unwrap();
    lab.wait_for(2, "xsan-cli vm info web", "running\n").unwrap();
    assert_eq!((pid(), &lab.info(2, "web").unwrap()["node"]), (first, &"host-1".into()));

    // The disk of a guest that is shut off looked like an orphan.
    lab.run(1, "virsh destroy plain").unwrap();
    lab.wait_for(2, "xsan-cli volume info plain-nbd", "guest plain at host-1, which is shut off").unwrap();
    lab.run(2, "xsan-cli volume list | grep 'plain-nbd .* plain$'").unwrap();
    lab.run(2, "xsan-cli volume delete --yes plain-nbd 2>&1 | grep 'was a disk of guest plain at host-1'")
        .unwrap();
}

#[test]
fn a_guest_runs_once_after_a_rolling_restart_and_a_second_death_during_its_restart() {
    let mut lab = Lab::start().unwrap();
    lab.run(1, "xsan-cli policy set default --replica-count 3").unwrap();
    lab.define("web", IDLE, &["nbd", "vhost-user"]).unwrap();
    let pid = "cat /run/libvirt/qemu/web.pid";
    let first = lab
        .run(1, &format!("virsh start web > /dev/null; xsan-cli vm protect web > /dev/null; {pid}"))
        .unwrap();
    for number in 1..=3 {
        let maintenance = format!("xsan-cli node maintenance host-{number}");
        let restart = format!("{STOP_NODE}; {START_NODE}; kill -USR2 $(cat /var/lib/xsan/pool.lock)");
        lab.run(number, &format!("{maintenance} on; {restart}; {maintenance} off; xsan-cli health --wait"))
            .unwrap();
    }
    assert_eq!((lab.run(1, pid).unwrap(), &lab.info(2, "web").unwrap()["node"]), (first, &"host-1".into()));
    assert_ne!(lab.qemu_state(1, "web").unwrap(), "T");

    // The next host dies with the order to start it. That ends the quorum, until the first host is back.
    let hook = "/etc/libvirt/hooks/qemu";
    let script = r#"printf '#!/bin/sh\nwhile [ $2 = prepare -a -e /run/hang ]; do touch /run/hangs; sleep 0.1; done\n'"#;
    for number in [2, 3] {
        let install =
            format!("mkdir -p /etc/libvirt/hooks; {script} > {hook}; chmod +x {hook}; touch /run/hang");
        lab.run(number, &format!("{install}; kill -HUP $(cat /run/libvirtd.pid)")).unwrap();
    }
    lab.switch_off(1).unwrap();
    let second = until("a host to begin the start", DEADLINE, || {
        let hanging = [2, 3].into_iter().find(|number| lab.run(*number, "test -e /run/hangs").is_ok());
        Ok(hanging.map_or_else(|| Look::NotYet(lab.logs()), Look::Done))
    })
    .unwrap();
    lab.switch_off(second).unwrap();
    lab.run(5 - second, "rm /run/hang").unwrap();
    lab.switch_on(1).unwrap();
    let third = lab.wait_elsewhere(1, "web", second).unwrap();
    lab.switch_on(second).unwrap();
    lab.run(second, "xsan-cli health --wait").unwrap();
    for number in (1..=3).filter(|number| *number != third) {
        lab.wait_for(number, "echo \"<$(virsh list --all --name)>\"", "<>").unwrap();
    }
    assert_eq!(lab.run(third, "virsh domstate web").unwrap(), "running");
}

/// The old memory resumed after another host had written to the disk, and the synced files were gone.
/// A rollback restored only the base of a merged overlay. The template of a clone that had never run could be deleted.
#[test]
fn backing_files_are_neither_rolled_back_alone_nor_deleted() {
    let lab = Lab::start().unwrap();
    lab.define("web", IDLE, &[]).unwrap();
    lab.run(1, "virsh start web; xsan-cli vm snapshot web before").unwrap();
    lab.run(
        1,
        "virsh snapshot-create-as web top --disk-only --no-metadata; xsan-cli vm snapshot web between",
    )
    .unwrap();
    lab.run(1, "xsan-cli vm info web; virsh blockcommit web vda --active --pivot --wait; virsh destroy web")
        .unwrap();
    lab.run(1, "qemu-io -f raw -c 'write 0 4k' /run/xsan/pools/pool/web").unwrap();
    // Regression: the rollback changed the backing file of an overlay that no guest has.
    lab.wait_for(
        2,
        "xsan-cli vm rollback --yes web before",
        "pool/web is a backing file or data file of pool/web.top",
    )
    .unwrap();
    lab.run(1, "xsan-cli snapshot delete --yes pool/web.top@between; rm /run/xsan/pools/pool/web.top")
        .unwrap();
    lab.wait_for(2, "xsan-cli vm rollback --yes web before", "rolled back to pool/web@before").unwrap();
    lab.refuses(2, "xsan-cli vm rollback --yes web between", "pool/web@between lacks the data of an overlay");

    lab.define("clone", IDLE, &[]).unwrap();
    lab.run(
        1,
        "cd /run/xsan/pools/pool; truncate -s 1M base; qemu-img create -f qcow2 -b $PWD/base -F raw clone",
    )
    .unwrap();
    lab.run(1, "virt-xml clone --edit --disk driver.type=qcow2; xsan-cli vm protect clone").unwrap();
    lab.refuses(2, "xsan-cli volume delete --yes pool/base", "guest clone at host-1");
    // Regression: the overlay of a guest that is shut off did not count.
    lab.run(
        1,
        "xsan-cli snapshot create pool/base@old; qemu-io -f raw -c 'write 0 4k' /run/xsan/pools/pool/base",
    )
    .unwrap();
    lab.refuses(
        2,
        "xsan-cli snapshot rollback --yes pool/base@old",
        "pool/base is a backing file or data file of",
    );
    // Regression: the snapshot of the guest had only the tables of its disk.
    lab.run(1, "cd /run/xsan/pools/pool; qemu-img create -f qcow2 -o data_file=$PWD/data clone 1M").unwrap();
    lab.wait_for(1, "! xsan-cli vm snapshot clone tables 2>&1", "would lack pool/data").unwrap();
}

/// The guest restarted on the backing file of its new overlay, and so without its last writes.
#[test]
fn a_guest_does_not_restart_on_outdated_files() {
    const WRITE: &str = "virsh qemu-monitor-command --hmp";
    let mut lab = Lab::start().unwrap();
    for name in ["early", "merged", "late"] {
        lab.define(name, IDLE, &[]).unwrap();
        lab.run(1, &format!("virsh start {name}; xsan-cli vm protect {name}")).unwrap();
    }
    let snapshot = |name: &str| {
        let write = format!(
            "{WRITE} {name} 'qemu-io -d /machine/peripheral/virtio-disk0/virtio-backend \"write -f -P 7 0 4k\"'"
        );
        lab.run(1, &format!("virsh snapshot-create-as {name} top --disk-only; {write}")).unwrap();
    };
    for name in ["early", "merged"] {
        snapshot(name);
        lab.wait_for(2, &format!("xsan-cli volume info pool/{name}"), "(read-only)").unwrap();
    }
    lab.wait_for(2, "xsan-cli vm move early --dry-run", "its snapshots of libvirt").unwrap();
    lab.run(
        1,
        "virsh blockcommit merged vda --active --wait; xsan-cli volume info pool/merged | grep '(exclusive)'",
    )
    .unwrap();
    // The host reports nothing more.
    lab.run(1, "kill -STOP $(pgrep -x xsan-libvirt); virsh blockjob merged vda --pivot").unwrap();
    snapshot("late");
    lab.switch_off(1).unwrap();

    let host = lab.wait_elsewhere(2, "early", 1).unwrap();
    lab.run(host, "virsh domblklist early | grep early.top").unwrap();
    for file in ["merged", "late.top"] {
        lab.wait_for(2, "xsan-cli health", &format!("that wrote to pool/{file};")).unwrap();
    }
    let late = lab.info(2, "late").unwrap();
    assert_eq!(late["state"], "shut off");
    let host = late["node"].as_str().unwrap().trim_start_matches("host-").parse().unwrap();
    let edit = "virt-xml late --edit --disk clearxml=yes,path=/run/xsan/pools/pool/late.top,driver.type=qcow2,target=vda";
    lab.wait_for(host, edit, "defined successfully").unwrap();
    lab.run(host, "qemu-io -r -c 'read -P 7 0 4k' /run/xsan/pools/pool/late.top; xsan-cli vm start late")
        .unwrap();
    lab.run(host, "virsh domblklist late | grep late.top; ! xsan-cli health | grep 'guest late'").unwrap();

    // libvirt refused to undefine a guest with snapshots.
    lab.switch_on(1).unwrap();
    lab.wait_for(1, "echo \"<$(virsh list --all --name)>\"", "<>").unwrap();
}

#[test]
fn a_managed_save_keeps_its_disks_or_is_refused() {
    let mut lab = Lab::start().unwrap();
    lab.define("file", IDLE, &[]).unwrap();
    lab.define("nbd", IDLE, &["nbd"]).unwrap();
    lab.run(1, "virsh detach-disk --config nbd vda").unwrap();
    for guest in ["file", "nbd"] {
        let xml = lab.run(1, &format!("virsh dumpxml {guest}")).unwrap();
        lab.run(
            2,
            &format!("virsh pool-refresh pool; cat > guest.xml <<'END'\n{xml}\nEND\nvirsh define guest.xml"),
        )
        .unwrap();
        lab.run(1, &format!("virsh start {guest}; virsh managedsave {guest}")).unwrap();
        lab.refuses(2, &format!("virsh start {guest}"), if guest == "nbd" { "saved memory" } else { "busy" });
        lab.run(1, &format!("virsh start {guest}; virsh managedsave {guest}")).unwrap();
    }
    lab.refuses(2, "xsan-cli volume delete --yes nbd-nbd", "nbd at host-1, whose saved memory");
    lab.run(2, "xsan-cli volume export nbd-nbd copy.raw; xsan-cli volume export pool/file file.raw").unwrap();

    lab.define("forced", IDLE, &[]).unwrap();
    lab.run(1, "virsh start forced; xsan-cli vm protect forced; virsh managedsave forced").unwrap();
    lab.wait_for(2, "xsan-cli vm info forced", "with saved memory").unwrap();
    lab.switch_off(1).unwrap();
    lab.wait_for(2, "xsan-cli vm start forced", "give --force").unwrap();
    lab.run(2, "xsan-cli vm start forced --force").unwrap();
    lab.run(2, "virsh start file; virsh start nbd; virsh destroy file; virsh destroy nbd").unwrap();
    lab.switch_on(1).unwrap();
    lab.wait_for(1, "xsan-cli health", "run virsh managedsave-remove").unwrap();
    lab.wait_for(1, "virsh pool-info pool", "running").unwrap();
    lab.refuses(1, "virsh start nbd", "no longer fits");
    lab.refuses(1, "virsh start file", "busy");
    lab.run(1, "virsh start --force-boot nbd; virsh managedsave-remove file; virsh start file; xsan-cli health --wait").unwrap();
}

#[test]
fn local_things_are_named_and_uefi_variables_and_the_tpm_move_to_the_pool() {
    let lab = Lab::start().unwrap();
    lab.run(1, "truncate -s 1M /var/lib/install.iso").unwrap();
    lab.define("iso", &format!("{IDLE} --disk /var/lib/install.iso,device=cdrom"), &["vhost-user"]).unwrap();
    // Its socket has the name that 0.5.0 gave it.
    let bare = r"s/-[0-9a-f]*\.sock/.sock/";
    let link =
        format!("socket=$(xsan-cli vm socket iso-vhost-user); ln $socket $(echo $socket | sed '{bare}')");
    lab.run(1, &format!("{link}; virsh dumpxml iso | sed '{bare}' > /run/iso; virsh define /run/iso"))
        .unwrap();
    lab.run(1, "virsh start iso").unwrap();
    lab.refuses(1, "xsan-cli vm protect iso", "because of its disk sda");
    lab.refuses(2, "xsan-cli node evacuate host-1", "only its host has its disk sda");
    lab.run(1, "virsh change-media iso sda --eject --force --live --config; xsan-cli vm protect iso")
        .unwrap();
    lab.refuses(1, "XSAN_TRANSPORT=tls xsan-cli doctor", "at qemu+tls://192.168.1.1");
    lab.run(1, "XSAN_TRANSPORT=tcp xsan-cli doctor | grep 'its guests can move to host-'").unwrap();
    lab.refuses(2, "xsan-cli vm move iso --to host-2 --transport tls", "stays at host-1");
    // Regression: the memory went past SSH, in plain.
    let ssh = lab.network.directory.join("bin/ssh");
    std::fs::write(&ssh, SSH).unwrap();
    lab.run(1, &format!("chmod +x {}", ssh.display())).unwrap();
    lab.run(2, "xsan-cli node evacuate host-1 | grep 'iso  *host-1  *host-.  *moved'").unwrap();
    lab.run(1, "grep -qa pc.bios /var/log/ssh").unwrap();
    lab.run(
        2,
        "xsan-cli node evacuate host-1 --back --transport tcp; xsan-cli vm info iso | grep 'Node  *host-1'",
    )
    .unwrap();
    lab.run(1, "virsh destroy iso").unwrap();

    lab.define("efi", "/usr/bin/virt-install --memory 128 --vcpus 1 --boot uefi --tpm emulator", &[])
        .unwrap();
    lab.refuses(1, "xsan-cli vm protect efi", "start it once");
    let uuid = lab.run(1, "virsh start --paused efi > /dev/null; virsh domuuid efi").unwrap();
    let tpm = format!("/var/lib/libvirt/swtpm/{uuid}/tpm2");
    let state = |number| lab.run(number, &format!("sha256sum < {tpm}/tpm2-00.permall")).unwrap();
    // `vm snapshot` left the variables out without a word.
    lab.run(1, "xsan-cli vm snapshot efi a | grep 'lack data of nvram, tpm'").unwrap();
    lab.refuses(1, "xsan-cli vm protect efi", "shut it down");
    lab.run(1, "virsh destroy efi").unwrap();
    let first = state(1);
    lab.run(1, "xsan-cli vm protect efi").unwrap();
    lab.run(1, "cmp /var/lib/libvirt/qemu/nvram/efi_VARS.fd /run/xsan/pools/pool/*.nvram").unwrap();
    lab.wait_for(2, &format!("ls {tpm}/"), "tpm2-00.permall").unwrap();
    assert_eq!(state(2), first);
    lab.run(1, "xsan-cli vm snapshot efi b | grep -z '.nvram@b.*.tpm@b'; xsan-cli vm start efi --on host-3")
        .unwrap();
    lab.refuses(2, "xsan-cli vm rollback --yes efi b", "running guest efi at host-3");
    lab.run(3, "xsan-cli vm move efi --to host-2 --transport tcp").unwrap();
    lab.refuses(1, &format!("xsan-cli volume delete --yes pool/{uuid}.tpm"), "guest efi at host-2");
    lab.run(
        2,
        "virsh destroy efi; cd /run/xsan/pools/pool; for file in efi *.nvram; do echo new 1<> $file; done",
    )
    .unwrap();

    // Only a swtpm on the guest's host changes its TPM, even while nothing holds it. A refused swtpm_setup deleted it.
    let change = format!("swtpm_setup --tpm2 --tpm-state {tpm} --pcr-banks sha384 --reconfigure");
    lab.wait_for(2, &change, "Successfully").unwrap();
    let changed = state(1);
    lab.refuses(3, &change.replace("sha384", "sha256"), "error");
    assert!(changed != first && changed == state(3));

    // The memory of a TPM does not outlive its swtpm. One that has started before its link has another TPM.
    let early = format!("/var/lib/libvirt/swtpm/early-{uuid}");
    let start =
        "swtpm socket --tpm2 --daemon --flags not-need-init --ctrl type=unixio,path=/run/tpm --tpmstate";
    let control = "swtpm_ioctl --unix /run/tpm";
    lab.run(2, &format!("{start} dir={tpm}; {control} -v; {control} -s; ! ls {tpm}/ | grep volatile"))
        .unwrap();
    lab.run(2, &format!("while pgrep -x swtpm; do sleep 0.1; done; mkdir {early}; {start} dir={early}"))
        .unwrap();
    lab.refuses(
        2,
        &format!("mv {early} {early}.old; ln -s {tpm} {early}; {control} -v"),
        "PTM_STORE_VOLATILE",
    );
    lab.run(2, &format!("{control} -s; rm -r {early}*")).unwrap();

    lab.refuses(2, "xsan-cli vm rollback --yes efi a", ".nvram@a does not exist");
    let firsts = || {
        lab.run(2, "cd /run/xsan/pools/pool; for file in efi *.nvram; do head -c 3 $file | tr '\\0' 0; done")
            .unwrap()
    };
    assert_eq!(firsts(), "newnew");
    lab.wait_for(2, "xsan-cli vm rollback --yes efi b", "rolled back to pool/efi@b, pool/").unwrap();
    assert_eq!((firsts().as_str(), state(2)), ("000000", first));
    lab.run(2, "virsh dumpxml efi | grep /run/xsan/pools/pool/.*.nvram").unwrap();

    // Without its state, the guest must not get a new TPM.
    let file = format!("/run/xsan/pools/pool/{uuid}.tpm");
    lab.run(2, &format!("fallocate --punch-hole --length 1M {file}")).unwrap();
    lab.refuses(2, "virsh start efi", "Input/output error");
    lab.run(
        2,
        &format!(
            "for name in efi {uuid}.nvram {uuid}.tpm; do xsan-cli snapshot delete --yes pool/$name@b; done"
        ),
    )
    .unwrap();
    lab.run(2, &format!("xsan-cli snapshot delete --yes pool/efi@a; xsan-cli vm unprotect efi; rm {file}"))
        .unwrap();
    lab.wait_for(1, "echo \"<$(ls /var/lib/libvirt/swtpm)>\"", "<>").unwrap();
    lab.refuses(2, "virsh start efi", "Could not create directory");
    lab.refuses(2, "xsan-cli vm protect efi", "restore that file");
    lab.run(2, "virsh undefine efi --nvram --storage vda").unwrap();
}
