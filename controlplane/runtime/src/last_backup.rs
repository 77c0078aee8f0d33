//! The last `cluster backup` that this node has answered, so that `health` can miss the next one.
//!
//! A file keeps it across a restart. It is not in Raft: each record would be a change that needs another backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use prost::Message;
use tokio::sync::watch;
use xsan_control_raft::trial::Real;
use xsan_protocol::proto::StateSaved;

/// `--follow` saves after each change of the cluster. The file gets a new time at most this often.
const WRITE_INTERVAL_MS: u64 = 60_000;

/// Clones share the record.
#[derive(Clone)]
pub struct LastBackup {
    file: Arc<PathBuf>,
    record: watch::Sender<Option<StateSaved>>,
}

impl LastBackup {
    /// Without a readable file, there was no backup. The next one writes it again.
    pub fn load(directory: &Path) -> Self {
        let file = directory.join("last-backup");
        let record = std::fs::read(&file).ok().and_then(|content| StateSaved::decode(&*content).ok());
        Self { file: file.into(), record: watch::Sender::new(record) }
    }

    pub fn get(&self) -> Option<StateSaved> {
        *self.record.borrow()
    }

    pub async fn set(&self, _: Real, new: StateSaved) {
        self.save(new).await;
    }

    async fn save(&self, new: StateSaved) {
        let period = |saved: StateSaved| (saved.follows, saved.unix_ms / WRITE_INTERVAL_MS);
        if self.record.send_replace(Some(new)).map(period) == Some(period(new)) {
            return;
        }
        let file = Arc::clone(&self.file);
        let write = move || xsan_common::config::replace(&file, &new.encode_to_vec());
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            tracing::warn!("{} cannot be written: {error}", self.file.display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_record_outlasts_a_restart() {
        let directory = tempfile::tempdir().expect("a directory");
        let last = LastBackup::load(directory.path());
        assert_eq!(last.get(), None);
        for (unix_ms, follows) in [(1, true), (2, false), (3, true), (WRITE_INTERVAL_MS, true)] {
            last.save(StateSaved { unix_ms, follows }).await;
            assert_eq!(LastBackup::load(directory.path()).get(), Some(StateSaved { unix_ms, follows }));
        }
    }
}
