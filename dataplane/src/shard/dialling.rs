//! Dials a shard of another node when there is a frame for it, and closes the connection when it is idle.
//!
//! The first frames wait for the connection. If it cannot be opened, they are lost as with a broken one.
//! The shard then keeps dialling, and drops further frames at once, so that their senders try elsewhere.

use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use xsan_common::process::open_files;
use xsan_formats::backoff::Backoff;
use xsan_formats::ids::{Incarnation, ShardIndex};
use xsan_formats::map::ClusterMap;

use super::peers::{ConnectionId, PeerShard, is_answer};
use super::tasks::Connections;
use super::{Event, Handle, Shard};
use crate::disk::runtime::spawn;
use crate::net::connection::{Connection, ConnectionError, Outbox};
use crate::net::frame::Frame;
use crate::net::listener;

/// A connection is closed after a whole period of this length without a frame.
const IDLE_PERIOD: Duration = Duration::from_secs(30);
/// Waits between attempts to connect to a peer that is down.
const DIAL_WAIT_FIRST: Duration = Duration::from_millis(20);
const DIAL_WAIT_MAX: Duration = Duration::from_millis(500);
/// Interval between two warnings that no file descriptor is free to dial a peer.
const EXHAUSTED_WARN_INTERVAL: Duration = Duration::from_secs(10);
/// A peer that is unreachable for this long causes a warning. A shorter time may be a restart.
const UNREACHABLE_WARN_AFTER: Duration = Duration::from_secs(10);
/// Shortest interval between two warnings about one peer.
const UNREACHABLE_WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Files that a shard has open besides its connections: devices, rings, eventfds and listening sockets.
const FILES_PER_SHARD: u64 = 32;

/// Limits the warnings about missing file descriptors.
#[derive(Default)]
pub(super) struct FileWarnings {
    /// The highest number of needed files that a warning has reported so far.
    needed: Cell<u64>,
    exhausted: Cell<Option<Instant>>,
}

impl FileWarnings {
    /// Whether `needed` exceeds the limit and every number in earlier warnings.
    fn needs_limit_warning(&self, needed: u64, limit: u64) -> bool {
        let short = needed > limit && needed > self.needed.get();
        if short {
            self.needed.set(needed);
        }
        short
    }

    fn warning_is_due(&self, now: Instant) -> bool {
        let due = self.exhausted.get().is_none_or(|last| now - last >= EXHAUSTED_WARN_INTERVAL);
        if due {
            self.exhausted.set(Some(now));
        }
        due
    }
}

/// Most files that the process may have open at once.
///
/// Each shard may dial every peer shard and accept a connection from it. Clients have up to `clients_max`.
const fn files_needed(shards: u64, peer_shards: u64, clients_max: u64) -> u64 {
    2 * shards * peer_shards + clients_max + shards * FILES_PER_SHARD
}

impl Connections {
    /// Keeps a connection to one shard of another node while `wanted` is set.
    ///
    /// - `first`: a connection that the turn already queues frames for. The first attempt opens it, or ends it.
    async fn dial(
        self,
        peer: PeerShard,
        to: Peer,
        wanted: Rc<Cell<bool>>,
        mut first: Option<(ConnectionId, Outbox)>,
    ) {
        let mut backoff = Backoff::new(DIAL_WAIT_FIRST, DIAL_WAIT_MAX);
        let mut warnings = UnreachableWarnings::default();
        while wanted.get() || first.is_some() {
            match Connection::dial(to.address, &self.hello(), &self.guard.trust).await {
                Ok(connection) if connection.hello.incarnation == to.incarnation => {
                    backoff.reset();
                    warnings = UnreachableWarnings::default();
                    let dialled = |connection, outbox| Event::Dialled {
                        connection,
                        peer,
                        outbox,
                        wanted: wanted.clone(),
                    };
                    match first.take() {
                        Some((id, outbox)) => self.transfer(connection, id, outbox).await,
                        None => self.run_connection(connection, dialled, Outbox::default()).await,
                    }
                }
                Ok(connection) => {
                    tracing::debug!(node = %peer.0, found = %connection.hello.incarnation, "the peer has restarted; waiting for a map with its new incarnation");
                }
                Err(ConnectionError::Io(error)) if listener::is_exhausted(&error) => {
                    if self.file_warnings.warning_is_due(Instant::now()) {
                        let limit = open_files::limit();
                        tracing::warn!(node = %peer.0, address = %to.address, limit, %error, "no file descriptor is free to dial a peer: raise LimitNOFILE of the service, or fs.file-max of the host");
                    }
                }
                Err(error) => {
                    let error = error.to_string();
                    if warnings.is_due(&error, Instant::now()) {
                        tracing::warn!(node = %peer.0, shard = %peer.1, address = %to.address, error, "a peer cannot be reached");
                    } else {
                        tracing::debug!(node = %peer.0, shard = %peer.1, address = %to.address, error, "a peer cannot be reached");
                    }
                }
            }
            first.take().into_iter().for_each(|(id, _)| self.handle.push(Event::Closed(id)));
            monoio::time::sleep(backoff.next_delay()).await;
        }
    }
}

/// Limits the warnings about one unreachable peer.
///
/// The first warning is logged when the problem lasts longer than a restart. Another follows if the error changes.
#[derive(Default)]
struct UnreachableWarnings {
    since: Option<Instant>,
    last: Option<(Instant, String)>,
}

impl UnreachableWarnings {
    fn is_due(&mut self, error: &str, now: Instant) -> bool {
        let lasts = now - *self.since.get_or_insert(now) >= UNREACHABLE_WARN_AFTER;
        let is_new =
            |(when, warned): &(Instant, String)| *warned != error && now - *when >= UNREACHABLE_WARN_INTERVAL;
        let is_due = lasts && self.last.as_ref().is_none_or(is_new);
        if is_due {
            self.last = Some((now, error.to_owned()));
        }
        is_due
    }
}

/// One incarnation of a peer shard, and its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Peer {
    address: SocketAddr,
    incarnation: Incarnation,
}

impl Peer {
    fn of(map: &ClusterMap, (node, shard): PeerShard) -> Option<Self> {
        let node = map.nodes.get(&node)?;
        let data = node.data.as_ref()?;
        let address = SocketAddr::new(node.address, *data.shard_ports.get(usize::from(shard.0))?);
        Some(Self { address, incarnation: data.incarnation })
    }
}

/// A task that keeps a connection to a peer, until this is dropped.
pub(super) struct Dialling {
    to: Peer,
    wanted: Rc<Cell<bool>>,
}

impl Drop for Dialling {
    fn drop(&mut self) {
        self.wanted.set(false);
    }
}

impl Shard {
    /// Warns if the connections of this map may exceed the limit on open files.
    ///
    /// The limit applies to the whole process, so only shard 0 checks it.
    fn warn_of_short_files(&self, peer_shards: u64) {
        let (shards, clients_max) =
            (u64::from(self.identity.shard_count), u64::from(self.connections.open_max));
        let (needed, limit) = (files_needed(shards, peer_shards, clients_max), open_files::limit());
        if self.connections.file_warnings.needs_limit_warning(needed, limit) {
            tracing::warn!(
                limit,
                needed,
                shards,
                peer_shards,
                max_connections = clients_max,
                "the limit on open files is too low for all connections: raise LimitNOFILE of the service"
            );
        }
    }

    /// Queues a frame for a shard of another node. Returns `false`, and drops the frame, if that cannot be reached.
    pub(super) fn send_to(&mut self, peer: PeerShard, frame: Frame) -> bool {
        if !self.peers.is_dialled(peer)
            && !is_answer(frame.header.opcode)
            && !self.dialled.contains_key(&peer)
            && let Some(to) = Peer::of(&self.map, peer).filter(|_| peer.0 != self.identity.node)
        {
            let (id, outbox) = (self.handle.connection_id(), Outbox::default());
            self.peers.add_dialled(id, peer, outbox.clone(), &Cell::new(true));
            self.start_dialling(peer, to, Some((id, outbox)));
        }
        self.peers.send(peer, frame)
    }

    fn start_dialling(&mut self, peer: PeerShard, to: Peer, first: Option<(ConnectionId, Outbox)>) {
        let wanted = Rc::new(Cell::new(true));
        spawn(self.connections.clone().dial(peer, to, wanted.clone(), first));
        self.dialled.insert(peer, Dialling { to, wanted });
    }

    /// Dials the new incarnations and addresses of the peers in use, and drops the peers that have left the map.
    pub(super) fn follow_peers(&mut self, map: &ClusterMap) {
        let others = map.nodes.values().filter(|node| node.id != self.identity.node);
        let shards: u32 =
            others.filter_map(|node| node.data.as_ref()).map(|data| data.shard_ports.len() as u32).sum();
        self.connections.peer_shards.set(shards);
        if self.identity.shard == ShardIndex(0) {
            self.warn_of_short_files(shards.into());
        }
        let changed = self.dialled.extract_if(|peer, dialling| Peer::of(map, *peer) != Some(dialling.to));
        for peer in Vec::from_iter(changed.map(|(peer, _)| peer)) {
            self.peers.close_dialled(peer);
            Peer::of(map, peer).into_iter().for_each(|to| self.start_dialling(peer, to, None));
        }
    }

    /// Closes the idle connections, unless some answer may still be due. Replication does not notice that.
    pub(super) fn close_idle(&mut self) {
        if !self.driver.replication.awaits_answers() && self.pending.count() == 0 {
            self.peers.remove_idle().iter().for_each(|peer| _ = self.dialled.remove(peer));
        }
    }
}

/// Asks the shard regularly to close its idle connections.
pub(super) async fn look_for_idle(handle: Handle) {
    loop {
        monoio::time::sleep(IDLE_PERIOD).await;
        handle.push(Event::CloseIdle);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every shard may dial all shards of other nodes, so three 16-core hosts could not connect with 1024 files.
    #[test]
    fn three_hosts_of_16_cores_need_more_than_1024_files() {
        let needed = files_needed(16, 2 * 16, 1000);
        assert_eq!(needed, 2 * 512 + 1000 + 512);
        let files = FileWarnings::default();
        assert!(files.needs_limit_warning(needed, 1024));
        assert!(!files.needs_limit_warning(needed, 1024), "the same number causes no second warning");
        assert!(files.needs_limit_warning(needed + 1, 1024), "a higher number causes another warning");
        assert!(!FileWarnings::default().needs_limit_warning(needed, needed));
    }

    /// A firewall that left only the control port open was not visible in any log.
    #[test]
    fn an_unreachable_peer_causes_a_warning_when_it_lasts_and_when_the_error_changes() {
        let (mut warnings, start) = (UnreachableWarnings::default(), Instant::now());
        assert!(!warnings.is_due("refused", start));
        assert!(!warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER / 2), "it may be a restart");
        assert!(warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER));
        assert!(!warnings.is_due("refused", start + UNREACHABLE_WARN_AFTER * 2));
        assert!(
            !warnings.is_due("no route to host", start + UNREACHABLE_WARN_AFTER * 2),
            "errors may alternate"
        );
        assert!(
            warnings.is_due("no route to host", start + UNREACHABLE_WARN_AFTER + UNREACHABLE_WARN_INTERVAL)
        );
    }

    #[test]
    fn missing_file_descriptors_cause_a_warning_once_an_interval() {
        let (files, start) = (FileWarnings::default(), Instant::now());
        assert!(files.warning_is_due(start));
        assert!(!files.warning_is_due(start + EXHAUSTED_WARN_INTERVAL / 2));
        assert!(files.warning_is_due(start + EXHAUSTED_WARN_INTERVAL));
    }
}
