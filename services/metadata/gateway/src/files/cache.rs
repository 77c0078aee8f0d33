//! The names that a session has found under leases on their directories, and the attributes of their inodes.
//!
//! It sees each request of its session, and each reply. It never waits, so neither does a recall.
//!
//! Invariants
//! - A name is dropped before this client asks for its removal, and before it confirms a recall of its directory.
//!   Either also voids the answers in flight.
//! - A name expires with its lease, counted from the sending of its request.
//! - The attributes of an inode are the newest of all replies so far. So they have each change that this client has made.
//!   The kernel takes them with each lookup, and an old size would cut off a file.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use xsan_meta_core::files::ACCESS_ACL;
use xsan_meta_core::proto::reply::Body as Answer;
use xsan_meta_core::proto::request::Body as Asked;
use xsan_meta_core::proto::{Inode, NameRecall, Rename, RenameOver, Reply};
use xsan_protocol::mutation::Mutation;

use crate::lock;

/// Most inodes, and most directories with names. A fuller cache is dropped.
const ENTRIES_MAX: usize = 256 << 10;

/// The cache of a mount.
#[derive(Clone, Copy, Debug)]
pub struct CacheSettings {
    /// The time for which it keeps an answer; at most `NAME_LEASE_MAX`.
    pub length: Duration,
    /// Reads a clock that goes on while the host sleeps.
    pub clock: fn() -> Duration,
}

/// A directory, and a name in it.
type Entry = (u64, Bytes);

struct Attributes {
    /// `None`: it was removed.
    inode: Option<Inode>,
    /// They have all changes up to this position.
    position: u64,
    asked: Duration,
    /// They are kept beyond their expiry, until each older answer has expired too.
    arrived: Duration,
    /// They result from a change of this client, and have not been used yet.
    is_due: bool,
    acl: Option<Bytes>,
}

/// A request in flight that finds names or removes them.
#[derive(Default)]
struct Flight {
    /// The directory whose names it finds. `None` after a recall.
    directory: Option<u64>,
    /// The names there whose removal overlaps with it.
    doubtful: Vec<Bytes>,
    removes: Vec<Entry>,
}

#[derive(Default)]
struct State {
    /// By directory and name: the inode, and the time of the request.
    names: BTreeMap<u64, BTreeMap<Bytes, (u64, Duration)>>,
    inodes: BTreeMap<u64, Attributes>,
    flights: BTreeMap<u64, Flight>,
    last_number: u64,
    /// The attributes in the answers to requests up to this number may lack a change of this client.
    void_through: u64,
}

pub struct Cache {
    settings: CacheSettings,
    state: Mutex<State>,
}

/// One request, until its reply.
pub struct Exchange<'a> {
    cache: &'a Cache,
    number: u64,
    asked: Duration,
    /// The name of a lookup.
    name: Option<Bytes>,
    /// The inode whose ACL it reads.
    acl_of: Option<u64>,
}

fn removed_by(asked: &Asked) -> Vec<Entry> {
    match asked {
        Asked::Unlink(unlink) => vec![(unlink.directory, unlink.name.clone())],
        Asked::Rename(rename) | Asked::RenameOver(RenameOver { rename: Some(rename), .. }) => {
            let Rename { directory, name, new_directory, new_name, .. } = rename.clone();
            vec![(directory, name), (new_directory, new_name)]
        }
        _ => Vec::new(),
    }
}

fn inodes_in(answer: &Answer) -> Vec<&Inode> {
    match answer {
        Answer::Inode(inode) => vec![inode],
        Answer::Content(content) => content.inode.iter().collect(),
        Answer::Confirmed(confirmed) => confirmed.changed.iter().collect(),
        Answer::Names(page) => {
            page.items.iter().flat_map(|item| &item.inode).chain(&page.directory).collect()
        }
        _ => Vec::new(),
    }
}

impl State {
    fn drop_attributes(&mut self) {
        self.inodes.clear();
        self.void_through = self.last_number;
    }
}

impl Cache {
    pub fn new(settings: CacheSettings) -> Self {
        Self { settings, state: Mutex::default() }
    }

    pub const fn lease_ms(&self) -> u32 {
        self.settings.length.as_millis() as u32
    }

    /// The time since a request, unless its answer has expired.
    fn age(&self, asked: Duration) -> Option<Duration> {
        let age = (self.settings.clock)().saturating_sub(asked);
        (age.as_millis() < self.lease_ms().into()).then_some(age)
    }

    /// Returns the inode of a name, and the age of its attributes.
    pub fn find(&self, directory: u64, name: &[u8]) -> Option<(Inode, Duration)> {
        let state = &mut *lock(&self.state);
        let (inode, asked) = state.names.get(&directory)?.get(name)?;
        let attributes = self.age(*asked).and(state.inodes.get_mut(inode))?;
        attributes.is_due = false;
        Some((attributes.inode.clone()?, self.age(attributes.asked)?))
    }

    /// Returns the attributes that a change of this client has left, and their age. It does so once.
    pub fn take_due(&self, inode: u64) -> Option<(Inode, Duration)> {
        let mut state = lock(&self.state);
        let attributes = state.inodes.get_mut(&inode)?;
        std::mem::take(&mut attributes.is_due).then_some(())?;
        Some((attributes.inode.clone()?, self.age(attributes.asked)?))
    }

    /// Returns the attributes of an inode, and their age.
    pub fn attributes(&self, inode: u64) -> Option<(Inode, Duration)> {
        let state = lock(&self.state);
        let attributes = state.inodes.get(&inode)?;
        Some((attributes.inode.clone()?, self.age(attributes.asked)?))
    }

    pub fn acl(&self, inode: u64) -> Option<Bytes> {
        let state = lock(&self.state);
        let attributes = state.inodes.get(&inode)?;
        self.age(attributes.asked).and(attributes.acl.clone())
    }

    /// The caller sends the request after this call.
    pub fn begin(&self, asked: &Asked) -> Exchange<'_> {
        let (directory, name, acl_of) = match asked {
            Asked::FindName(find) => (Some(find.directory), Some(find.name.clone()), None),
            Asked::ListNames(list) => (Some(list.directory), None, None),
            Asked::GetAttribute(get) if get.name == ACCESS_ACL => (None, None, Some(get.inode)),
            _ => (None, None, None),
        };
        let (removes, state) = (removed_by(asked), &mut *lock(&self.state));
        state.last_number += 1;
        for (directory, name) in &removes {
            state.names.get_mut(directory).and_then(|names| names.remove(name));
            let finding = state.flights.values_mut().filter(|flight| flight.directory == Some(*directory));
            finding.for_each(|flight| flight.doubtful.push(name.clone()));
        }
        if directory.is_some() || !removes.is_empty() {
            let others = state.flights.values().flat_map(|flight| &flight.removes);
            let doubtful =
                others.filter(|entry| Some(entry.0) == directory).map(|entry| entry.1.clone()).collect();
            state.flights.insert(state.last_number, Flight { directory, doubtful, removes });
        }
        Exchange { cache: self, number: state.last_number, asked: (self.settings.clock)(), name, acl_of }
    }

    /// The caller confirms the recall after this call.
    pub fn on_recall(&self, recall: &NameRecall) {
        let state = &mut *lock(&self.state);
        let is_recalled = |directory: &u64| recall.is_all || recall.directories.contains(directory);
        state.names.retain(|directory, _| !is_recalled(directory));
        if !Mutation::RecalledAnswerKept.is_on() {
            for flight in state.flights.values_mut() {
                flight.directory.take_if(|directory| is_recalled(directory));
            }
        }
    }

    /// Frees the entries that have expired.
    pub fn purge(&self) {
        let (state, now) = (&mut *lock(&self.state), (self.settings.clock)());
        state.inodes.retain(|_, attributes| now < attributes.arrived + self.settings.length);
        state.names.retain(|_, names| {
            names.retain(|_, (_, asked)| now < *asked + self.settings.length);
            !names.is_empty()
        });
    }
}

impl Exchange<'_> {
    pub fn on_reply(self, reply: &Reply) {
        let state = &mut *lock(&self.cache.state);
        let (Some(caching), Some(answer)) = (&reply.caching, &reply.body) else {
            // The reply repeats an earlier one, or the service grants no leases. It does not say what has changed.
            return state.drop_attributes();
        };
        if state.inodes.len().max(state.names.len()) >= ENTRIES_MAX {
            state.names.clear();
            state.drop_attributes();
        }
        let (position, asked, arrived) = (caching.position, self.asked, (self.cache.settings.clock)());
        let shown = inodes_in(answer).into_iter().map(|inode| (inode.id, Some(inode), false));
        let changed = caching.changed.iter().map(|inode| (inode.id, Some(inode), true));
        for (id, inode, is_due) in
            shown.chain(changed).chain(caching.removed.iter().map(|id| (*id, None, false)))
        {
            if state.inodes.get(&id).is_none_or(|known| known.position <= position) {
                let inode = inode.filter(|_| self.number > state.void_through).cloned();
                state.inodes.insert(id, Attributes { inode, position, asked, arrived, is_due, acl: None });
            }
        }
        let acl_of = self.acl_of.and_then(|inode| state.inodes.get_mut(&inode));
        if let (Some(known), Answer::Data(data)) = (acl_of.filter(|known| known.position <= position), answer)
        {
            known.acl = (self.number > state.void_through).then(|| data.bytes.clone());
        }
        let flight = state.flights.get(&self.number).filter(|_| caching.is_leased);
        let Some(Flight { directory: Some(directory), doubtful, .. }) = flight else { return };
        let found = match (answer, &self.name) {
            (Answer::Inode(inode), Some(name)) => vec![(name, inode)],
            (Answer::Names(page), _) => {
                page.items.iter().filter_map(|item| Some((&item.name, item.inode.as_ref()?))).collect()
            }
            _ => Vec::new(),
        };
        let certain = found.into_iter().filter(|(name, _)| !doubtful.contains(name));
        let names = state.names.entry(*directory).or_default();
        names.extend(certain.map(|(name, inode)| (name.clone(), (inode.id, asked))));
    }
}

impl Drop for Exchange<'_> {
    fn drop(&mut self) {
        lock(&self.cache.state).flights.remove(&self.number);
    }
}

#[cfg(test)]
mod tests;
