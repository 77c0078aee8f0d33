//! Sends a request completely, even if its caller is dropped. Half a request would break the connection.
//!
//! While other requests are in flight, a short one waits in the writer's buffer until its task yields. So a batch takes one send.

use std::io::{self, IoSlice};
use std::sync::{Arc, Weak};

use tokio::io::{AsyncWriteExt, BufWriter};
use tokio::runtime::Handle;
use tokio::sync::{Mutex, Notify, OwnedMutexGuard};
use tokio::time::timeout;

use super::{REQUEST_WAIT, Writer};

/// The bytes of a request that the socket has not taken yet.
struct Rest<'a> {
    writer: Option<OwnedMutexGuard<BufWriter<Writer>>>,
    header: &'a [u8],
    payload: &'a [u8],
}

/// Without `flushes`, the caller notifies `flush_batches` afterwards.
pub async fn whole(
    writer: OwnedMutexGuard<BufWriter<Writer>>,
    header: &[u8],
    payload: &[u8],
    flushes: bool,
) -> io::Result<()> {
    let mut rest = Rest { writer: Some(writer), header, payload };
    while let Some(writer) = rest.writer.as_mut().filter(|_| rest.header.len() + rest.payload.len() > 0) {
        let count = writer.write_vectored(&[IoSlice::new(rest.header), IoSlice::new(rest.payload)]).await?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        let of_header = count.min(rest.header.len());
        (rest.header, rest.payload) = (&rest.header[of_header..], &rest.payload[count - of_header..]);
    }
    if flushes {
        rest.writer.as_mut().expect("only the drop takes it").flush().await?;
    }
    rest.writer = None;
    Ok(())
}

/// Sends the writer's buffer after each notification. Returns when that fails, or the writer is dropped.
pub async fn flush_batches(writer: Weak<Mutex<BufWriter<Writer>>>, unsent: Arc<Notify>) {
    loop {
        unsent.notified().await;
        let Some(writer) = writer.upgrade() else { return };
        let flush = async { writer.lock().await.flush().await };
        if !matches!(timeout(REQUEST_WAIT, flush).await, Ok(Ok(()))) {
            return;
        }
    }
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        let rest = [self.header, self.payload].concat();
        let (Some(mut writer), Ok(runtime)) = (self.writer.take(), Handle::try_current()) else { return };
        runtime.spawn(async move {
            let sent = async { writer.write_all(&rest).await.and(writer.flush().await) };
            if !matches!(timeout(REQUEST_WAIT, sent).await, Ok(Ok(()))) {
                // No other request may follow the half one.
                let _ = timeout(REQUEST_WAIT, writer.get_mut().shutdown()).await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn requests_wait_for_their_batch_and_its_task_ends_with_the_writer() {
        let (near, mut far) = tokio::io::duplex(64);
        let writer = Arc::new(Mutex::new(BufWriter::new(Box::new(near) as Writer)));
        let unsent = Arc::new(Notify::new());
        let flushing = tokio::spawn(flush_batches(Arc::downgrade(&writer), Arc::clone(&unsent)));
        for payload in [b"1", b"2"] {
            whole(Arc::clone(&writer).lock_owned().await, b"h", payload, false).await.expect("a buffer");
            unsent.notify_one();
        }
        let mut received = [0; 64];
        let length = far.read(&mut received).await.expect("a pipe in memory");
        assert_eq!(&received[..length], b"h1h2");
        drop(writer);
        unsent.notify_one();
        flushing.await.expect("it ends");
    }

    #[tokio::test]
    async fn the_rest_of_a_dropped_request_precedes_the_next_one() {
        let (near, mut far) = tokio::io::duplex(4);
        let writer = Arc::new(Mutex::new(BufWriter::with_capacity(1, Box::new(near) as Writer)));
        let first = whole(Arc::clone(&writer).lock_owned().await, b"ab", b"cdefgh", true);
        assert!(timeout(Duration::ZERO, first).await.is_err());
        tokio::spawn(async move { whole(writer.lock_owned().await, b"i", b"j", true).await });
        let mut received = String::new();
        far.read_to_string(&mut received).await.expect("a pipe in memory");
        assert_eq!(received, "abcdefghij");
    }
}
