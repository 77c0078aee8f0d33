//! The records of S3 requests in the audit.

use std::net::IpAddr;

use http::{HeaderValue, Method, StatusCode, Uri};
use xsan_protocol::error::Code;
use xsan_protocol::proto::Catalog;
use xsan_trust::audit::Audit;
use xsan_trust::{Peer, Proof};

use crate::request::Signer;

/// Names the key of a request whose signature was refused. An unknown id is left out, since it may be a misplaced secret.
pub fn claimed_key(catalog: &Catalog, authorization: Option<&HeaderValue>, uri: &Uri) -> Option<String> {
    let text = authorization.and_then(|value| value.to_str().ok()).or(uri.query())?;
    let (_, rest) =
        ["Credential=", "AWSAccessKeyId=", "AWS "].iter().find_map(|start| text.split_once(start))?;
    let id = rest.split(['/', '%', '&', ':']).next()?;
    let present =
        catalog.keys.iter().find(|key| key.access_key == id).map(|key| format!("unproven key {}", key.name));
    let former = || {
        catalog
            .former_keys
            .iter()
            .find(|former| former.key == id)
            .map(|key| format!("deleted key {}", key.name))
    };
    Some(present.or_else(former).unwrap_or_else(|| "unknown key".to_owned()))
}

/// Records a refusal, or a change of a bucket itself or of rights. The query is left out, because it may have a signature.
pub fn record(
    audit: &Audit,
    (method, path, from): (&Method, &str, Option<IpAddr>),
    signer: Option<&Signer>,
    claimed: impl FnOnce() -> Option<String>,
    status: StatusCode,
) {
    let is_change = signer.is_some_and(|signer| signer.is_audited);
    if !is_change && status != StatusCode::FORBIDDEN {
        return;
    }
    let mut caller =
        Peer { address: from, proof: Proof::None, via: None, is_own_user: false }.caller(&Default::default());
    let (call, request) = match signer {
        Some(Signer { key: Some(key), call, bucket, .. }) => {
            caller.who = format!("key {key}");
            (&call[..], format!("bucket: {bucket:?}"))
        }
        _ => {
            caller.who = claimed().unwrap_or(caller.who);
            ("S3", format!("{method} {path}"))
        }
    };
    match status {
        StatusCode::FORBIDDEN => audit.refusal(&caller, call, &request, Code::Denied),
        _ if status.is_success() => audit.change(&caller, call, &request, "ok".to_owned()),
        _ => audit.change(&caller, call, &request, status.to_string()),
    }
}
