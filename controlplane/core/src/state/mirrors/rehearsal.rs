//! Rehearsals: copies of all members of a point, which clients can use while the mirror goes on.
//!
//! The copies are flattened clones, so they keep no point from expiring.

use xsan_formats::ids::VolumeId;
use xsan_formats::proto::{
    Bucket, DeleteFileSystemRequest, MemberCopy, ObjectStore, PointItem, PoolOfFile, Rehearsal, StoreKind,
};

use super::incoming::with_ending;
use super::{Edit, Result, busy, refused};
use crate::state::ClusterState;
use crate::state::command::{CloneSnapshot, DeleteVolume};
use crate::state::error::StateError;
use crate::state::uses::Intent;

const ENDING: &str = "-test";

impl ClusterState {
    pub(super) fn rehearse(&mut self, edit: &mut Edit, id: u64) -> Result {
        let point = edit.mirror.point(id).cloned().ok_or_else(|| busy(&edit.mirror))?;
        let name = point.content().name.clone();
        match &edit.mirror.rehearsal {
            Some(running) if running.point == name => return Ok(()),
            Some(running) => {
                let problem =
                    format!("it has a rehearsal of point {}; end that with --end first", running.point);
                return Err(refused(&edit.mirror, problem));
            }
            None => {}
        }
        let mut volumes = Vec::new();
        for item in &point.content().items {
            let Some(copy) = point.copy_of(item.member) else { continue };
            let made = match item.kind().store_kind() {
                Some(kind) => self.copy_store(edit, kind, item, copy, ENDING)?,
                None => self.copy_volume(edit, item, copy, &mut volumes)?,
            };
            // Files go before the parents of their pools.
            volumes.insert(0, made.0);
        }
        edit.mirror.rehearsal = Some(Rehearsal { point: name, volumes });
        Ok(())
    }

    fn flat_clone(&mut self, edit: &mut Edit, snapshot: u32, name: String) -> Result<VolumeId> {
        if self.map.volume_named(&name).is_some() {
            return Err(StateError::VolumeExists { name });
        }
        let new = CloneSnapshot { snapshot, name, created_unix_ms: edit.command.unix_ms, request: 0 };
        let id = self.add_clone(&new, edit.touched)?.id;
        self.map.volumes.detach(id);
        Ok(id)
    }

    /// A file keeps its name, in a pool of its own. A new parent of that is added to `made`.
    fn copy_volume(
        &mut self,
        edit: &mut Edit,
        item: &PointItem,
        copy: &MemberCopy,
        made: &mut Vec<u32>,
    ) -> Result<VolumeId> {
        let mut name = format!("{}{ENDING}", item.name);
        if let Some(((pool, file), like)) = item.name.split_once('/').zip(item.pool.clone()) {
            let pool = format!("{pool}{ENDING}");
            match self.pool_parent(&pool) {
                Some(parent) if self.keeps_whole() && !made.contains(&parent.id.0) => {
                    return Err(StateError::PoolExists { pool, parent: parent.name.clone() });
                }
                Some(_) => {}
                None => {
                    let like = PoolOfFile { parent: pool.clone(), overcommit_percent: Some(0), ..like };
                    self.provide_pool(edit, &pool, &like, item)?;
                    made.extend(self.pool_parent(&pool).map(|parent| parent.id.0));
                }
            }
            name = format!("{pool}/{file}");
        }
        self.check_volume_name(&name)?;
        let id = self.flat_clone(edit, copy.snapshots[0], name)?;
        self.volumes.edit(id).owner = item.owner;
        Ok(id)
    }

    /// Returns the data volume of the new store.
    pub(super) fn copy_store(
        &mut self,
        edit: &mut Edit,
        kind: StoreKind,
        item: &PointItem,
        copy: &MemberCopy,
        ending: &str,
    ) -> Result<VolumeId> {
        let origin =
            self.map.volumes[&VolumeId(copy.snapshots[0])].snapshot_of.and_then(|id| self.store_of(id));
        let origin = origin.expect("the member is a store").clone();
        let name = with_ending(&origin.name, ending);
        let renamed = |bucket: &Bucket| Bucket { name: with_ending(&bucket.name, ending), ..bucket.clone() };
        let buckets = Vec::from_iter(item.buckets.iter().map(renamed));
        if self.catalog.store_named(kind, &name).is_some() {
            return Err(StateError::CatalogExists { what: kind.noun(), name });
        } else if let Some(taken) = buckets.iter().find(|bucket| self.catalog.bucket(&bucket.name).is_some())
        {
            return Err(StateError::CatalogExists { what: "bucket", name: taken.name.clone() });
        }
        self.check_store_count()?;
        let (id, appointment) = (self.new_store_id(edit.touched), self.next_version().0);
        let mut store = ObjectStore {
            id,
            name,
            appointment,
            node: 0,
            run: 0,
            created_unix_ms: edit.command.unix_ms,
            is_mirrored: false,
            is_standby: false,
            ..origin
        };
        store.metadata_volume = self.flat_clone(edit, copy.snapshots[0], store.metadata_name())?.0;
        store.data_volume = self.flat_clone(edit, copy.snapshots[1], store.data_name())?.0;
        let data = VolumeId(store.data_volume);
        self.change_catalog(edit.touched).stores.push(store);
        self.replace_buckets(id, &PointItem { buckets, ..item.clone() }, edit.touched);
        Ok(data)
    }

    /// Deletes the copies that still exist. One that is in use refuses the whole command.
    pub(super) fn end_rehearsal(&mut self, edit: &mut Edit) -> Result {
        for id in edit.mirror.rehearsal.take().into_iter().flat_map(|one| one.volumes).map(VolumeId) {
            match self.catalog.stores.iter().position(|store| store.data_volume == id.0) {
                Some(index) if self.catalog.stores[index].kind() == StoreKind::Files => {
                    let remove = DeleteFileSystemRequest {
                        store: self.catalog.stores[index].id,
                        ..Default::default()
                    };
                    self.remove_file_system(&remove, edit.touched)?;
                }
                Some(index) => {
                    self.admit_store(&self.catalog.stores[index], Intent::DeleteStore)?;
                    self.remove_store_with_buckets(index, edit.touched);
                }
                None if self.map.volumes.get(&id).is_some() => {
                    self.delete_volume(&DeleteVolume { volume: id.0 }, edit.touched)?;
                }
                None => {}
            }
        }
        Ok(())
    }
}
