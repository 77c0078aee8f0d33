//! Runs the calls of CSI: at most one for each volume, and each to its end.
//!
//! Kubernetes abandons a call after its timeout, and repeats it. The first call may be in the middle of a format then.
//! So a call runs in a task of its own, and its repetition gets `Aborted` meanwhile.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tonic::{Response, Status};

use crate::error::{Error, Result};

pub type Reply<T> = std::result::Result<Response<T>, Status>;

/// The objects of the calls in progress.
#[derive(Clone, Default)]
pub struct Calls(Arc<Mutex<HashSet<String>>>);

/// Lets the next call for an object begin when it is dropped.
struct Turn {
    calls: Calls,
    object: String,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.calls.objects().remove(&self.object);
    }
}

impl Calls {
    fn objects(&self) -> MutexGuard<'_, HashSet<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn begin(&self, object: String) -> Result<Turn> {
        if !self.objects().insert(object.clone()) {
            return Err(Error::InProgress(object));
        }
        Ok(Turn { calls: self.clone(), object })
    }

    /// Runs a call, and logs its result.
    pub async fn run<T: Send + 'static>(
        &self,
        call: &'static str,
        object: String,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Reply<T> {
        let name = object.clone();
        self.run_quietly(call, object, async move {
            work.await.inspect(|_| tracing::info!("{call} {name}: done"))
        })
        .await
    }

    /// Runs a call, and logs only a failure.
    pub async fn run_quietly<T: Send + 'static>(
        &self,
        call: &'static str,
        object: String,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Reply<T> {
        let turn = self.begin(object)?;
        let task = tokio::spawn(async move {
            let turn = turn;
            let log = |error: &Error| {
                tracing::warn!(code = error.code().number(), "{call} {}: {error}", turn.object);
            };
            work.await.inspect_err(log)
        });
        Ok(Response::new(task.await.expect("no task is cancelled, and a panic is a bug")?))
    }
}

/// Runs work that waits for the kernel or for a program. It starts at the first poll.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work).await.expect("no task is cancelled, and a panic is a bug")
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn an_abandoned_call_keeps_its_turn_until_it_ends() {
        let calls = Calls::default();
        let again = async |object: &str| {
            calls
                .run("Second", object.into(), async { Ok(()) })
                .await
                .map(drop)
                .map_err(|status| status.code())
        };
        let ((start, has_started), (finish, may_finish)) = (oneshot::channel(), oneshot::channel());
        let first = calls.run("First", "a".into(), async move {
            start.send(()).expect("the test waits");
            may_finish.await.expect("the test lets it finish");
            Ok(())
        });
        tokio::select! {
            _ = first => panic!("it waits for the test"),
            _ = has_started => {}
        }
        assert_eq!(again("a").await, Err(tonic::Code::Aborted));
        assert_eq!(again("b").await, Ok(()));
        finish.send(()).expect("the call still runs");
        tokio::task::yield_now().await;
        assert_eq!(again("a").await, Ok(()));
    }
}
