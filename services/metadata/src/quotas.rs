//! Counts the buckets that have a tenant's quota, if their service runs on this node. The leader adds the counts up.

use std::collections::HashMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};
use xsan_meta_core::proto::GetBucket;
use xsan_meta_gateway::Gateway;

const INTERVAL: Duration = Duration::from_millis(250);
/// A further pause for each bucket, so that many buckets do not keep their service busy.
const BUCKET_PAUSE: Duration = Duration::from_millis(1);
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Each version and upload also counts with its record, so that empty objects are not free.
const RECORD_BYTES: u64 = 1024;
const CALLS_MAX: usize = 64;

async fn count(gateway: &Gateway, name: &str) -> Option<(String, u64)> {
    let state = timeout(ANSWER_WAIT, async { gateway.bucket(name).await?.call(GetBucket {}).await });
    let counts = state.await.ok()?.ok()?.counts.unwrap_or_default();
    Some((name.to_owned(), counts.used_bytes() + (counts.values + counts.uploads) * RECORD_BYTES))
}

/// Never returns.
pub async fn count_buckets(gateway: Gateway, node: u32) {
    let mut catalogs = gateway.link().watch_catalog();
    loop {
        let (catalog, mut names, mut counts) =
            (catalogs.borrow_and_update().clone(), Vec::new(), HashMap::new());
        for quota in &catalog.quotas {
            let buckets = catalog.buckets_with_prefix(&quota.prefix).iter();
            let own =
                buckets.filter(|bucket| catalog.store(bucket.store).is_some_and(|store| store.node == node));
            names.extend(own.map(|bucket| bucket.name.clone()));
        }
        for some in names.chunks(CALLS_MAX) {
            let calls = Vec::from_iter(some.iter().map(|name| count(&gateway, name)));
            counts.extend(join_all(calls).await.into_iter().flatten());
        }
        gateway.link().quotas.set_bucket_bytes(counts);
        match names.len() {
            0 => catalogs.changed().await.expect("the link has the sender"),
            count => sleep(INTERVAL + BUCKET_PAUSE * count as u32).await,
        }
    }
}
