//! Sends a request completely, even if its caller is dropped. Half a request would break the connection.

use std::io::{self, IoSlice};

use tokio::io::AsyncWriteExt;
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::{REQUEST_WAIT, Writer};

/// The bytes of a request that the socket has not taken yet.
struct Rest<'a> {
    writer: Option<OwnedMutexGuard<Writer>>,
    header: &'a [u8],
    payload: &'a [u8],
}

pub async fn whole(writer: OwnedMutexGuard<Writer>, header: &[u8], payload: &[u8]) -> io::Result<()> {
    let mut rest = Rest { writer: Some(writer), header, payload };
    while let Some(writer) = rest.writer.as_mut().filter(|_| rest.header.len() + rest.payload.len() > 0) {
        let count = writer.write_vectored(&[IoSlice::new(rest.header), IoSlice::new(rest.payload)]).await?;
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        let of_header = count.min(rest.header.len());
        (rest.header, rest.payload) = (&rest.header[of_header..], &rest.payload[count - of_header..]);
    }
    // TLS may still hold the end.
    rest.writer.as_mut().expect("only the drop takes it").flush().await?;
    rest.writer = None;
    Ok(())
}

impl Drop for Rest<'_> {
    fn drop(&mut self) {
        let rest = [self.header, self.payload].concat();
        let (Some(mut writer), Ok(runtime)) = (self.writer.take(), Handle::try_current()) else { return };
        runtime.spawn(async move {
            let sent = async { writer.write_all(&rest).await.and(writer.flush().await) };
            if !matches!(timeout(REQUEST_WAIT, sent).await, Ok(Ok(()))) {
                // No other request may follow the half one.
                let _ = writer.shutdown().await;
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn the_rest_of_a_dropped_request_precedes_the_next_one() {
        let (near, mut far) = tokio::io::duplex(4);
        let writer = Arc::new(tokio::sync::Mutex::new(Box::new(near) as Writer));
        let first = whole(Arc::clone(&writer).lock_owned().await, b"ab", b"cdefgh");
        assert!(timeout(Duration::ZERO, first).await.is_err());
        tokio::spawn(async move { whole(writer.lock_owned().await, b"i", b"j").await });
        let mut received = String::new();
        far.read_to_string(&mut received).await.expect("a pipe in memory");
        assert_eq!(received, "abcdefghij");
    }
}
