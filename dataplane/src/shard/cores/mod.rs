//! Places the shards: their cores, their memory, the kernel's workers, and their stores.
//!
//! `host` and `nearness` read the machine, `plan` decides, and `watch` compares the result with the kernel's state.
//! Used by `boot`, `devices` and `examine`.

pub mod host;
mod nearness;
pub mod plan;
mod watch;

use std::io;

use core_affinity::CoreId;
use hwlocality::Topology;
use hwlocality::memory::binding::{MemoryBindingFlags, MemoryBindingPolicy};
use hwlocality::object::types::ObjectType;
use xsan_common::config::{Device, DeviceChanges, NodeConfig, Numa, Role};
use xsan_formats::error::Code;
use xsan_formats::ids::ShardIndex;
use xsan_formats::proto::DevicePlace;

use crate::disk::buffers::BufferPool;
use crate::disk::os;
use crate::disk::reactor::Reactor;
use plan::{Disk, Distance, Host, Thread, Wish};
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
}

impl CoresError {
    pub const fn code(&self) -> Code {
        match self {
            Self::NotPermitted { .. } | Self::None => Code::ConfigInvalid,
            Self::Unknown { .. } => Code::HostShort,
            Self::Memory { .. } => Code::MemoryShort,
        }
    }
}

/// The plan of one process.
pub struct Cores {
    /// Bound memory refers to its topology, and both are kept until the process exits.
    topology: Option<&'static Topology>,
    host: Host,
    shards: Vec<Thread>,
    numa: Numa,
    is_polling: bool,
    watched: Watched,
}

/// The capacity devices that a start would use. The start reports an unusable list of changes later.
pub fn capacity_devices(config: &NodeConfig) -> Vec<Device> {
    let devices = DeviceChanges::load(config).unwrap_or_default().0.devices(config);
    devices.into_iter().filter(|device| device.role == Role::Capacity).collect()
}

fn disk(device: &Device) -> Disk {
    // The file of a store does not exist before the first start.
    let path = device.path.ancestors().find(|path| path.exists());
    Disk { numa_node: path.and_then(nearness::of_device), thread: device.core.map(usize::from) }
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
        let disks = Vec::from_iter(capacity_devices(config).iter().map(disk));
        let pins = if matches!(wish, Wish::Named(_)) { Vec::new() } else { host::pins() };
        let shards = host.choose(wish, &disks, &pins).map_err(|core| {
            let permitted = Vec::from_iter(host.threads.iter().map(|thread| thread.number));
            CoresError::NotPermitted { core, permitted: host::list_of(&permitted) }
        })?;
        if shards.is_empty() {
            return Err(CoresError::None);
        }
        Ok(Self {
            topology,
            watched: Watched::new(&host, &shards),
            host,
            shards,
            numa: config.dataplane.numa,
            is_polling: !config.dataplane.poll.is_zero(),
        })
    }

    /// The hardware thread of each shard.
    pub fn shards(&self) -> &[Thread] {
        &self.shards
    }

    /// Returns the shard of each device. `loads` has the number of stores of each shard, and gets the new ones.
    pub fn assign<'a>(
        &self,
        loads: &mut [usize],
        devices: impl Iterator<Item = &'a Device>,
    ) -> Vec<ShardIndex> {
        let shards = self.host.assign(&self.shards, loads, &Vec::from_iter(devices.map(disk)));
        shards.into_iter().map(|shard| ShardIndex(shard as u16)).collect()
    }

    /// Notes the shard of each capacity device for `report`.
    pub fn set_devices<'a>(&self, devices: impl Iterator<Item = (ShardIndex, &'a Device)>) {
        let place = |(shard, device): (ShardIndex, &Device)| {
            let (shard, numa_node) = (usize::from(shard.0), disk(device).numa_node);
            let place = DevicePlace {
                path: device.path.display().to_string(),
                numa_node: numa_node.map(|node| node as u32),
                is_far: self.host.distance(&self.shards[shard], numa_node) == Distance::OtherSocket,
            };
            (shard, place)
        };
        self.report_devices(devices.map(place).collect());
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
