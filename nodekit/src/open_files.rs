//! The limit on open files and connections of a process (`RLIMIT_NOFILE`).
//!
//! Used by xsan-control and xsan-data.
//! The default soft limit of 1024 protects programs that use `select`. XSAN does not use it.

use std::io;

/// Returns the number of files that this process may have open.
pub fn limit() -> u64 {
    get().rlim_cur
}

/// Returns the number that `raise_limit` would reach.
pub fn hard_limit() -> u64 {
    get().rlim_max
}

/// Raises the soft limit to the hard limit, and logs the result.
pub fn raise_limit() {
    let before = get();
    match set(libc::rlimit { rlim_cur: before.rlim_max, ..before }) {
        Ok(()) => tracing::info!(limit = before.rlim_max, "the limit on open files was raised"),
        Err(error) => tracing::warn!(
            limit = before.rlim_cur, hard_limit = before.rlim_max, %error,
            "the limit on open files cannot be raised: set LimitNOFILE in the service unit"
        ),
    }
}

fn get() -> libc::rlimit {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is a valid destination for the result.
    let result = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &mut limit) };
    assert!(result == 0, "every kernel supports this limit");
    limit
}

fn set(limit: libc::rlimit) -> io::Result<()> {
    // SAFETY: `limit` lives until the call returns. The call only reads it.
    match unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &limit) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_to_the_hard_one() {
        let hard = get().rlim_max;
        set(libc::rlimit { rlim_cur: 512, rlim_max: hard }).expect("lower is always allowed");
        assert_eq!(limit(), 512);
        raise_limit();
        assert_eq!(limit(), hard);
    }
}
