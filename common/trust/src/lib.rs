//! Keys, TLS, roles and the audit. `docs/security.md` says what is protected against whom.
//!
//! A node knows its callers by their keys, which the roster lists. It never relies on a caller's certificate.
//! So a deletion needs no list of revoked certificates, and nodes reach each other whatever their clocks say.
//! Only clients rely on the authority, to recognise a node.
//!
//! - `keys`, `certificates` and `tls` wrap the libraries.
//! - `token`, `pass` and `ticket` are the proofs of callers.
//! - `node` is the view of one process: the files of `directory`, and the connections of `sockets`.
//! - `caller` derives the rights of a connection.
//! - `seal` protects heartbeats, and `audit` records changes and refusals.
//!
//! Knows no call of the API. `xsan_rpc` makes connections on tokio, and the data plane has its own adapter.

pub mod audit;
mod caller;
pub mod certificates;
mod directory;
mod keys;
mod neighbour;
mod node;
pub mod pass;
pub mod seal;
mod sockets;
mod source;
pub mod ticket;
pub mod tls;
pub mod token;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

pub use caller::{Caller, Peer, Proof, parse_network};
pub use directory::{Directory, write_private};
pub use keys::{Key, PublicKey, is_fingerprint, sha256, unhex};
pub use neighbour::is_own_user;
pub use node::{Trust, View};
pub use sockets::{Exemption, Watch};
pub use source::socket_from;

/// The trust and the audit of a process.
#[derive(Clone, Debug, Default)]
pub struct Guard {
    pub trust: Trust,
    pub audit: audit::Audit,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
