//! Connections on tokio between XSAN's programs, with the keys and rights of `xsan_trust`.
//!
//! - `dial` and `listen` make each `stream`. `credentials` is the file with which a user dials.
//! - `roles` applies the table of calls to a gRPC server.
//! - `https` chooses the certificate for browsers and S3.

mod credentials;
mod dial;
pub mod https;
pub mod listen;
mod roles;
mod stream;

pub use credentials::{Credentials, CredentialsError};
pub use dial::{Dialer, TlsFailure, connect, tls_failure};
pub use roles::{Admission, Roles, allows, read_short};
pub use stream::Stream;
