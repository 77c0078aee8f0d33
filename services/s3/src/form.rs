//! Uploads by HTML forms. After its policy is checked, a form becomes a `PutObject` whose body is its file.
//!
//! s3s would read the whole file into memory, before it checks the right to store it.

mod fields;
mod policy;

use std::ops::RangeInclusive;
use std::sync::Arc;

use futures::stream;
use http::header::{CONTENT_TYPE, ETAG, LOCATION, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use s3s::dto::Tagging;
use s3s::service::S3Service;
use s3s::xml::{Deserialize, Deserializer, Serializer};
use s3s::{Body, HttpResponse, S3Error, S3Result, s3_error};
use xsan_meta_gateway::Gateway;
use xsan_protocol::objects::{bucket_name_problem, is_object_header};

use crate::request::verified::{self, Verified};
use crate::request::{Exchange, header, supported};
use crate::{error, wire};
use fields::Fields;

/// The headers of the request itself that policies can name.
const KEPT_HEADERS: [&str; 2] = ["referer", "user-agent"];

/// Whether s3s would take a request for a form.
pub fn is_form(head: &Parts) -> bool {
    let is_multipart = |kind: &HeaderValue| {
        kind.as_bytes().trim_ascii_start().to_ascii_lowercase().starts_with(b"multipart/form-data")
    };
    head.method == Method::POST && head.headers.get_all(CONTENT_TYPE).iter().any(is_multipart)
}

/// Stores the file of a form. `bucket` is absent unless the URL names exactly a bucket.
pub async fn upload(
    (service, gateway): (&S3Service, &Gateway),
    bucket: Option<String>,
    mut head: Parts,
    body: Body,
    exchange: &Arc<Exchange>,
) -> S3Result<HttpResponse> {
    let bucket =
        bucket.ok_or_else(|| s3_error!(MethodNotAllowed, "a form must be sent to the URL of its bucket"))?;
    if let Some(problem) = bucket_name_problem(&bucket) {
        return Err(s3_error!(InvalidBucketName, "the name of a bucket {problem}"));
    }
    let (mut fields, file) =
        fields::read(header(&head.headers, "content-type").unwrap_or_default(), body).await?;
    // Browsers of old sent the whole path.
    let file_name = file.file_name().unwrap_or_default().rsplit(['/', '\\']).next().unwrap_or_default();
    let key =
        fields.get("key").map(|key| key.replace("${filename}", file_name)).filter(|key| !key.is_empty());
    let key = key.ok_or_else(|| s3_error!(InvalidArgument, "the form needs a field key before its file"))?;
    fields.extend([("key".to_owned(), key.clone()), ("bucket".to_owned(), bucket.clone())]);
    let (access_key, sizes) = policy::check(gateway, &fields).await?;
    let path = format!("/{bucket}/{}", urlencoding::encode(&key));
    let uri = path.parse().map_err(|_| s3_error!(KeyTooLongError))?;
    let verified = Verified {
        access_key,
        uri,
        headers: headers(&fields, &head.headers)?,
        trailers: None,
        is_form: true,
    };
    let location = location(&head, exchange, &key);
    head.method = Method::PUT;
    let reply = verified::call_verified(service, head, content(file, sizes, exchange), verified)
        .await
        .map_err(error::of_s3s)?;
    Ok(if reply.status().is_success() { finish(reply, &fields, location) } else { reply })
}

/// The headers of the put that does what the fields ask for.
fn headers(fields: &Fields, request: &HeaderMap) -> S3Result<HeaderMap> {
    let kept = KEPT_HEADERS
        .iter()
        .filter_map(|name| Some((HeaderName::from_static(name), request.get(*name)?.clone())));
    let mut headers =
        HeaderMap::from_iter(kept.chain([(TRANSFER_ENCODING, HeaderValue::from_static("chunked"))]));
    for (name, value) in fields {
        headers.extend(match name.as_str() {
            "acl" => supported::as_header("x-amz-acl", value)?,
            "tagging" => supported::as_header("x-amz-tagging", &tags(value)?)?,
            _ if name.starts_with("x-amz-") || is_object_header(name) || name == "content-md5" => {
                supported::as_header(name, value)?
            }
            _ => None,
        });
    }
    Ok(headers)
}

fn tags(xml: &str) -> S3Result<String> {
    let tagging = Tagging::deserialize(&mut Deserializer::new(xml.as_bytes()));
    let tags =
        tagging.map_err(|_| s3_error!(MalformedXML, "the field tagging is no document with tags"))?.tag_set;
    let encode = |text: Option<String>| urlencoding::encode(&text.unwrap_or_default()).into_owned();
    Ok(Vec::from_iter(tags.into_iter().map(|tag| format!("{}={}", encode(tag.key), encode(tag.value))))
        .join("&"))
}

/// The data of the file. It fails unless its size is one of `sizes`.
fn content(file: multer::Field<'static>, sizes: RangeInclusive<u64>, exchange: &Arc<Exchange>) -> Body {
    let (exchange, (least, most)) = (Arc::clone(exchange), sizes.into_inner());
    let pieces = stream::try_unfold((file, 0, exchange), move |(mut file, before, exchange)| async move {
        let fault = match file.chunk().await {
            Ok(Some(data)) if before + data.len() as u64 > most => {
                s3_error!(EntityTooLarge, "the policy allows at most {most} bytes")
            }
            Ok(Some(data)) => return Ok(Some((data.clone(), (file, before + data.len() as u64, exchange)))),
            Ok(None) if before < least => {
                s3_error!(EntityTooSmall, "the policy needs at least {least} bytes")
            }
            Ok(None) => return Ok(None),
            Err(_) => exchange
                .take_fault()
                .unwrap_or_else(|| s3_error!(IncompleteBody, "the form ends within its file")),
        };
        let stand_in = S3Error::new(fault.code().clone());
        exchange.set_fault(fault);
        Err(stand_in)
    });
    wire::blob(pieces).into()
}

fn location(head: &Parts, exchange: &Exchange, key: &str) -> String {
    let (scheme, host) = (
        if exchange.client.is_tls { "https" } else { "http" },
        header(&head.headers, "host").unwrap_or_default(),
    );
    format!("{scheme}://{host}{}/{}", head.uri.path().trim_end_matches('/'), urlencoding::encode(key))
}

/// Turns the reply to the put into the one that the form asks for.
fn finish(mut reply: HttpResponse, fields: &Fields, mut location: String) -> HttpResponse {
    let etag = header(reply.headers(), ETAG.as_str()).unwrap_or_default().to_owned();
    let facts = [("Bucket", fields["bucket"].as_str()), ("Key", &fields["key"]), ("ETag", &etag)];
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    let redirect = redirect.filter(|url| url.starts_with("http://") || url.starts_with("https://"));
    *reply.status_mut() = match (redirect, fields.get("success_action_status").map(String::as_str)) {
        (Some(url), _) => {
            let query = facts
                .map(|(name, value)| format!("{}={}", name.to_ascii_lowercase(), urlencoding::encode(value)));
            location = format!("{url}{}{}", if url.contains('?') { '&' } else { '?' }, query.join("&"));
            StatusCode::SEE_OTHER
        }
        (None, Some("200")) => StatusCode::OK,
        (None, Some("201")) => {
            let mut text = Vec::new();
            let mut xml = Serializer::new(&mut text);
            let content = |xml: &mut Serializer<_>| {
                [("Location", location.as_str())]
                    .iter()
                    .chain(&facts)
                    .try_for_each(|(name, value)| xml.content(name, *value))
            };
            xml.decl().and_then(|()| xml.element("PostResponse", content)).expect("a vector takes any text");
            *reply.body_mut() = text.into();
            wire::set(reply.headers_mut(), CONTENT_TYPE, "application/xml");
            StatusCode::CREATED
        }
        (None, _) => StatusCode::NO_CONTENT,
    };
    wire::set(reply.headers_mut(), LOCATION, &location);
    reply
}
