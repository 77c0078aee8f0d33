//! Stands between the socket and s3s while the body of a request is read.
//!
//! No byte is read before s3s asks for it, so the signature and the rights are checked first. A form has them in its body.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::HeaderMap;
use hyper::body::{Body as _, Incoming};
use s3s::{Body, S3Error, S3Result, s3_error};
use tokio::time::{Instant, timeout};

use super::chunks::Splitter;
use super::{Exchange, header};
use crate::limits::{DOCUMENT_BYTES_MAX, FILL_WAIT, RECEIVE_BYTES_PER_S_MIN, RECEIVE_WAIT};
use crate::wire;

struct Guarded {
    incoming: Body,
    exchange: Arc<Exchange>,
    /// The time that the client may still take. Waiting lowers it, and data raises it.
    credit: Duration,
    /// The time that the client has taken for the present document or chunk.
    waited: Duration,
    splitter: Option<Splitter>,
    ready: VecDeque<Bytes>,
}

/// Returns the body for s3s. If it fails, the exchange has the reason.
pub fn guard(incoming: Incoming, headers: &HeaderMap, exchange: &Arc<Exchange>) -> Body {
    if incoming.is_end_stream() {
        return Body::empty();
    }
    exchange.has_unread_body.store(true, Ordering::Relaxed);
    let is_chunked =
        header(headers, "x-amz-content-sha256").is_some_and(|kind| kind.starts_with("STREAMING-"));
    let guarded = Guarded {
        incoming: incoming.into(),
        exchange: Arc::clone(exchange),
        credit: RECEIVE_WAIT,
        waited: Duration::ZERO,
        splitter: is_chunked.then(Splitter::default),
        ready: VecDeque::new(),
    };
    let pieces = stream::try_unfold(guarded, |mut guarded| async {
        match guarded.next().await {
            Ok(piece) => Ok(piece.map(|piece| (piece, guarded))),
            Err(fault) => {
                let stand_in = S3Error::new(fault.code().clone());
                guarded.exchange.set_fault(fault);
                Err(stand_in)
            }
        }
    });
    wire::blob(pieces.fuse()).into()
}

impl Guarded {
    async fn next(&mut self) -> S3Result<Option<Bytes>> {
        if self.exchange.document.get().is_some() {
            return self.whole_document().await;
        }
        self.waited = Duration::ZERO;
        while self.ready.is_empty() {
            if let Some(splitter) = &self.splitter {
                self.exchange
                    .make_room(splitter.signed_bytes(), splitter.joined_bytes(), self.waited > FILL_WAIT)
                    .await?;
            }
            match (self.receive().await?, &mut self.splitter) {
                (Some(data), Some(splitter)) => splitter.push(data, &mut self.ready)?,
                (data, _) => return Ok(data),
            }
        }
        Ok(self.ready.pop_front())
    }

    async fn whole_document(&mut self) -> S3Result<Option<Bytes>> {
        let too_long =
            || s3_error!(MaxMessageLengthExceeded, "the XML has more than {DOCUMENT_BYTES_MAX} bytes");
        let announced =
            hyper::body::Body::size_hint(&self.incoming).exact().unwrap_or(DOCUMENT_BYTES_MAX as u64);
        if announced > DOCUMENT_BYTES_MAX as u64 {
            return Err(too_long());
        }
        let mut text = Vec::new();
        while text.len() <= DOCUMENT_BYTES_MAX {
            // s3s keeps the text while it builds the parsed form.
            self.exchange.make_room(2 * announced as usize, 2 * text.len(), self.waited > FILL_WAIT).await?;
            match self.receive().await? {
                Some(data) => text.extend_from_slice(&data),
                None if text.is_empty() => return Ok(None),
                None => {
                    self.exchange.document.get().map(|expected| expected.check(&text)).transpose()?;
                    return Ok(Some(self.exchange.document_text.get_or_init(|| text.into()).clone()));
                }
            }
        }
        Err(too_long())
    }

    async fn receive(&mut self) -> S3Result<Option<Bytes>> {
        if !self.exchange.has_unread_body() {
            return Ok(None);
        }
        let began = Instant::now();
        let received = timeout(self.credit, self.incoming.next()).await;
        self.waited += began.elapsed();
        let data = received
            .map_err(|_| s3_error!(RequestTimeout, "the body has stalled, or arrives too slowly"))?
            .transpose()
            .map_err(|_| s3_error!(IncompleteBody, "the body is shorter than announced"))?;
        match &data {
            Some(data) => {
                let earned = Duration::from_secs(data.len() as u64) / RECEIVE_BYTES_PER_S_MIN;
                self.credit = (self.credit.saturating_sub(began.elapsed()) + earned).min(RECEIVE_WAIT);
            }
            None => self.exchange.has_unread_body.store(false, Ordering::Relaxed),
        }
        Ok(data)
    }
}
