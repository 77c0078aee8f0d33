//! Handshake: rustls's side of a connection until it has its keys. It takes and returns bytes, and has no socket.
//!
//! Used by `stream`. `records` goes on with the keys.

use std::io;
use std::ops::Deref;
use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{ClientConfig, CommonState, ServerConfig};
use xsan_trust::tls;

use super::records::{Records, Schedule};

pub enum Handshake {
    Client(Box<UnbufferedClientConnection>),
    Server(Box<UnbufferedServerConnection>),
}

/// Carries out one state of rustls. Returns the number of used bytes, and whether it must be called again.
fn step<Data>(status: UnbufferedStatus<'_, '_, Data>, outgoing: &mut Vec<u8>) -> (usize, io::Result<bool>) {
    let has_more = status.state.map_err(io::Error::other).and_then(|state| match state {
        ConnectionState::EncodeTlsData(mut data) => {
            let start = outgoing.len();
            if let Err(EncodeError::InsufficientSize(size)) = data.encode(&mut []) {
                outgoing.resize(start + size.required_size, 0);
            }
            data.encode(&mut outgoing[start..]).map(|_| true).map_err(io::Error::other)
        }
        ConnectionState::TransmitTlsData(data) => {
            data.done();
            Ok(true)
        }
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => Ok(false),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    });
    (status.discard, has_more)
}

impl Handshake {
    /// Begins a connection to a node.
    pub fn client(config: Arc<ClientConfig>) -> io::Result<Self> {
        let mut config = Arc::unwrap_or_clone(config);
        config.enable_secret_extraction = true;
        let connection = UnbufferedClientConnection::new(Arc::new(config), tls::node_name());
        Ok(Self::Client(Box::new(connection.map_err(io::Error::other)?)))
    }

    pub fn server(config: Arc<ServerConfig>) -> io::Result<Self> {
        let mut config = Arc::unwrap_or_clone(config);
        config.enable_secret_extraction = true;
        let connection = UnbufferedServerConnection::new(Arc::new(config));
        Ok(Self::Server(Box::new(connection.map_err(io::Error::other)?)))
    }

    /// Takes the complete messages from `incoming`, and appends the answers to `outgoing`.
    ///
    /// # Errors
    /// The handshake has failed. `outgoing` may then have an alert, which tells the peer the reason.
    pub(super) fn advance(&mut self, incoming: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> io::Result<()> {
        let mut result = Ok(true);
        while matches!(result, Ok(true)) {
            result = self.step(incoming, outgoing);
        }
        while result.is_err() && self.wants_write() {
            self.step(incoming, outgoing)?;
        }
        result.map(drop)
    }

    fn step(&mut self, incoming: &mut Vec<u8>, outgoing: &mut Vec<u8>) -> io::Result<bool> {
        let (used_bytes, has_more) = match self {
            Self::Client(connection) => step(connection.process_tls_records(incoming), outgoing),
            Self::Server(connection) => step(connection.process_tls_records(incoming), outgoing),
        };
        // After an error, rustls may name more bytes than it has got.
        incoming.drain(..used_bytes.min(incoming.len()));
        has_more
    }

    /// Takes the keys of a handshake that has ended.
    pub(super) fn into_records(self) -> io::Result<Records> {
        let keys = match self {
            Self::Client(connection) => connection
                .dangerous_into_kernel_connection()
                .map(|(secrets, schedule)| (secrets, Schedule::Client(schedule))),
            Self::Server(connection) => connection
                .dangerous_into_kernel_connection()
                .map(|(secrets, schedule)| (secrets, Schedule::Server(schedule))),
        };
        let (secrets, schedule) = keys.map_err(io::Error::other)?;
        Records::new(secrets, schedule)
    }
}

impl Deref for Handshake {
    type Target = CommonState;

    fn deref(&self) -> &CommonState {
        match self {
            Self::Client(connection) => connection,
            Self::Server(connection) => connection,
        }
    }
}
