//! Calls about volumes, policies and snapshots.

use xsan_protocol::proto;

use super::{ControlClient, Effect, cluster};
use crate::error::ClientError;

impl ControlClient {
    pub async fn create_volume(
        &self,
        request: proto::CreateVolumeRequest,
    ) -> Result<proto::Volume, ClientError> {
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).create_volume(request).await
        })
        .await
    }

    pub async fn list_volumes(&self) -> Result<Vec<proto::VolumeStatus>, ClientError> {
        self.list_volumes_with_prefix("").await
    }

    /// Lists the volumes whose name begins with `prefix`. The number of other volumes does not slow it.
    pub async fn list_volumes_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<proto::VolumeStatus>, ClientError> {
        let request = proto::ListVolumesRequest { prefix: prefix.to_owned() };
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_volumes(request).await
        });
        let mut volumes = reply.await?.volumes;
        // A node of the first release answers with all volumes.
        volumes.retain(|status| status.volume.as_ref().is_none_or(|volume| volume.name.starts_with(prefix)));
        Ok(volumes)
    }

    pub async fn get_volume(&self, name: &str) -> Result<proto::VolumeStatus, ClientError> {
        let request = proto::GetVolumeRequest { name: name.to_owned() };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).get_volume(request).await
        })
        .await
    }

    pub async fn resize_volume(
        &self,
        request: proto::ResizeVolumeRequest,
    ) -> Result<proto::Volume, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).resize_volume(request).await
        })
        .await
    }

    pub async fn delete_volume(&self, name: &str) -> Result<(), ClientError> {
        self.delete_volume_and_list(name).await.map(drop)
    }

    /// Like `delete_volume`. Returns the names of the scheduled snapshots that were deleted with it.
    pub async fn delete_volume_and_list(&self, name: &str) -> Result<Vec<String>, ClientError> {
        let request = proto::DeleteVolumeRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_volume(request).await
        });
        Ok(reply.await?.snapshots)
    }

    /// Renames a volume. No client may have it open.
    pub async fn rename_volume(&self, name: &str, new_name: &str) -> Result<proto::Volume, ClientError> {
        let request = proto::RenameVolumeRequest { name: name.to_owned(), new_name: new_name.to_owned() };
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).rename_volume(request).await
        })
        .await
    }

    /// Changes the limits of a volume's I/O.
    pub async fn limit_volume(
        &self,
        name: &str,
        change: proto::LimitsChange,
    ) -> Result<proto::Volume, ClientError> {
        let request = proto::LimitVolumeRequest { name: name.to_owned(), change: Some(change) };
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).limit_volume(request).await
        })
        .await
    }

    pub async fn list_policies(&self) -> Result<Vec<proto::PolicyStatus>, ClientError> {
        let request = proto::ListPoliciesRequest {};
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_policies(request).await
        });
        Ok(reply.await?.policies)
    }

    pub async fn create_policy(&self, change: proto::PolicyChange) -> Result<proto::Policy, ClientError> {
        self.call(Effect::Once, change, |channel, change| async move {
            cluster(channel).create_policy(change).await
        })
        .await
    }

    /// Changes a policy, and the volumes that follow it.
    pub async fn change_policy(&self, change: proto::PolicyChange) -> Result<proto::Policy, ClientError> {
        self.call(Effect::Repeatable, change, |channel, change| async move {
            cluster(channel).change_policy(change).await
        })
        .await
    }

    /// Like `change_policy`, but the new schedule may delete these snapshots, which `plan_policy_change` has listed.
    pub async fn apply_policy_change(
        &self,
        change: proto::PolicyChange,
        delete_snapshots: Vec<u32>,
    ) -> Result<proto::PolicyPlan, ClientError> {
        let request = proto::ApplyPolicyChangeRequest { change: Some(change), delete_snapshots };
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).apply_policy_change(request).await
        })
        .await
    }

    /// Returns the effects that `change_policy` would have.
    pub async fn plan_policy_change(
        &self,
        change: proto::PolicyChange,
    ) -> Result<proto::PolicyPlan, ClientError> {
        self.call(Effect::Read, change, |channel, change| async move {
            cluster(channel).plan_policy_change(change).await
        })
        .await
    }

    pub async fn delete_policy(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeletePolicyRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_policy(request).await
        });
        reply.await.map(|proto::DeletePolicyReply {}| ())
    }

    /// Gives a volume another policy. If that needs other devices, its data begins to move there.
    pub async fn set_volume_policy(
        &self,
        request: proto::SetVolumePolicyRequest,
    ) -> Result<proto::SetVolumePolicyReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).set_volume_policy(request).await
        })
        .await
    }

    /// Decides which clients may open a volume. `access` is a number of `proto::Access`.
    pub async fn set_volume_access(&self, name: &str, access: i32) -> Result<proto::Volume, ClientError> {
        let request = proto::SetVolumeAccessRequest { name: name.to_owned(), access };
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).set_volume_access(request).await
        })
        .await
    }

    /// Ends the right of all other owners to use an exclusive volume.
    /// After that, only `owner` may open it next, or any client if `owner` is empty.
    ///
    /// Other volumes and snapshots are closed at nodes that are down. It fails if live clients remain.
    pub async fn take_over_volume(&self, name: &str, owner: &str) -> Result<proto::Volume, ClientError> {
        let request = proto::TakeOverVolumeRequest { name: name.to_owned(), owner: owner.to_owned() };
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).take_over_volume(request).await
        })
        .await
    }

    /// Takes snapshots of several volumes at one point in time. Each name is VOLUME@SNAPSHOT.
    pub async fn create_snapshots(
        &self,
        names: &[String],
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        self.create_snapshots_of_copies(names, 0).await
    }

    /// Like `create_snapshots`, for volumes with the content of the snapshot that has this `content_id`.
    pub async fn create_snapshots_of_copies(
        &self,
        names: &[String],
        content_id: u64,
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        let request = proto::CreateSnapshotsRequest { names: names.to_vec(), content_id };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).create_snapshots(request).await
        });
        Ok(reply.await?.snapshots)
    }

    /// Lists the snapshots of one volume, or of all volumes.
    pub async fn list_snapshots(
        &self,
        volume: Option<&str>,
    ) -> Result<Vec<proto::SnapshotStatus>, ClientError> {
        let request = proto::ListSnapshotsRequest { volume: volume.unwrap_or_default().to_owned() };
        let reply = self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_snapshots(request).await
        });
        Ok(reply.await?.snapshots)
    }

    pub async fn delete_snapshot(&self, name: &str) -> Result<(), ClientError> {
        let request = proto::DeleteSnapshotRequest { name: name.to_owned() };
        let reply = self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).delete_snapshot(request).await
        });
        reply.await.map(|proto::DeleteSnapshotReply {}| ())
    }

    /// Gives a volume the content and size of one of its snapshots. No client may have the volume open.
    pub async fn roll_back_volume(&self, snapshot: &str) -> Result<proto::Volume, ClientError> {
        let request = proto::RollBackVolumeRequest { snapshot: snapshot.to_owned() };
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).roll_back_volume(request).await
        })
        .await
    }

    /// Creates a volume with the content of a snapshot.
    pub async fn clone_snapshot(&self, snapshot: &str, name: &str) -> Result<proto::Volume, ClientError> {
        let request = proto::CloneSnapshotRequest { snapshot: snapshot.to_owned(), name: name.to_owned() };
        self.call(Effect::Once, request, |channel, request| async move {
            cluster(channel).clone_snapshot(request).await
        })
        .await
    }

    /// Detaches a clone from its snapshot, which can then be deleted.
    pub async fn flatten_volume(&self, name: &str) -> Result<proto::Volume, ClientError> {
        let request = proto::FlattenVolumeRequest { name: name.to_owned() };
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).flatten_volume(request).await
        })
        .await
    }

    pub async fn locate_block(
        &self,
        volume: &str,
        block_index: u64,
    ) -> Result<proto::LocateBlockReply, ClientError> {
        let request = proto::LocateBlockRequest { volume: volume.to_owned(), block_index };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).locate_block(request).await
        })
        .await
    }

    /// Lets a volume, bucket or file system go on without the blocks that it has lost. Needs feature level 6.
    pub async fn accept_loss(
        &self,
        request: proto::AcceptLossRequest,
    ) -> Result<proto::AcceptLossReply, ClientError> {
        self.call(Effect::Repeatable, request, |channel, request| async move {
            cluster(channel).accept_loss(request).await
        })
        .await
    }

    /// Returns the ranges of a volume or snapshot that cannot be read now, from `offset` on.
    pub async fn list_missing(
        &self,
        name: &str,
        offset: u64,
    ) -> Result<proto::ListMissingReply, ClientError> {
        let request = proto::ListMissingRequest { name: name.to_owned(), offset };
        self.call(Effect::Read, request, |channel, request| async move {
            cluster(channel).list_missing(request).await
        })
        .await
    }
}
