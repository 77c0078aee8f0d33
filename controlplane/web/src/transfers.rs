//! Uploads and downloads of objects. Both stream, so their size does not matter.
//!
//! A browser saves a download by itself, and sends no ticket then. So an action first gives it a grant for one request.
//!
//! Invariants
//! - An object never runs as part of the page: it is an attachment without a media type, in a sandbox.
//! - An upload that ends early stores nothing.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{self, Poll, ready};
use std::time::{Duration, Instant};

use axum::body::{Body, BodyDataStream, Bytes};
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures::{StreamExt, stream};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, ReadBuf};
use xsan_client::view::id;
use xsan_client::{Bucket, Download, GetOptions, ObjectError, PutOptions};
use xsan_common::host::random;
use xsan_protocol::error::Code;
use xsan_protocol::proto::SavedValue;
use xsan_trust::Peer;

use super::caller::{Caller, Connection, Failure, Query};

const GRANT_LIFETIME: Duration = Duration::from_secs(60);
const GRANTS_MAX: usize = 1024;
const VALUES_PER_CALL: u32 = 100;

/// The value that a download reads.
pub struct Wanted {
    pub bucket: String,
    pub key: String,
    /// A `version` of `/api/versions`. `None`: the newest value.
    pub version: Option<String>,
}

impl Wanted {
    pub async fn open(&self, caller: &Caller) -> Result<Download, Failure> {
        let (bucket, key) = (caller.bucket("GetObject", &self.bucket).await?, &self.key);
        let Some(version) = &self.version else {
            return Ok(bucket.get_stream(key, &GetOptions::default()).await?);
        };
        let value = find_value(&bucket, key, |value| id(value.id) == *version).await?;
        let missing =
            || Failure::new(Code::VersionNotFound, format!("object {key} no longer has this version"));
        Ok(bucket.get_saved(&value.ok_or_else(missing)?).await?)
    }
}

/// Returns the newest wanted one of the versions and delete markers of a key.
pub async fn find_value(
    bucket: &Bucket,
    key: &str,
    is_wanted: impl Fn(&SavedValue) -> bool,
) -> Result<Option<SavedValue>, Failure> {
    let mut after = None;
    loop {
        let page = bucket.describe_values(key, after, VALUES_PER_CALL).await?;
        let found = page.values.into_iter().find(|value| value.key == key && is_wanted(value));
        after = page.next.filter(|next| next.key == key);
        if found.is_some() || after.is_none() {
            return Ok(found);
        }
    }
}

struct Grant {
    secret: String,
    given: Instant,
    peer: Peer,
    wanted: Wanted,
}

/// The downloads that may begin, the oldest first. Clones share them.
#[derive(Clone, Default)]
pub struct Grants(Arc<Mutex<VecDeque<Grant>>>);

impl Grants {
    /// Returns the secret of the new grant.
    pub fn add(&self, peer: Peer, wanted: Wanted) -> String {
        let secret = id(random::number()) + &id(random::number());
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() == GRANTS_MAX {
            all.pop_front();
        }
        all.push_back(Grant { secret: secret.clone(), given: Instant::now(), peer, wanted });
        secret
    }

    fn take(&self, secret: &str) -> Option<Grant> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|grant| grant.given.elapsed() < GRANT_LIFETIME);
        let index = all.iter().position(|grant| grant.secret == secret)?;
        all.remove(index)
    }
}

/// The header that makes a browser save an object under the last part of its key. Source: RFC 6266.
fn attachment(key: &str) -> String {
    let encode = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    let name = String::from_iter(key.rsplit('/').next().unwrap_or_default().bytes().map(encode));
    format!("attachment; filename*=UTF-8''{name}")
}

#[derive(Deserialize)]
pub struct Granted {
    grant: String,
}

pub async fn download(
    caller: Caller,
    Extension(connection): Extension<Connection>,
    Query(Granted { grant }): Query<Granted>,
) -> Result<Response, Failure> {
    let ended =
        || Failure::new(Code::CredentialsNeeded, "the address of a download works once, for a minute");
    let Grant { peer, wanted, .. } =
        caller.grants.take(&grant).filter(|_| connection.is_tls).ok_or_else(ended)?;
    // This checks the user's rights again.
    let download = wanted.open(&Caller { peer, ..caller }).await?;
    (connection.keep)();
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, attachment(&wanted.key)),
        (header::CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'".to_owned()),
        (header::CONTENT_LENGTH, download.sibling().size_bytes.to_string()),
    ];
    let chunks =
        stream::try_unfold((download, connection.moved_bytes), |(mut download, moved_bytes)| async move {
            let Some(chunk) = download.next().await? else { return Ok::<_, ObjectError>(None) };
            moved_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
            Ok(Some((chunk, (download, moved_bytes))))
        });
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// The body of a request as a reader. A body that ends early is an error of its stream.
struct BodyReader {
    chunks: BodyDataStream,
    rest: Bytes,
    moved_bytes: Arc<AtomicU64>,
}

impl AsyncRead for BodyReader {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.rest.is_empty() {
            let Some(chunk) = ready!(self.chunks.poll_next_unpin(context)) else {
                return Poll::Ready(Ok(()));
            };
            self.rest = chunk.map_err(io::Error::other)?;
        }
        let length = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest.split_to(length));
        self.moved_bytes.fetch_add(length as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

#[derive(Deserialize)]
pub struct Place {
    bucket: String,
    key: String,
}

pub async fn upload(
    caller: Caller,
    Extension(connection): Extension<Connection>,
    Query(Place { bucket, key }): Query<Place>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, Failure> {
    let bucket = caller.bucket("PutObject", &bucket).await?;
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok());
    let options =
        PutOptions { content_type: content_type.unwrap_or_default().to_owned(), ..PutOptions::default() };
    let mut reader = BodyReader {
        chunks: body.into_data_stream(),
        rest: Bytes::new(),
        moved_bytes: connection.moved_bytes,
    };
    let stored = bucket.put_stream(&key, &mut reader, &options).await;
    if stored.is_err() {
        // A browser reads the answer only after it has sent its body. Otherwise it reports a broken connection.
        let _ = tokio::io::copy(&mut reader, &mut tokio::io::sink()).await;
    }
    let info = stored?;
    Ok(Json(json!({ "key": info.key, "version": info.version })))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_key_leaves_the_header_of_its_name() {
        assert_eq!(
            super::attachment("a/\"ü\r\n;.html"),
            "attachment; filename*=UTF-8''%22%C3%BC%0D%0A%3B.html"
        );
    }
}
