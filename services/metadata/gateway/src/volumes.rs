//! The way to the data volumes: the NBD socket of this node, or a model in the simulator.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use xsan_client::{Disk, DiskError};
use xsan_meta_core::proto::Extent;

/// A request to a data volume. A change is on stable media before its answer.
#[derive(Clone, Copy, Debug)]
pub enum Io<'a> {
    /// Returns the content of the extent.
    Read,
    /// Replaces it.
    Write(&'a [u8]),
    /// Makes it read as zeroes, and frees its space.
    Zero,
}

/// Opens data volumes.
pub trait DataVolumes: Send + Sync {
    /// Opens the export with this name, and so attaches the volume to this node.
    fn open<'a>(&'a self, export: &'a str) -> BoxFuture<'a, Result<Arc<dyn DataVolume>, DiskError>>;
}

/// One connection to a data volume.
pub trait DataVolume: Send + Sync {
    /// Carries out one request for whole sectors.
    fn carry_out<'a>(&'a self, extent: Extent, io: Io<'a>) -> BoxFuture<'a, Result<Bytes, DiskError>>;
}

/// The path of a node's NBD socket.
#[derive(Clone, Debug)]
pub struct NbdSocket(pub PathBuf);

impl DataVolumes for NbdSocket {
    fn open<'a>(&'a self, export: &'a str) -> BoxFuture<'a, Result<Arc<dyn DataVolume>, DiskError>> {
        Box::pin(async move { Ok(Arc::new(Disk::open_here(&self.0, export).await?) as _) })
    }
}

impl DataVolume for Disk {
    fn carry_out<'a>(&'a self, extent: Extent, io: Io<'a>) -> BoxFuture<'a, Result<Bytes, DiskError>> {
        let (offset, length) =
            (extent.offset, u32::try_from(extent.length).expect("callers cut long extents"));
        Box::pin(async move {
            match io {
                Io::Read => self.read(offset, length).await.map(Bytes::from),
                Io::Write(data) => self.write_stable(offset, data).await.map(|()| Bytes::new()),
                Io::Zero => self.zero_stable(offset, length).await.map(|()| Bytes::new()),
            }
        })
    }
}
