//! One process's view of the node's keys and roster. A thread follows the files, which the control process writes.
//!
//! Each process signs its own certificate in memory. So a renewal needs no other process, and no valid certificate.
//!
//! Invariants
//! - The view never goes back to an older roster, and never to an open cluster.
//! - A node whose directory is damaged does not start. Damage while it runs leaves the view as it is.

use std::io;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig};
use xsan_formats::proto::{PlainClient, Roster};

use crate::caller::{Caller, Peer};
use crate::certificates::{self, NODE_RENEWAL};
use crate::directory::{Directory, Stamp};
use crate::keys::Key;
use crate::sockets::{Watch, Watched};
use crate::{lock, tls};

/// The interval at which a process looks for a new roster.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CURRENT_INTERVAL: Duration = Duration::from_millis(20);

/// The roster and the keys at one moment.
#[derive(Default)]
pub struct View {
    pub roster: Roster,
    /// `None`: the cluster is open.
    own: Option<Own>,
}

#[derive(Clone)]
struct Own {
    key: Key,
    /// `None`: the node has not fetched the key of the present authority yet.
    authority: Option<Key>,
    certified: Arc<CertifiedKey>,
    signed: SystemTime,
}

impl View {
    /// The key of the node.
    pub fn key(&self) -> Option<&Key> {
        self.own.as_ref().map(|own| &own.key)
    }

    /// The key of the present authority.
    pub fn authority(&self) -> Option<&Key> {
        self.own.as_ref()?.authority.as_ref()
    }

    /// The settings for a connection to this node. `None`: it has no key.
    pub fn server(&self, protocols: &[&[u8]]) -> Option<Arc<ServerConfig>> {
        Some(tls::server(Arc::clone(&self.own.as_ref()?.certified), protocols))
    }

    /// The settings for a connection to another node. `None`: that must be plain.
    pub fn client(&self, protocols: &[&[u8]]) -> Option<Arc<ClientConfig>> {
        let own = self.own.as_ref().filter(|_| self.roster.dials_tls())?;
        Some(tls::node_client(Arc::clone(&own.certified), protocols))
    }
}

#[derive(Default)]
struct Files {
    /// `None`: the process belongs to no node.
    directory: Option<Directory>,
    /// The addresses and host names in the certificate.
    hosts: Vec<String>,
    /// The file that was read last. Its lock orders the changes of the view.
    stamp: Mutex<Option<Stamp>>,
    /// Set once the mark of a stale roster was seen to be gone.
    is_current: AtomicBool,
}

/// The trust of one process. Clones share it. The default belongs to no node, and is open for ever.
#[derive(Clone, Default)]
pub struct Trust {
    files: Arc<Files>,
    watched: Arc<Mutex<Watched>>,
    bind_ip: Option<IpAddr>,
}

impl std::fmt::Debug for Trust {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Trust").field(&self.files.directory).finish()
    }
}

impl Trust {
    /// Reads the files of a node, and follows their changes. Clients reach the node at `hosts`.
    ///
    /// # Errors
    /// The files cannot be read. `InvalidData`: one is damaged or missing.
    pub fn load(data_dir: &Path, hosts: Vec<String>) -> io::Result<Self> {
        let directory = Directory::of(data_dir);
        let exists = directory.exists()?;
        let files = Files { directory: Some(directory.clone()), hosts, ..Files::default() };
        let trust = Self { files: Arc::new(files), watched: Arc::default(), bind_ip: None };
        if exists {
            trust.adopt(directory.roster()?, SystemTime::now())?;
        }
        let (files, watched) = (Arc::downgrade(&trust.files), Arc::clone(&trust.watched));
        std::thread::Builder::new().name("roster".to_owned()).spawn(move || follow(&files, &watched))?;
        Ok(trust)
    }

    /// Names the node's address among the nodes. Connections start there, and all its other addresses are for clients.
    pub fn at(self, bind_ip: IpAddr) -> Self {
        Self { bind_ip: Some(bind_ip), ..self }
    }

    pub const fn bind_ip(&self) -> Option<IpAddr> {
        self.bind_ip
    }

    /// The present roster and keys.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&lock(&self.watched).view)
    }

    /// The node's files. `None` for the default.
    pub fn directory(&self) -> Option<&Directory> {
        self.files.directory.as_ref()
    }

    /// Looks a peer up. For an unknown one, it first looks whether the file has a newer roster.
    pub fn identify(&self, peer: &Peer) -> Caller {
        if peer.proof != crate::Proof::None && !peer.is_known(&self.view().roster) {
            self.refresh();
        }
        peer.caller(&self.view().roster)
    }

    /// Adds a socket to the open connections, as that of a stranger.
    ///
    /// The result must be dropped before the socket is closed. Else another socket may be shut down in its place.
    pub fn watch(&self, socket: RawFd, address: IpAddr) -> Watch {
        Watch::new(&self.watched, socket, address, Instant::now())
    }

    pub fn note_plain(&self, address: IpAddr, service: &'static str) {
        lock(&self.watched).sockets.note_plain(address, service, Instant::now());
    }

    /// The clients that have used this process without TLS within the last day.
    pub fn plain_clients(&self) -> Vec<PlainClient> {
        lock(&self.watched).sockets.plain_clients(Instant::now())
    }

    /// Whether the node has caught up since its start. Before that, its roster may have users that were deleted.
    pub fn is_current(&self) -> bool {
        if !self.files.is_current.load(Ordering::Acquire) {
            if self.directory().is_some_and(Directory::is_stale) {
                return false;
            }
            self.refresh();
            self.files.is_current.store(true, Ordering::Release);
        }
        true
    }

    /// Waits until `is_current`, with the `sleep` of the caller's runtime.
    pub async fn until_current<F: Future>(&self, sleep: impl Fn(Duration) -> F) {
        while !self.is_current() {
            sleep(CURRENT_INTERVAL).await;
        }
    }

    /// Takes over the changes of the files, and renews the certificate if that is due.
    pub fn refresh(&self) {
        self.refresh_at(SystemTime::now());
    }

    pub(crate) fn refresh_at(&self, now: SystemTime) {
        let Some(directory) = self.directory() else { return };
        let mut stamp = lock(&self.files.stamp);
        let (present, view) = (directory.stamp(), self.view());
        let is_due = |own: &Own| {
            own.authority.is_none() && directory.authority(view.roster.authority_key()).is_some()
                || !now.duration_since(own.signed).is_ok_and(|age| age < NODE_RENEWAL)
        };
        let result = match present {
            Some(_) if present != *stamp => directory.roster().and_then(|roster| self.adopt(roster, now)),
            _ if view.own.as_ref().is_some_and(is_due) => self.adopt(view.roster.clone(), now),
            _ => return,
        };
        match result {
            // Other errors may pass, such as a lack of file descriptors.
            Err(error) if error.kind() != io::ErrorKind::InvalidData => {}
            Err(error) => {
                tracing::error!(path = %directory.path().display(), "the earlier roster stays in use: {error}");
                *stamp = present;
            }
            Ok(()) => *stamp = present,
        }
    }

    /// Uses a roster at once, before it is saved. The node must have its key.
    pub fn use_roster(&self, roster: Roster) -> io::Result<()> {
        let _order = lock(&self.files.stamp);
        self.adopt(roster, SystemTime::now())
    }

    fn adopt(&self, roster: Roster, now: SystemTime) -> io::Result<()> {
        let (directory, before) = (self.directory().ok_or(io::ErrorKind::Unsupported)?, self.view());
        let roster = if roster.version < before.roster.version { before.roster.clone() } else { roster };
        let key = before.key().cloned().map_or_else(|| directory.node_key(), Ok)?;
        let authority = before.authority().filter(|key| key.fingerprint() == roster.authority_key()).cloned();
        let authority = authority.or_else(|| directory.authority(roster.authority_key()));
        let chain = match authority.as_ref().zip(roster.authority.as_ref()) {
            Some((signer, authority)) => {
                let own = certificates::node(&key, &self.files.hosts, signer, now);
                std::iter::once(own).chain(authority.bridges.iter().cloned()).collect()
            }
            None => vec![certificates::bare(&key, now)],
        };
        let own = Own { certified: key.certified(chain), key, authority, signed: now };
        let Watched { view, sockets } = &mut *lock(&self.watched);
        *view = Arc::new(View { roster, own: Some(own) });
        sockets.on_roster(&view.roster, Instant::now());
        Ok(())
    }
}

fn follow(files: &Weak<Files>, watched: &Arc<Mutex<Watched>>) {
    while let Some(files) = files.upgrade() {
        Trust { files, watched: Arc::clone(watched), bind_ip: None }.refresh();
        lock(watched).sockets.expire(Instant::now());
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests;
