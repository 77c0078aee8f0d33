//! Keeps two survivors from recovering at the same time, which would make two clusters.
//!
//! During its recovery, a node greets each connection to its control port. A running node never speaks first.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use futures::future::join_all;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::timeout;
use xsan_protocol::map::Node;

const GREETING: &[u8; 14] = b"XSAN recovers\n";
const GREETING_WAIT: Duration = Duration::from_secs(1);
/// Between the end of its recovery and its start, a node answers nothing. This time is longer.
pub const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(3);

/// Greets connections until the process ends. It has its own thread, because the question to the operator blocks.
pub fn announce(address: SocketAddr) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    // A caller that has left needs no greeting.
    let greet = move || listener.incoming().flatten().for_each(|mut stream| drop(stream.write_all(GREETING)));
    std::thread::Builder::new().spawn(greet).map(drop)
}

/// Returns one of `nodes` that is being recovered.
pub async fn find<'a>(nodes: impl Iterator<Item = &'a Node>) -> Option<&'a Node> {
    let ask = async |node: &'a Node| {
        let mut greeting = [0; GREETING.len()];
        let read =
            async { TcpStream::connect(node.control_address()).await?.read_exact(&mut greeting).await };
        timeout(GREETING_WAIT, read).await.ok()?.ok()?;
        (greeting == *GREETING).then_some(node)
    };
    join_all(nodes.map(ask)).await.into_iter().flatten().next()
}
