//! The open files, by the handles that the kernel has for them.
//!
//! A volume that is open more than once has one connection to the node, and one file for each handle.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use fuser::FileHandle;

use super::file::File;
use super::locks::{Locks, OwnerRecord};
use super::names::{Errno, Names};
use super::records::{Records, RecordsError, Table};
use super::server::Server;

#[derive(Clone)]
pub struct Handles {
    names: Names,
    server: Arc<Server>,
    socket: PathBuf,
    open: Arc<Mutex<Open>>,
    /// The number of each handle's file.
    inodes: Arc<Table<u64>>,
    lock_owners: Arc<Table<OwnerRecord>>,
}

#[derive(Default)]
struct Open {
    files: HashMap<u64, Arc<File>>,
}

impl Open {
    fn of_volume(&self, ino: u64) -> Option<&Arc<File>> {
        self.files.values().find(|file| file.ino() == ino)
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
        let handles = Self { names, server, socket, open: Arc::default(), inodes, lock_owners };
        for (handle, ino) in handles.inodes.select(|_| true) {
            handles.insert(handle, ino);
        }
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
        Arc::new(match open.of_volume(ino) {
            Some(file) => file.open_again(handle),
            None => File::new(ino, self.socket.clone(), self.names.clone(), self.new_locks(ino))
                .open_again(handle),
        })
    }

    fn insert(&self, handle: u64, ino: u64) {
        let mut open = self.open();
        let file = self.new_file(&open, Some(handle), ino);
        open.files.insert(handle, file);
    }

    /// Opens a file until `remove`. A repeated request must name the same handle, so that none stays open.
    pub fn add(&self, handle: FileHandle, ino: u64) -> Result<(), Errno> {
        self.names.name_of(ino)?;
        self.inodes.insert(handle.0, ino);
        self.insert(handle.0, ino);
        Ok(())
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
        self.inodes.remove(handle.0);
        let mut open = self.open();
        let file = open.files.remove(&handle.0)?;
        let is_last = open.of_volume(file.ino()).is_none();
        Some((file, is_last))
    }
}
