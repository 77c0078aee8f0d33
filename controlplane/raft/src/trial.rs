//! The dry run of any call: its handler runs as usual, and ends at its first change.
//!
//! The handler gets a `RaftHandle` that applies commands to a copy of the state. A refusal takes its usual way.
//! An accepted command never returns, so no later step of the handler runs.
//!
//! Invariant: a handler calls `RaftHandle::end_trial` before any change that does not go through Raft.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::Notify;

#[derive(Clone, Default)]
pub struct Trial(Arc<Notify>);

impl Trial {
    pub(super) async fn accept<T>(&self) -> T {
        self.0.notify_one();
        std::future::pending().await
    }

    /// Runs a handler until it ends, or would make a change.
    pub async fn run<E>(&self, handler: BoxFuture<'_, Result<(), E>>) -> Result<(), E> {
        tokio::select! {
            result = handler => result,
            () = self.0.notified() => Ok(()),
        }
    }
}
