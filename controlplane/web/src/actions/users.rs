//! The actions on users, keys for S3, and the quotas of tenants.

use serde_json::json;
use xsan_client::view::bucket::NewKeyView;
use xsan_client::view::quota::TenantQuotaView;
use xsan_client::view::value;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{self, Rights, Role};
use xsan_protocol::roster::UID_DEFAULT;
use xsan_rpc::Credentials;
use xsan_trust::Key;

use super::fields::invalid;
use super::{Action, Outcome, change, objects};
use crate::caller::Failure;

/// The node makes the user's private key, and keeps no copy of it.
pub(super) async fn create(mut action: Action) -> Outcome {
    let (name, word) = (action.fields.text("name")?, action.fields.text("role")?);
    let role = [Role::Operator, Role::Viewer, Role::Tenant].into_iter().find(|role| role.name() == word);
    let role = role.ok_or_else(|| invalid("role", &"is not one of operator, viewer, tenant"))?;
    let uid = action.fields.optional("uid")?.unwrap_or(if role == Role::Tenant { UID_DEFAULT } else { 0 });
    let rights =
        Some(Rights { prefix: action.fields.or_default("prefix")?, uid, gid: uid, ..Rights::of(role) });
    let key = Key::generate();
    let hands_over = action.fields.flag("hand_over")?;
    let request = proto::CreateUserRequest {
        name: name.clone(),
        rights,
        public_key: key.public().to_hex(),
        hands_over,
    };
    let certificate = change!(action, CreateUser, request);
    let credentials = Credentials::new(key, certificate)
        .ok_or_else(|| Failure::new(Code::Internal, "the certificate does not fit its key"))?;
    Ok(json!({ "created": name, "credentials": credentials.to_text() }))
}

pub(super) async fn delete(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    let reply = change!(action, DeleteUser, proto::DeleteUserRequest { name: name.clone() });
    Ok(json!({ "deleted": name, "access_keys": reply.access_keys, "silent_nodes": reply.silent_nodes }))
}

pub(super) async fn create_key(mut action: Action) -> Outcome {
    let request = proto::CreateKeyRequest {
        name: action.own("name", "key")?,
        buckets: action.fields.or_default("buckets")?,
        with_tenants: action.fields.flag("with_tenants")?,
        read_only: action.fields.flag("read_only")?,
        ..Default::default()
    };
    let key = change!(action, CreateKey, request);
    // Only this answer has the secret, so it must not fail. The first key of a cluster precedes its gateways.
    let gateways = objects::gateways(&action.caller).await.unwrap_or_default();
    Ok(value(NewKeyView::of(&key, &gateways)))
}

pub(super) async fn delete_key(mut action: Action) -> Outcome {
    let name = action.own("name", "key")?;
    change!(action, DeleteKey, proto::DeleteKeyRequest { name: name.clone() });
    Ok(json!({ "deleted": name }))
}

pub(super) async fn set_quota(mut action: Action) -> Outcome {
    let request = proto::SetTenantQuotaRequest {
        prefix: action.fields.text("prefix")?,
        used_bytes_max: action.fields.limit_bytes("used")?,
        provisioned_bytes_max: action.fields.limit_bytes("provisioned")?,
        names_max: action.fields.optional("names")?,
        iops_max: action.fields.optional("iops_max")?,
        rate_max: action.fields.limit_bytes("rate_max")?,
        lock_days_max: None,
        dry_run: action.is_trial(),
    };
    Ok(value(TenantQuotaView::of(&change!(action, SetTenantQuota, request))))
}

pub(super) async fn delete_quota(mut action: Action) -> Outcome {
    let request = proto::DeleteTenantQuotaRequest { prefix: action.fields.text("prefix")? };
    change!(action, DeleteTenantQuota, request.clone());
    Ok(json!({ "deleted": request.prefix }))
}
