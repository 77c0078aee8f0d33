//! Lists the objects of a bucket page by page, and reads one of any size with its headers and tags.

use std::io::{self, Read};

use rusty_s3::S3Action;
use rusty_s3::actions::ListObjectsV2;
use ureq::BodyReader;
use ureq::http::{HeaderMap, StatusCode};

use super::{Bucket, Pages, SIGNED_FOR};

/// A download goes on this often in a row without a new byte.
const RESUMES_MAX: u32 = 3;

/// An object in a list.
#[derive(Clone, Debug)]
pub struct Object {
    /// Its key, without the prefix of the bucket.
    pub name: String,
    pub size_bytes: Option<u64>,
    /// Without quotes; empty if the server has none.
    pub etag: String,
    /// In the form of RFC 3339.
    pub modified: String,
}

pub struct Listing {
    prefix: String,
    pages: Pages,
    token: Option<String>,
    has_ended: bool,
}

impl Listing {
    /// Lists the names that begin with `start`.
    pub fn new(bucket: &Bucket, start: &str) -> Self {
        Self { prefix: bucket.key(start), pages: Pages::of(bucket.server()), token: None, has_ended: false }
    }

    pub fn next_page(&mut self, bucket: &Bucket) -> io::Result<Option<Vec<Object>>> {
        if self.has_ended {
            return Ok(None);
        }
        let mut action = bucket.bucket.list_objects_v2(Some(&bucket.credentials));
        action.with_prefix(self.prefix.clone());
        self.token.take().into_iter().for_each(|token| action.with_continuation_token(token));
        let text = String::from_utf8_lossy(&bucket.fetch(action.sign(SIGNED_FOR).as_str())?).into_owned();
        let page = ListObjectsV2::parse_response(&text).map_err(|_| {
            io::Error::other(format!(
                "{} does not answer as a server of S3, or has cut its list off",
                bucket.server()
            ))
        })?;
        if let Some(token) = &page.next_continuation_token {
            self.pages.check_progress(token, page.contents.is_empty())?;
        }
        (self.has_ended, self.token) = (page.next_continuation_token.is_none(), page.next_continuation_token);
        let objects = page.contents.into_iter().filter_map(|object| {
            let (name, etag) = (
                object.key.strip_prefix(&bucket.prefix)?.to_owned(),
                object.etag.unwrap_or_default().trim_matches('"').to_owned(),
            );
            Some(Object {
                name,
                size_bytes: object.size,
                etag,
                modified: object.last_modified.map(|time| time.to_string()).unwrap_or_default(),
            })
        });
        Ok(Some(objects.collect()))
    }
}

/// The data of one version of an object. After a broken connection, it asks for the rest.
pub struct Download<'a> {
    bucket: &'a Bucket,
    key: String,
    pub headers: HeaderMap,
    /// That of the headers. The object may have changed since its list.
    pub etag: String,
    size_bytes: u64,
    read_bytes: u64,
    body: BodyReader<'static>,
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

impl Bucket {
    /// The path of an object below its bucket. A URL would turn a few keys into others.
    fn path(&self, name: &str) -> io::Result<String> {
        let key = self.key(name);
        if key.split('/').any(|part| part == "." || part == "..") {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "no URL can name a key with . or .. between slashes",
            ));
        }
        Ok(if key.starts_with('/') { format!("./{key}") } else { key })
    }

    pub fn open(&self, object: &Object) -> io::Result<Download<'_>> {
        let key = self.path(&object.name)?;
        let url = self.bucket.get_object(Some(&self.credentials), &key).sign(SIGNED_FOR);
        let (head, body) = self.exchange(|| self.agent.get(url.as_str()).call(), Ok)?.into_parts();
        let etag = Some(text(&head.headers, "etag").trim_matches('"'))
            .filter(|etag| !etag.is_empty())
            .unwrap_or(&object.etag)
            .to_owned();
        // A server may answer a wrong path with a page of its own.
        let size_bytes = object.size_bytes.filter(|_| etag == object.etag).or(body.content_length());
        let size_bytes = size_bytes
            .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "the server does not tell its size"))?;
        Ok(Download {
            bucket: self,
            key,
            headers: head.headers,
            etag,
            size_bytes,
            read_bytes: 0,
            body: body.into_reader(),
        })
    }
}

impl Download<'_> {
    /// Asks for the tags, if the object has any.
    pub fn tags(&self) -> io::Result<Vec<(String, String)>> {
        if matches!(text(&self.headers, "x-amz-tagging-count"), "" | "0") {
            return Ok(Vec::new());
        }
        let mut action = self.bucket.bucket.get_object(Some(&self.bucket.credentials), &self.key);
        action.query_mut().insert("tagging", "");
        let body =
            String::from_utf8_lossy(&self.bucket.fetch(action.sign(SIGNED_FOR).as_str())?).into_owned();
        let document = roxmltree::Document::parse(&body)
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "its tags are no XML"))?;
        let field = |tag: roxmltree::Node<'_, '_>, name: &str| {
            tag.children()
                .find(|child| child.tag_name().name() == name)
                .and_then(|child| child.text())
                .unwrap_or_default()
                .to_owned()
        };
        let tags = document.descendants().filter(|node| node.tag_name().name() == "Tag");
        Ok(tags.map(|tag| (field(tag, "Key"), field(tag, "Value"))).collect())
    }

    fn resume(&mut self) -> io::Result<()> {
        let (bucket, range, etag) =
            (self.bucket, format!("bytes={}-", self.read_bytes), format!("\"{}\"", self.etag));
        let url = bucket.bucket.get_object(Some(&bucket.credentials), &self.key).sign(SIGNED_FOR);
        let response = bucket.exchange(
            || bucket.agent.get(url.as_str()).header("range", &range).header("if-match", &etag).call(),
            Ok,
        )?;
        let is_rest = response.status() == StatusCode::PARTIAL_CONTENT
            && text(response.headers(), "content-range").starts_with(&format!("bytes {}-", self.read_bytes))
            && text(response.headers(), "etag").trim_matches('"') == self.etag;
        if !is_rest {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "its download broke off, and the server does not send the rest",
            ));
        }
        self.body = response.into_body().into_reader();
        Ok(())
    }
}

impl Read for Download<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        for _ in 0..RESUMES_MAX {
            match self.body.read(buffer) {
                Ok(bytes @ 1..) if self.read_bytes + bytes as u64 > self.size_bytes => {
                    return Err(io::Error::new(
                        io::ErrorKind::InvalidData,
                        "it has more bytes than its list says",
                    ));
                }
                Ok(bytes @ 1..) => {
                    self.read_bytes += bytes as u64;
                    return Ok(bytes);
                }
                _ if self.read_bytes == self.size_bytes => return Ok(0),
                _ => self.resume()?,
            }
        }
        Err(io::Error::new(io::ErrorKind::InvalidData, "its download breaks off again and again"))
    }
}
