//! Puts: sends the data of a file, and sends it again through another node after a failure.
//!
//! Invariant: a further attempt begins only when the earlier one can no longer replace the target.
//! Either its last message was not sent, or the node has refused it, or `SettlePut` has removed its temporary file.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncSeek};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use xsan_protocol::calls;
use xsan_protocol::files::describe;
use xsan_protocol::proto::put_file_request::Body;
use xsan_protocol::proto::{
    FileInfo, FilePath, NewFile, PutFileEnd, PutFileHead, PutFileRequest, SettlePutReply, SettlePutRequest,
};

use super::{Effect, Exact, Piece, Pieces, Result, Service, failed, next_node};
use crate::objects::gateways::{Failure, Gateways};
use crate::objects::source::{Memory, Seekable, Source, Stream};
use crate::objects::{FileSystem, ObjectError, request_number};

/// Most attempts that have reached their data.
const ATTEMPTS_MAX: u32 = 8;
/// The stall limit of an upload that cannot be repeated is this many times the usual one.
const STREAM_PATIENCE: u32 = 4;

/// The settings of a put. By default, a new file belongs to root and has mode 644.
#[derive(Clone, Debug)]
pub struct PutFileOptions {
    pub new: NewFile,
    /// As with `cp`, a symbolic link at the path stands for its target, and a replaced file passes on its access rights.
    /// These are its owner, permissions and ACL. Otherwise the name gets a file with the attributes of `new`.
    pub inherits: bool,
    /// Grows by the bytes that are sent, and shrinks by those of a failed attempt. Puts may share it.
    pub progress: Option<Arc<AtomicU64>>,
}

impl Default for PutFileOptions {
    fn default() -> Self {
        Self { new: NewFile { permissions: 0o644, ..NewFile::default() }, inherits: true, progress: None }
    }
}

/// The content of a put.
trait Content {
    /// Whether it can be read only once.
    fn is_stream(&self) -> bool;
    /// Returns the piece behind so many bytes, or `None` at the end.
    async fn next(&mut self, offset: u64) -> io::Result<Option<Piece>>;
    /// Goes back to the first byte. Returns false if that is impossible.
    async fn rewind(&mut self) -> io::Result<bool>;
}

impl<S: Source> Content for S {
    fn is_stream(&self) -> bool {
        self.size_bytes().is_none()
    }

    async fn next(&mut self, offset: u64) -> io::Result<Option<Piece>> {
        let chunk = Source::next(self).await?;
        let end = offset + chunk.len() as u64;
        if self.size_bytes().is_some_and(|size| end > size || chunk.is_empty() && end < size) {
            return Err(io::Error::other("the size of the data changed during the upload"));
        }
        Ok((!chunk.is_empty()).then_some(Piece::Data(chunk)))
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        Source::rewind(self).await
    }
}

struct Sparse<P>(P);

impl<P: Pieces> Content for Sparse<P> {
    fn is_stream(&self) -> bool {
        false
    }

    async fn next(&mut self, _: u64) -> io::Result<Option<Piece>> {
        self.0.next().await
    }

    async fn rewind(&mut self) -> io::Result<bool> {
        self.0.rewind();
        Ok(true)
    }
}

impl FileSystem {
    /// Like [`FileSystem::put`], with holes. The file has the attributes of `exact` before it gets its name.
    ///
    /// It needs feature level 6.
    pub async fn put_exact(
        &self,
        path: impl AsRef<[u8]>,
        pieces: impl Pieces,
        options: &PutFileOptions,
        exact: Option<&Exact>,
    ) -> Result<FileInfo> {
        self.upload(self.path(path.as_ref(), options.inherits).await?, Sparse(pieces), options, exact).await
    }

    /// Stores a file. It replaces an existing one atomically, and is on stable media when the call returns.
    pub async fn put(
        &self,
        path: impl AsRef<[u8]>,
        data: impl Into<Bytes>,
        options: &PutFileOptions,
    ) -> Result<FileInfo> {
        self.upload(
            self.path(path.as_ref(), options.inherits).await?,
            Memory { data: data.into(), position: 0 },
            options,
            None,
        )
        .await
    }

    /// Like [`FileSystem::put`], with the data of a file or a similar reader, from its position to its end.
    ///
    /// The data is read again after the failure of a node. It must not change during the call.
    pub async fn put_file(
        &self,
        path: impl AsRef<[u8]>,
        reader: impl AsyncRead + AsyncSeek + Unpin,
        options: &PutFileOptions,
    ) -> Result<FileInfo> {
        let path = self.path(path.as_ref(), options.inherits).await?;
        let source = Seekable::new(reader).await.map_err(|source| unreadable(&path, source))?;
        self.upload(path, source, options, None).await
    }

    /// Like [`FileSystem::put`], with data that can be read only once.
    ///
    /// Within the first 16 MiB, the upload moves to another node after a failure. Later, it fails with its node.
    pub async fn put_stream(
        &self,
        path: impl AsRef<[u8]>,
        reader: impl AsyncRead + Unpin,
        options: &PutFileOptions,
    ) -> Result<FileInfo> {
        self.upload(self.path(path.as_ref(), options.inherits).await?, Stream::new(reader), options, None)
            .await
    }

    async fn upload(
        &self,
        path: FilePath,
        mut source: impl Content,
        options: &PutFileOptions,
        exact: Option<&Exact>,
    ) -> Result<FileInfo> {
        let is_stream = source.is_stream();
        let stall_max = self.gateways().stall_max() * if is_stream { STREAM_PATIENCE } else { 1 };
        let (mut attempts, mut count, mut is_patient) = (self.attempts(), 0, is_stream);
        loop {
            let (address, service) =
                next_node(&mut attempts, is_patient).await.map_err(|e| failed(&path, e))?;
            let (began, mut attempt) = (Instant::now(), Attempt::new(options, exact, stall_max));
            let failure = match attempt.run(self.gateways(), service, &path, &mut source).await {
                Ok(info) => return Ok(info),
                Err(Stop::Unreadable(source)) => return Err(unreadable(&path, source)),
                Err(Stop::Failed(failure)) => failure,
            };
            // On a slow link, the data delays the pings. Then every node would seem to hang.
            is_patient |= attempt.moved - began > Duration::from_secs(1);
            attempts.on_failure(address, failure, attempt.is_complete).map_err(|e| failed(&path, e))?;
            match self.settle(&path, &attempt).await {
                Ok(SettlePutReply { stored: Some(info), .. }) => return Ok(info),
                Ok(SettlePutReply { is_dropped: true, .. }) => attempts.on_settled(),
                Ok(_) if attempts.time_in_doubt().is_none() => {}
                _ => return Err(failed(&path, attempts.give_up())),
            }
            if attempt.inode != 0 {
                attempts.extend(began.elapsed());
                count += 1;
            }
            if let Some(progress) = &options.progress {
                progress.fetch_sub(attempt.sent_bytes, Ordering::Relaxed);
            }
            if count == ATTEMPTS_MAX || !source.rewind().await.map_err(|source| unreadable(&path, source))? {
                return Err(failed(&path, attempts.give_up()));
            }
        }
    }

    /// Removes the temporary file of a failed attempt, which a dead node cannot do.
    async fn settle(&self, path: &FilePath, attempt: &Attempt<'_>) -> Result<SettlePutReply> {
        let request =
            SettlePutRequest { path: Some(path.clone()), attempt: attempt.number, inode: attempt.inode };
        self.call::<calls::SettlePut>(path, Effect::Read, request).await
    }
}

fn unreadable(path: &FilePath, source: io::Error) -> ObjectError {
    ObjectError::Io { object: describe(&path.file_system, &path.path), source, uncertain: false }
}

/// The end of an attempt that has no reply.
enum Stop {
    Failed(Failure),
    Unreadable(io::Error),
}

/// One call of `PutFile`.
struct Attempt<'a> {
    options: &'a PutFileOptions,
    exact: Option<&'a Exact>,
    stall_max: Duration,
    number: u64,
    /// Of the temporary file. 0: the node has not reported it.
    inode: u64,
    sent_bytes: u64,
    /// The time of the last progress.
    moved: Instant,
    /// Whether the last message may have reached the node.
    is_complete: bool,
}

async fn reply(replies: &mut Streaming<FileInfo>) -> std::result::Result<FileInfo, Status> {
    replies.message().await?.ok_or_else(|| Status::data_loss("a reply is missing"))
}

impl<'a> Attempt<'a> {
    fn new(options: &'a PutFileOptions, exact: Option<&'a Exact>, stall_max: Duration) -> Self {
        let (number, moved) = (request_number(), Instant::now());
        Self { options, exact, stall_max, number, inode: 0, sent_bytes: 0, moved, is_complete: false }
    }

    async fn run(
        &mut self,
        gateways: &Gateways,
        mut service: Service,
        path: &FilePath,
        source: &mut impl Content,
    ) -> std::result::Result<FileInfo, Stop> {
        let (messages, receiver) = mpsc::channel(4);
        let head = PutFileHead {
            path: Some(path.clone()),
            new: Some(self.options.new),
            attempt: self.number,
            keeps_access: self.options.inherits,
            change: self.exact.map(Exact::request),
        };
        messages.try_send(PutFileRequest { body: Some(Body::Head(head)) }).expect("the channel is empty");
        let begun = gateways.step(async {
            let mut replies = service.put_file(ReceiverStream::new(receiver)).await?.into_inner();
            reply(&mut replies).await.map(|temporary| (replies, temporary.inode))
        });
        let (mut replies, inode) = begun.await.map_err(Stop::Failed)?;
        self.inode = inode;
        let feed = async {
            self.feed(messages, source).await?;
            sleep(self.stall_max).await;
            Err(Stop::Failed(Failure::Stalled(self.stall_max)))
        };
        tokio::select! {
            // The reply has the reason why a node takes no more data.
            biased;
            stored = reply(&mut replies) => stored.map_err(|status| Stop::Failed(Failure::Status(status))),
            stop = feed => stop,
        }
    }

    /// Sends the data and the end, or as much as the call takes. The wait for the source has no time limit.
    async fn feed(
        &mut self,
        messages: mpsc::Sender<PutFileRequest>,
        source: &mut impl Content,
    ) -> std::result::Result<(), Stop> {
        while !self.is_complete {
            let piece = source.next(self.sent_bytes).await.map_err(Stop::Unreadable)?;
            let (length, is_end) = (piece.as_ref().map_or(0, Piece::size_bytes), piece.is_none());
            let size_bytes = self.sent_bytes + length;
            let body = match piece {
                Some(Piece::Data(data)) => Body::Data(data),
                Some(Piece::Hole(bytes)) => Body::HoleBytes(bytes),
                None => Body::End(PutFileEnd { size_bytes }),
            };
            match timeout(self.stall_max, messages.reserve()).await {
                Ok(Ok(place)) => place.send(PutFileRequest { body: Some(body) }),
                Ok(Err(_)) => return Ok(()),
                Err(_) => return Err(Stop::Failed(Failure::Stalled(self.stall_max))),
            }
            (self.sent_bytes, self.moved, self.is_complete) = (size_bytes, Instant::now(), is_end);
            if let Some(progress) = &self.options.progress {
                progress.fetch_add(length, Ordering::Relaxed);
            }
        }
        Ok(())
    }
}
