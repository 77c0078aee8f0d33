//! A bucket of an S3 server, as a repository or as the source of a copy. `rusty-s3` signs the requests, and `ureq` sends them.
//!
//! No message has a signed URL.

pub mod objects;
mod pages;
#[cfg(test)]
mod tests;
mod versions;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{io, thread};

use md5::{Digest, Md5};
use rusty_s3::{Credentials, S3Action, UrlStyle};
use ureq::http::{HeaderMap, Response};
use ureq::{Agent, Body};
use xsan_protocol::backoff::Backoff;

use super::stored::{FILE_BYTES_MAX, Listed};
use crate::http::HttpSettings;
use crate::monitor::Monitor;
use objects::Listing;
use pages::Pages;

const SIGNED_FOR: Duration = Duration::from_secs(900);
/// The pauses between the attempts. Together they outlast the restart of a server.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15));
const RETRIES_MAX: usize = 5;

/// The server of a repository in a bucket.
#[derive(Clone, Default)]
pub struct S3Settings {
    /// Its URL. A bucket is refused without it.
    pub endpoint: Option<String>,
    /// `None`: `us-east-1`.
    pub region: Option<String>,
    /// A bucket is refused without them.
    pub keys: Option<S3Keys>,
    pub http: HttpSettings,
}

/// It has no `Debug`, so that no log gets the secret.
#[derive(Clone)]
pub struct S3Keys {
    pub access_key_id: String,
    pub secret_access_key: String,
    pub session_token: Option<String>,
}

impl S3Keys {
    fn credentials(self) -> Credentials {
        match self.session_token {
            Some(token) => Credentials::new_with_token(self.access_key_id, self.secret_access_key, token),
            None => Credentials::new(self.access_key_id, self.secret_access_key),
        }
    }
}

pub struct Bucket {
    /// As `s3://BUCKET/PREFIX`.
    pub name: String,
    bucket: rusty_s3::Bucket,
    /// Empty, or with a slash at its end.
    prefix: String,
    credentials: Credentials,
    agent: Agent,
    /// The variable that names the proxy, if one is used.
    proxy_variable: Option<String>,
    /// Whether a deletion has left a marker.
    has_versions: AtomicBool,
    has_deleted: AtomicBool,
    /// The ETags of this bucket are no MD5, as with some kinds of encryption.
    has_other_tags: AtomicBool,
    monitor: Monitor,
}

impl Bucket {
    /// `path` is `BUCKET` or `BUCKET/PREFIX`.
    pub fn new(monitor: &Monitor, path: &str, settings: &S3Settings) -> io::Result<Self> {
        let path = path.trim_matches('/');
        let (name, prefix) =
            path.split_once('/').map_or((path, String::new()), |(name, rest)| (name, format!("{rest}/")));
        let endpoint = settings
            .endpoint
            .as_ref()
            .ok_or_else(|| io::Error::other("neither --endpoint nor AWS_ENDPOINT_URL names its server"))?;
        let wrong = || {
            io::Error::other(
                "the endpoint is no URL such as https://s3.example.org, or the bucket has no name",
            )
        };
        let region = settings.region.clone().unwrap_or_else(|| "us-east-1".to_owned());
        let bucket = rusty_s3::Bucket::new(
            endpoint.parse().map_err(|_| wrong())?,
            UrlStyle::Path,
            name.to_owned(),
            region,
        );
        let bucket = bucket.ok().filter(|_| !name.is_empty()).ok_or_else(wrong)?;
        let url = bucket.base_url();
        let (host, port) = url.host_str().zip(url.port_or_known_default()).ok_or_else(wrong)?;
        let (agent, proxy_variable) = settings.http.agent(monitor, (url.scheme(), host, port), 0)?;
        let credentials = settings.keys.clone().map(S3Keys::credentials);
        Ok(Self {
            name: format!("s3://{path}"),
            bucket,
            prefix,
            credentials: credentials
                .ok_or_else(|| io::Error::other("AWS_ACCESS_KEY_ID or AWS_SECRET_ACCESS_KEY is not set"))?,
            agent,
            proxy_variable,
            has_versions: AtomicBool::new(false),
            has_deleted: AtomicBool::new(false),
            has_other_tags: AtomicBool::new(false),
            monitor: monitor.clone(),
        })
    }

    /// The address of the server.
    pub fn server(&self) -> String {
        self.bucket.base_url().origin().ascii_serialization()
    }

    fn send(
        &self,
        request: impl Fn() -> Result<Response<Body>, ureq::Error>,
    ) -> io::Result<(HeaderMap, Vec<u8>)> {
        self.exchange(request, |mut response| {
            let body = response.body_mut().with_config().limit(FILE_BYTES_MAX).read_to_vec()?;
            Ok((response.into_parts().0.headers, body))
        })
    }

    /// Sends a request until it has an answer that another attempt would not change. `take` gets a successful one.
    fn exchange<T>(
        &self,
        request: impl Fn() -> Result<Response<Body>, ureq::Error>,
        take: impl Fn(Response<Body>) -> Result<T, ureq::Error>,
    ) -> io::Result<T> {
        let attempt = || {
            let mut response = request()?;
            if response.headers().get("x-amz-delete-marker").is_some_and(|value| value == "true") {
                self.has_versions.store(true, Ordering::Relaxed);
            }
            if response.status().is_success() {
                return take(response).map(Ok);
            }
            Ok(Err((
                response.status(),
                response.body_mut().with_config().limit(FILE_BYTES_MAX).read_to_vec()?,
            )))
        };
        let mut backoff = BACKOFF;
        let mut pauses = std::iter::repeat_with(|| backoff.next_delay()).take(RETRIES_MAX);
        loop {
            let (may_pass, error) = match attempt() {
                Ok(Ok(taken)) => return Ok(taken),
                Ok(Err((status, _))) if status.is_redirection() => {
                    let text = format!(
                        "{} answers {status}; name the endpoint and region of the bucket",
                        self.server()
                    );
                    (false, io::Error::other(text))
                }
                Ok(Err((status, body))) => {
                    let body = String::from_utf8_lossy(&body);
                    let field = |name: &str| {
                        Some(body.split_once(&format!("<{name}>"))?.1.split_once('<')?.0.to_owned())
                    };
                    let (code, message) =
                        (field("Code").unwrap_or_default(), field("Message").unwrap_or_default());
                    let kind = match status.as_u16() {
                        _ if code == "NoSuchKey" => io::ErrorKind::NotFound,
                        // Servers differ in their status for a locked version.
                        400 | 403 | 409 => io::ErrorKind::PermissionDenied,
                        412 => io::ErrorKind::InvalidData,
                        _ => io::ErrorKind::Other,
                    };
                    let error = io::Error::new(
                        kind,
                        format!("{} answers {status}: {code} {message:.200}", self.server()),
                    );
                    let is_of_network = matches!(&*code, "RequestTimeout" | "BadDigest");
                    (is_of_network || matches!(status.as_u16(), 408 | 429 | 500 | 502..=504), error)
                }
                Err(error) => {
                    let may_pass = match &error {
                        ureq::Error::Io(error) => error.kind() != io::ErrorKind::InvalidData,
                        error => matches!(error, ureq::Error::Timeout(_) | ureq::Error::ConnectionFailed),
                    };
                    if matches!(error, ureq::Error::Timeout(_)) {
                        self.monitor.note(format_args!("{} is too slow: {error}", self.server()));
                    }
                    let way =
                        self.proxy_variable.as_ref().map(|name| format!(", through the proxy in {name}"));
                    (
                        may_pass,
                        io::Error::other(format!("{}{}: {error}", self.server(), way.unwrap_or_default())),
                    )
                }
            };
            match pauses.next().filter(|_| may_pass) {
                Some(pause) => thread::sleep(pause),
                None => return Err(error),
            }
        }
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    pub fn get(&self, name: &str) -> io::Result<Vec<u8>> {
        let url = self.bucket.get_object(Some(&self.credentials), &self.key(name)).sign(SIGNED_FOR);
        self.fetch(url.as_str())
    }

    fn fetch(&self, url: &str) -> io::Result<Vec<u8>> {
        self.send(|| self.agent.get(url).call()).map(|(_, body)| body)
    }

    pub fn put(&self, name: &str, content: &[u8]) -> io::Result<()> {
        // The server checks it, and buckets with Object Lock demand it.
        let (key, digest) = (self.key(name), Md5::digest(content));
        let md5 = base64_simd::STANDARD.encode_to_string(digest);
        let mut action = self.bucket.put_object(Some(&self.credentials), &key);
        action.headers_mut().insert("content-md5", &md5);
        let url = action.sign(SIGNED_FOR);
        let (headers, _) =
            self.send(|| self.agent.put(url.as_str()).header("content-md5", &md5).send(content))?;
        let tag = headers.get("etag").and_then(|tag| tag.to_str().ok()).unwrap_or_default().trim_matches('"');
        let is_confirmed =
            tag.eq_ignore_ascii_case(&hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower));
        if is_confirmed || self.has_other_tags.load(Ordering::Relaxed) {
            return Ok(());
        }
        // Some servers ignore the header. Only the stored bytes tell a damage from another kind of tag.
        match self.get(name) {
            Ok(stored) if stored == content => {
                self.has_other_tags.store(true, Ordering::Relaxed);
                Ok(())
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Err(io::Error::other(format!("{} has not stored the bytes that it got", self.server()))),
        }
    }

    pub fn delete(&self, name: &str) -> io::Result<()> {
        self.has_deleted.store(true, Ordering::Relaxed);
        self.delete_version(name, None)
    }

    fn delete_version(&self, name: &str, version: Option<&str>) -> io::Result<()> {
        let key = self.key(name);
        let mut action = self.bucket.delete_object(Some(&self.credentials), &key);
        if let Some(version) = version {
            action.query_mut().insert("versionId", version);
        }
        let url = action.sign(SIGNED_FOR);
        self.send(|| self.agent.delete(url.as_str()).call()).map(drop)
    }

    /// Returns all names that begin with `start`, with their sizes.
    pub fn list(&self, start: &str) -> io::Result<Vec<Listed>> {
        let (mut names, mut listing) = (Vec::new(), Listing::new(self, start));
        while let Some(page) = listing.next_page(self)? {
            names.extend(page.into_iter().map(|object| (object.name, object.size_bytes)));
        }
        Ok(names)
    }
}
