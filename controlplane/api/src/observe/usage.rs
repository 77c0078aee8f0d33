//! The space that each volume and snapshot uses. The primaries count it, and this file adds up their answers.
//!
//! A sum that lacks a group is not shown at all: too small a number would mislead.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use tokio::time::{Instant, timeout, timeout_at};
use xsan_common::config::size::Size;
use xsan_control_core::state::ClusterState;
use xsan_control_core::timing::GATHER_WAIT;
use xsan_protocol::ids::{Layer, Lineage, NodeId, VolumeId};
use xsan_protocol::map::{ClusterMap, Pool, Volume};
use xsan_protocol::objects::volume_label;
use xsan_protocol::proto;

use super::{Context, fan_out};

/// Programs look at files often. They get a count of this age, or wait this long for a new one.
const RECENT: Duration = Duration::from_secs(2);
const RECENT_WAIT: Duration = Duration::from_millis(300);
/// Number of volumes that a finding about a full store names.
const LARGEST_COUNT: usize = 3;

/// The counts of all groups. `None`: unknown.
#[derive(Debug, Default)]
pub struct Usage(Option<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// Used and freed bytes, by lineage and layer.
    layers: HashMap<(u64, u32), (u64, u64)>,
    held_bytes: HashMap<(u64, u32), u64>,
    stored_bytes: HashMap<u64, u64>,
    saved_bytes: HashMap<u64, u64>,
    cold_bytes: HashMap<u64, u64>,
}

/// The data of all layers of a lineage, without redundancy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stored {
    pub hot_bytes: u64,
    pub cold_bytes: u64,
}

impl Stored {
    pub const fn hot(hot_bytes: u64) -> Self {
        Self { hot_bytes, cold_bytes: 0 }
    }

    pub const fn cold(cold_bytes: u64) -> Self {
        Self { hot_bytes: 0, cold_bytes }
    }

    pub const fn bytes(self) -> u64 {
        self.hot_bytes + self.cold_bytes
    }

    /// The space of all replicas and fragments in a pool, before compression.
    pub fn raw_bytes(self, pool: &Pool) -> u64 {
        let fragments =
            pool.code.map_or(0, |code| self.cold_bytes / u64::from(code.data) * u64::from(code.width()));
        self.hot_bytes * u64::from(pool.replica_count) + fragments
    }
}

/// The last count for the files of pools, with the time of its start.
pub type Recent = Arc<Mutex<Option<(Instant, Shared<BoxFuture<'static, Arc<Usage>>>)>>>;

impl Usage {
    /// Asks the primaries of all groups.
    pub async fn count(context: &Context) -> Self {
        Self::count_only(context, None, false).await
    }

    /// Like `count`, but the result holds only for the volumes with these ids, or for no snapshot. It then has no `held_bytes`.
    pub async fn count_only(
        context: &Context,
        volumes: Option<[VolumeId; 2]>,
        skips_snapshots: bool,
    ) -> Self {
        let [first_volume, last_volume] = volumes.map_or([0; 2], |ends| ends.map(|id| id.0));
        let wanted = proto::UsageRequest { first_volume, last_volume, skips_snapshots };
        let (replies, groups) = Self::ask(context, wanted).await;
        Self::sum(replies.into_iter(), groups)
    }

    /// Like `count`, and returns whether all groups were counted. Otherwise its numbers are lower bounds.
    pub async fn count_at_least(context: &Context) -> (Self, bool) {
        let (replies, groups) = Self::ask(context, proto::UsageRequest::default()).await;
        let counted = replies.iter().map(|reply| reply.groups as usize).sum::<usize>();
        // During a change of primaries, a group can count twice.
        (Self::sum(replies.into_iter(), counted.min(groups)), counted == groups)
    }

    /// Returns the replies, and the number of all groups.
    async fn ask(context: &Context, wanted: proto::UsageRequest) -> (Vec<proto::UsageReply>, usize) {
        let state = context.handle.state();
        let primaries: BTreeSet<NodeId> =
            state.map().groups.values().filter_map(|group| group.primary).collect();
        let nodes = primaries.iter().filter_map(|node| state.map().nodes.get(node));
        let replies =
            join_all(nodes.map(|node| timeout(GATHER_WAIT, fan_out::usage(context, node, wanted)))).await;
        (replies.into_iter().flatten().flatten().collect(), state.map().groups.len())
    }

    /// Returns a count that is at most `RECENT` old, or an unknown one if the primaries are slow.
    ///
    /// All callers together wait `RECENT_WAIT` for one count, so a silent node does not slow down each of them.
    pub async fn recent(context: &Context) -> Arc<Self> {
        let (started, count) = {
            let mut recent = context.usage.lock().unwrap_or_else(PoisonError::into_inner);
            recent.take_if(|(started, count)| count.peek().is_some() && started.elapsed() >= RECENT);
            let start = || {
                let context = context.clone();
                let count = async move { Arc::new(Self::count(&context).await) }.boxed().shared();
                // The task ends the count for the next caller, even if this one gives up.
                tokio::spawn(count.clone());
                (Instant::now(), count)
            };
            recent.get_or_insert_with(start).clone()
        };
        timeout_at(started + RECENT_WAIT, count).await.unwrap_or_default()
    }

    pub(super) fn sum(replies: impl Iterator<Item = proto::UsageReply>, groups: usize) -> Self {
        let (mut counts, mut counted) = (Counts::default(), 0);
        for reply in replies {
            counted += reply.groups as usize;
            for (sums, more) in [
                (&mut counts.stored_bytes, reply.stored_bytes),
                (&mut counts.saved_bytes, reply.saved_bytes),
                (&mut counts.cold_bytes, reply.cold_bytes),
            ] {
                for (lineage, bytes) in more {
                    let sum = sums.entry(lineage).or_default();
                    *sum = sum.saturating_add(bytes);
                }
            }
            for layer in reply.layers {
                let held = counts.held_bytes.entry((layer.lineage, layer.layer)).or_default();
                *held = held.saturating_add(layer.held_bytes);
                let (used, freed) = counts.layers.entry((layer.lineage, layer.layer)).or_default();
                (*used, *freed) =
                    (used.saturating_add(layer.used_bytes), freed.saturating_add(layer.freed_bytes));
            }
        }
        Self((counted == groups).then_some(counts))
    }

    fn of(&self, volume: &Volume) -> Option<(u64, u64)> {
        Some(self.0.as_ref()?.layers.get(&(volume.lineage.0, volume.top.0)).copied().unwrap_or_default())
    }

    /// The data of all layers that is stored under a lineage, of one replica.
    pub fn stored_bytes(&self, lineage: Lineage) -> Option<u64> {
        Some(self.0.as_ref()?.stored_bytes.get(&lineage.0).copied().unwrap_or_default())
    }

    /// The part of it that is in one layer, if the lineage has several.
    pub fn held_bytes(&self, lineage: Lineage, layer: Layer) -> Option<u64> {
        Some(self.0.as_ref()?.held_bytes.get(&(lineage.0, layer.0)).copied().unwrap_or_default())
    }

    /// The stored bytes, divided into hot and cold data.
    pub fn stored(&self, lineage: Lineage) -> Option<Stored> {
        let cold_bytes = self.0.as_ref()?.cold_bytes.get(&lineage.0).copied().unwrap_or_default();
        Some(Stored { hot_bytes: self.stored_bytes(lineage)?.saturating_sub(cold_bytes), cold_bytes })
    }

    /// The data that the move of a lineage in `map` carries. For a clone that leaves its family, that is all data of its layers.
    pub fn moving(&self, map: &ClusterMap, lineage: Lineage) -> Option<Stored> {
        if map.moves.get(&lineage).is_none_or(|one| one.marks.is_none()) {
            return self.stored(lineage);
        }
        let layers = map.leaving_layers(lineage);
        layers.keys().map(|layer| self.held_bytes(lineage, *layer)).sum::<Option<u64>>().map(Stored::hot)
    }

    /// The capacity that compression saves in one replica of a lineage.
    pub fn saved_bytes(&self, lineage: Lineage) -> Option<u64> {
        Some(self.0.as_ref()?.saved_bytes.get(&lineage.0).copied().unwrap_or_default())
    }

    /// The data that a volume or snapshot reads, of one replica.
    pub fn used_bytes(&self, volume: &Volume) -> Option<u64> {
        self.of(volume).map(|(used, _)| used)
    }

    /// The data that only this volume or snapshot reads, of one replica.
    pub fn freed_bytes(&self, volume: &Volume) -> Option<u64> {
        self.of(volume).map(|(_, freed)| freed)
    }

    /// Names the volumes, snapshots, objects and file systems whose deletion frees the most. Empty: unknown.
    pub fn largest(&self, state: &ClusterState) -> String {
        let freed = |volume: &Volume| self.freed_bytes(volume).unwrap_or_default();
        let name = |volume: &Volume| match state.store_of(volume.id) {
            Some(store) if store.data_volume != volume.id.0 => None,
            Some(store) if store.kind() == proto::StoreKind::Files => Some(store.describe()),
            Some(store) => Some(format!("the objects in store {}", store.name)),
            None => Some(volume_label(&volume.name)),
        };
        let mut volumes: Vec<&Volume> =
            state.map().volumes.values().filter(|volume| freed(volume) > 0).collect();
        volumes.sort_by_key(|volume| std::cmp::Reverse(freed(volume)));
        let named = |volume: &&Volume| Some(format!("{} ({})", name(volume)?, Size(freed(volume))));
        volumes.iter().filter_map(named).take(LARGEST_COUNT).collect::<Vec<_>>().join(", ")
    }
}

/// Whether a lineage surely has no data. The clients of a failed node must not wait for a count that cannot be complete.
pub async fn is_empty(context: Context, lineage: Lineage) -> bool {
    context.probes.broken_ports().is_empty()
        && Usage::count_only(&context, None, true).await.stored_bytes(lineage) == Some(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_control_core::sample;

    #[test]
    fn a_sum_that_lacks_groups_is_unknown() {
        let state = sample::state(3, 3);
        let volume = &state.map().volumes[&VolumeId(1)];
        let layer = proto::LayerUsage {
            lineage: volume.lineage.0,
            layer: 0,
            used_bytes: 2048,
            freed_bytes: 512,
            held_bytes: 0,
        };
        let replies = || {
            [3, 1]
                .map(|groups| proto::UsageReply { layers: vec![layer], groups, ..Default::default() })
                .into_iter()
        };
        let whole = Usage::sum(replies(), 4);
        assert_eq!((whole.used_bytes(volume), whole.largest(&state).as_str()), (Some(4096), "vm (1 KiB)"));
        assert_eq!(Usage::sum(replies(), 5).used_bytes(volume), None);
    }
}
