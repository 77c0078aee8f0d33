//! The client's knowledge of one open file. A write passes three stages: dirty, flying, and stored but unpublished.
//!
//! Invariants
//! - Only the holder of the delegation has writes in any stage.
//! - `map` has no extent that the file had lost at `inode.version`. Beats name that version.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use bytes::Bytes;
use xsan_meta_core::files::SET_IDS;
use xsan_meta_core::limits::PAGE;
use xsan_meta_core::proto::{FileContent, FileExtent, Inode, LateChange, Refusal, SetInode, Time};

use super::map::Map;
use super::room::Need;
use super::runs::Runs;

/// A larger map is dropped, and fetched again where it is needed.
const MAP_ENTRIES_MAX: usize = 64 << 10;

/// Writes that are on stable media, and that the service does not know.
#[derive(Clone, Default)]
pub struct Stored {
    pub extents: Vec<FileExtent>,
    pub has_inline: bool,
    pub size_bytes: u64,
    /// `None`: there are no such writes.
    pub modified: Option<Time>,
}

pub struct State {
    session: u64,
    /// From the service, with the newest known content. Its other attributes may be old.
    pub inode: Inode,
    pub has_delegation: bool,
    /// This client has created the file, and has it open since.
    pub is_created: bool,
    /// With all writes.
    pub size_bytes: u64,
    /// The time of the last write, until that is published.
    pub modified: Option<Time>,
    /// A change of attributes that goes with the next publication.
    pub deferred: Option<LateChange>,
    /// The content or the size has changed since the last flush began.
    pub has_news: bool,
    /// The number of the last flush that has begun, and of the last one that has succeeded.
    pub flushes_begun: u64,
    pub flushes_ended: u64,
    pub dirty: Runs,
    pub flying: Option<Arc<Runs>>,
    pub stored: Stored,
    pub map: Map,
    /// Valid while `map` is not empty.
    pub inline: Bytes,
    /// The last page has zeroes behind the end of the file. A writer that failed may have left data there.
    pub is_tail_clean: bool,
    /// Grows when the file loses extents. A read that began before may have met other data.
    pub generation: u64,
    /// The content has changed otherwise than by this client's writes, since the caller last asked.
    pub is_stale: bool,
    /// The number of times that writes were lost, and the last reason.
    pub failure: (u64, Refusal),
    /// The most that the unpublished writes may add to its quotas.
    pub promised_bytes: u64,
    /// The outcome of the only unpublished write, while its caller waits for it. Its refusal loses nothing.
    pub trial: Option<Result<(), Refusal>>,
    /// The owners that may have locks, each with the handle that it has used last.
    pub owners: BTreeMap<u64, u64>,
    /// Whether a flush, and whether a publication, waits for its turn in the background.
    pub is_queued: [bool; 2],
}

impl State {
    pub fn new(session: u64, dirty_total: Arc<AtomicUsize>) -> Self {
        Self {
            session,
            inode: Inode::default(),
            has_delegation: false,
            is_created: false,
            size_bytes: 0,
            modified: None,
            deferred: None,
            has_news: false,
            flushes_begun: 0,
            flushes_ended: 0,
            dirty: Runs::new(dirty_total),
            flying: None,
            stored: Stored::default(),
            map: Map::default(),
            inline: Bytes::new(),
            is_tail_clean: false,
            generation: 0,
            is_stale: false,
            failure: (0, Refusal::default()),
            promised_bytes: 0,
            trial: None,
            owners: BTreeMap::new(),
            is_queued: [false; 2],
        }
    }

    /// Takes an inode of any reply. Returns whether it shows a change by another client.
    pub fn adopt(&mut self, inode: &Inode) -> bool {
        // The reply to the release of the delegation may still be on its way. So the inode decides who has written.
        if inode.version <= self.inode.version || self.has_delegation && inode.writer == self.session {
            return false;
        }
        let is_change = self.inode.version != 0;
        self.is_stale |= is_change;
        self.replace(inode.clone());
        is_change
    }

    /// Forgets the content, and takes that of `inode`.
    pub fn replace(&mut self, inode: Inode) {
        self.generation += u64::from(inode.cut != self.inode.cut);
        (self.map, self.size_bytes, self.inode) = (Map::default(), inode.size_bytes, inode);
    }

    /// Takes the extents from `offset` on, after `adopt` has seen their inode. Ignores outdated ones.
    pub fn learn(&mut self, offset: u64, content: FileContent) {
        if content.inode.is_some_and(|inode| inode.version >= self.inode.version) {
            if self.map.is_empty() {
                self.inline = content.inline;
            }
            self.map.learn(offset..content.end, &content.extents);
        }
    }

    /// The caller makes sure that no flush is in progress.
    pub fn limit_map(&mut self) {
        if self.map.entries() > MAP_ENTRIES_MAX && self.stored.modified.is_none() {
            self.map = Map::default();
        }
    }

    /// Gives an inode of the service the newest content that this client knows.
    pub fn merge(&mut self, mut inode: Inode) -> Inode {
        self.inode.attribute_flags |= inode.attribute_flags;
        // A link or a count changes these without a new version.
        (self.inode.quota, self.inode.is_unnamed) = (inode.quota, self.inode.is_unnamed && inode.is_unnamed);
        if inode.version < self.inode.version {
            inode = self.inode.clone();
        }
        inode.size_bytes = self.size_bytes;
        if let Some(time) = self.modified {
            inode.on_written(time);
            // Programs take a file without blocks for a hole.
            let unwritten = self.dirty.cost_bytes() + self.flying.as_deref().map_or(0, Runs::cost_bytes);
            let new = self.stored.extents.iter().map(|extent| extent.length).sum::<u64>() + unwritten as u64;
            let new = new + if self.stored.has_inline { PAGE } else { 0 };
            inode.used_bytes = (inode.used_bytes + new).min(self.size_bytes).next_multiple_of(PAGE);
        }
        self.deferred.iter().for_each(|change| inode.on_late_change(change));
        inode
    }

    /// Whether the file is new, and other clients see no content yet.
    ///
    /// An ACL would have to follow the permissions. A later change of the owner must find `SET_IDS`, to clear them.
    pub fn may_defer(&self, set: &SetInode) -> bool {
        self.is_created
            && self.has_delegation
            && self.modified.is_some()
            && (self.inode.size_bytes, self.inode.attribute_flags) == (0, 0)
            && set.permissions.is_none_or(|permissions| permissions & SET_IDS == 0)
    }

    /// Whether it has the delegation, and nothing to publish.
    pub const fn has_only_delegation(&self) -> bool {
        self.has_delegation
            && self.modified.is_none()
            && self.stored.modified.is_none()
            && self.deferred.is_none()
    }

    /// Adds to the deferred change.
    pub fn defer(&mut self, set: SetInode, time: Time) {
        let earlier = self.deferred.and_then(|change| change.set).unwrap_or_default();
        let set = SetInode {
            inode: set.inode,
            permissions: set.permissions.or(earlier.permissions),
            uid: set.uid.or(earlier.uid),
            gid: set.gid.or(earlier.gid),
            accessed: set.accessed.or(earlier.accessed),
            modified: set.modified.or(earlier.modified),
        };
        self.deferred = Some(LateChange { set: Some(set), time: Some(time) });
    }

    /// The space that a write needs, and the most that it adds to quotas.
    pub fn need(&self, range: Range<u64>) -> (Need, u64) {
        let pages = range.start / PAGE * PAGE..range.end.next_multiple_of(PAGE);
        let pieces = self.map.pieces(pages.clone()).unwrap_or_else(|_| vec![(pages.clone(), None)]);
        let holes = Vec::from_iter(pieces.into_iter().filter(|(_, address)| address.is_none()));
        let Some((first, _)) = holes.first() else { return (Need::OldPages, 0) };
        let is_counted = first.start == 0 && !self.inline.is_empty()
            || self.dirty.within(first.start..first.start + PAGE).next().is_some();
        let bytes: u64 = holes.iter().map(|(hole, _)| hole.end - hole.start).sum();
        let need = if self.size_bytes.max(range.end) <= PAGE { Need::Database } else { Need::NewPages };
        (need, bytes - if is_counted { PAGE } else { 0 })
    }

    /// Records the time of a write. It replaces one that a deferred change has set.
    pub fn on_write(&mut self, time: Time) {
        (self.modified, self.has_news) = (Some(time), true);
        self.deferred.iter_mut().flat_map(|change| &mut change.set).for_each(|set| set.modified = None);
    }

    /// The service has taken stored writes: with `is_last`, all of them.
    pub fn on_published(&mut self, inode: Inode, is_last: bool, has_released: bool) {
        // After a release, another reply may have shown a later change already.
        if inode.version >= self.inode.version {
            self.inode = inode;
        }
        if is_last {
            (self.stored, self.deferred) = (Stored::default(), None);
            self.modified = self.modified.filter(|_| self.has_news);
            self.promised_bytes *= u64::from(self.has_news);
            self.has_delegation &= !has_released;
            self.limit_map();
        }
    }

    /// The service has refused the stored writes. Returns their extents, on which no read counts from now on.
    pub fn drop_stored(&mut self) -> Vec<FileExtent> {
        (self.map, self.generation) = (Map::default(), self.generation + 1);
        std::mem::take(&mut self.stored).extents
    }

    /// Drops the writes that are not stored, and keeps the reason for all handles, or for the caller of a trial.
    pub fn fail(&mut self, refusal: Refusal) {
        drop(self.dirty.take());
        self.size_bytes = self.inode.size_bytes.max(self.stored.size_bytes);
        (self.flying, self.has_news, self.modified) = (None, false, self.stored.modified);
        (self.is_tail_clean, self.is_stale) = (false, true);
        self.promised_bytes *= u64::from(self.modified.is_some());
        match &mut self.trial {
            Some(trial) => *trial = Err(refusal),
            None => self.failure = (self.failure.0 + 1, refusal),
        }
    }
}
