//! Decides which exports a client may see and open.
//!
//! An operator on the Unix socket may use all. For other users of that socket, the control process decides at the open.
//!
//! Invariant: a refusal does not show whether the export exists.

use std::net::IpAddr;

use xsan_formats::error::Code;
use xsan_formats::objects::is_internal;
use xsan_formats::proto::{Role, Roster};
use xsan_trust::{Caller, Guard, Peer, Proof, is_own_user, tls};

use super::Closed;
use super::wire::reply;
use crate::net::handshake::Handshake;
use crate::net::stream::{self, Reader, Socket, Writer};
use crate::volume::request::Opener;

/// The kind of an option's error, and its text.
pub(super) type Refusal = (u32, String);

/// The client of one connection.
pub(super) struct Access<'a> {
    guard: &'a Guard,
    /// `None`: it uses a Unix socket.
    peer: Option<Peer>,
    is_tls: bool,
    /// See `Opener::is_unprivileged`.
    is_unprivileged: bool,
    /// The process has enough descriptors to keep this connection.
    has_room: bool,
}

/// Only a node's own processes may open the volumes of buckets and file systems.
fn may_open(caller: &Caller, roster: &Roster, export: &str) -> bool {
    caller.role() != Role::Viewer
        && caller.rights.covers(export)
        && !(roster.is_secure() && is_internal(export))
}

impl<'a> Access<'a> {
    pub fn new(guard: &'a Guard, address: Option<IpAddr>, opener: &Opener, has_room: bool) -> Self {
        let is_own = matches!(opener.tcp_ends[..], [client, gateway] if is_own_user(client, gateway));
        let peer =
            address.map(|address| Peer::at(address, if is_own { Proof::OwnUser } else { Proof::None }));
        Self { guard, peer, is_tls: false, is_unprivileged: opener.is_unprivileged, has_room }
    }

    /// Lets a client on TCP wait while this node may not know that its user was deleted.
    pub async fn until_current(&self) {
        if self.peer.is_some() {
            self.guard.trust.until_current(monoio::time::sleep).await;
        }
    }

    /// Answers `STARTTLS`, unless it is accepted.
    pub fn check_start_tls(&self) -> Result<(), Refusal> {
        match self.peer {
            _ if self.is_tls => Err((reply::ERR_INVALID, "the connection has TLS already".to_owned())),
            None => Err((reply::ERR_UNSUP, "a Unix socket needs no TLS".to_owned())),
            Some(_) if self.guard.trust.view().roster.is_secure() => Ok(()),
            Some(_) => Err((reply::ERR_UNSUP, Code::ClusterOpen.to_string())),
        }
    }

    /// Makes the handshake, after `check_start_tls` has accepted it.
    pub async fn start_tls<S: Socket>(
        &mut self,
        reader: &mut Reader<S>,
        writer: &mut Writer<S>,
    ) -> Result<(), Closed> {
        let config = self.guard.trust.view().server(&[]).expect("a node of a secure cluster has a key");
        let tls = stream::handshake(reader, writer, Handshake::server(config)?).await?;
        let peer = self.peer.as_mut().expect("only TCP has TLS");
        (peer.proof, self.is_tls) = (tls::proof_of(&tls), true);
        self.guard.trust.identify(peer);
        stream::encrypt(reader, writer, tls)?;
        self.tolerate(reader);
        Ok(())
    }

    /// Spares a known client the limits of strangers.
    pub fn tolerate<S: Socket>(&self, reader: &Reader<S>) {
        if let Some((watch, peer)) = reader.watch().zip(self.peer.clone()) {
            watch.tolerate_while(move |roster| peer.is_known(roster));
        }
    }

    /// Lets the roster close the connection once its client may no longer use `export`.
    pub fn bind_to<S: Socket>(&self, reader: &Reader<S>, export: &str) {
        let Some((watch, peer)) = reader.watch().zip(self.peer.clone()) else { return };
        if peer.proof == Proof::None && !self.is_tls {
            watch.note_plain("nbd");
        }
        let export = export.to_owned();
        watch.keep_while(move |roster| may_open(&peer.caller(roster), roster, &export));
    }

    /// Whether the client must begin with `STARTTLS`.
    pub fn needs_tls(&self) -> bool {
        !self.is_tls && self.peer.as_ref().is_some_and(|peer| !peer.is_known(&self.guard.trust.view().roster))
    }

    /// Whether the client may learn this name.
    pub fn sees(&self, export: &str) -> bool {
        let roster = &self.guard.trust.view().roster;
        match &self.peer {
            Some(peer) => may_open(&peer.caller(roster), roster, export),
            None => !(self.is_unprivileged && roster.is_secure()),
        }
    }

    /// Checks that the client may use `export`, or with `None` any export. Records a refusal.
    pub fn check(&self, export: Option<&str>) -> Result<(), Refusal> {
        if !self.has_room {
            let reason = "xsan-data has too few file descriptors; raise LimitNOFILE of its service";
            return Err((reply::ERR_POLICY, format!("error {:?}: {reason}", Code::HostShort)));
        }
        let Some(peer) = &self.peer else { return Ok(()) };
        let view = self.guard.trust.view();
        let caller = peer.caller(&view.roster);
        let uses_any = || !matches!(caller.role(), Role::Stranger | Role::Viewer | Role::Peer);
        if export.map_or_else(uses_any, |export| may_open(&caller, &view.roster, export)) {
            return Ok(());
        }
        let (code, message) = peer.refusal(
            &view.roster,
            &export.map_or("use volumes".to_owned(), |name| format!("open {name:.256}")),
        );
        self.guard.audit.refusal(&caller, "NBD", export.unwrap_or_default(), code);
        let kind = if self.needs_tls() { reply::ERR_TLS_REQD } else { reply::ERR_POLICY };
        Err((kind, format!("error {code:?}: {message}")))
    }
}
