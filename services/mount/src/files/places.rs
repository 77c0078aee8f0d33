//! The places at which the kernel has its directories. It keeps one name for each, and moves it when a lookup finds another.
//!
//! They suggest the path of a `.snap`, and show that another host has moved a directory.
//! A lookup is answered from here only while this host renames its directory.

use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;

/// A directory, and a name in it.
pub type Entry = (u64, Bytes);

#[derive(Default)]
struct State {
    by_inode: HashMap<u64, Entry>,
    by_entry: HashMap<Entry, u64>,
    /// The names that unanswered renames take away.
    leaving: HashSet<Entry>,
}

/// A rename, until it is dropped.
pub struct Leaving<'a>(&'a Places, Entry);

impl Drop for Leaving<'_> {
    fn drop(&mut self) {
        self.0.state().leaving.remove(&self.1);
    }
}

#[derive(Default)]
pub struct Places(Mutex<State>);

impl State {
    fn remove(&mut self, inode: u64) -> Option<Entry> {
        let entry = self.by_inode.remove(&inode)?;
        if self.by_entry.get(&entry) == Some(&inode) {
            self.by_entry.remove(&entry);
        }
        Some(entry)
    }

    /// Returns the earlier place.
    fn insert(&mut self, inode: u64, entry: Entry) -> Option<Entry> {
        let earlier = self.remove(inode);
        self.by_entry.insert(entry.clone(), inode);
        self.by_inode.insert(inode, entry);
        earlier
    }
}

impl Places {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The kernel gets a directory under a name. Returns its earlier place, if that was in another directory.
    pub fn on_shown(&self, entry: &Entry, inode: u64) -> Option<Entry> {
        self.state().insert(inode, entry.clone()).filter(|earlier| earlier.0 != entry.0)
    }

    /// The kernel gets something else than a directory under a name.
    pub fn on_replaced(&self, entry: &Entry) {
        self.state().by_entry.remove(entry);
    }

    /// The kernel has locked the directory of this name, so no other rename has it.
    pub fn begin_rename(&self, from: &Entry) -> Leaving<'_> {
        self.state().leaving.insert(from.clone());
        Leaving(self, from.clone())
    }

    /// The directory that an unanswered rename takes from this name.
    pub fn leaving(&self, entry: &Entry) -> Option<u64> {
        let state = self.state();
        state.leaving.get(entry).and_then(|entry| state.by_entry.get(entry)).copied()
    }

    pub fn on_renamed(&self, from: Entry, to: Entry, is_exchange: bool) {
        let mut state = self.state();
        let (moved, replaced) =
            (state.by_entry.remove(&from), state.by_entry.remove(&to).filter(|_| is_exchange));
        for (inode, entry) in [(moved, to), (replaced, from)] {
            inode.and_then(|inode| state.insert(inode, entry));
        }
    }

    /// The kernel has dropped an inode.
    pub fn forget(&self, inode: u64) {
        self.state().remove(inode);
    }

    pub fn name(&self, directory: u64) -> Option<Bytes> {
        self.state().by_inode.get(&directory).map(|(_, name)| name.clone())
    }
}
