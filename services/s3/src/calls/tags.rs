//! Calls about the tags of buckets and objects.

use s3s::dto::{self, Tagging};
use s3s::xml::Deserializer;
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{SetTags, Tag};

use super::{Context, read};
use crate::attributes::{parse_tags, show_tags};
use crate::error::OrS3;
use crate::limits::{BUCKET_TAGS_MAX, OBJECT_TAGS_MAX};
use crate::{settings, wire};

pub async fn get_bucket_tagging(
    context: &mut Context<'_>,
    _: dto::GetBucketTaggingInput,
) -> S3Result<dto::GetBucketTaggingOutput> {
    let stored = settings::load::<Tagging>(context.bucket()).await?;
    let stored = stored.ok_or_else(|| s3_error!(NoSuchTagSet, "the bucket has no tags"))?;
    Ok(dto::GetBucketTaggingOutput { tag_set: stored.tag_set })
}

pub async fn put_bucket_tagging(
    context: &mut Context<'_>,
    input: dto::PutBucketTaggingInput,
) -> S3Result<dto::PutBucketTaggingOutput> {
    settings::store(context.bucket(), of_bucket(input.tagging.tag_set)?.as_ref()).await?;
    Ok(Default::default())
}

fn of_bucket(tags: Vec<dto::Tag>) -> S3Result<Option<Tagging>> {
    let tag_set = show_tags(parse_tags(tags, BUCKET_TAGS_MAX)?);
    Ok((!tag_set.is_empty()).then_some(Tagging { tag_set }))
}

/// The tags in the XML of a `CreateBucket`. s3s skips them.
pub fn of_new_bucket(context: &Context<'_>) -> S3Result<Option<Tagging>> {
    let Some(text) = context.sender.exchange.document_text.get() else { return Ok(None) };
    let mut tags = Vec::new();
    let read = Deserializer::new(text).element(|root, _| {
        root.for_each_element(|child, name| match name {
            b"Tags" => child.list_content("Tag").map(|list| tags.extend(list)),
            _ => child.text(|_| Ok(())),
        })
    });
    read.map_err(|error| s3_error!(MalformedXML, "the tags of the bucket cannot be read: {error}"))?;
    of_bucket(tags)
}

pub async fn delete_bucket_tagging(
    context: &mut Context<'_>,
    _: dto::DeleteBucketTaggingInput,
) -> S3Result<dto::DeleteBucketTaggingOutput> {
    settings::store::<Tagging>(context.bucket(), None).await?;
    Ok(Default::default())
}

pub async fn get_object_tagging(
    context: &mut Context<'_>,
    _: dto::GetObjectTaggingInput,
) -> S3Result<dto::GetObjectTaggingOutput> {
    let found = read::look_up(context).await?;
    let value = read::value(&found);
    Ok(dto::GetObjectTaggingOutput {
        tag_set: show_tags(value.attributes.clone().unwrap_or_default().tags),
        version_id: wire::version_read(value, found.versioning()),
    })
}

pub async fn put_object_tagging(
    context: &mut Context<'_>,
    input: dto::PutObjectTaggingInput,
) -> S3Result<dto::PutObjectTaggingOutput> {
    let tags = parse_tags(input.tagging.tag_set, OBJECT_TAGS_MAX)?;
    Ok(dto::PutObjectTaggingOutput { version_id: set(context, input.key, tags).await? })
}

pub async fn delete_object_tagging(
    context: &mut Context<'_>,
    input: dto::DeleteObjectTaggingInput,
) -> S3Result<dto::DeleteObjectTaggingOutput> {
    let version_id = set(context, input.key, Vec::new()).await?;
    Ok(dto::DeleteObjectTaggingOutput { version_id })
}

/// Replaces the tags of a value, and returns its version.
async fn set(context: &mut Context<'_>, key: String, tags: Vec<Tag>) -> S3Result<Option<String>> {
    context.subject.iter_mut().for_each(|subject| subject.new_tags = Some(tags.clone()));
    let version = read::version_to_change(context).await?;
    let stored = context.bucket().call(SetTags { key, version, tags }).await.or_s3()?;
    Ok(stored.value.as_ref().and_then(|value| wire::version_read(value, stored.versioning())))
}
