//! Handshake: lets a front end continue on a new connection without negotiating its features again.
//!
//! QEMU 7.2 does that:
//! 1. The data process ends while the guest is paused, or before it has arrived by live migration.
//! 2. QEMU ignores the end of the connection, because the disk is stopped. Its socket reconnects by itself.
//! 3. The guest continues, and QEMU starts the disk with the features of the old connection.
//!
//! `vhost` refuses messages of features that were not negotiated, and QEMU would never start the disk again.
//! So each connection begins with all protocol features. A negotiation replaces them.
//!
//! Such a QEMU ignores the ends of later connections too, and may then stop a queue that this process never ran.
//! `vhost` refuses that. This is needed: only after an error does QEMU take the queue's position from the ring.

use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use vhost::vhost_user::message::FrontendReq;
use vhost::vhost_user::{BackendReqHandler, Error, Result, VhostUserBackendReqHandler};
use xsan_formats::ids::VolumeId;

use super::channel::{self, FLAGS};
use super::config;

/// Returns a handler for the messages of `socket` that has negotiated all protocol features.
pub fn negotiated<S: VhostUserBackendReqHandler>(
    socket: &UnixStream,
    backend: Arc<S>,
) -> Result<BackendReqHandler<S>> {
    // The handler learns features only from messages. So a private socket sends it the feature messages first.
    let (mut sender, receiver) = UnixStream::pair().map_err(Error::SocketError)?;
    let mut handler = BackendReqHandler::from_stream(receiver, backend);
    let features = config::protocol_features().bits().to_ne_bytes();
    for (request, payload) in
        [(FrontendReq::GET_FEATURES, &[][..]), (FrontendReq::SET_PROTOCOL_FEATURES, &features)]
    {
        let header = [request.into(), FLAGS, payload.len() as u32].map(u32::to_ne_bytes);
        sender.write_all(&[header.as_flattened(), payload].concat()).map_err(Error::SocketError)?;
        handler.handle_request()?;
    }
    // SAFETY: both descriptors are open. The handler still owns the second one afterwards.
    if unsafe { libc::dup3(socket.as_raw_fd(), handler.as_raw_fd(), libc::O_CLOEXEC) } < 0 {
        return Err(Error::SocketError(io::Error::last_os_error()));
    }
    Ok(handler)
}

/// Waits for the first message, and warns the operator if the front end has left out the negotiation.
pub fn warn_if_skipped(socket: &UnixStream, volume: VolumeId) {
    if channel::next_is(socket, FrontendReq::SET_FEATURES).is_ok_and(|is_next| is_next) {
        tracing::warn!(%volume, "QEMU has missed a restart, so the disk may hang after the next one; migrate the guest, or stop and start it");
    }
}
