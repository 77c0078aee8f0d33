//! Gives s3s the secret of a key, and decides whether a request with a valid signature, or without one, may go on.
//!
//! s3s treats a repeated header or parameter as missing when it checks a signature, and skips values that are not UTF-8.
//! Other steps do not. So a request is refused if the steps could read it differently.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use s3s::access::{S3Access, S3AccessContext};
use s3s::auth::{S3Auth, SecretKey};
use s3s::{S3Result, TrailingHeaders, s3_error};
use xsan_meta_gateway::Gateway;
use xsan_protocol::proto::AccessKey;

use super::document::Expected;
use super::supported::{self, Row};
use super::verified::Verified;
use super::{Exchange, Signer, header, parameters};
use crate::access::{Access, Gate, Sender, Step, Subject, Visit};
use crate::error::OrS3;
use crate::limits::PRESIGNED_LIFETIME_MAX;
use crate::lock;

/// The access keys of the cluster.
pub struct Keys(pub Access);

/// A request that has passed all checks that need neither its body nor its object. Calls find it in its extensions.
#[derive(Clone)]
pub struct Admitted {
    pub sender: Arc<Sender>,
    /// Absent for `ListBuckets` and `CreateBucket`.
    pub gate: Option<Gate>,
    /// Absent for these, and for `DeleteObjects`.
    pub subject: Option<Subject>,
    /// Only with a signature of version 4 does s3s compare `x-amz-content-sha256` with the body.
    pub is_version_4: bool,
    pub is_form: bool,
    /// Those of a `Verified` request.
    pub trailers: Option<TrailingHeaders>,
}

/// Finds a key by its id.
pub async fn find_key(gateway: &Gateway, access_key: &str) -> S3Result<AccessKey> {
    let unknown = || s3_error!(InvalidAccessKeyId, "no key has this id; create one with xsan-cli key create");
    gateway.key(access_key).await.or_s3()?.ok_or_else(unknown)
}

/// s3s also accepts signatures for STS, and reads their bodies before any check.
pub fn check_service(service: Option<&str>) -> S3Result {
    match service {
        None | Some("s3") => Ok(()),
        Some(_) => Err(s3_error!(AuthorizationHeaderMalformed, "the signature is not for the service s3")),
    }
}

#[async_trait::async_trait]
impl S3Auth for Keys {
    async fn get_secret_key(&self, access_key: &str) -> S3Result<SecretKey> {
        Ok(find_key(&self.0.gateway, access_key).await?.secret_key.into())
    }
}

#[async_trait::async_trait]
impl S3Access for Keys {
    async fn check(&self, context: &mut S3AccessContext<'_>) -> S3Result {
        let exchange =
            Arc::clone(context.extensions_mut().get::<Arc<Exchange>>().expect("the dispatcher has added it"));
        let Verified { access_key, uri, headers, trailers, is_form } =
            context.extensions_mut().remove().unwrap_or_else(|| Verified {
                access_key: context.credentials().map(|credentials| credentials.access_key.clone()),
                uri: context.uri().clone(),
                headers: context.headers().clone(),
                trailers: None,
                is_form: false,
            });
        let key = match &access_key {
            Some(access_key) => Some(find_key(&self.0.gateway, access_key).await?),
            None => None,
        };
        let (call, method, path) = (context.s3_op().name(), context.method(), context.s3_path());
        let bucket = path.get_bucket_name().unwrap_or_default();
        let is_about_rights =
            ["Bucket", "Acl", "Lock", "Block", "Retention", "Hold"].iter().any(|word| call.contains(word));
        let is_audited = !method.is_safe() && (is_about_rights || lock::is_bypassed(&headers));
        let signer = Signer {
            key: key.as_ref().map(|key| key.name.clone()),
            is_audited,
            call: call.to_owned(),
            bucket: bucket.to_owned(),
        };
        exchange.signer.get_or_init(|| signer);
        access_key.iter().for_each(|access_key| exchange.client.admit(Some(access_key)));
        let mut query: Vec<_> = parameters(uri.query().unwrap_or_default()).collect();
        let is_version_4 = check_signature(&headers, &mut query)?;
        let row = supported::row(call)?;
        if key.is_some() && !is_version_4 && row.needs_version_4() {
            return Err(s3_error!(AccessDenied, "{call} needs a signature of version 4"));
        }
        let headers = Arc::new(row.check(call, method, headers, &query)?);
        let policy = key.as_ref().map(|key| self.0.policy_of(key)).transpose()?.flatten();
        let sender = Arc::new(Sender {
            key,
            policy,
            view: self.0.trust.view(),
            headers,
            query,
            step: Step::of(call),
            exchange: Arc::clone(&exchange),
        });
        let (gate, subject) = match call {
            "ListBuckets" | "CreateBucket" => (None, None),
            _ => self
                .admit(&sender, &row, bucket, path.get_object_key())
                .await
                .map(|(gate, subject)| (Some(gate), subject))?,
        };
        match &gate {
            // Such a call can fail before it asks the service. The audit must still get a refusal as one.
            Some(gate) if is_audited => gate.refresh().await?,
            None if sender.key.is_none() => return Err(s3_error!(AccessDenied, "the request is not signed")),
            _ => {}
        }
        if !matches!(call, "PutObject" | "UploadPart") && method != http::Method::GET {
            let expected = Expected::new(call, &sender.headers)?;
            // s3s would report a wrong digest of an empty body as an internal error.
            if expected.is_needed() && !exchange.has_unread_body() {
                expected.check(&[])?;
            }
            exchange.document.get_or_init(|| expected);
        }
        context.extensions_mut().insert(Admitted { sender, gate, subject, is_version_4, is_form, trailers });
        Ok(())
    }
}

impl Keys {
    async fn admit(
        &self,
        sender: &Arc<Sender>,
        row: &Row,
        bucket: &str,
        key: Option<&str>,
    ) -> S3Result<(Gate, Option<Subject>)> {
        let gate = self.0.open(sender, bucket, row.action).await?;
        let version = sender.parameter("versionId").filter(|_| row.takes_version());
        let subject = row.action.map(|action| Subject::new(action, key, version));
        match &subject {
            Some(subject) => gate.allow(subject.clone()).await?,
            None => gate.require(Visit::check_any_deletion).await?,
        }
        gate.check_owner("x-amz-expected-bucket-owner")?;
        Ok((gate, subject))
    }
}

/// Makes the checks that s3s leaves out, for the kind of signature that was checked. Returns whether it is version 4.
fn check_signature(headers: &HeaderMap, query: &mut Vec<(String, String)>) -> S3Result<bool> {
    let parameter =
        |wanted: &str| query.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str());
    let authorization = header(headers, "authorization");
    let in_query = [parameter("Signature"), parameter("X-Amz-Signature")];
    if headers.get_all("authorization").iter().count() + in_query.iter().flatten().count() > 1 {
        return Err(s3_error!(InvalidArgument, "the request has more than one signature"));
    }
    let lifetime = parameter("X-Amz-Expires").and_then(|text| text.parse().ok()).map(Duration::from_secs);
    if lifetime > Some(PRESIGNED_LIFETIME_MAX) {
        return Err(s3_error!(AccessDenied, "a presigned URL is valid for at most 7 days"));
    }
    if authorization.is_some_and(|text| !text.starts_with("AWS ")) || parameter("X-Amz-Signature").is_some() {
        return Ok(true);
    }
    // The holder of a presigned PUT could otherwise add `tagging&tagging`, and so choose another call.
    let mut seen = BTreeSet::new();
    if let Some((name, _)) = query.iter().find(|(name, _)| !seen.insert(name.clone())) {
        return Err(s3_error!(InvalidArgument, "the parameter {name:?} is repeated"));
    }
    // Version 2 signs all these headers, but not their copies in the query.
    query.retain(|(name, _)| !name.to_ascii_lowercase().starts_with("x-amz-"));
    Ok(false)
}
