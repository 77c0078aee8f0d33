//! Operators take, read and delete snapshots of the volume while clients write to it.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{CloneSnapshot, Command, DeleteVolume, Flatten, NewSnapshots};
use xsan_dataplane::replication::GroupOperation;
use xsan_formats::ids::{VolumeHandle, VolumeId};
use xsan_formats::units::PageRange;

use crate::plan::SECOND;
use crate::workload::key;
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
                self.propose(host, Command::BeginSnapshot(new.into()));
            }
            (4, Some((volume, handle))) if self.clones().is_empty() => {
                if self.ledger.snapshots.is_read(handle, &self.plan) {
                    let (name, request) = ("clone".to_owned(), self.random.below(u64::MAX));
                    let new = CloneSnapshot { snapshot: volume.0, name, created_unix_ms: 0, request };
                    return self.propose(host, Command::CloneSnapshot(new));
                }
                self.read_snapshot(handle);
            }
            (5, _) => self.end_clone(host),
            (0..7, Some((_, handle))) => self.read_snapshot(handle),
            (_, Some((first, handle))) if !self.gateways.uses_handle(handle) => {
                // Nothing else keeps the snapshot of a flattened clone.
                let clones = self.clones();
                let flatten =
                    clones.first().map(|(volume, _)| Command::Flatten(Flatten { volume: volume.0 }));
                flatten.into_iter().for_each(|flatten| self.propose(host, flatten));
                // The layers of neighbours merge as one run.
                let count = 1 + handle.0 as usize / 2 % 3;
                for &(volume, handle) in snapshots.iter().filter(|(id, _)| *id >= first).take(count) {
                    if !self.gateways.uses_handle(handle) {
                        self.workload.doomed.insert(handle);
                        self.propose(host, Command::DeleteVolume(DeleteVolume { volume: volume.0 }));
                    }
                }
            }
            _ => {}
        }
    }

    /// Volumes besides the first one: at most one clone.
    pub fn clones(&self) -> Vec<(VolumeId, VolumeHandle)> {
        let volumes = self.control.state.map().volumes.values();
        let clones = volumes.filter(|volume| volume.snapshot_of.is_none() && volume.id != VOLUME);
        clones.map(|volume| (volume.id, volume.handle)).collect()
    }

    /// Clients stop to use the clone. Once they have, an operator deletes it.
    fn end_clone(&mut self, host: usize) {
        self.workload.clone = None;
        if let Some((volume, handle)) = self.clones().first().copied()
            && !self.gateways.uses_handle(handle)
        {
            self.propose(host, Command::DeleteVolume(DeleteVolume { volume: volume.0 }));
        }
    }

    /// All snapshots, each with its handle.
    fn snapshots(&self) -> Vec<(VolumeId, VolumeHandle)> {
        let volumes = self.control.state.map().volumes.values();
        volumes
            .filter(|volume| volume.snapshot_of.is_some())
            .map(|volume| (volume.id, volume.handle))
            .collect()
    }

    fn read_snapshot(&mut self, handle: VolumeHandle) {
        if self.workload.doomed.contains(&handle) {
            return;
        }
        for block in 0..self.plan.blocks {
            let host = self.random_host();
            if self.hosts[host].process.is_none() {
                continue;
            }
            let (key, pages) = (key(block).with_handle(handle), PageRange::new(0, self.plan.pages_used));
            self.submit_operation(None, host, GroupOperation::Read { key, pages });
        }
    }

    /// Starts to read all snapshots.
    pub fn submit_snapshot_reads(&mut self) {
        self.snapshots().into_iter().for_each(|(_, handle)| self.read_snapshot(handle));
    }

    /// Reads all snapshots on an idle cluster.
    pub fn read_snapshots(&mut self) -> Result<(), String> {
        for (_, handle) in self.snapshots() {
            self.read_snapshot(handle);
            self.run_until(60 * SECOND, Self::is_quiet)?;
        }
        Ok(())
    }

    /// Deletes the clone and all snapshots on an idle cluster, in random order.
    pub fn delete_snapshots(&mut self) -> Result<(), String> {
        let mut left = self.snapshots();
        for (volume, _) in self.clones() {
            let host = self.random_host();
            self.propose(host, Command::Flatten(Flatten { volume: volume.0 }));
            self.run_until(60 * SECOND, Self::is_quiet)?;
            left.push((volume, VolumeHandle::FIRST));
        }
        while !left.is_empty() {
            let (volume, _) = left.swap_remove(self.random.index(left.len()));
            let host = self.random_host();
            self.propose(host, Command::DeleteVolume(DeleteVolume { volume: volume.0 }));
            self.run_until(60 * SECOND, |world| {
                world.is_quiet() && !world.control.state.map().volumes.contains_key(&volume)
            })?;
        }
        Ok(())
    }

    /// Notes the effect of a committed command for the checks of the snapshots.
    pub fn note_snapshots(&mut self, before: &ClusterState, command: &Command) {
        let handles = |state: &ClusterState| -> BTreeSet<VolumeHandle> {
            state.map().volumes.values().map(|volume| volume.handle).collect()
        };
        let (before, now) = (handles(before), handles(&self.control.state));
        match command {
            Command::BeginSnapshot(new) => self.ledger.begin_snapshot(new.request),
            Command::EndSnapshot(end) => {
                self.count(if now == before { "snapshot not taken" } else { "snapshot taken" });
                for handle in now.difference(&before) {
                    self.ledger.end_snapshot(end.request, *handle);
                }
            }
            Command::CloneSnapshot(new) if now != before => {
                let volumes = &self.control.state.map().volumes;
                let (clone, snapshot) = (self.clones()[0], volumes.get(&VolumeId(new.snapshot)));
                // A power loss of all hosts may have come between the request and its commit.
                let read = |handle: &VolumeHandle| self.ledger.snapshots.is_read(*handle, &self.plan);
                let handle = snapshot.map(|snapshot| snapshot.handle).filter(read);
                let content = handle.and_then(|handle| self.ledger.snapshots.contents.get(&handle));
                let Some(values) = content.map(|content| content.values.clone()) else { return };
                self.ledger.begin_clone(values.into_iter());
                self.workload.clone = Some(clone);
                self.count("snapshot cloned");
            }
            Command::DeleteVolume(_) => {
                if self.clones().is_empty() {
                    self.ledger.forget_clone();
                }
                for handle in before.difference(&now) {
                    if self.ledger.snapshots.contents.remove(handle).is_some() {
                        self.count("snapshot deleted");
                    }
                }
            }
            _ => {}
        }
    }
}
