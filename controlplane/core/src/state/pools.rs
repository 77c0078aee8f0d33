//! Libvirt pools: directories on hosts in which each file is a volume.
//!
//! The volume `POOL/FILE` is a file. Another volume, the parent, gives the pool its size limit and its policy.
//!
//! Invariants
//! - The pool of each file has exactly one parent.
//! - All files of a pool together are at most as large as its parent, unless it is overcommitted. Both are thin.
//!   Exceptions: the rollback that undoes a failed import, and every rollback before `FeatureLevel::GUARDS`.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::limits::{NAME_BYTES_MAX, VOLUME_BYTES_MAX};
use xsan_formats::map::Volume;
use xsan_formats::proto::{self, FileResize};
use xsan_formats::units::SECTOR_SIZE;

use super::command::{NewVolume, Reply, ServePool};
use super::error::StateError;
use super::uses::Intent;
use super::{ClusterState, Touched, check_name};

/// As in libvirt's own directories, other users only pass through to the files that libvirt gives them.
const FIRST_OWNER: proto::FileOwner = proto::FileOwner { uid: 0, gid: 0, mode: 0o711 };

/// A volume is ahead of its file by at most one of this many parts of the room in its pool, and in its quota.
const AHEAD_PARTS: u64 = 8;

/// The pool of a file, by the name of its volume.
fn pool_of(name: &str) -> Option<&str> {
    name.split_once('/').map(|(pool, _)| pool)
}

impl ClusterState {
    /// All volumes that are the parent of a pool.
    pub fn pool_parents(&self) -> impl Iterator<Item = &Volume> {
        self.map.volumes.writable().filter(|volume| !volume.libvirt_pool.is_empty())
    }

    pub fn pool_parent(&self, pool: &str) -> Option<&Volume> {
        self.pool_parents().find(|volume| volume.libvirt_pool == pool)
    }

    /// The files of a pool, by name.
    pub fn pool_files(&self, pool: &str) -> impl Iterator<Item = &Volume> {
        let volumes = self.map.volumes.with_prefix(format!("{pool}/"));
        volumes.filter(|volume| volume.snapshot_of.is_none() && !self.volumes.is_retired(volume.id))
    }

    /// The files that get each new policy of their parent: those that have its present one, and no values of their own.
    pub fn files_following<'a>(&'a self, parent: &'a Volume) -> impl Iterator<Item = &'a Volume> {
        let has_files = !parent.libvirt_pool.is_empty() && self.feature_level() >= FeatureLevel::WHOLE_COPIES;
        let values = |one: &'a Volume| {
            (&one.policy, one.durability, self.map.pools[&self.destination(one)].replica_count)
        };
        let has_limits =
            |file: &Volume| self.volumes.get(file.id).own_limits != proto::LimitsChange::default();
        let follows =
            move |file: &&'a Volume| has_files && values(file) == values(parent) && !has_limits(file);
        self.pool_files(&parent.libvirt_pool).filter(follows)
    }

    /// Checks the name of a new volume, which may be a file of a pool.
    pub(super) fn check_volume_name(&self, name: &str) -> Result<(), StateError> {
        let Some((pool, file)) = name.split_once('/') else { return check_name("volume", name) };
        // Such names lead to snapshots or owners, or out of the directory.
        let is_reserved = |c: char| c.is_control() || matches!(c, '/' | '@' | '~');
        let is_valid = name.len() <= NAME_BYTES_MAX && !matches!(file, "" | "." | "..");
        if !is_valid || file.contains(is_reserved) {
            return Err(StateError::FileNameInvalid { name: name.to_owned() });
        }
        match self.pool_parent(pool) {
            Some(_) => Ok(()),
            None => Err(StateError::PoolNotFound { pool: pool.to_owned() }),
        }
    }

    /// Checks that a file of this size fits into its pool. `present`: the volume that gets the name or the size.
    pub(super) fn check_pool_size(
        &self,
        name: &str,
        size_bytes: u64,
        present: Option<VolumeId>,
    ) -> Result<(), StateError> {
        let Some(pool) = pool_of(name) else { return Ok(()) };
        let parent =
            self.pool_parent(pool).ok_or_else(|| StateError::PoolNotFound { pool: pool.to_owned() })?;
        let others = self.pool_files(pool).filter(|file| Some(file.id) != present);
        let wanted = others.map(|file| file.size_bytes).fold(size_bytes, u64::saturating_add);
        // A file that becomes smaller always fits.
        let is_smaller = present
            .and_then(|id| self.map.volumes.get(&id))
            .is_some_and(|volume| pool_of(&volume.name) == Some(pool) && size_bytes <= volume.size_bytes);
        let limit = self.pool_limit(parent, parent.size_bytes);
        if wanted <= limit || is_smaller {
            return Ok(());
        }
        let parent = parent.name.clone();
        Err(StateError::PoolFull { pool: pool.to_owned(), parent, wanted, limit })
    }

    /// Checks that the files of a parent's pool fit into its new size.
    pub(super) fn check_parent_size(&self, parent: &Volume, size_bytes: u64) -> Result<(), StateError> {
        let pool = &parent.libvirt_pool;
        let wanted = if pool.is_empty() {
            0
        } else {
            self.pool_files(pool).map(|file| file.size_bytes).fold(0, u64::saturating_add)
        };
        let limit = self.pool_limit(parent, size_bytes);
        if wanted <= limit || size_bytes >= parent.size_bytes {
            return Ok(());
        }
        let (pool, parent) = (pool.clone(), parent.name.clone());
        Err(StateError::PoolFull { pool, parent, wanted, limit })
    }

    /// The limit of all files of a pool together, if its parent has this size.
    pub(super) fn pool_limit(&self, parent: &Volume, size_bytes: u64) -> u64 {
        match self.volumes.overcommit_percent(parent.id).unwrap_or(100) {
            0 => u64::MAX,
            percent => u64::try_from(u128::from(size_bytes) * u128::from(percent) / 100).unwrap_or(u64::MAX),
        }
    }

    pub(super) fn set_overcommit(
        &mut self,
        set: &proto::SetOvercommitRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let pool = set.pool.clone();
        let parent =
            self.pool_parent(&pool).ok_or_else(|| StateError::PoolNotFound { pool: pool.clone() })?.clone();
        if (1..100).contains(&set.percent) {
            let (object, value) = (format!("libvirt pool {pool}"), set.percent.into());
            let (field, unit, max) = ("overcommit", "%", u32::MAX.into());
            return Err(StateError::FieldInvalid { object, field, value, unit, min: 100, max });
        }
        let wanted = self.pool_files(&pool).map(|file| file.size_bytes).fold(0, u64::saturating_add);
        let percent = Some(set.percent).filter(|percent| *percent != 100);
        let earlier = std::mem::replace(&mut self.volumes.edit(parent.id).overcommit_percent, percent);
        let limit = self.pool_limit(&parent, parent.size_bytes);
        if wanted > limit {
            self.volumes.edit(parent.id).overcommit_percent = earlier;
            return Err(StateError::PoolFull { pool, parent: parent.name, wanted, limit });
        }
        touched.volumes.extend((earlier != percent).then_some(parent.id));
        Ok(Reply::Done)
    }

    pub(super) fn set_file_owner(
        &mut self,
        set: &proto::SetFileOwnerRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(set.volume);
        self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        self.volumes.set_owner(id, set.owner, touched);
        Ok(Reply::Done)
    }

    /// Changes the size of a file for a program that has it open.
    pub(super) fn resize_file(
        &mut self,
        resize: &proto::ResizeFileRequest,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(resize.volume);
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?.clone();
        let shrinker = (resize.kind() == FileResize::Shrink).then_some(resize.run);
        let own = self.volumes.ahead(id).filter(|ahead| ahead.token == resize.token);
        if let Some(ahead) = own.filter(|_| resize.kind() == FileResize::Exact) {
            // No client has used the rest, so it needs neither an erasure nor a closed volume.
            let sectors = resize.size_bytes.min(volume.size_bytes).next_multiple_of(SECTOR_SIZE.into());
            self.map.volumes[&id].size_bytes = sectors.max(ahead.least_bytes);
            self.volumes.set_ahead(id, None, touched);
            return Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())));
        } else if resize.kind() == FileResize::Exact && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            return Ok(Reply::Volume(Box::new(volume)));
        }
        // Another host may have made the file larger meanwhile. That host must not take this part back.
        if shrinker.is_none() && resize.size_bytes <= volume.size_bytes {
            self.volumes.set_ahead(id, own, touched);
            return Ok(Reply::Volume(Box::new(volume)));
        }
        if resize.size_bytes > volume.size_bytes && self.file_waits_for_truncation(&volume) {
            return Err(StateError::VolumeErasing { name: volume.name });
        }
        // Two writers would end each other's growth ahead, and leave a file that is too long.
        let is_alone = own.is_some() || volume.attached_nodes.len() <= 1;
        let ahead_bytes = if is_alone { self.room_ahead(&volume, resize) } else { 0 };
        let reply = self.set_size(&volume.name, resize.size_bytes + ahead_bytes, shrinker, touched)?;
        self.volumes.set_grown(id, resize.kind() == FileResize::Grow, touched);
        let ahead = proto::Ahead { token: resize.token, least_bytes: resize.size_bytes };
        self.volumes.set_ahead(id, (ahead_bytes > 0).then_some(ahead), touched);
        Ok(reply)
    }

    /// By how much the volume of a growing file may get ahead of it.
    fn room_ahead(&self, file: &Volume, resize: &proto::ResizeFileRequest) -> u64 {
        let may = self.feature_level() >= FeatureLevel::SAFE_DEFAULTS
            && resize.kind() == FileResize::Grow
            && resize.token != 0;
        let Some(parent) = pool_of(&file.name).and_then(|pool| self.pool_parent(pool)).filter(|_| may) else {
            return 0;
        };
        let others = self.pool_files(&parent.libvirt_pool).filter(|other| other.id != file.id);
        let used = others.map(|other| other.size_bytes).fold(resize.size_bytes, u64::saturating_add);
        let quotas = self.catalog.quotas.iter();
        let of_tenants =
            quotas.filter(|one| one.provisioned_bytes_max != 0 && file.name.starts_with(&one.prefix));
        let grown = resize.size_bytes.saturating_sub(file.size_bytes);
        let free = of_tenants
            .map(|one| {
                one.provisioned_bytes_max
                    .saturating_sub(self.provisions(&one.prefix).bytes)
                    .saturating_sub(grown)
            })
            .fold(self.pool_limit(parent, parent.size_bytes).saturating_sub(used), u64::min);
        let bytes = resize
            .ahead_bytes
            .min(free / AHEAD_PARTS)
            .min(VOLUME_BYTES_MAX.saturating_sub(resize.size_bytes));
        bytes - bytes % u64::from(SECTOR_SIZE)
    }

    /// A file without a policy of its own gets that of its pool, and values that the parent was given by itself.
    pub(super) fn with_policy_of_pool(&self, new: &NewVolume) -> NewVolume {
        let mut new = new.clone();
        let parent = pool_of(&new.name).and_then(|pool| self.pool_parent(pool));
        let Some(parent) = parent.filter(|_| new.policy.is_empty()) else { return new };
        new.policy.clone_from(&parent.policy);
        let own = self.volumes.get(parent.id);
        if own.own_replica_count && new.replica_count == 0 {
            new.replica_count = self.map.pools[&parent.pool].replica_count;
        }
        if own.own_durability && !new.durability_is_given {
            (new.durability, new.durability_is_given) = (parent.durability, true);
        }
        new
    }

    /// Makes a volume the parent of a pool, or ends that.
    pub(super) fn serve_pool(
        &mut self,
        command: &ServePool,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let (id, pool) = (VolumeId(command.volume), command.pool.as_str());
        self.check_is_volume(id)?;
        let volume = self.map.volumes.get(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        if volume.libvirt_pool != pool {
            if !pool.is_empty() {
                check_name("libvirt pool", pool)?;
                check_name("volume", &volume.name)?;
            }
            if let Some(other) = self.pool_parent(pool) {
                let parent = other.name.clone();
                return Err(StateError::PoolExists { pool: pool.to_owned(), parent });
            }
            self.admit(volume, Intent::EndPool)?;
            pool.clone_into(&mut self.map.volumes[&id].libvirt_pool);
            let is_private = !pool.is_empty() && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
            let private = self.volumes.edit(id);
            (private.owner, private.overcommit_percent) = (is_private.then_some(FIRST_OWNER), None);
            touched.volumes.insert(id);
        }
        Ok(Reply::Volume(Box::new(self.map.volumes[&id].clone())))
    }
}

#[cfg(test)]
mod tests;
