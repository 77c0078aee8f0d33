//! The groups in which a volume has writes that may not be stable, so that a flush asks only these.
//!
//! All shards of the process share this knowledge. The simulator uses it too.
//!
//! It is complete only while no other node can write, and only after a flush of all groups under the same map.
//! Earlier maps may have had other writers, and an earlier process has not passed its knowledge on.
//!
//! Invariant: a write is noted before its client gets the answer.

use std::cell::RefCell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, MapVersion, NodeId, VolumeId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{ClusterMap, Volume};
use xsan_protocol::mutation::Mutation;

use crate::hash::DeterministicMap;

/// Groups of a larger pool share these places.
const PLACES: usize = GROUPS_PER_POOL as usize;
/// A client that has flushed after each of this many writes will probably do so again.
const STREAK_MIN: u64 = 2;

/// The dirty groups of one volume.
#[derive(Debug)]
pub struct DirtyGroups {
    /// The number of writes to each group, and the number that were flushed.
    written: [AtomicU64; PLACES],
    flushed: [AtomicU64; PLACES],
    /// The newest map under which a flush of all groups began and succeeded. 0: none.
    complete_in: AtomicU64,
    /// Writes since the last flush, counted up to 2.
    writes: AtomicU64,
    /// The number of flushes in a row that followed a single write.
    streak: AtomicU64,
}

/// A flush that has begun.
#[derive(Debug)]
pub struct Cover {
    /// The places that were dirty, in order, with their writes until then.
    places: Vec<(usize, u64)>,
    /// `Some`: it must flush all groups. It began under this map.
    all: Option<MapVersion>,
}

fn place(group: GroupId) -> usize {
    usize::from(group.index()) % PLACES
}

/// Whether only this node can write to the volume, and to one pool. The node also needs its lease.
pub fn is_sole_writer(map: &ClusterMap, volume: &Volume, node: NodeId) -> bool {
    map.feature_level >= FeatureLevel::HOLDS
        && volume.attached_nodes == [node]
        && (!volume.is_claimed || Mutation::ClaimUnnoticed.is_on())
        && map.moves.get(&volume.lineage).is_none()
}

impl Default for DirtyGroups {
    fn default() -> Self {
        let (zero, zeroes) = (AtomicU64::default, || std::array::from_fn(|_| AtomicU64::new(0)));
        Self { written: zeroes(), flushed: zeroes(), complete_in: zero(), writes: zero(), streak: zero() }
    }
}

impl DirtyGroups {
    /// Counts a write that begins. Returns whether a flush will probably follow, so that the write should include it.
    pub fn begin_write(&self) -> bool {
        let earlier = self.writes.load(Relaxed);
        if earlier < 2 {
            self.writes.store(earlier + 1, Relaxed);
        }
        earlier == 0 && self.streak.load(Relaxed) >= STREAK_MIN
    }

    /// A group has carried out a write, and has not flushed it.
    pub fn on_written(&self, group: GroupId) {
        self.written[place(group)].fetch_add(1, SeqCst);
    }

    /// Begins a flush under the map `version`.
    pub fn begin_flush(&self, version: MapVersion, is_sole_writer: bool) -> Cover {
        match self.writes.swap(0, Relaxed) {
            0 => {}
            1 if is_sole_writer => drop(self.streak.fetch_add(1, Relaxed)),
            _ => self.streak.store(0, Relaxed),
        }
        let complete_in = self.complete_in.load(SeqCst);
        let is_complete = complete_in == version.0 || complete_in == 0 && Mutation::DirtyForgotten.is_on();
        let written = self.written.iter().map(|written| written.load(SeqCst)).enumerate();
        Cover {
            places: written.filter(|(place, count)| *count > self.flushed[*place].load(SeqCst)).collect(),
            all: (!is_complete || !is_sole_writer).then_some(version),
        }
    }

    /// All groups that the flush needs have answered it.
    pub fn on_flushed(&self, cover: &Cover) {
        for (place, count) in &cover.places {
            self.flushed[*place].fetch_max(*count, SeqCst);
        }
        self.complete_in.fetch_max(cover.all.map_or(0, |version| version.0), SeqCst);
    }
}

impl Cover {
    /// Whether the flush needs no group.
    pub const fn is_empty(&self) -> bool {
        self.all.is_none() && self.places.is_empty()
    }

    pub fn needs(&self, group: GroupId) -> bool {
        self.all.is_some() || self.places.binary_search_by_key(&place(group), |(place, _)| *place).is_ok()
    }
}

/// The dirty groups of all volumes of a process. A shard locks it only at its first use of a volume.
pub type SharedDirty = Arc<Mutex<DeterministicMap<VolumeId, Weak<DirtyGroups>>>>;

/// The volumes that one shard has used.
pub struct DirtyVolumes {
    shared: SharedDirty,
    own: RefCell<DeterministicMap<VolumeId, Arc<DirtyGroups>>>,
}

impl DirtyVolumes {
    pub fn new(shared: SharedDirty) -> Self {
        Self { shared, own: RefCell::default() }
    }

    /// Calls `act` with the dirty groups of a volume.
    pub fn with<T>(&self, volume: VolumeId, act: impl FnOnce(&Arc<DirtyGroups>) -> T) -> T {
        act(self.own.borrow_mut().entry(volume).or_insert_with(|| {
            let mut shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
            shared.retain(|_, groups| groups.strong_count() > 0);
            let groups = shared.get(&volume).and_then(Weak::upgrade).unwrap_or_default();
            shared.insert(volume, Arc::downgrade(&groups));
            groups
        }))
    }

    /// Forgets the volumes that are not attached here any more.
    pub fn on_map(&self, map: &ClusterMap, node: NodeId) {
        let is_here =
            |id: &VolumeId| map.volumes.get(id).is_some_and(|volume| volume.attached_nodes.contains(&node));
        self.own.borrow_mut().retain(|id, _| is_here(id));
    }
}

#[cfg(test)]
mod tests;
