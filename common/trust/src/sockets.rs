//! The open connections of a process. Closes those that lose their rights, and bounds those of strangers.
//!
//! A connection is closed by `shutdown`, which works from any thread and for every runtime.
//!
//! Invariants
//! - In a secure cluster, a connection that proves nothing lasts `STRANGER_LIFETIME` at most.
//! - Strangers never cause a refusal of a connection from another address. The address with the most strangers loses its oldest.
//! - Handshakes from the addresses of nodes never wait for those from other addresses.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::os::fd::RawFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use xsan_formats::proto::{PlainClient, Roster};

use crate::lock;
use crate::node::View;

const STRANGER_LIFETIME: Duration = Duration::from_secs(10);
/// Above this number, strangers are closed after `STRANGER_GRACE`.
const STRANGERS_SOFT_MAX: usize = 128;
/// Longer than a handshake, so that many nodes and guests can connect at the same moment.
const STRANGER_GRACE: Duration = Duration::from_secs(2);
const STRANGERS_MAX: usize = 512;
/// A handshake takes about 0.2 ms of a core. After a burst, those of strangers begin at this interval.
const HANDSHAKE_INTERVAL: Duration = Duration::from_millis(5);
/// The credit for a burst, and the longest delay of a handshake.
const HANDSHAKE_BURST: Duration = Duration::from_secs(1);
/// While others fill the queue, an address may still have this many strangers that wait.
const HANDSHAKES_OF_ADDRESS: usize = 8;
/// A plain client is remembered this long after its last connection.
const PLAIN_REMEMBERED: Duration = Duration::from_secs(24 * 3600);
const PLAIN_CLIENTS_MAX: usize = 256;

type Condition = Box<dyn Fn(&Roster) -> bool + Send>;
type Service = &'static str;

struct Entry {
    socket: RawFd,
    address: IpAddr,
    /// `None`: nothing is proved yet.
    condition: Option<Condition>,
    /// It becomes a stranger when its condition ends, so that answers on their way still arrive.
    is_lenient: bool,
    /// The lane whose time its handshake has taken.
    charged: Option<usize>,
    /// It is a client without TLS.
    plain: Option<Service>,
}

#[derive(Default)]
pub(crate) struct Sockets {
    last_id: u64,
    entries: HashMap<u64, Entry>,
    /// The address of each stranger, and since when it is one.
    strangers: BTreeMap<u64, (IpAddr, Instant)>,
    /// The start of the next handshake: for other addresses, and for those of nodes.
    lanes: [Option<Instant>; 2],
    plain_clients: BTreeMap<(IpAddr, Service), Instant>,
}

impl Sockets {
    fn close(&mut self, id: u64) {
        self.strangers.remove(&id);
        if let Some(entry) = self.entries.remove(&id) {
            // SAFETY: the call touches no memory. The socket is open, because its `Watch` removes the entry first.
            unsafe { libc::shutdown(entry.socket, libc::SHUT_RDWR) };
        }
    }

    fn evict(&mut self, now: Instant) {
        if self.strangers.len() <= STRANGERS_SOFT_MAX {
            return;
        }
        let mut by_address = HashMap::new();
        for (id, (address, since)) in &self.strangers {
            by_address.entry(*address).or_insert((0, *id, *since)).0 += 1;
        }
        let most = by_address.into_values().max_by_key(|(count, id, _)| (*count, std::cmp::Reverse(*id)));
        let (_, oldest, since) = most.expect("there are strangers");
        if self.strangers.len() > STRANGERS_MAX || now - since >= STRANGER_GRACE {
            self.close(oldest);
        }
    }

    /// Closes the strangers whose time has ended.
    pub fn expire(&mut self, now: Instant) {
        let is_late = |(_, (_, since)): &(&u64, &(IpAddr, Instant))| now - *since >= STRANGER_LIFETIME;
        let late: Vec<u64> = self.strangers.iter().filter(is_late).map(|(id, _)| *id).collect();
        late.into_iter().for_each(|id| self.close(id));
    }

    /// Checks all connections against a new roster.
    pub fn on_roster(&mut self, roster: &Roster, now: Instant) {
        let ids: Vec<u64> = self.entries.keys().copied().collect();
        ids.into_iter().for_each(|id| self.check(id, roster, now));
    }

    fn check(&mut self, id: u64, roster: &Roster, now: Instant) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        match entry.condition.as_ref().map(|condition| condition(roster)) {
            Some(true) => {
                self.strangers.remove(&id);
                if let Some(next) = entry.charged.take().and_then(|lane| self.lanes[lane].as_mut()) {
                    *next = next.checked_sub(HANDSHAKE_INTERVAL).unwrap_or(*next);
                }
            }
            Some(false) if !entry.is_lenient => self.close(id),
            _ if roster.is_secure() => drop(self.strangers.entry(id).or_insert((entry.address, now))),
            _ => {}
        }
    }

    pub fn note_plain(&mut self, address: IpAddr, service: Service, now: Instant) {
        if self.plain_clients.insert((address, service), now).is_none()
            && self.plain_clients.len() > PLAIN_CLIENTS_MAX
        {
            let oldest = self.plain_clients.iter().min_by_key(|(_, seen)| **seen).map(|(client, _)| *client);
            self.plain_clients.remove(&oldest.expect("there are clients"));
        }
    }

    pub fn plain_clients(&mut self, now: Instant) -> Vec<PlainClient> {
        for entry in self.entries.values() {
            if let Some(seen) =
                entry.plain.and_then(|service| self.plain_clients.get_mut(&(entry.address, service)))
            {
                *seen = now;
            }
        }
        self.plain_clients.retain(|_, seen| now - *seen < PLAIN_REMEMBERED);
        let client = |(address, service): &(IpAddr, Service)| PlainClient {
            address: address.to_string(),
            service: (*service).to_owned(),
        };
        self.plain_clients.keys().map(client).collect()
    }
}

/// The sockets and the view of a process. One lock orders new connections and new rosters.
#[derive(Default)]
pub(crate) struct Watched {
    pub view: Arc<View>,
    pub sockets: Sockets,
}

impl Watched {
    fn set(&mut self, id: u64, condition: Condition, is_lenient: bool) {
        if let Some(entry) = self.sockets.entries.get_mut(&id) {
            (entry.condition, entry.is_lenient) = (Some(condition), is_lenient);
        }
        self.sockets.check(id, &self.view.roster, Instant::now());
    }
}

fn crowded() -> io::Error {
    io::Error::other("too many strangers wait for a handshake")
}

/// Ends the limits of strangers for one connection. It may outlive that connection.
pub type Exemption = Arc<dyn Fn() + Send + Sync>;

/// Keeps one socket in the list. It must be dropped before that socket is closed.
pub struct Watch {
    watched: Arc<Mutex<Watched>>,
    id: u64,
}

impl Watch {
    pub(crate) fn new(watched: &Arc<Mutex<Watched>>, socket: RawFd, address: IpAddr, now: Instant) -> Self {
        let Watched { view, sockets } = &mut *lock(watched);
        sockets.last_id += 1;
        let (id, address) = (sockets.last_id, address.to_canonical());
        let entry = Entry { socket, address, condition: None, is_lenient: false, charged: None, plain: None };
        sockets.entries.insert(id, entry);
        sockets.check(id, &view.roster, now);
        sockets.evict(now);
        Self { watched: Arc::clone(watched), id }
    }

    /// Returns how long the server must wait before it begins the handshake. Call `check_open` after that.
    ///
    /// # Errors
    /// The queue is full, and this address has its share of it.
    pub fn handshake_delay(&self) -> io::Result<Duration> {
        let (Watched { view, sockets }, now) = (&mut *lock(&self.watched), Instant::now());
        let entry = sockets.entries.get_mut(&self.id).ok_or_else(crowded)?;
        let address = entry.address.to_string();
        let lane = usize::from(view.roster.nodes.iter().any(|node| node.address == address));
        let earliest = now.checked_sub(HANDSHAKE_BURST).unwrap_or(now);
        let start = sockets.lanes[lane].unwrap_or(earliest).max(earliest);
        if start > now + HANDSHAKE_BURST {
            let own = sockets.strangers.values().filter(|(address, _)| *address == entry.address).count();
            return if own <= HANDSHAKES_OF_ADDRESS { Ok(HANDSHAKE_BURST) } else { Err(crowded()) };
        }
        (sockets.lanes[lane], entry.charged) = (Some(start + HANDSHAKE_INTERVAL), Some(lane));
        Ok(start.saturating_duration_since(now))
    }

    /// Fails if the connection was closed. Its received bytes could still be read.
    pub fn check_open(&self) -> io::Result<()> {
        lock(&self.watched).sockets.entries.contains_key(&self.id).then_some(()).ok_or_else(crowded)
    }

    /// Returns the means to keep the connection for good, once a request has proved its client.
    pub fn exemption(&self) -> Exemption {
        let (watched, id) = (Arc::clone(&self.watched), self.id);
        Arc::new(move || lock(&watched).set(id, Box::new(|_| true), false))
    }

    /// Closes the connection as soon as the roster does not meet `condition`. That may be now.
    pub fn keep_while(&self, condition: impl Fn(&Roster) -> bool + Send + 'static) {
        lock(&self.watched).set(self.id, Box::new(condition), false);
    }

    /// Treats the connection as that of a stranger while the roster does not meet `condition`.
    pub fn tolerate_while(&self, condition: impl Fn(&Roster) -> bool + Send + 'static) {
        lock(&self.watched).set(self.id, Box::new(condition), true);
    }

    /// Notes a client without TLS, for the plan of `cluster secure`.
    pub fn note_plain(&self, service: Service) {
        let sockets = &mut lock(&self.watched).sockets;
        let Some(entry) = sockets.entries.get_mut(&self.id) else { return };
        entry.plain = Some(service);
        let address = entry.address;
        sockets.note_plain(address, service, Instant::now());
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let sockets = &mut lock(&self.watched).sockets;
        sockets.strangers.remove(&self.id);
        sockets.entries.remove(&self.id);
    }
}

#[cfg(test)]
mod tests;
