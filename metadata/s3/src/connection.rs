//! Accepts connections, and bounds their number and the time that a client may hold one without progress.

use std::convert::Infallible;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Sleep, sleep, timeout};

use crate::dispatch::Dispatcher;
use crate::limits::{BUFFER_BYTES, HEADERS_MAX, RECEIVE_WAIT, SEND_WAIT};

/// Most connections above the limit that get an answer at one time. Further ones wait in the kernel's queue.
const REFUSALS_MAX: usize = 32;
/// A closing connection discards input for this long.
const LINGER: Duration = Duration::from_secs(5);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Serves each connection in a task of its own.
pub async fn accept(
    listener: TcpListener,
    dispatcher: Arc<Dispatcher>,
    connections_max: usize,
) -> Infallible {
    let served = Arc::new(Semaphore::new(connections_max));
    let accepted = Arc::new(Semaphore::new(connections_max + REFUSALS_MAX));
    loop {
        let place = Arc::clone(&accepted).acquire_owned().await.expect("the semaphore is never closed");
        let mut stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            Err(error) => {
                xsan_nodekit::warn_limited!("S3 cannot accept a connection: {error}");
                sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (permit, dispatcher) = (Arc::clone(&served).try_acquire_owned(), Arc::clone(&dispatcher));
        tokio::spawn(async move {
            let last_words = match permit {
                Ok(_permit) => serve(&mut stream, &dispatcher).await,
                Err(_) => {
                    xsan_nodekit::warn_limited!(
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

/// Answers requests until the connection ends. Returns a last reply, which may be empty.
async fn serve(stream: &mut TcpStream, dispatcher: &Arc<Dispatcher>) -> String {
    // A failure costs only latency.
    let _ = stream.set_nodelay(true);
    let mut socket = Socket { stream, blocked: None, has_unanswered_input: false };
    let service = service_fn(|request| Arc::clone(dispatcher).answer(request));
    let ended = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(RECEIVE_WAIT)
        .max_buf_size(BUFFER_BYTES)
        .max_headers(HEADERS_MAX)
        .half_close(true)
        .serve_connection(TokioIo::new(&mut socket), service)
        .await;
    if ended.is_err_and(|error| error.is_timeout()) && socket.has_unanswered_input {
        return error_reply("400 Bad Request", "RequestTimeout", "the headers did not arrive in time");
    }
    String::new()
}

fn error_reply(status: &str, code: &str, message: &str) -> String {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    let headers =
        format!("connection: close\r\ncontent-type: application/xml\r\ncontent-length: {}", body.len());
    format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}")
}

/// Closing a socket with unread input resets it. A client that still sends would then lose the reply.
async fn close(mut stream: TcpStream, last_words: &str) -> io::Result<u64> {
    if !last_words.is_empty() {
        stream.write_all(last_words.as_bytes()).await?;
    }
    stream.shutdown().await?;
    tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
}

/// A socket whose writes fail when the client has stopped reading. Only `close` shuts it down.
struct Socket<'a> {
    stream: &'a mut TcpStream,
    blocked: Option<Pin<Box<Sleep>>>,
    has_unanswered_input: bool,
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
        if let Poll::Ready(result) = Pin::new(&mut *self.stream).poll_write_vectored(cx, data) {
            (self.blocked, self.has_unanswered_input) = (None, false);
            return Poll::Ready(result);
        }
        ready!(self.blocked.get_or_insert_with(|| Box::pin(sleep(SEND_WAIT))).as_mut().poll(cx));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}
