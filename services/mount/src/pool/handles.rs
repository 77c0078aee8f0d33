//! The open files, by the handles that the kernel has for them.
//!
//! A volume that is open more than once has one connection to the node, and one file for each handle.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fuser::FileHandle;
use xsan_client::CLOSE_WAIT;
use xsan_common::host::process::{self, Program};
use xsan_protocol::proto::FileUse;

use super::calls::Errno;
use super::file::File;
use super::holds::Holds;
use super::locks::{Locks, OwnerRecord};
use super::names::{Entry, Names};
use super::records::{Records, RecordsError, Table};
use super::scan::Scans;
use super::server::Server;
use super::tpm::Directories;
use crate::signals;

/// How long a volume that was opened early waits for its program. A delete on any host waits longer for it.
const EARLY_MAX: Duration = CLOSE_WAIT.checked_div(2).expect("2 is not 0");

#[derive(Clone)]
pub struct Handles {
    names: Names,
    server: Arc<Server>,
    socket: PathBuf,
    open: Arc<Mutex<Open>>,
    /// The number of each handle's file.
    inodes: Arc<Table<u64>>,
    /// The process that opened each handle for writing. Workers of release 0.2.0 did not record it.
    openers: Arc<Table<u32>>,
    /// The handles that guests have opened.
    guests: Arc<Table<bool>>,
    lock_owners: Arc<Table<OwnerRecord>>,
    holds: Holds,
}

#[derive(Default)]
struct Open {
    files: HashMap<u64, Arc<File>>,
    /// Files that a scan will probably open next, by their numbers.
    early: HashMap<u64, Arc<File>>,
    scans: Scans,
}

impl Open {
    fn of_volume(&self, ino: u64) -> Option<&Arc<File>> {
        self.files.values().find(|file| file.ino() == ino).or_else(|| self.early.get(&ino))
    }
}

impl Handles {
    /// Takes over the open files and their locks from the previous worker.
    pub fn load(
        names: Names,
        server: Arc<Server>,
        socket: PathBuf,
        records: &Records,
    ) -> Result<Self, RecordsError> {
        let (inodes, lock_owners) = (Arc::new(records.table("handles")?), Arc::new(records.table("locks")?));
        let (openers, guests) = (Arc::new(records.table("openers")?), Arc::new(records.table("guests")?));
        let holds =
            Holds::load(names.clone(), records.table("holds")?, |handle| inodes.get(handle).is_some());
        let handles =
            Self { names, server, socket, open: Arc::default(), inodes, openers, guests, lock_owners, holds };
        for (handle, ino) in handles.inodes.select(|_| true) {
            if let Some(opener) = handles.openers.get(handle).filter(|opener| process::is_guest(*opener)) {
                let locks = handles.lock_owners.select(|owner| owner.handle == Some(handle));
                handles.guests.insert(handle, true);
                handles.holds.adopt(handle, ino, opener, !locks.is_empty());
            }
            handles.insert(handle, ino);
        }
        handles.open().files.values().for_each(|file| file.resume_growth());
        for (number, owner) in handles.lock_owners.select(|_| true) {
            match owner.handle.and_then(|handle| handles.find(FileHandle(handle))) {
                Some(file) => file.restore_locks(number, &owner),
                None => handles.new_locks(owner.ino).restore(number, &owner, None),
            }
        }
        Ok(handles)
    }

    fn open(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn new_locks(&self, ino: u64) -> Locks {
        Locks::new(ino, self.names.clone(), Arc::clone(&self.server), Arc::clone(&self.lock_owners))
    }

    fn new_file(&self, open: &Open, handle: Option<u64>, ino: u64) -> Arc<File> {
        let opener = handle.and_then(|handle| self.openers.get(handle));
        let is_guest = handle.is_some_and(|handle| self.guests.get(handle).is_some());
        Arc::new(match open.of_volume(ino) {
            Some(file) => file.open_again(handle, opener, is_guest),
            None => File::new(
                ino,
                self.socket.clone(),
                self.names.clone(),
                self.new_locks(ino),
                self.holds.clone(),
            )
            .open_again(handle, opener, is_guest),
        })
    }

    fn insert(&self, handle: u64, ino: u64) {
        let mut open = self.open();
        let file = self.new_file(&open, Some(handle), ino);
        open.files.insert(handle, file);
        open.early.remove(&ino);
    }

    /// Opens a file until `remove`. A repeated request must name the same handle, so that none stays open.
    ///
    /// A guest takes its hold here.
    pub async fn add(&self, handle: FileHandle, ino: u64, flags: i32) -> Result<(), Errno> {
        self.names.name_of(ino)?;
        let (mut opener, writes) = (signals::caller(), flags & libc::O_ACCMODE != libc::O_RDONLY);
        if let Program::Guest(qemu) = Program::of(opener) {
            // The thread may end before the first write.
            opener = qemu.pid;
            self.names.use_file(ino, opener, FileUse::Open).await?;
        }
        if process::is_guest(opener) {
            self.holds.on_opened(handle.0, ino, opener, writes).await?;
            self.guests.insert(handle.0, true);
        }
        if writes {
            self.openers.insert(handle.0, opener);
        }
        self.inodes.insert(handle.0, ino);
        self.insert(handle.0, ino);
        Ok(())
    }

    /// Like `add`, for a file that exists.
    ///
    /// One failed read makes libvirt stop the whole pool, but it passes over a file whose open fails with `ENXIO`
    /// (`virStorageBackendVolOpen`). So an open with libvirt's flags tries that read first.
    pub async fn open_existing(&self, handle: FileHandle, ino: u64, flags: i32) -> Result<(), Errno> {
        self.add(handle, ino, flags).await?;
        let is_survey = flags & (libc::O_ACCMODE | libc::O_NONBLOCK) == libc::O_RDONLY | libc::O_NONBLOCK;
        if !is_survey || self.guests.get(handle.0).is_some() {
            return Ok(());
        }
        let Err(errno) = self.get(handle)?.try_header().await else { return Ok(()) };
        // The connection closes with the last file of its volume.
        self.remove(handle);
        Err(if errno == libc::EINTR { errno } else { libc::ENXIO })
    }

    pub fn tpms(&self) -> Directories {
        Directories { names: self.names.clone(), handles: self.clone() }
    }

    /// The names of the open files.
    pub fn open_names(&self) -> Vec<String> {
        let inodes = BTreeSet::from_iter(self.inodes.select(|_| true).into_iter().map(|(_, ino)| ino));
        inodes
            .into_iter()
            .map(|ino| self.names.name_of(ino).unwrap_or_else(|_| format!("inode {ino}")))
            .collect()
    }

    /// Notes that the caller begins to list a directory.
    pub fn on_list(&self, entries: &[Entry]) {
        let files = entries.iter().filter(|entry| entry.may_open_early).map(|entry| entry.ino).collect();
        self.open().scans.on_list(signals::caller(), files);
    }

    /// Notes that the caller reads the beginning of a file. Opens the next files if it scans the directory.
    pub fn on_first_read(&self, ino: u64) {
        let mut open = self.open();
        for next in open.scans.on_read(signals::caller(), ino) {
            if open.of_volume(next).is_some() {
                continue;
            }
            let (file, handles) = (self.new_file(&open, None, next), self.clone());
            open.early.insert(next, Arc::clone(&file));
            tokio::spawn(async move {
                file.open_early().await;
                // The connection closes with the last file of its volume.
                drop(file);
                tokio::time::sleep(EARLY_MAX).await;
                let mut open = handles.open();
                if open.early.remove(&next).is_some() {
                    open.scans.on_unused(next);
                }
            });
        }
    }

    /// Returns a file for one request without a handle.
    pub fn once(&self, ino: u64) -> Result<Arc<File>, Errno> {
        self.names.name_of(ino)?;
        Ok(self.new_file(&self.open(), None, ino))
    }

    /// Returns an open file.
    ///
    /// # Errors
    /// `EIO`: the file has lost its locks.
    pub fn get(&self, handle: FileHandle) -> Result<Arc<File>, Errno> {
        let file = self.find(handle).ok_or(libc::EBADF)?;
        if file.is_lost() { Err(libc::EIO) } else { Ok(file) }
    }

    /// Returns an open file, even if it has lost its locks.
    pub fn find(&self, handle: FileHandle) -> Option<Arc<File>> {
        self.open().files.get(&handle.0).cloned()
    }

    /// Returns a file that was closed, and whether its volume is open no more.
    pub fn remove(&self, handle: FileHandle) -> Option<(Arc<File>, bool)> {
        // The records come last. They take time, and the next open of the volume must not find this connection.
        let mut open = self.open();
        let closed = open.files.remove(&handle.0).map(|file| {
            let is_last = open.of_volume(file.ino()).is_none();
            (file, is_last)
        });
        drop(open);
        self.inodes.remove(handle.0);
        self.openers.remove(handle.0);
        self.guests.remove(handle.0);
        self.holds.on_closed(handle.0);
        closed
    }
}
