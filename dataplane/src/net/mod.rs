//! Frames, and the connections that carry them between shards of different processes.

pub mod connection;
pub mod frame;
pub mod halves;
pub mod handshake;
mod keepalive;
pub mod listener;
pub mod notify;
mod peer_tls;
pub mod race;
pub mod receive;
pub mod records;
pub mod stream;
mod zero_copy;
