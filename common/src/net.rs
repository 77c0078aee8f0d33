//! Listening sockets, beacons, and connections that open again.

pub mod beacon;
pub mod reconnect;
pub mod sockets;
