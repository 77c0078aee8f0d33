//! Brings one HTTP request to s3s, and completes its reply.
//!
//! CORS, the URL for health checks and the reply of a long copy are made here, because s3s has no place for them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use http::header::{CONNECTION, CONTENT_RANGE, CONTENT_TYPE, ORIGIN};
use http::request::Parts;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use s3s::config::{S3Config, StaticConfigProvider};
use s3s::service::{S3Service, S3ServiceBuilder};
use s3s::{Body, HttpResponse, S3Error, S3Result};
use tokio::time::timeout;
use xsan_meta_gateway::Gateway;
use xsan_trust::audit::Audit;

use crate::access::Access;
use crate::audit::{claimed_key, record};
use crate::calls::{Calls, extras};
use crate::limits::{CLOCK_SKEW_MAX, COPY_BLANK_INTERVAL, COPY_SILENT_MAX, DOCUMENT_BYTES_MAX};
use crate::memory::{self, Budget, Memory};
use crate::request::auth::Keys;
use crate::request::host::Domains;
use crate::request::verified::{self, Probe, Verified};
use crate::request::{Client, Exchange, body, header, version_2};
use crate::{Options, cors, error, form, wire};

const XML: HeaderValue = HeaderValue::from_static("application/xml");
/// No bucket has the first name. The others are those that the configurations of MinIO's users have.
const HEALTH_PATHS: [&str; 4] =
    ["/_health", "/minio/health/live", "/minio/health/ready", "/minio/health/cluster"];
const XML_DECLARATION: &[u8] = br#"<?xml version="1.0" encoding="UTF-8"?>"#;

/// Answers the requests of all connections.
pub struct Dispatcher {
    service: S3Service,
    pub gateway: Gateway,
    domains: Domains,
    audit: Audit,
    memory: Arc<Memory>,
    next_request_id: AtomicU64,
}

impl Dispatcher {
    pub fn new(gateway: Gateway, options: &Options) -> Self {
        let domains = Domains::new(&options.domains);
        let mut config = S3Config::default();
        config.xml_max_body_size = DOCUMENT_BYTES_MAX;
        config.post_object_max_file_size = 0;
        // A signature of version 2 does not cover `x-id`, so the holder of a presigned URL could choose another call.
        config.operation_id_routing = false;
        // The calls check the length of a body themselves. A probe passes the body of an upload on.
        (config.put_object_max_size, config.custom_route_max_body_size) = (None, None);
        config.normalize_content_length = false;
        config.presigned_url_max_skew_time_secs = CLOCK_SKEW_MAX.as_secs() as u32;
        let access = Access::new(gateway.clone(), options.guard.trust.clone());
        let mut builder = S3ServiceBuilder::new(Calls(access.clone()));
        builder.set_config(Arc::new(StaticConfigProvider::new(Arc::new(config))));
        builder.set_auth(Keys(access.clone()));
        builder.set_access(Keys(access));
        builder.set_host(domains.clone());
        builder.set_route(Probe);
        Self {
            service: builder.build(),
            gateway,
            domains,
            audit: options.guard.audit.clone(),
            memory: Arc::default(),
            next_request_id: xsan_common::host::random::number().into(),
        }
    }

    /// Answers a request.
    pub async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        client: Arc<Client>,
    ) -> Result<HttpResponse, !> {
        let id = format!("{:016X}", self.next_request_id.fetch_add(1, Ordering::Relaxed));
        let exchange = Arc::new(Exchange::new(id, Arc::clone(&self.memory), client));
        let (mut head, incoming) = request.into_parts();
        let body = body::guard(incoming, &head.headers, &exchange);
        let (audit, method, uri) = (self.audit.clone(), head.method.clone(), head.uri.clone());
        let (dispatcher, authorization) = (Arc::clone(&self), head.headers.get("authorization").cloned());
        let claimed = || claimed_key(&dispatcher.gateway.link().catalog(), authorization.as_ref(), &uri);
        let mut reply = if let Some(reply) = self.health(&head).or_else(|| wrong_region(&head)) {
            reply
        } else if head.method == Method::OPTIONS {
            let allowed = cors::preflight(&self.gateway, self.domains.bucket_of(&head), &head).await;
            allowed.unwrap_or_else(|error| error_reply(error, &exchange))
        } else {
            let mut cors_headers = None;
            if head.headers.contains_key(ORIGIN) {
                // The call itself reports a missing bucket.
                cors_headers =
                    cors::reply_headers(&self.gateway, self.domains.bucket_of(&head), &head).await.ok();
            }
            head.extensions.insert(Arc::clone(&exchange));
            let mut reply = self.call(head, body, &exchange).await;
            reply.headers_mut().extend(cors_headers.unwrap_or_default());
            reply
        };
        record(
            &audit,
            (&method, uri.path(), exchange.client.address),
            exchange.signer.get(),
            claimed,
            reply.status(),
        );
        // s3s answers a HEAD of a range with 200.
        if reply.status() == StatusCode::OK && reply.headers().contains_key(CONTENT_RANGE) {
            *reply.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        if exchange.has_unread_body() {
            reply.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        wire::set(reply.headers_mut(), "x-amz-request-id", &exchange.id);
        Ok(reply)
    }

    /// Whether a path that the server itself has names an object instead.
    fn is_for_object(&self, head: &Parts) -> bool {
        let has_minio =
            head.uri.path().starts_with("/minio/") && self.gateway.link().catalog().bucket("minio").is_some();
        has_minio || self.domains.bucket_in_host(head).is_some()
    }

    /// Answers the check of a load balancer.
    fn health(&self, head: &Parts) -> Option<HttpResponse> {
        let is_check =
            HEALTH_PATHS.contains(&head.uri.path()) && matches!(head.method, Method::GET | Method::HEAD);
        if !is_check || self.is_for_object(head) {
            return None;
        }
        let (status, text) = if self.gateway.link().is_in_service() {
            (StatusCode::OK, "ok\n")
        } else {
            (StatusCode::SERVICE_UNAVAILABLE, "out of service\n")
        };
        let mut reply = Response::new(Bytes::from(text).into());
        *reply.status_mut() = status;
        Some(reply)
    }

    async fn call(self: Arc<Self>, head: Parts, body: Body, exchange: &Arc<Exchange>) -> HttpResponse {
        let is_copy = head.headers.contains_key("x-amz-copy-source");
        let shared = Arc::clone(exchange);
        let call = async move {
            let result = self.call_s3s(head, body, &shared).await;
            shared.take_fault().map_or(result, Err).unwrap_or_else(|error| error_reply(error, &shared))
        };
        if !is_copy {
            return call.await;
        }
        let mut call = call.boxed();
        loop {
            match timeout(COPY_SILENT_MAX, &mut call).await {
                Ok(reply) => return reply,
                Err(_) if exchange.is_copying() => return early_reply(call),
                Err(_) => {}
            }
        }
    }

    async fn call_s3s(&self, head: Parts, body: Body, exchange: &Arc<Exchange>) -> S3Result<HttpResponse> {
        if head.uri.path().starts_with("/minio/admin/") && !self.is_for_object(&head) {
            return Err(s3s::s3_error!(
                NotImplemented,
                "MinIO's administration is not supported; use xsan-cli"
            ));
        } else if form::is_form(&head) {
            let bucket = self.domains.only_bucket(&head);
            return form::upload((&self.service, &self.gateway), bucket, head, body, exchange).boxed().await;
        }
        let (is_read, has_bare_etag) =
            (head.method == Method::GET, head.headers.contains_key("x-amz-object-attributes"));
        let bucket_in_host = self.domains.bucket_in_host(&head);
        let reply = match version_2::signer(&self.gateway, &head, bucket_in_host.as_deref()).await? {
            None => verified::call(&self.service, head, body).await,
            access_key => {
                let (uri, headers) = (head.uri.clone(), head.headers.clone());
                let checked = Verified { access_key, uri, headers, trailers: None, is_form: false };
                verified::call_verified(&self.service, head, body, checked).boxed().await
            }
        };
        let reply = reply.map_err(error::of_s3s)?;
        let reply = match exchange.listed_extras.get() {
            Some(listed) => reply.map(|body| extras::insert(body, listed)),
            None => reply,
        };
        let reply = if has_bare_etag { reply.map(unquote_etag) } else { reply }.map(escape_returns);
        if is_read { with_share(reply, &self.memory.listings) } else { Ok(reply) }
    }
}

/// s3s refuses a region with other characters, such as the default `US` of s3cmd. After this reply of AWS, clients sign again.
fn wrong_region(head: &Parts) -> Option<HttpResponse> {
    let (before, _) = header(&head.headers, "authorization")?.split_once("/s3/aws4_request")?;
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    let region = before.rsplit('/').next().filter(|region| !region.chars().all(is_plain));
    let text = |_| {
        let (message, region) =
            ("use a region of lower-case letters, digits and hyphens", wire::DEFAULT_REGION);
        format!(
            "<Error><Code>AuthorizationHeaderMalformed</Code><Message>{message}</Message><Region>{region}</Region></Error>"
        )
    };
    let mut reply = Response::new(region.map(text)?.into());
    *reply.status_mut() = StatusCode::BAD_REQUEST;
    reply.headers_mut().insert(CONTENT_TYPE, XML);
    wire::set(reply.headers_mut(), "x-amz-bucket-region", wire::DEFAULT_REGION);
    Some(reply)
}

/// s3s writes a carriage return as it is. An XML parser turns that into a line feed, and so reports another key.
fn escape_returns(body: Body) -> Body {
    let Some(text) = body.bytes().filter(|text| text.contains(&b'\r')) else { return body };
    String::from_utf8_lossy(&text).replace('\r', "&#13;").into()
}

/// Counts the XML of a reply until it is sent. Waiting for a share would keep the XML in memory too, so it fails at once.
fn with_share(reply: HttpResponse, budget: &Budget) -> S3Result<HttpResponse> {
    let Some(text) = reply.body().bytes() else { return Ok(reply) };
    let share = budget.try_take(text.len()).ok_or_else(memory::exhausted)?;
    Ok(reply.map(|_| share.attach(text).into()))
}

/// `GetObjectAttributes` shows the ETag without quotes, but s3s always writes them.
fn unquote_etag(body: Body) -> Body {
    let Some(text) = body.bytes() else { return body };
    String::from_utf8_lossy(&text).replace("<ETag>\"", "<ETag>").replace("\"</ETag>", "</ETag>").into()
}

fn error_reply(mut error: S3Error, exchange: &Exchange) -> HttpResponse {
    error.set_request_id(&exchange.id);
    let mut reply = error.to_http_response().expect("an error is written to memory");
    reply.headers_mut().insert(CONTENT_TYPE, XML);
    reply
}

/// Answers 200 at once, then blanks, then the result or error of the call. AWS does the same, and its clients expect it.
fn early_reply(call: BoxFuture<'static, HttpResponse>) -> HttpResponse {
    let rest = stream::unfold(Some(call), |call| async {
        let mut call = call?;
        let Ok(reply) = timeout(COPY_BLANK_INTERVAL, &mut call).await else {
            return Some((Bytes::from_static(b" "), Some(call)));
        };
        let text = reply.body().bytes().unwrap_or_default();
        Some((text.slice_ref(text.strip_prefix(XML_DECLARATION).unwrap_or(&text)), None))
    });
    let all = stream::iter([Bytes::from_static(XML_DECLARATION)]).chain(rest);
    let mut reply = Response::new(wire::blob(all.map(Ok::<_, !>)).into());
    reply.headers_mut().insert(CONTENT_TYPE, XML);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_listings_hold_their_memory() {
        let (budget, text) =
            (Memory::default().listings, Bytes::from(vec![0; crate::limits::LISTINGS_BYTES_MAX]));
        let list =
            || with_share(Response::new(text.clone().into()), &budget).map_err(|error| error.code().clone());
        let unread = list();
        assert_eq!(list().err(), Some(s3s::S3ErrorCode::SlowDown));
        drop(unread);
        assert!(list().is_ok());
    }

    #[tokio::test]
    async fn an_early_reply_is_one_document() {
        let failed = error_reply(
            s3s::s3_error!(PreconditionFailed, "no"),
            &Exchange::new("7".into(), Arc::default(), Arc::default()),
        );
        let mut reply = early_reply(async { failed }.boxed());
        assert_eq!(reply.status(), StatusCode::OK);
        let text = reply.body_mut().store_all_limited(1000).await.expect("the body is short");
        let error =
            b"<Error><Code>PreconditionFailed</Code><Message>no</Message><RequestId>7</RequestId></Error>";
        assert_eq!(text, [XML_DECLARATION, error].concat());
    }
}
