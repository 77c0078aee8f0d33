//! The table of roles for every call of every gRPC service. A call that it lacks is refused.
//!
//! For tenants, the servers also check the names in each request and reply.

use xsan_protocol::proto::Role;
use xsan_trust::Caller;

/// The callers of a call. A node may make every call but those of peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Strangers too.
    Anyone,
    /// Viewers, tenants and operators.
    User,
    /// Viewers and operators.
    Viewer,
    /// Tenants and operators.
    Tenant,
    Operator,
    Node,
    /// A node that has proved its key, even while the cluster is still open.
    NodeKey,
    /// Only a node of another cluster. It may make no other call but those for anyone.
    Peer,
}

/// One line of the table.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    pub service: &'static str,
    pub call: &'static str,
    pub need: Need,
    /// Whether the audit records each call. It records refusals of all calls.
    pub is_audited: bool,
}

macro_rules! rules {
    (@audited changes) => { true };
    (@audited other) => { false };
    ($( $service:ident { $( $need:ident $kind:ident: $($call:ident)+; )+ } )+) => {
        /// All calls.
        pub const RULES: &[Rule] = &[$($($(
            Rule {
                service: stringify!($service),
                call: stringify!($call),
                need: Need::$need,
                is_audited: rules!(@audited $kind),
            },
        )+)+)+];
    };
}

// `other` calls read, move data, or repeat many times for one change that is audited.
rules! {
    Cluster {
        Anyone other: GetAuthority;
        Anyone changes: Pair;
        Peer other: ReadMirrors;
        Peer changes: DemoteMirror;
        User other: ClusterStatus GetMap ListVolumes GetVolume ListPolicies ListSnapshots ListTasks ListBuckets
            ListObjectStores ListFileSnapshots ListGateways ListKeys PerfStats ListEvents ListUsers ListMissing
            MeasureStore ListNvmeHosts ListTenantQuotas;
        User changes: CertifyUser;
        Viewer other: GetNode PlanPolicyChange PlanJoin LocateBlock ListPool ListGuests ScrubStatus Health GetHistory
            PlanStop CheckNetwork ListPeers ListMirrors ListBackupSchedules;
        Tenant other: ReportTask FlushSnapshot GetNvmeHost;
        Tenant changes: CreateVolume ResizeVolume DeleteVolume RenameVolume SetVolumeAccess TakeOverVolume
            CreateSnapshots DeleteSnapshot RollBackVolume CloneSnapshot FlattenVolume AcceptLoss
            BeginTask ChangeInTask EndTask CancelTask CreateBucket CreateKey DeleteKey
            CreateFileSystem DeleteFileSystem CreateFileSnapshot DeleteFileSnapshot RollBackFileSystem
            AddNvmeHost DeleteNvmeHost ExportVolume UnexportVolume;
        Operator other: ListAudit ListApplicants GetPass UseFile LockFile ResizeFile SetPoolServer ReadLogs
            ListWebhooks GetMirrorGuest;
        Operator changes: LimitVolume SetVolumePolicy CreatePolicy ChangePolicy DeletePolicy SetStorePolicy
            ApplyPolicyChange
            ServePool DefinePool SetOvercommit SetFileOwner AttachDisk DetachDisk SnapshotGuest OpenVhost CloseVhost
            SetMaintenance SetVoting BackUpState RemoveNode ChangeSettings FinishUpgrade StartScrub StopScrub
            SecureCluster RotateAuthority CreateToken ApproveNode CreateUser DeleteUser ChangeDevice
            SetWebhook DeleteWebhook CreatePeerToken AddPeer ChangePeer DeletePeer CreateMirror ChangeMirror
            PromoteMirror RejoinMirror DeleteMirror SetBackupSchedule RunBackupSchedule DeleteBackupSchedule
            SetTenantQuota DeleteTenantQuota;
    }
    Raft {
        Anyone changes: Join;
        Anyone other: CompareAncestry;
        Node other: Vote PreVote AppendEntries InstallSnapshot TransferLeader LookUpMember Propose ProposeGroups
            ReportSlow ReportSpace LocalStatus LocalPerf LocalBlock LocalEvents LocalGuests LocalGuestStays
            LocalFlush LocalUsage LocalAudit LocalRoster LocalHistory LocalLogs LocalChangeDevice Introduce Rejoin
            LocalCheckNetwork LocalQuotas;
        NodeKey other: FetchRoster FetchAuthority GetBeatKey;
    }
    Objects {
        User other: DescribeBucket ListServices DescribeFileSystem;
        Tenant other: PutObject GetObject DescribeObject ListObjects DeleteObject SaveBucket MarkBucket ListValues;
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
    Work {
        Node other: WatchWork LocatePoint MeasureRoom ReportTransfer ReportBackup;
    }
    MetaLink {
        Node other: WatchCatalog RefreshCatalog Resign FenceGateway AddBucket RemoveBucket OpenFileSnapshot
            CloseFileSnapshot RecordEvent ReadClocks MarkLocks;
    }
}

impl Rule {
    /// Finds the rule for the path of a request, for example `/xsan.v1.Cluster/GetMap`.
    pub fn of(path: &str) -> Option<&'static Self> {
        let (service, call) = path.strip_prefix('/')?.split_once('/')?;
        let (_, service) = service.rsplit_once('.')?;
        Self::named(service, call)
    }

    /// Finds the rule of a call.
    pub fn named(service: &str, call: &str) -> Option<&'static Self> {
        RULES.iter().find(|rule| rule.call == call && rule.service == service)
    }

    /// Whether only nodes make the call, or hosts that want to become one. Client addresses refuse it.
    pub fn is_between_nodes(&self) -> bool {
        matches!(self.need, Need::Node | Need::NodeKey) || self.service == "Raft"
    }

    /// Whether the caller may make the call.
    pub fn allows(&self, caller: &Caller) -> bool {
        match (self.need, caller.role()) {
            (Need::NodeKey, _) => caller.node.is_some(),
            (Need::Peer, _) => caller.peer.is_some(),
            (Need::Anyone, _) | (_, Role::Node) => true,
            (Need::Node, _) | (_, Role::Stranger | Role::Peer) => false,
            (_, Role::Operator) | (Need::User, _) => true,
            (need, role) => {
                matches!((need, role), (Need::Viewer, Role::Viewer) | (Need::Tenant, Role::Tenant))
            }
        }
    }
}
