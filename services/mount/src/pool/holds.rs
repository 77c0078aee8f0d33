//! Tells the cluster how each QEMU outside libvirt uses its files, so that it holds them, also without locks.
//!
//! No libvirtd describes such a guest. Its open files do: their modes, and the locks that QEMU may take.
//!
//! Invariants
//! - The last report of a file has the present handles of its guest, because the reports of one file take turns.
//! - The record of a closed handle stays until a report has succeeded without it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xsan_common::host::process;
use xsan_protocol::proto::{FileUse, LockAction};

use super::calls::Errno;
use super::locks::LockRequest;
use super::names::Names;
use super::records::Table;

/// QEMU locks the first byte while it may write, and the second one while no other program may.
const WRITE_BYTES: [u64; 2] = [101, 201];
/// QEMU takes one lock after the other within this time.
const LOCKS_WAIT: Duration = Duration::from_millis(200);
/// Wait before a cluster that has not finished its upgrade is asked again.
const RETRY: Duration = Duration::from_secs(5);

/// A handle of a guest.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Record {
    ino: u64,
    pid: u32,
    is_open: bool,
    writes: bool,
    /// Whether it has locked each of `WRITE_BYTES`.
    locks: [bool; 2],
}

#[derive(Clone)]
pub struct Holds {
    names: Names,
    records: Arc<Table<Record>>,
    /// By file. Held during a report.
    turns: Arc<Mutex<HashMap<u64, Weak<tokio::sync::Mutex<()>>>>>,
}

/// The hold for the handles that one guest has of one file.
fn wanted<'a>(records: impl Iterator<Item = &'a Record>) -> FileUse {
    let open = Vec::from_iter(records.filter(|record| record.is_open));
    let locks = [0, 1].map(|index| open.iter().any(|record| record.locks[index]));
    match open.iter().any(|record| record.writes) {
        _ if open.is_empty() => FileUse::Release,
        false => FileUse::HoldToRead,
        true if locks == [true, false] => FileUse::HoldShared,
        true => FileUse::HoldAlone,
    }
}

impl Holds {
    /// Goes on with the reports of the previous worker.
    pub fn load(names: Names, records: Table<Record>, is_open: impl Fn(u64) -> bool) -> Self {
        let holds = Self { names, records: Arc::new(records), turns: Arc::default() };
        for (handle, record) in holds.records.select(|_| true) {
            holds.change(
                handle,
                Record { is_open: record.is_open && is_open(handle), ..record },
                Duration::ZERO,
            );
        }
        holds
    }

    /// The guest that has a handle.
    pub fn guest(&self, handle: u64) -> Option<u32> {
        self.records.get(handle).map(|record| record.pid)
    }

    /// Which of `WRITE_BYTES` a handle has locked.
    pub fn locks(&self, handle: u64) -> [bool; 2] {
        self.records.get(handle).map(|record| record.locks).unwrap_or_default()
    }

    /// Makes the hold fit the present handles of a guest, and returns that guest. A report may still be delayed.
    ///
    /// The target of a migration shares its file until it has its last lock. As such, it would not end the hold of its source.
    pub async fn before_change(&self, handle: u64, ino: u64, thread: u32) -> Result<Option<u32>, Errno> {
        match self.guest(handle) {
            Some(pid) => self.report(ino, pid).await.map(drop)?,
            // A manager may have opened the file for its guest.
            None => self.on_opened(handle, ino, thread, true).await?,
        }
        Ok(self.guest(handle))
    }

    /// Takes the hold for a handle, if the thread belongs to such a guest.
    ///
    /// # Errors
    /// `EBUSY`: another guest has the file for itself, or this one has lost it.
    pub async fn on_opened(&self, handle: u64, ino: u64, thread: u32, writes: bool) -> Result<(), Errno> {
        let Some(qemu) = process::other_qemu(thread) else { return Ok(()) };
        let record = Record { ino, pid: qemu.pid, is_open: true, writes, locks: [false; 2] };
        self.records.insert(handle, record.clone());
        match self.report(ino, qemu.pid).await {
            Ok(true) => {}
            Ok(false) => self.change(handle, record, RETRY),
            Err(errno) => {
                self.on_closed(handle);
                return Err(errno);
            }
        }
        Ok(())
    }

    /// The same for a writer that a worker of release 0.3.0 has left. If it `has_locks`, these decide who else may write.
    pub fn adopt(&self, handle: u64, ino: u64, thread: u32, has_locks: bool) {
        if let Some(qemu) = process::other_qemu(thread).filter(|_| self.guest(handle).is_none()) {
            let record =
                Record { ino, pid: qemu.pid, is_open: true, writes: true, locks: [has_locks, false] };
            self.change(handle, record, Duration::ZERO);
        }
    }

    /// A request for a lock has succeeded.
    pub fn on_locked(&self, handle: u64, request: LockRequest) {
        let Some(before) = self.records.get(handle) else { return };
        let mut record = before.clone();
        for (byte, is_locked) in WRITE_BYTES.iter().zip(&mut record.locks) {
            match request.action {
                _ if !(request.start..=request.end).contains(byte) => {}
                LockAction::Shared | LockAction::Exclusive => *is_locked = true,
                LockAction::Unlock => *is_locked = false,
                _ => {}
            }
        }
        if record != before {
            self.change(handle, record, LOCKS_WAIT);
        }
    }

    pub fn on_closed(&self, handle: u64) {
        if let Some(record) = self.records.get(handle) {
            self.change(handle, Record { is_open: false, ..record }, Duration::ZERO);
        }
    }

    /// Records a handle, and reports it after a delay, however long the cluster does not answer.
    fn change(&self, handle: u64, record: Record, delay: Duration) {
        let (this, ino, pid) = (self.clone(), record.ino, record.pid);
        self.records.insert(handle, record);
        tokio::spawn(async move {
            tokio::time::sleep(delay).await;
            while matches!(this.report(ino, pid).await, Ok(false) | Err(libc::EIO)) {
                tokio::time::sleep(RETRY).await;
            }
        });
    }

    fn turn(&self, ino: u64) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(&ino).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(ino, Arc::downgrade(&turn));
        turn
    }

    /// Returns false if the cluster has no such holds yet.
    async fn report(&self, ino: u64, pid: u32) -> Result<bool, Errno> {
        let _turn = self.turn(ino).lock_owned().await;
        let records = self.records.select(|record| (record.ino, record.pid) == (ino, pid));
        let wanted = wanted(records.iter().map(|(_, record)| record));
        let result = self.names.use_file(ino, pid, wanted).await;
        for (handle, record) in records.into_iter().filter(|(_, record)| !record.is_open) {
            // A repeated request may have opened it again.
            if result != Err(libc::EIO) && self.records.get(handle) == Some(record) {
                self.records.remove(handle);
            }
        }
        Ok(result? != 0 || wanted == FileUse::Release)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_writer_has_its_file_alone_unless_its_locks_share_it() {
        let record = |is_open, writes, locks| Record { ino: 1, pid: 1, is_open, writes, locks };
        let (closed, reader) = (record(false, true, [true, false]), record(true, false, [false; 2]));
        assert_eq!(wanted([&closed].into_iter()), FileUse::Release);
        assert_eq!(wanted([&closed, &reader].into_iter()), FileUse::HoldToRead);
        let writers = [[false; 2], [true; 2], [true, false]].map(|locks| record(true, true, locks));
        let holds = writers.map(|writer| wanted([&closed, &reader, &writer].into_iter()));
        assert_eq!(holds, [FileUse::HoldAlone, FileUse::HoldAlone, FileUse::HoldShared]);
    }
}
