//! Limits and times that services and gateways share.

use std::time::Duration;

/// The milliseconds of a day.
pub const DAY_MS: u64 = 24 * 3600 * 1000;
/// The unit of extents, in bytes.
pub const PAGE: u64 = xsan_formats::units::PAGE_SIZE as u64;
/// A put of up to this many bytes is stored in the database.
pub const INLINE_BYTES_MAX: usize = 4096;
/// A content of this size gets its extents only from free ranges of this size. That bounds the number of extents of a part.
pub const LARGE_BYTES: u64 = 1 << 20;
/// Largest allocation.
pub const ALLOCATION_BYTES_MAX: u64 = 1 << 30;
/// Most extents in one allocation or release.
pub const EXTENTS_MAX: usize = 256;
/// Largest part, and largest value without parts.
pub const PART_BYTES_MAX: u64 = 5 << 30;
/// Smallest part, except the last one.
pub const PART_BYTES_MIN: u64 = 5 << 20;
/// Most extents of one part.
pub const PART_EXTENTS_MAX: usize = 16_384;
/// Highest number of a part.
pub const PARTS_MAX: u32 = 10_000;
/// Most items in a page of a listing.
pub const PAGE_ITEMS_MAX: u32 = 1000;
/// Most deletions in one request.
pub const DELETIONS_MAX: usize = 100;
/// Most bytes of the encoded attributes of a value.
pub const ATTRIBUTES_BYTES_MAX: usize = 24 << 10;
/// Most bytes of the encoded settings of a bucket.
pub const SETTINGS_BYTES_MAX: usize = 512 << 10;
/// Most notices that wait for one webhook in one object store.
pub const NOTICES_MAX: u64 = 100_000;

/// Largest file.
pub const FILE_BYTES_MAX: u64 = 1 << 50;
/// Longest name in a directory, and of an extended attribute.
pub const NAME_BYTES_MAX: usize = 255;
/// Longest target of a symbolic link.
pub const TARGET_BYTES_MAX: usize = 4095;
/// Most links of an inode.
pub const LINKS_MAX: u32 = i32::MAX as u32;
/// The cookies of `.` and `..` are 1 and this. Those of all other names are higher.
pub const DOT_DOT_COOKIE: u64 = 2;
/// Largest value of an extended attribute.
pub const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
/// Most bytes of the extended attributes of one inode. A name counts four times, so that their list fits 64 KiB.
pub const INODE_ATTRIBUTE_BYTES_MAX: usize = 256 << 10;
/// Most locks of one file.
pub const LOCKS_MAX: usize = 4096;
/// Most extents in a reply about the content of a file.
pub const CONTENT_EXTENTS_MAX: usize = 1024;
/// Most extents that one request adds to a file, or takes from it.
pub const PUBLISH_EXTENTS_MAX: usize = 2048;
/// One transaction of the background work visits about this many records and extents.
pub(crate) const RECLAIM_STEPS: usize = 2048;

/// A request waits this long for a delegation, a lock or a recall. Then the client asks again.
pub const PARKED_MAX: Duration = Duration::from_millis(500);
/// A service answers only within this time of sending a request to its volume that succeeded.
pub const LEASE: Duration = Duration::from_millis(250);
/// A new service waits this long before it serves. The slack covers the drift of two clocks.
pub const TAKEOVER_WAIT: Duration = LEASE.saturating_add(Duration::from_millis(1));
/// Longest lease on a directory.
pub const NAME_LEASE_MAX: Duration = Duration::from_secs(10);
/// After a recall, a directory gets no lease for this long. Hosts that take turns there then need few recalls.
pub const NAME_LEASE_PAUSE: Duration = Duration::from_secs(2);
/// Interval of a session's beats.
pub const BEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A session that is silent for this long ends.
pub const SESSION_SILENT_MAX: Duration = Duration::from_secs(10);
/// The same, once the catalog names another xsan-meta on its node. A new process that it lacks yet is never that silent.
pub const REPLACED_SILENT_MAX: Duration = Duration::from_secs(2);
/// The service of a snapshot ends after this time without a session.
pub const SNAPSHOT_UNUSED_MAX: Duration = Duration::from_secs(5);
/// Interval of checkpoints, while there are changes.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the service's background work.
pub const TICK: Duration = Duration::from_millis(100);
/// A service uses its own wall clock while that is this close to the time of the voters.
pub const CLOCK_SLACK_MS: u64 = 60_000;
/// A client may repeat a change through another node for this long.
pub const REPEAT_WINDOW: Duration = Duration::from_secs(600);
