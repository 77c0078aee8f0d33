//! The dry run of any call: its handler runs as usual, and ends at its first change.
//!
//! The handler gets a `RaftHandle` that applies commands to a copy of the state. A refusal takes its usual way.
//! An accepted command never returns, so no later step of the handler runs.
//! A handler may also see that it is tried, and return its plan before that.
//!
//! Invariant: each request that changes a data process, another node, a guest or a peer takes a `Real`.
//! The handle of a trial never returns one.

use std::sync::Arc;

use tokio::sync::Notify;
use xsan_protocol::grpc::Boxed;

/// The proof that its holder is no dry run. `RaftHandle::for_real` returns it.
#[derive(Clone, Copy)]
pub struct Real(());

#[derive(Clone, Default)]
pub struct Trial(Arc<Notify>);

impl Trial {
    pub(super) async fn pass(trial: Option<&Self>) -> Real {
        if let Some(trial) = trial {
            trial.0.notify_one();
            std::future::pending::<()>().await;
        }
        Real(())
    }

    /// Runs a handler until it ends. `None`: it was accepted, and would now make a change.
    pub async fn run<T>(&self, handler: Boxed<'_, T>) -> Option<T> {
        tokio::select! {
            result = handler => Some(result),
            () = self.0.notified() => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_trial_ends_a_handler_before_its_first_change() {
        let (trial, mut steps) = (Trial::default(), Vec::new());
        let handler = async {
            steps.push("check");
            Trial::pass(Some(&trial)).await;
            steps.push("change");
        };
        assert_eq!(trial.run(Box::pin(handler)).await, None);
        assert_eq!(steps, ["check"]);
        assert_eq!(Trial::default().run(Box::pin(async { "plan" })).await, Some("plan"));
    }
}
