//! The table of all calls. Rights, dispatch and the plain methods of the SDK follow from it.
//!
//! A row of `Cluster` has these parts. Other services have only the first two.
//!
//! - The callers, a `Need`.
//! - `changes` if the audit records each call. `other` calls read, move data, or repeat for one audited change.
//! - The `Effect` of a repetition.
//! - `needs`: the feature level, and the feature's name in the message that refuses it.
//! - `plans`: the field with which a request asks for a dry run, whose reply is a plan. The page can try any call.
//! - `tenant`: the fields with names that a tenant must own, and whether it gets the `whole` reply. `tenants.rs` of the
//!   control plane has the code for `checked` and `filtered`. A row without this part refuses tenants.
//! - `sdk`: a method of `ControlClient`, which the row's comment describes. It takes the `request` or its fields,
//!   and returns the reply, the field behind `=`, or nothing.

use super::{ClusterCall, Effect, Need, Row, Rule};
use crate::feature::FeatureLevel;
use crate::proto::change_device_request::Change;

cluster! {
    ClusterStatus: User other Read,
        tenant() -> filtered,
        sdk[cluster_status() -> ClusterStatusReply];
    GetMap: User other Read,
        tenant() -> filtered;
    /// Returns the status of the node with this name or numeric id.
    GetNode: Viewer other Read,
        sdk[get_node(name: &str) -> NodeStatus];
    CreateVolume: Tenant changes Once,
        tenant(name: volume) -> whole,
        sdk[create_volume(request) -> Volume];
    ListVolumes: User other Read,
        tenant() -> filtered;
    GetVolume: User other Read,
        tenant(name: volume) -> whole,
        sdk[get_volume(name: &str) -> VolumeStatus];
    ResizeVolume: Tenant changes Repeatable,
        tenant(name: volume) -> whole,
        sdk[resize_volume(request) -> Volume];
    /// Deletes a volume, with `now` also its scheduled snapshots. The reply names its snapshots and guests.
    DeleteVolume: Tenant changes Once,
        tenant(name: volume) -> whole,
        sdk[delete_volume_with(name: &str, now: bool) -> DeleteVolumeReply];
    /// Renames a volume. No client may have it open.
    RenameVolume: Tenant changes Once, needs POLICIES "volumes can be renamed",
        tenant(name: volume, new_name: volume) -> whole,
        sdk[rename_volume(name: &str, new_name: &str) -> Volume];
    /// Changes the limits of a volume's I/O.
    LimitVolume: Operator changes Repeatable, needs POLICIES "volumes can be limited",
        sdk[limit_volume(name: &str, change: LimitsChange) -> Volume];
    ListPolicies: User other Read, needs POLICIES "volumes can have policies",
        tenant() -> filtered,
        sdk[list_policies() -> Vec<PolicyStatus> = policies];
    CreatePolicy: Operator changes Once, needs POLICIES "volumes can have policies",
        sdk[create_policy(request) -> Policy];
    /// Changes a policy, and the volumes that follow it.
    ChangePolicy: Operator changes Repeatable, needs POLICIES "volumes can have policies",
        sdk[change_policy(request) -> Policy];
    /// Like `change_policy`, but the new schedule may delete these snapshots, which `plan_policy_change` has listed.
    ApplyPolicyChange: Operator changes Repeatable, needs POLICIES "volumes can have policies",
        sdk[apply_policy_change(change: PolicyChange, delete_snapshots: Vec<u32>) -> PolicyPlan];
    /// Returns the effects that `change_policy` would have.
    PlanPolicyChange: Viewer other Read, needs POLICIES "volumes can have policies",
        sdk[plan_policy_change(request) -> PolicyPlan];
    DeletePolicy: Operator changes Once, needs POLICIES "volumes can have policies",
        sdk[delete_policy(name: &str)];
    /// Gives a volume another policy. If that needs other devices, its data begins to move there.
    SetVolumePolicy: Operator changes Repeatable, needs POLICIES "volumes can have policies",
        plans[dry_run],
        sdk[set_volume_policy(request) -> SetVolumePolicyReply];
    /// Decides which clients may open a volume. `access` is a number of `proto::Access`.
    SetVolumeAccess: Tenant changes Repeatable, needs POLICIES "volumes can be exclusive",
        tenant(name: volume) -> whole,
        sdk[set_volume_access(name: &str, access: i32) -> Volume];
    /// Ends the right of all other owners to use an exclusive volume.
    /// After that, only `owner` may open it next, or any client if `owner` is empty.
    ///
    /// Other volumes and snapshots are closed at nodes that are down. It fails if live clients remain.
    TakeOverVolume: Tenant changes Repeatable, needs POLICIES "volumes can be exclusive",
        tenant(name: volume) -> whole,
        sdk[take_over_volume(name: &str, owner: &str) -> Volume];
    /// Like `create_snapshots`, for volumes with the content of the snapshot that has this `content_id`.
    CreateSnapshots: Tenant changes Once, needs POLICIES "volumes can have snapshots",
        tenant(checked) -> filtered,
        sdk[create_snapshots_of_copies(names: &[String], content_id: u64) -> Vec<SnapshotStatus> = snapshots];
    /// Fails if the creation of these snapshots of volumes and of file systems would be refused. It takes none.
    CheckSnapshots: Tenant other Read, needs WHOLE_COPIES "snapshots have a dry run",
        tenant(checked) -> whole,
        sdk[check_snapshots(names: &[String], of_file_systems: &[String])];
    ListSnapshots: User other Read, needs POLICIES "volumes can have snapshots",
        tenant(checked) -> filtered;
    /// Puts a snapshot of a volume or file system on stable media, after its creation has had no clear result.
    FlushSnapshot: Tenant other Repeatable, needs POLICIES "volumes can have snapshots",
        tenant(checked) -> whole,
        sdk[flush_snapshot(name: &str, is_of_file_system: bool)];
    DeleteSnapshot: Tenant changes Once, needs POLICIES "volumes can have snapshots",
        tenant(name: volume) -> whole,
        sdk[delete_snapshot(name: &str)];
    /// Like `roll_back_volume`. With `alone`, the backing files of an overlay are not checked.
    RollBackVolume: Tenant changes Once, needs POLICIES "volumes can have snapshots",
        tenant(snapshot: volume) -> whole,
        sdk[roll_back_file(snapshot: &str, alone: bool) -> Volume];
    /// Like `clone_snapshot`. With `alone`, it also clones an overlay, which then builds on the present backing file.
    CloneSnapshot: Tenant changes Once, needs POLICIES "volumes can have snapshots",
        tenant(snapshot: volume, name: volume) -> whole,
        sdk[clone_file(snapshot: &str, name: &str, alone: bool) -> Volume];
    /// Detaches a clone from its snapshot, which can then be deleted.
    FlattenVolume: Tenant changes Repeatable, needs POLICIES "volumes can have snapshots",
        tenant(name: volume) -> whole,
        sdk[flatten_volume(name: &str) -> Volume];
    /// Flattens a clone, and begins to copy the data that it shares with others. An empty `policy` keeps the present one.
    SeparateVolume: Operator changes Repeatable, needs LEAVING_CLONES "clones can leave their family",
        plans[dry_run],
        sdk[separate_volume(request) -> SeparateVolumeReply];
    /// Makes a volume the parent of a libvirt pool. Its size limits all files together. An empty `pool` ends that.
    ServePool: Operator changes Repeatable, needs POLICIES "libvirt pools can be created",
        sdk[serve_pool(volume: &str, pool: &str) -> Volume];
    ListPool: Viewer other Read;
    /// Like `define_pool`. Returns whether libvirt had the pool like that already.
    DefinePool: Operator changes Repeatable,
        sdk[ensure_pool(pool: &str, directory: &str) -> bool = is_unchanged];
    /// Lets the files of a libvirt pool together have `percent` of its parent's size. 0: any size.
    SetOvercommit: Operator changes Repeatable, needs POOL_FILES "libvirt pools can be overcommitted",
        sdk[set_overcommit(pool: &str, percent: u32)];
    /// Sets owner and permissions of a file, or of the directory whose parent `volume` is.
    SetFileOwner: Operator changes Repeatable, needs POOL_FILES "files have the same owner on all hosts",
        sdk[set_file_owner(volume: u32, owner: FileOwner)];
    /// Changes the size of a file for a program that has it open.
    ResizeFile: Operator other Repeatable, needs POOL_FILES "files are resized with this call",
        sdk[resize_file(request) -> Volume];
    /// Asks whether a process on the host of the asked node may use a file.
    /// Returns the run of the guest that the process is, or 0.
    UseFile: Operator other Repeatable, needs HOLDS "guests hold their files",
        sdk[use_file(request) -> u64 = run];
    /// Records the other files that the header of a pool's file names. Pools do this for their writes.
    NoteHeader: Tenant other Repeatable, needs SAFE_DEFAULTS "headers are recorded",
        tenant(name: volume) -> whole,
        sdk[note_header(request)];
    /// Lists the guests of libvirt that use volumes, on all hosts.
    ListGuests: Viewer other Read,
        sdk[list_guests() -> ListGuestsReply];
    /// Attaches a volume to a guest on the host of the node that answers.
    AttachDisk: Operator changes Once,
        sdk[attach_disk(request) -> GuestDisk];
    /// Changes how a guest on the host of the node that answers reaches its disks.
    SetGuestBus: Operator changes Repeatable,
        plans[dry_run],
        sdk[set_guest_bus(request) -> SetGuestBusReply];
    /// Detaches a volume from a guest on the host of the node that answers.
    DetachDisk: Operator changes Once,
        sdk[detach_disk(guest: &str, volume: &str)];
    /// Takes snapshots of all volumes of a guest on the host of the node that answers.
    SnapshotGuest: Operator changes Once, needs POLICIES "volumes can have snapshots",
        sdk[snapshot_guest(guest: &str, snapshot: &str) -> SnapshotGuestReply];
    /// Returns the definition and the volumes of a guest, and takes these snapshots. Ask the node on its host.
    CaptureGuest: Operator changes Once, needs GUESTS "guests can be backed up",
        sdk[capture_guest(guest: &str, snapshots: &[String]) -> CapturedGuest];
    /// Tells how guests on the host of the node that answers reach it.
    DescribeHost: Operator other Read, needs GUESTS "guests can be restored",
        sdk[describe_host() -> DescribeHostReply];
    /// Returns the record of the guest with this name or UUID.
    GetGuest: Viewer other Read, needs GUESTS "the cluster records guests",
        sdk[get_guest(guest: &str) -> Guest];
    /// Begins, changes or ends the protection of a guest.
    ProtectGuest: Operator changes Repeatable, needs GUESTS "guests can be protected",
        sdk[protect_guest(request) -> Guest];
    /// Orders the start of a guest. An empty `node` lets the cluster choose.
    StartGuest: Operator changes Repeatable, needs GUESTS "the cluster starts guests",
        sdk[start_guest(guest: &str, node: &str, force: bool) -> Guest];
    /// Gives all disks of a guest that is shut off the content of their snapshots.
    RollBackGuest: Operator changes Once, needs GUESTS "the cluster records guests",
        plans[dry_run],
        sdk[roll_back_guest(request) -> RollBackGuestReply];
    /// Orders live migrations.
    MoveGuests: Operator changes Repeatable, needs GUESTS "the cluster moves guests",
        plans[dry_run],
        sdk[move_guests(request) -> Vec<GuestMove> = moves];
    /// Orders the shutdown of the cluster, or announces that of the asked node's host.
    ShutDown: Operator changes Repeatable, needs GUESTS "shutdowns are ordered",
        plans[dry_run],
        sdk[shut_down(request) -> ShutDownReply];
    /// Records the clean stop of the asked node, and names the hosts that still need it.
    PrepareStop: Node other Repeatable,
        sdk[prepare_stop() -> PrepareStopReply];
    /// Locks bytes of a file for a program on the host of the asked node. Returns the locks that refuse it.
    /// Waits some seconds if the host of such a lock seems to be dead.
    LockFile: Operator other Repeatable, needs POLICIES "files of libvirt pools can be locked",
        sdk[lock_file(request) -> LockFileReply];
    /// Names the run of xsan-pool on the host of the asked node. All locks of earlier runs end.
    /// `replaces`: the run that must be registered until now, or 0.
    SetPoolServer: Operator other Repeatable, needs POLICIES "files of libvirt pools can be locked",
        sdk[set_pool_server(server: u64, replaces: u64)];
    /// Opens the socket for virtual machines on the host of the asked node, and returns its path.
    OpenVhost: Operator changes Repeatable, needs POLICIES "virtual machines can use sockets",
        sdk[open_vhost(volume: &str) -> String = path];
    /// Closes the socket for virtual machines on the host of the asked node, and returns its former path.
    CloseVhost: Operator changes Repeatable, needs POLICIES "virtual machines can use sockets",
        sdk[close_vhost(volume: &str) -> String = path];
    /// Lists all long work, with its progress.
    ListTasks: User other Read, needs TASKS "long work has records",
        tenant() -> filtered,
        sdk[list_tasks() -> Vec<TaskStatus> = tasks];
    CancelTask: Tenant changes Once, needs TASKS "long work has records",
        tenant(checked) -> whole;
    /// Registers an import, restore or export. The caller must report to it every few seconds, and end it.
    ///
    /// If an earlier task holds the volume, the call takes up to 6 s to find out whether its command still runs.
    BeginTask: Tenant changes Once, needs TASKS "long work has records",
        tenant(checked) -> whole,
        sdk[begin_task(request) -> Task];
    /// Reports the progress of a task. A report with `writes` must precede the first change of its volume.
    ///
    /// # Errors
    /// 343 `TaskEnded`: the task was cancelled, so the caller must stop.
    ReportTask: Tenant other Repeatable, needs TASKS "long work has records",
        tenant(checked) -> whole,
        sdk[report_task(task: u64, percent: u32, writes: bool)];
    ChangeInTask: Tenant changes Once, needs TASKS "long work has records",
        tenant(checked) -> filtered;
    EndTask: Tenant changes Repeatable, needs TASKS "long work has records",
        tenant(checked) -> whole;
    /// Creates a bucket, and its object store if that does not exist.
    CreateBucket: Tenant changes Once, needs BUCKETS "the cluster can store objects",
        tenant(checked) -> whole,
        sdk[create_bucket(request) -> BucketStatus];
    ListBuckets: User other Read, needs BUCKETS "the cluster can store objects",
        tenant(checked) -> filtered;
    /// Lists the object stores and the file systems, sorted by name.
    ListObjectStores: User other Read, needs OBJECT_STORES "the cluster can store objects and files",
        tenant() -> filtered,
        sdk[list_object_stores() -> Vec<ObjectStoreStatus> = stores];
    /// Counts the hot and cold data of a file system, or of the whole store of a bucket.
    MeasureStore: User other Read, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(checked) -> whole,
        sdk[measure_store(kind: StoreKind, name: &str) -> Footprint];
    /// Gives the store of a bucket, or a file system, another policy. The call does not wait for the move of its data.
    SetStorePolicy: Operator changes Repeatable, needs OBJECT_STORES "the cluster can store objects and files",
        plans[dry_run],
        sdk[set_store_policy(request) -> SetStorePolicyReply];
    /// Creates a file system, with all options of the call.
    CreateFileSystem: Tenant changes Once, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(name: file_system) -> whole,
        sdk[create_file_system_with(request) -> ObjectStoreStatus];
    DeleteFileSystem: Tenant changes Repeatable, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(checked) -> whole;
    CreateFileSnapshot: Tenant changes Once, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(name: file_system) -> whole;
    ListFileSnapshots: User other Read, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(checked) -> filtered;
    DeleteFileSnapshot: Tenant changes Once, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(name: file_system) -> whole;
    RollBackFileSystem: Tenant changes Once, needs OBJECT_STORES "the cluster can store objects and files",
        tenant(name: file_system) -> whole;
    /// Lists the nodes that serve objects. The call waits while xsan-meta starts.
    ///
    /// # Errors
    /// 350 `BucketNotFound`: the cluster has no bucket or key. 357 `ServiceAbsent`: no xsan-meta has started in time.
    ListGateways: User other Read, needs BUCKETS "the cluster can store objects",
        tenant() -> whole,
        sdk[list_gateways() -> Vec<MetaProcess> = gateways];
    CreateKey: Tenant changes Once, needs BUCKETS "the cluster can store objects",
        tenant(checked) -> whole;
    /// Lists the access keys, without their secrets.
    ListKeys: User other Read, needs BUCKETS "the cluster can store objects",
        tenant() -> filtered,
        sdk[list_keys() -> Vec<AccessKey> = keys];
    /// Deletes the access key with this name.
    DeleteKey: Tenant changes Once, needs BUCKETS "the cluster can store objects",
        tenant(checked) -> whole,
        sdk[delete_key(name: &str)];
    /// Like `set_webhook`. Returns whether the cluster had this webhook already.
    SetWebhook: Operator changes Repeatable, needs BUCKET_RULES "the cluster can have webhooks",
        sdk[ensure_webhook(request) -> bool = is_unchanged];
    /// Lists the webhooks, without their tokens.
    ListWebhooks: Operator other Read, needs BUCKET_RULES "the cluster can have webhooks",
        sdk[list_webhooks() -> Vec<Webhook> = webhooks];
    /// Deletes a webhook. The notifications that wait for it are dropped.
    DeleteWebhook: Operator changes Once, needs BUCKET_RULES "the cluster can have webhooks",
        sdk[delete_webhook(name: &str)];
    /// Creates or changes the quota of a prefix.
    SetTenantQuota: Operator changes Repeatable, needs QUOTAS "tenants can have quotas",
        plans[dry_run],
        sdk[set_tenant_quota(request) -> TenantQuotaStatus];
    /// Lists the quotas by prefix, with their use. A tenant gets its own.
    ListTenantQuotas: User other Read,
        tenant() -> filtered,
        sdk[list_tenant_quotas() -> Vec<TenantQuotaStatus> = quotas];
    /// Removes all limits of a prefix.
    DeleteTenantQuota: Operator changes Once, needs QUOTAS "tenants can have quotas",
        sdk[delete_tenant_quota(prefix: &str)];
    /// Adds a host, and returns it with its secrets.
    AddNvmeHost: Tenant changes Once, needs NVME "volumes can be exported by NVMe",
        tenant(name: host) -> filtered,
        sdk[add_nvme_host(request) -> NvmeHostStatus];
    /// Returns a host with its secrets. `is_caller`: this program runs on that host.
    GetNvmeHost: Tenant other Read, needs NVME "volumes can be exported by NVMe",
        tenant(name: host) -> filtered,
        sdk[get_nvme_host(name: &str, is_caller: bool) -> NvmeHostStatus];
    /// Lists the hosts by name, with their exports and without their secrets.
    ListNvmeHosts: User other Read, needs NVME "volumes can be exported by NVMe",
        tenant() -> filtered,
        sdk[list_nvme_hosts() -> Vec<NvmeHostStatus> = hosts];
    /// Deletes a host that has no exports. Its connections end.
    DeleteNvmeHost: Tenant changes Once, needs NVME "volumes can be exported by NVMe",
        tenant(name: host) -> whole,
        sdk[delete_nvme_host(name: &str)];
    /// Records that a host has ended its paths to removed nodes. Returns the addresses of these.
    ForgetNvmePaths: Tenant changes Repeatable, needs NVME_PATHS "the paths of NVMe hosts are recorded",
        tenant(name: host) -> whole,
        sdk[forget_nvme_paths(name: &str) -> Vec<String> = portals];
    /// Like `export_volume`, with all options of the call.
    ExportVolume: Tenant changes Repeatable, needs NVME "volumes can be exported by NVMe",
        tenant(volume: volume, host: host) -> filtered,
        sdk[export_volume_with(request) -> NvmeHostStatus];
    /// Ends an export, and returns whether there was one. No write of the host lands afterwards.
    UnexportVolume: Tenant changes Repeatable, needs NVME "volumes can be exported by NVMe",
        tenant(volume: volume, host: host) -> whole,
        sdk[unexport_volume(volume: &str, host: &str) -> bool = was_exported];
    /// Makes a token with which one other cluster becomes a peer. `name` is its name here; empty: it chooses one.
    CreatePeerToken: Operator changes Repeatable, needs MIRRORS "the cluster can have peers and mirrors",
        sdk[create_peer_token(name: &str) -> CreatePeerTokenReply];
    AddPeer: Operator changes Once, needs MIRRORS "the cluster can have peers and mirrors";
    ListPeers: Viewer other Read;
    /// Chooses the policy of new volumes from a peer.
    ChangePeer: Operator changes Repeatable, needs MIRRORS "the cluster can have peers and mirrors",
        sdk[change_peer(request) -> PeerStatus];
    DeletePeer: Operator changes Once, needs MIRRORS "the cluster can have peers and mirrors";
    Pair: Anyone changes Once, needs MIRRORS "the cluster can have peers and mirrors";
    ReadMirrors: Peer other Read;
    DemoteMirror: Peer changes Repeatable;
    /// Creates a mirror whose primary is this cluster.
    CreateMirror: Operator changes Once, needs MIRRORS "the cluster can have peers and mirrors",
        sdk[create_mirror(request) -> MirrorStatus];
    ListMirrors: Viewer other Read;
    /// Changes a mirror. A point or a verification goes on after the reply.
    ChangeMirror: Operator changes Once,
        sdk[change_mirror(name: &str, change: change_mirror_request::Change) -> MirrorStatus];
    PromoteMirror: Operator changes Once,
        plans[dry_run];
    RejoinMirror: Operator changes Once,
        plans[dry_run];
    /// Deletes this site's side of a mirror, with its points. Only the primary needs no `force`.
    DeleteMirror: Operator changes Once,
        sdk[delete_mirror(name: &str, force: bool)];
    /// Returns the XML of a guest for libvirt.
    GetMirrorGuest: Operator other Read,
        sdk[get_mirror_guest(request) -> String = xml];
    /// Creates a schedule of backups, or with `replaces` changes it. Its first backup begins at once.
    SetBackupSchedule: Operator changes Repeatable, needs MIRRORS "backups can have a schedule",
        sdk[set_backup_schedule(plan: BackupPlan, replaces: bool) -> ListBackupSchedulesReply];
    /// Lists the schedules by name, without their secrets.
    ListBackupSchedules: Viewer other Read,
        sdk[list_backup_schedules() -> ListBackupSchedulesReply];
    /// Begins the next backup of a schedule now, unless one runs.
    RunBackupSchedule: Operator changes Repeatable, needs MIRRORS "backups can have a schedule",
        sdk[run_backup_schedule(name: &str) -> ListBackupSchedulesReply];
    /// Deletes a schedule. Its points stay in their repository.
    DeleteBackupSchedule: Operator changes Once, needs MIRRORS "backups can have a schedule",
        sdk[delete_backup_schedule(name: &str)];
    LocateBlock: Viewer other Read,
        sdk[locate_block(volume: &str, block_index: u64) -> LocateBlockReply];
    PerfStats: User other Read,
        tenant() -> filtered;
    GetHistory: Viewer other Read;
    /// Returns the end of the logs of the node with this name or id, and its settings.
    ReadLogs: Operator other Read,
        sdk[read_logs(node: &str) -> ReadLogsReply];
    /// Returns the ranges of a volume or snapshot that cannot be read now, from `offset` on.
    ListMissing: User other Read,
        tenant(name: volume) -> whole,
        sdk[list_missing(name: &str, offset: u64) -> ListMissingReply];
    /// Lets a volume, bucket or file system go on without the blocks that it has lost. Needs feature level 6.
    AcceptLoss: Tenant changes Repeatable, needs GUARDS "losses can be accepted",
        plans[dry_run],
        tenant(checked) -> whole,
        sdk[accept_loss(request) -> AcceptLossReply];
    /// Like [`Self::back_up_state`]. The request says whether `health` should expect further calls.
    BackUpState: Operator changes Read, needs RECOVERY "the state can be saved",
        sdk[back_up_state_with(request) -> BackUpStateReply];
    /// Chooses whether the node with this name or id should vote. The leader moves the votes afterwards.
    SetVoting: Operator changes Repeatable, needs VOTER_CHOICE "voters can be chosen",
        sdk[set_voting(node: &str, voting: Voting)];
    /// Starts or ends the maintenance of a node.
    SetMaintenance: Operator changes Repeatable,
        plans[dry_run],
        sdk[set_maintenance(request) -> NodePlan];
    /// Returns the effects of stopping a node. The plan has a refusal unless the cluster surely goes on.
    PlanStop: Viewer other Read,
        sdk[plan_stop(node: &str) -> NodePlan];
    CheckNetwork: Viewer other Read, needs GUARDS "the network can be checked";
    /// Starts or cancels the removal of a node.
    RemoveNode: Operator changes Repeatable,
        plans[dry_run],
        sdk[remove_node(request) -> NodePlan];
    /// Returns what the join of a node would move. Changes nothing.
    PlanJoin: Viewer other Repeatable,
        sdk[plan_join(request) -> NodePlan];
    ChangeDevice: Operator changes Once, needs DEVICE_CHANGES "devices can be changed while their node runs",
        plans[change.as_ref().is_some_and(Change::is_dry_run)];
    ChangeSettings: Operator changes Repeatable,
        sdk[change_settings(request) -> ClusterSettings];
    /// Raises the feature level. Returns the new level. A cluster that is not secure needs `stays_open`.
    FinishUpgrade: Operator changes Repeatable,
        sdk[finish_upgrade_with(stays_open: bool) -> u32 = feature_level];
    /// Requests scrubs of groups.
    StartScrub: Operator changes Repeatable,
        sdk[start_scrub(request) -> StartScrubReply];
    /// Cancels all requested scrubs.
    StopScrub: Operator changes Repeatable,
        sdk[stop_scrub(request) -> StopScrubReply];
    ScrubStatus: Viewer other Read,
        sdk[scrub_status() -> ScrubStatusReply];
    /// Returns the findings of the health checks, the worst first.
    Health: Viewer other Read,
        sdk[health() -> Vec<Finding> = findings];
    /// Returns the events of all nodes, oldest first.
    ListEvents: User other Read,
        tenant() -> filtered,
        sdk[events() -> ListEventsReply];
    /// Returns the newest records of the audit, the oldest first.
    ListAudit: Operator other Read,
        sdk[audit(request) -> ListAuditReply];
    GetAuthority: Anyone other Read,
        tenant() -> whole;
    SecureCluster: Operator changes Repeatable, needs SECURITY "the cluster can be made secure",
        plans[dry_run];
    GetPass: Operator other Read;
    /// Replaces the authority. Earlier credentials stay valid, and tokens end.
    RotateAuthority: Operator changes Once,
        sdk[rotate_authority() -> SecurityStatus];
    CreateToken: Operator changes Once;
    /// Lists the nodes that wait for an approval.
    ListApplicants: Operator other Read,
        sdk[list_applicants() -> ListApplicantsReply];
    /// Admits the node with this name and the key with this fingerprint, within the next hour.
    ApproveNode: Operator changes Repeatable, needs SECURITY "the cluster can be made secure",
        sdk[approve_node(name: &str, key: &str)];
    CreateUser: Operator changes Once;
    CertifyUser: User changes Repeatable,
        tenant() -> whole;
    /// Lists the users, sorted by name. A tenant sees only itself.
    ListUsers: User other Read,
        tenant() -> filtered,
        sdk[list_users() -> ListUsersReply];
    /// Deletes a user with its keys for S3, and closes its connections. The last user of a tenant takes its NVMe hosts along.
    DeleteUser: Operator changes Once,
        sdk[delete_user(name: &str) -> DeleteUserReply];
}

rules! {
    OTHERS:
    Raft {
        Anyone changes: Join;
        Anyone other: CompareAncestry;
        Node other: Vote PreVote AppendEntries InstallSnapshot TransferLeader LookUpMember Propose ProposeGroups
            ReportSlow ReportSpace LocalStatus LocalPerf LocalBlock LocalEvents LocalGuests LocalGuestStays
            LocalFlush LocalUsage LocalAudit LocalRoster LocalHistory LocalLogs LocalChangeDevice Introduce Rejoin
            LocalCheckNetwork LocalQuotas LocalPeer;
        NodeKey other: FetchRoster FetchAuthority GetBeatKey;
    }
    Objects {
        User other: DescribeBucket ListServices DescribeFileSystem;
        Tenant other: PutObject GetObject DescribeObject ListObjects DeleteObject UndeleteObject;
        Tenant other: SaveBucket MarkBucket ListValues;
        Tenant changes: DeleteBucket;
        Operator other: RestoreValue;
        Operator changes: ChangeBucket RestoreBucket;
    }
    Files {
        Tenant other: IdentifyFileSystem DescribeFile ListDirectory GetFile PutFile SettlePut MakeDirectory
            MakeSymlink RenameFile RemoveFile ChangeFile GetQuota MakeSpecialFile MakeHardLink GetFileAttributes
            ListFileLocks;
        Tenant changes: SetQuota;
        Operator changes: EvictSession;
        Operator other: CheckFileSystem;
    }
    Stores {
        Node other: Call LocateService;
    }
    Points {
        Peer other: ReadPoint;
    }
    Backups {
        Node other: ListPoints RestorePoint;
    }
    Work {
        Node other: WatchWork LocatePoint MeasureRoom ReportTransfer ReportBackup;
    }
    MetaLink {
        Node other: WatchCatalog RefreshCatalog Resign FenceGateway AddBucket RemoveBucket OpenFileSnapshot
            CloseFileSnapshot RecordEvent ReadClocks MarkLocks;
    }
}
