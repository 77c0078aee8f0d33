//! Listening sockets: binds ports with clear errors, and keeps accepting after a failed connection.
//!
//! Used by `shard` and by gateways.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use monoio::net::{ListenerOpts, TcpListener, TcpStream};
use xsan_formats::backoff::Backoff;
use xsan_formats::error::Code;

/// Wait after a failed accept, for example for lack of file descriptors. It doubles with each failure.
const WAIT_FIRST: Duration = Duration::from_millis(50);
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The process cannot listen on a port.
#[derive(Debug, thiserror::Error)]
#[error("{address}: {source}")]
pub struct BindError {
    pub address: SocketAddr,
    pub source: io::Error,
}

impl BindError {
    pub fn code(&self) -> Code {
        match self.source.kind() {
            io::ErrorKind::AddrInUse => Code::AddressInUse,
            _ => Code::InvalidArgument,
        }
    }
}

/// Listens on `address`.
///
/// # Errors
/// 10 `AddressInUse`, or 2 `InvalidArgument` for an address that this host does not have.
pub fn bind(address: SocketAddr) -> Result<TcpListener, BindError> {
    let options = ListenerOpts::new().reuse_addr(true).reuse_port(false);
    TcpListener::bind_with_config(address, &options).map_err(|source| BindError { address, source })
}

/// Whether the error says that the process or the host has no free file descriptor.
pub fn is_exhausted(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// Returns the next connection and the peer's address. A failed accept is logged and retried after a wait.
pub async fn accept(listener: &TcpListener) -> (TcpStream, SocketAddr) {
    let mut backoff = Backoff::new(WAIT_FIRST, WAIT_MAX);
    loop {
        match listener.accept().await {
            Ok(accepted) => return accepted,
            Err(error) => {
                xsan_common::warn_limited!(%error, "a connection could not be accepted");
                monoio::time::sleep(backoff.next_delay()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_many_open_files_are_recognised() {
        assert!(is_exhausted(&io::Error::from_raw_os_error(libc::EMFILE)));
        assert!(is_exhausted(&io::Error::from_raw_os_error(libc::ENFILE)));
        assert!(!is_exhausted(&io::Error::from_raw_os_error(libc::ECONNREFUSED)));
    }
}
