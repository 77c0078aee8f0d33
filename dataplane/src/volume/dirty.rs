//! The groups in which a volume has writes that may not be stable, so that a flush asks only these.
//!
//! All shards of the process share this knowledge. The simulator uses it too.
//!
//! It is complete only while no other node can write, and only after a flush of all groups in that time.
//! Earlier maps may have had other writers, and an earlier process has not passed its knowledge on.
//!
//! A write only sets a bit. A flush moves the bits to a list, where they stay until a flush has succeeded.
//! Groups are known by their index, so the two pools of a move share them. A block that moves is stable on arrival.
//!
//! A group whose members all lose power may lose such writes. `writers` knows whose flushes must then fail.
//!
//! Invariant: a write is noted before its client gets the answer.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Mutex, MutexGuard, PoisonError};

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{GroupId, MapVersion, NodeId};
use xsan_formats::limits::GROUPS_PER_POOL_MAX;
use xsan_formats::map::{ClusterMap, Group, Pool, Volume};
use xsan_formats::mutation::Mutation;

use super::writers::{Risk, Writer, Writers};

const WORDS: usize = GROUPS_PER_POOL_MAX as usize / 64;
/// A client that has flushed after each of this many writes will probably do so again.
const STREAK_MIN: u64 = 2;

/// The dirty groups of one volume.
#[derive(Debug)]
pub struct DirtyGroups {
    /// A bit for each group that was written since the last flush began.
    written: [AtomicU64; WORDS],
    listed: Mutex<Listed>,
    /// The newest map under which a flush of all groups began and succeeded. 0: none.
    complete_in: AtomicU64,
    /// Writes since the last flush, counted up to 2.
    writes: AtomicU64,
    /// The number of flushes in a row that followed a single write.
    streak: AtomicU64,
    /// The newest map in `Listed::lost_in`.
    lost_in: AtomicU64,
    /// An earlier process may have left unflushed writes in any group.
    is_restored: AtomicBool,
    writers: Mutex<Writers>,
}

#[derive(Debug, Default)]
struct Listed {
    /// The groups whose bits were taken, each with the number of the last round that took it.
    groups: BTreeMap<u16, u64>,
    round: u64,
    /// The round in which the last connection ended.
    disconnected: u64,
    /// The newest `Group::lost_in` of each group since the volume is used here.
    lost_in: BTreeMap<u16, MapVersion>,
}

/// A flush that has begun.
#[derive(Debug)]
pub struct Cover {
    /// The indexes of the groups that were dirty after `round`, in order.
    dirty: Vec<u16>,
    round: u64,
    /// `Some`: it must flush all groups. It began under this map.
    all: Option<MapVersion>,
}

/// The map since which only this node can write to the volume. The node also needs its lease.
pub fn sole_writer_since(map: &ClusterMap, volume: &Volume, node: NodeId) -> Option<MapVersion> {
    let is_sole = map.feature_level >= FeatureLevel::DIRTY_FLUSHES
        && volume.attached_nodes == [node]
        && (!volume.is_claimed || Mutation::ClaimUnnoticed.is_on());
    let since = volume.writers_since.unwrap_or(map.version);
    is_sole.then_some(if Mutation::EarlierWritersUnnoticed.is_on() { MapVersion(1) } else { since })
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
        let zero = AtomicU64::default;
        Self {
            written: std::array::from_fn(|_| zero()),
            listed: Mutex::default(),
            complete_in: zero(),
            writes: zero(),
            streak: zero(),
            lost_in: zero(),
            is_restored: AtomicBool::new(false),
            writers: Mutex::default(),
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
        let (word, bit) = self.bit_of(group);
        if word.load(SeqCst) & bit == 0 {
            word.fetch_or(bit, SeqCst);
        }
        // The answer was on its way while another shard learned of the loss.
        let is_lost = self.lost_in.load(SeqCst) > sent_in.0
            && self.listed().lost_in.get(&group.index()).is_some_and(|lost_in| *lost_in > sent_in);
        if is_lost {
            self.writers().on_loss(false);
        }
    }

    fn bit_of(&self, group: GroupId) -> (&AtomicU64, u64) {
        (&self.written[usize::from(group.index()) / 64], 1 << (group.index() % 64))
    }

    /// A caller that needs both locks takes `writers` first.
    fn listed(&self) -> MutexGuard<'_, Listed> {
        self.listed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Moves all bits to the list, in a new round.
    fn take_bits(&self) -> MutexGuard<'_, Listed> {
        let mut listed = self.listed();
        let round = listed.round + 1;
        for (first, word) in (0..).step_by(64).zip(&self.written).filter(|(_, word)| word.load(SeqCst) != 0) {
            let bits = word.swap(0, SeqCst);
            listed
                .groups
                .extend((0..64u16).filter(|bit| bits >> bit & 1 == 1).map(|bit| (first + bit, round)));
        }
        listed.round = round;
        listed
    }

    fn cover(&self, all: Option<MapVersion>) -> Cover {
        let listed = self.take_bits();
        Cover { dirty: listed.groups.keys().copied().collect(), round: listed.round, all }
    }

    pub(super) fn writers(&self) -> MutexGuard<'_, Writers> {
        self.writers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a writer of the earlier data process.
    pub(super) fn restore(&self, writer: Writer, risk: Risk) {
        self.is_restored.fetch_or(risk == Risk::Unflushed, SeqCst);
        self.writers().restore(writer, risk);
    }

    /// Ends a connection. After the last one, the unflushed writes do not concern new clients. Returns whether it was that one.
    pub(super) fn disconnect(&self, number: u64) -> bool {
        let mut writers = self.writers();
        let is_last = writers.disconnect(number);
        if is_last {
            let mut listed = self.take_bits();
            listed.disconnected = listed.round;
        }
        is_last
    }

    /// These groups have lost their unflushed writes. The earlier process knew the losses up to `restored_in`.
    pub(super) fn on_losses(
        &self,
        map: &ClusterMap,
        volume: &Volume,
        lost: &[&Group],
        restored_in: MapVersion,
    ) {
        if lost.is_empty() {
            return;
        }
        let pools = [Some(volume.pool), map.move_of(volume).map(|one| one.pool)];
        let restored = self.is_restored.load(SeqCst).then(|| map.groups_with_blocks(volume));
        for group in lost.iter().filter(|group| pools.contains(&Some(group.id.pool()))) {
            let mut listed = self.listed();
            let lost_in = listed.lost_in.entry(group.id.index()).or_default();
            *lost_in = group.lost_in.max(*lost_in);
            self.lost_in.fetch_max(group.lost_in.0, SeqCst);
            let (word, bit) = self.bit_of(group.id);
            let round = match word.load(SeqCst) & bit {
                0 => listed.groups.get(&group.id.index()).copied(),
                _ => Some(u64::MAX),
            };
            let is_earlier = round.is_none_or(|round| round <= listed.disconnected);
            drop(listed);
            let was_written = group.lost_in > restored_in
                && restored
                    .as_ref()
                    .is_some_and(|own| own.as_ref().is_none_or(|own| own.contains(&group.id)));
            if round.is_some() || was_written {
                self.writers().on_loss(is_earlier);
            }
        }
    }

    /// Whether all writes through this node are on stable media.
    pub(super) fn is_flushed(&self) -> bool {
        !self.is_restored.load(SeqCst) && self.take_bits().groups.is_empty()
    }

    /// Begins a flush of only the writes through this node. It proves nothing about other writers.
    pub(super) fn begin_own_flush(&self) -> Cover {
        self.cover(self.is_restored.load(SeqCst).then_some(MapVersion(0)))
    }

    /// Begins a flush under the map `version`. `sole_since` comes from `sole_writer_since`.
    pub fn begin_flush(&self, version: MapVersion, sole_since: Option<MapVersion>) -> Cover {
        match self.writes.swap(0, Relaxed) {
            0 => {}
            1 if sole_since.is_some() => drop(self.streak.fetch_add(1, Relaxed)),
            _ => self.streak.store(0, Relaxed),
        }
        let complete_in = self.complete_in.load(SeqCst);
        let is_complete = |since: MapVersion| {
            complete_in >= since.0 || complete_in == 0 && Mutation::DirtyForgotten.is_on()
        };
        self.cover((!sole_since.is_some_and(is_complete)).then_some(version))
    }

    /// All groups that the flush needs have answered it.
    pub fn on_flushed(&self, cover: &Cover) {
        self.listed().groups.retain(|_, round| *round > cover.round);
        if let Some(version) = cover.all {
            self.is_restored.store(false, SeqCst);
            self.complete_in.fetch_max(version.0, SeqCst);
        }
    }
}

impl Cover {
    /// Whether the flush needs no group.
    pub const fn is_empty(&self) -> bool {
        self.all.is_none() && self.dirty.is_empty()
    }

    /// The groups of a pool that the flush needs.
    pub fn groups(&self, pool: &Pool) -> Vec<GroupId> {
        let dirty = self.dirty.iter().take_while(|index| **index < pool.group_count);
        match self.all {
            Some(_) => pool.groups().collect(),
            None => dirty.map(|index| GroupId::new(pool.id, *index)).collect(),
        }
    }

    /// Whether this node has written to the group since its last flush.
    pub fn is_dirty(&self, group: GroupId) -> bool {
        self.dirty.binary_search(&group.index()).is_ok()
    }
}

#[cfg(test)]
mod tests;
