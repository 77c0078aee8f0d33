//! The names that the kernel has cached, and the system calls that it repeats because one of them was stale.
//!
//! A request does not show the path of its system call. But each cached name came from this mount,
//! so the names of an inode and of its directories include each name that the kernel may have followed.
//!
//! 1. A call that acts on a path sends these names along. The service refuses it if one no longer holds.
//! 2. The mount answers ESTALE. The kernel then repeats the system call once, and looks up each name of its path.
//! 3. Those names are not cached. So they cannot be stale, and the repetition cannot fail in the same way.
//! 4. A stale name that the kernel has not looked up again lies above the start of the path, such as a working
//!    directory. The repetition waits until it has expired, so that the thread's next call cannot follow it.
//! 5. A thread may wait for any time between following a name and its request. So an expired name is still sent
//!    for each thread that is older than its end, until that thread has had ESTALE for it.
//!
//! Rejected: a recall of names before a rename is answered. The kernel drops a name only under the lock of its
//! directory, so two hosts that rename there would wait for each other.

use std::cell::LazyCell;
use std::collections::{HashMap, HashSet};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use xsan_meta_core::proto::AssumedName;
use xsan_meta_gateway::Hold;

/// The kernel counts its time from the arrival of the answer, and rounds it up.
const EXPIRY_SLACK: Duration = Duration::from_millis(20);
/// A name counts as cached for this long after its end. On a busy host, the kernel takes an answer late.
const IN_FLIGHT_MAX: Duration = Duration::from_millis(250);
/// An expired name is kept for this long after its inode was shown under another one.
const SUPERSEDED_KEPT: Duration = Duration::from_secs(10);
/// Further hard links of a file are not cached, because each one is sent along.
const CACHED_LINKS_MAX: usize = 8;

/// A directory, and a name in it.
pub type Entry = (u64, Bytes);

struct Name {
    entry: Entry,
    /// When a lookup or a rename of this mount has last given it to the kernel.
    since: Instant,
    /// When the kernel stops using it. `None`: it looks the name up for each use.
    expires: Option<Instant>,
    is_stale: bool,
    /// When its inode was first shown under another name after its end.
    superseded: Option<Instant>,
    /// The threads whose calls all begin after its end.
    passed: Vec<u32>,
}

impl Name {
    fn may_be_in_use(&self, now: Instant) -> bool {
        self.expires.is_some_and(|expires| now < expires + IN_FLIGHT_MAX)
    }

    /// Whether the present call of a thread may have followed it. That call is not older than `since`, if this is known.
    fn may_be_followed(&self, thread: u32, now: Instant, since: impl FnOnce() -> Option<Instant>) -> bool {
        self.may_be_in_use(now)
            || !self.passed.contains(&thread) && since().is_some_and(|since| self.may_be_in_use(since))
    }

    fn pass(&mut self, thread: u32) {
        if !self.passed.contains(&thread) {
            self.passed.push(thread);
        }
    }

    fn assumed(&self, inode: u64) -> AssumedName {
        AssumedName { directory: self.entry.0, name: self.entry.1.clone(), inode }
    }
}

/// A system call that has got ESTALE.
struct Repetition {
    began: Instant,
    /// Tells it from later calls of its thread. `None`: the thread cannot be seen.
    call: Option<String>,
    /// The kernel repeats only one of its two paths.
    is_partial: bool,
    stale: Vec<AssumedName>,
    /// The inodes that it has looked up, each with its directory.
    found: HashMap<u64, u64>,
    /// This name was missing. The system call looks up no other one after that.
    missed: Option<Entry>,
    /// It has opened this file. Only the truncation of `O_TRUNC` may follow.
    opened: Option<u64>,
    hold: Option<Hold>,
}

#[derive(Default)]
struct State {
    /// An inode also keeps a name that the kernel has replaced, for the requests in flight.
    by_inode: HashMap<u64, Vec<Name>>,
    /// The inodes of the names that the kernel has now.
    by_entry: HashMap<Entry, u64>,
    /// By their thread.
    repetitions: HashMap<u32, Repetition>,
}

/// The conditions for one call.
#[derive(Default)]
pub struct Assumptions {
    pub names: Vec<AssumedName>,
    /// The call waits until then.
    pub not_before: Option<Instant>,
    pub hold: Option<Hold>,
}

pub struct Names {
    state: Mutex<State>,
    valid: Duration,
}

impl State {
    fn name(&mut self, inode: u64, entry: &Entry) -> Option<&mut Name> {
        self.by_inode.get_mut(&inode)?.iter_mut().find(|name| name.entry == *entry)
    }

    /// The kernel no longer has this name. Returns whether it had it.
    fn expire(&mut self, entry: &Entry) -> bool {
        let Some(inode) = self.by_entry.remove(entry) else { return false };
        if let Some(name) = self.name(inode, entry) {
            name.expires = name.expires.map(|expires| expires.min(Instant::now()));
        }
        true
    }

    fn remove(&mut self, entry: &Entry) -> Option<(u64, Name)> {
        let inode = self.by_entry.remove(entry)?;
        let name = self.by_inode.get_mut(&inode)?.extract_if(.., |name| name.entry == *entry).next();
        Some((inode, name?))
    }

    fn insert(&mut self, inode: u64, name: Name) {
        self.expire(&name.entry);
        self.by_entry.insert(name.entry.clone(), inode);
        let (names, now) = (self.by_inode.entry(inode).or_default(), Instant::now());
        names.retain(|old| old.entry != name.entry);
        let mut surplus = names.len().saturating_sub(2 * CACHED_LINKS_MAX);
        names.retain_mut(|old| {
            if old.may_be_in_use(now) {
                return true;
            } else if self.by_entry.get(&old.entry) == Some(&inode) {
                self.by_entry.remove(&old.entry);
            }
            let is_due = old.expires.is_none() || now - *old.superseded.get_or_insert(now) >= SUPERSEDED_KEPT;
            let is_kept = !is_due && surplus == 0;
            surplus = surplus.saturating_sub(usize::from(!is_kept));
            is_kept
        });
        names.push(name);
    }
}

impl Names {
    /// The kernel keeps a name for the time `valid`.
    pub fn new(valid: Duration) -> Self {
        Self { state: Mutex::default(), valid }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The time for which the kernel may keep a name of this inode.
    pub fn valid_for(&self, inode: u64) -> Duration {
        let (state, now) = (self.state(), Instant::now());
        let links = state.by_inode.get(&inode).into_iter().flatten().filter(|name| name.may_be_in_use(now));
        let is_in_use = state.repetitions.values().any(|one| one.found.contains_key(&inode));
        if is_in_use || links.count() >= CACHED_LINKS_MAX { Duration::ZERO } else { self.valid }
    }

    /// The kernel gets a name for this time.
    pub fn on_shown(&self, entry: Entry, inode: u64, valid: Duration) {
        let expires = (!valid.is_zero()).then(|| Instant::now() + valid + EXPIRY_SLACK);
        let (since, passed) = (Instant::now(), Vec::new());
        self.state().insert(inode, Name { entry, since, expires, is_stale: false, superseded: None, passed });
    }

    /// A lookup of this thread has found an inode, or none.
    pub fn on_looked_up(&self, thread: u32, entry: &Entry, inode: Option<u64>) {
        let mut state = self.state();
        match (state.repetitions.get_mut(&thread), inode) {
            (Some(repetition), None) => repetition.missed = Some(entry.clone()),
            (Some(repetition), Some(inode))
                if repetition.missed.as_ref().is_none_or(|missed| missed == entry) =>
            {
                repetition.found.insert(inode, entry.0);
            }
            _ => drop(state.repetitions.remove(&thread)),
        }
    }

    /// A lookup fails. Returns whether the kernel probably had the name.
    pub fn on_lookup_failed(&self, entry: &Entry) -> bool {
        self.state().expire(entry)
    }

    pub fn on_removed(&self, entry: &Entry) {
        self.state().remove(entry);
    }

    pub fn on_renamed(&self, from: Entry, to: Entry, is_exchange: bool) {
        let mut state = self.state();
        let (moved, replaced) = (state.remove(&from), state.remove(&to).filter(|_| is_exchange));
        for (named, entry) in [(moved, to), (replaced, from)] {
            if let Some((inode, name)) = named {
                state.insert(inode, Name { entry, since: Instant::now(), ..name });
            }
        }
    }

    /// The kernel has dropped an inode.
    pub fn forget(&self, inode: u64) {
        let mut state = self.state();
        for name in state.by_inode.remove(&inode).unwrap_or_default() {
            if state.by_entry.get(&name.entry) == Some(&inode) {
                state.by_entry.remove(&name.entry);
            }
        }
    }

    /// The names that a thread may have followed to these inodes and entries. It has `started` at this time, if known.
    pub fn assumptions(
        &self,
        (thread, started): (u32, impl FnOnce() -> Option<Instant>),
        inodes: &[u64],
        entries: &[Entry],
    ) -> Assumptions {
        let (state, now) = (&mut *self.state(), Instant::now());
        let repetition = state.repetitions.get(&thread);
        let since = LazyCell::new(|| repetition.map(|one| one.began).or_else(started));
        let mut found =
            Assumptions { hold: repetition.and_then(|one| one.hold.clone()), ..Default::default() };
        let named = entries.iter().filter_map(|entry| Some((*state.by_entry.get(entry)?, Some(entry))));
        let starts = inodes.iter().copied().chain(entries.iter().map(|entry| entry.0));
        let mut open = Vec::from_iter(starts.map(|inode| (inode, None)).chain(named));
        // Renames on other hosts can turn the cached directories into a loop.
        let mut seen = HashSet::new();
        while let Some((inode, only)) = open.pop() {
            if only.is_none() && !seen.insert(inode) {
                continue;
            } else if let Some(directory) = repetition.and_then(|one| one.found.get(&inode)) {
                open.push((*directory, None));
                continue;
            }
            let names = state.by_inode.get_mut(&inode).into_iter().flatten();
            for name in names.filter(|name| only.is_none_or(|entry| name.entry == *entry)) {
                if name.is_stale
                    && repetition.is_some_and(|one| one.stale.iter().any(|stale| stale.inode == inode))
                {
                    found.not_before = found.not_before.max(name.expires.filter(|expires| now < *expires));
                    name.pass(thread);
                } else if !name.is_stale && name.superseded.is_none()
                    || name.may_be_followed(thread, now, || *since)
                {
                    found.names.extend(name.expires.map(|_| name.assumed(inode)));
                } else if name.superseded.is_some() {
                    continue;
                }
                open.push((name.entry.0, None));
            }
        }
        found
    }

    /// The names from the directory `root` to another one, as the kernel has them.
    pub fn path(&self, root: u64, mut directory: u64) -> Option<Vec<Bytes>> {
        let (state, mut path, mut seen) = (self.state(), Vec::new(), HashSet::new());
        while directory != root {
            let (above, name) =
                &state.by_inode.get(&directory).filter(|_| seen.insert(directory))?.last()?.entry;
            path.insert(0, name.clone());
            directory = *above;
        }
        Some(path)
    }

    /// The names of an inode that the kernel still uses, each with its end. Unless it `is_removed`, only the stale ones.
    pub fn void(&self, inode: u64, is_removed: bool) -> Vec<(Entry, Instant)> {
        let (state, now) = (self.state(), Instant::now());
        let names =
            state.by_inode.get(&inode).into_iter().flatten().filter(|name| is_removed || name.is_stale);
        names.filter_map(|name| Some((name.entry.clone(), name.expires.filter(|end| now < *end)?))).collect()
    }

    /// A request for an inode has waited since `began`. Its thread may have followed names that have expired meanwhile.
    /// Only this protects a thread whose age cannot be seen.
    pub fn on_delayed(&self, inode: u64, began: Instant) {
        let now = Instant::now();
        if now - began < EXPIRY_SLACK {
            return;
        }
        let (mut state, mut open, mut seen) = (self.state(), vec![inode], HashSet::new());
        while let Some(inode) = open.pop() {
            for name in state.by_inode.get_mut(&inode).filter(|_| seen.insert(inode)).into_iter().flatten() {
                if name.may_be_in_use(began) {
                    name.expires = name.expires.max(Some(now));
                }
                open.push(name.entry.0);
            }
        }
    }

    /// Whether a thread may have reached an inode through a cached name.
    pub fn may_lead_to(&self, inode: u64) -> bool {
        let (state, now) = (self.state(), Instant::now());
        state.by_inode.get(&inode).into_iter().flatten().any(|name| name.may_be_in_use(now))
    }

    /// The inode that the kernel has under a name.
    pub fn named(&self, entry: &Entry) -> Option<u64> {
        self.state().by_entry.get(entry).copied()
    }

    /// The name that the kernel has for an inode in another directory, however old that is.
    pub fn elsewhere(&self, inode: u64, directory: u64) -> Option<Entry> {
        Some(self.state().by_inode.get(&inode)?.last()?.entry.clone()).filter(|entry| entry.0 != directory)
    }

    /// The other names under which the kernel has cached an inode.
    pub fn aliases(&self, inode: u64, entry: &Entry) -> Vec<Entry> {
        let (state, now) = (self.state(), Instant::now());
        let names = state.by_inode.get(&inode).into_iter().flatten();
        names
            .filter(|name| name.entry != *entry && name.may_be_in_use(now))
            .map(|name| name.entry.clone())
            .collect()
    }

    /// Records that names were stale after the time `asked`.
    ///
    /// Returns false if this mount has changed all of them itself. It may have renamed one away and back since then.
    pub fn on_stale(&self, stale: &[AssumedName], asked: Instant) -> bool {
        let (mut state, mut is_known) = (self.state(), false);
        for one in stale {
            if let Some(name) = state.name(one.inode, &(one.directory, one.name.clone()))
                && name.since <= asked
            {
                (name.is_stale, is_known) = (true, true);
            }
        }
        is_known
    }

    /// A thread gets ESTALE in the system call `call`. Returns the time that names the repetition in `end`.
    pub fn begin(
        &self,
        thread: u32,
        (call, is_partial): (Option<String>, bool),
        stale: &[AssumedName],
        hold: Option<Hold>,
    ) -> Instant {
        let (began, stale, found) = (Instant::now(), stale.to_vec(), HashMap::new());
        let repetition =
            Repetition { began, call, is_partial, stale, found, missed: None, opened: None, hold };
        let mut state = self.state();
        for one in &repetition.stale {
            let name = state.name(one.inode, &(one.directory, one.name.clone()));
            name.into_iter().filter(|name| !name.may_be_in_use(began)).for_each(|name| name.pass(thread));
        }
        state.repetitions.insert(thread, repetition);
        began
    }

    /// The stale names of a repetition that covers only one of two paths. The other one may have followed them too.
    pub fn unsettled(&self, thread: u32) -> Vec<AssumedName> {
        let state = self.state();
        state
            .repetitions
            .get(&thread)
            .filter(|one| one.is_partial)
            .map(|one| one.stale.clone())
            .unwrap_or_default()
    }

    /// The system call of a thread has opened a file.
    pub fn on_opened(&self, thread: u32, inode: u64) {
        if let Some(one) = self.state().repetitions.get_mut(&thread) {
            (one.stale, one.found, one.hold) = Default::default();
            one.opened = Some(inode);
        }
    }

    /// Whether a thread repeats the system call that `call` returns, and has `opened` this file in it.
    pub fn is_repeating(
        &self,
        thread: u32,
        opened: Option<u64>,
        call: impl FnOnce() -> Option<String>,
    ) -> bool {
        let first = self
            .state()
            .repetitions
            .get(&thread)
            .filter(|one| one.opened == opened)
            .map(|one| one.call.clone());
        let Some(first) = first else { return false };
        first.zip(call()).is_none_or(|(first, present)| first == present)
    }

    pub fn has_repetition(&self, thread: u32) -> bool {
        self.state().repetitions.contains_key(&thread)
    }

    /// Whether the repetition of the time `began` may still go on.
    pub fn goes_on(&self, thread: u32, began: Instant) -> bool {
        self.state().repetitions.get(&thread).is_some_and(|one| one.began == began)
    }

    /// The system call of a thread is over. With `began`, only if it is the repetition of that time.
    pub fn end(&self, thread: u32, began: Option<Instant>) {
        let mut state = self.state();
        if state.repetitions.get(&thread).is_some_and(|one| began.is_none_or(|began| began == one.began)) {
            state.repetitions.remove(&thread);
        }
    }
}

#[cfg(test)]
mod tests;
