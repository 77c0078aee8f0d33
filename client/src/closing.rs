//! Changes that need a closed volume. A client ends a moment before its gateway has detached the volume.
//!
//! The API does not wait itself: a caller with a short deadline would get no answer instead of a refusal.

use std::time::{Duration, Instant};

use xsan_protocol::error::Code;

use crate::error::ClientError;

/// How long a change waits for the end of a session that was just closed.
pub const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// Repeats a change for `CLOSE_WAIT` while it is refused because a client has the volume open, or the file system mounted.
pub async fn once_closed<T, F: Future<Output = Result<T, ClientError>>>(
    change: impl Fn() -> F,
) -> Result<T, ClientError> {
    let started = Instant::now();
    loop {
        match change().await {
            Err(error)
                if [Code::VolumeAttached, Code::FileSystemMounted].contains(&error.code())
                    && !error.is_uncertain()
                    && started.elapsed() < CLOSE_WAIT =>
            {
                // Each attempt is an entry of Raft's log, so later ones are rarer.
                tokio::time::sleep(started.elapsed().clamp(CLOSE_WAIT / 100, CLOSE_WAIT / 10)).await;
            }
            result => return result,
        }
    }
}
