//! The figures of `statfs`: the use of the file system or of a quota, and the free space of the cluster or the tenant.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::time::timeout;
use xsan_client::{ClientError, ControlClient};
use xsan_meta_core::proto::{Quota, Refusal};

use super::mounted::ROOT_WAIT;

/// The free space is asked for again after this time. The answer involves all nodes.
const VALID: Duration = Duration::from_secs(1);
/// After this time, `statfs` shows the last known figure.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
/// Inodes have no limit of their own. Each takes about this much.
const INODE_BYTES: u64 = 256;

pub struct Space {
    control: ControlClient,
    name: String,
    /// For one replica.
    free_bytes: Arc<AtomicU64>,
    asked: Mutex<Option<Instant>>,
    /// The last quota of the mount's root.
    root: Mutex<Quota>,
}

/// An amount, and its free part.
pub type Amounts = (u64, u64);

fn amounts(used: u64, max: u64, free: u64) -> Amounts {
    let free = if max == 0 { free } else { max.saturating_sub(used).min(free) };
    (used + free, free)
}

impl Space {
    pub async fn new(control: ControlClient, name: &str) -> Self {
        let space = Self {
            control,
            name: name.to_owned(),
            free_bytes: Arc::default(),
            asked: Mutex::default(),
            root: Mutex::default(),
        };
        space.refresh().await;
        space
    }

    async fn refresh(&self) {
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|asked| asked.elapsed() < VALID) {
            return;
        }
        let (control, name, free_bytes) =
            (self.control.clone(), self.name.clone(), Arc::clone(&self.free_bytes));
        // A late answer still serves the next call.
        let answer = tokio::spawn(async move {
            let (status, store) = (control.cluster_status().await?, control.get_file_system(&name).await?);
            let free = status.capacity_bytes.saturating_sub(status.used_bytes);
            free_bytes.store(free / u64::from(store.replica_count.max(1)), Ordering::Relaxed);
            Ok::<(), ClientError>(())
        });
        if !matches!(timeout(ANSWER_WAIT, answer).await, Ok(Ok(Ok(())))) {
            tracing::debug!("the free space is not up to date");
        }
        *asked = Some(Instant::now());
    }

    /// Returns the quota of the root from `fetch`, or the last one if that takes long.
    pub async fn root_quota(
        &self,
        fetch: impl Future<Output = Result<Quota, Refusal>>,
    ) -> Result<Quota, Refusal> {
        if let Ok(quota) = timeout(ROOT_WAIT, fetch).await {
            *self.root.lock().await = quota?;
        }
        Ok(*self.root.lock().await)
    }

    /// Returns the bytes and the inodes of a quota.
    pub async fn of(&self, quota: &Quota, tenant_free_bytes: Option<u64>) -> (Amounts, Amounts) {
        self.refresh().await;
        let free = self.free_bytes.load(Ordering::Relaxed).min(tenant_free_bytes.unwrap_or(u64::MAX));
        (
            amounts(quota.used_bytes, quota.bytes_max, free),
            amounts(quota.files, quota.files_max, free / INODE_BYTES),
        )
    }
}
