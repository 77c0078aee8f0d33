//! The actions that the service of a bucket carries out, and the links to its objects.

use std::time::Duration;

use rusty_s3::{S3Action, UrlStyle};
use serde_json::json;
use xsan_client::view::bucket::NewKeyView;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{self, AccessKey, MetaProcess};
use xsan_s3_rights::Policy;

use super::fields::invalid;
use super::{Action, Outcome};
use crate::caller::{Caller, Failure, call};
use crate::transfers::{Wanted, find_value};

/// S3 refuses a longer validity.
const SHARE_MS_MAX: u64 = 7 * 86_400_000;

pub(super) async fn gateways(caller: &Caller) -> Result<Vec<MetaProcess>, Failure> {
    Ok(call!(caller, ListGateways, proto::ListGatewaysRequest {}).gateways)
}

pub(super) async fn change_bucket(mut action: Action) -> Outcome {
    let request = proto::ChangeBucketRequest {
        name: action.fields.text("name")?,
        is_public: action.fields.optional("is_public")?,
        allows_public_access: action.fields.flag("allow_public")?,
        quota_bytes: action.fields.limit_bytes("quota")?,
        removes_access_policy: action.fields.flag("remove_access_policy")?,
        keeps_versions: action.fields.optional("versioning")?,
    };
    let bucket = action.caller.bucket("ChangeBucket", &request.name).await?;
    let (state, name) = (action.caller.context.handle.state(), &request.name);
    // A node of release 0.4.0 would ignore the field.
    if request.keeps_versions.is_some() && state.feature_level() < FeatureLevel::RESTORES {
        return Err(Failure::new(
            Code::UpgradeUnfinished,
            "until the upgrade is finished, only S3 changes versioning",
        ));
    } else if request.allows_public_access && state.feature_level() < FeatureLevel::SAFE_DEFAULTS {
        return Err(Failure::new(
            Code::UpgradeUnfinished,
            "until the upgrade is finished, only S3 removes a block of public access",
        ));
    }
    if action.is_trial() {
        let has_siblings =
            state.catalog().bucket(name).is_some_and(|one| one.conflicts() == proto::Conflicts::Vector);
        if bucket.usage().await?.has_object_lock && request.keeps_versions == Some(false) {
            return Err(invalid(&format!("bucket {name}"), &"has object lock, which needs versioning"));
        } else if has_siblings && request.keeps_versions == Some(true) {
            return Err(invalid(
                &format!("bucket {name}"),
                &"has the rule vector, and so siblings instead of versions",
            ));
        }
        if (request.is_public == Some(true) || request.allows_public_access)
            && state.catalog().blocks_public_access
        {
            let problem =
                "the cluster blocks public access; first run xsan-cli cluster set public-access allow";
            return Err(Failure::new(Code::InvalidArgument, format!("bucket {}: {problem}", request.name)));
        }
    }
    action.for_real().await?;
    let audited = action.audit("ChangeBucket", format!("{request:?}")).await;
    let result = bucket.change(request).await;
    audited.end(result.as_ref().err().map(|error| error.code()));
    result?;
    Ok(json!({ "changed": bucket.name() }))
}

pub(super) async fn delete_bucket(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    let bucket = action.caller.bucket("DeleteBucket", &name).await?;
    if action.is_trial() {
        let usage = bucket.usage().await?;
        if usage.object_count + usage.earlier_count > 0 {
            return Err(Failure::new(Code::BucketNotEmpty, format!("bucket {name} has objects or versions")));
        }
    }
    action.for_real().await?;
    let audited = action.audit("DeleteBucket", format!("name: {name:?}")).await;
    let result = bucket.delete_bucket().await;
    audited.end(result.as_ref().err().map(|error| error.code()));
    result?;
    Ok(json!({ "deleted": name }))
}

pub(super) async fn delete(mut action: Action) -> Outcome {
    let (name, key) = (action.fields.text("bucket")?, action.fields.text("key")?);
    let bucket = action.caller.bucket("DeleteObject", &name).await?;
    let (seen, present) = (action.fields.optional::<u64>("modified_unix_ms")?, bucket.info(&key).await?);
    if seen.is_some_and(|seen| present.siblings.first().is_some_and(|newest| newest.modified_unix_ms != seen))
    {
        return Err(super::identities::replaced("object", &key));
    }
    action.for_real().await?;
    bucket.delete(&key, &[]).await?;
    Ok(json!({ "deleted": key }))
}

pub(super) async fn undelete(mut action: Action) -> Outcome {
    let (name, key) = (action.fields.text("bucket")?, action.fields.text("key")?);
    let bucket = action.caller.bucket("UndeleteObject", &name).await?;
    let found = find_value(&bucket, &key, |value| !value.is_delete_marker).await?;
    let missing =
        || Failure::new(Code::VersionNotFound, format!("the bucket has kept no version of object {key}"));
    found.ok_or_else(missing)?;
    action.for_real().await?;
    bucket.undelete(&key).await?;
    Ok(json!({ "undeleted": key }))
}

/// Returns the address from which the browser saves the object.
pub(super) async fn download(mut action: Action) -> Outcome {
    let wanted = Wanted {
        bucket: action.fields.text("bucket")?,
        key: action.fields.text("key")?,
        version: action.fields.optional("version")?,
    };
    // The page cannot show an error of the download itself.
    wanted.open(&action.caller).await?;
    action.for_real().await?;
    let grant = action.caller.grants.add(action.caller.peer.clone(), wanted);
    Ok(json!({ "url": format!("/api/download?grant={grant}") }))
}

/// Returns a key with its secret, if the caller sees it and it may get the object.
async fn signing_key(caller: &Caller, name: &str, bucket: &str, object: &str) -> Result<AccessKey, Failure> {
    let seen = call!(caller, ListKeys, proto::ListKeysRequest {}).keys;
    let is_seen =
        |key: &AccessKey| seen.iter().any(|one| one.name == name && one.access_key == key.access_key);
    let state = caller.context.handle.state();
    let may_get = |policy: &str| {
        policy.is_empty()
            || Policy::parse_of_key(policy).is_ok_and(|policy| policy.may_get(name, bucket, object))
    };
    let is_fit =
        |key: &&AccessKey| is_seen(key) && key.allows(bucket, state.roster()) && may_get(&key.access_policy);
    let missing = || format!("you have no key {name} that may get this object of bucket {bucket}");
    state.catalog().keys.iter().find(is_fit).cloned().ok_or_else(|| Failure::new(Code::NotFound, missing()))
}

/// A bucket as links name it. A domain replaces the node's address, and keeps its scheme and port.
fn linked_bucket(endpoint: &str, domain: Option<&str>, name: &str) -> Option<rusty_s3::Bucket> {
    let (scheme, port) = (endpoint.split_once("://")?.0, endpoint.rsplit_once(':')?.1);
    let endpoint = domain.map_or_else(|| endpoint.to_owned(), |domain| format!("{scheme}://{domain}:{port}"));
    // DNS may have only the wildcard. That of a certificate covers no name with a dot.
    let style = if domain.is_some() && !name.contains('.') { UrlStyle::VirtualHost } else { UrlStyle::Path };
    rusty_s3::Bucket::new(endpoint.parse().ok()?, style, name.to_owned(), "us-east-1".to_owned()).ok()
}

/// Returns a presigned URL of S3. It ends at its time, or with its key.
pub(super) async fn share(mut action: Action) -> Outcome {
    let (name, key) = (action.fields.text("bucket")?, action.fields.text("key")?);
    let (signer, expires_ms): (_, u64) =
        (action.fields.text("signer")?, action.fields.or_default("expires_ms")?);
    if !(1000..=SHARE_MS_MAX).contains(&expires_ms) {
        return Err(invalid("the validity of a link", &"must be between 1 second and 7 days"));
    } else if key.starts_with('/') || key.split('/').any(|part| matches!(part, "." | "..")) {
        return Err(invalid(
            "key",
            &"cannot be part of a link, because it begins with / or has the part . or ..",
        ));
    }
    action.caller.bucket("GetObject", &name).await?.info(&key).await?;
    let access = signing_key(&action.caller, &signer, &name, &key).await?;
    let gateways = gateways(&action.caller).await?;
    let (endpoint, domain) = (NewKeyView::of(&access, &gateways).endpoint, &action.caller.context.s3_domain);
    let bucket = endpoint.and_then(|endpoint| linked_bucket(&endpoint, domain.as_deref(), &name));
    let bucket = bucket.ok_or_else(|| Failure::new(Code::ServiceAbsent, "no node serves S3"))?;
    action.for_real().await?;
    let request = format!("bucket: {name:?}, key: {key:?}, signer: {signer:?}, expires_ms: {expires_ms}");
    action.audit("ShareObject", request).await.end(None);
    let credentials = rusty_s3::Credentials::new(access.access_key, access.secret_key);
    let url = bucket.get_object(Some(&credentials), &key).sign(Duration::from_millis(expires_ms));
    Ok(json!({ "url": url.as_str(), "expires_unix_ms": unix_ms() + expires_ms }))
}
