//! The limit on open files and connections of a process (`RLIMIT_NOFILE`).
//!
//! Used by xsan-control and xsan-data.
//! The default soft limit of 1024 protects programs that use `select`. XSAN does not use it.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Returns the number of files that this process may have open.
pub fn limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Returns the number that `raise_limit` would reach.
pub fn hard_limit() -> u64 {
    getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX)
}

/// Raises the soft limit to the hard limit, and logs the result.
pub fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => tracing::info!(limit = limit(), "the limit on open files was raised"),
        Err(error) => tracing::warn!(
            limit = limit(), hard_limit = hard_limit(), %error,
            "the limit on open files cannot be raised: set LimitNOFILE in the service unit"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_to_the_hard_one() {
        let hard = hard_limit();
        let lower = Rlimit { current: Some(512), maximum: Some(hard) };
        setrlimit(Resource::Nofile, lower).expect("lower is always allowed");
        assert_eq!(limit(), 512);
        raise_limit();
        assert_eq!(limit(), hard);
    }
}
