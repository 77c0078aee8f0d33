//! The released methods of `ControlClient` that the table of calls makes. A change of their types does not compile.

use xsan_client::{ClientError, ControlClient, Options};
use xsan_protocol::proto::*;

fn any<T: Default>() -> T {
    T::default()
}

fn returns<T>(_: impl Future<Output = Result<T, ClientError>> + Send) {}

#[test]
fn generated_methods_keep_their_released_types() {
    let client = ControlClient::new(vec!["127.0.0.1".parse().expect("an address")], Options::default());
    returns::<AcceptLossReply>(client.accept_loss(any::<AcceptLossRequest>()));
    returns::<NvmeHostStatus>(client.add_nvme_host(any::<AddNvmeHostRequest>()));
    returns::<PolicyPlan>(client.apply_policy_change(any::<PolicyChange>(), any::<Vec<u32>>()));
    returns::<()>(client.approve_node("", ""));
    returns::<GuestDisk>(client.attach_disk(any::<AttachDiskRequest>()));
    returns::<ListAuditReply>(client.audit(any::<ListAuditRequest>()));
    returns::<BackUpStateReply>(client.back_up_state_with(any::<BackUpStateRequest>()));
    returns::<Task>(client.begin_task(any::<BeginTaskRequest>()));
    returns::<MirrorStatus>(client.change_mirror("", change_mirror_request::Change::Set(any())));
    returns::<PeerStatus>(client.change_peer(any::<ChangePeerRequest>()));
    returns::<Policy>(client.change_policy(any::<PolicyChange>()));
    returns::<ClusterSettings>(client.change_settings(any::<ChangeSettingsRequest>()));
    returns::<Volume>(client.clone_snapshot("", ""));
    returns::<String>(client.close_vhost(""));
    returns::<ClusterStatusReply>(client.cluster_status());
    returns::<BucketStatus>(client.create_bucket(any::<CreateBucketRequest>()));
    returns::<MirrorStatus>(client.create_mirror(any::<CreateMirrorRequest>()));
    returns::<CreatePeerTokenReply>(client.create_peer_token(""));
    returns::<Policy>(client.create_policy(any::<PolicyChange>()));
    returns::<Vec<SnapshotStatus>>(client.create_snapshots_of_copies(any::<&[String]>(), any::<u64>()));
    returns::<Volume>(client.create_volume(any::<CreateVolumeRequest>()));
    returns::<()>(client.define_pool("", ""));
    returns::<()>(client.delete_backup_schedule(""));
    returns::<()>(client.delete_key(""));
    returns::<()>(client.delete_mirror("", any::<bool>()));
    returns::<()>(client.delete_nvme_host(""));
    returns::<()>(client.delete_policy(""));
    returns::<()>(client.delete_snapshot(""));
    returns::<()>(client.delete_tenant_quota(""));
    returns::<DeleteUserReply>(client.delete_user(""));
    returns::<Vec<String>>(client.delete_volume_and_list(""));
    returns::<()>(client.delete_webhook(""));
    returns::<()>(client.detach_disk("", ""));
    returns::<ListEventsReply>(client.events());
    returns::<NvmeHostStatus>(client.export_volume("", "", any::<bool>()));
    returns::<u32>(client.finish_upgrade());
    returns::<Volume>(client.flatten_volume(""));
    returns::<()>(client.flush_snapshot("", any::<bool>()));
    returns::<String>(client.get_mirror_guest(any::<GetMirrorGuestRequest>()));
    returns::<NodeStatus>(client.get_node(""));
    returns::<NvmeHostStatus>(client.get_nvme_host("", any::<bool>()));
    returns::<VolumeStatus>(client.get_volume(""));
    returns::<Vec<Finding>>(client.health());
    returns::<Volume>(client.limit_volume("", any::<LimitsChange>()));
    returns::<ListApplicantsReply>(client.list_applicants());
    returns::<ListBackupSchedulesReply>(client.list_backup_schedules());
    returns::<Vec<MetaProcess>>(client.list_gateways());
    returns::<ListGuestsReply>(client.list_guests());
    returns::<Vec<AccessKey>>(client.list_keys());
    returns::<ListMissingReply>(client.list_missing("", any::<u64>()));
    returns::<Vec<NvmeHostStatus>>(client.list_nvme_hosts());
    returns::<Vec<ObjectStoreStatus>>(client.list_object_stores());
    returns::<Vec<PolicyStatus>>(client.list_policies());
    returns::<Vec<TaskStatus>>(client.list_tasks());
    returns::<Vec<TenantQuotaStatus>>(client.list_tenant_quotas());
    returns::<ListUsersReply>(client.list_users());
    returns::<Vec<Webhook>>(client.list_webhooks());
    returns::<LocateBlockReply>(client.locate_block("", any::<u64>()));
    returns::<LockFileReply>(client.lock_file(any::<LockFileRequest>()));
    returns::<Footprint>(client.measure_store(any::<StoreKind>(), ""));
    returns::<String>(client.open_vhost(""));
    returns::<NodePlan>(client.plan_join(any::<PlanJoinRequest>()));
    returns::<PolicyPlan>(client.plan_policy_change(any::<PolicyChange>()));
    returns::<NodePlan>(client.plan_stop(""));
    returns::<ReadLogsReply>(client.read_logs(""));
    returns::<NodePlan>(client.remove_node(any::<RemoveNodeRequest>()));
    returns::<Volume>(client.rename_volume("", ""));
    returns::<()>(client.report_task(any::<u64>(), any::<u32>(), any::<bool>()));
    returns::<Volume>(client.resize_file(any::<ResizeFileRequest>()));
    returns::<Volume>(client.resize_volume(any::<ResizeVolumeRequest>()));
    returns::<Volume>(client.roll_back_volume(""));
    returns::<SecurityStatus>(client.rotate_authority());
    returns::<ListBackupSchedulesReply>(client.run_backup_schedule(""));
    returns::<ScrubStatusReply>(client.scrub_status());
    returns::<Volume>(client.serve_pool("", ""));
    returns::<ListBackupSchedulesReply>(client.set_backup_schedule(any::<BackupPlan>(), any::<bool>()));
    returns::<()>(client.set_file_owner(any::<u32>(), any::<FileOwner>()));
    returns::<NodePlan>(client.set_maintenance(any::<SetMaintenanceRequest>()));
    returns::<()>(client.set_overcommit("", any::<u32>()));
    returns::<()>(client.set_pool_server(any::<u64>(), any::<u64>()));
    returns::<SetStorePolicyReply>(client.set_store_policy(any::<SetStorePolicyRequest>()));
    returns::<TenantQuotaStatus>(client.set_tenant_quota(any::<SetTenantQuotaRequest>()));
    returns::<Volume>(client.set_volume_access("", any::<i32>()));
    returns::<SetVolumePolicyReply>(client.set_volume_policy(any::<SetVolumePolicyRequest>()));
    returns::<()>(client.set_voting("", any::<Voting>()));
    returns::<()>(client.set_webhook(any::<Webhook>()));
    returns::<SnapshotGuestReply>(client.snapshot_guest("", ""));
    returns::<StartScrubReply>(client.start_scrub(any::<StartScrubRequest>()));
    returns::<StopScrubReply>(client.stop_scrub(any::<StopScrubRequest>()));
    returns::<Volume>(client.take_over_volume("", ""));
    returns::<bool>(client.unexport_volume("", ""));
    returns::<u64>(client.use_file(any::<UseFileRequest>()));
}
