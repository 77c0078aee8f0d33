//! The space that a metadata volume holds ahead of its database, so that a checkpoint never waits for a full cluster.
//!
//! redb doubles its file when it has no free page, and may then write the last page first. So the reserve covers the next
//! length of the file. If the cluster cannot give it, the file has just doubled, and its free half serves the deletions.
//! These copy each page that they change, so the free pages must hold the copies of one checkpoint.

use crate::volume::CHUNK_BYTES;

/// The least reserve.
pub const BYTES_MIN: u64 = 32 << 20;
/// The most by which redb grows its file at once.
const GROWTH_BYTES_MAX: u64 = 4 << 30;
/// The most that the change of one key copies.
const KEY_BYTES: u64 = 8 << 10;

/// The end of the reserve of a file.
pub fn end_of(file_bytes: u64) -> u64 {
    (file_bytes + file_bytes.clamp(BYTES_MIN, GROWTH_BYTES_MAX)).next_multiple_of(CHUNK_BYTES)
}

/// New data that may wait for a checkpoint. A record takes up to twice its size, so half of the possible growth stays.
pub fn budget_bytes(file_bytes: u64) -> u64 {
    let longest = file_bytes << (end_of(file_bytes) / file_bytes.max(1)).ilog2();
    let growth = if file_bytes < BYTES_MIN { longest - file_bytes } else { BYTES_MIN };
    growth.min(BYTES_MIN) / 4
}

/// The same while the reserve is incomplete. New records then only take the place of `spare_bytes` of deleted ones.
pub fn short_budget_bytes(spare_bytes: u64) -> u64 {
    if spare_bytes < 32 << 10 { 0 } else { (spare_bytes / 2).min(1 << 20) }
}

/// The keys that one checkpoint may change while the reserve is incomplete.
pub fn short_keys_max(file_bytes: u64) -> usize {
    (file_bytes / 8 / KEY_BYTES).max(256) as usize
}

/// Whether an empty commit must free the pages that the last one has copied. redb frees them only at the end of the next.
pub const fn must_free_first(file_bytes: u64, last_keys: u64) -> bool {
    last_keys * KEY_BYTES >= file_bytes / 16
}

/// Whether a compaction shortens the file by an eighth. It leaves no free page, so the next commit doubles the file again.
pub const fn is_worth_compacting(file_bytes: u64, live_bytes: u64) -> bool {
    2 * live_bytes <= file_bytes - file_bytes / 8
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use redb::backends::InMemoryBackend;
    use redb::{ReadableDatabase, StorageBackend, TableDefinition};

    use super::{budget_bytes, end_of, is_worth_compacting, must_free_first, short_keys_max};
    use crate::database::live_bytes;

    const RECORDS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("records");

    /// A file that refuses to grow beyond the space that it has.
    #[derive(Clone, Debug, Default)]
    struct Bounded(Arc<(InMemoryBackend, AtomicU64)>);

    impl Bounded {
        fn provide(&self, bytes: u64) {
            self.0.1.store(bytes, Ordering::Relaxed);
        }
    }

    impl StorageBackend for Bounded {
        fn len(&self) -> io::Result<u64> {
            self.0.0.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.0.0.read(offset, out)
        }

        fn set_len(&self, length: u64) -> io::Result<()> {
            if length > self.0.1.load(Ordering::Relaxed) {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.0.0.set_len(length)
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.0.0.write(offset, data)
        }
    }

    fn commit(database: &redb::Database, numbers: impl Iterator<Item = u64>, value: Option<&[u8]>) {
        let transaction = database.begin_write().unwrap();
        let mut table = transaction.open_table(RECORDS).unwrap();
        for key in numbers.map(u64::to_be_bytes) {
            drop(match value {
                Some(value) => table.insert(&key[..], value).unwrap(),
                None => table.remove(&key[..]).unwrap(),
            });
        }
        drop(table);
        transaction.commit().unwrap();
    }

    /// The reserve was an eighth of the file. A doubling went beyond it, and the checkpoint waited for good in a full cluster.
    /// The same happened after a compaction that had freed less than half.
    #[test]
    fn the_database_stays_within_its_reserve() {
        // Such a record takes two pages.
        let (file, value) = (Bounded::default(), [1; 4100]);
        file.provide(end_of(0));
        let mut database = redb::Builder::new().create_with_backend(file.clone()).unwrap();
        let mut count = 0;
        while file.len().unwrap() < 96 << 20 {
            let length = file.len().unwrap();
            file.provide(end_of(length));
            let first = count;
            count += budget_bytes(length) / value.len() as u64;
            commit(&database, first..count, Some(&value));
        }
        // From here on, the cluster is full.
        let length = file.len().unwrap();
        file.provide(length);
        let live = |database: &redb::Database| {
            live_bytes(&database.begin_read().unwrap().open_table(RECORDS).unwrap()).unwrap()
        };
        let mut sixteenths = 0..16;
        while !is_worth_compacting(length, live(&database)) {
            commit(&database, (sixteenths.next().unwrap()..count).step_by(16), None);
        }
        assert!(sixteenths.start > 0);
        database.compact().unwrap();
        commit(&database, count..count + 100, Some(&value));
        assert!(file.len().unwrap() < length);
    }

    /// Each commit changes most pages, or as many as it may. The service reads the last one meanwhile.
    #[test]
    fn scattered_deletions_fit_a_full_cluster() {
        for is_short in [false, true] {
            let (file, mut count) = (Bounded::default(), 0);
            file.provide(u64::MAX);
            let database = redb::Builder::new().create_with_backend(file.clone()).unwrap();
            while file.len().unwrap() < 20 << 20 {
                commit(&database, count..count + 1000, Some(&[1; 500]));
                count += 1000;
            }
            // The file has just doubled. With a whole reserve, it is filled further.
            let length = file.len().unwrap();
            let more = if is_short { count / 2 } else { count * 4 / 5 };
            commit(&database, count..count + more, Some(&[1; 500]));
            count += more;
            assert_eq!(file.len().unwrap(), length);
            file.provide(if is_short { length } else { 2 * length });
            let keys = if is_short { short_keys_max(length) as u64 } else { count / 4 };
            for first in 0..3 {
                let _base = database.begin_read().unwrap();
                if must_free_first(file.len().unwrap(), keys) {
                    commit(&database, 0..0, None);
                }
                commit(&database, (first..count).step_by((count / keys) as usize), None);
            }
        }
    }

    #[test]
    fn every_length_has_a_budget() {
        for file_bytes in (1..200).map(|quarters| quarters << 18).chain([4096, 1 << 30, 9 << 30]) {
            assert!((2 << 20..=8 << 20).contains(&budget_bytes(file_bytes)), "{file_bytes}");
        }
    }
}
