//! Admission: whether the *uses* of a volume allow an *intent* to change it. `table` has the answer for each pair.
//!
//! Commands call `admit`, and check only their own arguments. Quotas are checked after each command (`quotas`).
//!
//! Invariant: an answer that differs from the previous release's begins at a feature level.

mod table;

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::Volume;
use xsan_formats::objects::{describe_volume, is_internal};
use xsan_formats::proto::{GuestImage, GuestRecord, Hold, HoldMode, Mirror, MirrorRole, ObjectStore, Task};

use super::ClusterState;
use super::error::StateError;
pub use table::{Answer, Intent, Use};

/// Whether a member may be deleted. libvirt and tenants create and delete these, and know no mirrors.
fn may_leave(mirror: &Mirror, volume: &Volume) -> bool {
    let is_covered = mirror.name_patterns().cover(&volume.name)
        && !is_internal(&volume.name)
        && volume.libvirt_pool.is_empty();
    (volume.name.contains('/') || is_covered) && volume.snapshot_of.is_none()
}

fn unless_empty<T>(all: impl Iterator<Item = T>) -> Option<Vec<T>> {
    Some(Vec::from_iter(all)).filter(|all| !all.is_empty())
}

impl ClusterState {
    /// Refuses an intent with the first use that does not allow it. The volume may be a snapshot.
    pub fn admit(&self, volume: &Volume, intent: Intent) -> Result<(), StateError> {
        self.admit_if_retired(volume, intent)?;
        let mut refusing =
            Use::ALL.into_iter().filter(|used| intent.answer(*used).refuses(self.feature_level()));
        refusing.find_map(|used| self.refusal(volume, used, intent)).map_or(Ok(()), Err)
    }

    /// Like `admit`, for an object store or file system. Its data volume stands for it.
    pub(super) fn admit_store(&self, store: &ObjectStore, intent: Intent) -> Result<(), StateError> {
        self.admit(&self.map.volumes[&VolumeId(store.data_volume)], intent)
    }

    /// Names the present uses of a volume, as far as the state knows them.
    pub fn uses(&self, volume: &Volume) -> Vec<String> {
        let counted = |count: usize, noun| format!("{count} {noun}{}", if count == 1 { "" } else { "s" });
        let describe = |used| match (used, self.refusal(volume, used, Intent::Delete)) {
            (Use::Schedule, _) => {
                let plans = self.catalog.backups.iter().filter_map(|schedule| schedule.plan.as_ref());
                let saving = plans.filter(|plan| volume.snapshot_of.is_none() && plan.covers(&volume.name));
                saving.map(|plan| format!("backup schedule {}", plan.name)).collect()
            }
            (Use::ProtectedGuest, _) => {
                let is_off =
                    |guest: &&GuestRecord| self.holds.valid(volume.id).all(|hold| hold.uuid != guest.uuid);
                let describe = |guest| format!("guest {}, which is shut off", self.describe_guest(guest));
                self.guests.of(volume.id).filter(is_off).map(describe).collect()
            }
            // Each of these is part of another use, or ends within moments.
            (Use::Standby | Use::WritingExport | Use::SoleGuest | Use::Opening | Use::Freeze, _)
            | (_, None) => Vec::new(),
            (_, Some(refusal)) => match refusal {
                StateError::Mirrored { mirror, .. } => vec![format!("mirror {mirror}")],
                StateError::VolumeExported { hosts, .. } => vec![format!("NVMe host {}", hosts.join(", "))],
                StateError::VolumeHeld { guests, .. } => vec![format!("guest {}", guests.join(", "))],
                StateError::VolumeSaved { guests, .. } => vec![format!("saved guest {}", guests.join(", "))],
                StateError::TaskRunning { task, .. } | StateError::VolumeIncomplete { task, .. } => {
                    vec![format!("task {task}")]
                }
                StateError::VolumeAttached { nodes, .. } => {
                    vec![format!(
                        "{} at {}",
                        if used == Use::Lock { "locks" } else { "clients" },
                        nodes.join(", ")
                    )]
                }
                StateError::ClientsAbsent { clients, .. } => clients,
                StateError::VolumeOwned { owner, .. } => vec![format!("owner {owner}")],
                StateError::HasSnapshots { snapshots, .. } => vec![counted(snapshots.len(), "snapshot")],
                StateError::HasClones { clones, .. } => vec![counted(clones.len(), "clone")],
                StateError::PoolInUse { pool, .. } => vec![format!("the files of libvirt pool {pool}")],
                other => vec![other.to_string()],
            },
        };
        let mut all = Vec::from_iter(Use::ALL.into_iter().flat_map(describe));
        all.dedup();
        all
    }

    /// The error with which a use refuses an intent. `None`: the volume does not have this use.
    pub fn refusal(&self, volume: &Volume, used: Use, intent: Intent) -> Option<StateError> {
        let (id, name) = (volume.id, || volume.name.clone());
        let attached = |nodes: &mut dyn Iterator<Item = NodeId>| {
            let nodes = unless_empty(nodes.map(|node| self.node_name(node)))?;
            Some(match intent {
                Intent::Rename | Intent::RenameSnapshot => StateError::RenameAttached { name: name(), nodes },
                Intent::Shrink { .. } => StateError::ShrinkAttached { name: name(), nodes },
                _ => StateError::VolumeAttached { name: name(), nodes },
            })
        };
        let held = |is_meant: &dyn Fn(&Hold) -> bool| {
            Some(self.held(volume, unless_empty(self.holds.valid(id).filter(|hold| is_meant(hold)))?))
        };
        let of_task = |task: Option<&Task>| task.map(|task| self.refused_by(task, volume));
        let exported = || StateError::VolumeExported { name: name(), hosts: self.exported_to(volume) };
        match used {
            Use::Standby => {
                let mirror = self.mirrors.of(id).filter(|mirror| mirror.role() != MirrorRole::Primary)?;
                volume.snapshot_of.is_none().then(|| StateError::Standby {
                    object: self.describe(volume),
                    mirror: mirror.name.clone(),
                    role: mirror.role().name(),
                })
            }
            Use::Member | Use::MirroredFile => {
                let mirror = self
                    .mirrors
                    .of(id)
                    .filter(|mirror| may_leave(mirror, volume) == (used == Use::MirroredFile))?;
                Some(StateError::Mirrored { object: self.describe(volume), mirror: mirror.name.clone() })
            }
            Use::Export => (!volume.exports().is_empty()).then(exported),
            Use::WritingExport => volume.exports().iter().any(|export| !export.read_only).then(exported),
            Use::Guest => held(&|hold| hold.run != if let Intent::Shrink { run } = intent { run } else { 0 }),
            Use::SoleGuest => held(&|hold| hold.mode() == HoldMode::Exclusive),
            Use::Import => of_task(self.tasks.other_writing(id).filter(|task| !task.is_interrupted)),
            Use::Incomplete => of_task(self.tasks.other_writing(id).filter(|task| task.is_interrupted)),
            Use::Task => of_task(self.tasks.other_needing(id)),
            Use::Client => attached(&mut volume.attached_nodes.iter().copied()),
            Use::Opening => attached(&mut self.claims.of(id).filter_map(|claim| claim.node)),
            Use::Lock => attached(&mut self.locks.nodes(id).into_iter()),
            Use::AbsentClient => {
                let clients = unless_empty(self.clients.absent(volume).map(|one| self.describe_client(one)))?;
                Some(StateError::ClientsAbsent { name: name(), clients })
            }
            Use::Owner | Use::Reservation => {
                let may_return = self.feature_level() >= FeatureLevel::HOLDS && !volume.owner.is_empty();
                (may_return && self.volumes.is_reserved(id) == (used == Use::Reservation))
                    .then(|| self.owned(volume))
            }
            Use::Freeze => volume.frozen.map(|_| match self.store_of(id) {
                Some(store) => StateError::FileSystemFrozen { name: store.name.clone() },
                None => StateError::VolumeFrozen { name: name() },
            }),
            Use::Snapshots => {
                let going = BTreeSet::from_iter(self.deleted_with(volume).map(|snapshot| snapshot.id));
                let stays = |one: &&Volume| !going.contains(&one.id) && self.mirrors.of(one.id).is_none();
                let snapshots =
                    unless_empty(self.snapshots_of(id).filter(stays).map(|one| one.name.clone()))?;
                Some(StateError::HasSnapshots { name: name(), snapshots })
            }
            Use::Clones => {
                let clones = unless_empty(self.clones_of(id).map(|one| one.name.clone()))?;
                Some(StateError::HasClones { name: name(), clones })
            }
            Use::Files => {
                let pool = Some(&volume.libvirt_pool).filter(|pool| !pool.is_empty())?;
                Some(StateError::PoolInUse {
                    pool: pool.clone(),
                    file: self.pool_files(pool).next()?.name.clone(),
                })
            }
            Use::ProtectedGuest => {
                // `virsh undefine --nvram` deletes the variables first.
                let is_disk =
                    |image: &GuestImage| image.volume == id.0 && image.target != GuestRecord::VARIABLES;
                let protected = self
                    .guests
                    .of(id)
                    .filter(|guest| guest.is_protected() && guest.seen().images.iter().any(is_disk));
                let guests = unless_empty(protected.map(|guest| self.describe_guest(guest)))?;
                Some(StateError::VolumeOfGuest { name: name(), guests })
            }
            // A schedule refuses nothing. Only hosts know the other two, so the API asks them.
            Use::Schedule | Use::LiveLock | Use::SavedGuest => None,
        }
    }

    /// Names a volume as its users know it: the hidden ones by their store.
    fn describe(&self, volume: &Volume) -> String {
        match (self.store_of(volume.id), self.file_snapshot_of(volume.id)) {
            (Some(store), _) => store.describe(),
            (_, Some(snapshot)) => format!("snapshot {}", snapshot.name),
            _ if volume.snapshot_of.is_some() => format!("snapshot {}", volume.name),
            _ => describe_volume(&volume.name),
        }
    }
}

#[cfg(test)]
mod tests;
