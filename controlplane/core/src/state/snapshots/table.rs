//! The requests for snapshots that have not ended.
//!
//! Invariant: exactly their volumes are frozen in the map.

use xsan_formats::ids::MapVersion;
use xsan_formats::map::ClusterMap;

use crate::state::command::NewSnapshots;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};

/// A request for snapshots that has frozen its volumes.
#[derive(Clone, Debug, PartialEq)]
pub struct Freeze {
    pub new: NewSnapshots,
    /// The first map with the frozen volumes.
    pub since: MapVersion,
}

/// The oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Freezes(Vec<Freeze>);

impl Freezes {
    pub fn all(&self) -> &[Freeze] {
        &self.0
    }

    pub fn has(&self, request: u64) -> bool {
        self.0.iter().any(|freeze| freeze.new.request == request)
    }

    pub fn begin(&mut self, new: NewSnapshots, since: MapVersion) {
        self.0.push(Freeze { new, since });
    }

    /// `None`: the request has ended already.
    pub fn end(&mut self, request: u64) -> Option<NewSnapshots> {
        let index = self.0.iter().position(|freeze| freeze.new.request == request)?;
        Some(self.0.remove(index).new)
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let volumes = self.0.iter().flat_map(|one| one.new.snapshots.iter().map(|(id, _)| (*id, one.since)));
        let mut requested = Vec::from_iter(volumes);
        requested.sort_unstable();
        let frozen = map.volumes.values().filter_map(|volume| Some((volume.id, volume.frozen?.since)));
        rules_of(Key::Head)(
            "exactly the volumes of the requests for snapshots are frozen",
            frozen.eq(requested),
        )
    }
}
