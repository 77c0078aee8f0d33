//! Starts a task on the calling thread, and gives it to the runtime only when it can go on after its first wait.
//!
//! A read thus reaches the node from the thread that has taken it from the kernel, which saves the wake-up of another.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Wake, Waker};

use tokio::runtime::Handle;

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

enum State {
    Starting,
    Waiting(Task),
    /// The first wake has come. The runtime has the task, or gets it when its first poll ends.
    Woken,
}

struct Eager {
    state: Mutex<State>,
    runtime: Handle,
}

impl Eager {
    fn replace(&self, state: State) -> State {
        std::mem::replace(&mut self.state.lock().unwrap_or_else(PoisonError::into_inner), state)
    }
}

impl Wake for Eager {
    fn wake(self: Arc<Self>) {
        if let State::Waiting(task) = self.replace(State::Woken) {
            self.runtime.spawn(task);
        }
    }
}

/// `task` must not block before its first wait.
pub fn spawn(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) {
    let _inside = runtime.enter();
    let eager = Arc::new(Eager { state: Mutex::new(State::Starting), runtime: runtime.clone() });
    let (mut task, waker): (Task, _) = (Box::pin(task), Waker::from(Arc::clone(&eager)));
    if task.as_mut().poll(&mut Context::from_waker(&waker)).is_pending()
        && matches!(eager.replace(State::Waiting(task)), State::Woken)
    {
        waker.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_task_starts_on_the_calling_thread_and_ends_whenever_its_wake_comes() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let (caller, (done, ended)) = (std::thread::current().id(), mpsc::channel());
        for round in 0..2000 {
            let ((wake, woken), done) = (oneshot::channel(), done.clone());
            runtime.spawn(async { wake.send(()) });
            spawn(runtime.handle(), async move {
                let started_on = std::thread::current().id();
                if round % 2 == 0 {
                    tokio::task::yield_now().await;
                }
                woken.await.unwrap();
                done.send(started_on).unwrap();
            });
            assert_eq!(ended.recv_timeout(Duration::from_secs(30)), Ok(caller));
        }
    }
}
