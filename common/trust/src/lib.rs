//! Keys, TLS, roles and the audit. `docs/security.md` says what is protected against whom.
//!
//! A node knows its callers by their keys, which the roster lists. It never relies on a caller's certificate.
//! So a deletion needs no list of revoked certificates, and nodes reach each other whatever their clocks say.
//! Only clients rely on the authority, to recognise a node.
//!
//! - `keys`, `certificates` and `tls` wrap the libraries. `https` chooses the certificate for browsers and S3.
//! - `credentials`, `token`, `pass` and `ticket` are the proofs of callers.
//! - `node` is the view of one process: the files of `directory`, and the connections of `sockets`.
//! - `caller` derives the rights of a connection. `calls` is the table of roles, and `guard` applies it to gRPC.
//! - `dial` and `listen` make each `stream` of tokio. The data plane has its own adapter.
//! - `seal` protects heartbeats, and `audit` records changes and refusals.

pub mod audit;
mod caller;
pub mod calls;
pub mod certificates;
mod credentials;
mod dial;
mod directory;
mod guard;
pub mod https;
mod keys;
pub mod listen;
mod node;
pub mod pass;
pub mod seal;
mod sockets;
mod stream;
pub mod ticket;
pub mod tls;
pub mod token;

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

pub use caller::{Caller, Peer, Proof, parse_network};
pub use credentials::{Credentials, CredentialsError};
pub use dial::{Dialer, TlsFailure, connect, socket_from, tls_failure};
pub use directory::{Directory, write_private};
pub use guard::{Admission, Guard, read_short};
pub use keys::{Key, PublicKey, is_fingerprint, sha256, unhex};
pub use node::{Trust, View};
pub use sockets::{Exemption, Watch};
pub use stream::Stream;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn unix_ms(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
