//! Ledger: the dirty groups and the writers of all volumes of a process. All shards and `recorder` share it.
//!
//! A volume stays in it after its last client has left, until its writes are flushed and its losses are reported.

use std::cell::{Cell, RefCell};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread::Thread;

use xsan_formats::ids::{MapVersion, NodeId, VolumeId};
use xsan_formats::map::ClusterMap;

use super::dirty::DirtyGroups;
use super::writers::{Mark, Risk, Writer};
use crate::hash::DeterministicMap;

/// One writer in the record.
pub type Line = (VolumeId, Writer, Risk);

#[derive(Debug, Default)]
pub struct Ledger {
    inner: Mutex<Inner>,
    /// Without one, nothing is recorded, and no write gets FUA for that.
    recorder: OnceLock<Thread>,
    is_stopping: AtomicBool,
}

#[derive(Debug, Default)]
struct Inner {
    volumes: DeterministicMap<VolumeId, Arc<DirtyGroups>>,
    /// The newest map whose losses the volumes know, and the newest of these losses.
    version: MapVersion,
    lost_in: MapVersion,
    /// The map of the restored record. The first maps after a restart may be older.
    restored_in: MapVersion,
    /// Idle volumes that need a flush.
    due: Vec<VolumeId>,
}

/// The content that the record must have.
pub struct Review {
    pub version: MapVersion,
    pub lost_in: MapVersion,
    pub lines: Vec<Line>,
    /// These writers need no FUA once it is saved.
    pub marks: Vec<Arc<Mark>>,
}

impl Ledger {
    /// Continues the record of an earlier process, which knew the map `version`.
    pub fn restored(version: MapVersion, lines: &[Line]) -> Self {
        let mut inner = Inner { restored_in: version, ..Inner::default() };
        for (volume, writer, risk) in lines {
            inner.volumes.entry(*volume).or_default().restore(*writer, *risk);
        }
        Self { inner: Mutex::new(inner), ..Self::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn set_recorder(&self, thread: Thread) {
        self.recorder.set(thread).expect("a ledger has one recorder");
    }

    fn wake_recorder(&self) {
        self.recorder.get().into_iter().for_each(Thread::unpark);
    }

    /// The process ends its connections now. Their clients continue, so the record must stay as it is.
    pub fn stop(&self) {
        self.is_stopping.store(true, SeqCst);
    }

    /// The lock lets no shard use the map before all volumes know its losses.
    fn on_map(&self, map: &ClusterMap, node: NodeId) {
        let mut inner = self.lock();
        if map.version <= inner.version {
            return;
        }
        let before = std::mem::replace(&mut inner.version, map.version);
        let lost = Vec::from_iter(map.groups.values().filter(|group| group.lost_in > before));
        let (restored_in, is_old) = (inner.restored_in, map.version < inner.restored_in);
        inner.volumes.retain(|id, dirty| {
            let Some(volume) = map.volumes.get(id) else { return is_old };
            dirty.writers().forget(|writer| !is_old && writer.has_host_booted(map, node));
            dirty.on_losses(map, volume, &lost, restored_in);
            true
        });
        if !lost.is_empty() {
            inner.lost_in = map.version;
            self.wake_recorder();
        }
    }

    /// Brings the lists of writers up to date. A tick also finds the idle volumes, and forgets the finished ones.
    pub fn review(&self, is_tick: bool) -> Review {
        let Inner { volumes, version, lost_in, restored_in, due } = &mut *self.lock();
        let mut review = Review {
            version: *version.max(restored_in),
            lost_in: *lost_in,
            lines: Vec::new(),
            marks: Vec::new(),
        };
        volumes.retain(|id, dirty| {
            let mut writers = dirty.writers();
            writers.review(is_tick, || dirty.is_flushed());
            if is_tick {
                writers.forget(Writer::has_process_ended);
                if writers.are_idle() && !dirty.is_flushed() && !due.contains(id) {
                    due.push(*id);
                }
            }
            for (writer, risk, mark) in writers.at_risk() {
                review.lines.push((*id, writer, risk));
                review.marks.extend(mark);
            }
            Arc::strong_count(dirty) > 1 || !writers.is_empty() || !dirty.is_flushed()
        });
        review.lines.sort_by_key(|(volume, writer, _)| (*volume, *writer));
        review
    }

    /// The idle volumes that need a flush.
    pub fn take_due(&self) -> Vec<(VolumeId, Arc<DirtyGroups>)> {
        let Inner { volumes, due, .. } = &mut *self.lock();
        due.drain(..).filter_map(|id| Some((id, Arc::clone(volumes.get(&id)?)))).collect()
    }

    /// The volumes whose flushes fail for a client, or have failed since the last call.
    pub fn take_failing(&self) -> Vec<VolumeId> {
        let inner = self.lock();
        inner.volumes.iter().filter(|(_, dirty)| dirty.writers().take_failing()).map(|(id, _)| *id).collect()
    }
}

/// One connection of a client, from its first request to its end.
#[derive(Debug)]
pub struct Connection {
    ledger: Arc<Ledger>,
    dirty: Arc<DirtyGroups>,
    number: u64,
    /// `None`: its writer needs no record.
    mark: Option<Arc<Mark>>,
    has_changed: AtomicBool,
}

impl Connection {
    /// It reads the first page of the volume.
    pub fn on_start_read(&self) {
        if !self.has_changed.load(SeqCst) {
            self.dirty.writers().on_start_read(self.number);
        }
    }

    /// It writes or flushes.
    pub fn on_change(&self) {
        if !self.has_changed.load(SeqCst) {
            self.dirty.writers().on_first_change(self.number);
            self.has_changed.store(true, SeqCst);
        }
    }

    /// Whether a write may stay unflushed. Otherwise it asks for the record that allows it.
    pub fn may_leave_unflushed(&self) -> bool {
        let Some(mark) = &self.mark else { return true };
        if !mark.is_active.load(SeqCst) {
            mark.is_active.store(true, SeqCst);
        }
        let is_allowed = mark.is_recorded.load(SeqCst) || self.ledger.recorder.get().is_none();
        if !is_allowed {
            self.ledger.wake_recorder();
        }
        is_allowed
    }

    /// See `Writers::on_close`.
    pub fn on_close(&self) {
        self.dirty.writers().on_close(self.number);
    }

    /// See `Writers::on_flush`.
    pub fn on_flush(&self) -> Option<bool> {
        self.dirty.writers().on_flush(self.number)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.ledger.is_stopping.load(SeqCst) && self.dirty.disconnect(self.number) {
            self.ledger.wake_recorder();
        }
    }
}

/// The volumes that one shard has used. It locks the ledger only at its first use of a volume.
pub struct DirtyVolumes {
    pub ledger: Arc<Ledger>,
    own: RefCell<DeterministicMap<VolumeId, Arc<DirtyGroups>>>,
    version: Cell<MapVersion>,
}

impl DirtyVolumes {
    pub fn new(ledger: Arc<Ledger>) -> Self {
        Self { ledger, own: RefCell::default(), version: Cell::default() }
    }

    /// The version of the shard's map.
    pub fn version(&self) -> MapVersion {
        self.version.get()
    }

    /// Calls `act` with the dirty groups of a volume.
    pub fn with<T>(&self, volume: VolumeId, act: impl FnOnce(&Arc<DirtyGroups>) -> T) -> T {
        let shared = || Arc::clone(self.ledger.lock().volumes.entry(volume).or_default());
        act(self.own.borrow_mut().entry(volume).or_insert_with(shared))
    }

    pub fn connect(&self, volume: VolumeId, writer: Writer) -> Connection {
        let dirty = self.with(volume, Arc::clone);
        let (number, mark) = dirty.writers().connect(writer);
        let mark = (writer != Writer::Service).then_some(mark);
        Connection {
            ledger: Arc::clone(&self.ledger),
            dirty,
            number,
            mark,
            has_changed: AtomicBool::new(false),
        }
    }

    /// Notes the losses of groups, and forgets the volumes that are not attached here any more.
    pub fn on_map(&self, map: &ClusterMap, node: NodeId) {
        let is_here =
            |id: &VolumeId| map.volumes.get(id).is_some_and(|volume| volume.attached_nodes.contains(&node));
        self.own.borrow_mut().retain(|id, _| is_here(id));
        self.version.set(map.version);
        self.ledger.on_map(map, node);
    }
}
