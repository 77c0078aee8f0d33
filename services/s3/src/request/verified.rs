//! Lets s3s check the signature of a request apart from its call, and gives it requests whose signature is checked.
//!
//! s3s refuses headers that AWS stores or ignores, such as `Expires: 0`. The signature needs them. So s3s first checks
//! it, and then gets the request again without these headers and without the signature.

use std::sync::{Arc, Mutex};

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, Uri};
use s3s::dto::{Range, Timestamp, TimestampFormat};
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, HttpError, HttpResponse, S3Request, S3Response, S3Result, TrailingHeaders};
use xsan_protocol::objects::is_object_header;

use super::{auth, parameters};

/// The route of the requests with a `Slot`. It answers 200 after s3s has checked the signature.
pub struct Probe;

/// Receives a probed request, with its decoded body.
#[derive(Clone, Default)]
struct Slot(Arc<Mutex<Option<S3Request<Body>>>>);

/// The real form of a request whose signature is checked. s3s takes that request for an anonymous one.
#[derive(Clone)]
pub struct Verified {
    pub access_key: Option<String>,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub trailers: Option<TrailingHeaders>,
    pub is_form: bool,
}

#[async_trait::async_trait]
impl S3Route for Probe {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, extensions: &mut Extensions) -> bool {
        extensions.get::<Slot>().is_some()
    }

    async fn check_access(&self, request: &mut S3Request<Body>) -> S3Result {
        auth::check_service(request.service.as_deref())
    }

    async fn call(&self, mut request: S3Request<Body>) -> S3Result<S3Response<Body>> {
        let Slot(slot) = request.extensions.remove().expect("the route has matched");
        *slot.lock().expect("no holder panics") = Some(request);
        Ok(S3Response::new(Body::empty()))
    }
}

/// Whether s3s would refuse a header that the calls read themselves.
fn is_odd(headers: &HeaderMap, name: &HeaderName, value: &HeaderValue) -> bool {
    let text = value.to_str().ok();
    match name.as_str() {
        "range" => text.is_none_or(|text| Range::parse(text).is_err()),
        "expires" | "if-modified-since" | "if-unmodified-since" => {
            text.is_none_or(|text| Timestamp::parse(TimestampFormat::HttpDate, text).is_err())
        }
        name if is_object_header(name) || name == "x-amz-tagging" => {
            text.is_none_or(|text| text.contains("=?"))
                || name.starts_with("x-amz-meta-") && headers.get_all(name).iter().nth(1).is_some()
        }
        _ => false,
    }
}

/// Gives a request to s3s.
pub async fn call(service: &S3Service, head: Parts, body: Body) -> Result<HttpResponse, HttpError> {
    if !head.headers.iter().any(|(name, value)| is_odd(&head.headers, name, value)) {
        return service.call(Request::from_parts(head, body)).await;
    }
    let (slot, mut probe) = (Slot::default(), Request::from_parts(head.clone(), body));
    probe.extensions_mut().insert(slot.clone());
    let refusal = service.call(probe).await;
    let checked = slot.0.lock().expect("no holder panics").take();
    let Some(S3Request { input: body, uri, headers, credentials, trailing_headers: trailers, .. }) = checked
    else {
        return refusal;
    };
    let access_key = credentials.map(|credentials| credentials.access_key);
    call_verified(service, head, body, Verified { access_key, uri, headers, trailers, is_form: false }).await
}

/// Gives s3s a request whose signature is checked. Only the method and the extensions of `head` count.
pub async fn call_verified(
    service: &S3Service,
    mut head: Parts,
    body: Body,
    verified: Verified,
) -> Result<HttpResponse, HttpError> {
    let plain = verified
        .headers
        .iter()
        .filter(|(name, value)| *name != AUTHORIZATION && !is_odd(&verified.headers, name, value));
    head.headers = plain.map(|(name, value)| (name.clone(), value.clone())).collect();
    let is_signature =
        |pair: &str| parameters(pair).any(|(name, _)| name == "Signature" || name == "X-Amz-Signature");
    let query = Vec::from_iter(
        verified
            .uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter(|pair| !pair.is_empty() && !is_signature(pair)),
    );
    let uri = [verified.uri.path(), &query.join("&")].join(if query.is_empty() { "" } else { "?" });
    head.uri = uri.parse().map_err(|error| HttpError::from_std_error(Box::new(error)))?;
    head.extensions.insert(verified);
    service.call(Request::from_parts(head, body)).await
}
