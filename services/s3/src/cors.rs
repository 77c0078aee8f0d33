//! Applies the CORS rules of a bucket to the requests of browsers.
//!
//! Only a request with an `Origin` costs a call to the service. A preflight has no signature, and needs none.

use http::request::Parts;
use http::{HeaderMap, StatusCode};
use s3s::dto::{CORSConfiguration, CORSRule};
use s3s::{HttpResponse, S3Result, s3_error};
use xsan_meta_gateway::Gateway;
use xsan_protocol::objects::bucket_name_problem;

use crate::error::{self, OrS3};
use crate::limits::CORS_RULES_MAX;
use crate::request::header;
use crate::{settings, wire};

const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];
const VARY: &str = "Origin, Access-Control-Request-Headers, Access-Control-Request-Method";

/// Refuses rules that S3 does not accept.
pub fn check(rules: &[CORSRule]) -> S3Result {
    if !(1..=CORS_RULES_MAX).contains(&rules.len()) {
        return Err(s3_error!(MalformedXML, "a bucket has 1 to {CORS_RULES_MAX} CORS rules"));
    }
    for rule in rules {
        if let Some(method) = rule.allowed_methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
            return Err(s3_error!(InvalidRequest, "a CORS rule cannot allow the method {method}"));
        }
        for pattern in rule.allowed_origins.iter().chain(rule.allowed_headers.iter().flatten()) {
            let problem = match pattern.split_once("://") {
                _ if pattern.matches('*').count() > 1 => "has more than one *",
                _ if pattern.contains([',', ' ', '\n']) => "is a list; give each item its own element",
                Some((_, host)) if host.contains('/') => "has a path; browsers send an origin without any /",
                _ => continue,
            };
            return Err(s3_error!(InvalidRequest, "the pattern {pattern} {problem}"));
        }
    }
    Ok(())
}

fn matches(patterns: &[String], text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    patterns.iter().map(|pattern| pattern.to_ascii_lowercase()).any(|pattern| match pattern.split_once('*') {
        Some((head, tail)) => text.strip_prefix(head).is_some_and(|rest| rest.ends_with(tail)),
        None => pattern == text,
    })
}

/// Returns the CORS headers for the reply to a request. They allow nothing unless a rule matches.
pub async fn reply_headers(gateway: &Gateway, bucket: String, head: &Parts) -> S3Result<HeaderMap> {
    let mut headers = HeaderMap::new();
    if bucket_name_problem(&bucket).is_some() {
        return Ok(headers);
    }
    let bucket = gateway.bucket(&bucket).await.or_s3()?;
    let Some(configuration) = settings::load::<CORSConfiguration>(&bucket).await? else { return Ok(headers) };
    let origin = header(&head.headers, "origin").unwrap_or_default();
    let method = header(&head.headers, "access-control-request-method").unwrap_or(head.method.as_str());
    let asked = header(&head.headers, "access-control-request-headers").unwrap_or_default();
    let applies = |rule: &&CORSRule| {
        let mut names = asked.split(',').map(str::trim).filter(|name| !name.is_empty());
        matches(&rule.allowed_origins, origin)
            && matches(&rule.allowed_methods, method)
            && names.all(|name| matches(rule.allowed_headers.as_deref().unwrap_or_default(), name))
    };
    wire::set(&mut headers, "vary", VARY);
    let Some(rule) = configuration.cors_rules.iter().find(applies) else { return Ok(headers) };
    let is_open = rule.allowed_origins.iter().any(|pattern| pattern == "*");
    let values = [
        ("access-control-allow-origin", if is_open { "*" } else { origin }),
        ("access-control-allow-credentials", if is_open { "" } else { "true" }),
        ("access-control-allow-methods", &rule.allowed_methods.join(", ")),
        ("access-control-allow-headers", asked),
        ("access-control-expose-headers", &rule.expose_headers.as_deref().unwrap_or_default().join(", ")),
        (
            "access-control-max-age",
            &rule.max_age_seconds.map(|seconds| seconds.to_string()).unwrap_or_default(),
        ),
    ];
    for (name, text) in values.into_iter().filter(|(_, text)| !text.is_empty()) {
        wire::set(&mut headers, name, text);
    }
    Ok(headers)
}

/// Answers an `OPTIONS` request.
pub async fn preflight(gateway: &Gateway, bucket: String, head: &Parts) -> S3Result<HttpResponse> {
    if !head.headers.contains_key("origin") || !head.headers.contains_key("access-control-request-method") {
        let message = "a preflight needs the headers Origin and Access-Control-Request-Method";
        return Err(error::custom("BadRequest", StatusCode::BAD_REQUEST, message));
    }
    let mut reply = HttpResponse::default();
    match reply_headers(gateway, bucket, head).await {
        Ok(headers) if headers.contains_key("access-control-allow-origin") => *reply.headers_mut() = headers,
        // A client without a key must not learn which buckets exist.
        Err(error) if *error.code() != s3s::S3ErrorCode::NoSuchBucket => return Err(error),
        _ => {
            return Err(error::custom(
                "AccessForbidden",
                StatusCode::FORBIDDEN,
                "no CORS rule allows this request",
            ));
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_text_and_the_rest_must_match_completely() {
        for (pattern, text, expected) in [
            ("*", "https://a.test", true),
            ("https://*.a.test", "https://b.c.a.test", true),
            ("https://*.a.test", "https://a.test", false),
            ("https://*.a.test", "http://b.a.test", false),
            ("https://*.a.test", "https://b.a.test.other.test", false),
            ("https://a.test", "https://a.test:8443", false),
            ("ab*ba", "aba", false),
            ("X-Amz-*", "x-AMZ-date", true),
        ] {
            assert_eq!(matches(&["other".into(), pattern.into()], text), expected, "{pattern} {text}");
        }
    }
}
