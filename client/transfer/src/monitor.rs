//! The link between a transfer and its caller: progress and notices go out, and cancellations come in.
//!
//! Invariant: a transfer asks for cancellations before it starts work that it would have to undo.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use tokio::sync::watch;

use crate::error::TransferError;
use crate::saved::PointInfo;

/// How often a counter is read for its progress.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// Follows a transfer. Its methods are called from any thread, and must not block for long.
pub trait Observer: Send + Sync {
    /// Called for each piece of data, so a display must limit its own rate.
    fn on_progress(&self, _stage: Stage, _progress: Progress) {}

    /// The last progress is outdated. Further progress may follow, for example that of the next volume.
    fn on_progress_end(&self) {}

    fn on_notice(&self, _notice: Notice<'_>) {}

    /// Called at the start of each step that can be cancelled, such as the copy of one volume.
    ///
    /// # Errors
    /// The transfer fails with [`TransferError::System`].
    fn cancellations(&self) -> io::Result<Cancellations> {
        Ok(Cancellations::new(stream::pending()))
    }
}

/// The work whose progress is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    BackUpVolume,
    BackUpFiles,
    Restore,
    Import,
    Export,
    Sync,
}

/// `done` of `total`, in any unit. If the total is unknown, `done` counts bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    pub done: u64,
    pub total: Option<u64>,
}

impl Progress {
    /// At most 100.
    pub fn percent(self) -> Option<u32> {
        self.total.map(|total| (u128::from(self.done) * 100 / u128::from(total.max(1))).min(100) as u32)
    }
}

/// A fact for the operator that does not end the transfer. Texts may quote a file or a server, and are not escaped.
#[derive(Clone, Copy, Debug)]
pub enum Notice<'a> {
    Note(&'a str),
    /// Data may be at risk.
    Warning(&'a str),
    /// A backup is about to fail, but this new point stays.
    PointKept(&'a PointInfo),
    /// A backup of several volumes is about to fail without a point of these. It has deleted no point.
    VolumesUnsaved(&'a [String]),
    /// The new points are saved, but this error keeps older data from being deleted.
    SpaceNotFreed(&'a TransferError),
}

/// Requests to cancel. The first stops the work, and a second stops waiting for the cluster to undo it.
pub struct Cancellations(Pin<Box<dyn Stream<Item = ()> + Send>>);

impl Cancellations {
    /// Each item is one request. The end of the stream cancels nothing.
    pub fn new(requests: impl Stream<Item = ()> + Send + 'static) -> Self {
        Self(Box::pin(requests.fuse()))
    }

    /// Drops `work` at the next request, and then returns [`TransferError::Interrupted`].
    pub async fn unless_cancelled<T, E: From<TransferError>>(
        &mut self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        tokio::select! {
            // A terminal also interrupts qemu-img, whose end is then no error of its own.
            biased;
            Some(()) = self.0.next() => Err(TransferError::Interrupted.into()),
            result = work => result,
        }
    }
}

/// A source of [`Cancellations`] for an [`Observer`]. Clones share the requests.
#[derive(Clone, Debug, Default)]
pub struct Canceller {
    request_count: watch::Sender<u64>,
}

impl Canceller {
    pub fn cancel(&self) {
        self.request_count.send_modify(|count| *count += 1);
    }

    /// Returns all requests, also the earlier ones. So a request between two steps cancels the second.
    pub fn cancellations(&self) -> Cancellations {
        let next = |(mut counts, taken): (watch::Receiver<u64>, u64)| async move {
            counts.wait_for(|count| *count > taken).await.ok()?;
            Some(((), (counts, taken + 1)))
        };
        Cancellations::new(stream::unfold((self.request_count.subscribe(), 0), next))
    }
}

/// The handle through which a transfer reaches its [`Observer`]. The default ignores everything, and never cancels.
#[derive(Clone)]
pub struct Monitor(Arc<dyn Observer>);

impl Default for Monitor {
    fn default() -> Self {
        struct Silent;
        impl Observer for Silent {}
        Self(Arc::new(Silent))
    }
}

impl Monitor {
    pub fn new(observer: Arc<dyn Observer>) -> Self {
        Self(observer)
    }

    pub(crate) fn notify(&self, notice: Notice<'_>) {
        self.0.on_notice(notice);
    }

    pub(crate) fn note(&self, text: impl Display) {
        self.notify(Notice::Note(&text.to_string()));
    }

    pub(crate) fn warn(&self, text: impl Display) {
        self.notify(Notice::Warning(&text.to_string()));
    }

    pub(crate) fn cancellations(&self) -> Result<Cancellations, TransferError> {
        self.0.cancellations().map_err(TransferError::System)
    }

    pub(crate) fn meter(&self, stage: Stage) -> Meter {
        Meter { monitor: self.clone(), stage, percent: Arc::default() }
    }
}

/// Reports the progress of one stage, and keeps it for the reports of its task.
pub struct Meter {
    monitor: Monitor,
    stage: Stage,
    percent: Arc<AtomicU32>,
}

impl Meter {
    /// The latest progress. It stays 0 while the total is unknown.
    pub fn percent(&self) -> Arc<AtomicU32> {
        Arc::clone(&self.percent)
    }

    /// See [`Progress`].
    pub fn at(&self, done: u64, total: Option<u64>) {
        let progress = Progress { done, total };
        self.percent.store(progress.percent().unwrap_or(0), Ordering::Relaxed);
        self.monitor.0.on_progress(self.stage, progress);
    }

    /// Reports the counter `done` until `work` ends.
    pub async fn during<T>(self, done: &AtomicU64, total: u64, work: impl Future<Output = T>) -> T {
        let report = async {
            loop {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
                self.at(done.load(Ordering::Relaxed), Some(total));
            }
        };
        tokio::select! { result = work => result, never = report => never }
    }

    /// Withdraws the last progress.
    pub fn clear(&self) {
        self.monitor.0.on_progress_end();
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn is_cancelled(requests: &mut Cancellations) -> bool {
        matches!(requests.unless_cancelled(async { Ok(()) }).await, Err(TransferError::Interrupted))
    }

    #[tokio::test]
    async fn each_request_cancels_once_even_if_it_came_early() {
        let canceller = Canceller::default();
        canceller.cancel();
        let requests = &mut canceller.cancellations();
        assert!(is_cancelled(requests).await);
        assert!(!is_cancelled(requests).await, "the cleanup must run");
        canceller.cancel();
        assert!(is_cancelled(requests).await);
        drop(canceller);
        assert!(!is_cancelled(requests).await && !is_cancelled(requests).await);
    }
}
