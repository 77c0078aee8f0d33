//! Slow flushes: strace delays every fsync and fdatasync of a process before the kernel sees it.
//!
//! Needs root.
//!
//! Source: strace(1), "Tampering".

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::support::process::Running;
use crate::support::strace;

/// Delays the flushes of a process until it is dropped.
#[derive(Debug)]
pub struct SlowFlushes(#[expect(dead_code, reason = "it is dropped")] Running);

impl SlowFlushes {
    /// Returns once strace traces every thread of the process.
    pub fn of(pid: u32, delay: Duration) -> Result<Self> {
        let inject = format!("inject=fsync,fdatasync:delay_enter={}us", delay.as_micros());
        strace::attach(pid, &["trace=fsync,fdatasync", &inject], Path::new("/dev/null")).map(Self)
    }
}
