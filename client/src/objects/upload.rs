//! Puts: sends the data of a value, and sends it again through another node after a failure.
//!
//! A node stores nothing without the last message. So an upload that fails or is dropped leaves the key as it was.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncSeek};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use xsan_protocol::calls;
use xsan_protocol::error::Code;
use xsan_protocol::limits::OBJECT_BYTES_MAX;
use xsan_protocol::proto::put_object_request::Body;
use xsan_protocol::proto::{
    DescribeBucketRequest, ObjectInfo, PutEnd, PutHead, PutObjectRequest, S3Metadata,
};

use super::gateways::{Attempts, Failure, Service, Target};
use super::source::{Memory, Seekable, Source, Stream};
use super::{Bucket, ObjectError, request_number};

/// The service remembers a request for 10 minutes. A later repetition could act twice.
const DOUBT_MAX: Duration = Duration::from_secs(9 * 60);
/// A longer attempt is expensive, and only `LONG_ATTEMPTS_MAX` of them are made.
const LONG_TIME: Duration = Duration::from_secs(5);
const LONG_ATTEMPTS_MAX: u32 = 5;
/// The stall limit of an upload that cannot be repeated is this many times the usual one.
const STREAM_PATIENCE: u32 = 4;

/// The settings of a put.
#[derive(Clone, Debug, Default)]
pub struct PutOptions {
    /// The versions that the value replaces. In a bucket with the rule `vector`, other values stay as siblings.
    pub seen: Vec<String>,
    /// The media type that S3 reports, for example `image/jpeg`.
    pub content_type: String,
    /// Receives the number of bytes that the present attempt has sent.
    pub progress: Option<Arc<AtomicU64>>,
}

impl PutOptions {
    /// The settings of a put that replaces `version`.
    pub fn replacing(version: &str) -> Self {
        Self { seen: vec![version.to_owned()], ..Self::default() }
    }
}

impl Bucket {
    /// Stores a value. Returns the key with its siblings, in which `is_own` marks this value.
    pub async fn put(
        &self,
        key: &str,
        data: impl Into<Bytes>,
        options: &PutOptions,
    ) -> Result<ObjectInfo, ObjectError> {
        self.upload(key, Memory { data: data.into(), position: 0 }, options, PutHead::default()).await
    }

    /// Like [`Bucket::put`], with the data of a file or a similar reader, from its position to its end.
    ///
    /// The data is read again after the failure of a node. It must not change during the call.
    pub async fn put_file(
        &self,
        key: &str,
        reader: impl AsyncRead + AsyncSeek + Unpin,
        options: &PutOptions,
    ) -> Result<ObjectInfo, ObjectError> {
        let object = self.check(Some(key))?;
        let source = Seekable::new(reader).await;
        let source = source.map_err(|source| ObjectError::Io { object, source, uncertain: false })?;
        self.upload(key, source, options, PutHead::default()).await
    }

    /// Like [`Bucket::put`], with data that can be read only once.
    ///
    /// Within the first 16 MiB, the upload moves to another node after a failure. Later, it fails with its node.
    pub async fn put_stream(
        &self,
        key: &str,
        reader: impl AsyncRead + Unpin,
        options: &PutOptions,
    ) -> Result<ObjectInfo, ObjectError> {
        self.upload(key, Stream::new(reader), options, PutHead::default()).await
    }

    /// Like [`Bucket::put_stream`], for an object of another S3 server. Below feature level 6, `metadata` is lost.
    pub async fn put_copy(
        &self,
        key: &str,
        reader: impl AsyncRead + Unpin,
        metadata: S3Metadata,
        options: &PutOptions,
    ) -> Result<ObjectInfo, ObjectError> {
        self.upload(
            key,
            Stream::new(reader),
            options,
            PutHead { metadata: Some(metadata), ..PutHead::default() },
        )
        .await
    }

    /// `head` has the fields that only some puts need.
    pub(super) async fn upload(
        &self,
        key: &str,
        mut source: impl Source,
        options: &PutOptions,
        head: PutHead,
    ) -> Result<ObjectInfo, ObjectError> {
        let object = self.check(Some(key))?;
        let head = PutHead {
            bucket: self.name.clone(),
            key: key.to_owned(),
            seen: options.seen.clone(),
            client_id: self.client.client_id.clone(),
            content_type: options.content_type.clone(),
            request: request_number(),
            size_bytes: source.size_bytes(),
            ..head
        };
        if head.size_bytes.is_some_and(|size_bytes| size_bytes > OBJECT_BYTES_MAX) {
            return Err(ObjectError::refused(Code::ObjectTooLarge, &object, ""));
        }
        let is_stream = head.size_bytes.is_none();
        let gateways = &*self.client.gateways;
        if is_stream {
            // A patient connection is slow to reveal a node that hangs. This call puts a node that answers first.
            let request = DescribeBucketRequest { name: self.name.clone() };
            let asked = gateways.call::<calls::DescribeBucket>(Target::Bucket(&self.name), false, request);
            asked.await.map_err(|source| ObjectError::Cluster { object: object.clone(), source })?;
        }
        let stall_max = gateways.stall_max() * if is_stream { STREAM_PATIENCE } else { 1 };
        let failed = |source| ObjectError::Cluster { object: object.clone(), source };
        let (mut attempts, mut long_count, mut is_patient) =
            (Attempts::new(gateways, Target::Bucket(&self.name)), 0, is_stream);
        loop {
            let (address, service) = attempts.next(is_patient).await.map_err(failed)?;
            let (began, in_doubt) = (Instant::now(), attempts.time_in_doubt());
            let unreadable =
                |source, uncertain| ObjectError::Io { object: object.clone(), source, uncertain };
            let end_before = in_doubt.map(|time| began + DOUBT_MAX.saturating_sub(time));
            let mut attempt =
                Attempt { options, stall_max, end_before, sent_bytes: 0, moved: began, is_complete: false };
            match attempt.run(service, &head, &mut source).await {
                Ok(info) => return Ok(info),
                Err(Stop::Unreadable(source)) => return Err(unreadable(source, in_doubt.is_some())),
                Err(Stop::TooLate) => return Err(failed(attempts.give_up())),
                Err(Stop::Failed(failure)) => {
                    attempts.on_failure(address, failure, attempt.is_complete).map_err(failed)?;
                }
            }
            attempts.extend(if is_stream { began.elapsed() } else { attempt.moved - began });
            // On a slow link, the data delays the pings. Then every node would seem to hang.
            is_patient |= attempt.moved - began > Duration::from_secs(1);
            long_count += u32::from(began.elapsed() > LONG_TIME);
            let uncertain = attempts.time_in_doubt().is_some();
            let is_rewound = source.rewind().await.map_err(|source| unreadable(source, uncertain))?;
            if !is_rewound || long_count == LONG_ATTEMPTS_MAX {
                return Err(failed(attempts.give_up()));
            }
        }
    }
}

/// The end of an attempt that has no reply.
enum Stop {
    Failed(Failure),
    Unreadable(io::Error),
    /// The service may have forgotten an earlier attempt.
    TooLate,
}

/// One call of `PutObject`.
struct Attempt<'a> {
    options: &'a PutOptions,
    stall_max: Duration,
    /// The last message must not be sent later.
    end_before: Option<Instant>,
    sent_bytes: u64,
    /// The time of the last progress.
    moved: Instant,
    /// Whether the last message may have reached the node.
    is_complete: bool,
}

impl Attempt<'_> {
    async fn run(
        &mut self,
        mut service: Service,
        head: &PutHead,
        source: &mut impl Source,
    ) -> Result<ObjectInfo, Stop> {
        let (messages, receiver) = mpsc::channel(4);
        let reply = pin!(async {
            match head.restored {
                Some(_) => service.restore_value(ReceiverStream::new(receiver)).await,
                None => service.put_object(ReceiverStream::new(receiver)).await,
            }
        });
        let stall_max = self.stall_max;
        let feed = async {
            self.feed(messages, head, source).await?;
            sleep(stall_max).await;
            Err(Stop::Failed(Failure::Stalled(stall_max)))
        };
        tokio::select! {
            // The reply has the reason why a node takes no more data.
            biased;
            reply = reply => {
                reply.map(tonic::Response::into_inner).map_err(|status| Stop::Failed(Failure::Status(status)))
            }
            stop = feed => stop,
        }
    }

    /// Sends all messages, or as many as the call takes. The wait for the source has no time limit.
    async fn feed(
        &mut self,
        messages: mpsc::Sender<PutObjectRequest>,
        head: &PutHead,
        source: &mut impl Source,
    ) -> Result<(), Stop> {
        let mut body = Body::Head(head.clone());
        loop {
            self.is_complete = matches!(body, Body::End(_));
            match timeout(self.stall_max, messages.send(PutObjectRequest { body: Some(body) })).await {
                Ok(Ok(())) => self.moved = Instant::now(),
                Ok(Err(_)) => return Ok(()),
                Err(_) => return Err(Stop::Failed(Failure::Stalled(self.stall_max))),
            }
            if let Some(progress) = &self.options.progress {
                progress.store(self.sent_bytes, Ordering::Relaxed);
            }
            if self.is_complete {
                return Ok(());
            }
            let chunk = source.next().await.map_err(Stop::Unreadable)?;
            self.sent_bytes += chunk.len() as u64;
            let is_wrong = |size| self.sent_bytes > size || chunk.is_empty() && self.sent_bytes < size;
            if head.size_bytes.is_some_and(is_wrong) {
                return Err(Stop::Unreadable(io::Error::other(
                    "the size of the data changed during the upload",
                )));
            }
            body = match chunk.is_empty() {
                false => Body::Data(chunk),
                true if self.end_before.is_some_and(|time| Instant::now() >= time) => {
                    return Err(Stop::TooLate);
                }
                true => Body::End(PutEnd { size_bytes: self.sent_bytes }),
            };
        }
    }
}
