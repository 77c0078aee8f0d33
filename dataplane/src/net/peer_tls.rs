//! Proves to both ends of a peer connection that the other is a node, before any frame.
//!
//! Invariant: the roster closes each connection once its node is removed, or its kind is no longer allowed.

use std::net::IpAddr;

use monoio::net::TcpStream;
use xsan_formats::error::Code;
use xsan_formats::ids::NodeId;
use xsan_formats::proto::Roster;
use xsan_trust::tls::{self, FRAMES, FRAMES_PLAIN};
use xsan_trust::{Peer, Trust};

use super::connection::ConnectionError;
use super::handshake::Handshake;
use super::stream::{self, Reader, Writer};

type Halves<'a> = (&'a mut Reader<TcpStream>, &'a mut Writer<TcpStream>);

/// The node whose key the peer has proved. `None`: the connection has no TLS.
pub(super) type Proved = Option<NodeId>;

/// Frames go on without encryption only if both ends trust the network.
const fn protocols(roster: &Roster) -> &'static [&'static [u8]] {
    if roster.trusts_network { &[FRAMES_PLAIN, FRAMES] } else { &[FRAMES] }
}

fn keep_while(reader: &Reader<TcpStream>, condition: impl Fn(&Roster) -> bool + Send + 'static) {
    reader.watch().expect("every peer connection is watched").keep_while(condition);
}

pub(super) async fn dial(
    trust: &Trust,
    address: IpAddr,
    (reader, writer): Halves<'_>,
) -> Result<Proved, ConnectionError> {
    let view = trust.view();
    let Some(config) = view.client(protocols(&view.roster)) else {
        keep_while(reader, |roster| !roster.dials_tls());
        return Ok(None);
    };
    let tls = Handshake::client(config)?;
    // The dialling end connects again after each change of the option.
    let offered = view.roster.trusts_network;
    start(trust, address, (reader, writer), tls, move |roster, _| roster.trusts_network == offered).await
}

/// A plain connection is left for the caller to refuse, so that its peer learns the reason.
pub(super) async fn accept(
    trust: &Trust,
    address: IpAddr,
    first_byte: Option<u8>,
    (reader, writer): Halves<'_>,
) -> Result<Proved, ConnectionError> {
    let (wants_tls, view) = (first_byte == Some(tls::FIRST_BYTE), trust.view());
    match view.server(protocols(&view.roster)).filter(|_| wants_tls) {
        Some(config) => {
            let tls = Handshake::server(config)?;
            start(trust, address, (reader, writer), tls, |roster, is_plain| {
                roster.trusts_network || !is_plain
            })
            .await
        }
        None if view.roster.is_secure() => Ok(None),
        None => {
            keep_while(reader, |roster| !roster.is_secure());
            Ok(None)
        }
    }
}

async fn start(
    trust: &Trust,
    address: IpAddr,
    (reader, writer): Halves<'_>,
    tls: Handshake,
    is_allowed: impl Fn(&Roster, bool) -> bool + Send + 'static,
) -> Result<Proved, ConnectionError> {
    let tls = stream::handshake(reader, writer, tls).await?;
    let (peer, is_plain) =
        (Peer::at(address, tls::proof_of(&tls)), tls.alpn_protocol() == Some(FRAMES_PLAIN));
    let caller = trust.identify(&peer);
    let Some(node) = caller.node else { return Err(ConnectionError::NoNode(Box::new(caller))) };
    keep_while(reader, move |roster| peer.caller(roster).node == Some(node) && is_allowed(roster, is_plain));
    if !is_plain {
        stream::encrypt(reader, writer, tls)?;
    }
    Ok(Some(NodeId(node)))
}

/// Checks a hello against the handshake before it.
pub(super) fn check(trust: &Trust, proved: Proved, named: NodeId) -> Result<(), Code> {
    match proved {
        Some(node) if node != named => Err(Code::Denied),
        None if trust.view().roster.is_secure() => Err(Code::CredentialsNeeded),
        _ => Ok(()),
    }
}
