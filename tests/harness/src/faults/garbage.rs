//! Malformed input for the ports of a node, as broken or malicious clients and peers send it.
//!
//! Most streams are valid ones with a few changed bytes, so that they pass the first checks.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_protocol::checksum::crc32c;
use xsan_protocol::ids::{ClusterId, Incarnation, NodeId, ShardIndex};
use xsan_protocol::wire::header::{Header, Opcode};
use xsan_protocol::wire::session::Hello;

use crate::cluster::node::Node;
use crate::load::nbd;
use crate::support::random::Random;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);
const NOISE_BYTES_MAX: usize = 3000;
const DATAGRAM_BYTES_MAX: usize = 1400;

/// Endless generator of malformed input. The same seed gives the same input.
#[derive(Debug)]
pub struct Garbage {
    random: Random,
    rounds: u64,
    /// Valid streams of an NBD client: a handshake, and a whole session.
    client: [Vec<u8>; 2],
}

impl Garbage {
    /// - `volume`: volume that the generated clients open and overwrite.
    pub fn new(volume: &str, seed: u64) -> Self {
        let mut handshake = 1_u32.to_be_bytes().to_vec();
        handshake.extend(nbd::go_option(volume));
        let mut session = handshake.clone();
        session.extend(nbd::request_header(nbd::COMMAND_READ, 0, 1, 0, 4096));
        session.extend(nbd::request_header(nbd::COMMAND_WRITE, 0, 2, 60 << 20, 4096));
        session.extend(vec![9; 4096]);
        session.extend(nbd::request_header(nbd::COMMAND_FLUSH, 0, 3, 0, 0));
        Self { random: Random::new(seed), rounds: 0, client: [handshake, session] }
    }

    /// Sends one stream to the data process and one datagram to the control process.
    /// About every 20th call also sends a stream to the control process.
    pub fn send_to(&mut self, node: &Node) -> Result<()> {
        let round = self.rounds;
        self.rounds += 1;
        let (address, mut stream) = match round % 4 {
            0 | 1 => (node.nbd, self.client[round as usize % 2].clone()),
            2 => (node.data, hello(NodeId(0), node.cluster_id()?)),
            _ => (node.data, peer(node.cluster_id()?)),
        };
        if round % 10 == 9 {
            stream = self.noise(NOISE_BYTES_MAX);
        }
        self.change(&mut stream);
        send_stream(address, &stream)?;
        let datagram = self.noise(DATAGRAM_BYTES_MAX);
        UdpSocket::bind("0.0.0.0:0")?.send_to(&datagram, node.control)?;
        if self.random.index(20) == 0 {
            send_stream(node.control, &datagram)?;
        }
        Ok(())
    }

    fn noise(&mut self, most: usize) -> Vec<u8> {
        let mut bytes = vec![0; 1 + self.random.index(most)];
        self.random.fill(&mut bytes);
        bytes
    }

    fn change(&mut self, bytes: &mut Vec<u8>) {
        let random = &mut self.random;
        for _ in 0..=random.index(4) {
            let position = random.index(bytes.len());
            match random.index(4) {
                0 => bytes[position] = random.next() as u8,
                1 => bytes[position] ^= 1 << random.index(8),
                2 => bytes.truncate(position + 1),
                _ => bytes[position..].iter_mut().take(4).for_each(|byte| *byte = 0xff),
            }
        }
    }
}

/// Sends `bytes` to `address`, half-closes the connection and returns the start of the answer.
///
/// # Errors
/// The connection was not accepted.
pub fn send_stream(address: SocketAddr, bytes: &[u8]) -> Result<Vec<u8>> {
    let connected = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
    let mut stream = connected.with_context(|| format!("connecting to {address}"))?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    // The server may close the connection while it receives: that is a valid reaction.
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut answer = vec![0; 4096];
    let count = stream.read(&mut answer).unwrap_or(0);
    answer.truncate(count);
    Ok(answer)
}

/// Frames of a data plane peer.
fn peer(cluster: ClusterId) -> Vec<u8> {
    let mut frames = hello(NodeId(0), cluster);
    frames.extend(framed(Opcode::Ping, &[]));
    frames.extend(framed(Opcode::Append, &[1; 200]));
    frames.extend(framed(Opcode::Read, &[]));
    frames.extend(framed(Opcode::PeerInfo, &[3; 48]));
    frames
}

/// First frame of a data plane client.
pub fn hello(node: NodeId, cluster: ClusterId) -> Vec<u8> {
    let payload = Hello {
        node,
        incarnation: Incarnation(0),
        client_id: 77,
        session: 1,
        shard: ShardIndex(0),
        shard_count: 1,
        cluster,
    }
    .encode();
    framed(Opcode::Hello, &payload)
}

pub fn framed(opcode: Opcode, payload: &[u8]) -> Vec<u8> {
    let header = Header {
        payload_length: payload.len() as u32,
        payload_crc: crc32c(payload),
        request_id: 1,
        ..Header::new(opcode)
    };
    let mut bytes = header.encode().to_vec();
    bytes.extend_from_slice(payload);
    bytes
}
