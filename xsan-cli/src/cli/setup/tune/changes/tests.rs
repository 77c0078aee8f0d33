//! `tune` on a made-up host with two sockets, SMT, governors and irqbalance.

use std::os::unix::fs::{PermissionsExt, symlink};

use xsan_common::config::{Media, NodeConfig};

use super::*;
use crate::cli::setup::tune::settings::Machine;

const CONFIGURATION: &str = "etc/xsan/node.conf";

struct Host(tempfile::TempDir);

impl Host {
    fn new() -> Self {
        let host = Self(tempfile::tempdir().unwrap());
        for (name, text) in [
            ("sys/devices/system/cpu/online", "0-15"),
            ("sys/devices/system/cpu/isolated", "4"),
            ("sys/devices/system/node/node1/cpulist", "4-7,12-15"),
            ("sys/devices/pci/card/msi_irqs/40", "msix"),
            ("sys/devices/pci/card/msi_irqs/41", "msix"),
            ("sys/devices/pci/card/net/eth0/device", ""),
            ("sys/class/net/bond0/mtu", "9000"),
            ("usr/lib/systemd/system/irqbalance.service", ""),
            (CONFIGURATION, "{}"),
        ] {
            host.write(name, text);
        }
        symlink(host.path("sys/devices/pci/card/net/eth0"), host.path("sys/class/net/bond0/lower_eth0"))
            .unwrap();
        host.boot();
        host
    }

    /// Gives the kernel's files their defaults.
    fn boot(&self) {
        for core in 5..8 {
            let cpu = |name| format!("sys/devices/system/cpu/cpu{core}/{name}");
            self.write(&cpu("topology/thread_siblings_list"), &format!("{core},{}", core + 8));
            self.write(&cpu("cpufreq/scaling_governor"), "powersave");
            self.write(&cpu("cpufreq/scaling_available_governors"), "performance powersave");
        }
        self.write("sys/block/nvme0n1/queue/scheduler", "none [mq-deadline] kyber");
        self.write("sys/block/sda/queue/scheduler", "none mq-deadline [bfq]");
        self.write("sys/block/dm-0/queue/scheduler", "none");
        self.write("sys/kernel/mm/transparent_hugepage/enabled", "always madvise [never]");
        self.write("proc/irq/40/smp_affinity_list", "0-15");
        self.write("proc/irq/41/smp_affinity_list", "5");
        self.write(VALUES_FILE, "");
        fs::remove_file(self.path(VALUES_FILE)).unwrap();
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().canonicalize().unwrap().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap())
            .and_then(|()| fs::write(self.path(name), text))
            .unwrap();
    }

    fn machine(&self, shards: &[usize]) -> Machine {
        let disks = [("nvme0n1", Media::Ssd), ("sda", Media::Hdd), ("dm-0", Media::Hdd)];
        Machine {
            root: self.path(""),
            shards: shards.to_vec(),
            disks: disks.map(|(name, media)| (self.path("sys/block").join(name), media)).into(),
            interface: Some(self.path("sys/class/net/bond0")),
            card_numa_node: Some(1),
        }
    }

    fn differences(&self, shards: &[usize]) -> Vec<String> {
        let settings = self.machine(shards).settings().into_iter().filter(Setting::differs);
        settings.map(|Setting { subject, now, wanted, .. }| format!("{subject}: {now} > {wanted}")).collect()
    }

    fn apply(&self, shards: &[usize], cores: Option<&str>) -> Result<(), Failure> {
        let cores = cores.map(|wanted| Setting {
            subject: String::new(),
            file: self.path(CONFIGURATION),
            now: String::new(),
            wanted: wanted.to_owned(),
            reason: String::new(),
        });
        Changes::open(&self.path(""))?.apply(cores.as_ref(), &mut self.machine(shards).settings())
    }

    fn undo(&self) -> String {
        Changes::open(&self.path("")).and_then(Changes::undo).unwrap().1
    }

    /// The values of all files.
    fn values(&self) -> BTreeMap<PathBuf, Option<String>> {
        let (mut values, mut directories) = (BTreeMap::new(), vec![self.path("")]);
        while let Some(directory) = directories.pop() {
            for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
                if path.is_dir() {
                    directories.push(path)
                } else {
                    _ = values.insert(path.clone(), value_of(&path))
                }
            }
        }
        values
    }

    fn cores(&self) -> String {
        NodeConfig::read_file(&self.path(CONFIGURATION)).unwrap().dataplane.cores
    }
}

#[test]
fn undo_restores_every_value_also_after_other_cores_and_a_boot() {
    let host = Host::new();
    let before = host.values();
    let wanted = [
        "governor of a shard: powersave > performance",
        "governor of a shard: powersave > performance",
        "scheduler of nvme0n1: mq-deadline > none",
        "scheduler of sda: bfq > mq-deadline",
        "huge pages: never > madvise",
        "interrupt of eth0: 0-15 > 5,12-13",
        "cores that irqbalance avoids: none > 4,6-7,14-15",
    ];
    assert_eq!(host.differences(&[6, 7]), wanted);
    assert!(host.machine(&[6, 7]).advice().unwrap().contains("isolcpus=4,6-7 "));
    host.write("etc/default/irqbalance", "IRQBALANCE_BANNED_CPUS=1\n");
    assert!(host.machine(&[6, 7]).advice().unwrap().contains("bans 4,6-7,14-15"));
    fs::remove_file(host.path("etc/default/irqbalance")).unwrap();
    for has_booted in [false, true] {
        host.apply(&[6, 7], Some("6-7")).unwrap();
        assert_eq!((host.differences(&[6, 7]), host.cores()), (Vec::new(), "6-7".to_owned()));
        host.apply(&[5, 6], Some("5-6")).unwrap();
        let governor = |core| {
            value_of(&host.path(&format!("sys/devices/system/cpu/cpu{core}/cpufreq/scaling_governor")))
        };
        assert_eq!([5, 7].map(|core| governor(core).unwrap()), ["performance", "powersave"]);
        if has_booted {
            host.boot();
            host.apply(&[5, 6], None).unwrap();
        }
        assert!(is_applied(&host.path("")) && host.differences(&[5, 6]).is_empty());
        host.undo();
        assert_eq!(host.values(), before);
        host.boot();
    }
}

#[test]
fn a_configuration_keeps_its_comments_and_its_mode() {
    let host = Host::new();
    let mode = || fs::metadata(host.path(CONFIGURATION)).unwrap().mode() & 0o777;
    for text in [
        "\u{feff}# größer\r\n{ \"dataplane\": { \"cores\": [0, 1], } }\r\n",
        "{ // \"cores\": \"6-7\"\n \"dataplane\": { \"cores\" : 2 /* two */ } }",
        "{ \"dataplane\": { # none yet\n } }",
        "{ \"dataplane\": { \"poll\": true } }",
        "{ \"network\": {} }",
    ] {
        host.write(CONFIGURATION, text);
        fs::set_permissions(host.path(CONFIGURATION), fs::Permissions::from_mode(0o640)).unwrap();
        host.apply(&[6, 7], Some("6-7")).unwrap();
        assert_eq!((host.cores(), mode()), ("6-7".to_owned(), 0o640), "{text}");
        host.undo();
        assert_eq!(fs::read_to_string(host.path(CONFIGURATION)).unwrap(), text);
    }
}

#[test]
fn later_edits_of_the_operator_stay() {
    let host = Host::new();
    host.apply(&[6, 7], Some("6-7")).unwrap();
    host.write(CONFIGURATION, &format!("# mine\n{}", fs::read_to_string(host.path(CONFIGURATION)).unwrap()));
    host.undo();
    assert_eq!(fs::read_to_string(host.path(CONFIGURATION)).unwrap(), "# mine\n{}");
    host.apply(&[6, 7], Some("6-7")).unwrap();
    host.write(CONFIGURATION, "{ \"dataplane\": { \"cores\": \"1-2\" } }");
    assert!(host.undo().contains("was edited since") && host.cores() == "1-2");
}

#[test]
fn a_file_in_utf_16_is_refused_before_any_change() {
    let host = Host::new();
    host.write(CONFIGURATION, "{\0}\0");
    let before = host.values();
    assert_eq!(host.apply(&[6, 7], Some("6-7")).unwrap_err().code(), Code::FileUnusable);
    assert_eq!(host.values(), before);
}
