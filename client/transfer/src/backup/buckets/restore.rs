//! Makes a new bucket from a point. The same command continues a restore that has failed.
//!
//! Invariants
//! - The bucket has a mark from its creation until it is complete. Before feature level 7, it gets it a moment later.
//! - No value that a client has written meanwhile is deleted or covered.
//! - A run changes no later bucket with the same name, and none that another run has completed.
//! - The service takes each saved value once, in its order. So restores of one point may overlap.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use xsan_client::{Bucket, ControlClient, ObjectClient, PutOptions};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::files::RESTORE_MARK;
use xsan_protocol::objects::BUCKET_MARK_TEXT;
use xsan_protocol::proto::{
    BucketStatus, CreateBucketRequest, RestoreBucketRequest, RestoredValue, SavedBucket,
};

use super::{Entry, find_mark, has, values_of};
use crate::backup::chunks::{Content, Parts, SMALL_IN_FLIGHT, for_each};
use crate::backup::point::Point;
use crate::backup::repository::Repository;
use crate::backup::source;
use crate::error::backup::{BackupError, Damage};
use crate::error::{About, TransferError};
use crate::monitor::{Monitor, Stage};

pub async fn restore(
    client: &ControlClient,
    monitor: &Monitor,
    repository: &Repository,
    chain: &[Point],
    mut request: CreateBucketRequest,
    with_rules: bool,
) -> Result<(), TransferError> {
    let (point, name) = (chain.last().expect("a chain has its point"), request.name.clone());
    client.require_level(FeatureLevel::BUCKET_RULES, &format!("bucket {name}")).await?;
    let (parts, entries) = Parts::open::<Entry>(monitor, repository, chain).await?;
    let Some((Entry { settings: Some(saved), conflicts, .. }, entries)) = entries.split_first() else {
        return Err(repository.damaged(Damage::Tree { point: point.name() }));
    };
    check_name(point, saved, &name, with_rules)?;
    let (bucket, mut cancellations) = (ObjectClient::new(client).bucket(&name), monitor.cancellations()?);
    let (mark, begun) = find_begun(client, &bucket, point, with_rules).await?;
    (request.conflicts, request.restore_mark) = (*conflicts, mark.clone());
    let bucket_id = match begun {
        Some(id) => id,
        None => create(client, monitor, &bucket, request).await?,
    };
    let settings = |is_last| RestoreBucketRequest {
        name: String::new(),
        record: saved.record.clone(),
        with_rules,
        key: mark.clone(),
        is_last,
        bucket_id,
    };
    let (done_bytes, spared, damage) = Default::default();
    let continues = begun.is_some();
    let mut filler =
        Filler { monitor, bucket, bucket_id, parts, with_rules, continues, done_bytes, spared, damage };
    let work = async {
        filler.bucket.restore_settings(settings(false)).await?;
        filler.fill(entries).await?;
        if filler.damage.get().is_none() {
            filler.bucket.restore_settings(settings(true)).await?;
        }
        Ok::<(), TransferError>(())
    };
    let filled = cancellations
        .unless_cancelled(monitor.meter(Stage::Restore).during(&filler.done_bytes, point.size_bytes, work))
        .await;
    if let Some(damage) = filler.damage.take().filter(|_| filled.is_ok()) {
        monitor.warn(format_args!(
            "bucket {name} lacks the objects of damaged files; restore an intact copy of the repository, or delete the object {mark} to keep the rest"
        ));
        return Err(damage);
    }
    match &filled {
        Err(cause) if matches!(cause.code(), Code::BucketNotFound | Code::AlreadyExists) => {}
        Err(_) => monitor
            .warn(format_args!("bucket {name} is incomplete; restore {} again to continue", point.name())),
        Ok(()) if !with_rules && !saved.rules.is_empty() => {
            monitor.note(format_args!(
                "the saved bucket had {}; only --with-rules restores that",
                saved.rules.join(", ")
            ));
        }
        Ok(()) => {}
    }
    match filler.spared.into_inner() {
        0 => filled,
        count => filled.and(Err(BackupError::KeysWritten { name, count }.into())),
    }
}

/// Creates the bucket with the object of its mark, and returns its id.
async fn create(
    client: &ControlClient,
    monitor: &Monitor,
    bucket: &Bucket,
    request: CreateBucketRequest,
) -> Result<u64, TransferError> {
    let (name, key) = (bucket.name(), request.restore_mark.clone());
    let created = client.create_bucket(request).await.about("bucket", name)?.bucket.unwrap_or_default();
    let marked = async {
        let first = RestoreBucketRequest { key: key.clone(), bucket_id: created.id, ..Default::default() };
        bucket.restore_settings(first).await?;
        // From feature level 7 on, that call has put the object.
        if created.restore_mark.is_empty() {
            bucket.put(&key, BUCKET_MARK_TEXT, &PutOptions::default()).await?;
        }
        Ok::<_, TransferError>(created.id)
    };
    let marked = marked.await;
    let is_own = |status: BucketStatus| status.bucket.is_some_and(|present| present.id == created.id);
    if marked.as_ref().is_err_and(|cause| cause.code() != Code::AlreadyExists)
        && client.get_bucket(name).await.is_ok_and(is_own)
        && let Err(kept) = bucket.delete_bucket().await
    {
        monitor.warn(format_args!("bucket {name} is incomplete; delete it: {kept}"));
    }
    marked
}

fn check_name(point: &Point, saved: &SavedBucket, name: &str, with_rules: bool) -> Result<(), TransferError> {
    match with_rules && saved.has_access_policy && source::bucket(&point.volume) != Some(name) {
        true => Err(BackupError::PolicyNamesBucket { name: name.to_owned() }.into()),
        false => Ok(()),
    }
}

/// Makes the checks of `restore`. Returns whether it would continue an earlier one.
pub async fn check(
    client: &ControlClient,
    monitor: &Monitor,
    repository: &Repository,
    chain: &[Point],
    name: &str,
    with_rules: bool,
) -> Result<bool, TransferError> {
    let point = chain.last().expect("a chain has its point");
    // The settings are part of the list of all objects, which may be long.
    if with_rules {
        let entries = Parts::open::<Entry>(monitor, repository, chain).await?.1;
        let saved = entries.first().and_then(|first| first.settings.as_deref());
        saved.map_or(Ok(()), |saved| check_name(point, saved, name, with_rules))?;
    }
    Ok(find_begun(client, &ObjectClient::new(client).bucket(name), point, with_rules).await?.1.is_some())
}

/// Returns the mark of a restore, and the id of the bucket if that exists with it. It refuses any other bucket of that name.
async fn find_begun(
    client: &ControlClient,
    bucket: &Bucket,
    point: &Point,
    with_rules: bool,
) -> Result<(String, Option<u64>), TransferError> {
    let (name, rules) = (bucket.name().to_owned(), if with_rules { "-with-rules" } else { "" });
    // The points of one backup share their id.
    let source = source::bucket(&point.volume).unwrap_or_default();
    let own = format!("{RESTORE_MARK}-{source}@{}{rules}", point.id);
    let id = match client.get_bucket(&name).await {
        Err(error) if error.code() == Code::BucketNotFound => return Ok((own, None)),
        found => found.about("bucket", &name)?.bucket.unwrap_or_default().id,
    };
    let present = find_mark(bucket).await?;
    // Up to release 0.4.0, a mark has only the id.
    for mark in [own, format!("{RESTORE_MARK}-{}{rules}", point.id)] {
        if present.as_ref() == Some(&mark) || has(bucket, &mark).await? {
            return Ok((mark, Some(id)));
        }
    }
    Err(match present {
        Some(mark) => BackupError::BucketIncomplete { name, mark }.into(),
        None => BackupError::BucketExists { name }.into(),
    })
}

struct Filler<'a> {
    monitor: &'a Monitor,
    bucket: Bucket,
    bucket_id: u64,
    parts: Parts,
    with_rules: bool,
    continues: bool,
    done_bytes: AtomicU64,
    /// The keys that lack saved values, because a client has written them first.
    spared: AtomicU64,
    /// The first damage of the repository. The other keys are still restored.
    damage: OnceLock<TransferError>,
}

impl Filler<'_> {
    async fn fill(&self, entries: &[Entry]) -> Result<(), TransferError> {
        let is_small = |key: &&[Entry]| key.iter().map(|entry| entry.chunks.len()).sum::<usize>() <= 1;
        // In this order, each part is fetched once for the small keys, and once for the large ones.
        let (small, large): (Vec<_>, Vec<_>) =
            entries.chunk_by(|a, b| a.value.key == b.value.key).partition(is_small);
        for_each(&small, SMALL_IN_FLIGHT, |key| self.fill_key(key)).await?;
        for_each(&large, 1, |key| self.fill_key(key)).await
    }

    async fn fill_key(&self, entries: &[Entry]) -> Result<(), TransferError> {
        let (key, mut index) = (&entries[0].value.key, 0);
        let mut must_look = self.continues;
        while let Some(entry) = entries.get(index) {
            let mut next = index + 1;
            if std::mem::take(&mut must_look) {
                let present = values_of(&self.bucket, key).await?;
                next = present
                    .iter()
                    .zip(entries)
                    .take_while(|(one, saved)| one.restored_id == saved.value.id)
                    .count();
                if next < index || next < present.len().min(entries.len()) {
                    self.spared.fetch_add(1, Ordering::Relaxed);
                    self.monitor.warn(format_args!(
                        "object {key:?} is not restored, because a client has written it"
                    ));
                    return Ok(());
                }
            } else {
                let previous_id = index.checked_sub(1).map_or(0, |previous| entries[previous].value.id);
                let (record, layout) = (entry.value.record.clone(), entry.layout.clone());
                let restored = RestoredValue {
                    record,
                    layout,
                    with_rules: self.with_rules,
                    previous_id,
                    bucket_id: self.bucket_id,
                };
                let mut content = Content::new(&self.parts, entry);
                let stored = self.bucket.restore_value(&entry.value, restored, &mut content).await;
                match content.outcome(stored) {
                    // A client or another restore was faster.
                    Err(error) if error.code() == Code::ConditionFailed => (must_look, next) = (true, index),
                    Err(error) if error.code() == Code::BackupDamaged => {
                        self.monitor.warn(format_args!(
                            "object {key:?} is not restored, because its data is damaged"
                        ));
                        _ = self.damage.set(error);
                        return Ok(());
                    }
                    stored => stored?,
                }
            }
            self.done_bytes.fetch_add(
                entries[index..next].iter().map(|entry| entry.value.size_bytes).sum(),
                Ordering::Relaxed,
            );
            index = next;
        }
        Ok(())
    }
}
