//! Calls about NVMe hosts and their exports. All of them need feature level 6.

use xsan_protocol::proto::{self, NvmeHostStatus};

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    /// Adds a host, and returns it with its secrets.
    pub async fn add_nvme_host(
        &self,
        request: proto::AddNvmeHostRequest,
    ) -> Result<NvmeHostStatus, ClientError> {
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).add_nvme_host(request).await
        });
        reply.await
    }

    /// Returns a host with its secrets. `is_caller`: this program runs on that host.
    pub async fn get_nvme_host(&self, name: &str, is_caller: bool) -> Result<NvmeHostStatus, ClientError> {
        let request = proto::GetNvmeHostRequest { name: name.to_owned(), is_caller };
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).get_nvme_host(request).await
        });
        reply.await
    }

    /// Lists the hosts by name, with their exports and without their secrets.
    pub async fn list_nvme_hosts(&self) -> Result<Vec<NvmeHostStatus>, ClientError> {
        let request = proto::ListNvmeHostsRequest {};
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_nvme_hosts(request).await
        });
        Ok(reply.await?.hosts)
    }

    /// Deletes a host that has no exports. Its connections end.
    pub async fn delete_nvme_host(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeleteNvmeHostRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_nvme_host(request).await
        });
        reply.await.map(drop)
    }

    /// Exports a volume or snapshot. Returns the host with this one export.
    pub async fn export_volume(
        &self,
        volume: &str,
        host: &str,
        read_only: bool,
    ) -> Result<NvmeHostStatus, ClientError> {
        let request =
            proto::ExportVolumeRequest { volume: volume.to_owned(), host: host.to_owned(), read_only };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).export_volume(request).await
        });
        reply.await
    }

    /// Ends an export, and returns whether there was one. No write of the host lands afterwards.
    pub async fn unexport_volume(&self, volume: &str, host: &str) -> Result<bool, ClientError> {
        let request = proto::UnexportVolumeRequest { volume: volume.to_owned(), host: host.to_owned() };
        let reply = self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).unexport_volume(request).await
        });
        Ok(reply.await?.was_exported)
    }
}
