//! The open files of one session, and their background work: it publishes writes, and answers recalls.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};

use tokio::time::sleep;
use xsan_meta_core::limits::BEAT_INTERVAL;
use xsan_meta_core::proto::{Beat, FileContent, Inode, Listen, ReleaseTokens};

use super::OnChange;
use super::losses::Losses;
use super::open::{Open, decide};
use super::room::Room;
use crate::lock;
use crate::session::Session;

/// Most delegations in one release.
const RELEASES_MAX: usize = 256;

#[derive(Default)]
pub struct Table {
    entries: Mutex<Entries>,
    /// The memory of the writes that are not on the volume yet.
    pub(super) dirty_bytes: Arc<AtomicUsize>,
    pub(super) room: Room,
    pub losses: Losses,
    /// The files whose delegations wait for their release, and the right to send that.
    unused_delegations: Mutex<Vec<u64>>,
    releasing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Entries {
    /// By inode, each with the number of its handles.
    files: BTreeMap<u64, (Arc<Open>, usize)>,
    /// By the number of a create in flight: the inodes whose delegations were asked for meanwhile.
    creations: BTreeMap<u64, BTreeSet<u64>>,
    last_number: u64,
    is_tended: bool,
    /// The session may have leases on directories.
    has_leases: bool,
}

impl Entries {
    fn tend(&mut self, session: &Arc<Session>) {
        if !std::mem::replace(&mut self.is_tended, true) {
            tokio::spawn(tend(Arc::clone(session)));
        }
    }
}

impl Table {
    /// Listens for recalls until the session ends. A new service recalls the leases even of an idle session.
    pub(super) fn expect_leases(session: &Arc<Session>) {
        let mut entries = lock(&session.files.entries);
        entries.has_leases = true;
        entries.tend(session);
    }

    pub(super) fn get(&self, inode: u64) -> Option<Arc<Open>> {
        lock(&self.entries).files.get(&inode).map(|(file, _)| Arc::clone(file))
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.entries).files.is_empty()
    }

    fn all(&self) -> Vec<Arc<Open>> {
        lock(&self.entries).files.values().map(|(file, _)| Arc::clone(file)).collect()
    }

    /// The most that the unpublished writes of all files may add to quotas.
    pub(super) fn promised_bytes(&self) -> u64 {
        self.all().iter().map(|file| file.state().promised_bytes).sum()
    }

    /// Publishes the writes that count on a quota.
    pub(super) async fn publish_promised(&self) {
        let files = Vec::from_iter(self.all().into_iter().filter(|file| file.state().promised_bytes > 0));
        futures::future::join_all(files.iter().map(|file| file.publish())).await;
    }

    /// Returns the file, and the number of a new handle.
    pub(super) fn enter(session: &Arc<Session>, inode: u64, on_change: &OnChange) -> (Arc<Open>, u64) {
        let mut entries = lock(&session.files.entries);
        entries.tend(session);
        entries.last_number += 1;
        let number = entries.last_number;
        let new = || (Arc::new(Open::new(Arc::clone(session), inode, Arc::clone(on_change))), 0);
        let (file, handles) = entries.files.entry(inode).or_insert_with(new);
        *handles += 1;
        (Arc::clone(file), number)
    }

    /// Returns the number for `end_create`.
    pub(super) fn begin_create(&self) -> u64 {
        let entries = &mut *lock(&self.entries);
        entries.last_number += 1;
        entries.creations.insert(entries.last_number, BTreeSet::new());
        entries.last_number
    }

    /// Gives a new file the delegation that came with it.
    ///
    /// Another handle may have found the file before this reply, and have taken and released the delegation.
    pub(super) fn end_create(&self, number: u64, created: Option<(&Open, &Inode)>) {
        let mut entries = lock(&self.entries);
        let asked = entries.creations.remove(&number).unwrap_or_default();
        if let Some((file, inode)) = created.filter(|(file, _)| !asked.contains(&file.inode)) {
            file.on_delegation(FileContent {
                inode: Some(inode.clone()),
                end: u64::MAX,
                ..FileContent::default()
            });
        }
    }

    pub(super) fn on_delegation_wanted(&self, inode: u64) {
        lock(&self.entries).creations.values_mut().for_each(|asked| asked.extend([inode]));
    }

    /// Releases the delegation of a file without unpublished writes.
    /// One request is in flight at a time, and the files that come meanwhile share the next one.
    pub(super) async fn release_delegation(&self, session: &Arc<Session>, inode: u64) {
        lock(&self.unused_delegations).push(inode);
        let _turn = self.releasing.lock().await;
        while lock(&self.unused_delegations).contains(&inode) {
            let inodes = {
                let mut unused = lock(&self.unused_delegations);
                let count = unused.len().min(RELEASES_MAX);
                unused.drain(..count).collect()
            };
            // Only the end of the session makes it fail, and that ends the delegations too.
            let _ = decide(session, ReleaseTokens { inodes }).await;
        }
    }

    pub(super) fn has_one_handle(&self, inode: u64) -> bool {
        lock(&self.entries).files.get(&inode).is_some_and(|(_, handles)| *handles == 1)
    }

    /// Ends a handle. Refuses to end the last one while the file has its delegation.
    pub(super) fn leave(&self, inode: u64) -> bool {
        let mut entries = lock(&self.entries);
        let (file, handles) = entries.files.get_mut(&inode).expect("each handle leaves once");
        if *handles > 1 {
            *handles -= 1;
        } else if file.state().has_delegation {
            return false;
        } else {
            entries.files.remove(&inode);
        }
        true
    }

    /// Returns an inode of the service with the unpublished writes.
    pub(super) fn merge(&self, inode: Inode) -> Inode {
        let Some(file) = self.get(inode.id) else { return inode };
        file.adopt(&inode);
        file.state().merge(inode)
    }

    /// Names the open files. The caller has read the position of the beat before.
    pub fn describe(&self, beat: &mut Beat) {
        for file in self.all() {
            let state = file.state();
            beat.open_files.insert(file.inode, state.inode.version);
            beat.locks += state.owners.len() as u64;
        }
    }

    /// Takes the reply to a beat.
    pub fn on_changed(&self, inodes: Vec<Inode>) {
        inodes.into_iter().for_each(|inode| drop(self.merge(inode)));
    }
}

/// Runs while the session has open files, or may have leases.
async fn tend(session: Arc<Session>) {
    let table = &session.files;
    let listen = async {
        let mut confirmed = None;
        loop {
            match session.call(None, Listen { confirmed }).await {
                Ok(recalls) => {
                    if let Some((cache, recall)) = session.cache.as_ref().zip(recalls.names) {
                        cache.on_recall(&recall);
                        confirmed = recall.id;
                    }
                    for file in recalls.inodes.into_iter().filter_map(|inode| table.get(inode)) {
                        tokio::spawn(async move { file.give_up().await });
                    }
                    for file in recalls.mappings.into_iter().filter_map(|inode| table.get(inode)) {
                        tokio::spawn(async move { file.on_mapping_wanted().await });
                    }
                }
                Err(_) => sleep(BEAT_INTERVAL).await,
            }
        }
    };
    let publish = async {
        let mut has_ended = false;
        loop {
            sleep(BEAT_INTERVAL).await;
            table.all().iter().for_each(Open::publish_soon);
            // No further change is reported, so nothing may be read from a cache.
            if session.check_alive().is_err() && !std::mem::replace(&mut has_ended, true) {
                table.all().iter().for_each(|file| (file.on_change)(file.inode));
            }
            let mut entries = lock(&table.entries);
            if entries.files.is_empty() && (has_ended || !entries.has_leases) {
                entries.is_tended = false;
                return;
            }
        }
    };
    tokio::select! {
        biased;
        () = listen => {}
        () = publish => {}
    }
}
