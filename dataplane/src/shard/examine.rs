//! The data plane's part of `xsan-cli doctor`: io_uring, memory, cores and devices, with the code that a start uses.
//!
//! Invariant: it changes no content. It writes only to a device that a start would format, and only what is there.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use xsan_common::config::size::Amount;
use xsan_common::config::{NodeConfig, Storage};
use xsan_common::host::findings::{Examination, Finding};
use xsan_common::host::{self, disks};
use xsan_formats::error::Code;
use xsan_formats::proto::{CoreReport, DevicePlace};
use xsan_formats::units::PAGE_SIZE;

use super::cores::plan::Wish;
use super::cores::{self, Cores};
use super::devices::{NodeKeys, check_named};
use super::memory::Needs;
use super::stores::STORE_BYTES_MIN;
use crate::disk::buffers::BufferPool;
use crate::disk::device::{DeviceError, DeviceOptions, FileDevice};
use crate::disk::driver::NoIoUring;
use crate::disk::os;
use crate::io::Device;
use crate::store::{Content, Store};

const FLUSHES: usize = 15;
/// A guest's fsync waits for the slowest replica. Devices with protection against power loss are far below this.
const FLUSH_SLOW: Duration = Duration::from_millis(2);
const PROBE_MEMORY_BYTES: usize = 32 << 20;

/// Examines the host for a node with this configuration. The devices of a node that `is_running` are left alone.
pub fn host(config: &NodeConfig, is_running: bool) -> Examination {
    let no_io_uring = NoIoUring::find();
    let mut findings = vec![match &no_io_uring {
        Ok(None) => Finding::ok("io_uring", "available"),
        Ok(Some(NoIoUring { cause, remedy })) => Finding::warning(
            "io_uring",
            format!("{cause}, so the node uses epoll and threads, with more system calls"),
            *remedy,
        ),
        Err(error) => {
            Finding::error(Code::HostShort, "io_uring", error.to_string(), "free memory or file descriptors")
        }
    }];
    if config.storage.devices.is_empty() {
        findings.push(directory(&config.cluster.data_dir));
    } else if !is_running {
        let examined = config.storage.devices.iter().map(|planned| device(&planned.path, config));
        findings.extend(examined.map(|found| found.unwrap_or_else(|refusal| refusal)));
    }
    findings.extend(config.storage.key_command.is_some().then(|| key(&config.storage)));
    let proposal = Cores::new(config, Wish::Modest(&[]));
    let proposed = proposal.as_ref().ok().map(numbers);
    match if config.config_file.is_some() { Cores::configured(config) } else { proposal } {
        Ok(cores) => {
            let devices = cores::capacity_devices(config);
            let mut message = format!("proposed: {}", proposed.as_deref().unwrap_or("none"));
            if config.config_file.is_some() {
                message = format!("configured: {}; {message}", config.dataplane.cores);
            }
            // `doctor` asks a node that runs for its own places.
            if !is_running {
                message.extend(places(&cores.planned_report()));
            }
            findings.push(Finding::ok("cores", message));
            let numbers = Vec::from_iter(cores.shards().iter().map(|thread| thread.number));
            findings.extend(polling(
                !config.dataplane.poll.is_zero(),
                &numbers,
                &HostCores::read(),
                matches!(no_io_uring, Ok(None)),
            ));
            let missing_bytes =
                if config.storage.devices.is_empty() { config.dataplane.file_size } else { 0 };
            let sizes = devices.iter().map(|device| disks::size_bytes(&device.path).unwrap_or(missing_bytes));
            let needs = Needs::of(&config.dataplane, numbers.len(), sizes.sum());
            let mut finding = memory(needs, matches!(no_io_uring, Ok(None)));
            if config.config_file.is_none() {
                finding.message += ", with the default settings";
            }
            findings.push(finding);
        }
        Err(error) => {
            findings.push(Finding::error(error.code(), "cores", error.to_string(), error.code().remedy()))
        }
    }
    Examination { findings, cores: proposed }
}

fn numbers(cores: &Cores) -> String {
    let numbers = std::collections::BTreeSet::from_iter(cores.shards().iter().map(|thread| thread.number));
    Vec::from_iter(numbers.iter().map(usize::to_string)).join(",")
}

/// Says which core serves each device, on a host with several NUMA nodes.
fn places(report: &CoreReport) -> Vec<String> {
    let on = |node: Option<u32>| {
        node.map_or("an unknown NUMA node".to_owned(), |node| format!("NUMA node {node}"))
    };
    let devices = report.shards.iter().flat_map(|shard| {
        shard.devices.iter().map(move |DevicePlace { path, numa_node, .. }| {
            format!(
                "; core {} on {} serves {path} on {}",
                shard.core,
                on(Some(shard.numa_node)),
                on(*numa_node)
            )
        })
    });
    let card = format!("; the network card is on {}", on(report.card_numa_node));
    devices.chain([card]).filter(|_| report.numa_nodes.len() > 1).collect()
}

fn key(storage: &Storage) -> Finding {
    match NodeKeys::fetch(storage.key_command.as_deref()).map(|keys| keys.wrapping_key(storage).err()) {
        Ok(None) => Finding::ok("storage.key_command", "prints a key, so new stores are encrypted"),
        Ok(Some(doubt)) => {
            let remedy = "stores that have this key still open, but no new store gets it";
            Finding::warning("storage.key_command", doubt.to_string(), remedy)
        }
        Err(error) => {
            Finding::error(error.code(), "storage.key_command", error.to_string(), error.code().remedy())
        }
    }
}

/// The cores of this host.
struct HostCores {
    count: usize,
    /// The scheduler places no thread on these by itself.
    isolated: Vec<usize>,
}

impl HostCores {
    fn read() -> Self {
        let list = |name| host::cores::list_in(&Path::new("/sys/devices/system/cpu").join(name));
        Self { count: list("online").len(), isolated: list("isolated") }
    }
}

/// Proposes polling for shards with cores of their own, and warns where it harms or has no effect.
fn polling(is_on: bool, cores: &[usize], host: &HostCores, has_io_uring: bool) -> Option<Finding> {
    let are_isolated = cores.iter().all(|core| host.isolated.contains(core));
    let warning = |message: &str, remedy: &str| Some(Finding::warning("polling", message, remedy));
    match (is_on, has_io_uring) {
        (true, false) => warning("dataplane.poll has no effect without io_uring", "remove the field"),
        (true, true) if cores.len() == host.count => warning(
            "the shards poll on all cores, which delays guests and the node's other processes",
            "leave at least one core out of dataplane.cores, or remove dataplane.poll",
        ),
        (true, true) => Some(Finding::ok("polling", "on; keep guests off the shards' cores")),
        (false, true) if are_isolated => Some(Finding::ok(
            "polling",
            "proposed, because the shards' cores are isolated: set dataplane.poll to true for shorter latencies",
        )),
        (false, _) => None,
    }
}

fn memory(needs: Needs, is_locked: bool) -> Finding {
    let (buffers, limit) = (needs.buffers, os::memlock_limit());
    if needs.leave_half() && is_locked && !host::may_lock_memory() && limit < buffers {
        let message = format!(
            "the node is faster if it can lock {}, but the limit of this user is {}",
            Amount(buffers),
            Amount(limit)
        );
        let remedy = if host::is_container() {
            host::memlock_remedy()
        } else {
            "run the command as root, or raise ulimit -l"
        };
        return Finding::warning("memory", message, remedy);
    }
    let remedy = "add memory, lower dataplane.checksum_cache, or give the node fewer devices";
    match (needs.fit(), needs.leave_half()) {
        (false, _) => Finding::error(Code::MemoryShort, "memory", needs.to_string(), remedy),
        (true, false) => Finding::warning("memory", needs.to_string(), remedy),
        (true, true) => Finding::ok("memory", needs.to_string()),
    }
}

fn refusal(subject: &str, error: &DeviceError) -> Finding {
    let remedy = match error {
        DeviceError::Open { source, .. } if source.kind() == std::io::ErrorKind::PermissionDenied => {
            "run the command as root"
        }
        DeviceError::Locked { .. } => "name another device; lsblk shows what uses this one",
        _ => "name another device; lsblk lists them",
    };
    Finding::error(error.code(), subject, error.to_string(), remedy)
}

/// Returns the finding of a usable device, or the reason why it is refused.
fn device(path: &Path, config: &NodeConfig) -> Result<Finding, Finding> {
    let subject = &path.display().to_string();
    let unusable = |error: &dyn std::fmt::Display| {
        Finding::error(Code::DeviceUnusable, subject, error.to_string(), "check the device, or name another")
    };
    let options = DeviceOptions {
        lock_wait: Duration::from_secs(1),
        ..DeviceOptions::new(path).minimum(STORE_BYTES_MIN)
    };
    let device = FileDevice::open(&options).map_err(|error| refusal(subject, &error))?;
    let pool = BufferPool::mapped(PROBE_MEMORY_BYTES).map_err(|error| unusable(&error))?;
    let (size, is_forced) = (device.size_bytes(), config.force_format.iter().any(|forced| forced == path));
    let found = Store::probe(&device, pool).map_err(|error| unusable(&error))?;
    let is_store = matches!(found, Content::Ours { .. });
    let content = match found {
        Content::Blank | Content::Unfinished { .. } => {
            return Ok(flushes(subject, &format!("{}, empty", Amount(size)), &device));
        }
        Content::Ours { cluster, node, .. }
            if cluster == config.cluster_id_of_stores() && node == config.numeric_id && !is_forced =>
        {
            return Ok(Finding::ok(subject, format!("{}, holds a store of this node", Amount(size))));
        }
        Content::Ours { cluster, node, .. } => format!("a store of node {node} of cluster {}", cluster.name),
        Content::OtherVersion { .. } => "a store of a newer release".to_owned(),
        Content::Foreign(kind) => kind.name().to_owned(),
    };
    if is_forced {
        check_named(&[path.to_owned()], &config.given_up, pool).map_err(|error| {
            let message = error.to_string();
            let message = message.strip_prefix(&format!("{subject}: ")).unwrap_or(&message);
            Finding::error(error.code(), subject, message.to_owned(), error.code().remedy())
        })?;
        return Ok(flushes(
            subject,
            &format!("{}, holds {content}, which will be erased", Amount(size)),
            &device,
        ));
    }
    let remedy = match config.established {
        true => {
            "the path may name another disk than before; start the node, which leaves this disk alone, and follow xsan-cli health"
        }
        false if is_store => {
            "if its cluster still exists, do not run init: remove the node from that cluster, then join with --force-format and this path; if the cluster is gone for good, add --force-format with this path; or name another device"
        }
        false => "name another device; to destroy the content of this one, add --force-format with its path",
    };
    Err(Finding::error(Code::DeviceInUse, subject, format!("holds {content}"), remedy))
}

/// Examines the file system of a node without devices, with a file that has no name afterwards.
fn directory(data_dir: &Path) -> Finding {
    let existing = data_dir.ancestors().find(|path| path.exists()).unwrap_or(data_dir);
    let (subject, path) =
        (&data_dir.display().to_string(), existing.join(format!(".xsan-doctor-{}", std::process::id())));
    let opened = FileDevice::open(&DeviceOptions::new(&path).create(PAGE_SIZE as u64));
    // The file does not exist if its creation has failed.
    let _ = fs::remove_file(&path);
    match opened {
        Ok(file) => {
            flushes(subject, "no devices are named, so the node keeps its data in a file here", &file)
        }
        Err(error) => Finding::error(
            Code::DataDirUnusable,
            subject,
            error.to_string(),
            "run the command as root, or name devices with --devices",
        ),
    }
}

/// Times writes of one page, each with a flush.
fn flushes(subject: &str, description: &str, device: &FileDevice) -> Finding {
    let mut page = [0; PAGE_SIZE];
    let timed = device.read_at(0, &mut page).and_then(|()| {
        let once = |_| {
            let started = Instant::now();
            device.write_at(0, &page).and_then(|()| device.flush()).map(|()| started.elapsed())
        };
        (0..FLUSHES).map(once).collect::<Result<Vec<_>, _>>()
    });
    let mut times = match timed {
        Ok(times) => times,
        Err(error) => {
            return Finding::error(
                Code::DeviceUnusable,
                subject,
                format!("a write fails: {error}"),
                "check the device, or name another",
            );
        }
    };
    times.sort();
    let (median, cache) =
        (times[FLUSHES / 2], if device.is_write_through() { ", no volatile cache" } else { "" });
    let message = format!("{description}{cache}; a write with a flush takes {} µs", median.as_micros());
    if median > FLUSH_SLOW {
        let remedy = "each fsync of a guest takes at least as long; prefer an SSD with protection against power loss, also as cache of a hard disk";
        return Finding::warning(subject, message, remedy);
    }
    Finding::ok(subject, message)
}

#[cfg(test)]
mod polling_tests {
    use xsan_common::host::findings::Verdict;

    use super::*;

    #[test]
    fn polling_is_proposed_only_for_isolated_cores() {
        let host = HostCores { count: 4, isolated: vec![2, 3] };
        let verdict =
            |is_on, cores: &[usize], has_ring| polling(is_on, cores, &host, has_ring).map(|one| one.verdict);
        assert_eq!(verdict(false, &[2, 3], true), Some(Verdict::Ok));
        assert_eq!([verdict(false, &[1, 2], true), verdict(false, &[2, 3], false)], [None, None]);
        assert_eq!(verdict(true, &[1, 2], true), Some(Verdict::Ok));
        assert_eq!(
            [verdict(true, &[0, 1, 2, 3], true), verdict(true, &[2], false)],
            [Some(Verdict::Warning); 2]
        );
    }
}
