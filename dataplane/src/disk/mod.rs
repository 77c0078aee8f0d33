//! Devices, their buffers, and the ring and runtime of a shard, which carry out [`crate::io::DiskAction`]s.

pub mod allocations;
pub mod buffers;
pub mod cipher;
pub mod crc;
pub mod device;
pub mod driver;
pub mod eventfd;
pub mod monoio_buffers;
pub mod os;
pub mod polling;
pub mod pooled;
pub mod reactor;
pub mod read_ahead;
pub mod region;
pub mod ring;
pub mod runtime;
pub mod write_cache;
