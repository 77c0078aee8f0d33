//! Calls about one host: its libvirt pools, its guests, and their sockets and locks.

use xsan_protocol::{calls, proto};

use super::ControlClient;
use crate::error::ClientError;

impl ControlClient {
    /// Exports a volume or snapshot, or changes whether its export is read-only. Returns the host with this one export.
    pub async fn export_volume(
        &self,
        volume: &str,
        host: &str,
        read_only: bool,
    ) -> Result<proto::NvmeHostStatus, ClientError> {
        let (volume, host) = (volume.to_owned(), host.to_owned());
        self.export_volume_with(proto::ExportVolumeRequest {
            volume,
            host,
            read_only,
            is_writable: !read_only,
            migrates: false,
        })
        .await
    }

    /// Returns a libvirt pool with all its files, or only with the named one. An empty `pool` lists all pools.
    pub async fn list_pool(&self, pool: &str, file: &str) -> Result<proto::ListPoolReply, ClientError> {
        let (pool, file) = (pool.to_owned(), file.to_owned());
        self.ask_pool(proto::ListPoolRequest { pool, file, skips_space: false }).await
    }

    /// Returns the volume of a file as the asked node knows it, without a wait for other nodes.
    pub async fn find_file(&self, pool: &str, file: &str) -> Result<Option<proto::Volume>, ClientError> {
        let (pool, file) = (pool.to_owned(), file.to_owned());
        Ok(self.ask_pool(proto::ListPoolRequest { pool, file, skips_space: true }).await?.files.pop())
    }

    /// Like `list_pool` and `find_file`, with the whole request and answer.
    pub async fn ask_pool(
        &self,
        request: proto::ListPoolRequest,
    ) -> Result<proto::ListPoolReply, ClientError> {
        self.call::<calls::ListPool>(request).await
    }
}
