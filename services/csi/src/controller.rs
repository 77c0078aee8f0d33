//! The service `Controller` of CSI: creates, changes and deletes volumes and snapshots in the cluster.
//!
//! Each call can be repeated after a crash at any step, because the names in the cluster follow from the request.
//! No call attaches a volume: the lock that `crate::node` takes decides which host has it.
//!
//! - `blocks`: volumes, and their clones
//! - `files`: file systems, and directories of them
//! - `snapshots`: the snapshots of both
//! - `metadata`: the changed blocks of snapshots

mod blocks;
mod files;
mod metadata;
mod snapshots;

use std::sync::Arc;

use tokio::sync::Mutex;
use tonic::{Request, Response};
use xsan_client::ControlClient;
use xsan_protocol::error::Code;
use xsan_protocol::proto as cluster;

use crate::calls::{Calls, Reply};
use crate::error::{Error, Result, if_found};
use crate::ids::{SnapshotId, VolumeId, given, short_name, split_directory};
use crate::proto::content_source::Kind;
use crate::proto::{self, CallCapability, ControllerFeature, Empty, Feature, controller_server};
use crate::request::{
    Capability, Form, Sizes, check_parameters, policy_in, take_file_system, take_transport,
};

/// The parent of the libvirt pool stores nothing, and its size limits nothing.
const PARENT_BYTES: u64 = 1 << 20;

#[derive(Clone)]
pub struct Controller {
    client: ControlClient,
    pool: String,
    calls: Calls,
    /// Held while a call changes snapshots or clones of block volumes, or renames their origin.
    lineages: Arc<Mutex<()>>,
}

/// A volume that a request asks for.
struct Wanted {
    sizes: Sizes,
    bytes_min: u64,
    policy: Option<String>,
    has_several_writers: bool,
}

impl Wanted {
    /// Refuses a volume of an earlier request that has the same name.
    fn check(&self, id: &str, size_bytes: u64, policy: &str) -> Result<()> {
        let difference = if !self.sizes.accepts(size_bytes) {
            format!("a size of {size_bytes} bytes")
        } else if self.policy.as_ref().is_some_and(|wanted| wanted != policy) {
            format!("policy {policy}")
        } else {
            return Ok(());
        };
        Err(Error::Differs { object: id.to_owned(), difference })
    }
}

impl Controller {
    pub fn new(client: ControlClient, pool: String) -> Self {
        Self { client, pool, calls: Calls::default(), lineages: Arc::default() }
    }

    /// Creates the libvirt pool, unless it exists. Drivers on other hosts may do the same meanwhile.
    pub async fn prepare_pool(&self) -> Result<()> {
        let name = format!("{}-pool", self.pool);
        // No file has the name `.`, so the reply is short.
        let found = self.client.list_pool(&self.pool, ".").await?;
        match found.parents.first() {
            // An operator has made the pool, or has given it a limit.
            Some(parent) if parent.size_bytes != PARENT_BYTES || found.overcommit_percent.is_some() => {
                return Ok(());
            }
            Some(_) => {}
            None => {
                let parent = cluster::CreateVolumeRequest {
                    name: name.clone(),
                    size_bytes: PARENT_BYTES,
                    ..Default::default()
                };
                if let Err(error) = self.client.create_volume(parent).await
                    && error.code() != Code::VolumeExists
                {
                    return Err(error.into());
                }
                self.client.serve_pool(&name, &self.pool).await?;
            }
        }
        Ok(self.client.set_overcommit(&self.pool, 0).await?)
    }

    /// The cluster would create a volume with any name as its policy, and give it the default values.
    async fn check_policy(&self, name: &str) -> Result<()> {
        let mut policies = self.client.list_policies().await?.into_iter().filter_map(|status| status.policy);
        if policies.any(|policy| policy.name == name) {
            return Ok(());
        }
        Err(Error::Invalid(format!("policy {name} does not exist; xsan-cli policy list shows the policies")))
    }

    async fn exists(&self, id: &VolumeId) -> Result<bool> {
        Ok(match id {
            VolumeId::Block(name) => if_found(self.client.get_volume(name).await)?.is_some(),
            VolumeId::Files(name) => self.has_files(name).await?,
        })
    }

    async fn create(self, id: VolumeId, other: VolumeId, request: proto::CreateVolumeRequest) -> Result<u64> {
        let capabilities = Capability::parse_all(&request.capabilities)?;
        capabilities.iter().try_for_each(|capability| capability.check_fits(&id))?;
        // Kubernetes would attach such a volume to several hosts, and kubelet would name only the first mode.
        let mode = |one: &Capability| (one.is_shared, one.is_read_only);
        if matches!(id, VolumeId::Block(_))
            && capabilities.windows(2).any(|pair| mode(&pair[0]) != mode(&pair[1]))
        {
            return Err(Error::Invalid(format!("{id} can have only one access mode; name one in its claim")));
        }
        let wanted = Wanted {
            sizes: Sizes::parse(request.capacity_range)?,
            bytes_min: capabilities.iter().map(Capability::bytes_min).fold(0, u64::max),
            policy: policy_in(&request.mutable_parameters)?.or(policy_in(&request.parameters)?),
            has_several_writers: capabilities.iter().any(|one| one.is_shared && !one.is_read_only),
        };
        if let Some(policy) = &wanted.policy {
            self.check_policy(policy).await?;
        }
        if self.exists(&other).await? {
            return Err(Error::Differs { object: other.to_string(), difference: "another type".into() });
        }
        let unknown = |kind: &str, id: &str| Error::NotFound(format!("{kind} {id}"));
        match (&id, request.source.and_then(|source| source.kind)) {
            (VolumeId::Files(name), None) => self.create_files(name, &wanted).await,
            (VolumeId::Files(_), Some(_)) => Err(files::no_clone()),
            (VolumeId::Block(name), None) => self.create_block(name, &wanted).await,
            (VolumeId::Block(name), Some(Kind::Snapshot(source))) => {
                let snapshot =
                    SnapshotId::parse(&source.id).ok_or_else(|| unknown("snapshot", &source.id))?;
                self.restore(name, &wanted, &snapshot).await
            }
            (VolumeId::Block(name), Some(Kind::Volume(source))) => match VolumeId::of_request(&source.id)? {
                VolumeId::Block(origin) => self.clone_block(name, &wanted, &origin).await,
                VolumeId::Files(_) => Err(files::no_clone()),
            },
        }
    }
}

/// Parses the id of a volume that the request changes.
fn changeable(id: &str) -> Result<VolumeId> {
    let id = VolumeId::of_request(id)?;
    if id.is_snapshot() {
        Err(Error::Invalid(format!("{id} is a snapshot, and never changes")))
    } else {
        Ok(id)
    }
}

#[tonic::async_trait]
impl controller_server::Controller for Controller {
    async fn controller_get_capabilities(&self, _: Request<Empty>) -> Reply<proto::ControllerCapabilities> {
        use ControllerFeature::{Clone, Expand, ListSnapshots, Modify, Snapshots, Volumes};
        let capabilities = [Volumes, Snapshots, ListSnapshots, Clone, Expand, Modify]
            .map(|feature| CallCapability { feature: Some(Feature { number: feature.into() }) });
        Ok(Response::new(proto::ControllerCapabilities { capabilities: capabilities.into() }))
    }

    async fn create_volume(
        &self,
        request: Request<proto::CreateVolumeRequest>,
    ) -> Reply<proto::CreateVolumeReply> {
        let (this, mut request) = (self.clone(), request.into_inner());
        let name = short_name(given(&request.name, "the name of the volume")?);
        let block = VolumeId::Block(format!("{}/{name}", self.pool));
        let files = VolumeId::Files(format!("{}.{name}", self.pool));
        let is_files =
            Capability::parse_all(&request.capabilities)?.iter().any(|one| one.form == Form::Files);
        let (id, other) = match take_file_system(&mut request.parameters)? {
            Some(store) => {
                (VolumeId::Files(format!("{store}:/{name}")), if is_files { files } else { block })
            }
            None if is_files => (files, block),
            None => (block, files),
        };
        let context = take_transport(&mut request.parameters)?;
        let work = self.calls.run("CreateVolume", id.to_string(), async move {
            let (volume_id, source) = (id.to_string(), request.source.clone());
            let capacity_bytes = this.create(id, other, request).await?.cast_signed();
            Ok(proto::CreateVolumeReply {
                volume: Some(proto::Volume { capacity_bytes, volume_id, context, source }),
            })
        });
        work.await
    }

    async fn delete_volume(&self, request: Request<proto::DeleteVolumeRequest>) -> Reply<Empty> {
        let (this, id) = (self.clone(), request.into_inner().volume_id);
        let work = self.calls.run("DeleteVolume", id.clone(), async move {
            match changeable(&id) {
                Ok(VolumeId::Block(name)) => this.delete_block(&name).await?,
                Ok(VolumeId::Files(name)) => this.delete_files(&name).await?,
                Err(Error::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
            Ok(Empty {})
        });
        work.await
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<proto::ValidateRequest>,
    ) -> Reply<proto::ValidateReply> {
        let proto::ValidateRequest { volume_id, capabilities } = request.into_inner();
        let parsed = match Capability::parse_all(&capabilities) {
            Err(missing @ Error::Missing(_)) => return Err(missing.into()),
            parsed => parsed,
        };
        let id = VolumeId::of_request(&volume_id)?;
        let exists = match SnapshotId::parse(&volume_id) {
            Some(snapshot) => self.find_snapshot(&snapshot).await?.is_some(),
            None => self.exists(&id).await?,
        };
        if !exists {
            return Err(Error::NotFound(format!("volume {id}")).into());
        }
        Ok(Response::new(match parsed.and_then(|all| all.iter().try_for_each(|one| one.check_fits(&id))) {
            Ok(()) => proto::ValidateReply {
                confirmed: Some(proto::Confirmed { capabilities }),
                message: String::new(),
            },
            Err(error) => proto::ValidateReply { confirmed: None, message: error.to_string() },
        }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<proto::ExpandRequest>,
    ) -> Reply<proto::ExpandReply> {
        let (this, request) = (self.clone(), request.into_inner());
        let sizes = Sizes::parse(Some(request.capacity_range.ok_or(Error::Missing("the new size"))?))?;
        let id = changeable(&request.volume_id)?;
        let work = self.calls.run("ControllerExpandVolume", id.to_string(), async move {
            let (size_bytes, node_expansion_required) = match &id {
                VolumeId::Block(name) => (this.expand_block(name, sizes).await?, true),
                VolumeId::Files(name) => (this.expand_files(name, sizes).await?, false),
            };
            Ok(proto::ExpandReply { capacity_bytes: size_bytes.cast_signed(), node_expansion_required })
        });
        work.await
    }

    async fn controller_modify_volume(&self, request: Request<proto::ModifyRequest>) -> Reply<Empty> {
        let (this, request) = (self.clone(), request.into_inner());
        let id = changeable(&request.volume_id)?;
        let policy = policy_in(&request.mutable_parameters)?.ok_or(Error::Missing("the parameter policy"))?;
        let work = self.calls.run("ControllerModifyVolume", id.to_string(), async move {
            match &id {
                VolumeId::Block(name) => this.set_block_policy(name, &policy).await?,
                VolumeId::Files(name) => this.set_files_policy(name, &policy).await?,
            }
            Ok(Empty {})
        });
        work.await
    }

    async fn create_snapshot(
        &self,
        request: Request<proto::CreateSnapshotRequest>,
    ) -> Reply<proto::SnapshotEntry> {
        let (this, request) = (self.clone(), request.into_inner());
        let name = short_name(given(&request.name, "the name of the snapshot")?);
        let id = SnapshotId { volume: changeable(&request.source_volume_id)?, name };
        if let (store, Some(_)) = split_directory(id.volume.name()) {
            return Err(files::only_whole("snapshots", store).into());
        }
        check_parameters(&request.parameters, &[])?;
        self.calls.run("CreateSnapshot", id.to_string(), async move { this.take_snapshot(&id).await }).await
    }

    async fn delete_snapshot(&self, request: Request<proto::DeleteSnapshotRequest>) -> Reply<Empty> {
        let (this, id) = (self.clone(), request.into_inner().snapshot_id);
        let work = self.calls.run("DeleteSnapshot", id.clone(), async move {
            if let Some(id) = SnapshotId::parse(given(&id, "the id of the snapshot")?) {
                this.remove_snapshot(&id).await?;
            }
            Ok(Empty {})
        });
        work.await
    }

    async fn list_snapshots(
        &self,
        request: Request<proto::ListSnapshotsRequest>,
    ) -> Reply<proto::ListSnapshotsReply> {
        self.page_of_snapshots(request.into_inner()).await.map(Response::new)
    }
}
