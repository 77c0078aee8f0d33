//! The groups in which a volume has writes that may not be stable, so that a flush asks only these.
//!
//! All shards of the process share this knowledge. The simulator uses it too.
//!
//! It is complete only while no other node can write, and only after a flush of all groups under the same map.
//! Earlier maps may have had other writers, and an earlier process has not passed its knowledge on.
//!
//! A group whose members all lose power may lose such writes. The flushes of the present connections then fail.
//!
//! Invariant: a write is noted before its client gets the answer.

use std::cell::{Cell, RefCell};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{GroupId, MapVersion, NodeId, VolumeId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{ClusterMap, Group, Volume};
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
    /// The newest `Group::lost_in` of each group since the volume is used here.
    lost_in: [AtomicU64; PLACES],
    /// The number of times that unflushed writes may have been lost, and how many of them a flush has reported.
    losses: AtomicU64,
    losses_reported: AtomicU64,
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

/// Whether a flush can rely on this map to know the pools with writes.
///
/// Without a lease, the map may lack a move. That matters only if other nodes write.
/// A node that opens the volume later fences this one first.
pub fn knows_pools(volume: &Volume, node: NodeId, has_lease: bool) -> bool {
    has_lease || !volume.is_claimed && volume.attached_nodes.iter().all(|attached| *attached == node)
}

impl Default for DirtyGroups {
    fn default() -> Self {
        let (zero, zeroes) = (AtomicU64::default, || std::array::from_fn(|_| AtomicU64::new(0)));
        Self {
            written: zeroes(),
            flushed: zeroes(),
            complete_in: zero(),
            writes: zero(),
            streak: zero(),
            lost_in: zeroes(),
            losses: zero(),
            losses_reported: zero(),
        }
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

    /// A group has carried out a write that was sent under the map `sent_in`, and has not flushed it.
    pub fn on_written(&self, group: GroupId, sent_in: MapVersion) {
        self.written[place(group)].fetch_add(1, SeqCst);
        // The answer was on its way while another shard learned of the loss.
        if self.lost_in[place(group)].load(SeqCst) > sent_in.0 {
            self.losses.fetch_add(1, SeqCst);
        }
    }

    /// A group has lost its unflushed writes. Returns whether this is news, and this volume had some there.
    fn on_loss(&self, group: &Group) -> bool {
        let place = place(group.id);
        let is_new = self.lost_in[place].fetch_max(group.lost_in.0, SeqCst) < group.lost_in.0;
        let is_hit = is_new && self.written[place].load(SeqCst) > self.flushed[place].load(SeqCst);
        self.losses.fetch_add(is_hit.into(), SeqCst);
        is_hit
    }

    /// The losses that a new connection need not learn of, because a flush has reported them.
    pub fn losses_reported(&self) -> u64 {
        self.losses_reported.load(SeqCst)
    }

    /// Returns the number of losses, which a flush now reports unless its connection began after their first report.
    pub fn report_losses(&self) -> u64 {
        let losses = self.losses.load(SeqCst);
        self.losses_reported.fetch_max(losses, SeqCst);
        losses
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
        self.all.is_some() || self.is_dirty(group)
    }

    /// Whether this node has written to the group since its last flush.
    pub fn is_dirty(&self, group: GroupId) -> bool {
        self.places.binary_search_by_key(&place(group), |(place, _)| *place).is_ok()
    }
}

/// The dirty groups of all volumes of a process. A shard locks it only at its first use of a volume.
pub type SharedDirty = Arc<Mutex<DeterministicMap<VolumeId, Weak<DirtyGroups>>>>;

/// The volumes that one shard has used.
pub struct DirtyVolumes {
    shared: SharedDirty,
    own: RefCell<DeterministicMap<VolumeId, Arc<DirtyGroups>>>,
    version: Cell<MapVersion>,
}

impl DirtyVolumes {
    pub fn new(shared: SharedDirty) -> Self {
        Self { shared, own: RefCell::default(), version: Cell::default() }
    }

    /// The version of the shard's map.
    pub fn version(&self) -> MapVersion {
        self.version.get()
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

    /// Notes the losses of groups, and forgets the volumes that are not attached here any more.
    pub fn on_map(&self, map: &ClusterMap, node: NodeId) {
        let is_here =
            |id: &VolumeId| map.volumes.get(id).is_some_and(|volume| volume.attached_nodes.contains(&node));
        self.own.borrow_mut().retain(|id, _| is_here(id));
        let before = self.version.replace(map.version);
        let lost = Vec::from_iter(map.groups.values().filter(|group| group.lost_in > before));
        if !lost.is_empty() {
            self.on_losses(map, &lost);
        }
    }

    /// The lock lets no shard use the map before the volumes of all shards know these losses.
    fn on_losses(&self, map: &ClusterMap, lost: &[&Group]) {
        let shared = self.shared.lock().unwrap_or_else(PoisonError::into_inner);
        for (id, dirty) in shared.iter() {
            let Some((volume, dirty)) = map.volumes.get(id).zip(dirty.upgrade()) else { continue };
            let pools = [Some(volume.pool), map.moves.get(&volume.lineage).map(|one| one.pool)];
            let own = lost.iter().filter(|group| pools.contains(&Some(group.id.pool())));
            let groups = own.filter(|group| dirty.on_loss(group)).count();
            if groups > 0 {
                tracing::error!(
                    code = Code::WritesUnflushed.number(),
                    volume = volume.name,
                    groups,
                    "unflushed writes may be lost, so flushes fail; stop the guest, start it again, and check its file systems"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests;
