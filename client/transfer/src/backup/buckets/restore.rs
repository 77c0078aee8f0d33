//! Makes a new bucket from a point. The same command continues a restore that has failed.
//!
//! Invariants
//! - The bucket has a mark until it is complete.
//! - No value that a client has written meanwhile is deleted.

use std::sync::atomic::{AtomicU64, Ordering};

use xsan_client::{Bucket, ControlClient, ObjectClient, PutOptions};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{CreateBucketRequest, RestoreBucketRequest, RestoredValue, SavedValue};

use super::{Entry, find_mark, values_of};
use crate::backup::chunks::{Content, MARK, Parts, SMALL_IN_FLIGHT, for_each};
use crate::backup::error::{BackupError, Damage};
use crate::backup::point::Point;
use crate::backup::repository::Repository;
use crate::backup::source;
use crate::error::{About, TransferError};
use crate::monitor::{Monitor, Stage};

const MARK_TEXT: &str =
    "xsan-cli backup restore has not completed this bucket. If it has ended, repeat it.\n";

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
    if with_rules && saved.has_access_policy && source::bucket(&point.volume) != Some(&name) {
        return Err(BackupError::PolicyNamesBucket { name }.into());
    }
    let (bucket, mut cancellations) = (ObjectClient::new(client).bucket(&name), monitor.cancellations()?);
    let mark = format!("{MARK}-{}{}", point.id, if with_rules { "-with-rules" } else { "" });
    request.conflicts = *conflicts;
    let continues = create(client, &bucket, request, &mark).await?;
    let settings = |last_key| RestoreBucketRequest {
        name: String::new(),
        record: saved.record.clone(),
        with_rules,
        last_key,
    };
    let filler = Filler { monitor, bucket, parts, with_rules, continues, done_bytes: AtomicU64::new(0) };
    let work = async {
        filler.bucket.restore_settings(settings(String::new())).await?;
        filler.fill(entries).await?;
        Ok::<(), TransferError>(filler.bucket.restore_settings(settings(mark)).await?)
    };
    let filled = cancellations
        .unless_cancelled(monitor.meter(Stage::Restore).during(&filler.done_bytes, point.size_bytes, work))
        .await;
    match &filled {
        Err(cause) if cause.code() == Code::Denied && !continues => {
            filler.bucket.delete(&find_mark(&filler.bucket).await?.unwrap_or_default(), &[]).await?;
            filler.bucket.delete_bucket().await?;
        }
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
    filled
}

/// Creates the bucket with its mark. Returns whether an earlier run has done that.
async fn create(
    client: &ControlClient,
    bucket: &Bucket,
    request: CreateBucketRequest,
    mark: &str,
) -> Result<bool, TransferError> {
    let name = request.name.clone();
    match client.get_bucket(&name).await {
        Err(error) if error.code() == Code::BucketNotFound => {
            client.create_bucket(request).await.about("bucket", &name)?;
            bucket.put(mark, MARK_TEXT, &PutOptions::default()).await?;
            Ok(false)
        }
        found => match found.about("bucket", &name).map(|_| find_mark(bucket))?.await? {
            Some(other) if other == mark => Ok(true),
            Some(mark) => Err(BackupError::BucketIncomplete { name, mark }.into()),
            None => Err(BackupError::BucketExists { name }.into()),
        },
    }
}

struct Filler<'a> {
    monitor: &'a Monitor,
    bucket: Bucket,
    parts: Parts,
    with_rules: bool,
    continues: bool,
    done_bytes: AtomicU64,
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
        let key = &entries[0].value.key;
        let spare = || {
            self.monitor.warn(format_args!("object {key:?} is not restored, because a client has written it"))
        };
        let present = if self.continues { values_of(&self.bucket, key).await? } else { Vec::new() };
        let stamp = |of: &SavedValue| (of.modified_unix_ms, of.is_delete_marker, of.etag.clone());
        if !present.iter().map(stamp).eq(entries.iter().take(present.len()).map(|entry| stamp(&entry.value)))
        {
            spare();
            return Ok(());
        }
        for (index, entry) in entries.iter().enumerate() {
            if index >= present.len() {
                let (record, layout) = (entry.value.record.clone(), entry.layout.clone());
                let restored =
                    RestoredValue { record, layout, with_rules: self.with_rules, is_first: index == 0 };
                let mut content = Content::new(&self.parts, entry);
                match self.bucket.restore_value(&entry.value, restored, &mut content).await {
                    Err(error) if error.code() == Code::ConditionFailed => {
                        spare();
                        return Ok(());
                    }
                    stored => content.outcome(stored)?,
                }
            }
            self.done_bytes.fetch_add(entry.value.size_bytes, Ordering::Relaxed);
        }
        Ok(())
    }
}
