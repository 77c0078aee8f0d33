//! Finds the path that a signature of version 2 covers.
//!
//! For a call about a bucket, boto3 sends the path `/bucket` and signs `/bucket/`. Other clients sign the path that they
//! send, and s3s accepts only that. Both paths name the same bucket, so a probe asks s3s about the longer one.

use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Extensions, HeaderMap, Method, Request, StatusCode, Uri};
use s3s::route::S3Route;
use s3s::service::S3Service;
use s3s::{Body, S3Request, S3Response, S3Result};
use xsan_protocol::objects::bucket_name_problem;

use super::parameters;

/// Marks a request of which s3s only checks the signature. As a route, it answers such a request with 200.
#[derive(Clone)]
pub struct Probe;

#[async_trait::async_trait]
impl S3Route for Probe {
    fn is_match(&self, _: &Method, _: &Uri, _: &HeaderMap, extensions: &mut Extensions) -> bool {
        extensions.get::<Self>().is_some()
    }

    async fn call(&self, _: S3Request<Body>) -> S3Result<S3Response<Body>> {
        Ok(S3Response::new(Body::empty()))
    }
}

/// Returns the URI with a slash behind its bucket, if the client has signed that. The request must be in path style.
pub async fn signed_uri(service: &S3Service, head: &Parts) -> Option<Uri> {
    let bucket = head.uri.path().strip_prefix('/').filter(|bucket| !bucket.contains('/'))?;
    let query = head.uri.query().unwrap_or_default();
    let is_version_2 =
        head.headers.get(AUTHORIZATION).is_some_and(|text| text.as_bytes().starts_with(b"AWS "))
            || parameters(query).any(|(name, _)| name == "Signature");
    if !is_version_2 || bucket_name_problem(bucket).is_some() {
        return None;
    }
    let uri: Uri = format!("/{bucket}/?{query}").parse().ok()?;
    let mut probe = Request::from_parts(head.clone(), Body::empty());
    *probe.uri_mut() = uri.clone();
    probe.extensions_mut().insert(Probe);
    (service.call(probe).await.ok()?.status() == StatusCode::OK).then_some(uri)
}
