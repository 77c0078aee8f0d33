//! Accepts the connections of gateways on sockets. One shard accepts for all shards of the process, so there is one queue of connections.
//!
//! xsan-node may own the listening sockets. Connections in the queue then wait for the next data process.
//!
//! Invariants
//! - A new connection goes to the shard with the fewest connections, over all sockets.
//! - A stopping gateway accepts nothing more and closes its descriptors of the sockets.
//!   New clients then wait for the next data process, or are refused if xsan-node has closed the sockets too.

use std::cell::RefCell;
use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use monoio::net::{TcpListener, TcpStream, UnixListener};

use crate::disk::os;
use crate::net::notify::Notify;
use crate::net::race::race;

/// Wait before the next `accept` after a failed one, most likely for lack of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
/// TCP keepalive: an unreachable client host is noticed after about `IDLE + 4 * INTERVAL`.
///
/// `SILENCE_MAX` applies the same limit while replies are unacknowledged.
/// The kernel sends no keepalive probes then, and would retransmit for a quarter of an hour.
/// The limit also ends the connection of a stopped client whose socket is full.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(30);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEPALIVE_PROBES: u32 = 4;
const SILENCE_MAX: Duration =
    Duration::from_secs(KEEPALIVE_IDLE.as_secs() + KEEPALIVE_PROBES as u64 * KEEPALIVE_INTERVAL.as_secs());

/// A connected client on its way to the shard that serves it.
#[derive(Debug)]
pub struct Client {
    pub(super) socket: OwnedFd,
    /// `None`: it uses the Unix socket.
    pub(super) peer: Option<SocketAddr>,
    pub(super) place: Place,
}

/// Counts one connection of a shard until it is dropped.
type Place = Arc<()>;

/// The connections of each shard.
struct Places {
    shards: Vec<Place>,
    last: usize,
}

impl Places {
    fn new(shards: usize) -> Self {
        Self { shards: (0..shards).map(|_| Place::default()).collect(), last: shards - 1 }
    }

    /// Chooses the shard with the fewest connections. Shards with equally many take turns.
    fn take(&mut self) -> (usize, Place) {
        let count = self.shards.len();
        let in_turn = (1..=count).map(|step| (self.last + step) % count);
        let shard = in_turn.min_by_key(|shard| Arc::strong_count(&self.shards[*shard]));
        self.last = shard.expect("a process has at least one shard");
        (self.last, self.shards[self.last].clone())
    }
}

/// Passes the clients of all sockets to their shards.
#[derive(Clone)]
pub struct Spread {
    places: Rc<RefCell<Places>>,
    pass_on: Rc<dyn Fn(usize, Client)>,
}

impl Spread {
    /// `pass_on` gets each client with the index of its shard, whose gateway must serve it.
    pub fn new(shards: usize, pass_on: impl Fn(usize, Client) + 'static) -> Self {
        Self { places: Rc::new(RefCell::new(Places::new(shards))), pass_on: Rc::new(pass_on) }
    }

    fn pass_on(&self, socket: OwnedFd, peer: Option<SocketAddr>) {
        let (shard, place) = self.places.borrow_mut().take();
        (self.pass_on)(shard, Client { socket, peer, place });
    }
}

/// A handle that stops the tasks that accept connections.
#[derive(Clone, Default)]
pub(super) struct Listening(Rc<RefCell<Vec<Rc<Notify>>>>);

impl Listening {
    pub(super) fn stop(&self) {
        self.0.borrow().iter().for_each(|task| task.notify());
    }

    fn enter(&self) -> Rc<Notify> {
        let task = Rc::new(Notify::default());
        self.0.borrow_mut().push(task.clone());
        task
    }
}

/// Returns the next connection, or `None` if the gateway stops.
async fn next<T>(accept: impl AsyncFn() -> io::Result<T>, stop: &Notify) -> Option<T> {
    loop {
        let accepted = async { Some(accept().await) };
        let stopped = async {
            stop.notified().await;
            None
        };
        match race(accepted, stopped).await? {
            Ok(connection) => return Some(connection),
            Err(error) => {
                xsan_common::warn_limited!(%error, "a client's connection was not accepted");
                monoio::time::sleep(ACCEPT_RETRY).await;
            }
        }
    }
}

/// Accepts connections until `listening` stops.
pub(super) async fn accept_tcp(listener: TcpListener, spread: Spread, listening: Listening) {
    let stop = listening.enter();
    while let Some((stream, peer)) = next(async || listener.accept().await, &stop).await {
        spread.pass_on(os::release(stream), Some(peer));
    }
}

/// Like [`accept_tcp`], for a Unix socket.
pub(super) async fn accept_unix(listener: UnixListener, spread: Spread, listening: Listening) {
    let stop = listening.enter();
    while let Some((stream, _)) = next(async || listener.accept().await, &stop).await {
        spread.pass_on(os::release(stream), None);
    }
}

/// Gives the socket of a client to this shard's runtime.
pub(super) fn tcp_stream(socket: OwnedFd, peer: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::from_std(socket.into())?;
    let keepalive = (Some(KEEPALIVE_IDLE), Some(KEEPALIVE_INTERVAL), Some(KEEPALIVE_PROBES));
    let set = stream.set_nodelay(true);
    let set = set.and_then(|()| stream.set_tcp_keepalive(keepalive.0, keepalive.1, keepalive.2));
    let set = set.and_then(|()| os::set_user_timeout(&stream, SILENCE_MAX));
    if let Err(error) = set {
        xsan_common::warn_limited!(%peer, %error, "socket options of a client's connection were not set");
    }
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_go_to_the_shard_with_the_fewest() {
        let mut places = Places::new(3);
        let mut open: Vec<_> = (0..6).map(|_| places.take()).collect();
        assert_eq!(open.iter().map(|(shard, _)| *shard).collect::<Vec<_>>(), [0, 1, 2, 0, 1, 2]);
        open.retain(|(shard, _)| *shard != 1);
        let next: Vec<_> = (0..3).map(|_| places.take()).collect();
        assert_eq!(next.iter().map(|(shard, _)| *shard).collect::<Vec<_>>(), [1, 1, 2]);
    }
}
