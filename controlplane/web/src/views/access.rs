//! Users, keys, quotas, NVMe hosts and the audit. No view has a secret.

use axum::Json;
use serde_json::json;
use xsan_client::view::bucket::KeyView;
use xsan_client::view::nvme::{ExportView, HostView};
use xsan_client::view::quota::TenantQuotaView;
use xsan_client::view::security::{AuditView, UserView};
use xsan_client::view::value;
use xsan_protocol::proto;

use super::Answer;
use crate::caller::{Caller, call};

const AUDIT_RECORDS_MAX: u32 = 1000;

pub async fn users(caller: Caller) -> Answer {
    let reply = call!(caller, ListUsers, proto::ListUsersRequest {});
    Ok(Json(reply.users.iter().map(|user| value(UserView::of(user, &reply.authority))).collect()))
}

pub async fn keys(caller: Caller) -> Answer {
    let reply = call!(caller, ListKeys, proto::ListKeysRequest {});
    let view = |key: &proto::AccessKey| {
        let mut view = value(KeyView::of(key));
        view["user"] = json!(Some(&key.user).filter(|user| !user.is_empty()));
        view
    };
    Ok(Json(reply.keys.iter().map(view).collect()))
}

pub async fn quotas(caller: Caller) -> Answer {
    let reply = call!(caller, ListTenantQuotas, proto::ListTenantQuotasRequest {});
    Ok(Json(reply.quotas.iter().map(TenantQuotaView::of).map(value).collect()))
}

pub async fn nvme(caller: Caller) -> Answer {
    let hosts = call!(caller, ListNvmeHosts, proto::ListNvmeHostsRequest {}).hosts;
    Ok(Json(json!({
        "hosts": Vec::from_iter(hosts.iter().map(HostView::of)),
        "exports": Vec::from_iter(hosts.iter().flat_map(ExportView::all)),
    })))
}

pub async fn audit(caller: Caller) -> Answer {
    let request = proto::ListAuditRequest { limit: AUDIT_RECORDS_MAX, only_changes: false };
    Ok(Json(value(AuditView::of(&call!(caller, ListAudit, request)))))
}
