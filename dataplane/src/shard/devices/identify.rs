//! Matches the disks of a starting node with the stores that it had, by their superblocks. It writes nothing.
//!
//! An *entry* is a path in the node's list of devices. Each device of the node gets one, and its path is its name:
//! 1. A store at a listed path gets that entry, whichever store had it before.
//! 2. A store at another path brings a new entry, and the list loses a vacant one.
//! 3. A missing store gets its last entry, or else one that another store has left. `device remove` names it by that.
//!
//! Invariants
//! - A store keeps its settings when its path changes. Only an edit of the configuration changes them.
//! - An empty disk is formatted by itself only at an entry that is new.
//! - `--force-format` acts once for a path and once for a store, and not for a path that names another disk now.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use xsan_common::config::{
    Device as Listed, DeviceChanges, Identities, KnownDevice, Role, WriteCache, is_same,
};
use xsan_formats::error::Code;
use xsan_formats::ids::StoreId;

use super::DeviceSet;
use super::look::Seen;
use super::survey::twin_of;
use crate::shard::boot::BootError;

/// Longest wait for missing devices. The system may still be starting.
const DEVICE_WAIT: Duration = Duration::from_secs(5);
const DEVICE_RETRY: Duration = Duration::from_millis(100);

/// The use of an entry at this start.
#[derive(Debug)]
pub(super) enum Use {
    Open(StoreId),
    /// The device is formatted if it is empty. Otherwise the start ends with its error.
    New,
    /// `--force-format` acts.
    Format,
    /// The disk is left alone, for this reason.
    Unused(String),
}

/// The devices of the node, and the two files of the data directory as they must be for them.
pub(super) struct Identified {
    pub devices: Vec<(Listed, Use)>,
    pub changes: DeviceChanges,
    pub identities: Identities,
}

struct Entry {
    listed: Listed,
    seen: Seen,
    /// The device that has this entry, with its last path. It is on the disk if their ids are equal.
    holder: Option<KnownDevice>,
    /// Unlisted paths that may have the missing holder.
    suspects: Vec<PathBuf>,
}

impl Entry {
    fn has_its_store(&self) -> bool {
        self.holder.as_ref().is_some_and(|holder| holder.id.is_some() && holder.id == self.seen.id())
    }
}

impl DeviceSet {
    /// # Errors
    /// Two entries have the same store, or the host is short of a resource.
    pub(super) fn identify(&self, may_create: bool) -> Result<Identified, BootError> {
        let (mut entries, mut changes) = (self.look_at_entries(may_create)?, self.changes.clone());
        let mut lacking = self.identities.known.clone();
        // A kill may come between a removal from the list and that of the identity.
        let is_listed = |path: &Path| entries.iter().any(|entry| is_same(&entry.listed.path, path));
        for (id, _) in self.failures.erasures().into_iter().filter(|(_, path)| !is_listed(path)) {
            lacking.retain(|known| known.id != Some(id));
        }
        for entry in &mut entries {
            let index = lacking.iter().position(|known| known.id.is_some() && known.id == entry.seen.id());
            entry.holder = index.map(|index| lacking.remove(index));
        }
        self.adopt(&mut entries, &mut lacking);
        let moved = self.assign_vacant(&mut entries, lacking)?;
        for (known, path, vacant) in moved {
            if let Some(vacant) = vacant {
                entries.retain(|entry| entry.listed.path != vacant);
                changes.remove(&vacant);
            }
            let listed = Listed { path, ..known.device.clone() };
            changes.bring_back(&self.config, undeclared(listed.clone()));
            let seen = Seen::Own { id: known.id.expect("it was read"), role: listed.role };
            entries.push(Entry { listed, seen, holder: Some(known), suspects: Vec::new() });
        }

        let mut identities = Identities { known: Vec::new(), ..self.identities.clone() };
        let mut devices =
            Vec::from_iter(entries.iter().map(|entry| self.decide(entry, &entries, may_create)));
        let formats_store = devices
            .iter()
            .any(|(device, usage)| device.role == Role::Capacity && matches!(usage, Use::Format));
        for (entry, (device, usage)) in entries.iter().zip(&mut devices) {
            // The stores are formatted for a new cache device. `survey` refuses that if another store needs the old one.
            let stays = entry.holder.as_ref().is_some_and(|holder| holder.device.path == device.path);
            if formats_store
                && device.role == Role::Cache
                && entry.seen == Seen::Blank
                && stays
                && entry.suspects.is_empty()
            {
                *usage = Use::Format;
            }
            let (id, is_spared, stores) =
                entry.holder.as_ref().map_or((None, false, 1), |one| (one.id, one.is_spared, one.stores));
            let was_known = entry.holder.is_some() || self.identities.at(&device.path).is_some();
            if was_known && !matches!(usage, Use::Format) {
                identities.known.push(KnownDevice { id, device: device.clone(), is_spared, stores });
            }
        }
        for known in &self.identities.known {
            let Some(id) = known.id.filter(|id| identities.with_id(*id).is_none()) else { continue };
            tracing::warn!(device = %known.device.path.display(), "store {id} is given up: it is replaced, or no longer listed");
            identities.retired.push(id);
        }
        identities.retired.retain(|id| identities.known.iter().all(|known| known.id != Some(*id)));
        let named = self.config.force_format.iter().filter(|path| !self.identities.spent.contains(path));
        identities.spent.extend(named.cloned());
        self.follow_removals(&identities, &mut changes);
        Ok(Identified { devices, changes, identities })
    }

    fn look_at_entries(&self, may_create: bool) -> Result<Vec<Entry>, BootError> {
        let (deadline, mut entries) = (Instant::now() + DEVICE_WAIT, Vec::<Entry>::new());
        for listed in self.changes.devices(&self.config) {
            let path = &listed.path;
            let may_appear = !self.is_own_file(path) || may_create && self.identities.at(path).is_some();
            let mut seen = self.look(path)?;
            while seen == Seen::Absent && may_appear && Instant::now() < deadline {
                std::thread::sleep(DEVICE_RETRY);
                seen = self.look(path)?;
            }
            if let Some(other) =
                entries.iter().find(|other| seen.id().is_some() && other.seen.id() == seen.id())
            {
                return Err(twin_of(path, &other.listed.path, Code::ConfigInvalid));
            }
            entries.push(Entry { listed, seen, holder: None, suspects: Vec::new() });
        }
        Ok(entries)
    }

    /// Takes the stores of this node that the file lacks: an earlier release has made them, or a crash followed their format.
    /// A retired store returns only at an entry that the operator has added for it.
    fn adopt(&self, entries: &mut [Entry], lacking: &mut Vec<KnownDevice>) {
        for index in 0..entries.len() {
            let Entry { listed, seen: Seen::Own { id, role }, holder: None, .. } = &entries[index] else {
                continue;
            };
            if self.identities.retired.contains(id) && self.identities.at(&listed.path).is_some() {
                continue;
            }
            // A known store of this entry is still searched for.
            lacking.retain(|known| known.id.is_some() || known.device.path != listed.path);
            // If the names have changed before any id was known, only the role shows it.
            let is_its_own = |other: &&Entry| {
                other.listed.role == *role
                    && !matches!(other.seen, Seen::Own { role: found, .. } if found == *role)
            };
            let device = match entries.iter().find(is_its_own).filter(|_| listed.role != *role) {
                Some(other) => undeclared(other.listed.clone()),
                None => listed.clone(),
            };
            let is_spared = self.identities.at(&listed.path).is_some_and(|known| known.is_spared)
                || self.identities.spent.contains(&listed.path);
            entries[index].holder = Some(KnownDevice { id: Some(*id), device, is_spared, stores: 1 });
        }
    }

    /// Gives the vacant entries to the `lacking` devices, unless the operator has dropped these from the list.
    /// Returns those that are at unlisted paths, each with that path and with its vacant entry.
    fn assign_vacant(
        &self,
        entries: &mut [Entry],
        mut lacking: Vec<KnownDevice>,
    ) -> Result<Vec<(KnownDevice, PathBuf, Option<PathBuf>)>, BootError> {
        let mut hidden = Vec::new();
        for device in self.changes.entries(&self.config) {
            if entries.iter().all(|entry| !is_same(&entry.listed.path, &device.path)) {
                hidden.push((self.look(&device.path)?.id(), device.path));
            }
        }
        let own_entry = |entries: &[Entry], known: &KnownDevice| {
            entries
                .iter()
                .position(|entry| entry.holder.is_none() && is_same(&entry.listed.path, &known.device.path))
        };
        lacking.sort_by_cached_key(|known| own_entry(entries, known).is_none());
        let mut moved: Vec<(KnownDevice, _, _)> = Vec::new();
        for known in lacking {
            let last = &known.device.path;
            let is_listed = entries.iter().any(|entry| is_same(&entry.listed.path, last));
            let is_left =
                |entry: &Entry| entry.holder.is_none() && self.identities.at(&entry.listed.path).is_some();
            let vacant =
                own_entry(entries, &known).or_else(|| entries.iter().position(is_left).filter(|_| is_listed));
            // Before the ids are known, the store at a removed path is a live one if the removal names another.
            let is_live = |id: StoreId, path: &PathBuf| {
                let mut holders =
                    entries.iter().flat_map(|entry| &entry.holder).chain(moved.iter().map(|one| &one.0));
                self.changes.stores.contains_key(path)
                    && !self.identities.retired.contains(&id)
                    && self.identities.with_id(id).is_none()
                    && holders.all(|holder| holder.id != Some(id))
            };
            let at_removed = hidden.iter().find_map(|(id, path)| {
                let id = id.filter(|id| known.id.map_or_else(|| is_live(*id, path), |own| own == *id))?;
                Some((id, path.clone()))
            });
            let found = match (at_removed, known.id.filter(|_| is_listed)) {
                (Some(found), _) => Ok(found),
                (None, Some(id)) => self.search(id, last).map(|path| (id, path)),
                (None, None) => Err(Vec::new()),
            };
            if let Some(index) = vacant {
                entries[index].holder = Some(known.clone());
                entries[index].suspects = found.clone().err().unwrap_or_default();
            }
            if let Ok((id, path)) = found {
                let vacant = vacant.map(|index| entries[index].listed.path.clone());
                moved.push((KnownDevice { id: Some(id), ..known }, path, vacant));
            }
        }
        Ok(moved)
    }

    /// Returns the settings of an entry's device, and its use.
    fn decide(&self, entry: &Entry, entries: &[Entry], may_create: bool) -> (Listed, Use) {
        let Entry { listed, seen, holder, suspects } = entry;
        let (path, device) = (&listed.path, self.settings(entry, entries));
        let came_here = holder.as_ref().is_some_and(|holder| !is_same(&holder.device.path, path));
        let has_left = |other: &Entry| {
            other.listed.path != *path
                && other.holder.as_ref().is_some_and(|holder| holder.device.path == *path)
        };
        let is_other_disk = came_here || entries.iter().any(has_left);
        if may_create && self.config.force_format.contains(path) {
            match self.reason_not_to_format(entry, is_other_disk) {
                None => return (listed.clone(), Use::Format),
                Some(reason) => tracing::warn!("--force-format {} is ignored: {reason}", path.display()),
            }
        }
        if let Some(id) = seen.id().filter(|_| entry.has_its_store()) {
            if came_here {
                let (media, device) = (device.media.word(), path.display());
                tracing::warn!(%device, media, "the disk of store {id} has another name now, and keeps its settings; names in /dev/disk/by-id do not change");
            }
            return (device, Use::Open(id));
        }
        let is_new = holder.is_none() && !is_other_disk;
        // A restore that finds none of its stores has the wrong node, or cannot read any device.
        let goes_on = self.config.established && (may_create || entries.iter().any(Entry::has_its_store));
        let is_examined = match seen {
            Seen::Newer => !is_other_disk,
            Seen::Blank | Seen::Absent => is_new && may_create,
            Seen::Foreign(_) => is_new && !self.config.established,
            Seen::Own { .. } | Seen::Stranger(_) | Seen::Unreadable(_) => is_new && !goes_on,
        };
        if is_examined {
            return (device, Use::New);
        }
        let mut problem = seen.describe();
        problem += &match holder.as_ref().map(|holder| holder.id) {
            Some(Some(id)) => format!(", and store {id} is missing"),
            Some(None) => ", and the store that belongs there is missing".to_owned(),
            None if is_other_disk => ", and the disks have changed their names".to_owned(),
            None => ", so the node does not use it".to_owned(),
        };
        if !suspects.is_empty() {
            let paths = Vec::from_iter(suspects.iter().map(|path| path.display().to_string())).join(", ");
            problem +=
                &format!("; it is on {paths}: put its right path into storage.devices, and restart the node");
        } else if may_create && (*seen == Seen::Blank || *seen == Seen::Absent && self.is_own_file(path)) {
            problem +=
                "; to format a new store there, run xsan-cli device remove and then device add for this path";
        }
        (device, Use::Unused(problem))
    }

    fn reason_not_to_format(&self, entry: &Entry, is_other_disk: bool) -> Option<String> {
        let path = &entry.listed.path;
        let own = entry.holder.as_ref().filter(|_| entry.has_its_store());
        match (&entry.seen, own) {
            _ if is_other_disk => Some("the path names another disk than at the last start".to_owned()),
            (Seen::Own { id, .. }, Some(own)) => own.is_spared.then(|| {
                format!("the option acts once for a device; remove it, or add --give-up-store {id} to lose this store too")
            }),
            _ if self.identities.spent.contains(path) => {
                Some("the last start had the option too; start the node once without it".to_owned())
            }
            _ if !entry.suspects.is_empty() => Some("the store of this path is on another disk now".to_owned()),
            (Seen::Absent, _) if self.is_own_file(path) => None,
            (Seen::Absent | Seen::Unreadable(_), _) => Some(format!("the device {}", entry.seen.describe())),
            (Seen::Blank, _) => None,
            _ => entry.holder.as_ref().filter(|holder| holder.is_spared).map(|_| {
                "the option acts once for a device; use xsan-cli device remove and device add".to_owned()
            }),
        }
    }

    /// The settings of the entry's device: its own ones, unless the operator has just written the entry for it.
    fn settings(&self, entry: &Entry, entries: &[Entry]) -> Listed {
        let Entry { listed, holder: Some(holder), .. } = entry else { return entry.listed.clone() };
        let (last, now) = (&holder.device.path, self.changes.entries(&self.config));
        let stays = *last == listed.path;
        let is_renamed = entry.has_its_store() && entries.iter().all(|other| other.listed.path != *last);
        let is_edited = !self.identities.entries.contains(listed) && now.contains(listed);
        if is_edited && (stays || is_renamed) {
            return listed.clone();
        }
        // A withdrawn declaration may be meant for any disk that is not at the entry of its own declaration.
        let is_withdrawn = self.identities.entries.iter().any(|old| is_declared(old) && !now.contains(old));
        let own = Listed { path: listed.path.clone(), ..holder.device.clone() };
        let is_confirmed = stays && is_declared(listed);
        if is_withdrawn && !is_confirmed { undeclared(own) } else { own }
    }

    /// Moves each pending removal to the entry that its store has now. That of a replaced store ends.
    fn follow_removals(&self, identities: &Identities, changes: &mut DeviceChanges) {
        let store_at =
            |path: &Path| self.changes.stores.get(path).copied().or_else(|| self.identities.at(path)?.id);
        let leaving = self.changes.leaving.iter().filter_map(|path| {
            let known = store_at(path).map_or_else(|| identities.at(path), |id| identities.with_id(id))?;
            Some((known.device.path.clone(), known.id))
        });
        let leaving = Vec::from_iter(leaving);
        changes
            .stores
            .retain(|path, _| changes.removed.contains(path) && !self.changes.leaving.contains(path));
        changes.stores.extend(leaving.iter().filter_map(|(path, id)| Some((path.clone(), (*id)?))));
        changes.leaving = leaving.into_iter().map(|(path, _)| path).collect();
    }
}

fn is_declared(device: &Listed) -> bool {
    device.write_cache == Some(WriteCache::None)
}

/// The device without a declaration that it has no volatile cache.
pub(super) fn undeclared(device: Listed) -> Listed {
    if is_declared(&device) { Listed { write_cache: Some(WriteCache::Auto), ..device } } else { device }
}
