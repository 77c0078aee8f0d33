//! The space of files and libvirt pools, as `stat` and `statfs` show it.

use xsan_protocol::proto::{ListPoolReply, Volume};
use xsan_protocol::units::SECTOR_SIZE;

/// A libvirt pool without a limit shows at least the size of its parent, divided by this, as free.
const FREE_DIVISOR: u64 = 10;

fn allocated_bytes(file: &Volume, reply: &ListPoolReply) -> u64 {
    reply.allocated_bytes.get(&file.id).map_or(file.size_bytes, |bytes| file.size_bytes.min(*bytes))
}

/// Returns the allocated sectors of a file.
///
/// Only a file without a size has none. The figure lacks the latest writes, and tar skips a file without sectors.
pub fn sectors(file: &Volume, reply: &ListPoolReply) -> u64 {
    allocated_bytes(file, reply).max(file.size_bytes.min(1)).div_ceil(SECTOR_SIZE.into())
}

/// Returns the size of a libvirt pool and its used part, in bytes.
pub fn of_pool(reply: &ListPoolReply) -> (u64, u64) {
    let parent_bytes: u64 = reply.parents.iter().map(|parent| parent.size_bytes).sum();
    match reply.overcommit_percent.unwrap_or(100) {
        0 => {
            let used: u64 = reply.files.iter().map(|file| allocated_bytes(file, reply)).sum();
            (parent_bytes.max(used + parent_bytes / FREE_DIVISOR), used)
        }
        percent => {
            let limit = u128::from(parent_bytes) * u128::from(percent) / 100;
            // Programs multiply the figures into signed numbers.
            (limit.min(i64::MAX as u128) as u64, reply.used_bytes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(overcommit_percent: Option<u32>, allocated: Option<u64>) -> ListPoolReply {
        ListPoolReply {
            parents: vec![Volume { id: 1, size_bytes: 10_240, ..Volume::default() }],
            files: vec![Volume { id: 2, size_bytes: 20_480, ..Volume::default() }],
            used_bytes: 20_480,
            allocated_bytes: allocated.map(|bytes| (2, bytes)).into_iter().collect(),
            overcommit_percent,
            ..ListPoolReply::default()
        }
    }

    #[test]
    fn a_file_with_a_size_never_shows_no_sectors() {
        let shown = |allocated| {
            let reply = pool(None, allocated);
            sectors(&reply.files[0], &reply)
        };
        assert_eq!([None, Some(0), Some(1024), Some(65_536)].map(shown), [40, 1, 2, 40]);
        assert_eq!(sectors(&Volume::default(), &pool(None, None)), 0);
    }

    #[test]
    fn a_pool_without_a_limit_is_never_full() {
        assert_eq!(of_pool(&pool(None, Some(512))), (10_240, 20_480));
        assert_eq!(of_pool(&pool(Some(250), Some(512))), (25_600, 20_480));
        assert_eq!(of_pool(&pool(Some(0), Some(512))), (10_240, 512));
        assert_eq!(of_pool(&pool(Some(0), None)), (21_504, 20_480));
    }
}
