//! Copies the objects of a bucket on another S3 server into a bucket of the cluster, with their headers, tags and ETags.
//!
//! A run keeps no state: it skips each object whose copy has the size and ETag of the original, and is newer.
//! It deletes nothing, but names the copies whose originals were deleted.
//!
//! Invariant: a copy is stored only if it has the size of its original, and the MD5 that the ETag shows.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use md5::{Digest, Md5};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use xsan_client::{Bucket, ControlClient, ObjectClient, ObjectError, PutOptions};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::objects::{is_object_header, is_plain_etag};
use xsan_protocol::proto::{ObjectInfo, S3Metadata};

use crate::backup::S3Settings;
use crate::backup::s3::Bucket as Source;
use crate::backup::s3::objects::{Download, Listing, Object};
use crate::error::TransferError;
use crate::monitor::{Monitor, Stage};

/// The writer of the copies. Objects of other writers are replaced only by newer originals.
const CLIENT_ID: &str = "bucket sync";
/// Objects in flight.
const COPIES_MAX: usize = 8;
const PIECE_BYTES: usize = 256 << 10;
/// Failed objects that a run names, and stale copies.
const WARNINGS_MAX: u64 = 100;

#[derive(Clone)]
pub struct SyncOptions {
    /// `BUCKET` or `BUCKET/PREFIX`. The keys of the copies do not have the prefix.
    pub source: String,
    pub s3: S3Settings,
    /// It must exist.
    pub bucket: String,
    /// Only count.
    pub dry_run: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Synced {
    pub copied_count: u64,
    pub copied_bytes: u64,
    /// Objects that the bucket had already.
    pub equal_count: u64,
    /// Objects that another client has written here after their originals.
    pub newer_count: u64,
    /// Copies of earlier runs whose originals the source no longer has. They stay.
    pub stale_count: u64,
    /// Copies whose originals have a retention or a legal hold. They have neither.
    pub unlocked_count: u64,
    /// Copies whose originals are encrypted by their server. The policy of the bucket decides whether they are.
    pub decrypted_count: u64,
}

/// The protections of an original that do not come with its copy.
#[derive(Clone, Copy, Default)]
struct Lost {
    lock: bool,
    encryption: bool,
}

enum Outcome {
    Copied {
        bytes: u64,
        lost: Lost,
    },
    Equal,
    Newer,
    /// It was deleted after its list.
    Gone,
    Failed(String),
}

/// Copies all objects that the bucket lacks. An object that fails does not stop the others.
pub async fn sync(
    client: &ControlClient,
    monitor: &Monitor,
    options: SyncOptions,
) -> Result<Synced, TransferError> {
    let name = format!("bucket s3://{}", options.source.trim_matches('/'));
    let unreadable = |source| TransferError::Source { bucket: name.clone(), source };
    let source = Arc::new(Source::new(monitor, &options.source, &options.s3).map_err(unreadable)?);
    client.get_bucket(&options.bucket).await?;
    client.require_level(FeatureLevel::BUCKET_RULES, &format!("bucket {}", options.bucket)).await?;
    let target = ObjectClient::new(client).with_client_id(CLIENT_ID).bucket(&options.bucket);
    let work = async {
        let (mut listing, meter, mut synced, mut failed_count) =
            (Listing::new(&source, ""), monitor.meter(Stage::Sync), Synced::default(), 0);
        let mut stale = Stale::default();
        loop {
            let from = Arc::clone(&source);
            let page;
            (page, listing) = spawn_blocking(move || (listing.next_page(&from), listing))
                .await
                .expect("a list does not panic");
            let page = page.map_err(unreadable)?;
            stale.find(&target, page.as_deref()).await?;
            let Some(page) = page else { break };
            // The marker of the prefix itself has no name.
            let objects = stream::iter(page.into_iter().filter(|object| !object.name.is_empty()));
            let copy = async |object: Object| {
                (sync_one(&source, &target, &object, options.dry_run).await, object.name)
            };
            let mut outcomes = objects.map(copy).buffer_unordered(COPIES_MAX);
            while let Some((outcome, key)) = outcomes.next().await {
                match outcome? {
                    Outcome::Copied { bytes, lost } => {
                        (synced.copied_count, synced.copied_bytes) =
                            (synced.copied_count + 1, synced.copied_bytes + bytes);
                        synced.unlocked_count += u64::from(lost.lock);
                        synced.decrypted_count += u64::from(lost.encryption);
                    }
                    Outcome::Equal => synced.equal_count += 1,
                    Outcome::Newer => synced.newer_count += 1,
                    Outcome::Gone => {}
                    Outcome::Failed(cause) => {
                        failed_count += 1;
                        (failed_count <= WARNINGS_MAX)
                            .then(|| monitor.warn(format_args!("object {key:?} is not copied: {cause}")));
                    }
                }
                meter.at(synced.copied_bytes, None);
            }
        }
        synced.stale_count = stale.report(monitor);
        report_differences(monitor, &synced);
        match failed_count {
            0 => Ok(synced),
            _ => Err(unreadable(io::Error::other(format!(
                "{failed_count} of its objects failed, and {} were copied",
                synced.copied_count
            )))),
        }
    };
    monitor.cancellations()?.unless_cancelled(work).await
}

fn report_differences(monitor: &Monitor, synced: &Synced) {
    if synced.unlocked_count > 0 {
        monitor.warn(format_args!(
            "{} originals are locked; their copies have only the default retention of their bucket",
            synced.unlocked_count
        ));
    }
    if synced.decrypted_count > 0 {
        monitor.note(format_args!(
            "{} originals are encrypted; their copies are only if their bucket has an encrypted policy",
            synced.decrypted_count
        ));
    }
}

/// Finds the copies without an original. That needs a source that lists its keys in byte order.
#[derive(Default)]
struct Stale {
    /// The keys up to this one are compared.
    after: String,
    count: u64,
    /// The first of these copies.
    keys: Vec<String>,
    is_unordered: bool,
}

impl Stale {
    /// Names the copies after the whole listing, and returns their number.
    fn report(self, monitor: &Monitor) -> u64 {
        if self.is_unordered {
            monitor.warn(format_args!(
                "the source lists its keys in no order, so deletions there are not found"
            ));
            return 0;
        }
        self.keys
            .iter()
            .for_each(|key| monitor.warn(format_args!("object {key:?} has no original at this source")));
        if self.count > 0 {
            monitor.warn(format_args!(
                "{} such copies stay; unless they come from another source, remove them with xsan-cli object delete",
                self.count
            ));
        }
        self.count
    }

    /// Compares the keys up to the end of the source's next page. `None`: the source has no further page.
    async fn find(&mut self, target: &Bucket, page: Option<&[Object]>) -> Result<(), ObjectError> {
        let originals = BTreeSet::from_iter(page.into_iter().flatten().map(|object| object.name.as_str()));
        let is_covered = |key: &str| page.is_none() || originals.last().is_some_and(|last| key <= *last);
        self.is_unordered |= originals.first().is_some_and(|first| *first < self.after.as_str());
        'pages: while !self.is_unordered {
            let listed = target.list("", &self.after, 1000).await?;
            for here in listed.objects {
                if !is_covered(&here.key) {
                    break 'pages;
                }
                let is_copy = here.siblings.first().is_some_and(|value| value.client_id == CLIENT_ID);
                if is_copy && !originals.contains(here.key.as_str()) {
                    self.count += 1;
                    self.keys.extend((self.count <= WARNINGS_MAX).then(|| here.key.clone()));
                }
                self.after = here.key;
            }
            if listed.next.is_empty() {
                break;
            }
        }
        // The run is about to copy this page. The next one must not find these copies.
        originals.last().into_iter().for_each(|last| (*last).clone_into(&mut self.after));
        Ok(())
    }
}

/// The ETag of a copy. One of another form becomes a digest that no client takes for the MD5 of the data.
fn kept_etag(etag: &str) -> String {
    if is_plain_etag(etag) { etag.to_owned() } else { format!("{}-1", hex(Md5::digest(etag))) }
}

fn hex(digest: impl AsRef<[u8]>) -> String {
    hex_simd::encode_to_string(digest, hex_simd::AsciiCase::Lower)
}

/// The outcome for an object that needs no copy.
fn compare(object: &Object, here: &ObjectInfo) -> Option<Outcome> {
    let here = here.siblings.first()?;
    let modified_ms = OffsetDateTime::parse(&object.modified, &Rfc3339)
        .map_or(0, |time| time.unix_timestamp_nanos() / 1_000_000);
    let is_same = Some(here.size_bytes) == object.size_bytes
        && !object.etag.is_empty()
        && here.etag == kept_etag(&object.etag);
    // A newer original with the same ETag has other headers.
    match (i128::from(here.modified_unix_ms) >= modified_ms, is_same) {
        (true, true) => Some(Outcome::Equal),
        (true, false) if here.client_id != CLIENT_ID => Some(Outcome::Newer),
        _ => None,
    }
}

async fn sync_one(
    source: &Arc<Source>,
    target: &Bucket,
    object: &Object,
    dry_run: bool,
) -> Result<Outcome, TransferError> {
    let copied = async {
        let here = match target.info(&object.name).await {
            Err(error) if error.code() == Code::ObjectNotFound => ObjectInfo::default(),
            here => here?,
        };
        match compare(object, &here) {
            Some(outcome) => Ok(outcome),
            None if dry_run => {
                Ok(Outcome::Copied { bytes: object.size_bytes.unwrap_or(0), lost: Lost::default() })
            }
            None => copy(source, target, object, here).await,
        }
    };
    match copied.await {
        Ok(outcome) => Ok(outcome),
        // A client has written or deleted the key during the copy.
        Err(error) if matches!(error.code(), Code::ConditionFailed | Code::ObjectNotFound) => {
            Ok(Outcome::Newer)
        }
        Err(ObjectError::Io { source: error, .. }) => match error.kind() {
            io::ErrorKind::NotFound => Ok(Outcome::Gone),
            // The server does not answer, so the other objects would fail too.
            io::ErrorKind::Other => {
                Err(TransferError::Source { bucket: format!("bucket {}", source.name), source: error })
            }
            _ => Ok(Outcome::Failed(error.to_string())),
        },
        Err(error) if matches!(error.code(), Code::InvalidArgument | Code::ObjectTooLarge) => {
            Ok(Outcome::Failed(error.to_string()))
        }
        Err(error) => Err(error.into()),
    }
}

async fn copy(
    source: &Arc<Source>,
    target: &Bucket,
    object: &Object,
    here: ObjectInfo,
) -> Result<Outcome, ObjectError> {
    let ((head_sender, head), (sender, pieces)) = (oneshot::channel(), mpsc::channel(4));
    let (source, wanted) = (Arc::clone(source), object.clone());
    // The end of the program must not wait for a silent server, as it would for a task of the runtime.
    std::thread::spawn(move || {
        let opened = source.open(&wanted).and_then(|download| Ok((metadata(&download)?, download)));
        match opened {
            Ok((head, download)) => {
                let end = head_sender.send(Ok(head)).map(|()| read(download, &sender));
                drop(end.map(|end| sender.blocking_send(end.map(|()| Bytes::new()))));
            }
            Err(error) => drop(head_sender.send(Err(error))),
        }
    });
    let head = head.await.expect("the thread answers");
    let (mut metadata, lost) =
        head.map_err(|source| ObjectError::Io { object: object.name.clone(), source, uncertain: false })?;
    metadata.replaced_etag = here.siblings.first().map(|value| value.etag.clone()).unwrap_or_default();
    let options = PutOptions {
        seen: Vec::from_iter((!here.siblings.is_empty()).then_some(here.version)),
        ..PutOptions::default()
    };
    let stored =
        target.put_copy(&object.name, Pieces { pieces, rest: Bytes::new() }, metadata, &options).await?;
    Ok(Outcome::Copied { bytes: stored.siblings.first().map_or(0, |value| value.size_bytes), lost })
}

/// The properties that a copy keeps, and those that it loses.
fn metadata(download: &Download<'_>) -> io::Result<(S3Metadata, Lost)> {
    let kept = download.headers.iter().filter(|(name, _)| is_object_header(name.as_str()));
    let headers = kept
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()))
        .collect();
    let is_held = download.headers.get("x-amz-object-lock-legal-hold").is_some_and(|status| status == "ON");
    let metadata = S3Metadata {
        headers,
        tags: download.tags()?.into_iter().collect(),
        etag: kept_etag(&download.etag),
        replaced_etag: String::new(),
    };
    let has = |name| download.headers.contains_key(name);
    Ok((
        metadata,
        Lost {
            lock: is_held || has("x-amz-object-lock-mode"),
            encryption: has("x-amz-server-side-encryption"),
        },
    ))
}

/// Sends all data, and compares it with the ETag if that is an MD5.
fn read(mut download: Download<'_>, sender: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
    let has_kms = download.headers.get("x-amz-server-side-encryption").is_some_and(|kind| kind != "AES256");
    let mut md5 = (download.etag.len() == 32
        && !download.etag.contains('-')
        && is_plain_etag(&download.etag)
        && !has_kms)
        .then(Md5::new);
    loop {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        if download.by_ref().take(PIECE_BYTES as u64).read_to_end(&mut piece)? == 0 {
            break;
        }
        md5.iter_mut().for_each(|md5| md5.update(&piece));
        sender.blocking_send(Ok(piece.into())).map_err(|_| io::ErrorKind::BrokenPipe)?;
    }
    match md5.is_none_or(|md5| hex(md5.finalize()).eq_ignore_ascii_case(&download.etag)) {
        true => Ok(()),
        false => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "its data does not have the MD5 that its ETag shows",
        )),
    }
}

/// The data that a thread reads. An empty piece confirms the end.
struct Pieces {
    pieces: mpsc::Receiver<io::Result<Bytes>>,
    rest: Bytes,
}

impl AsyncRead for Pieces {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.rest.is_empty() {
            self.rest = ready!(self.pieces.poll_recv(cx)).ok_or(io::ErrorKind::UnexpectedEof)??;
        }
        let bytes = self.rest.len().min(buffer.remaining());
        buffer.put_slice(&self.rest[..bytes]);
        self.rest.advance(bytes);
        Poll::Ready(Ok(()))
    }
}
