//! The settings of a host that suit the plan of its cores. This module only reads.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use xsan_common::config::Media;
use xsan_common::host::cores::{list_in, list_of, parse_list};
use xsan_common::host::nearness;

/// The only file that `tune` creates outside of XSAN's directories.
pub const IRQBALANCE_FILE: &str = "etc/systemd/system/irqbalance.service.d/xsan.conf";
pub const IRQBALANCE_START: &str = "[Service]\nEnvironment=IRQBALANCE_BANNED_CPULIST=";
/// The value of a file that does not exist.
pub const NONE: &str = "none";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    pub subject: String,
    pub file: PathBuf,
    pub now: String,
    pub wanted: String,
    pub reason: String,
}

impl Setting {
    pub fn differs(&self) -> bool {
        self.now != self.wanted
    }
}

/// The present value of a file. Some list all values, with the present one in brackets.
pub fn value_of(file: &Path) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let text = text.strip_prefix(IRQBALANCE_START).unwrap_or(&text);
    let chosen = text.split_whitespace().find_map(|word| word.strip_prefix('[')?.strip_suffix(']'));
    Some(chosen.unwrap_or(text.trim()).to_owned())
}

/// Returns nothing if the kernel lacks the file, or if the file `choices` does not offer the value.
fn choice(subject: String, file: PathBuf, choices: &str, wanted: &str, reason: &str) -> Option<Setting> {
    let offered = fs::read_to_string(file.with_file_name(choices)).ok()?;
    offered.split_whitespace().find(|word| word.trim_matches(['[', ']']) == wanted)?;
    Some(Setting {
        subject,
        now: value_of(&file)?,
        file,
        wanted: wanted.to_owned(),
        reason: reason.to_owned(),
    })
}

pub struct Machine {
    /// Tests have a made-up one.
    pub root: PathBuf,
    /// The cores of the shards.
    pub shards: Vec<usize>,
    /// The directories in sysfs of the node's block devices, and of the interface with its address.
    pub disks: Vec<(PathBuf, Media)>,
    pub interface: Option<PathBuf>,
    pub card_numa_node: Option<u32>,
}

impl Machine {
    fn cpu(&self, name: &str) -> PathBuf {
        self.root.join("sys/devices/system/cpu").join(name)
    }

    /// All settings that `tune` cares for, also those that have their value.
    pub fn settings(&self) -> Vec<Setting> {
        let governors = self.shards.iter().filter_map(|core| {
            // Several cores may share one policy.
            let file = fs::canonicalize(self.cpu(&format!("cpu{core}/cpufreq/scaling_governor"))).ok()?;
            let reason = "a shard sleeps often, so other governors keep its clock low";
            choice(
                "governor of a shard".to_owned(),
                file,
                "scaling_available_governors",
                "performance",
                reason,
            )
        });
        let schedulers = self.disks.iter().filter_map(|(disk, media)| {
            let (wanted, reason) = match media {
                Media::Ssd => ("none", "the node orders its requests itself, and a scheduler costs CPU time"),
                Media::Hdd => ("mq-deadline", "it sorts the requests of a hard disk, and starves none"),
            };
            let subject = format!("scheduler of {}", disk.file_name()?.display());
            choice(subject, disk.join("queue/scheduler"), "scheduler", wanted, reason)
        });
        let pages = self.root.join("sys/kernel/mm/transparent_hugepage/enabled");
        let wanted = if value_of(&pages).as_deref() == Some("always") { "always" } else { "madvise" };
        let pages = choice(
            "huge pages".to_owned(),
            pages,
            "enabled",
            wanted,
            "buffers and indexes miss the TLB less often",
        );
        let mut files = BTreeSet::new();
        let all = governors.chain(schedulers).chain(pages).chain(self.interrupts());
        all.filter(|setting| files.insert(setting.file.clone())).collect()
    }

    /// The cores that should get no interrupts: those of the shards, their second threads, and the isolated ones.
    fn quiet_cores(&self) -> BTreeSet<usize> {
        let siblings = self
            .shards
            .iter()
            .flat_map(|core| list_in(&self.cpu(&format!("cpu{core}/topology/thread_siblings_list"))));
        let isolated = ["isolated", "nohz_full"].into_iter().flat_map(|name| list_in(&self.cpu(name)));
        siblings.chain(self.shards.iter().copied()).chain(isolated).collect()
    }

    /// The other cores near the card, or else all others.
    fn interrupt_cores(&self) -> Vec<usize> {
        let near = self
            .card_numa_node
            .map(|node| self.root.join(format!("sys/devices/system/node/node{node}/cpulist")));
        let taken = self.quiet_cores();
        let free =
            |list: PathBuf| Vec::from_iter(list_in(&list).into_iter().filter(|core| !taken.contains(core)));
        near.into_iter()
            .chain([self.cpu("online")])
            .map(free)
            .find(|cores| !cores.is_empty())
            .unwrap_or_default()
    }

    fn interrupts(&self) -> Vec<Setting> {
        let (cores, mut settings) = (self.interrupt_cores(), Vec::new());
        let cards = self
            .interface
            .iter()
            .filter(|_| !cores.is_empty())
            .flat_map(|interface| nearness::hardware(interface));
        for card in cards {
            let bus = card.ancestors().find_map(|above| fs::read_dir(above.join("msi_irqs")).ok());
            for number in
                BTreeSet::from_iter(bus.into_iter().flatten().flatten().map(|entry| entry.file_name()))
            {
                let file = self.root.join("proc/irq").join(number).join("smp_affinity_list");
                let Some(now) = value_of(&file) else { continue };
                let fits = parse_list(&now).iter().all(|core| cores.contains(core));
                settings.push(Setting {
                    subject: format!("interrupt of {}", card.file_name().unwrap_or_default().display()),
                    file,
                    wanted: if fits { now.clone() } else { list_of(&cores) },
                    now,
                    reason: "the kernel receives packets there: near the card, and beside the shards"
                        .to_owned(),
                });
            }
        }
        let has_irqbalance = ["usr/lib", "lib"]
            .iter()
            .any(|lib| self.root.join(lib).join("systemd/system/irqbalance.service").exists());
        if has_irqbalance && !settings.is_empty() {
            // The list replaces irqbalance's own ban of the isolated cores.
            let file = self.root.join(IRQBALANCE_FILE);
            settings.push(Setting {
                subject: "cores that irqbalance avoids".to_owned(),
                now: value_of(&file).unwrap_or_else(|| NONE.to_owned()),
                file,
                wanted: list_of(&Vec::from_iter(self.quiet_cores())),
                reason: "it would move interrupts to the shards again".to_owned(),
            });
        }
        settings
    }

    /// The changes that only the operator can make.
    pub fn advice(&self) -> Option<String> {
        let own_ban = ["etc/default/irqbalance", "etc/sysconfig/irqbalance"].into_iter().find(|name| {
            let text = fs::read_to_string(self.root.join(name)).unwrap_or_default();
            text.lines().any(|line| line.trim_start().starts_with("IRQBALANCE_BANNED_CPU"))
        });
        let own_ban = own_ban.map(|name| {
            let cores = list_of(&Vec::from_iter(self.quiet_cores()));
            format!("/{name} bans cores itself, which overrides tune. Make sure that it bans {cores}.")
        });
        Some(Vec::from_iter(own_ban.into_iter().chain(self.isolation())).join("\n"))
            .filter(|text| !text.is_empty())
    }

    /// The parameter for the kernel that would help. `tune` never edits a boot loader.
    fn isolation(&self) -> Option<String> {
        let (isolated, online) = (list_in(&self.cpu("isolated")), list_in(&self.cpu("online")));
        let all = Vec::from_iter(BTreeSet::from_iter(isolated.iter().chain(&self.shards).copied()));
        (all.len() > isolated.len() && 2 * all.len() <= online.len()).then(|| {
            format!(
                "For the shortest latencies, add isolcpus={} to the kernel's command line, and set dataplane.poll to true.",
                list_of(&all)
            )
        })
    }
}
