//! Answers requests about buckets, access keys, webhooks and gateways.

use std::sync::Arc;

use tonic::transport::Uri;
use xsan_common::host::random;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{AddBucket, Command, RemoveKey};
use xsan_control_core::state::error::StateError;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::objects::bucket_name_problem;
use xsan_protocol::proto::{self, AccessKey, Bucket, BucketStatus, Webhook};
use xsan_s3_rights::Policy;
use xsan_trust::Caller;

use super::error::ApiError;
use super::upgrade::check_level;
use super::{Context, stores};
use crate::client_addresses::for_caller;
use crate::dispatch::handlers;
use crate::observe::fan_out;
use crate::observe::status::object_store;

const WEBHOOK_FIELD_BYTES_MAX: usize = 2048;

/// 32 signs each, so that five random bits choose one. No shell or URL needs to quote them.
const ACCESS_KEY_SIGNS: &[u8; 32] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZ234567";
const SECRET_KEY_SIGNS: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

handlers! {
    CreateBucket => |node, r| create(node, r).await;
    ListBuckets => |node, r| list(node, &r.name).await;
    ListGateways => |node, _, by| Ok(for_caller(node, by, list_gateways(node).await?));
    CreateKey => |node, r, by| create_key(node, &by.caller, r).await;
    ListKeys => |node, _| list_keys(node).await;
    DeleteKey => |node, r| delete_key(node, r.name).await;
    SetWebhook => |node, r| set_webhook(node, r).await;
    ListWebhooks => |node, _| list_webhooks(node).await;
    DeleteWebhook => |node, r| delete_webhook(node, r).await;
}

fn random_text(signs: &[u8; 32], length: usize) -> String {
    (0..length).map(|_| char::from(signs[random::number() as usize % signs.len()])).collect()
}

/// The state with all answered changes. Without a leader, that of this node is the best there is.
pub async fn newest(context: &Context) -> Arc<ClusterState> {
    fan_out::catch_up(context).await.unwrap_or_else(|| context.handle.state())
}

fn statuses<'a>(state: &ClusterState, buckets: impl IntoIterator<Item = &'a Bucket>) -> Vec<BucketStatus> {
    let stores = state.catalog().stores.iter().map(|store| (store.id, object_store(state, store)));
    let stores: std::collections::BTreeMap<_, _> = stores.collect();
    let status = |bucket: &Bucket| BucketStatus {
        bucket: Some(bucket.clone()),
        store: stores.get(&bucket.store).cloned(),
    };
    buckets.into_iter().map(status).collect()
}

fn status(state: &ClusterState, name: &str) -> Result<BucketStatus, ApiError> {
    let found = statuses(state, state.catalog().bucket(name)).pop();
    found.ok_or_else(|| ApiError::Catalog { code: Code::BucketNotFound, object: format!("bucket {name}") })
}

pub async fn create(
    context: &Context,
    request: proto::CreateBucketRequest,
) -> Result<BucketStatus, ApiError> {
    let name = request.name.clone();
    let command = |stores_max| {
        Command::AddBucket(AddBucket {
            bucket: Some(request.clone()),
            created_unix_ms: unix_ms(),
            request: random::number(),
            default_replica_count: context.default_replica_count().into(),
            stores_max,
        })
    };
    stores::propose_within_quotas(context, (proto::StoreKind::Objects, &request.store), command).await?;
    status(&context.handle.state(), &name)
}

pub async fn list(context: &Context, name: &str) -> Result<proto::ListBucketsReply, ApiError> {
    let state = newest(context).await;
    let buckets = if name.is_empty() {
        statuses(&state, &state.catalog().buckets)
    } else {
        vec![status(&state, name)?]
    };
    Ok(proto::ListBucketsReply { buckets })
}

pub async fn list_gateways(context: &Context) -> Result<proto::ListGatewaysReply, ApiError> {
    let mut state = context.handle.state();
    if state.catalog().processes.is_empty() {
        state = newest(context).await;
    }
    let mut gateways = state.catalog().processes.clone();
    gateways.sort_by_key(|gateway| gateway.node != context.handle.node().0);
    match (gateways.is_empty(), state.catalog().needs_processes()) {
        (false, _) => Ok(proto::ListGatewaysReply { gateways }),
        (true, true) => Err(ApiError::Catalog { code: Code::ServiceAbsent, object: "cluster".to_owned() }),
        (true, false) => Err(ApiError::Catalog { code: Code::BucketNotFound, object: "cluster".to_owned() }),
    }
}

pub(super) fn invalid(what: &'static str, name: &str, problem: &str) -> ApiError {
    let error = StateError::CatalogInvalid { what, name: name.to_owned(), problem: problem.to_owned() };
    ProposeError::Refused(error.into()).into()
}

/// The lengths are those that MinIO accepts. A signature separates the id from its other fields by `/`, `:` or `,`.
fn check_import(request: &proto::CreateKeyRequest) -> Result<(), ApiError> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-' | '@');
    let problem = if !(3..=128).contains(&request.access_key.len())
        || !request.access_key.chars().all(is_plain)
    {
        "its id must have 3 to 128 letters, digits, '.', '_', '-' and '@'"
    } else if !(8..=128).contains(&request.secret_key.len()) || request.secret_key.contains(char::is_control)
    {
        "its secret must be one line of 8 to 128 bytes"
    } else {
        return Ok(());
    };
    Err(invalid("key", &request.name, problem))
}

pub async fn create_key(
    context: &Context,
    caller: &Caller,
    request: proto::CreateKeyRequest,
) -> Result<AccessKey, ApiError> {
    let all = format!("{}*", caller.rights.prefix);
    // The rights of the key depend on the feature level, which may have been raised a moment ago.
    let state = context.current().await?;
    let is_imported = !request.access_key.is_empty() || !request.secret_key.is_empty();
    if is_imported || request.read_only {
        check_level(&state, FeatureLevel::BUCKET_RULES, "keys can be imported or read-only")?;
    }
    let (access_key, secret_key) = match is_imported {
        true => check_import(&request).map(|()| (request.access_key, request.secret_key))?,
        false => (format!("XSAN{}", random_text(ACCESS_KEY_SIGNS, 16)), random_text(SECRET_KEY_SIGNS, 40)),
    };
    let mut key = AccessKey {
        name: request.name,
        access_key,
        secret_key,
        read_only: request.read_only,
        buckets: if request.buckets.is_empty() { vec![all] } else { request.buckets },
        created_unix_ms: unix_ms(),
        user: caller.user.clone().unwrap_or_default(),
        access_policy: String::new(),
        excludes_tenants: (state.feature_level() >= FeatureLevel::SAFE_DEFAULTS)
            .then_some(!request.with_tenants),
    };
    if !request.access_policy.is_empty() {
        check_level(&state, FeatureLevel::WHOLE_COPIES, "keys can have an access policy")?;
        if key.read_only {
            return Err(invalid(
                "key",
                &key.name,
                "it cannot be read-only and have an access policy; give one",
            ));
        }
        let may_have =
            |bucket: &str| bucket_name_problem(bucket).is_none() && key.allows(bucket, state.roster());
        key.access_policy = Policy::admit_for_key(&request.access_policy, may_have)
            .map_err(|error| invalid("key", &key.name, &format!("in its access policy, {error}")))?;
    }
    context.propose(Command::AddKey(key.clone())).await?;
    Ok(key)
}

pub async fn list_keys(context: &Context) -> Result<proto::ListKeysReply, ApiError> {
    let without_secret = |key: &AccessKey| AccessKey { secret_key: String::new(), ..key.clone() };
    Ok(proto::ListKeysReply {
        keys: newest(context).await.catalog().keys.iter().map(without_secret).collect(),
    })
}

pub async fn delete_key(context: &Context, name: String) -> Result<proto::DeleteKeyReply, ApiError> {
    let state = context.current().await?;
    let key =
        state.catalog().keys.iter().find(|key| key.name == name).ok_or(ApiError::KeyNotFound { name })?;
    context.propose(Command::RemoveKey(RemoveKey { access_key: key.access_key.clone() })).await?;
    Ok(proto::DeleteKeyReply {})
}

pub async fn list_webhooks(context: &Context) -> Result<proto::ListWebhooksReply, ApiError> {
    let without_token = |webhook: &Webhook| Webhook { token: String::new(), ..webhook.clone() };
    let webhooks = newest(context).await.catalog().webhooks.iter().map(without_token).collect();
    Ok(proto::ListWebhooksReply { webhooks, is_unchanged: false })
}

pub async fn set_webhook(context: &Context, webhook: Webhook) -> Result<proto::ListWebhooksReply, ApiError> {
    let is_url = |url: Uri| {
        matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some_and(|host| !host.is_empty())
    };
    if webhook.url.len() > WEBHOOK_FIELD_BYTES_MAX || !webhook.url.parse().is_ok_and(is_url) {
        return Err(invalid(
            "webhook",
            &webhook.name,
            "its URL must begin with http:// or https://, and have at most 2 KiB",
        ));
    } else if webhook.token.len() > WEBHOOK_FIELD_BYTES_MAX
        || !webhook.token.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(invalid(
            "webhook",
            &webhook.name,
            "its token must be one word of ASCII, with at most 2 KiB",
        ));
    }
    let is_unchanged = context.current().await?.catalog().webhooks.contains(&webhook);
    context.propose(Command::SetWebhook(webhook)).await?;
    Ok(proto::ListWebhooksReply { is_unchanged, ..list_webhooks(context).await? })
}

pub async fn delete_webhook(
    context: &Context,
    request: proto::DeleteWebhookRequest,
) -> Result<proto::ListWebhooksReply, ApiError> {
    if context.current().await?.catalog().webhook(&request.name).is_none() {
        return Err(ApiError::Catalog { code: Code::NotFound, object: format!("webhook {}", request.name) });
    }
    context.propose(Command::RemoveWebhook(request)).await?;
    list_webhooks(context).await
}
