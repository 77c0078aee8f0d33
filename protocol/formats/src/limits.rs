//! Limits of the system, in one place. Assertions at compile time check how they depend on each other.

use crate::units::{BLOCK_SIZE, PAGE_SIZE};

/// Maximum number of pages in one write, read or append (1 MiB).
pub const PAGES_PER_WRITE_MAX: usize = 256;
/// Maximum number of data bytes in one frame.
pub const FRAME_DATA_MAX: usize = PAGES_PER_WRITE_MAX * PAGE_SIZE;
/// Maximum number of payload bytes in one frame: data, page checksums and the opcode's own part.
pub const FRAME_MAX: usize = FRAME_DATA_MAX + 64 * 1024;
/// Largest message between the two processes of a node: a complete cluster map below feature level `POLICIES`.
pub const LINK_FRAME_MAX: usize = 32 * 1024 * 1024;
/// Entries of a cluster map that are sent in one message.
pub const MAP_PART_BYTES: usize = 4 * 1024 * 1024;
/// Largest answer of the API: a complete cluster map.
pub const API_MESSAGE_MAX: usize = 480 * 1024 * 1024;
/// Number of groups in a common pool of a small cluster, and of the largest one.
pub const GROUPS_PER_POOL: u16 = 256;
pub const GROUPS_PER_POOL_MAX: u16 = 16_384;
/// No pool grows if the common pools would then have more groups together. Every node knows every group.
pub const GROWN_GROUPS_MAX: usize = 40_960;
/// Maximum number of common pools. One store may hold all their groups, and for a while those of removed pools.
/// A pool with a code counts twice, because a store may hold a replica and fragments of each group.
pub const POOLS_MAX: usize = 24;
/// Least number of groups in a pool with a home.
pub const GROUPS_PER_HOME: u16 = 32;
/// Maximum number of pools with a home.
pub const HOME_POOLS_MAX: usize = 2 * NODES_MAX;
/// Maximum number of groups of such pools in one store. Replicas and keepers count alike.
pub const STORE_HOME_GROUPS_MAX: usize = 1024;
/// Maximum number of replicas and keepers in one store. Only pools with more than `GROUPS_PER_POOL` can reach it.
pub const STORE_GROUPS_MAX: usize = POOLS_MAX * GROUPS_PER_POOL as usize + STORE_HOME_GROUPS_MAX;
/// Maximum number of imports, restores and exports, including interrupted ones.
pub const TASKS_MAX: usize = 1024;
/// Maximum number of replicas of a volume.
pub const REPLICAS_MAX: usize = 5;
/// Maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 256;
/// Maximum number of voters in the Raft group.
pub const VOTERS_MAX: usize = 5;
/// The time in which missing replicas should be rebuilt, also beside busy clients.
pub const REBUILD_SECONDS: u64 = 24 * 3600;
/// Maximum number of stores on one device.
pub const DEVICE_STORES_MAX: u8 = 16;
/// Maximum number of shards in a data process.
pub const SHARDS_MAX: usize = 256;
/// Maximum number of volumes and snapshots in a cluster.
pub const VOLUMES_MAX: usize = 131_072;
/// The same below feature level `MANY_SNAPSHOTS`.
pub const VOLUMES_MAX_FOURTH: usize = 32_768;
/// The same below feature level `POLICIES`: a map with all of them must fit into one link message.
pub const VOLUMES_MAX_OLD: usize = 4096;
/// Maximum number of layers in a cluster. Each snapshot adds one.
pub const LAYERS_MAX: usize = 2 * VOLUMES_MAX;
/// The same below feature level `MANY_SNAPSHOTS`.
pub const LAYERS_MAX_FOURTH: usize = 2 * VOLUMES_MAX_FOURTH;
/// Maximum number of policies, without unchanged built-in ones.
pub const POLICIES_MAX: usize = 256;
/// Maximum number of bytes that one volume takes in a map message: its names, attached at every node.
pub const VOLUME_MESSAGE_MAX: usize = 4 * NAME_BYTES_MAX + 1 + SNAPSHOT_NAME_BYTES_MAX + 11 * NODES_MAX + 190;
/// Maximum number of clients that wait for the right to use a volume.
pub const CLAIMS_MAX: usize = 4096;
/// Maximum number of byte ranges of one file that programs have locked. QEMU locks up to eight for each disk.
pub const FILE_LOCKS_MAX: usize = 4096;
/// Maximum number of locked byte ranges in a cluster.
pub const LOCKS_MAX: usize = 262_144;
/// Largest volume. Its block indexes fit 32 bits, and 1 PiB limits the size of the block table.
pub const VOLUME_BYTES_MAX: u64 = 1 << 50;
/// Longest name of a volume, node or cluster, in bytes.
pub const NAME_BYTES_MAX: usize = 128;
/// Longest name of a snapshot, without the name of its volume, in bytes.
pub const SNAPSHOT_NAME_BYTES_MAX: usize = 64;
/// Longest serial number of a virtio disk, in bytes.
pub const SERIAL_BYTES_MAX: usize = 20;
/// Maximum number of guests that hold one volume.
pub const HOLDS_MAX: usize = 4096;
/// Guests of libvirt that the cluster records.
pub const GUESTS_MAX: usize = 8192;
/// Maximum number of object stores and file systems together.
pub const OBJECT_STORES_MAX: usize = 64;
/// The space that the metadata volume of a new object store or file system takes, of one replica.
pub const NEW_STORE_BYTES: u64 = 49 << 20;
/// Maximum number of buckets in a cluster.
pub const BUCKETS_MAX: usize = 10_000;
/// Maximum number of access keys.
pub const ACCESS_KEYS_MAX: usize = 1000;
/// Most webhooks of a cluster.
pub const WEBHOOKS_MAX: usize = 64;
/// Maximum number of patterns of one access key.
pub const KEY_PATTERNS_MAX: usize = 32;
/// Lengths of a bucket's name, in bytes. The name of an object store may be shorter.
pub const BUCKET_NAME_BYTES: std::ops::RangeInclusive<usize> = 3..=63;
/// Longest key of an object, in bytes.
pub const KEY_BYTES_MAX: usize = 1024;
/// Largest object.
pub const OBJECT_BYTES_MAX: u64 = 5 << 40;
/// Most data of an object in one message of the API.
pub const OBJECT_CHUNK_MAX: usize = 1 << 20;
/// Maximum number of values of one key that no write has replaced.
pub const SIBLINGS_MAX: usize = 64;
/// Maximum number of NVMe hosts, and of the controllers and the networks of one.
pub const NVME_HOSTS_MAX: usize = 1024;
pub const NVME_CONTROLLERS_MAX: usize = 8;
pub const NVME_NETWORKS_MAX: usize = 16;
pub const PEERS_MAX: usize = 16;
pub const MIRRORS_MAX: usize = 256;
/// Most quotas of tenants.
pub const QUOTAS_MAX: usize = 1024;
/// The volumes, file systems and object stores of one mirror.
pub const MIRROR_MEMBERS_MAX: usize = 1024;
pub const MIRROR_GUESTS_MAX: usize = 64;
pub const MIRROR_PREFIXES_MAX: usize = 64;
pub const GUEST_DEFINITION_BYTES_MAX: usize = 64 << 10;
/// The highest value of `mirror set --keep`.
pub const MIRROR_KEEP_MAX: u32 = 100;
/// The newest points, the pinned ones, and those that clients or rejoins hold.
pub const MIRROR_POINTS_MAX: usize = 256;
pub const BACKUP_SCHEDULES_MAX: usize = 256;
/// Maximum number of exports: of one volume, to one host, and in a cluster.
pub const VOLUME_EXPORTS_MAX: usize = 32;
pub const HOST_EXPORTS_MAX: usize = 1024;
pub const EXPORTS_MAX: usize = 32_768;
/// Bytes that all namespaces take in a map message. Each export may have a namespace and a registrant of its own.
const NVME_MESSAGES_MAX: usize = EXPORTS_MAX * 192;
/// Maximum number of writes of one group that are in flight at its primary.
pub const GROUP_WRITES_MAX: usize = 512;

const _: () = assert!(FRAME_DATA_MAX <= BLOCK_SIZE);
// Volumes take at most half of a map message. The other half is for nodes and groups.
const _: () = assert!(VOLUMES_MAX_OLD * VOLUME_MESSAGE_MAX <= LINK_FRAME_MAX / 2);
const _: () =
    assert!(VOLUMES_MAX * VOLUME_MESSAGE_MAX + NVME_MESSAGES_MAX + LINK_FRAME_MAX / 2 <= API_MESSAGE_MAX);
const _: () = assert!(STORE_GROUPS_MAX + 3 * GROUPS_PER_POOL as usize <= crate::disk::checkpoint::GROUPS_MAX);
const _: () = assert!(GROUPS_PER_HOME.is_power_of_two());
const _: () = assert!(GROUPS_PER_POOL.is_power_of_two());
const _: () = assert!(VOLUME_BYTES_MAX / BLOCK_SIZE as u64 <= u32::MAX as u64);

/// Whether a pool can have this many groups.
pub const fn is_group_count(count: u16) -> bool {
    count.is_power_of_two() && count <= GROUPS_PER_POOL_MAX
}

/// Time for which a gateway retries a request before its NBD client gets an error.
pub const IO_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(30);
/// Largest `network.heartbeat_interval`.
/// Each answered heartbeat renews the node's lease. This limit allows four attempts per lease.
pub const HEARTBEAT_INTERVAL_MS_MAX: u64 = 375;
/// Smallest `network.election_timeout`. With a lower value, a busy host would lose its leader without reason.
pub const ELECTION_TIMEOUT_MS_MIN: u64 = 400;

/// Most users of a cluster, most keys of one user, and most groups of one user in calls about files.
pub const USERS_MAX: usize = 1024;
pub const USER_KEYS_MAX: usize = 32;
pub const USER_GROUPS_MAX: usize = 64;
/// Most tokens and approvals that wait for their nodes.
pub const INVITATIONS_MAX: usize = 256;
/// Most networks whose clients need no certificate.
pub const ALLOWED_NETWORKS_MAX: usize = 64;
/// Most records of the audit in one reply, and their number for a request without a limit.
pub const AUDIT_RECORDS_MAX: u32 = 5000;
pub const AUDIT_RECORDS_DEFAULT: u32 = 100;

/// Rules for scheduled snapshots in one policy.
pub const SNAPSHOT_RULES_MAX: usize = 4;
/// The period of one rule, from 5 s to a year.
pub const SNAPSHOT_EVERY_MS: std::ops::RangeInclusive<u64> = 5000..=366 * 86_400_000;
/// Snapshots that one rule keeps.
pub const SNAPSHOT_KEEP: std::ops::RangeInclusive<u64> = 1..=1000;

/// The memory that a client on the Unix socket can share with its gateway. Only pages that were used take memory.
pub const WINDOW_BYTES: usize = 8 << 20;
