//! Reports the buckets with a flawed policy or rule, if their service runs on this node.
//!
//! S3 refuses such rules. They come from earlier releases and their backups, or a later key or a deleted
//! webhook makes them void.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use xsan_meta_gateway::Gateway;
use xsan_s3::flaws::Inspector;
use xsan_trust::Trust;

use crate::problems::Problems;

/// The reported buckets are read this often, so that a correction ends its finding.
const INTERVAL: Duration = Duration::from_secs(1);
/// All buckets are read this often, and after each new service or key, and each change of the webhooks.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);
/// A pause for each bucket, so that many buckets do not keep their service busy.
const BUCKET_PAUSE: Duration = Duration::from_millis(1);
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Most findings of one node. The others appear as these end.
const REPORTED_MAX: usize = 32;

/// Never returns.
pub async fn watch(gateway: Gateway, trust: Trust, node: u32, problems: Problems) {
    let inspector = Inspector::new(gateway.clone(), trust);
    let (mut flaws, mut due) = (BTreeMap::<String, String>::new(), BTreeSet::new());
    let (mut last_cause, mut passed) = (None, Instant::now());
    loop {
        sleep(INTERVAL).await;
        let catalog = gateway.link().catalog();
        let stores = catalog.stores.iter().filter(|store| store.node == node);
        let stores = BTreeMap::from_iter(stores.map(|store| (store.id, store.appointment)));
        let last_key = catalog.keys.last().map(|key| key.access_key.clone());
        let cause = Some((stores.clone(), last_key, catalog.webhooks.len()));
        if cause != last_cause || passed.elapsed() >= PASS_INTERVAL {
            due.extend(catalog.buckets.iter().map(|bucket| bucket.name.clone()));
            (last_cause, passed) = (cause, Instant::now());
        }
        let store_of = |name: &str| Some(catalog.bucket(name)?.store).filter(|id| stores.contains_key(id));
        flaws.retain(|name, _| store_of(name).is_some());
        due.extend(flaws.keys().take(REPORTED_MAX).cloned());
        let mut silent_stores = BTreeSet::new();
        for name in std::mem::take(&mut due) {
            let Some(store) = store_of(&name) else { continue };
            if !silent_stores.contains(&store)
                && let Ok(Ok(flaw)) = timeout(ANSWER_WAIT, inspector.flaw(&name)).await
            {
                flaws.remove(&name);
                flaws.extend(flaw.map(|flaw| (name, flaw)));
                sleep(BUCKET_PAUSE).await;
            } else {
                silent_stores.insert(store);
                due.insert(name);
            }
        }
        let others = match flaws.len().saturating_sub(REPORTED_MAX) {
            0 => String::new(),
            count => format!("; {count} further buckets are not shown yet"),
        };
        problems
            .set_flaws(flaws.iter().take(REPORTED_MAX).map(|(name, flaw)| (name, format!("{flaw}{others}"))));
    }
}
