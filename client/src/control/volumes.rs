//! Calls about volumes, policies and snapshots.

use xsan_protocol::{calls, proto};

use super::ControlClient;
use crate::error::ClientError;

impl ControlClient {
    pub async fn list_volumes(&self) -> Result<Vec<proto::VolumeStatus>, ClientError> {
        self.list_volumes_with_prefix("").await
    }

    /// Lists the volumes whose name begins with `prefix`. The number of other volumes does not slow it.
    pub async fn list_volumes_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<proto::VolumeStatus>, ClientError> {
        let request = proto::ListVolumesRequest { prefix: prefix.to_owned() };
        let mut volumes = self.call::<calls::ListVolumes>(request).await?.volumes;
        // A node of the first release answers with all volumes.
        volumes.retain(|status| status.volume.as_ref().is_none_or(|volume| volume.name.starts_with(prefix)));
        Ok(volumes)
    }

    /// Tells libvirt on the host of the asked node of a libvirt pool. An empty `directory`: libvirt forgets the pool.
    pub async fn define_pool(&self, pool: &str, directory: &str) -> Result<(), ClientError> {
        self.ensure_pool(pool, directory).await.map(drop)
    }

    /// Deletes a volume. Its scheduled snapshots stay for their period.
    pub async fn delete_volume(&self, name: &str) -> Result<(), ClientError> {
        self.delete_volume_with(name, false).await.map(drop)
    }

    /// Deletes a volume with its scheduled snapshots.
    pub async fn delete_volume_now(&self, name: &str) -> Result<(), ClientError> {
        self.delete_volume_with(name, true).await.map(drop)
    }

    /// Like `delete_volume`. Returns the names of the snapshots that were deleted with it.
    pub async fn delete_volume_and_list(&self, name: &str) -> Result<Vec<String>, ClientError> {
        Ok(self.delete_volume_with(name, false).await?.snapshots)
    }

    /// Like `get_mirror_guest`, with the volumes that the definition names.
    pub async fn describe_mirror_guest(
        &self,
        request: proto::GetMirrorGuestRequest,
    ) -> Result<proto::GetMirrorGuestReply, ClientError> {
        self.call::<calls::GetMirrorGuest>(request).await
    }

    /// Takes snapshots of several volumes at one point in time. Each name is VOLUME@SNAPSHOT.
    pub async fn create_snapshots(
        &self,
        names: &[String],
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        self.create_snapshots_of_copies(names, 0).await
    }

    /// Gives a volume the content and size of one of its snapshots. No client may have the volume open.
    ///
    /// An overlay in a pool is refused, unless its backing files have their content of that moment.
    pub async fn roll_back_volume(&self, snapshot: &str) -> Result<proto::Volume, ClientError> {
        self.roll_back_file(snapshot, false).await
    }

    /// Creates a volume with the content of a snapshot. An overlay in a pool is refused.
    pub async fn clone_snapshot(&self, snapshot: &str, name: &str) -> Result<proto::Volume, ClientError> {
        self.clone_file(snapshot, name, false).await
    }

    /// Lists the snapshots of one volume, or of all volumes.
    pub async fn list_snapshots(
        &self,
        volume: Option<&str>,
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        let volume = volume.unwrap_or_default().to_owned();
        self.find_snapshots(proto::ListSnapshotsRequest { volume, ..Default::default() }).await
    }

    /// Lists all pages of the snapshots that a request selects. A cluster before release 0.5.0 may return further ones.
    pub async fn find_snapshots(
        &self,
        request: proto::ListSnapshotsRequest,
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        const PAGE_SIZE: u32 = 8192;
        let (mut request, mut all) =
            (proto::ListSnapshotsRequest { page_size: PAGE_SIZE, ..request }, Vec::new());
        let mut seen = std::collections::HashSet::new();
        loop {
            let reply = self.call::<calls::ListSnapshots>(request.clone()).await?;
            // A node of an earlier release answers a later page with the whole list.
            let id = |status: &proto::SnapshotStatus| status.snapshot.as_ref().map(|snapshot| snapshot.id);
            all.extend(reply.snapshots.into_iter().filter(|status| seen.insert(id(status))));
            if reply.next_page <= request.page {
                return Ok(all);
            }
            request.page = reply.next_page;
        }
    }
}
