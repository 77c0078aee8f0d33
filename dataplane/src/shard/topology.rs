//! Selects the cores of the shards, and memory close to each core.
//!
//! Used by `boot` and `examine`; `pin` and `memory` run on the shard's own thread.

use std::io;

use core_affinity::CoreId;
use hwlocality::Topology;
use hwlocality::memory::binding::{Bytes, MemoryBindingFlags, MemoryBindingPolicy};
use hwlocality::object::types::ObjectType;
use xsan_common::config::{DeviceChanges, NodeConfig, Numa};
use xsan_formats::error::Code;
use xsan_formats::limits::SHARDS_MAX;

use super::nearness;
use crate::disk::buffers::BufferPool;

/// A core of this host that the process may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Core(CoreId);

impl Core {
    pub const fn number(&self) -> usize {
        self.0.id
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TopologyError {
    #[error("dataplane.cores: \"{text}\" is neither `auto` nor a list like 0-3,6")]
    Malformed { text: String },
    #[error("dataplane.cores: this process may not use core {core}, only {allowed}")]
    NotAllowed { core: usize, allowed: String },
    #[error("dataplane.cores: the system reports no usable cores")]
    None,
    #[error("{bytes} bytes of memory for shard buffers: {source}")]
    Memory { bytes: usize, source: io::Error },
}

impl TopologyError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Malformed { .. } | Self::NotAllowed { .. } | Self::None => Code::ConfigInvalid,
            Self::Memory { .. } => Code::MemoryShort,
        }
    }
}

/// The cores that `text` lists. `auto` selects as many as the node's devices can use.
///
/// It must run before any thread is pinned, because a pinned thread sees only its own core.
///
/// # Errors
/// 8 `ConfigInvalid`.
pub fn cores(config: &NodeConfig, text: &str) -> Result<Vec<Core>, TopologyError> {
    let allowed: Vec<usize> =
        core_affinity::get_core_ids().unwrap_or_default().into_iter().map(|core| core.id).collect();
    let mut chosen = choose(text, &allowed)?;
    if text == "auto" {
        // The start reports an unusable file later.
        let changes = DeviceChanges::load(config).unwrap_or_default().0;
        let (devices, card) = nearness::of(config, &changes.devices(config));
        chosen = narrow(chosen, physical_cores().unwrap_or_default(), &devices, card);
    }
    Ok(chosen.into_iter().map(|id| Core(CoreId { id })).collect())
}

/// Each store gets a shard, and a single store a second one for its clients.
pub fn useful_shards(stores: usize) -> usize {
    stores.clamp(2, SHARDS_MAX)
}

/// Takes as many of the `allowed` hardware threads as are useful. They share cores only if there are too few.
fn narrow(
    mut allowed: Vec<usize>,
    cores: Vec<(usize, usize)>,
    devices: &[Option<usize>],
    card: Option<usize>,
) -> Vec<usize> {
    let count = useful_shards(devices.len());
    if allowed.len() > count && cores.len() >= count {
        return propose(cores, count, devices, card);
    }
    allowed.split_off(allowed.len().saturating_sub(count))
}

fn choose(text: &str, allowed: &[usize]) -> Result<Vec<usize>, TopologyError> {
    let malformed = || TopologyError::Malformed { text: text.to_owned() };
    let mut chosen = Vec::new();
    if text == "auto" {
        chosen.extend(allowed);
    } else {
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first: usize = first.trim().parse().map_err(|_| malformed())?;
            let last: usize = last.trim().parse().map_err(|_| malformed())?;
            if last < first || last - first > SHARDS_MAX {
                return Err(malformed());
            }
            chosen.extend(first..=last);
        }
    }
    chosen.truncate(SHARDS_MAX);
    if let Some(core) = chosen.iter().find(|core| !allowed.contains(core)) {
        let allowed: Vec<String> = allowed.iter().map(usize::to_string).collect();
        return Err(TopologyError::NotAllowed { core: *core, allowed: allowed.join(",") });
    }
    if chosen.is_empty() { Err(TopologyError::None) } else { Ok(chosen) }
}

/// One hardware thread of each physical core that this process may use, with the core's NUMA node.
pub fn physical_cores() -> io::Result<Vec<(usize, usize)>> {
    let topology = Topology::new().map_err(|error| io::Error::other(error.to_string()))?;
    let allowed = core_affinity::get_core_ids().unwrap_or_default();
    let cores = topology.objects_with_type(ObjectType::Core).filter_map(|core| {
        let thread =
            core.cpuset()?.iter_set().map(usize::from).find(|id| allowed.contains(&CoreId { id: *id }))?;
        Some((thread, core.nodeset()?.first_set().map_or(0, usize::from)))
    });
    Ok(cores.collect())
}

/// Proposes the cores of the shards, in their order. `devices` and `card` are NUMA nodes, as far as known.
///
/// Each store gets a shard near its device. Further shards are near the network card.
/// The last cores are taken, because the first get most interrupts.
pub fn propose(
    mut cores: Vec<(usize, usize)>,
    count: usize,
    devices: &[Option<usize>],
    card: Option<usize>,
) -> Vec<usize> {
    let take = |shard: usize| {
        let wanted = devices.get(shard).copied().flatten().or(card);
        let near = cores.iter().rposition(|(_, node)| Some(*node) == wanted);
        cores.remove(near.unwrap_or(cores.len() - 1)).0
    };
    (0..count).map(take).collect()
}

/// Pins the calling thread to `core`.
pub fn pin(core: &Core) {
    if !core_affinity::set_for_current(core.0) {
        tracing::warn!(core = core.0.id, "the shard could not be pinned to its core; it runs on any");
    }
}

/// Allocates a pool of `bytes` for the shard on `core`, from the core's NUMA node unless `numa` is off.
///
/// If memory cannot be bound to a node, it logs a warning and uses memory of any node.
///
/// # Errors
/// 11 `MemoryShort`.
pub fn memory(core: &Core, bytes: usize, numa: Numa) -> Result<&'static BufferPool, TopologyError> {
    if numa == Numa::Auto {
        match bound_memory(core, bytes) {
            Ok(pool) => return Ok(pool),
            Err(error) => {
                tracing::warn!(core = core.0.id, bytes, %error, "the shard's memory is not bound to the NUMA node of its core; set dataplane.numa to \"off\" to allow this");
            }
        }
    }
    BufferPool::mapped(bytes).map_err(|source| TopologyError::Memory { bytes, source })
}

fn bound_memory(core: &Core, bytes: usize) -> io::Result<&'static BufferPool> {
    let failed = |error: &dyn std::fmt::Display| io::Error::other(error.to_string());
    // The bound memory refers to its topology, and both are kept until the process exits.
    let topology: &'static Topology = Box::leak(Box::new(Topology::new().map_err(|error| failed(&error))?));
    let units = topology.objects_with_type(ObjectType::PU);
    let unit = units.into_iter().find(|unit| unit.os_index() == Some(core.0.id));
    let nodes = unit
        .and_then(|unit| unit.nodeset())
        .ok_or_else(|| io::Error::other("the core's NUMA node is unknown"))?;
    let bound =
        topology.allocate_bound_memory(bytes, &*nodes, MemoryBindingPolicy::Bind, MemoryBindingFlags::STRICT);
    let memory = bound.map_err(|error| failed(&error))?;
    tracing::info!(core = core.0.id, numa_nodes = %&*nodes, bytes, "shard memory");
    let memory: &'static mut Bytes<'static> = Box::leak(Box::new(memory));
    Ok(BufferPool::from_static(memory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_of_cores() {
        let allowed = [0, 1, 2, 3, 6];
        assert_eq!(choose("auto", &allowed).unwrap(), allowed);
        assert_eq!(choose("0-2,6", &allowed).unwrap(), [0, 1, 2, 6]);
        assert!(matches!(choose("3-5", &allowed), Err(TopologyError::NotAllowed { core: 4, .. })));
        for malformed in ["", "a", "2-1", "1,,2", "0-99999"] {
            assert!(
                matches!(choose(malformed, &allowed), Err(TopologyError::Malformed { .. })),
                "{malformed}"
            );
        }
    }

    #[test]
    fn proposed_cores_are_near_the_devices_and_leave_most_to_guests() {
        let host = |count: usize| (0..count).map(|core| (core, core * 2 / count)).collect();
        assert_eq!(propose(host(16), 3, &[Some(0), Some(1), None], Some(0)), [7, 15, 6]);
        assert_eq!(propose(host(16), 2, &[Some(0)], Some(1)), [7, 15]);
        assert_eq!(propose(host(16), 4, &[None; 9], None), [15, 14, 13, 12]);
        assert_eq!(propose(host(2), 1, &[Some(5)], None), [1]);
        let auto =
            |threads, cores, stores| narrow((0..threads).collect(), host(cores), &vec![None; stores], None);
        assert_eq!(auto(64, 32, 3), [31, 30, 29], "the other cores stay free for guests");
        assert_eq!(auto(4, 2, 3), [1, 2, 3]);
        assert_eq!([auto(2, 2, 0), auto(2, 2, 8)], [[0, 1], [0, 1]]);
        assert!(!physical_cores().unwrap().is_empty());
    }

    #[test]
    fn memory_of_a_core_is_zeroed() {
        let core = cores(&NodeConfig::default(), "auto").unwrap()[0];
        for numa in [Numa::Auto, Numa::Off] {
            let pool = memory(&core, 32 << 20, numa).unwrap();
            assert!(pool.alloc(4096).unwrap().iter().all(|byte| *byte == 0));
        }
    }
}
