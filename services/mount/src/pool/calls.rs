//! Calls to the node's control process. They wait while the node is away, and their errors become error numbers.

use std::time::{Duration, Instant};

use xsan_client::ClientError;
use xsan_protocol::error::Code;

use crate::signals;

/// How long a request for an open file waits for the node. A guest then pauses, or gets an I/O error.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// Wait before the next attempt.
const RETRY: Duration = Duration::from_millis(50);

/// An error number of the operating system.
pub type Errno = i32;

/// Returns the number for a failed call. Its message goes to the log, because the program gets only the number.
fn errno(object: &str, error: &ClientError) -> Errno {
    tracing::warn!(code = error.code().number(), "{object}: {error}");
    match error.code() {
        Code::VolumeExists | Code::AlreadyExists => libc::EEXIST,
        Code::VolumeNotFound | Code::NotFound => libc::ENOENT,
        Code::VolumeAttached | Code::HasSnapshots | Code::HasClones | Code::Busy => libc::EBUSY,
        Code::TaskRunning | Code::VolumeIncomplete | Code::VolumeErasing => libc::EBUSY,
        Code::PoolFull | Code::TenantFull | Code::StorageFull => libc::ENOSPC,
        Code::InvalidArgument => libc::EINVAL,
        Code::TooManyLocks => libc::ENOLCK,
        _ => libc::EIO,
    }
}

/// Whether the cluster may carry out the same call a little later.
const fn is_passing(code: Code) -> bool {
    matches!(code, Code::Unreachable | Code::Timeout | Code::NoQuorum | Code::NotLeader | Code::Busy)
}

/// Returns `None` for a call that needs a higher feature level, or that the node's release lacks.
pub fn if_supported<T>(result: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match result {
        Err(error) if matches!(error.code(), Code::UpgradeUnfinished | Code::Unsupported) => Ok(None),
        result => result.map(Some),
    }
}

/// Repeats a call for an open file until the cluster answers, for `WAIT_MAX` at most.
pub async fn for_content<T, F: Future<Output = Result<T, ClientError>>>(
    object: &str,
    call: impl Fn() -> F,
) -> Result<T, Errno> {
    repeat(object, WAIT_MAX, call).await
}

/// Repeats a call about names or attributes until the cluster answers. libvirt deactivates a pool at its first error.
pub async fn for_names<T, F: Future<Output = Result<T, ClientError>>>(
    object: &str,
    call: impl Fn() -> F,
) -> Result<T, Errno> {
    // The death of a program in another PID namespace cannot be seen.
    repeat(object, if signals::caller() == 0 { WAIT_MAX } else { Duration::MAX }, call).await
}

/// # Errors
/// `EINTR`: the program was killed while it waited.
async fn repeat<T, F: Future<Output = Result<T, ClientError>>>(
    object: &str,
    limit: Duration,
    call: impl Fn() -> F,
) -> Result<T, Errno> {
    let started = Instant::now();
    loop {
        match call().await {
            Err(error) if is_passing(error.code()) && started.elapsed() < limit => {}
            result => return result.map_err(|error| errno(object, &error)),
        }
        if signals::is_caller_killed() {
            return Err(libc::EINTR);
        }
        tokio::time::sleep(RETRY).await;
    }
}
