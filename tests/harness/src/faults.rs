//! Faults of devices, networks and clients. `cluster` kills and pauses processes itself.

pub mod device;
pub mod flushes;
pub mod garbage;
pub mod matrix;
pub mod namespace;
pub mod power;
pub mod proxy;
pub mod rot;
pub mod seccomp;
pub mod switch;
pub mod throttle;
