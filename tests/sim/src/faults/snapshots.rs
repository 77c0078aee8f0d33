//! Operators take, read and delete snapshots of the volume while clients write to it.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, NewClone, NewSnapshots};
use xsan_dataplane::replication::GroupOperation;
use xsan_protocol::ids::{BlockKey, Layer, VolumeId};
use xsan_protocol::units::PageRange;

use crate::plan::SECOND;
use crate::workload::{PAGES_USED, key};
use crate::world::World;

/// The volume that clients use.
const VOLUME: VolumeId = VolumeId(1);
/// Snapshots that exist at once.
const SNAPSHOTS_MAX: usize = 5;

impl World {
    pub fn fault_snapshot(&mut self, host: usize, _: usize) {
        let snapshots = self.snapshots();
        match (self.random.below(8), self.random.pick(&snapshots).copied()) {
            (0..4, _) if snapshots.len() < SNAPSHOTS_MAX => {
                let request = 1 + self.random.below(u64::MAX - 1);
                let snapshots = vec![(VOLUME, format!("s{request:x}"))];
                let new = NewSnapshots { snapshots, created_unix_ms: 0, request, content_id: 0 };
                self.propose(host, Command::BeginSnapshot(new));
            }
            (4, Some((volume, layer))) if self.clones().is_empty() => {
                if self.ledger.snapshots.is_read(layer, self.plan.blocks) {
                    let (name, request) = ("clone".to_owned(), self.random.below(u64::MAX));
                    let new = NewClone { snapshot: volume, name, created_unix_ms: 0, request };
                    return self.propose(host, Command::CloneSnapshot(new));
                }
                self.read_snapshot(layer);
            }
            (5, _) => self.end_clone(host),
            (0..7, Some((_, layer))) => self.read_snapshot(layer),
            (_, Some((volume, layer))) if !self.workload.reads_layer(layer) => {
                // Nothing else keeps the snapshot of a flattened clone.
                let clones = self.clones();
                let flatten = clones.first().map(|(volume, _)| Command::Flatten { volume: *volume });
                flatten.into_iter().for_each(|flatten| self.propose(host, flatten));
                self.workload.doomed.insert(layer);
                self.propose(host, Command::DeleteVolume { volume });
            }
            _ => {}
        }
    }

    /// Volumes besides the first one: at most one clone.
    fn clones(&self) -> Vec<(VolumeId, Layer)> {
        let volumes = self.control.state.map().volumes.values();
        let clones = volumes.filter(|volume| volume.snapshot_of.is_none() && volume.id != VOLUME);
        clones.map(|volume| (volume.id, volume.layer)).collect()
    }

    /// Clients stop to use the clone. Once they have, an operator deletes it.
    fn end_clone(&mut self, host: usize) {
        self.workload.clone = None;
        if let Some((volume, layer)) = self.clones().first().copied()
            && !self.workload.reads_layer(layer)
        {
            self.propose(host, Command::DeleteVolume { volume });
        }
    }

    /// All snapshots, each with the layer that names it in requests.
    fn snapshots(&self) -> Vec<(VolumeId, Layer)> {
        let volumes = self.control.state.map().volumes.values();
        volumes
            .filter(|volume| volume.snapshot_of.is_some())
            .map(|volume| (volume.id, volume.layer))
            .collect()
    }

    fn read_snapshot(&mut self, layer: Layer) {
        if self.workload.doomed.contains(&layer) {
            return;
        }
        for block in 0..self.plan.blocks {
            let host = self.random_host();
            if self.hosts[host].process.is_none() {
                continue;
            }
            let (key, pages) = (BlockKey { layer, ..key(block) }, PageRange::new(0, PAGES_USED));
            self.submit_operation(None, host, GroupOperation::Read { key, pages });
        }
    }

    /// Reads all snapshots on an idle cluster.
    pub fn read_snapshots(&mut self) -> Result<(), String> {
        for (_, layer) in self.snapshots() {
            self.read_snapshot(layer);
            self.run_until(60 * SECOND, Self::is_quiet)?;
        }
        Ok(())
    }

    /// Deletes the clone and all snapshots on an idle cluster, in random order.
    pub fn delete_snapshots(&mut self) -> Result<(), String> {
        let mut left = self.snapshots();
        for (volume, _) in self.clones() {
            let host = self.random_host();
            self.propose(host, Command::Flatten { volume });
            self.run_until(60 * SECOND, Self::is_quiet)?;
            left.push((volume, Layer(0)));
        }
        while !left.is_empty() {
            let (volume, _) = left.swap_remove(self.random.index(left.len()));
            let host = self.random_host();
            self.propose(host, Command::DeleteVolume { volume });
            self.run_until(60 * SECOND, |world| {
                world.is_quiet() && !world.control.state.map().volumes.contains_key(&volume)
            })?;
        }
        Ok(())
    }

    /// Notes the effect of a committed command for the checks of the snapshots.
    pub fn note_snapshots(&mut self, before: &ClusterState, command: &Command) {
        let names = |state: &ClusterState| -> BTreeSet<Layer> {
            state.map().volumes.values().map(|volume| volume.layer).collect()
        };
        let (before, now) = (names(before), names(&self.control.state));
        match command {
            Command::BeginSnapshot(new) => self.ledger.begin_snapshot(new.request),
            Command::EndSnapshot { request, .. } => {
                self.count(if now == before { "snapshot not taken" } else { "snapshot taken" });
                for layer in now.difference(&before) {
                    self.ledger.end_snapshot(*request, *layer);
                }
            }
            Command::CloneSnapshot(new) if now != before => {
                let volumes = &self.control.state.map().volumes;
                let (clone, snapshot) = (self.clones()[0], volumes.get(&new.snapshot));
                // A power loss of all hosts may have come between the request and its commit.
                let read = |layer: &Layer| self.ledger.snapshots.is_read(*layer, self.plan.blocks);
                let layer = snapshot.map(|snapshot| snapshot.layer).filter(read);
                let content = layer.and_then(|layer| self.ledger.snapshots.contents.get(&layer));
                let Some(values) = content.map(|content| content.values.clone()) else { return };
                self.ledger.begin_clone(values.into_iter());
                self.workload.clone = Some(clone);
                self.count("snapshot cloned");
            }
            Command::DeleteVolume { .. } => {
                if self.clones().is_empty() {
                    self.ledger.forget_clone();
                }
                for layer in before.difference(&now) {
                    if self.ledger.snapshots.contents.remove(layer).is_some() {
                        self.count("snapshot deleted");
                    }
                }
            }
            _ => {}
        }
    }
}
