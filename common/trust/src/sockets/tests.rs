use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use xsan_formats::proto::{NodeKey, Stage};

use super::*;

const NODE: &str = "10.0.0.1";

fn secure() -> Arc<Mutex<Watched>> {
    let nodes = vec![NodeKey { address: NODE.into(), ..NodeKey::default() }];
    let mut view = View::default();
    view.roster = Roster { stage: Stage::Secure.into(), nodes, ..Roster::default() };
    Arc::new(Mutex::new(Watched { view: Arc::new(view), ..Watched::default() }))
}

/// All watches of a test share one socket. The list shows which ones were closed.
fn watch(all: &Arc<Mutex<Watched>>, socket: &UnixStream, address: &str, now: Instant) -> Watch {
    Watch::new(all, socket.as_raw_fd(), address.parse().expect("an address"), now)
}

fn is_open(watch: &Watch) -> bool {
    lock(&watch.watched).sockets.entries.contains_key(&watch.id)
}

#[test]
fn a_flood_evicts_only_its_own_connections() {
    let (all, now, (socket, _)) = (secure(), Instant::now(), UnixStream::pair().expect("sockets"));
    let (client, known) = (watch(&all, &socket, "10.0.0.2", now), watch(&all, &socket, "10.0.0.3", now));
    known.keep_while(|_| true);
    let flood: Vec<_> = (0..2 * STRANGERS_MAX).map(|_| watch(&all, &socket, "10.0.0.3", now)).collect();
    assert!(is_open(&client) && is_open(&known));
    assert_eq!(flood.iter().filter(|one| is_open(one)).count(), STRANGERS_MAX - 1);
    lock(&all).sockets.expire(now + STRANGER_LIFETIME);
    assert!(is_open(&known) && !is_open(&client) && !flood.iter().any(is_open));
}

#[test]
fn handshakes_of_strangers_delay_neither_nodes_nor_each_other_without_bound() {
    let (all, (socket, _)) = (secure(), UnixStream::pair().expect("sockets"));
    let flood: Vec<_> = (0..5000).map(|_| watch(&all, &socket, "10.0.0.3", Instant::now())).collect();
    assert!(flood[0].handshake_delay().is_err() && flood[0].check_open().is_err(), "it was evicted");
    let delays = Vec::from_iter(flood.iter().chain(&flood).filter_map(|one| one.handshake_delay().ok()));
    assert!(delays.len() < 2 * STRANGERS_MAX && delays.iter().all(|delay| *delay <= HANDSHAKE_BURST));
    assert!(watch(&all, &socket, "10.0.0.4", Instant::now()).handshake_delay().is_ok());
    for _ in 0..5000 {
        let node = watch(&all, &socket, NODE, Instant::now());
        assert_eq!(
            node.handshake_delay().ok(),
            Some(Duration::ZERO),
            "a handshake that succeeds takes no credit"
        );
        node.keep_while(|_| true);
    }
}

#[test]
fn a_connection_ends_with_its_condition() {
    let (all, now, (socket, mut far)) = (secure(), Instant::now(), UnixStream::pair().expect("sockets"));
    let (strict, lenient) = (watch(&all, &socket, NODE, now), watch(&all, &socket, NODE, now));
    strict.keep_while(|roster| roster.version == 0);
    lenient.tolerate_while(|roster| roster.version == 0);
    let next = Roster { version: 1, ..lock(&all).view.roster.clone() };
    lock(&all).sockets.on_roster(&next, now);
    assert!(!is_open(&strict) && is_open(&lenient));
    assert_eq!(std::io::Read::read(&mut far, &mut [0]).ok(), Some(0));
    lock(&all).sockets.expire(now + STRANGER_LIFETIME);
    assert!(!is_open(&lenient));
}
