//! The records of volumes and snapshots beside the map.
//!
//! Invariants
//! - Exactly the volumes of the map have a record.
//! - Only a volume that moves has earlier values.

use imbl::{OrdMap, OrdSet};
use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::map::{ClusterMap, MoveStage};
use xsan_formats::proto::{Ahead, EarlierPolicy, FileOwner, LimitsChange, VolumeRecord};

use crate::state::Touched;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};

/// State of a volume that is not part of the map.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::state) struct VolumePrivate {
    /// The request that created the volume.
    pub request: u64,
    /// A change of its policy changes the volume.
    pub follows_policy: bool,
    /// The durability was chosen for this volume.
    pub own_durability: bool,
    /// The replica count was chosen for this volume.
    pub own_replica_count: bool,
    /// It has two replicas only because no third failure domain had stores.
    pub awaits_third_replica: bool,
    /// Limits that were chosen for this volume.
    pub own_limits: LimitsChange,
    /// A takeover has named the owner, who has not opened the volume yet.
    pub is_reserved: bool,
    /// The id of the snapshot that this snapshot is a copy of. 0: none.
    pub content_id: u64,
    /// Owner and permissions of a file, or of the directory of a parent's pool.
    pub owner: Option<FileOwner>,
    /// The limit of a parent's pool in percent of its size. 0: no limit. `None`: 100.
    pub overcommit_percent: Option<u32>,
    /// The last change of the size was a write behind the end.
    pub has_grown: bool,
    pub ahead: Option<Ahead>,
    /// The volume surely has no data behind its end. Earlier releases left data there when it shrank.
    pub ends_clean: bool,
    /// No client has ever opened the volume, and it is no clone. So it has no data.
    pub is_unopened: bool,
    /// The node on which a program has opened the volume last, unless a client from elsewhere came there later.
    pub local_node: Option<NodeId>,
    /// No schedule deletes this snapshot before this time.
    pub spared_until_unix_ms: u64,
    /// How often an operator has accepted a loss of its data.
    pub accepted_losses: u32,
    /// Of a snapshot whose file was renamed: the checksum of the name that the file had when it was taken. Else 0.
    pub taken_as: u64,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Properties {
    records: OrdMap<VolumeId, VolumePrivate>,
    by_request: OrdSet<(u64, VolumeId)>,
    /// The values of moving volumes before their move.
    earlier: OrdMap<VolumeId, EarlierPolicy>,
    /// The deleted volumes that still carry snapshots.
    retired: OrdSet<VolumeId>,
    /// The files that the header of an image or of its snapshot names. They are names, because a header has names too.
    needed_files: OrdMap<VolumeId, Vec<String>>,
    by_needed_file: OrdSet<(String, VolumeId)>,
    /// The files and snapshots whose headers may differ from `needed_files`, each with the map version of that mark.
    unread: OrdMap<VolumeId, u64>,
}

impl Properties {
    /// A missing volume has the defaults.
    pub(in crate::state) fn get(&self, id: VolumeId) -> VolumePrivate {
        self.records.get(&id).copied().unwrap_or_default()
    }

    /// A number that a snapshot shares only with its copies. Its name may be used again for other content.
    pub fn content_id(&self, snapshot: VolumeId) -> u64 {
        match self.get(snapshot) {
            // The request is random, but may have taken several snapshots.
            VolumePrivate { content_id: 0, request, .. } => request ^ u64::from(snapshot.0),
            copy => copy.content_id,
        }
    }

    /// Whether a volume surely has no data.
    pub fn is_unopened(&self, id: VolumeId) -> bool {
        self.get(id).is_unopened
    }

    /// Whether a takeover has named an owner, who has not opened the volume yet.
    pub fn is_reserved(&self, id: VolumeId) -> bool {
        self.get(id).is_reserved
    }

    /// Whether the last change of a file's size was a write behind its end. That is no order to resize a disk.
    pub fn has_grown(&self, id: VolumeId) -> bool {
        self.get(id).has_grown
    }

    /// `None`: the file is as long as its volume.
    pub fn ahead(&self, id: VolumeId) -> Option<Ahead> {
        self.get(id).ahead
    }

    /// Owner and permissions of a file, or of the directory of a parent's pool. `None`: they were never changed.
    pub fn file_owner(&self, id: VolumeId) -> Option<FileOwner> {
        self.get(id).owner
    }

    /// See `proto::SetOvercommitRequest`. `None`: 100.
    pub fn overcommit_percent(&self, parent: VolumeId) -> Option<u32> {
        self.get(parent).overcommit_percent
    }

    /// Changes with each acceptance of a loss. So a backup notices one since its last point.
    pub fn accepted_losses(&self, id: VolumeId) -> u32 {
        self.get(id).accepted_losses
    }

    /// The time before which no schedule deletes a snapshot.
    pub fn spared_until_unix_ms(&self, snapshot: VolumeId) -> u64 {
        self.get(snapshot).spared_until_unix_ms
    }

    /// Whether a volume is deleted, and only carries its snapshots.
    pub fn is_retired(&self, id: VolumeId) -> bool {
        self.retired.contains(&id)
    }

    pub fn retired(&self) -> impl Iterator<Item = VolumeId> {
        self.retired.iter().copied()
    }

    pub(in crate::state) fn set_retired(&mut self, id: VolumeId, is_retired: bool, touched: &mut Touched) {
        let was_retired =
            if is_retired { self.retired.insert(id) } else { self.retired.remove(&id) }.is_some();
        touched.volumes.extend((was_retired != is_retired).then_some(id));
    }

    /// A random number that exactly the snapshots of one point in time share. Every release has recorded it.
    pub fn point_id(&self, snapshot: VolumeId) -> u64 {
        self.get(snapshot).request
    }

    /// The files that the header of a volume or snapshot names: see `VolumeRecord::needed_files`.
    pub fn needed_files(&self, id: VolumeId) -> &[String] {
        self.needed_files.get(&id).map_or(&[], Vec::as_slice)
    }

    /// The volumes and snapshots whose headers name `file`.
    pub(in crate::state) fn built_on(&self, file: &str) -> impl Iterator<Item = VolumeId> {
        let ends = (file.to_owned(), VolumeId(0))..=(file.to_owned(), VolumeId(u32::MAX));
        self.by_needed_file.range(ends).map(|(_, id)| *id)
    }

    /// The absolute paths among the needed files, each with a volume or snapshot that names it.
    pub(in crate::state) fn needed_paths(&self) -> impl Iterator<Item = &(String, VolumeId)> {
        let from_root = self.by_needed_file.range(("/".to_owned(), VolumeId(0))..);
        from_root.take_while(|(file, _)| file.starts_with('/'))
    }

    /// The caller touches the volume.
    pub(in crate::state) fn set_needed_files(&mut self, id: VolumeId, files: &[String]) {
        for old in self.needed_files.remove(&id).unwrap_or_default() {
            self.by_needed_file.remove(&(old, id));
        }
        if !files.is_empty() {
            self.needed_files.insert(id, files.to_vec());
            self.by_needed_file.extend(files.iter().map(|file| (file.clone(), id)));
        }
    }

    /// The mark of a header that may differ from its record. 0: the record is up to date.
    pub fn unread_since(&self, id: VolumeId) -> u64 {
        self.unread.get(&id).copied().unwrap_or_default()
    }

    pub(in crate::state) fn unread(&self) -> impl Iterator<Item = VolumeId> {
        self.unread.keys().copied()
    }

    /// The caller touches the volume.
    pub(in crate::state) fn set_unread_since(&mut self, id: VolumeId, mark: u64) {
        match mark {
            0 => self.unread.remove(&id),
            _ => self.unread.insert(id, mark),
        };
    }

    /// Gives `to` what is known about the header of `from`, whose content it gets.
    pub(in crate::state) fn copy_header(&mut self, from: VolumeId, to: VolumeId) {
        let files = self.needed_files(from).to_vec();
        self.set_needed_files(to, &files);
        self.set_unread_since(to, self.unread_since(from));
    }

    pub(in crate::state) fn ends_clean(&self, id: VolumeId) -> bool {
        self.get(id).ends_clean
    }

    /// Whether this request has created a volume or snapshot that still exists.
    pub(in crate::state) fn knows_request(&self, request: u64) -> bool {
        request != 0
            && self.by_request.range((request, VolumeId(0))..).next().is_some_and(|(of, _)| *of == request)
    }

    pub(in crate::state) fn earlier(&self, id: VolumeId) -> Option<&EarlierPolicy> {
        self.earlier.get(&id)
    }

    pub(in crate::state) fn insert(&mut self, id: VolumeId, record: VolumePrivate) {
        if let Some(before) = self.records.insert(id, record) {
            self.by_request.remove(&(before.request, id));
        }
        self.by_request.extend((record.request != 0).then_some((record.request, id)));
    }

    /// The caller touches the volume, and leaves its request as it is.
    pub(in crate::state) fn edit(&mut self, id: VolumeId) -> &mut VolumePrivate {
        self.records.entry(id).or_default()
    }

    pub(in crate::state) fn set_grown(&mut self, id: VolumeId, has_grown: bool, touched: &mut Touched) {
        if self.has_grown(id) != has_grown {
            self.edit(id).has_grown = has_grown;
            touched.volumes.insert(id);
        }
    }

    pub(in crate::state) fn set_ahead(&mut self, id: VolumeId, ahead: Option<Ahead>, touched: &mut Touched) {
        if self.ahead(id) != ahead {
            self.edit(id).ahead = ahead;
            touched.volumes.insert(id);
        }
    }

    pub(in crate::state) fn set_owner(
        &mut self,
        id: VolumeId,
        owner: Option<FileOwner>,
        touched: &mut Touched,
    ) {
        if self.file_owner(id) != owner {
            self.edit(id).owner = owner;
            touched.volumes.insert(id);
        }
    }

    /// Returns whether it had earlier values before.
    pub(in crate::state) fn set_earlier(&mut self, id: VolumeId, earlier: Option<EarlierPolicy>) -> bool {
        match earlier {
            Some(earlier) => self.earlier.insert(id, earlier).is_some(),
            None => self.earlier.remove(&id).is_some(),
        }
    }

    pub(in crate::state) fn remove(&mut self, id: VolumeId) {
        if let Some(removed) = self.records.remove(&id) {
            self.by_request.remove(&(removed.request, id));
        }
        self.earlier.remove(&id);
        self.retired.remove(&id);
        self.set_needed_files(id, &[]);
        self.unread.remove(&id);
    }

    /// This part's fields of a volume's record.
    pub(in crate::state) fn record(&self, id: VolumeId) -> VolumeRecord {
        let own = self.get(id);
        VolumeRecord {
            request: own.request,
            follows_policy: own.follows_policy,
            own_durability: own.own_durability,
            own_replica_count: own.own_replica_count,
            awaits_third_replica: own.awaits_third_replica,
            is_reserved: own.is_reserved,
            content_id: own.content_id,
            own_limits: (own.own_limits != LimitsChange::default()).then_some(own.own_limits),
            spared_until_unix_ms: own.spared_until_unix_ms,
            owner: own.owner,
            overcommit_percent: own.overcommit_percent,
            has_grown: own.has_grown,
            ahead: own.ahead,
            ends_clean: own.ends_clean,
            is_unopened: own.is_unopened,
            local_node: own.local_node.map_or(0, |node| node.0),
            accepted_losses: own.accepted_losses,
            taken_as: own.taken_as,
            needed_files: self.needed_files(id).to_vec(),
            unread_since: self.unread_since(id),
            earlier: self.earlier(id).cloned(),
            is_retired: self.is_retired(id),
            ..VolumeRecord::default()
        }
    }

    pub(in crate::state) fn load(&mut self, id: VolumeId, record: &VolumeRecord) {
        let own = VolumePrivate {
            request: record.request,
            follows_policy: record.follows_policy,
            own_durability: record.own_durability,
            own_replica_count: record.own_replica_count,
            awaits_third_replica: record.awaits_third_replica,
            own_limits: record.own_limits.unwrap_or_default(),
            is_reserved: record.is_reserved,
            content_id: record.content_id,
            spared_until_unix_ms: record.spared_until_unix_ms,
            owner: record.owner,
            overcommit_percent: record.overcommit_percent,
            has_grown: record.has_grown,
            ahead: record.ahead,
            ends_clean: record.ends_clean,
            is_unopened: record.is_unopened,
            local_node: (record.local_node != 0).then_some(NodeId(record.local_node)),
            accepted_losses: record.accepted_losses,
            taken_as: record.taken_as,
        };
        self.insert(id, own);
        self.set_earlier(id, record.earlier.clone());
        self.set_needed_files(id, &record.needed_files);
        self.set_unread_since(id, record.unread_since);
        self.set_retired(id, record.is_retired, &mut Touched::default());
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let rule = rules_of(Key::Head);
        rule(
            "exactly the volumes of the map have a private part",
            self.records.keys().eq(map.volumes.keys()),
        )?;
        let requests =
            self.records.iter().filter(|(_, one)| one.request != 0).map(|(id, one)| (one.request, *id));
        rule("volumes are found by their requests", self.by_request == requests.collect())?;
        let overlays =
            self.needed_files.iter().flat_map(|(id, files)| files.iter().map(|file| (file.clone(), *id)));
        rule("overlays are found by their backing files", self.by_needed_file == overlays.collect())?;
        let covers = |(id, own): (&VolumeId, &VolumePrivate)| {
            own.ahead.zip(map.volumes.get(id)).is_none_or(|(ahead, one)| ahead.least_bytes <= one.size_bytes)
        };
        rule("a volume is never behind its file", self.records.iter().all(covers))?;
        rule(
            "only volumes have headers",
            self.needed_files.keys().chain(self.unread.keys()).all(|id| map.volumes.get(id).is_some()),
        )?;
        let is_moving = |id| {
            let one = map.volumes.get(id).and_then(|volume| map.moves.get(&volume.lineage));
            one.is_some_and(|one| one.stage != MoveStage::Done)
        };
        rule("only moving volumes have earlier values", self.earlier.keys().all(is_moving))
    }
}
