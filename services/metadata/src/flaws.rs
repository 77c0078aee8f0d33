//! Reports flawed rules of buckets, their outdated defaults, and restores that have not ended, if their service runs on this node.
//!
//! S3 refuses flawed rules. They come from earlier releases and their backups, or a later key or a deleted
//! webhook makes them void.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};
use xsan_meta_gateway::{Gateway, Result};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::files::RESTORE_MARK;
use xsan_protocol::proto::MetaProblem;
use xsan_s3::flaws::Inspector;
use xsan_s3::publicity::{is_private, is_public};
use xsan_trust::Trust;

use crate::api::backup::find_mark;
use crate::host::Host;
use crate::problems::Problems;

/// The reported buckets are read this often, so that a correction ends its finding.
const INTERVAL: Duration = Duration::from_secs(1);
/// All buckets are read this often, and after each new service or key, and each change of the webhooks.
const PASS_INTERVAL: Duration = Duration::from_secs(3600);
/// A new bucket is read after this many intervals. A restore before feature level 7 has marked it by then.
const NEW_INTERVALS: usize = 5;
/// A pause for each bucket, so that many buckets do not keep their service busy.
const BUCKET_PAUSE: Duration = Duration::from_millis(1);
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// Most buckets that one node reports. The others appear as these end.
const REPORTED_MAX: usize = 32;
/// Most names in the one report about buckets that do not block public access.
const UNBLOCKED_NAMES_MAX: usize = 4;

fn unfinished(object: &str, mark: &str) -> MetaProblem {
    let message = match mark {
        RESTORE_MARK => {
            format!("{object}: its restore has not copied anything; if that has ended, delete it")
        }
        _ => format!("{object}: it has the mark {mark}"),
    };
    MetaProblem { code: Code::VolumeIncomplete.number().into(), message, ..MetaProblem::default() }
}

fn unblocked(names: &BTreeSet<String>) -> MetaProblem {
    let shown = Vec::from_iter(names.iter().take(UNBLOCKED_NAMES_MAX).map(String::as_str)).join(", ");
    let message = format!(
        "an upload can make its object public in {} of them, such as {shown}; run xsan-cli bucket set NAME --private, \
         or xsan-cli cluster set public-access allow-new if that is wanted",
        names.len()
    );
    MetaProblem { code: Code::Denied.number().into(), message, ..MetaProblem::default() }
}

/// Also returns whether the bucket has never blocked public access, although it is not public.
async fn inspect(gateway: &Gateway, inspector: &Inspector, name: &str) -> Result<(Vec<MetaProblem>, bool)> {
    let (bucket, object) = (gateway.bucket(name).await?, format!("bucket {name}"));
    let record = bucket.settings().await?;
    let flaw = inspector.flaw(name, &record);
    let flaw =
        flaw.map(|flaw| MetaProblem { message: format!("{object}: {flaw}"), ..MetaProblem::default() });
    let mark = find_mark(&bucket, &record).await?.map(|mark| unfinished(&object, &mark));
    let found = flaw.into_iter().chain(mark).map(|one| MetaProblem { bucket: name.to_owned(), ..one });
    let is_decided = bucket.record.begins_blocked || is_private(name, &record) || is_public(name, &record);
    Ok((found.collect(), !is_decided))
}

async fn unfinished_file_systems(host: &Host) -> impl Iterator<Item = MetaProblem> {
    let answers = host.find_marks().into_iter().map(|(store, answer)| async move {
        let mark = timeout(ANSWER_WAIT, answer).await.ok()?.ok()??;
        Some(MetaProblem { store: store.id, ..unfinished(&store.describe(), &mark) })
    });
    join_all(answers).await.into_iter().flatten()
}

/// Never returns.
pub async fn watch(gateway: Gateway, host: Arc<Host>, trust: Trust, node: u32, problems: Problems) {
    let inspector = Inspector::new(gateway.clone(), trust);
    let (mut flaws, mut due) = (BTreeMap::<String, Vec<MetaProblem>>::new(), BTreeSet::new());
    let mut open = BTreeSet::<String>::new();
    let (mut last_cause, mut passed) = (None, Instant::now());
    let mut catalogs = VecDeque::from([gateway.link().catalog()]);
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
        catalogs.push_back(catalog.clone());
        if catalogs.len() > NEW_INTERVALS + 1
            && let Some(before) = catalogs.pop_front()
            && before.version != catalogs[0].version
        {
            let new = catalogs[0].buckets.iter().filter(|bucket| before.bucket(&bucket.name) != Some(bucket));
            due.extend(new.map(|bucket| bucket.name.clone()));
        }
        let store_of = |name: &str| Some(catalog.bucket(name)?.store).filter(|id| stores.contains_key(id));
        flaws.retain(|name, _| store_of(name).is_some());
        due.extend(flaws.keys().take(REPORTED_MAX).cloned());
        open.retain(|name| store_of(name).is_some());
        let blocks_new = gateway.link().level() >= FeatureLevel::SAFE_DEFAULTS
            && !catalog.unblocks_new_buckets
            && !catalog.blocks_public_access;
        due.extend(open.iter().take(UNBLOCKED_NAMES_MAX).filter(|_| blocks_new).cloned());
        let mut silent_stores = BTreeSet::new();
        for name in std::mem::take(&mut due) {
            let Some(store) = store_of(&name) else { continue };
            if !silent_stores.contains(&store)
                && let Ok(Ok((found, is_open))) =
                    timeout(ANSWER_WAIT, inspect(&gateway, &inspector, &name)).await
            {
                open.remove(&name);
                open.extend(is_open.then(|| name.clone()));
                flaws.remove(&name);
                flaws.extend((!found.is_empty()).then_some((name, found)));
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
        let mut all = Vec::from_iter(flaws.values().take(REPORTED_MAX).flatten().cloned());
        all.iter_mut().for_each(|one| one.message += &others);
        all.extend((blocks_new && !open.is_empty()).then(|| unblocked(&open)));
        all.extend(unfinished_file_systems(&host).await);
        problems.set_flaws(all);
    }
}
