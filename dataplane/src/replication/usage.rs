//! Usage: counts the space of each volume and snapshot, in the groups that this shard leads.
//!
//! It works only after a request, in short slices that the shard starts.
//! The count of each lineage in each group is kept until the group is written or its layers change.
//!
//! A request is answered when all groups were checked after its arrival. On a large store that takes too long,
//! or too much processor time. The answer then has older counts for some groups, and counting continues slowly.
//! Only the stored bytes of each layer are always current, for the quotas: writes and trims adjust their counts.
//!
//! Invariants
//! - `totals` is the sum of `parts`.
//! - A block that moves to another pool counts twice only while it is being copied.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Included, Unbounded};

use xsan_formats::ids::{BlockIndex, BlockKey, GroupId, Layer, Lineage, MapVersion, VolumeId};
use xsan_formats::map::{ClusterMap, MOVED, Volume};
use xsan_formats::proto::UsageRequest;
use xsan_formats::units::UNIT_SIZE;

use super::lineages::{LayerTree, Lineages, Units};
use crate::store::{ContentStamp, LayerUnits, Store};

/// The work of one slice, in blocks or layers. A full block takes about a microsecond.
const SLICE_WORK: u64 = 256;
/// The pause between two slices.
const PAUSE_NS: u64 = 1_000_000;
/// Sustained counting gets this time for each block, which limits it to about 2 % of the shard's time.
const BLOCK_NS: u64 = 60_000;
/// Counting may run this far ahead of the pace of `BLOCK_NS`. That is enough for about 1 TiB.
const BURST_NS: u64 = 262_144 * BLOCK_NS;
/// A request waits at most this long for new counts. The control plane waits 1.5 s.
const REQUEST_WAIT_NS: u64 = 1_000_000_000;
/// A group that was not checked for this long is reported as not counted.
const CHECK_AGE_MAX_NS: u64 = 300_000_000_000;

/// The space of the volume or snapshot whose top is `layer`, in one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerUsage {
    pub lineage: Lineage,
    pub layer: Layer,
    /// Data that is read through the layer.
    pub used_bytes: u64,
    /// The part of the used bytes that no other volume or snapshot reads.
    pub freed_bytes: u64,
}

/// The space of all layers that are stored under a lineage, in one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredUsage {
    pub lineage: Lineage,
    pub bytes: u64,
    /// The part that packing saves, and the part that keepers hold.
    pub saved_bytes: u64,
    pub cold_bytes: u64,
}

/// A part of one shard's answer to request `number`. A layer may be in several parts.
#[derive(Debug)]
pub struct UsagePart {
    pub number: u64,
    pub layers: Vec<LayerUsage>,
    pub stored: Vec<StoredUsage>,
    /// The bytes in each layer itself, for the lineages that have several.
    pub held: Vec<(Lineage, Layer, u64)>,
    /// Only the last part has the number of counted groups.
    pub groups: Option<u32>,
}

/// The store of each group that this shard leads.
pub(super) type Led<'a> = &'a dyn Fn(GroupId) -> Option<&'a Store>;

#[derive(Debug, Default)]
pub(super) struct Usage {
    requests: VecDeque<Request>,
    /// Groups to check, in order, and the same groups as a set.
    waiting: VecDeque<GroupId>,
    is_waiting: BTreeSet<GroupId>,
    /// Number of checks that have ended.
    checks: u64,
    scan: Option<Scan>,
    checked: BTreeMap<GroupId, Check>,
    parts: BTreeMap<(GroupId, Lineage), Part>,
    totals: BTreeMap<(Lineage, Layer), Units>,
    /// The number of `totals` after those of deleted layers were last removed.
    kept_totals: usize,
    /// The time at which the pace has caught up with the work so far.
    paid_ns: u64,
}

#[derive(Debug)]
struct Request {
    number: u64,
    wanted: UsageRequest,
    /// The value of `Usage::checks` with which all groups were checked after the request.
    checks: u64,
    deadline_ns: u64,
    /// The last lineage that the answer has so far.
    reported: Option<Lineage>,
}

/// The state of a group when a check began.
#[derive(Clone, Copy, Debug)]
struct Check {
    /// `None`: this shard does not lead the group.
    content: Option<ContentStamp>,
    map: MapVersion,
    at_ns: u64,
}

/// The count of one lineage in one group, and the state that it is valid for.
#[derive(Debug, Default)]
struct Part {
    content: Option<ContentStamp>,
    /// The version of the layer tree.
    tree: Option<MapVersion>,
    sums: Vec<(Layer, Units)>,
}

/// A check in progress.
#[derive(Debug)]
struct Scan {
    group: GroupId,
    check: Check,
    after: Option<BlockKey>,
    /// The lineage that is being counted, with the version of its layer tree at the start.
    current: Option<(Lineage, Option<MapVersion>)>,
    sums: BTreeMap<Layer, Units>,
}

impl Usage {
    /// - `groups`: all groups that this shard leads.
    pub fn on_request(
        &mut self,
        (number, wanted): (u64, UsageRequest),
        groups: impl Iterator<Item = GroupId>,
        now_ns: u64,
    ) {
        let all = groups.chain(self.checked.keys().copied());
        self.waiting.extend(all.filter(|group| self.is_waiting.insert(*group)));
        let checks = self.checks + self.waiting.len() as u64 + u64::from(self.scan.is_some());
        self.requests.push_back(Request {
            number,
            wanted,
            checks,
            deadline_ns: now_ns + REQUEST_WAIT_NS,
            reported: None,
        });
    }

    /// A block has gained or lost units with data.
    pub fn on_growth(&mut self, group: GroupId, key: BlockKey, units: i32) {
        let (BlockKey { lineage, layer, .. }, units) = (key, i64::from(units));
        let scan = self.scan.as_mut().filter(|scan| scan.group == group);
        if layer == MOVED || scan.is_none() && !self.checked.contains_key(&group) {
            return;
        }
        // A count omits deleted layers and moved blocks, which are emptied later.
        let add = |sum: &mut Units| {
            let change = units.max(-sum.stored);
            sum.stored += change;
            change
        };
        // The scan counts the keys ahead of it by itself. It misses an upper layer of a counted block until its next round.
        if let Some(scan) = scan
            && scan.current.as_ref().is_some_and(|(current, _)| *current == lineage)
            && scan.after >= Some(key)
        {
            add(scan.sums.entry(layer).or_default());
        }
        let sums = &mut self.parts.entry((group, lineage)).or_default().sums;
        let index = sums.iter().rposition(|(own, _)| *own == layer).unwrap_or_else(|| {
            sums.push((layer, Units::default()));
            sums.len() - 1
        });
        self.totals.entry((lineage, layer)).or_default().stored += add(&mut sums[index].1);
    }

    /// Removes the counts of deleted layers, whenever the counts have doubled. Without requests, no check removes them.
    pub fn forget_deleted(&mut self, lineages: &Lineages) {
        if self.totals.len() <= 2 * self.kept_totals {
            return;
        }
        let exists = |lineage, layer| !lineages.is_deleted(BlockKey { lineage, layer, index: BlockIndex(0) });
        self.totals.retain(|(lineage, layer), _| exists(*lineage, *layer));
        self.parts.retain(|(_, lineage), part| {
            part.sums.retain(|(layer, _)| exists(*lineage, *layer));
            !part.sums.is_empty()
        });
        self.kept_totals = self.totals.len();
    }

    /// The time until the next slice. `None`: no work is left.
    pub fn wait_ns(&self, now_ns: u64) -> Option<u64> {
        if !self.requests.is_empty() {
            return Some(PAUSE_NS);
        }
        (self.scan.is_some() || !self.waiting.is_empty()).then(|| self.debt_ns(now_ns).max(PAUSE_NS))
    }

    fn debt_ns(&self, now_ns: u64) -> u64 {
        self.paid_ns.saturating_sub(now_ns + BURST_NS)
    }

    /// Does one slice of work. Returns a part of an answer if one is due.
    pub fn work(&mut self, lineages: &Lineages, led: Led<'_>, now_ns: u64) -> Option<UsagePart> {
        let is_paced = self.debt_ns(now_ns) > 0;
        let is_due = |request: &mut Request| {
            is_paced
                || request.checks <= self.checks
                || request.deadline_ns <= now_ns
                || request.reported.is_some()
        };
        if let Some(request) = self.requests.pop_front_if(is_due) {
            return Some(self.report(request, lineages, now_ns));
        }
        let mut work = 0;
        while work < SLICE_WORK && !is_paced {
            if let Some(scan) = self.scan.take() {
                let blocks = self.continue_scan(scan, lineages, led);
                self.paid_ns = self.paid_ns.max(now_ns) + blocks * BLOCK_NS;
                work += blocks;
            } else if let Some(group) = self.waiting.pop_front() {
                self.is_waiting.remove(&group);
                let content = led(group).map(|store| store.content_stamp(group));
                self.begin_check(group, Check { content, map: lineages.map_version(), at_ns: now_ns });
                work += 1;
            } else {
                break;
            }
        }
        None
    }

    fn begin_check(&mut self, group: GroupId, check: Check) {
        if self.checked.get(&group).is_some_and(|last| (last.content, last.map) == (check.content, check.map))
        {
            self.end_check(group, check);
        } else {
            self.scan = Some(Scan { group, check, after: None, current: None, sums: BTreeMap::new() });
        }
    }

    fn end_check(&mut self, group: GroupId, check: Check) {
        self.checks += 1;
        if check.content.is_some() {
            self.checked.insert(group, check);
        } else {
            self.checked.remove(&group);
        }
    }

    /// Counts one block, or begins or ends a lineage. Returns the work that this took.
    fn continue_scan(&mut self, mut scan: Scan, lineages: &Lineages, led: Led<'_>) -> u64 {
        let (group, content) = (scan.group, scan.check.content);
        let store = led(group).filter(|_| content.is_some());
        if store.is_none() {
            // Without the store, this check only removes counts. The next check must not trust the counts.
            scan.check.content = None;
        }
        let next = store.and_then(|store| Some((store, store.key_after(group, scan.after)?)));
        let end_of = |lineage| Some(BlockKey { lineage, layer: MOVED, index: BlockIndex(u32::MAX) });
        let mut work = 1;
        if let Some((lineage, tree)) = scan.current.take() {
            if let Some((store, key)) = next.filter(|(_, key)| key.lineage == lineage) {
                let block: Vec<LayerUnits> = store.units_from(group, key).collect();
                count_block(lineages.get(lineage).map(|tree| &**tree), &block, &mut scan.sums);
                // Several layers take about twice as long to count as to read.
                work = (block.len() as u64 * (1 + u64::from(tree.is_some()))).max(1);
                (scan.after, scan.current) = (Some(key), Some((lineage, tree)));
            } else {
                let sums = std::mem::take(&mut scan.sums).into_iter().collect();
                work += self.replace(group, lineage, Part { content: scan.check.content, tree, sums });
                scan.after = end_of(lineage);
            }
        } else {
            let start =
                scan.after.map_or(Included((group, Lineage(0))), |key| Excluded((group, key.lineage)));
            let counted = self.parts.range((start, Included((group, Lineage(u64::MAX))))).next();
            let candidates = [counted.map(|((_, lineage), _)| *lineage), next.map(|(_, key)| key.lineage)];
            let Some(lineage) = candidates.into_iter().flatten().min() else {
                self.end_check(group, scan.check);
                return 0;
            };
            let tree = lineages.get(lineage).map(|tree| tree.version);
            let is_valid = self
                .parts
                .get(&(group, lineage))
                .is_some_and(|part| store.is_some() && part.content == content && part.tree == tree);
            if is_valid {
                scan.after = end_of(lineage);
            } else {
                // A lower lineage may get its first block before the next slice.
                scan.after = lineage.0.checked_sub(1).map(Lineage).and_then(end_of);
                scan.current = Some((lineage, tree));
            }
        }
        self.scan = Some(scan);
        work
    }

    /// Replaces the count of a lineage in a group. Returns the number of layers that this touched.
    fn replace(&mut self, group: GroupId, lineage: Lineage, part: Part) -> u64 {
        let old = self.parts.remove(&(group, lineage)).map(|old| old.sums).unwrap_or_default();
        let work = old.len() + part.sums.len();
        for (sign, (layer, units)) in
            old.iter().map(|old| (-1, old)).chain(part.sums.iter().map(|new| (1, new)))
        {
            let total = self.totals.entry((lineage, *layer)).or_default();
            total.added += sign * units.added;
            total.alone += sign * units.alone;
            total.stored += sign * units.stored;
            total.saved += sign * units.saved;
            total.cold += sign * units.cold;
            if *total == Units::default() {
                self.totals.remove(&(lineage, *layer));
            }
        }
        if !part.sums.is_empty() {
            self.parts.insert((group, lineage), part);
        }
        work as u64
    }

    /// Returns the next part of an answer. The request stays first in the queue until its last part.
    fn report(&mut self, mut request: Request, lineages: &Lineages, now_ns: u64) -> UsagePart {
        let (number, mut layers, mut work) = (request.number, Vec::new(), 0);
        let (mut totals, mut held) = (Vec::new(), Vec::new());
        while work < 4 * SLICE_WORK {
            let start = request.reported.map_or(Unbounded, |lineage| Excluded((lineage, MOVED)));
            let Some((&(stored, _), _)) = self.totals.range((start, Unbounded)).next() else {
                let is_new = |check: &&Check| now_ns.saturating_sub(check.at_ns) < CHECK_AGE_MAX_NS;
                return UsagePart {
                    number,
                    layers,
                    stored: totals,
                    held,
                    groups: Some(self.checked.values().filter(is_new).count() as u32),
                };
            };
            request.reported = Some(stored);
            let tree = lineages.get(stored);
            work += 1;
            let Some(lineage) = lineages.lineage_of_volumes(stored) else { continue };
            let Some(volumes) = wanted_volumes(lineages.map(), lineage, request.wanted) else { continue };
            work += volumes.len() as u64;
            let sums = self
                .totals
                .range((stored, Layer(0))..=(stored, MOVED))
                .map(|((_, layer), units)| (*layer, *units));
            let all: i64 = sums.clone().map(|(_, units)| units.stored).sum();
            let saved: i64 = sums.clone().map(|(_, units)| units.saved).sum();
            let cold: i64 = sums.clone().map(|(_, units)| units.cold).sum();
            // For the layer of its marks, a lineage reports the data that a leaving clone still has to copy.
            let marks = tree.map(|tree| tree.marks());
            let of_layers = sums
                .clone()
                .map(|(layer, units)| (layer, if Some(layer) == marks { units.added } else { units.stored }));
            let of_layers = of_layers.filter(|(_, units)| {
                tree.is_some() && *units > 0 && request.wanted == UsageRequest::default()
            });
            let tops = match tree {
                Some(tree) => tree.units_of_tops(
                    volumes.iter().filter_map(|volume| Some(tree.view(volume.handle)?.top)).collect(),
                    |layer| self.totals.get(&(stored, layer)).copied().unwrap_or_default(),
                ),
                None => sums.take(1).map(|(layer, units)| (layer, units.added, units.alone)).collect(),
            };
            // Counts from before a change of the layers may be inconsistent.
            let bytes = |units: i64| u64::try_from(units).unwrap_or(0) * UNIT_SIZE as u64;
            totals.push(StoredUsage {
                lineage: stored,
                bytes: bytes(all),
                saved_bytes: bytes(saved),
                cold_bytes: bytes(cold),
            });
            if lineage != stored && lineages.get(lineage).is_some_and(|source| source.moves_part()) {
                // The family still counts the blocks that were copied.
                continue;
            }
            held.extend(of_layers.map(|(layer, units)| (lineage, layer, bytes(units))));
            layers.extend(tops.into_iter().filter(|(_, used, _)| *used > 0).map(|(layer, used, alone)| {
                LayerUsage { lineage, layer, used_bytes: bytes(used), freed_bytes: bytes(alone.min(used)) }
            }));
        }
        self.requests.push_front(request);
        UsagePart { number, layers, stored: totals, held, groups: None }
    }
}

/// The volumes and snapshots of a lineage that a request asks for. `None`: it does not ask for the lineage.
fn wanted_volumes(map: &ClusterMap, lineage: Lineage, wanted: UsageRequest) -> Option<Vec<&Volume>> {
    let UsageRequest { first_volume, last_volume, skips_snapshots } = wanted;
    let is_wanted =
        |volume: &&Volume| last_volume == 0 || (first_volume..=last_volume).contains(&volume.id.0);
    let volumes = match last_volume != 0 && first_volume == last_volume {
        true => Vec::from_iter(map.volumes.get(&VolumeId(first_volume)).filter(|one| one.lineage == lineage)),
        false => map.volumes.writable_of(lineage).filter(is_wanted).collect(),
    };
    let snapshots =
        volumes.iter().take_while(|_| !skips_snapshots).flat_map(|one| map.volumes.made_from(one.id));
    (!volumes.is_empty()).then(|| snapshots.chain(volumes.iter().copied()).collect())
}

/// Adds all layers of one block to the sums of its lineage.
fn count_block(tree: Option<&LayerTree>, block: &[LayerUnits], sums: &mut BTreeMap<Layer, Units>) {
    match (tree, block) {
        // The block has moved, so its new group counts it.
        (_, [.., mark]) if mark.layer == MOVED && mark.held != 0 => {}
        (Some(tree), _) => {
            tree.count_block(block, sums);
            if tree.moves_part() && !block.iter().any(|one| one.layer == tree.marks() && one.held != 0) {
                let left =
                    block.iter().filter(|one| tree.moves_layer(one.layer)).map(|one| one.data.count_ones());
                sums.entry(tree.marks()).or_default().added += i64::from(left.sum::<u32>());
            }
        }
        (None, [only, ..]) if only.layer == Layer(0) => {
            let sum = sums.entry(only.layer).or_default();
            sum.added += i64::from(only.data.count_ones());
            sum.alone = sum.added;
            sum.stored += i64::from(only.data.count_ones());
            sum.saved += i64::from(only.saved);
            sum.cold += i64::from(only.cold.count_ones());
        }
        (None, _) => {}
    }
}

#[cfg(test)]
mod tests;
