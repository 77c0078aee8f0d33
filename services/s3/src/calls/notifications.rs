//! The rules by which a bucket notifies webhooks. Only an operator defines those.

use std::collections::BTreeSet;

use s3s::dto::{self, NotificationConfiguration, QueueConfiguration};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Configure, NoticeRule, NoticeRules};
use xsan_protocol::limits::KEY_BYTES_MAX;
use xsan_protocol::proto::Catalog;

use super::Context;
use crate::error::OrS3;
use crate::limits::{BUCKET_WEBHOOKS_MAX, NOTICE_RULES_MAX};
use crate::settings;

const ID_BYTES_MAX: usize = 255;
const EVENTS: [&str; 11] = [
    "ObjectCreated:*",
    "ObjectCreated:Put",
    "ObjectCreated:Post",
    "ObjectCreated:Copy",
    "ObjectCreated:CompleteMultipartUpload",
    "ObjectRemoved:*",
    "ObjectRemoved:Delete",
    "ObjectRemoved:DeleteMarkerCreated",
    "LifecycleExpiration:*",
    "LifecycleExpiration:Delete",
    "LifecycleExpiration:DeleteMarkerCreated",
];

pub async fn get_bucket_notification_configuration(
    context: &mut Context<'_>,
    _: dto::GetBucketNotificationConfigurationInput,
) -> S3Result<dto::GetBucketNotificationConfigurationOutput> {
    let stored = settings::load::<NotificationConfiguration>(context.bucket()).await?.unwrap_or_default();
    Ok(dto::GetBucketNotificationConfigurationOutput {
        queue_configurations: stored.queue_configurations,
        ..Default::default()
    })
}

pub async fn put_bucket_notification_configuration(
    context: &mut Context<'_>,
    input: dto::PutBucketNotificationConfigurationInput,
) -> S3Result<dto::PutBucketNotificationConfigurationOutput> {
    context.require_level().await?;
    let (mut document, catalog) =
        (input.notification_configuration, context.access.gateway.catalog().await.or_s3()?);
    // A client that edits the rules sends those for deleted webhooks again.
    let stored = settings::load::<NotificationConfiguration>(context.bucket()).await?.unwrap_or_default();
    let old = Vec::from_iter(stored.queue_configurations.into_iter().flatten().map(|queue| queue.queue_arn));
    let queues = document.queue_configurations.iter_mut().flatten();
    let rules = queues.map(|queue| rule(queue, &catalog, &old)).collect::<S3Result<Vec<_>>>()?;
    if rules.len() > NOTICE_RULES_MAX
        || BTreeSet::from_iter(rules.iter().map(|rule| &rule.webhook)).len() > BUCKET_WEBHOOKS_MAX
    {
        return Err(s3_error!(
            InvalidArgument,
            "a bucket has at most {NOTICE_RULES_MAX} rules, for {BUCKET_WEBHOOKS_MAX} webhooks"
        ));
    }
    let change = settings::change((!rules.is_empty()).then_some(&document));
    context
        .bucket()
        .call(Configure { notices: Some(NoticeRules { bucket: input.bucket, rules }), ..change })
        .await
        .or_s3()?;
    Ok(Default::default())
}

fn rule(queue: &mut QueueConfiguration, catalog: &Catalog, old_arns: &[String]) -> S3Result<NoticeRule> {
    let arn = &queue.queue_arn;
    let webhook = match arn.split(':').collect::<Vec<_>>()[..] {
        // That is the name of MinIO's first webhook.
        ["arn", "xsan" | "minio", "sqs", _, "_", "webhook"] => "default".to_owned(),
        ["arn", "xsan" | "minio", "sqs", _, name, "webhook"] => name.to_owned(),
        _ => {
            return Err(s3_error!(
                InvalidArgument,
                "the queue {arn:?} does not have the form arn:xsan:sqs::NAME:webhook"
            ));
        }
    };
    if catalog.webhook(&webhook).is_none() && !old_arns.contains(arn) {
        return Err(s3_error!(
            InvalidArgument,
            "no webhook has the name {webhook:?}; an operator adds it with xsan-cli webhook set"
        ));
    }
    let events = queue.events.iter().map(|event| {
        let known = event.as_ref().strip_prefix("s3:").filter(|name| EVENTS.contains(name));
        let unknown = || {
            s3_error!(
                InvalidArgument,
                "the event {:?} is not supported; use {}",
                event.as_ref(),
                EVENTS.map(|name| format!("s3:{name}")).join(", ")
            )
        };
        known.map(|name| name.trim_end_matches('*').to_owned()).ok_or_else(unknown)
    });
    let events = Vec::from_iter(events.collect::<S3Result<BTreeSet<_>>>()?);
    let id = queue
        .id
        .take()
        .filter(|id| !id.is_empty())
        .unwrap_or_else(|| format!("{:016x}", xsan_common::host::random::number()));
    if queue.id.insert(id.clone()).len() > ID_BYTES_MAX {
        return Err(s3_error!(InvalidArgument, "the id of a rule has more than {ID_BYTES_MAX} bytes"));
    }
    let (mut prefix, mut suffix) = (None, None);
    for filter in
        queue.filter.iter().flat_map(|filter| &filter.key).flat_map(|key| &key.filter_rules).flatten()
    {
        let place = match filter.name.as_ref().map(|name| name.as_str().to_ascii_lowercase()).as_deref() {
            Some("prefix") => &mut prefix,
            Some("suffix") => &mut suffix,
            _ => return Err(s3_error!(InvalidArgument, "the name of a filter must be prefix or suffix")),
        };
        let value = filter.value.clone().unwrap_or_default();
        if value.starts_with('*') || value.ends_with('*') {
            return Err(s3_error!(InvalidArgument, "the filter {value:?} is no pattern; remove its *"));
        } else if value.len() > KEY_BYTES_MAX || place.replace(value).is_some() {
            return Err(s3_error!(
                InvalidArgument,
                "a rule has at most one prefix and one suffix, of {KEY_BYTES_MAX} bytes each"
            ));
        }
    }
    Ok(NoticeRule {
        id,
        webhook,
        events,
        prefix: prefix.unwrap_or_default(),
        suffix: suffix.unwrap_or_default(),
    })
}
