//! The table of health checks that `xsan-cli health` reports.
//!
//! Each check has a code name, a severity, a description and an action for the operator.
//! The control plane evaluates the checks: `controlplane/api/src/observe/health.rs`.
//!
//! Invariants
//! - Code names never change, because monitoring programs compare them.
//! - `docs/health.md` is generated from this table; a test compares them.

pub mod cores;

use crate::error::Code;

/// The severity of a finding. `xsan-cli health` exits with the highest severity that it found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Severity {
    /// Normal operation. The operator may want to know it.
    Info = 0,
    /// All I/O continues, but the cluster tolerates fewer failures than it should.
    Warning = 1,
    /// Some I/O has stopped or will stop soon, or the state of the cluster is unknown.
    Error = 2,
}

impl Severity {
    pub const ALL: &'static [Self] = &[Self::Info, Self::Warning, Self::Error];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Info => "info",
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }

    /// Returns the severity with this name, or `None` if only a newer release knows the name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|severity| severity.name() == name)
    }
}

/// A store that is fuller than this is reported as nearly full, in percent.
const NEARFULL_PERCENT: u64 = 85;
/// A store that is fuller than this is reported as full, in percent.
const FULL_PERCENT: u64 = 95;

/// Returns the check that reports a store of this fill level, if any.
pub fn fill_check(used_bytes: u64, capacity_bytes: u64) -> Option<Check> {
    match fill_percent(used_bytes, capacity_bytes) {
        percent if percent > FULL_PERCENT => Some(Check::StoreFull),
        percent if percent > NEARFULL_PERCENT => Some(Check::StoreNearfull),
        _ => None,
    }
}

/// Returns the used share in percent, rounded down. A store without capacity has 0 %.
pub fn fill_percent(used_bytes: u64, capacity_bytes: u64) -> u64 {
    used_bytes.saturating_mul(100).checked_div(capacity_bytes).unwrap_or(0)
}

macro_rules! checks {
    ($( $name:ident $code:literal $severity:ident $what:literal $remedy:literal; )*) => {
        /// A health check, with its code name, severity, description and action.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Check { $( #[doc = $what] $name, )* }

        impl Check {
            /// Every check, in the order of the table.
            pub const ALL: &'static [Check] = &[ $( Check::$name, )* ];

            /// The code name, which programs compare.
            pub const fn code(self) -> &'static str {
                match self { $( Check::$name => $code, )* }
            }

            pub const fn severity(self) -> Severity {
                match self { $( Check::$name => Severity::$severity, )* }
            }

            /// The description of the finding.
            pub const fn what(self) -> &'static str {
                match self { $( Check::$name => $what, )* }
            }

            /// The action that the operator should take.
            pub const fn remedy(self) -> &'static str {
                match self { $( Check::$name => $remedy, )* }
            }
        }
    };
}

checks! {
    NoLeader           "NO_LEADER"           Error   "the control plane has no leader, so the other findings may be outdated" "start the nodes that are down, until a majority of the voters is up; if they are lost for good, recover the cluster with xsan-node --recover";
    StateUnknown       "STATE_UNKNOWN"       Error   "a node counts as up, but its report is missing or outdated, so other findings may be missing" "stop no node now; wait with xsan-cli health --wait; if the finding stays, check that the nodes reach each other's control port";
    DataLost           "DATA_LOST"           Error   "a volume, object store or file system has lost data, so reads of these parts fail" "restore a backup under a new name, or go on without that data: xsan-cli volume accept-loss NAME, or the same with bucket or fs; that needs a finished upgrade";
    GroupsUnavailable  "GROUPS_UNAVAILABLE"  Error   "groups have too few live replicas, so their I/O has stopped" "start the nodes that are down; after a recovery, follow NODE_FENCED instead";
    RequestsWaiting    "REQUESTS_WAITING"    Error   "a client request has waited for 10 s or more; after 30 s a request of a volume fails" "follow the other findings; xsan-debug why VOLUME shows what the request waits for, and xsan-cli network check tests the links";
    ColdUnavailable    "COLD_UNAVAILABLE"    Error   "groups have too few live keepers, so reads of their cold data wait or fail" "start the nodes that are down; do not remove them with --force, unless they are lost for good";
    ColdDataLost       "COLD_DATA_LOST"      Error   "some cold data has too few intact fragments or no replica left, so its reads fail with error 217 or 218" "restore a backup under a new name, or go on without that data: xsan-cli volume accept-loss NAME; that needs a finished upgrade";
    StoreFailed        "STORE_FAILED"        Error   "a store has failed or cannot be opened; its replicas are rebuilt on other stores if copies and space exist" "if the device is missing or lacks its key, correct that, and restart the node if this finding stays; otherwise run xsan-cli device replace, or device remove and device add if the new disk takes its path; if GROUPS_UNAVAILABLE shows too, keep the device, which may have the only copy";
    DeviceHangs        "DEVICE_HANGS"        Error   "a device answers no request, without reporting an error; other replicas serve its data" "look for the disk and its controller in the log of the kernel; the store returns by itself when the disk answers; otherwise disconnect the disk, and run xsan-cli device replace";
    ClusterSplit       "CLUSTER_SPLIT"       Error   "since a recovery, two separate clusters serve the same volumes; their writes cannot be merged" "choose the side that stays, and stop the clients of the other; copy the data that you need from there; then stop its nodes, delete their data directories, and let them join as new nodes";
    StoreFull          "STORE_FULL"          Error   "a store is more than 95 % full; it will soon refuse writes" "delete or trim data, or add devices or nodes";
    DataDirFull        "DATA_DIR_FULL"       Error   "the data directory of a node has less than 64 MiB of free space; the node stops when the space is used up" "free space on the file system of the data directory, or enlarge it";
    DataDirFailing     "DATA_DIR_FAILING"    Error   "a node cannot note in its data directory that a store may lack writes, or how far it has got" "make the directory writable, on another device than the stores; replace each store of the node that has failed, and only then restart the node";
    ScrubErrors        "SCRUB_ERRORS"        Error   "the last scrubs of a group found replicas that differ, or damaged pages that no replica or fragment can repair" "find the blocks in the log of the group's primary and restore their data; then scrub the group again: xsan-cli scrub start --deep --group G";
    ServiceAbsent      "SERVICE_ABSENT"      Error   "no node runs the service of an object store or file system, so its buckets or files do not answer" "follow the other findings; any node whose xsan-meta and data process run can take the service";
    StoreDataLost      "STORE_DATA_LOST"     Error   "an object store or file system has lost data, so some of its reads and writes fail for good" "copy out the data that can still be read; then run xsan-cli bucket delete --lost for each of its buckets, or xsan-cli fs delete --force";
    WritesLost         "WRITES_LOST"         Error   "all replicas lost power while a client that still runs had unflushed writes, so its flushes fail with error 364" "stop the guest or client, start it again, and check its file systems; an NVMe host must close its devices, also below LVM, end all its paths, and connect again once xsan-cli nvme host show lists none; the finding ends when the client has closed the volume";
    NvmeNoPath         "NVME_NO_PATH"        Error   "an NVMe host is connected, but none of its paths has become active, so its I/O waits" "a path becomes active when the control plane has a leader and every node that is up answers; remove the findings about these";
    NvmeTwins          "NVME_TWINS"          Error   "two machines connect with the NQN of one NVMe host; the I/O of one of them waits or is refused" "give one of them its own /etc/nvme/hostnqn and /etc/nvme/hostid, and add it as another host; if both addresses belong to one machine, disconnect it, and name each with xsan-cli nvme host add --replace --network";
    MirrorNoPrimary    "MIRROR_NO_PRIMARY"   Error   "a failover of a mirror has not ended, so neither site serves its volumes" "wait while xsan-cli mirror status shows progress; else run xsan-cli mirror promote NAME at the site that should serve";
    MirrorDiverged     "MIRROR_DIVERGED"     Error   "the other site has taken over a mirror, so later writes at this site are not mirrored, and new clients are refused" "stop the guests here, then run xsan-cli mirror rejoin NAME; it keeps the present content as a snapshot";
    GuestPaused        "GUEST_PAUSED"        Error   "a guest is paused because one of its volumes fails, or because it is protected and its node has no lease" "follow the other findings; the node continues the guest when the cause has ended";
    GuestDown          "GUEST_DOWN"          Error   "guests ran on a host whose node is down, or a guest that should run does not start" "start the node that is down, or give a host the memory, network, pool or file that the guest lacks; xsan-cli vm start then starts the guest, a protected one also on another host";
    DiskDisconnected   "DISK_DISCONNECTED"   Error   "a disk of a running guest does not come back by itself" "stop the guest and start it again; a vhost-user disk needs reconnect enabled, and must not be hot-plugged";
    PoolServerDown     "POOL_SERVER_DOWN"    Error   "xsan-pool does not run on a host that has libvirt pools; files that were open are broken" "the node starts it again; if the finding stays, read the log of xsan-pool on that host";
    AuthorityExpired   "AUTHORITY_EXPIRED"   Error   "the authority has expired, so clients with credentials refuse the nodes" "run xsan-cli cluster rotate as root on a node, then xsan-cli user export for each user";
    ClockWrong         "CLOCK_WRONG"         Error   "a clock is or was so wrong that clients are refused: S3 allows 15 minutes, and the certificate of a node 29 days" "correct the clock; if the finding names the authority, then run xsan-cli cluster rotate as root on a node, and xsan-cli user export for each user";
    LinkBroken         "LINK_BROKEN"         Warning "a node cannot reach a port of another node; the cluster works around that, and tolerates fewer failures" "check firewalls, routes, cables and the MTU between them; xsan-cli network check tests all links";
    NodeIsolated       "NODE_ISOLATED"       Warning "a node is set aside because of broken links; its replicas may be out of service, and its clients may fail" "repair the links that LINK_BROKEN names, or move its clients to another node; the node returns by itself after link-trust-delay";
    KeyUnusable        "KEY_UNUSABLE"        Warning "storage.key_command no longer prints the key of an open store, so the store would stay closed after a restart" "do not restart the node; correct the command, which the node tries again each minute";
    FoundedTwice       "FOUNDED_TWICE"       Warning "a node has lost its data directory and founded a second cluster of the same name, which has none of the volumes" "stop that node and delete its data directory; in the first cluster, run xsan-cli node remove --force NODE, and let it join as a new node";
    DataDirSlow        "DATA_DIR_SLOW"       Warning "the data directory of a node hangs, or takes so long for a flush that elections can fail" "move the data directory to a faster device, or raise network.election_timeout on all nodes";
    StateBackupStopped "STATE_BACKUP_STOPPED" Warning "xsan-cli cluster backup --follow has stopped, so a restore may refuse its file" "start that command again; to do without it, run it once without --follow";
    AuthorityExpiring  "AUTHORITY_EXPIRING"  Warning "the authority expires within a year, and with it all credentials of users" "run xsan-cli cluster rotate, then xsan-cli user export for each user";
    SecuringUnfinished "SECURING_UNFINISHED" Warning "xsan-cli cluster secure was interrupted: the cluster is still open, and no node can join" "repeat xsan-cli cluster secure";
    GuestReplaced      "GUEST_REPLACED"      Warning "a guest has lost a volume to another client, and never gets it back" "end the guest on that host with virsh destroy; a new start is no problem";
    GuestUnprotected   "GUEST_UNPROTECTED"   Warning "a protected guest would not restart if its host or its room died now" "give another host the memory, network or pool that the message names, or remove the local device; xsan-cli vm unprotect ends the protection";
    PoolInactive       "POOL_INACTIVE"       Warning "libvirt on a host has deactivated a pool; at its next start, libvirtd may end the guests with disks in it" "the node starts pools that have autostart; else run virsh pool-start POOL on that host";
    NodeDown           "NODE_DOWN"           Warning "a node is down: the cluster receives no heartbeats from it" "start the node; if it must stay down, set it to maintenance or remove it";
    NodeFenced         "NODE_FENCED"         Warning "the cluster was recovered without a node; data that only this node holds is missing" "if the node has survived, start it once with xsan-node --recover --join-address IP:PORT; else give it up with xsan-cli node remove --force NODE";
    MinimumLowered     "MINIMUM_LOWERED"     Warning "since a recovery, groups accept writes with fewer replicas than their policy asks for" "add nodes; the usual minimum returns by itself";
    SnapshotsFailing   "SNAPSHOTS_FAILING"   Warning "scheduled snapshots cannot be taken" "the schedule tries again by itself; xsan-cli snapshot list shows the age of the last snapshots";
    DataDown           "DATA_DOWN"           Warning "the control process of a node runs, but its data process does not serve I/O" "find the reason in the log of the node";
    NoQuorumMargin     "NO_QUORUM_MARGIN"    Warning "the control plane stops if one more voter or failure domain fails" "start any voter that is down; the loss of one node is tolerated only with three nodes or more, and the third needs no disks";
    GroupsDegraded     "GROUPS_DEGRADED"     Warning "groups have fewer live replicas or fragments than configured" "start the nodes that are down, or wait until the resync is complete";
    RoomMissing        "ROOM_MISSING"        Warning "groups of a policy with two rooms have no live replica in one of them, so they do not survive the loss of the other room" "start the nodes of that room, or repair its link, and wait for the resync; if it is lost for good, join new nodes with its failure domain, or give the policy --per-domain 1";
    GroupsAtRisk       "GROUPS_AT_RISK"      Warning "the I/O of some groups stops if one more node or store fails" "do not stop any other node until the resync is complete";
    SpaceMissing       "SPACE_MISSING"       Warning "some replicas or fragments are not created because no store has room for them" "add devices or nodes, or delete or trim data; they are created as soon as there is room";
    StoreNearfull      "STORE_NEARFULL"      Warning "a store is more than 85 % full" "delete or trim data, or add devices or nodes";
    WritesSlowed       "WRITES_SLOWED"       Warning "clients fill a store faster than its replicas move to others, so writes that need new space wait, with all requests behind them" "wait until the replicas have moved; if it repeats, add a device to the fullest node, or give its volumes a policy with --locality any";
    DirectoryNearfull  "DIRECTORY_NEARFULL"  Warning "the data directory or the log directory of a node has less than 512 MiB of free space" "free space on its file system, or enlarge it; a node cannot run without space in its data directory";
    ChecksumErrors     "CHECKSUM_ERRORS"     Warning "a device returned pages that do not match their checksums" "replace the device if it keeps needing repairs; if pages stay unrepaired, xsan-cli scrub start --deep reports whether all their replicas are damaged";
    CacheUnused        "CACHE_UNUSED"        Warning "a cache device is missing, cannot be used, or has failed a write, so reads are slower" "connect the device, and restart the node if this finding stays; or release it with xsan-cli device remove";
    DeviceNotErased    "DEVICE_NOT_ERASED"   Warning "the erasure of a removed device has stopped, so the disk may still have data" "connect the disk, and restart the node; or erase the disk by other means, and repeat xsan-cli device remove to end this finding";
    ScrubOverdue       "SCRUB_OVERDUE"       Warning "groups were not scrubbed for twice the configured interval" "raise scrub-rate, or find out with xsan-cli scrub status why their nodes are always busy";
    ScrubUnrepaired    "SCRUB_UNREPAIRED"    Warning "the last deep scrubs found damaged fragments whose keepers were full or did not answer; that data survives fewer failures" "free space or add devices, and start the nodes that are down; then run xsan-cli scrub start --deep";
    RebuildLate        "REBUILD_LATE"        Warning "at the present rate, missing replicas need more than a day to be rebuilt" "raise the share of rebuilds with xsan-cli cluster set rebuild-weight, or lower the load of clients";
    ShardUnpinned      "SHARD_UNPINNED"      Warning "a shard has lost its core and shares others, because the core is offline or has left the node's cpuset" "give the core back, or choose others in dataplane.cores and restart the node";
    ConnectionsFull    "CONNECTIONS_FULL"    Warning "a node refuses clients of NBD and NVMe over TCP, because network.max_connections are connected; the guests of its host are not affected" "close connections that are not needed, or raise network.max_connections and restart the node";
    DescriptorsFull    "DESCRIPTORS_FULL"    Warning "a node refuses new clients, because its data process has too few file descriptors" "close connections that are not needed, or raise LimitNOFILE of the service and restart the node";
    SlowMember         "SLOW_MEMBER"         Warning "a node answers much later than the other nodes" "check its devices and its network; with xsan-cli cluster set slow-nodes demote, clients do not wait for slow nodes";
    SeveralWriters     "SEVERAL_WRITERS"     Warning "clients on several nodes write to one volume" "stop all clients but one, because a usual file system is destroyed by this; for a cluster file system, run xsan-cli volume set NAME --access shared";
    PolicyNotMet       "POLICY_NOT_MET"      Warning "volumes have the name of a policy as a label, but lack its encryption, its replicas or its snapshots" "make each follow the policy: xsan-cli volume set NAME --policy POLICY";
    ClockSkew          "CLOCK_SKEW"          Warning "the clock of a node differs by more than one second" "synchronise the clock; leases do not depend on it, but the times of logs and schedules do, and so do TLS and the signatures of S3";
    RemovalWaits       "REMOVAL_WAITS"       Warning "a node that is being removed holds no replica, but clients still have volumes open there" "move the clients of the named volumes to another node; if the node is down, its clients are forgotten after down-out-interval, or at once with xsan-cli node remove --force NODE";
    VolumeIncomplete   "VOLUME_INCOMPLETE"   Warning "an import or restore has stopped; its volume refuses clients" "repeat the command, or undo it with xsan-cli task cancel; if the volume stays incomplete, delete it, or accept it with --keep";
    GatewayDown        "GATEWAY_DOWN"        Warning "a node does not serve objects, or not through S3" "read the log of xsan-meta on that node; if a port is taken, free it or set another in the section metadata, and restart the node";
    NvmeOnePath        "NVME_ONE_PATH"       Warning "an NVMe host has paths to one node only, so its I/O stops while that node is down" "start the nodes that are down; else run the command of xsan-cli nvme host show NAME on the host, and check its network; nvme connect adds a path to any other node";
    NvmePathLeft       "NVME_PATH_LEFT"      Warning "an NVMe host still tries a path to an address that no node has; an unexported device then stays there, and its readers hang" "repeat xsan-cli volume map on the host; or end that path there with nvme disconnect -d, and run xsan-cli nvme host forget-paths NAME";
    NvmePortClosed     "NVME_PORT_CLOSED"    Warning "the cluster has NVMe hosts, and a node cannot listen on a port for them" "free the port, or set dataplane.nvme_port or dataplane.nvme_discovery_port, and restart the node; 0 turns a port off";
    QuotaFull          "QUOTA_FULL"          Warning "a tenant has used up its quota of space, so its writes fail; it can still read, trim and delete" "let the tenant delete data or snapshots, or raise the quota with xsan-cli quota set PREFIX --used";
    DiskFailing        "DISK_FAILING"        Warning "a disk announces its failure, is worn out, or has sectors that it cannot read" "replace it with xsan-cli device replace NODE OLD NEW";
    DiskHot            "DISK_HOT"            Warning "a disk is outside its range of temperatures" "check the fans and the air flow of its host";
    MirrorLate         "MIRROR_LATE"         Warning "the newest complete point of a mirror is older than --late-after, so a disaster would lose more than planned" "follow xsan-cli mirror status; if transfers only take too long, raise --rate, or widen the link";
    MirrorFailing      "MIRROR_FAILING"      Warning "a mirror cannot take, send or store its next point" "check xsan-cli peer list, and xsan-cli health at the other site; the mirror tries again by itself";
    MirrorDamaged      "MIRROR_DAMAGED"      Warning "the newest point of a standby has lost data, or differs from the primary's" "wait for the next point, which copies all data; if DATA_LOST names whole groups, accept that loss first";
    CopyIncomplete     "COPY_INCOMPLETE"     Warning "a mirror or a schedule of backups works, but lacks something that belongs to its members" "add a volume with xsan-cli mirror add, or repeat xsan-cli backup schedule create with --replace; import an outside file first, and free a name that is taken";
    BackupLate         "BACKUP_LATE"         Warning "the last good backup of a schedule is older than --late-after" "follow xsan-cli backup schedule list; a schedule with a directory needs its node";
    BackupFailed       "BACKUP_FAILED"       Warning "the last backup of a schedule has failed, or could not delete old points" "xsan-cli backup schedule run NAME tries again at once, and waits for the result";
    BucketRuleFlawed   "BUCKET_RULE_FLAWED"  Warning "a stored access policy, expiry rule or notification of a bucket may not do what its author meant" "correct it, and set it again with the S3 client of the bucket; if it is right, set it again unchanged";
    WebhookFailing     "WEBHOOK_FAILING"     Warning "a webhook does not take the notifications of buckets; they wait, and changes of these buckets are refused when 100,000 wait" "repair its server, correct it with xsan-cli webhook set, or drop its notifications with xsan-cli webhook delete";
    LimitNear          "LIMIT_NEAR"          Warning "the cluster has reached 80 % of one of its limits" "delete what you no longer need, or take snapshots less often";
    MergesBehind       "MERGES_BEHIND"       Warning "the layers of deleted snapshots wait for their merge: more than two for each volume, and at least 1,000" "follow the other findings; if the number keeps growing, take snapshots and points of mirrors less often";
    TaskStalled        "TASK_STALLED"        Warning "a move or an erasure makes no progress" "follow the other findings; if stores are at the fill limit, raise it, add devices, or delete data outside the moving family; xsan-cli task cancel reverses any move but that of volume flatten --copy";
    NodeMaintenance    "NODE_MAINTENANCE"    Info    "a node is in maintenance: it leads no group, and its replicas are not rebuilt elsewhere while it is down" "when the work is done: xsan-cli node maintenance NODE off";
    MirrorPaused       "MIRROR_PAUSED"       Info    "a mirror is paused, so its standby gets no new points" "run xsan-cli mirror resume NAME at the site that has paused it";
    MirrorLeftovers    "MIRROR_LEFTOVERS"    Info    "a standby keeps volumes that the primary has deleted, or has taken out of the mirror" "if they are not needed, run xsan-cli mirror remove NAME VOLUME, and delete them";
    MirrorOutsiders    "MIRROR_OUTSIDERS"    Info    "since a failover, files or buckets of this site lie beside those of a mirror, and are not mirrored" "if they belong to the mirror, add them with xsan-cli mirror add NAME POOL/FILE, or with --store STORE";
    WritesRefused      "WRITES_REFUSED"      Info    "writes to a volume have failed in the last hour, because a store was full" "check its clients for errors; xsan-cli device list shows the full devices, and one that is full stops writes although others have room";
    DiskUnprotected    "DISK_UNPROTECTED"    Info    "a disk of a running guest would fail at a restart of its node, or another client can write beside the guest" "define the disk with xsan-cli vm attach, and end the other client";
    PoolFileExclusive  "POOL_FILE_EXCLUSIVE" Info    "a file of a pool is exclusive, so libvirt on other hosts waits for it while it is open" "run xsan-cli volume set NAME --access any; holds and locks keep other writers out";
    DevicesMissing     "DEVICES_MISSING"     Info    "replicas or fragments are on other devices than a policy asks for, because the cluster has too few of these, or they are full" "add devices of this kind; the data then moves there";
    PolicyNotFollowed  "POLICY_NOT_FOLLOWED" Info    "volumes have the name of a policy as a label, but other values" "make each follow the policy: xsan-cli volume set NAME --policy POLICY";
    DeviceUnderused    "DEVICE_UNDERUSED"    Info    "a device keeps the size or the number of stores of its format" "to format it again, run xsan-cli device remove and then device add; or correct the configuration";
    ScheduleUnused     "SCHEDULE_UNUSED"     Info    "the schedule of a policy takes no snapshots of buckets, nor of file systems before an upgrade is finished" "for a bucket, use xsan-cli bucket set --versioning on instead, and end this finding with a policy that has no snapshots; for a file system, finish the upgrade";
    RestoreUnfinished  "RESTORE_UNFINISHED"  Info    "the restore of a file system or bucket has not ended, so some of its data is missing" "wait if it still runs; else repeat the restore of a bucket, or delete a file system and restore again; if the point is damaged, restore another one under a new name; deleting the mark accepts the present content";
    NodeLeaving        "NODE_LEAVING"        Info    "a node is being removed; its replicas and fragments move to other nodes" "wait, or cancel the removal: xsan-cli node remove --cancel NODE";
    GroupCountChange   "GROUP_COUNT_CHANGE"  Info    "a pool needs more groups or fewer for its devices; its volumes move to new groups while clients use them" "wait; xsan-cli task list shows the moves, and xsan-cli cluster set group-count-delay off starts no more of them";
    Resync             "RESYNC"              Info    "replicas or fragments are being brought up to date" "wait";
    ScrubRepaired      "SCRUB_REPAIRED"      Info    "the last scrubs of some groups found damaged pages and repaired them" "no action is needed; replace the device if the damage returns";
    ScrubsOff          "SCRUBS_OFF"          Info    "regular deep scrubs are switched off, so damage stays unknown until a client reads it" "switch them on with xsan-cli cluster set deep-scrub-interval 7d, or run xsan-cli scrub start --deep yourself";
    LinkDistrusted     "LINK_DISTRUSTED"     Info    "a link that was broken answers again; the cluster avoids it until it has worked for link-trust-delay" "wait; the delay doubles each time the link breaks again; xsan-cli cluster set link-trust-delay shortens it";
    KeyOutdated        "KEY_OUTDATED"        Info    "a device still needs an earlier key than the first one of storage.key_command" "check that the command prints the new key first, and run xsan-cli device rekey before you delete the earlier one";
    WriteCacheDeclared "WRITE_CACHE_DECLARED" Info   "a store is never flushed, because the configuration or an entry in sysfs declares that its devices have no volatile cache" "if a power failure can lose completed writes of these devices, remove write_cache from the node's configuration and restart the node, or set queue/write_cache to write back";
    NoIoUring          "NO_IO_URING"         Info    "a node uses epoll and threads, which need more system calls than io_uring" "for more speed, remove the cause and restart the node; the data is safe either way";
    BuffersUnlocked    "BUFFERS_UNLOCKED"    Info    "a node cannot lock its buffers, so small writes take up to a quarter more CPU time" "for more speed, raise the memlock limit and restart the node; the data is safe either way";
    ShardCoreShared    "SHARD_CORE_SHARED"   Info    "a guest is pinned to the core of a shard, so each delays the other" "pin the guest to other cores, or choose others in dataplane.cores and restart the node; xsan-debug cores shows them";
    ShardFar           "SHARD_FAR"           Info    "a shard is on another socket than its disk, or its buffers are on another NUMA node" "for more speed, give dataplane.cores a core near each disk, on a NUMA node with free memory, and restart the node; dataplane.numa \"off\" accepts far buffers";
    PageDown           "PAGE_DOWN"           Info    "a node serves neither its web page nor its metrics" "free the port, or correct the section web of the node's configuration and restart the node";
    ClusterOpen        "CLUSTER_OPEN"        Info    "the cluster is open: anyone who reaches its ports can read and delete everything" "run xsan-cli cluster secure";
    NodeWaits          "NODE_WAITS"          Info    "a node has asked to join, and waits for its approval" "run xsan-cli node approve --all, and compare the codes";
    DefaultsOutdated   "DEFAULTS_OUTDATED"   Info    "volumes, pools, buckets, keys, schedules or tenants have settings that are less safe than those of new ones" "run the command that the finding names";
    AuthorityExposed   "AUTHORITY_EXPOSED"   Info    "a removed node still has the key of the authority, so it could pose as a node to clients" "run xsan-cli cluster rotate";
    CredentialsOutdated "CREDENTIALS_OUTDATED" Info  "credentials name an earlier authority; they work until that expires, and allow four rotations" "replace them with xsan-cli user export NAME --replace --out FILE";
    UpgradeUnfinished  "UPGRADE_UNFINISHED"  Info    "every node runs the new release, but the cluster still uses only the features of the old one" "finish the upgrade when no node has to go back to the old release: xsan-cli cluster upgrade finish";
    ProgramsReplaced   "PROGRAMS_REPLACED"   Info    "the programs of a node were replaced while it runs, so a process that restarts gets another release than the others" "restart the node, in maintenance";
    ReleasesMixed      "RELEASES_MIXED"      Info    "the nodes run different releases" "upgrade the other nodes, one at a time";
}

/// Separates a problem from its remedy, where the state or a status has only one text for both.
const ADVICE: &str = "; what to do: ";
/// Leaves the remedy room in the state, which cuts a longer text.
const PROBLEM_BYTES_MAX: usize = 320;

/// The text of an error with its remedy. A finding shows the two apart.
pub fn advise(code: Code, problem: &str, remedy: &str) -> String {
    // The words before it have the same meaning.
    let without_number = |part: &str| part.split_once(')').map_or("", |(_, rest)| rest).to_owned();
    let mut parts = problem.split(" (os error ");
    let mut problem = parts.next().unwrap_or_default().to_owned();
    problem.extend(parts.map(without_number));
    if problem.len() > PROBLEM_BYTES_MAX {
        // Its start names the object, and its end gives the reason.
        let end = problem.ceil_char_boundary(problem.len() - PROBLEM_BYTES_MAX / 2);
        problem.replace_range(problem.floor_char_boundary(PROBLEM_BYTES_MAX / 2)..end, "…");
    }
    with_remedy(&format!("{problem} (error {})", code.number()), remedy)
}

/// The message of a refusal or finding whose remedy is not the usual one of its code.
pub fn with_remedy(problem: &str, remedy: &str) -> String {
    format!("{problem}{ADVICE}{remedy}")
}

/// Returns the problem in a text, and the remedy that `with_remedy` has added.
pub fn split_advice(text: &str) -> (&str, Option<&str>) {
    text.rsplit_once(ADVICE).map_or((text, None), |(problem, remedy)| (problem, Some(remedy)))
}

/// Returns the content of `docs/health.md`.
pub fn document() -> String {
    let mut page = String::from(
        "# Health\n\nGenerated from `protocol/src/health.rs` by `cargo run -p xsan-protocol --example health`; a test compares them.\n\n\
         `xsan-cli health` lists its findings, the highest severity first. Its exit code is the highest severity:\n\
         0 no finding or info, 1 warning, 2 error. If the cluster does not answer, the exit code is that of\n\
         every other command (`xsan-cli --help`). A finding that an [error](errors/README.md) has caused begins its remedy\n\
         with the one for that error.\n\n\
         | code | severity | what it means | what to do |\n| --- | --- | --- | --- |\n",
    );
    for check in Check::ALL {
        let (code, severity) = (check.code(), check.severity().name());
        page += &format!("| {code} | {severity} | {} | {} |\n", check.what(), check.remedy());
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_sorted_by_severity() {
        let mut codes: Vec<_> = Check::ALL.iter().map(|check| check.code()).collect();
        codes.sort_unstable();
        codes.dedup();
        assert_eq!(codes.len(), Check::ALL.len());
        assert!(Check::ALL.is_sorted_by_key(|check| std::cmp::Reverse(check.severity())));
        for severity in Severity::ALL {
            assert_eq!(Severity::named(severity.name()), Some(*severity));
        }
        assert_eq!(Severity::named("catastrophe"), None);
    }

    #[test]
    fn a_long_problem_keeps_its_reason_and_its_remedy() {
        let problem = format!("repository /{}: Permission denied (os error 13)", "ü".repeat(900));
        let text = advise(Code::RepositoryUnusable, &problem, "mount it");
        let (problem, remedy) = split_advice(&text);
        assert!(text.len() < 450 && problem.ends_with("ü: Permission denied (error 24)"), "{text}");
        assert_eq!((remedy, split_advice("plain")), (Some("mount it"), ("plain", None)));
    }

    #[test]
    fn the_generated_page_matches_the_table() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/health.md");
        let written = std::fs::read_to_string(path).expect("docs/health.md is in the repository");
        assert!(written == document(), "run: cargo run -p xsan-protocol --example health");
    }
}
