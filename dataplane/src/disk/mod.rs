//! Devices, their buffers, and the io_uring ring that carries out [`crate::io::DiskAction`]s.

pub mod buffers;
pub mod cipher;
pub mod crc;
pub mod device;
pub mod driver;
pub mod eventfd;
pub mod monoio_buffers;
pub mod os;
pub mod polling;
pub mod read_ahead;
pub mod region;
pub mod ring;
pub mod write_cache;
