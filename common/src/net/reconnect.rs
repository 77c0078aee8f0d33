//! One connection that many requests share, and that the next request opens again after its loss.
//!
//! Used by xsan-pool and the metadata gateway, for volumes at the NBD socket of their own node.
//! Knows no protocol: the caller opens the connection, and decides which errors end it.
//!
//! Invariants
//! - At most one open runs at a time. Other requests wait for it.
//! - No request gets a connection before its whole open has succeeded. So an open can confirm locks or a session first.
//! - A request discards only the connection that it has used, never a newer one.

use tokio::sync::Mutex;

/// A connection that is opened on demand. `T` is a handle that is cheap to clone.
pub struct Reconnecting<T>(Mutex<State<T>>);

struct State<T> {
    /// The number of the newest connection. The first one has 1.
    number: u64,
    connection: Option<T>,
}

impl<T> Default for Reconnecting<T> {
    fn default() -> Self {
        Self(Mutex::new(State { number: 0, connection: None }))
    }
}

impl<T: Clone> Reconnecting<T> {
    /// Returns the connection with its number, which is never 0. Runs `open` only if there is no connection.
    ///
    /// # Errors
    /// Those of `open`. The next caller runs its own `open` then.
    pub async fn get_or_open<E, F>(&self, open: impl FnOnce() -> F) -> Result<(u64, T), E>
    where
        F: Future<Output = Result<T, E>>,
    {
        let mut state = self.0.lock().await;
        if let Some(connection) = &state.connection {
            return Ok((state.number, connection.clone()));
        }
        let connection = open().await?;
        *state = State { number: state.number + 1, connection: Some(connection.clone()) };
        Ok((state.number, connection))
    }

    /// Whether any open has succeeded.
    pub async fn has_opened(&self) -> bool {
        self.0.lock().await.number > 0
    }

    /// Drops the connection with this number, unless it is gone already.
    pub async fn discard(&self, number: u64) {
        let mut state = self.0.lock().await;
        if state.number == number {
            state.connection = None;
        }
    }

    /// Removes the connection, so that the caller can close it.
    pub async fn take(&self) -> Option<T> {
        self.0.lock().await.connection.take()
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use tokio::sync::oneshot;

    use super::*;

    type Opened = Result<char, &'static str>;

    fn opens(name: char) -> impl Future<Output = Opened> {
        ready(Ok(name))
    }

    fn poll<F: Future>(future: Pin<&mut F>) -> Poll<F::Output> {
        future.poll(&mut Context::from_waker(Waker::noop()))
    }

    #[tokio::test]
    async fn a_late_failure_does_not_discard_a_newer_connection() {
        let shared = Reconnecting::default();
        assert_eq!(shared.get_or_open(|| opens('a')).await, Ok((1, 'a')));
        shared.discard(1).await;
        assert_eq!(shared.get_or_open(|| opens('b')).await, Ok((2, 'b')));
        shared.discard(1).await;
        assert_eq!(shared.get_or_open(|| opens('c')).await, Ok((2, 'b')));
        assert_eq!(shared.take().await, Some('b'));
        assert_eq!(shared.get_or_open(|| opens('d')).await, Ok((3, 'd')));
    }

    #[test]
    fn requests_wait_for_the_open_in_progress_and_share_its_connection() {
        let (shared, (finish, opened)) = (Reconnecting::default(), oneshot::channel::<Opened>());
        let mut first = pin!(shared.get_or_open(|| async { opened.await.unwrap() }));
        let mut second = pin!(shared.get_or_open(|| opens('b')));
        assert_eq!([poll(first.as_mut()), poll(second.as_mut())], [Poll::Pending; 2]);
        finish.send(Ok('a')).unwrap();
        assert_eq!([poll(first), poll(second)], [Poll::Ready(Ok((1, 'a'))); 2]);
    }

    #[tokio::test]
    async fn an_open_that_fails_or_is_dropped_leaves_no_connection() {
        let shared = Reconnecting::default();
        assert_eq!(shared.get_or_open(|| ready(Err("refused"))).await, Err("refused"));
        assert_eq!(poll(pin!(shared.get_or_open(pending::<Opened>))), Poll::Pending);
        assert_eq!(shared.get_or_open(|| opens('a')).await, Ok((1, 'a')));
    }
}
