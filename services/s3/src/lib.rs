//! The S3 server of a node, on its gateway to all buckets. It stores nothing itself.
//!
//! The crate s3s checks signatures, and parses requests and replies. A request passes these modules:
//!
//! - `connection` accepts clients, and `dispatch` brings each request to s3s.
//! - `request` finds the sender, refuses unsupported guarantees, and bounds the time and memory of a body.
//! - `access` decides whether the sender may make the call.
//! - `calls` carries a request out. A put or get of up to 4 KiB is one call to the service.
//! - `memory` bounds the data that all requests hold together.
//!
//! Invariant: a parameter, header or element that asks for a guarantee is honoured or refused.

mod access;
mod acl;
mod attributes;
mod audit;
mod calls;
mod checksum;
mod conditions;
mod connection;
mod cors;
mod dispatch;
mod encryption;
mod error;
pub mod flaws;
mod form;
mod limits;
mod lock;
mod memory;
pub mod publicity;
mod request;
pub mod restore;
mod settings;
mod wire;

use std::sync::Arc;

use xsan_meta_gateway::Gateway;
use xsan_protocol::grpc::Boxed;
use xsan_rpc::https::Certificate;
use xsan_trust::Guard;

use dispatch::Dispatcher;

/// The settings of the server.
#[derive(Clone)]
pub struct Options {
    /// A request to the host `BUCKET.DOMAIN` names its bucket there. All other requests name it in their path.
    pub domains: Vec<String>,
    /// Most connections at one time. Further clients get `SlowDown`, on at most 32 more sockets.
    pub connections_max: usize,
    /// A secure cluster refuses clients without TLS, unless their network is allowed.
    pub guard: Guard,
    pub certificate: Certificate,
}

/// Serves S3. Dropping the future closes the listener; open connections go on.
pub fn serve(listener: xsan_rpc::listen::Listeners, gateway: Gateway, options: Options) -> Boxed<'static, !> {
    Box::pin(async move {
        let dispatcher = Arc::new(Dispatcher::new(gateway, &options));
        connection::accept(listener, dispatcher, options).await
    })
}

/// Helpers for the unit tests of all modules.
#[cfg(test)]
mod testing {
    /// Parses lines of the form `name: value`.
    pub fn headers(lines: &str) -> http::HeaderMap {
        let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
        pairs.map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    /// Reduces an error to its code, so that results can be compared.
    pub fn outcome<T>(result: s3s::S3Result<T>) -> Result<T, s3s::S3ErrorCode> {
        result.map_err(|error| error.code().clone())
    }
}
