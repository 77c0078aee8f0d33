//! One connection of an open volume. It counts its unanswered changes, and notices a node that hangs.
//!
//! A slow answer alone proves nothing, because limits or a failover delay requests too. The cluster decides.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use xsan_protocol::error::Code;
use xsan_protocol::proto::Node;

use crate::control::ControlClient;
use crate::disk::{Disk, DiskError};

/// While a request waits, the state of its node is checked at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub struct Link {
    pub disk: Disk,
    pub attachment: Attachment,
    /// The nodes of the cluster when the connection was opened.
    pub nodes: Arc<Vec<Node>>,
    is_exclusive: bool,
    /// Changes that were started and have no answer, also those that the program has dropped.
    unanswered: Mutex<u64>,
    /// Becomes true once. After that, no request starts.
    lost: watch::Sender<bool>,
    /// One of the waiting requests checks the node for all of them.
    checker: tokio::sync::Mutex<()>,
}

/// The right of one data process to send requests of a volume.
#[derive(Clone)]
pub struct Attachment {
    pub node: Node,
    /// `None`: it is not known.
    pub token: Option<u32>,
}

impl Link {
    pub fn new(disk: Disk, attachment: Attachment, nodes: Vec<Node>, is_exclusive: bool) -> Self {
        let (unanswered, lost, checker) =
            (Mutex::new(0), watch::Sender::new(false), tokio::sync::Mutex::new(()));
        Self { disk, attachment, nodes: Arc::new(nodes), is_exclusive, unanswered, lost, checker }
    }

    pub fn is_lost(&self) -> bool {
        *self.lost.borrow()
    }

    pub fn abandon(&self) {
        self.lost.send_replace(true);
    }

    /// Whether the node may still carry out a change. After the loss, no change is added.
    pub fn has_unanswered(&self) -> bool {
        *self.unanswered() > 0
    }

    /// Whether another connection may succeed where this one has failed with `error`.
    pub fn is_ended_by(&self, error: &DiskError) -> bool {
        match error {
            DiskError::Connection(_) | DiskError::Protocol(_) => true,
            // A node that was away is fenced. But an exclusive volume may have been taken over, which must last.
            error => error.code() == Code::Fenced && !self.is_exclusive,
        }
    }

    /// Sends one request. It ends early if the connection is lost.
    pub async fn run<T, Fut>(
        &self,
        control: &ControlClient,
        is_change: bool,
        send: impl Fn(Disk) -> Fut,
    ) -> Result<T, DiskError>
    where
        Fut: Future<Output = Result<T, DiskError>>,
    {
        let abandoned = || DiskError::from(io::Error::from(io::ErrorKind::ConnectionAborted));
        {
            // The check is under the lock, so `has_unanswered` sees each change that has passed it.
            let mut unanswered = self.unanswered();
            if self.is_lost() {
                return Err(abandoned());
            }
            *unanswered += u64::from(is_change);
        }
        let mut lost = self.lost.subscribe();
        let answer = tokio::select! {
            biased;
            answer = send(self.disk.clone()) => answer,
            () = async { drop(lost.wait_for(|is_lost| *is_lost).await) } => Err(abandoned()),
            () = self.until_node_is_down(control) => Err(abandoned()),
        };
        if answer.as_ref().err().is_none_or(DiskError::is_answer) {
            *self.unanswered() -= u64::from(is_change);
        }
        if answer.as_ref().is_err_and(|error| self.is_ended_by(error)) {
            self.abandon();
        }
        answer
    }

    async fn until_node_is_down(&self, control: &ControlClient) {
        sleep(CHECK_INTERVAL).await;
        let _checker = self.checker.lock().await;
        while !control.get_node(&self.attachment.node.name).await.is_ok_and(|status| status.state != "up") {
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn unanswered(&self) -> MutexGuard<'_, u64> {
        self.unanswered.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
