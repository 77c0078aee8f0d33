//! Frames, and the connections that carry them between shards of different processes.

pub mod connection;
pub mod frame;
mod keepalive;
pub mod listener;
pub mod notify;
mod peer_tls;
pub mod race;
pub mod receive;
pub mod stream;
