//! The table of all calls of the API: the feature level that each one needs, and its handler.

use tonic::{Request, Response, Status};
use xsan_control_core::state::command::{Command, LimitVolume, RenameVolume};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;
use xsan_protocol::proto::cluster_server::Cluster;
use xsan_rpc::Admission;

use super::admitted::Call;
use super::client_addresses::for_caller;
use super::error::ApiError;
use super::{
    access, backup, backup_schedules, buckets, cluster, devices, file_snapshots, guests, joins, locks,
    losses, mirrors, network, nodes, nvme, peers, policy, pools, quotas, scrub, security, snapshot, stores,
    tasks, upgrade, users, vhost, volumes,
};
use crate::observe::survey::Survey;
use crate::observe::{Context, fan_out, history, status};

/// Implements the service. The text behind a level names the feature, for the message that refuses it.
macro_rules! calls {
    ($(
        $call:ident($request:ident) -> $reply:ident $(, needs $level:ident $what:expr)?
            => |$node:ident, $message:pat_param $(, $admission:ident)?| $handler:expr;
    )+) => {
        #[tonic::async_trait]
        impl Cluster for Context {$(
            async fn $call(&self, request: Request<proto::$request>) -> Result<Response<proto::$reply>, Status> {
                $(upgrade::check_level(&self.handle.state(), FeatureLevel::$level, $what)?;)?
                let (context, admission, message) = (self.clone(), Admission::of(&request)?, request.into_inner());
                self.answer(async move {
                    let call = Call::begin(&context, &admission, &message).await?;
                    let ($node, $message) = (&context, message);
                    $(let $admission = &admission;)?
                    let mut result: Result<proto::$reply, ApiError> = async move { $handler }.await;
                    call.end(result.as_mut().map(|reply| reply as _));
                    result
                })
                .await
            }
        )+}
    };
}

calls! {
    cluster_status(ClusterStatusRequest) -> ClusterStatusReply
        => |node, _, by| Ok(for_caller(node, by, status::of_cluster(node).await));
    get_map(GetMapRequest) -> ClusterMap
        => |node, r, by| Ok(for_caller(node, by, cluster::map(&node.handle.state(), r)));
    get_node(GetNodeRequest) -> NodeStatus
        => |node, r, by| Ok(for_caller(node, by, nodes::get(node, r).await?));
    create_volume(CreateVolumeRequest) -> Volume
        => |node, r| volumes::create(node, r).await;
    list_volumes(ListVolumesRequest) -> ListVolumesReply
        => |node, r| volumes::list(node, &r.prefix).await;
    get_volume(GetVolumeRequest) -> VolumeStatus
        => |node, r| volumes::get(node, r.name).await;
    resize_volume(ResizeVolumeRequest) -> Volume
        => |node, r| volumes::resize(node, r, None).await;
    delete_volume(DeleteVolumeRequest) -> DeleteVolumeReply
        => |node, r| volumes::delete(node, r.name).await;
    rename_volume(RenameVolumeRequest) -> Volume, needs POLICIES "volumes can be renamed"
        => |node, r| {
            let volume = node.volume_id(&r.name).await?;
            volumes::check_not_locked(node, volume).await?;
            let rename = RenameVolume { volume: volume.0, name: r.new_name };
            node.propose_volume(Command::RenameVolume(rename)).await
        };
    limit_volume(LimitVolumeRequest) -> Volume, needs POLICIES "volumes can be limited"
        => |node, r| {
            let volume = node.volume_id(&r.name).await?;
            let change = Some(r.change.unwrap_or_default());
            node.propose_volume(Command::LimitVolume(LimitVolume { volume: volume.0, change })).await
        };
    list_policies(ListPoliciesRequest) -> ListPoliciesReply, needs POLICIES "volumes can have policies"
        => |node, r| policy::list(node, r).await;
    create_policy(PolicyChange) -> Policy, needs POLICIES "volumes can have policies"
        => |node, r| policy::create(node, r).await;
    change_policy(PolicyChange) -> Policy, needs POLICIES "volumes can have policies"
        => |node, r| Ok(policy::change(node, r, Vec::new()).await?.after.unwrap_or_default());
    apply_policy_change(ApplyPolicyChangeRequest) -> PolicyPlan, needs POLICIES "volumes can have policies"
        => |node, r| policy::change(node, r.change.unwrap_or_default(), r.delete_snapshots).await;
    plan_policy_change(PolicyChange) -> PolicyPlan, needs POLICIES "volumes can have policies"
        => |node, r| policy::plan_change(node, r).await;
    delete_policy(DeletePolicyRequest) -> DeletePolicyReply, needs POLICIES "volumes can have policies"
        => |node, r| policy::delete(node, r).await;
    set_volume_policy(SetVolumePolicyRequest) -> SetVolumePolicyReply, needs POLICIES "volumes can have policies"
        => |node, r| policy::set(node, r).await;
    set_volume_access(SetVolumeAccessRequest) -> Volume, needs POLICIES access::WHAT
        => |node, r| access::set(node, r).await;
    take_over_volume(TakeOverVolumeRequest) -> Volume, needs POLICIES access::WHAT
        => |node, r| access::take_over(node, r).await;
    create_snapshots(CreateSnapshotsRequest) -> ListSnapshotsReply, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::create(node, r, None).await;
    list_snapshots(ListSnapshotsRequest) -> ListSnapshotsReply, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::list(node, &r.volume).await;
    flush_snapshot(FlushSnapshotRequest) -> FlushSnapshotReply, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::flush_again(node, r).await;
    delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotReply, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::delete(node, &r.name).await;
    roll_back_volume(RollBackVolumeRequest) -> Volume, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::roll_back(node, &r.snapshot, None).await;
    clone_snapshot(CloneSnapshotRequest) -> Volume, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::clone(node, r).await;
    flatten_volume(FlattenVolumeRequest) -> Volume, needs POLICIES "volumes can have snapshots"
        => |node, r| snapshot::flatten(node, &r.name).await;
    serve_pool(ServePoolRequest) -> Volume, needs POLICIES "libvirt pools can be created"
        => |node, r| pools::serve(node, r).await;
    list_pool(ListPoolRequest) -> ListPoolReply
        => |node, r| pools::list(node, r).await;
    define_pool(DefinePoolRequest) -> DefinePoolReply
        => |node, r| pools::define(node, r).await;
    set_overcommit(SetOvercommitRequest) -> SetOvercommitReply, needs POOL_FILES "libvirt pools can be overcommitted"
        => |node, r| pools::set_overcommit(node, r).await;
    set_file_owner(SetFileOwnerRequest) -> SetFileOwnerReply, needs POOL_FILES "files have the same owner on all hosts"
        => |node, r| pools::set_owner(node, r).await;
    resize_file(ResizeFileRequest) -> Volume, needs POOL_FILES "files are resized with this call"
        => |node, r| pools::resize_file(node, r).await;
    use_file(UseFileRequest) -> UseFileReply, needs HOLDS "guests hold their files"
        => |node, r| pools::use_file(node, r).await;
    list_guests(ListGuestsRequest) -> ListGuestsReply
        => |node, _| Ok(fan_out::guests(node, std::time::Duration::MAX).await);
    attach_disk(AttachDiskRequest) -> GuestDisk
        => |node, r| guests::attach(node, r).await;
    detach_disk(DetachDiskRequest) -> DetachDiskReply
        => |node, r| guests::detach(node, r).await;
    snapshot_guest(SnapshotGuestRequest) -> SnapshotGuestReply, needs POLICIES "volumes can have snapshots"
        => |node, r| guests::take_snapshots(node, r).await;
    lock_file(LockFileRequest) -> LockFileReply, needs POLICIES "files of libvirt pools can be locked"
        => |node, r| locks::lock(node, r).await;
    set_pool_server(SetPoolServerRequest) -> SetPoolServerReply, needs POLICIES "files of libvirt pools can be locked"
        => |node, r| locks::set_server(node, r).await;
    open_vhost(OpenVhostRequest) -> OpenVhostReply, needs POLICIES "virtual machines can use sockets"
        => |node, r| vhost::open(node, r.volume).await;
    close_vhost(CloseVhostRequest) -> CloseVhostReply, needs POLICIES "virtual machines can use sockets"
        => |node, r| vhost::close(node, r.volume).await;
    list_tasks(ListTasksRequest) -> ListTasksReply, needs TASKS tasks::WHAT
        => |node, _| tasks::list(node).await;
    cancel_task(CancelTaskRequest) -> EndTaskReply, needs TASKS tasks::WHAT
        => |node, r| tasks::cancel(node, r).await;
    begin_task(BeginTaskRequest) -> Task, needs TASKS tasks::WHAT
        => |node, r| tasks::begin(node, r).await;
    report_task(ReportTaskRequest) -> ReportTaskReply, needs TASKS tasks::WHAT
        => |node, r| tasks::report(node, r).await;
    change_in_task(ChangeInTaskRequest) -> ListSnapshotsReply, needs TASKS tasks::WHAT
        => |node, r| tasks::change(node, r).await;
    end_task(EndTaskRequest) -> EndTaskReply, needs TASKS tasks::WHAT
        => |node, r| tasks::end(node, r).await;
    create_bucket(CreateBucketRequest) -> BucketStatus, needs BUCKETS buckets::WHAT
        => |node, r| buckets::create(node, r).await;
    list_buckets(ListBucketsRequest) -> ListBucketsReply, needs BUCKETS buckets::WHAT
        => |node, r| buckets::list(node, &r.name).await;
    list_object_stores(ListObjectStoresRequest) -> ListObjectStoresReply, needs OBJECT_STORES stores::WHAT
        => |node, _| Ok(stores::list(node).await);
    measure_store(MeasureStoreRequest) -> Footprint, needs OBJECT_STORES stores::WHAT
        => |node, r, by| stores::measure(node, &by.caller, r).await;
    set_store_policy(SetStorePolicyRequest) -> SetStorePolicyReply, needs OBJECT_STORES stores::WHAT
        => |node, r| stores::set_policy(node, r).await;
    create_file_system(CreateFileSystemRequest) -> ObjectStoreStatus, needs OBJECT_STORES stores::WHAT
        => |node, r, by| {
            let (root_uid, root_gid) = (by.caller.rights.uid, by.caller.rights.gid);
            stores::create_file_system(node, proto::CreateFileSystemRequest { root_uid, root_gid, ..r }).await
        };
    delete_file_system(DeleteFileSystemRequest) -> DeleteFileSystemReply, needs OBJECT_STORES stores::WHAT
        => |node, r| stores::delete_file_system(node, r).await;
    create_file_snapshot(FileSnapshotName) -> FileSnapshot, needs OBJECT_STORES stores::WHAT
        => |node, r, by| {
            quotas::admit_file_snapshot(node, &by.caller, &r.name)?;
            file_snapshots::create(node, r.name).await
        };
    list_file_snapshots(ListFileSnapshotsRequest) -> ListFileSnapshotsReply, needs OBJECT_STORES stores::WHAT
        => |node, r| file_snapshots::list(node, r).await;
    delete_file_snapshot(FileSnapshotName) -> DeleteSnapshotReply, needs OBJECT_STORES stores::WHAT
        => |node, r| file_snapshots::delete(node, &r.name, r.force).await;
    roll_back_file_system(FileSnapshotName) -> ObjectStoreStatus, needs OBJECT_STORES stores::WHAT
        => |node, r| file_snapshots::roll_back(node, &r.name, r.force).await;
    list_gateways(ListGatewaysRequest) -> ListGatewaysReply, needs BUCKETS buckets::WHAT
        => |node, _, by| Ok(for_caller(node, by, buckets::list_gateways(node).await?));
    create_key(CreateKeyRequest) -> AccessKey, needs BUCKETS buckets::WHAT
        => |node, r, by| buckets::create_key(node, &by.caller, r).await;
    list_keys(ListKeysRequest) -> ListKeysReply, needs BUCKETS buckets::WHAT
        => |node, _| buckets::list_keys(node).await;
    delete_key(DeleteKeyRequest) -> DeleteKeyReply, needs BUCKETS buckets::WHAT
        => |node, r| buckets::delete_key(node, r.name).await;
    set_webhook(Webhook) -> ListWebhooksReply, needs BUCKET_RULES buckets::WEBHOOKS
        => |node, r| buckets::set_webhook(node, r).await;
    list_webhooks(ListWebhooksRequest) -> ListWebhooksReply, needs BUCKET_RULES buckets::WEBHOOKS
        => |node, _| buckets::list_webhooks(node).await;
    delete_webhook(DeleteWebhookRequest) -> ListWebhooksReply, needs BUCKET_RULES buckets::WEBHOOKS
        => |node, r| buckets::delete_webhook(node, r).await;
    set_tenant_quota(SetTenantQuotaRequest) -> TenantQuotaStatus, needs QUOTAS quotas::WHAT
        => |node, r| quotas::set(node, r).await;
    list_tenant_quotas(ListTenantQuotasRequest) -> ListTenantQuotasReply
        => |node, _| Ok(quotas::list(node).await);
    delete_tenant_quota(DeleteTenantQuotaRequest) -> DeleteTenantQuotaReply, needs QUOTAS quotas::WHAT
        => |node, r| quotas::delete(node, r).await;
    add_nvme_host(AddNvmeHostRequest) -> NvmeHostStatus, needs NVME nvme::WHAT
        => |node, r, by| nvme::add_host(node, by, r).await;
    get_nvme_host(GetNvmeHostRequest) -> NvmeHostStatus, needs NVME nvme::WHAT
        => |node, r, by| nvme::get_host(node, by, r).await;
    list_nvme_hosts(ListNvmeHostsRequest) -> ListNvmeHostsReply, needs NVME nvme::WHAT
        => |node, _, by| nvme::list_hosts(node, by).await;
    delete_nvme_host(DeleteNvmeHostRequest) -> DeleteNvmeHostReply, needs NVME nvme::WHAT
        => |node, r| nvme::delete_host(node, r).await;
    export_volume(ExportVolumeRequest) -> NvmeHostStatus, needs NVME nvme::WHAT
        => |node, r, by| nvme::export(node, by, r).await;
    unexport_volume(UnexportVolumeRequest) -> UnexportVolumeReply, needs NVME nvme::WHAT
        => |node, r| nvme::unexport(node, r).await;
    create_peer_token(CreatePeerTokenRequest) -> CreatePeerTokenReply, needs MIRRORS peers::WHAT
        => |node, r| peers::create_token(node, r.name).await;
    add_peer(AddPeerRequest) -> PeerStatus, needs MIRRORS peers::WHAT
        => |node, r| peers::add(node, r).await;
    list_peers(ListPeersRequest) -> ListPeersReply
        => |node, _| Ok(peers::list(node).await);
    change_peer(ChangePeerRequest) -> PeerStatus, needs MIRRORS peers::WHAT
        => |node, r| peers::change(node, r).await;
    delete_peer(DeletePeerRequest) -> DeletePeerReply, needs MIRRORS peers::WHAT
        => |node, r| peers::delete(node, r).await;
    pair(PairRequest) -> ReadMirrorsReply, needs MIRRORS peers::WHAT
        => |node, r, by| peers::pair(node, by, r).await;
    read_mirrors(ReadMirrorsRequest) -> ReadMirrorsReply
        => |node, _, by| peers::read_mirrors(node, &by.caller).await;
    demote_mirror(DemoteMirrorRequest) -> MirrorSummary
        => |node, r, by| mirrors::failover::demote(node, &by.caller, r).await;
    create_mirror(CreateMirrorRequest) -> MirrorStatus, needs MIRRORS peers::WHAT
        => |node, r| mirrors::create(node, r).await;
    list_mirrors(ListMirrorsRequest) -> ListMirrorsReply
        => |node, r| mirrors::list(node, &r.name).await;
    change_mirror(ChangeMirrorRequest) -> MirrorStatus
        => |node, r| mirrors::change(node, r).await;
    promote_mirror(PromoteMirrorRequest) -> PromoteMirrorReply
        => |node, r| mirrors::failover::promote(node, r).await;
    rejoin_mirror(RejoinMirrorRequest) -> RejoinMirrorReply
        => |node, r| mirrors::failover::rejoin(node, r).await;
    delete_mirror(DeleteMirrorRequest) -> DeleteMirrorReply
        => |node, r| mirrors::delete(node, r).await;
    get_mirror_guest(GetMirrorGuestRequest) -> GuestDefinition
        => |node, r| mirrors::guests::definition(node, r).await;
    set_backup_schedule(SetBackupScheduleRequest) -> ListBackupSchedulesReply, needs MIRRORS backup_schedules::WHAT
        => |node, r| backup_schedules::set(node, r).await;
    list_backup_schedules(ListBackupSchedulesRequest) -> ListBackupSchedulesReply
        => |node, _| Ok(backup_schedules::list(node).await);
    run_backup_schedule(BackupScheduleName) -> ListBackupSchedulesReply, needs MIRRORS backup_schedules::WHAT
        => |node, r| backup_schedules::run_now(node, &r.name).await;
    delete_backup_schedule(BackupScheduleName) -> ListBackupSchedulesReply, needs MIRRORS backup_schedules::WHAT
        => |node, r| backup_schedules::delete(node, &r.name).await;
    locate_block(LocateBlockRequest) -> LocateBlockReply
        => |node, r| volumes::locate_block(node, r).await;
    perf_stats(PerfStatsRequest) -> PerfStatsReply
        => |node, r, by| cluster::perf_stats(node, &by.caller, r).await;
    get_history(HistoryRequest) -> HistoryReply
        => |node, _| Ok(history::of_cluster(node).await);
    read_logs(ReadLogsRequest) -> ReadLogsReply
        => |node, r| cluster::read_logs(node, r).await;
    list_missing(ListMissingRequest) -> ListMissingReply
        => |node, r| losses::list_missing(node, r).await;
    accept_loss(AcceptLossRequest) -> AcceptLossReply, needs GUARDS "losses can be accepted"
        => |node, r| losses::accept(node, r).await;
    back_up_state(BackUpStateRequest) -> BackUpStateReply, needs RECOVERY "the state can be saved"
        => |node, r| backup::make(node, r.follows).await;
    set_voting(SetVotingRequest) -> SetVotingReply, needs VOTER_CHOICE "voters can be chosen"
        => |node, r| nodes::set_voting(node, r).await;
    set_maintenance(SetMaintenanceRequest) -> NodePlan
        => |node, r| nodes::set_maintenance(node, r).await;
    plan_stop(PlanStopRequest) -> NodePlan
        => |node, r| nodes::plan_stop(node, &r.node).await;
    check_network(CheckNetworkRequest) -> CheckNetworkReply, needs GUARDS network::WHAT
        => |node, r| network::check(node, &r.node).await;
    remove_node(RemoveNodeRequest) -> NodePlan
        => |node, r| nodes::remove(node, r).await;
    plan_join(PlanJoinRequest) -> NodePlan
        => |node, r| nodes::plan_join(node, r).await;
    change_device(ChangeDeviceRequest) -> ChangeDeviceReply, needs DEVICE_CHANGES "devices can be changed while their node runs"
        => |node, r, by| devices::change(node, by, r).await;
    change_settings(ChangeSettingsRequest) -> ClusterSettings
        => |node, r| cluster::change_settings(node, r).await;
    finish_upgrade(FinishUpgradeRequest) -> FinishUpgradeReply
        => |node, r| upgrade::finish(node, r).await;
    start_scrub(StartScrubRequest) -> StartScrubReply
        => |node, r| scrub::start(node, r).await;
    stop_scrub(StopScrubRequest) -> StopScrubReply
        => |node, _| scrub::stop(node).await;
    scrub_status(ScrubStatusRequest) -> ScrubStatusReply
        => |node, _| Ok(scrub::show(&Survey::take(node).await));
    health(HealthRequest) -> HealthReply
        => |node, _| Ok(proto::HealthReply { findings: status::findings(node).await });
    list_events(ListEventsRequest) -> ListEventsReply
        => |node, _| Ok(fan_out::events(node).await);
    list_audit(ListAuditRequest) -> ListAuditReply
        => |node, r| Ok(fan_out::audit(node, r).await);
    get_authority(GetAuthorityRequest) -> GetAuthorityReply
        => |node, _| Ok(users::authority(node));
    secure_cluster(SecureClusterRequest) -> SecureClusterReply, needs SECURITY security::WHAT
        => |node, r| security::secure(node, r).await;
    get_pass(GetPassRequest) -> GetPassReply
        => |node, r, by| users::pass(node, by, &r.public_key);
    rotate_authority(RotateAuthorityRequest) -> SecurityStatus
        => |node, _| security::rotate(node).await;
    create_token(CreateTokenRequest) -> CreateTokenReply
        => |node, r| joins::create_token(node, r.lifetime_ms).await;
    list_applicants(ListApplicantsRequest) -> ListApplicantsReply
        => |node, _| joins::list_applicants(node).await;
    approve_node(ApproveNodeRequest) -> ApproveNodeReply, needs SECURITY security::WHAT
        => |node, r| joins::approve(node, r).await;
    create_user(CreateUserRequest) -> UserCertificate
        => |node, r| users::create(node, r).await;
    certify_user(CertifyUserRequest) -> UserCertificate
        => |node, r, by| users::add_key(node, &by.caller, r).await;
    list_users(ListUsersRequest) -> ListUsersReply
        => |node, _| users::list(node).await;
    delete_user(DeleteUserRequest) -> DeleteUserReply
        => |node, r, by| users::delete(node, &by.caller, &r.name).await;
}
