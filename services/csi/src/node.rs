//! The service `Node` of CSI: gives the pods of this host their volumes.
//!
//! A volume is *staged* once on a host, and *published* for each pod by a bind mount.
//! The calls read the state from the kernel, so they go on where an earlier process has ended.
//!
//! - `host`: the work of the calls
//! - `device`: loop devices, their locks, and the fence
//! - `nvme`: the steps of volumes that are NVMe devices
//! - `format`: ext4 and XFS
//! - `group`: the `fsGroup` of a pod

mod device;
mod format;
mod group;
mod host;
mod nvme;

pub use format::finish_growing;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use tonic::{Request, Response};

pub use host::Host;

use crate::calls::{Calls, Reply, blocking};
use crate::error::{Error, Result};
use crate::ids::{VolumeId, given};
use crate::proto::{self, CallCapability, Empty, Feature, NodeFeature, VolumeAtPath, node_server};
use crate::request::{Capability, Sizes};

pub struct Node {
    host: Arc<Host>,
    calls: Calls,
}

/// Returns a path as the table of mounts has it. Its last part is not looked at, because that mount may hang.
fn resolve(path: &str) -> PathBuf {
    let path = Path::new(path);
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    resolved().unwrap_or_else(|| path.to_owned())
}

/// Checks a path that the call mounts or unmounts.
fn mount_point(path: &str, field: &'static str) -> Result<PathBuf> {
    if !given(path, field)?.starts_with('/') {
        return Err(Error::Invalid(format!("{field} {path:?} is not absolute")));
    }
    Ok(resolve(path))
}

impl Node {
    pub fn new(host: Host) -> Self {
        Self { host: Arc::new(host), calls: Calls::default() }
    }

    async fn change(
        &self,
        call: &'static str,
        id: VolumeId,
        work: impl FnOnce(&Host, &VolumeId) -> Result<()> + Send + 'static,
    ) -> Reply<Empty> {
        let host = Arc::clone(&self.host);
        self.calls.run(call, id.to_string(), blocking(move || work(&host, &id).map(|()| Empty {}))).await
    }
}

#[tonic::async_trait]
impl node_server::Node for Node {
    async fn node_get_capabilities(&self, _: Request<Empty>) -> Reply<proto::NodeCapabilities> {
        let capabilities = [
            NodeFeature::Stage,
            NodeFeature::Stats,
            NodeFeature::Expand,
            NodeFeature::Condition,
            NodeFeature::MountGroup,
        ]
        .map(|feature| CallCapability { feature: Some(Feature { number: feature.into() }) });
        Ok(Response::new(proto::NodeCapabilities { capabilities: capabilities.into() }))
    }

    async fn node_get_info(&self, _: Request<Empty>) -> Reply<proto::NodeInfo> {
        Ok(Response::new(proto::NodeInfo { node_id: self.host.name.clone() }))
    }

    async fn node_stage_volume(&self, request: Request<proto::StageRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        let staging = mount_point(&request.staging_path, "the staging path")?;
        let capability = Capability::parse(request.capability.as_ref())?.in_context(&request.context)?;
        let id = VolumeId::of_request(&request.volume_id)?;
        self.change("NodeStageVolume", id, move |host, id| host.stage(id, &staging, &capability)).await
    }

    async fn node_unstage_volume(&self, request: Request<VolumeAtPath>) -> Reply<Empty> {
        let request = request.into_inner();
        let staging = mount_point(&request.path, "the staging path")?;
        let id = VolumeId::of_request(&request.volume_id)?;
        self.change("NodeUnstageVolume", id, move |host, id| host.unstage(id, &staging)).await
    }

    async fn node_publish_volume(&self, request: Request<proto::PublishRequest>) -> Reply<Empty> {
        let request = request.into_inner();
        let target = mount_point(&request.target_path, "the target path")?;
        let capability = Capability::parse(request.capability.as_ref())?.in_context(&request.context)?;
        let staging = mount_point(&request.staging_path, "the staging path")?;
        let id = VolumeId::of_request(&request.volume_id)?;
        let is_read_only = request.readonly || capability.is_read_only;
        let work =
            move |host: &Host, id: &VolumeId| host.publish(id, &staging, &target, &capability, is_read_only);
        self.change("NodePublishVolume", id, work).await
    }

    async fn node_unpublish_volume(&self, request: Request<VolumeAtPath>) -> Reply<Empty> {
        let request = request.into_inner();
        let target = mount_point(&request.path, "the target path")?;
        let id = VolumeId::of_request(&request.volume_id)?;
        self.change("NodeUnpublishVolume", id, move |_, _| host::unpublish(&target)).await
    }

    async fn node_get_volume_stats(&self, request: Request<VolumeAtPath>) -> Reply<proto::VolumeStats> {
        let (host, request) = (Arc::clone(&self.host), request.into_inner());
        let path = resolve(given(&request.path, "the path of the volume")?);
        let id = VolumeId::of_request(&request.volume_id)?;
        // The call waits while the node is away. It must neither pile up nor delay the other calls.
        let object = path.display().to_string();
        self.calls.run_quietly("NodeGetVolumeStats", object, blocking(move || host.stats(&id, &path))).await
    }

    async fn node_expand_volume(
        &self,
        request: Request<proto::NodeExpandRequest>,
    ) -> Reply<proto::NodeExpandReply> {
        let (host, request) = (Arc::clone(&self.host), request.into_inner());
        let path = resolve(given(&request.path, "the path of the volume")?);
        let (id, sizes) = (VolumeId::of_request(&request.volume_id)?, Sizes::parse(request.capacity_range)?);
        let object = id.to_string();
        let work = blocking(move || {
            let size_bytes = host.expand(&id, &path, sizes.required_bytes)?;
            Ok(proto::NodeExpandReply { capacity_bytes: size_bytes.cast_signed() })
        });
        self.calls.run("NodeExpandVolume", object, work).await
    }
}
