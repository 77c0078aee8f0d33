//! Records of failed stores, kept in the data directory until the cluster knows of them.
//!
//! A failed flush may lose the writes it covered, and after a restart the store looks intact.
//! The control plane gets a report at once, but the node may restart while the cluster has no leader.
//! So a file records each failure, and the next incarnation of the data process reports it when it registers.
//! The report is in `map::Store::failed_before`.
//!
//! Damage found while a store is opened is recorded too.
//! The process may be killed before it registers, and a later incarnation would not find the damage again.
//!
//! - Each file belongs to one store and one incarnation.
//!   So recording a new failure never conflicts with removing the records of earlier ones.
//! - A second file for each store records its progress, the mark.
//!   A store behind its mark was restored from an older copy, and must not count as a complete replica.
//! - While a removed device is erased, a file names its path. The next incarnation finishes that erasure.
//! - One more file names the last incarnation that flushed all stores when it stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use xsan_common::config;
use xsan_formats::ids::{Incarnation, StoreId};
use xsan_formats::proto::Erasure;

use crate::store::StoreMark;

/// Prefix of the files that record failures. The store and the incarnation follow it.
const PREFIX: &str = "failed-";
/// Prefix of the files that record the progress of a store. The store follows it.
const MARK_PREFIX: &str = "mark-";
/// The content of such a file if the failure was that of the cache device with the journal.
const OF_CACHE: &[u8] = b"cache\n";
/// Prefix of the files that record erasures in progress. The first store of the device follows it.
const ERASE_PREFIX: &str = "erase-";
const FLUSHED_FILE: &str = "flushed";
/// Stands for any earlier incarnation. Real numbers start at 1.
const EARLIER: Incarnation = Incarnation(0);

#[derive(Clone)]
pub struct Failures {
    directory: PathBuf,
    incarnation: Incarnation,
    /// The first record that could not be written. Clones share it.
    problem: Arc<Mutex<Option<String>>>,
    /// The state of each recorded erasure. Clones share it.
    erasing: Arc<Mutex<BTreeMap<StoreId, Erasure>>>,
}

impl Failures {
    /// The records in `directory`, seen from the present `incarnation` of the data process.
    pub fn new(directory: PathBuf, incarnation: Incarnation) -> Self {
        Self { directory, incarnation, problem: Arc::default(), erasing: Arc::default() }
    }

    /// Describes a record that is missing, so that the next incarnation may trust a store too much.
    pub fn problem(&self) -> Option<String> {
        self.problem.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn write(&self, file: &Path, content: &[u8]) -> io::Result<()> {
        config::replace(file, content).inspect_err(|error| {
            let mut problem = self.problem.lock().unwrap_or_else(PoisonError::into_inner);
            problem.get_or_insert_with(|| format!("{} cannot be written: {error}", file.display()));
        })
    }

    /// Records that the store failed in this incarnation. The record is on stable media when it returns.
    pub fn record(&self, store: StoreId, is_of_cache: bool) -> io::Result<()> {
        self.write(&self.failure_file(store, self.incarnation), if is_of_cache { OF_CACHE } else { b"" })
    }

    /// Records that the store may have lost writes of an earlier incarnation.
    /// The record is on stable media when it returns.
    pub fn record_earlier(&self, store: StoreId) -> io::Result<()> {
        self.write(&self.failure_file(store, EARLIER), b"")
    }

    /// Like `record_earlier`. An error is logged, and `problem` reports it.
    pub fn record_doubt(&self, store: StoreId) {
        if let Err(error) = self.record_earlier(store) {
            tracing::error!(%store, %error, "cannot record in the data directory that the store may lack writes");
        }
    }

    fn failure_file(&self, store: StoreId, incarnation: Incarnation) -> PathBuf {
        self.directory.join(format!("{PREFIX}{store}-{}", incarnation.0))
    }

    /// Lets the failure of a closed store count as an earlier one, because the store may open again.
    pub fn on_released(&self, store: StoreId) {
        // A record that stays only makes the next incarnation doubt the store. `problem` reports a missing one.
        if self.record_earlier(store).is_ok() {
            let _ = std::fs::remove_file(self.failure_file(store, self.incarnation));
        }
    }

    /// The store's progress when it was last recorded, or `None` if it never was.
    pub fn mark(&self, store: StoreId) -> io::Result<Option<StoreMark>> {
        let text = match std::fs::read_to_string(self.mark_file(store)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        let mut numbers = text.split_whitespace().map(str::parse);
        match (numbers.next(), numbers.next(), numbers.next()) {
            (Some(Ok(session)), Some(Ok(checkpoint)), None) => Ok(Some(StoreMark { session, checkpoint })),
            _ => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "the progress file does not hold two numbers"))
            }
        }
    }

    /// Records the store's progress. The record is on stable media when it returns.
    pub fn record_mark(&self, store: StoreId, mark: StoreMark) -> io::Result<()> {
        let text = format!("{} {}\n", mark.session, mark.checkpoint);
        self.write(&self.mark_file(store), text.as_bytes())
    }

    /// Records that this incarnation has flushed all stores, and acknowledges nothing more.
    pub fn record_flushed(&self) -> io::Result<()> {
        config::replace(&self.directory.join(FLUSHED_FILE), self.incarnation.0.to_string().as_bytes())
    }

    /// The last incarnation that is known to have done that.
    pub fn last_flushed(&self) -> Option<Incarnation> {
        std::fs::read_to_string(self.directory.join(FLUSHED_FILE)).ok()?.parse().ok().map(Incarnation)
    }

    /// Records that the device of this store must be erased once the node has given it up.
    pub fn begin_erasure(&self, store: StoreId, device: &Path) -> io::Result<()> {
        config::replace(&self.directory.join(format!("{ERASE_PREFIX}{store}")), device.as_os_str().as_bytes())
    }

    /// Sets the progress of an erasure, or the reason why it has stopped.
    pub fn report_erasure(&self, store: StoreId, device: &Path, state: Result<u32, String>) {
        let (device, percent) = (device.display().to_string(), *state.as_ref().unwrap_or(&0));
        let report = Erasure { device, percent, problem: state.err().unwrap_or_default() };
        self.erasing.lock().unwrap_or_else(PoisonError::into_inner).insert(store, report);
    }

    pub fn erasure_reports(&self) -> Vec<Erasure> {
        self.erasing.lock().unwrap_or_else(PoisonError::into_inner).values().cloned().collect()
    }

    /// The unfinished erasures of the disks that were at this path.
    pub fn erasures_at(&self, device: &Path) -> Vec<(StoreId, Erasure)> {
        let mut all = Vec::from_iter(self.erasing.lock().unwrap_or_else(PoisonError::into_inner).clone());
        all.retain(|(_, erasure)| config::is_same(Path::new(&erasure.device), device));
        all
    }

    pub fn end_erasure(&self, store: StoreId) {
        // A record that stays finds its store on no device.
        let _ = std::fs::remove_file(self.directory.join(format!("{ERASE_PREFIX}{store}")));
        self.erasing.lock().unwrap_or_else(PoisonError::into_inner).remove(&store);
    }

    pub fn erasures(&self) -> Vec<(StoreId, PathBuf)> {
        let read = |entry: std::fs::DirEntry| {
            let store =
                u64::from_str_radix(entry.file_name().to_str()?.strip_prefix(ERASE_PREFIX)?, 16).ok()?;
            Some((StoreId(store), OsString::from_vec(std::fs::read(entry.path()).ok()?).into()))
        };
        std::fs::read_dir(&self.directory).into_iter().flatten().flatten().filter_map(read).collect()
    }

    fn mark_file(&self, store: StoreId) -> PathBuf {
        self.directory.join(format!("{MARK_PREFIX}{store}"))
    }

    /// The files of earlier incarnations, with their stores.
    fn earlier(&self) -> io::Result<Vec<(StoreId, PathBuf)>> {
        let mut earlier = Vec::new();
        for entry in std::fs::read_dir(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name();
            let parts = name.to_str().and_then(|name| name.strip_prefix(PREFIX)?.split_once('-'));
            let Some((store, incarnation)) = parts else { continue };
            let (store, incarnation) = (u64::from_str_radix(store, 16), incarnation.parse::<u64>());
            if let (Ok(store), Ok(incarnation)) = (store, incarnation)
                && incarnation != self.incarnation.0
            {
                earlier.push((StoreId(store), entry.path()));
            }
        }
        Ok(earlier)
    }

    /// Stores that failed in earlier incarnations. The cluster may not know of them.
    pub fn failed_before(&self) -> io::Result<BTreeSet<StoreId>> {
        Ok(self.earlier()?.into_iter().map(|(store, _)| store).collect())
    }

    /// Those of `failed_before` whose cache device has failed, each with its record. An empty record is that of the store alone.
    pub fn failed_with_cache(&self) -> io::Result<BTreeMap<StoreId, PathBuf>> {
        let is_of_cache = |file: &Path| std::fs::read(file).is_ok_and(|content| content == OF_CACHE);
        Ok(self.earlier()?.into_iter().filter(|(_, file)| is_of_cache(file)).collect())
    }

    /// Removes the records of earlier failures of the `known` stores, after the cluster has learned of them.
    ///
    /// The records of stores whose devices are missing stay, because those stores were not reported.
    pub fn forget_earlier(&self, known: &BTreeSet<StoreId>) -> io::Result<()> {
        let files = self.earlier()?.into_iter().filter(|(store, _)| known.contains(store));
        files.map(|(_, file)| file).try_for_each(std::fs::remove_file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_reported_by_later_incarnations_until_the_cluster_knows() {
        let directory = tempfile::tempdir().unwrap();
        let incarnation = |number| Failures::new(directory.path().to_owned(), Incarnation(number));
        std::fs::write(directory.path().join("incarnation"), "1\n").unwrap();
        std::fs::write(directory.path().join("failed-x"), "").unwrap();
        let stores = |failures: &Failures| -> Vec<u64> {
            failures.failed_before().unwrap().into_iter().map(|store| store.0).collect()
        };
        incarnation(1).record(StoreId(0xab), false).unwrap();
        assert!(stores(&incarnation(1)).is_empty(), "the present incarnation reports its failures itself");
        let second = incarnation(2);
        assert_eq!(stores(&second), [0xab]);
        // The store fails again before the cluster knows of the first failure.
        second.record(StoreId(0xab), false).unwrap();
        second.record(StoreId(0xcd), false).unwrap();
        second.forget_earlier(&[StoreId(0xcd)].into()).unwrap();
        assert_eq!(stores(&second), [0xab], "its device was missing, so its failure was not reported");
        second.forget_earlier(&[StoreId(0xab)].into()).unwrap();
        assert!(stores(&second).is_empty());
        assert_eq!(stores(&incarnation(3)), [0xab, 0xcd]);
        let third = incarnation(3);
        third.forget_earlier(&[StoreId(0xab), StoreId(0xcd)].into()).unwrap();
        third.record_earlier(StoreId(0xef)).unwrap();
        assert_eq!(stores(&incarnation(3)), [0xef], "the registration reports it");
        third.forget_earlier(&[StoreId(0xef)].into()).unwrap();
        assert!(stores(&incarnation(4)).is_empty());
    }

    #[test]
    fn a_record_that_cannot_be_written_is_reported_by_all_shards() {
        let failures = Failures::new("/no/such/directory".into(), Incarnation(1));
        assert_eq!(failures.problem(), None);
        let of_another_shard = failures.clone();
        of_another_shard.record_doubt(StoreId(0xab));
        assert!(failures.problem().is_some_and(|problem| problem.contains("/no/such/directory/failed-")));
    }
}
