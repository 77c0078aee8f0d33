//! Snapshots of file systems. Each is a snapshot of both volumes, at one point.
//!
//! A snapshot is read through a store of its own, on clones of the two. Its service replays the log, as after a
//! power failure. The store is created when a client opens the snapshot, and removed when it has no clients.
//!
//! Invariant: a rollback gives the store a new id, and its volumes new names. So no earlier client reaches either.

use xsan_formats::ids::VolumeId;
use xsan_formats::limits::SNAPSHOT_NAME_BYTES_MAX;
use xsan_formats::map::Volume;
use xsan_formats::objects::file_system_of;
use xsan_formats::proto::{ObjectStore, ResignRequest, StoreKind};

use super::command::{CloneSnapshot, KnownFileSnapshot, NewFileSnapshot, NewSnapshots, Reply};
use super::error::StateError;
use super::snapshots::is_snapshot_name;
use super::uses::Intent;
use super::{ClusterState, Touched};

/// Marks the snapshots of a schedule. Release 0.3.0 let users take snapshots of file systems with the same names.
pub(super) const SCHEDULED_CONTENT_ID: u64 = 1;

/// A snapshot of a file system.
#[derive(Clone, Debug)]
pub struct FileSnapshot<'a> {
    /// For example `home@monday`.
    pub name: String,
    pub store: &'a ObjectStore,
    pub metadata: &'a Volume,
    pub data: &'a Volume,
}

impl FileSnapshot<'_> {
    /// Names it in a command.
    pub const fn known(&self) -> KnownFileSnapshot {
        KnownFileSnapshot { store: self.store.id, data_snapshot: self.data.id.0 }
    }

    const fn volumes(&self) -> [VolumeId; 2] {
        [self.metadata.id, self.data.id]
    }
}

const fn volumes(store: &ObjectStore) -> [VolumeId; 2] {
    [VolumeId(store.metadata_volume), VolumeId(store.data_volume)]
}

/// Returns the name behind the `@`.
fn own_name(name: &str) -> Result<&str, StateError> {
    let invalid = || StateError::CatalogInvalid {
        what: "snapshot",
        name: name.to_owned(),
        problem: format!(
            "its name must be FILE_SYSTEM@SNAPSHOT, with 1 to {SNAPSHOT_NAME_BYTES_MAX} letters, digits, '.', '_' or '-' behind the @"
        ),
    };
    name.split_once('@').map(|(_, own)| own).filter(|own| is_snapshot_name(own)).ok_or_else(invalid)
}

impl ClusterState {
    /// Returns the snapshots of a file system, oldest first.
    pub fn file_snapshots<'a>(&'a self, store: &'a ObjectStore) -> impl Iterator<Item = FileSnapshot<'a>> {
        let [metadata, data] = volumes(store).map(|id| self.snapshots_of(id));
        metadata.zip(data).map(move |(metadata, data)| {
            let (_, own) = data.name.split_once('@').expect("a snapshot has a name behind its volume's");
            FileSnapshot { name: format!("{}@{own}", store.name), store, metadata, data }
        })
    }

    /// Finds the file system with this name, or that of a snapshot with this name.
    pub fn file_system_for(&self, name: &str) -> Result<&ObjectStore, StateError> {
        let name = file_system_of(name);
        self.catalog.file_system(name).ok_or_else(|| StateError::FileSystemNotFound { name: name.to_owned() })
    }

    /// Finds a snapshot by its name.
    pub fn file_snapshot(&self, name: &str) -> Result<FileSnapshot<'_>, StateError> {
        own_name(name)?;
        let found = self.file_snapshots(self.file_system_for(name)?).find(|snapshot| snapshot.name == name);
        found.ok_or_else(|| StateError::FileSnapshotNotFound { name: name.to_owned() })
    }

    fn known_file_snapshot(&self, known: &KnownFileSnapshot) -> Option<FileSnapshot<'_>> {
        self.file_snapshots(self.catalog.store(known.store)?).find(|snapshot| snapshot.known() == *known)
    }

    /// Whether a snapshot is deleted with its file system. Those of schedules and of backups are.
    pub fn goes_with_file_system(&self, snapshot: &FileSnapshot) -> bool {
        self.is_scheduled(snapshot.data) || self.goes_as_backup(&snapshot.name)
    }

    /// Returns the snapshots that are deleted with a file system.
    pub(super) fn check_no_file_snapshots(
        &self,
        store: &ObjectStore,
    ) -> Result<Vec<KnownFileSnapshot>, StateError> {
        self.admit_store(store, Intent::DeleteStore)?;
        let (going, left): (Vec<_>, Vec<_>) =
            self.file_snapshots(store).partition(|one| self.goes_with_file_system(one));
        let Some(first) = left.first() else { return Ok(going.iter().map(FileSnapshot::known).collect()) };
        Err(StateError::FileSnapshotsLeft {
            name: store.name.clone(),
            count: left.len(),
            example: first.name.clone(),
        })
    }

    /// Finds the snapshot of a file system that has this snapshot of a data volume.
    pub fn file_snapshot_of(&self, data: VolumeId) -> Option<FileSnapshot<'_>> {
        let store = self.store_of(self.map.volumes.get(&data)?.snapshot_of?)?;
        self.file_snapshots(store).find(|snapshot| snapshot.data.id == data)
    }

    pub(super) fn begin_file_snapshot(
        &mut self,
        new: &NewFileSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let &NewFileSnapshot { ref name, created_unix_ms, request, is_scheduled } = new;
        if self.knows_snapshots(request) {
            return Ok(Reply::Done);
        }
        let (own, store) = (own_name(name)?, self.file_system_for(name)?);
        self.admit_store(store, Intent::Snapshot)?;
        if self.file_snapshot(name).is_ok() {
            return Err(StateError::SnapshotExists { name: name.clone() });
        }
        let snapshots = volumes(store).map(|id| (id, own.to_owned())).into();
        let content_id = if is_scheduled { SCHEDULED_CONTENT_ID } else { 0 };
        let new = NewSnapshots { snapshots, created_unix_ms, request, content_id };
        self.check_room_for(&new)?;
        self.freeze(new, touched)
    }

    /// Tells the service that its log now shares its space.
    pub(super) fn on_file_snapshot_taken(&mut self, volume: VolumeId, touched: &mut Touched) {
        if let Some(index) = self.catalog.stores.iter().position(|store| store.metadata_volume == volume.0) {
            let version = self.next_version().0;
            self.change_catalog(touched).stores[index].last_snapshot = version;
        }
    }

    pub(super) fn open_file_snapshot(
        &mut self,
        open: &NewFileSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let &NewFileSnapshot { ref name, created_unix_ms, request, .. } = open;
        let [metadata, data] = self.file_snapshot(name)?.volumes();
        if self.catalog.file_system(name).is_some() {
            return Ok(Reply::Done);
        }
        self.check_store_count()?;
        let (id, kind, name) = (self.new_store_id(touched), StoreKind::Files.into(), name.clone());
        let appointment = self.next_version().0;
        let mut store = ObjectStore { id, name, appointment, kind, created_unix_ms, ..Default::default() };
        store.snapshot = data.0;
        let mut clone = |snapshot: VolumeId, name| {
            let new = CloneSnapshot { snapshot: snapshot.0, name, created_unix_ms, request };
            self.add_clone(&new, touched).map(|clone| clone.id.0)
        };
        store.metadata_volume = clone(metadata, store.metadata_name())?;
        store.data_volume = clone(data, store.data_name())?;
        self.change_catalog(touched).stores.push(store);
        Ok(Reply::Done)
    }

    /// A later service may have clients again, so the command names its appointment.
    pub(super) fn close_file_snapshot(
        &mut self,
        close: &ResignRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let is_meant = |store: &ObjectStore| {
            store.is_snapshot() && (store.id, store.appointment) == (close.store, close.appointment)
        };
        if let Some(index) = self.catalog.stores.iter().position(is_meant) {
            self.remove_store(index, touched);
        }
        Ok(Reply::Done)
    }

    pub(super) fn remove_file_snapshot(
        &mut self,
        known: &KnownFileSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let Some(snapshot) = self.known_file_snapshot(known) else { return Ok(Reply::Done) };
        self.admit(snapshot.data, Intent::DeleteStore)?;
        let is_open = |store: &ObjectStore| store.kind() == StoreKind::Files && store.name == snapshot.name;
        let (open, snapshots) = (self.catalog.stores.iter().position(is_open), snapshot.volumes());
        open.into_iter().for_each(|index| self.remove_store(index, touched));
        snapshots.into_iter().for_each(|id| self.remove_volume(id, touched));
        Ok(Reply::Done)
    }

    pub(super) fn roll_back_file_system(
        &mut self,
        known: &KnownFileSnapshot,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let Some(snapshot) = self.known_file_snapshot(known) else { return Ok(Reply::Done) };
        self.admit_store(snapshot.store, Intent::RollBackStore)?;
        let (old, snapshots) = (snapshot.store.clone(), snapshot.volumes());
        let (id, appointment) = (self.new_store_id(touched), self.next_version().0);
        let new = ObjectStore { id, appointment, node: 0, run: 0, ..old };
        let names = [new.metadata_name(), new.data_name()];
        for ((snapshot, volume), name) in snapshots.into_iter().zip(volumes(&new)).zip(names) {
            self.fence_all(volume, touched);
            self.return_to(snapshot, touched)?;
            self.set_name(volume, &name, touched);
        }
        let mut stores = self.change_catalog(touched).stores.iter_mut();
        *stores.find(|store| store.id == known.store).expect("the snapshot has its store") = new;
        Ok(Reply::Done)
    }
}

#[cfg(test)]
mod tests;
