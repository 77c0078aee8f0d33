//! Places the shards: their cores, their memory, the kernel's workers, and their stores.
//!
//! `host` reads this machine and `foreign` another one, `plan` decides, and `watch` compares the result with the kernel's state.
//! Used by `boot`, `devices` and `examine`.

mod foreign;
pub mod host;
pub mod plan;
mod watch;

use std::io;
use std::path::{Path, PathBuf};

use core_affinity::CoreId;
use hwlocality::Topology;
use hwlocality::memory::binding::{MemoryBindingFlags, MemoryBindingPolicy};
use hwlocality::object::types::ObjectType;
use xsan_common::config::{Device, DeviceChanges, Identities, Media, NodeConfig, Numa, Role};
use xsan_common::host::cores::list_of;
use xsan_common::host::{disks, nearness};
use xsan_formats::error::Code;
use xsan_formats::ids::ShardIndex;
use xsan_formats::proto::{CorePlan, CoreReport, DevicePlace};

use crate::disk::buffers::BufferPool;
use crate::disk::os;
use crate::disk::reactor::Reactor;
use plan::{Disk, Distance, Drive, Host, Pin, Thread, Wish};
use watch::Watched;

#[derive(Debug, thiserror::Error)]
pub enum CoresError {
    #[error("dataplane.cores: this process may not use core {core}, only {permitted}")]
    NotPermitted { core: usize, permitted: String },
    #[error("dataplane.cores: the system reports no usable cores")]
    None,
    #[error("the cores of this host cannot be read: {source}")]
    Unknown { source: io::Error },
    #[error("{bytes} bytes of memory for shard buffers: {source}")]
    Memory { bytes: usize, source: io::Error },
    #[error("{file}: {problem}")]
    Foreign { file: PathBuf, problem: String },
}

impl CoresError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NotPermitted { .. } | Self::None => Code::ConfigInvalid,
            Self::Unknown { .. } => Code::HostShort,
            Self::Memory { .. } => Code::MemoryShort,
            Self::Foreign { .. } => Code::InvalidArgument,
        }
    }
}

/// The plan of one process.
pub struct Cores {
    /// Bound memory refers to its topology, and both are kept until the process exits.
    topology: Option<&'static Topology>,
    host: Host,
    shards: Vec<Thread>,
    /// The shards among which new drives are divided.
    budget: usize,
    /// The device and the place of each store that a start would open or format.
    stores: Vec<(String, Disk)>,
    numa: Numa,
    is_polling: bool,
    watched: Watched,
}

/// The devices that a start would use. The start reports an unusable list of changes later.
fn listed_devices(config: &NodeConfig) -> Vec<Device> {
    DeviceChanges::load(config).unwrap_or_default().0.devices(config)
}

pub fn capacity_devices(config: &NodeConfig) -> Vec<Device> {
    listed_devices(config).into_iter().filter(|device| device.role == Role::Capacity).collect()
}

fn disk(device: &Device) -> Disk {
    // The file of a store does not exist before the first start.
    let path = device.path.ancestors().find(|path| path.exists());
    Disk { numa_node: path.and_then(nearness::of_device), thread: device.core.map(usize::from) }
}

/// The capacity devices among all devices of a node.
fn drives(all: &[Device]) -> Vec<Drive> {
    let capacities = || all.iter().filter(|device| device.role == Role::Capacity);
    // A divided device cannot use the cache device that the operator has meant for it.
    let are_cached =
        capacities().count() < all.len() && capacities().all(|device| device.media == Media::Ssd);
    let drive = |device: &Device| Drive {
        disk: disk(device),
        is_fast: device.media == Media::Ssd
            && device.core.is_none()
            && !are_cached
            && nearness::is_nvme(&device.path),
        size_bytes: disks::size_bytes(&device.path).unwrap_or(0),
        stores: device.stores,
    };
    capacities().map(drive).collect()
}

impl Cores {
    /// The plan for `dataplane.cores`. Call it on a thread that is not pinned.
    ///
    /// # Errors
    /// 8 `ConfigInvalid`.
    pub fn configured(config: &NodeConfig) -> Result<Self, CoresError> {
        let named = config.dataplane.named_cores();
        Self::new(config, named.as_deref().map_or(Wish::Auto, Wish::Named))
    }

    /// One shard on the present core, for work with devices that starts no shard.
    pub fn single() -> Result<Self, CoresError> {
        Self::new(&NodeConfig::default(), Wish::Named(&[os::present_core() as usize]))
    }

    /// Like `configured`, for another wish.
    pub fn new(config: &NodeConfig, wish: Wish<'_>) -> Result<Self, CoresError> {
        let unread =
            |error: &_| tracing::warn!(%error, "hwloc cannot read the host, so shards ignore NUMA nodes");
        let topology =
            host::topology().inspect_err(unread).ok().map(|topology| &*Box::leak(Box::new(topology)));
        let host = host::read(topology, nearness::of_card(config.cluster.bind_ip));
        let host = host.map_err(|source| CoresError::Unknown { source })?;
        let (identities, mut devices) =
            (Identities::load(&config.cluster.data_dir).ok().flatten(), listed_devices(config));
        for device in &mut devices {
            let known = identities.as_ref().and_then(|identities| identities.at(&device.path));
            let stays = known.filter(|known| known.is_spared || !config.force_format.contains(&device.path));
            device.stores = stays.map(|known| known.stores).or(device.stores);
        }
        let names = devices.iter().filter(|device| device.role == Role::Capacity);
        let names = Vec::from_iter(names.map(|device| device.path.display().to_string()));
        let pins = if matches!(wish, Wish::Named(_)) { Vec::new() } else { host::pins() };
        Ok(Self { topology, ..Self::plan(config, host, (&names, &drives(&devices)), wish, &pins)? })
    }

    fn plan(
        config: &NodeConfig,
        host: Host,
        (names, drives): (&[String], &[Drive]),
        wish: Wish<'_>,
        pins: &[Pin],
    ) -> Result<Self, CoresError> {
        let (budget, mut stores) = (host.budget(wish), Vec::new());
        for ((name, drive), count) in names.iter().zip(drives).zip(plan::divide(drives, budget)) {
            stores.extend(std::iter::repeat_n((name.clone(), drive.disk), count.into()));
        }
        let disks = Vec::from_iter(stores.iter().map(|(_, disk)| *disk));
        let threads = host.choose(wish, &disks, pins).map_err(|core| {
            let permitted = Vec::from_iter(host.threads.iter().map(|thread| thread.number));
            CoresError::NotPermitted { core, permitted: list_of(&permitted) }
        })?;
        let shards = threads.repeat(config.dataplane.shards_per_core.into());
        if shards.is_empty() {
            return Err(CoresError::None);
        }
        let (numa, is_polling) = (config.dataplane.numa, !config.dataplane.poll.is_zero());
        let watched = Watched::new(&host, &shards);
        Ok(Self { topology: None, host, shards, budget, stores, numa, is_polling, watched })
    }

    /// The best plan for this host, for `xsan-cli tune`. With `is_kept`, it has the configured cores.
    ///
    /// # Errors
    /// 8 `ConfigInvalid`.
    pub fn tuned(config: &NodeConfig, is_kept: bool) -> Result<CorePlan, CoresError> {
        let present = config.dataplane.named_cores().unwrap_or_default();
        let cores =
            if is_kept { Self::configured(config)? } else { Self::new(config, Wish::Modest(&present))? };
        let (pins, is_chosen) =
            (host::pins(), |number: &&usize| cores.shards.iter().any(|one| one.number == **number));
        let flaw =
            |number: &usize| format!("core {number} {}", cores.host.flaw(*number, &cores.shards, &pins));
        let mut reasons = Vec::from_iter(present.iter().filter(|number| !is_chosen(number)).map(flaw));
        if (1..cores.shards.len()).contains(&present.len()) {
            reasons.push(format!("the stores and their clients can use {} shards", cores.shards.len()));
        }
        Ok(CorePlan { places: Some(cores.planned_report()), reasons })
    }

    /// Like `tuned`, for the host of a topology file. `foreign::read` explains the arguments.
    ///
    /// # Errors
    /// 2 `InvalidArgument`.
    pub fn foreign(file: &Path, devices: &[String], card: Option<&str>) -> Result<CorePlan, CoresError> {
        let (host, drives) = foreign::read(file, devices, card)?;
        let cores = Self::plan(&NodeConfig::default(), host, (devices, &drives), Wish::Modest(&[]), &[])?;
        Ok(CorePlan { places: Some(cores.planned_report()), reasons: Vec::new() })
    }

    /// The places that a start would give the shards and the stores.
    pub fn planned_report(&self) -> CoreReport {
        let disks = Vec::from_iter(self.stores.iter().map(|(_, disk)| *disk));
        let shards = self.host.assign(&self.shards, &mut vec![0; self.shards.len()], &disks);
        let places =
            shards.into_iter().zip(&self.stores).map(|(shard, (name, disk))| self.place(shard, name, *disk));
        self.report_devices(places.collect());
        self.report()
    }

    /// The number of stores that a format gives `new`. `others` may have it too.
    pub fn stores_of_new(&self, new: &Device, others: &[Device]) -> u8 {
        let all = Vec::from_iter(others.iter().filter(|other| other.path != new.path).chain([new]).cloned());
        plan::divide(&drives(&all), self.budget).pop().expect("it is a capacity device")
    }

    /// Whether two shards are on different sockets.
    pub fn are_far(&self, one: ShardIndex, other: ShardIndex) -> bool {
        let [one, other] = [one, other].map(|shard| &self.shards[usize::from(shard.0)]);
        self.host.distance(one, Some(other.numa_node)) == Distance::OtherSocket
    }

    /// The hardware thread of each shard.
    pub fn shards(&self) -> &[Thread] {
        &self.shards
    }

    /// Returns the shards of devices with that many stores. `loads` has the stores of each shard, and gets the new ones.
    pub fn assign<'a>(
        &self,
        loads: &mut [usize],
        devices: impl Iterator<Item = (&'a Device, u8)>,
    ) -> Vec<Vec<ShardIndex>> {
        let devices = Vec::from_iter(devices.map(|(device, count)| vec![disk(device); count.into()]));
        let mut shards = self.host.assign(&self.shards, loads, &devices.concat()).into_iter();
        let of_device = |stores: &Vec<Disk>| {
            shards.by_ref().take(stores.len()).map(|shard| ShardIndex(shard as u16)).collect()
        };
        devices.iter().map(of_device).collect()
    }

    /// Notes the shards of each capacity device for `report`.
    pub fn set_devices<'a>(&self, devices: impl Iterator<Item = (&'a [ShardIndex], &'a Device)>) {
        let mut places = Vec::new();
        for (shards, device) in devices {
            let (name, disk) = (device.path.display().to_string(), disk(device));
            places.extend(shards.iter().map(|shard| self.place(shard.0.into(), &name, disk)));
        }
        self.report_devices(places);
    }

    fn place(&self, shard: usize, name: &str, Disk { numa_node, .. }: Disk) -> (usize, DevicePlace) {
        let is_far = self.host.distance(&self.shards[shard], numa_node) == Distance::OtherSocket;
        (shard, DevicePlace { path: name.to_owned(), numa_node: numa_node.map(|node| node as u32), is_far })
    }

    /// Pins the calling thread to the core of a shard, and returns its buffers.
    ///
    /// They prefer the core's NUMA node. A strict binding would wait for as long as guests fill that node.
    ///
    /// # Errors
    /// 11 `MemoryShort`.
    pub fn enter(&self, shard: ShardIndex, bytes: usize) -> Result<&'static BufferPool, CoresError> {
        let Thread { number: core, numa_node, .. } = self.shards[usize::from(shard.0)];
        if !core_affinity::set_for_current(CoreId { id: core }) {
            tracing::warn!(core, "the shard could not be pinned to its core; it runs on any");
        }
        let bound = self.topology.filter(|_| self.numa == Numa::Auto).and_then(|topology| {
            let mut nodes = topology.objects_with_type(ObjectType::NUMANode);
            let near = nodes.find(|node| node.os_index() == Some(numa_node))?.nodeset()?;
            // Without the flag STRICT, hwloc's policy is a preference. `watch` reports memory that lies elsewhere.
            topology
                .allocate_bound_memory(bytes, &*near, MemoryBindingPolicy::Bind, MemoryBindingFlags::empty())
                .ok()
        });
        let pool = match bound {
            Some(memory) => BufferPool::from_static(Box::leak(Box::new(memory)).as_mut()),
            None => BufferPool::mapped(bytes).map_err(|source| CoresError::Memory { bytes, source })?,
        };
        tracing::info!(core, numa_node, bytes, "shard memory");
        self.watched.add(usize::from(shard.0), pool);
        Ok(pool)
    }

    /// Gives the kernel's workers of a shard their cores. By default they also use those of guests, even isolated ones.
    pub fn confine_workers(&self, shard: ShardIndex, reactor: &Reactor) {
        let cores = self.host.workers(&self.shards, usize::from(shard.0), self.is_polling);
        if let Err(error) = reactor.confine_workers(cores.into_iter()) {
            tracing::warn!(%error, "the kernel's workers for io_uring may run on any core");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_of_a_core_is_zeroed() {
        for numa in [Numa::Auto, Numa::Off] {
            let mut config = NodeConfig::default();
            config.dataplane.numa = numa;
            let pool = Cores::configured(&config).unwrap().enter(ShardIndex(0), 32 << 20).unwrap();
            assert!(pool.alloc(4096).unwrap().iter().all(|byte| *byte == 0));
        }
    }
}
