//! Cuts the volumes that are due into requests for snapshots. Each request is one point in time.
//!
//! Invariant: the volumes of one guest are in one request, also if that becomes larger than the others.

use std::collections::{BTreeMap, BTreeSet};

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::proto::{GuestRecord, HoldMode};

use crate::state::ClusterState;

/// The volumes of a guest without the templates that it shares, which would join all their clones in one request.
fn own_volumes(state: &ClusterState, guest: &GuestRecord) -> Vec<VolumeId> {
    let own = guest.seen().images.iter().filter(|image| {
        !image.is_backing && !image.is_read_only || state.guests().of(VolumeId(image.volume)).nth(1).is_none()
    });
    own.map(|image| VolumeId(image.volume)).collect()
}

/// The volumes of each guest. A record may lag behind its guest, and guests of other managers have only holds.
fn of_guests(state: &ClusterState) -> Vec<Vec<VolumeId>> {
    let mut runs: BTreeMap<(NodeId, u64), Vec<VolumeId>> = BTreeMap::new();
    for node in state.map().nodes.keys() {
        for (id, hold) in
            state.holds().at(*node).filter(|(_, hold)| !hold.is_lost && hold.mode() != HoldMode::Read)
        {
            runs.entry((*node, hold.run)).or_default().push(id);
        }
    }
    state.guests().iter().map(|guest| own_volumes(state, guest)).chain(runs.into_values()).collect()
}

/// Returns requests of at most `size` volumes, unless guests need more.
///
/// A guest with a frozen disk is left out. The end of that freeze changes the state, so the caller asks again.
pub fn batches(state: &ClusterState, due: &[VolumeId], size: usize) -> Vec<Vec<VolumeId>> {
    let mut neighbours: BTreeMap<VolumeId, Vec<VolumeId>> = BTreeMap::new();
    for volumes in if due.is_empty() { Vec::new() } else { of_guests(state) } {
        for [one, next] in volumes.array_windows() {
            neighbours.entry(*one).or_default().push(*next);
            neighbours.entry(*next).or_default().push(*one);
        }
    }
    let (is_due, mut seen) = (BTreeSet::from_iter(due), BTreeSet::new());
    let mut all: Vec<Vec<VolumeId>> = Vec::new();
    for first in due {
        let (mut set, mut open) = (Vec::new(), vec![*first]);
        while let Some(id) = open.pop() {
            if seen.insert(id) {
                set.push(id);
                open.extend(neighbours.get(&id).into_iter().flatten());
            }
        }
        if set.is_empty() || set.iter().any(|id| state.map().volumes[id].frozen.is_some()) {
            continue;
        }
        set.retain(|id| is_due.contains(id));
        match all.last_mut().filter(|last| last.len() + set.len() <= size) {
            Some(last) => last.extend(set),
            None => all.push(set),
        }
    }
    all
}
