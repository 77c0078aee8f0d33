//! Accepts connections, and bounds their number and the time that a client may hold one without progress.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Sleep, sleep, timeout};
use xsan_common::net::sockets::unacknowledged_bytes;
use xsan_meta_gateway::Gateway;
use xsan_protocol::error::Code;
use xsan_rpc::{Stream, listen};
use xsan_trust::{Guard, Watch};

use crate::Options;
use crate::dispatch::Dispatcher;
use crate::limits::{BUFFER_BYTES, HEADERS_MAX, RECEIVE_WAIT, SEND_WAIT};
use crate::request::{Client, OnAdmitted};

/// Most connections above the limit that get an answer at one time. Further ones wait in the kernel's queue.
const REFUSALS_MAX: usize = 32;
/// A closing connection discards input for this long.
const LINGER: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves each connection in a task of its own.
pub async fn accept(listener: listen::Listeners, dispatcher: Arc<Dispatcher>, options: Options) -> ! {
    let (connections_max, options) = (options.connections_max, Arc::new(options));
    let served = Arc::new(Semaphore::new(connections_max));
    let accepted = Arc::new(Semaphore::new(connections_max + REFUSALS_MAX));
    loop {
        let place = Arc::clone(&accepted).acquire_owned().await.expect("the semaphore is never closed");
        let tcp = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                xsan_common::warn_limited!("S3 cannot accept a connection: {error}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (permit, dispatcher) = (Arc::clone(&served).try_acquire_owned(), Arc::clone(&dispatcher));
        let options = Arc::clone(&options);
        tokio::spawn(async move {
            let accepted =
                timeout(RECEIVE_WAIT, listen::accept(&options.guard.trust, tcp, &*options.certificate)).await;
            let Ok(Ok(mut stream)) = accepted else { return };
            let last_words = match permit {
                _ if !admit(&stream, &options.guard) => error_reply(
                    "403 Forbidden",
                    "AccessDenied",
                    "the cluster is secure; use https:// at the same port",
                ),
                Ok(_permit) => serve(&mut stream, &dispatcher).await,
                Err(_) => {
                    xsan_common::warn_limited!(
                        "S3 refuses a client, because it has {connections_max} connections"
                    );
                    error_reply("503 Service Unavailable", "SlowDown", "the node has too many connections")
                }
            };
            // The connection ends either way.
            let _ = timeout(LINGER, close(stream, &last_words)).await;
            drop(place);
        });
    }
}

/// Whether the connection may carry requests. Each of them still needs a right.
fn admit(stream: &Stream, Guard { trust, audit }: &Guard) -> bool {
    let (watch, peer) = (stream.watch().expect("an accepted socket is watched"), stream.peer.clone());
    if stream.is_tls() {
        // It stays a stranger until its first request with a right.
    } else if peer.is_known(&trust.view().roster) {
        watch.note_plain("s3");
        watch.keep_while(move |roster| peer.is_known(roster));
    } else {
        audit.refusal(&trust.identify(&peer), "S3", "without TLS", Code::CredentialsNeeded);
        return false;
    }
    true
}

/// Answers requests until the connection ends. Returns a last reply, which may be empty.
async fn serve(stream: &mut Stream, dispatcher: &Arc<Dispatcher>) -> String {
    let exemption = stream.watch().filter(|_| stream.is_tls()).map(Watch::exemption);
    let (signer, signers) = watch::channel(None::<String>);
    let on_admitted: OnAdmitted = Box::new(move |access_key| {
        exemption.iter().for_each(|exempt| exempt());
        signer.send_if_modified(|last| {
            std::mem::replace(last, access_key.map(str::to_owned)).as_deref() != access_key
        });
    });
    let client = Arc::new(Client {
        address: stream.peer.address,
        is_tls: stream.is_tls(),
        on_admitted: Some(on_admitted),
    });
    let mut socket = Socket { stream, blocked: None, has_unanswered_input: false };
    let service = service_fn(|request| Arc::clone(dispatcher).answer(request, Arc::clone(&client)));
    let requests = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(RECEIVE_WAIT)
        .max_buf_size(BUFFER_BYTES)
        .max_headers(HEADERS_MAX)
        .half_close(true)
        .serve_connection(TokioIo::new(&mut socket), service);
    let ended = tokio::select! {
        biased;
        () = until_signer_deleted(signers, &dispatcher.gateway) => return String::new(),
        ended = requests => ended,
    };
    if ended.is_err_and(|error| error.is_timeout()) && socket.has_unanswered_input {
        return error_reply("400 Bad Request", "RequestTimeout", "the headers did not arrive in time");
    }
    String::new()
}

/// Returns when the key of a connection's latest request is deleted. A slow transfer could outlast it by days.
async fn until_signer_deleted(mut signers: watch::Receiver<Option<String>>, gateway: &Gateway) {
    loop {
        let signer = signers.borrow_and_update().clone();
        let deleted = gateway.until_key_deleted(signer.as_deref().unwrap_or_default());
        tokio::select! {
            biased;
            changed = signers.changed() => changed.expect("the connection has the sender"),
            () = deleted, if signer.is_some() => return,
        }
    }
}

fn error_reply(status: &str, code: &str, message: &str) -> String {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    let headers =
        format!("connection: close\r\ncontent-type: application/xml\r\ncontent-length: {}", body.len());
    format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}")
}

/// Closing a socket with unread input resets it. A client that still sends would then lose the reply.
async fn close(mut stream: Stream, last_words: &str) -> io::Result<u64> {
    if !last_words.is_empty() {
        stream.write_all(last_words.as_bytes()).await?;
    }
    stream.shutdown().await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}

/// A socket whose writes fail when the client has stopped reading. Only `close` shuts it down.
struct Socket<'a> {
    stream: &'a mut Stream,
    /// The end of the wait, and the bytes in the kernel's queue at its start.
    blocked: Option<(Pin<Box<Sleep>>, Option<i32>)>,
    has_unanswered_input: bool,
}

impl Socket<'_> {
    fn unless_blocked<T>(&mut self, cx: &mut Context, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.blocked = None;
            return result;
        }
        let queued = || unacknowledged_bytes(self.stream.as_fd().as_raw_fd()).ok();
        loop {
            let (end, queued_before) =
                self.blocked.get_or_insert_with(|| (Box::pin(sleep(SEND_WAIT)), queued()));
            ready!(end.as_mut().poll(cx));
            // The kernel takes new data only when a third of its queue is free. A slow client needs minutes for that.
            if queued() >= *queued_before {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.blocked = None;
        }
    }
}

impl AsyncRead for Socket<'_> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut *self.stream).poll_read(cx, buffer))?;
        self.has_unanswered_input |= buffer.filled().len() > before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Socket<'_> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context,
        data: &[IoSlice],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut *self.stream).poll_write_vectored(cx, data);
        self.has_unanswered_input &= written.is_pending();
        self.unless_blocked(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut *self.stream).poll_flush(cx);
        // A plain socket has nothing to flush, even while it takes no data.
        if self.stream.is_tls() { self.unless_blocked(cx, flushed) } else { flushed }
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
