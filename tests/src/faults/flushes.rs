//! Slow flushes: strace delays every fsync and fdatasync of a process before the kernel sees it.
//!
//! Needs root. The process runs normally again when strace ends, even if strace was killed.
//!
//! Source: strace(1), "Tampering".

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;

use crate::support::process::Running;
use crate::support::wait::{Look, until};

const ATTACH_DEADLINE: Duration = Duration::from_secs(10);

/// Delays the flushes of a process until it is dropped.
#[derive(Debug)]
pub struct SlowFlushes(#[expect(dead_code, reason = "it is dropped")] Running);

impl SlowFlushes {
    /// Returns once strace traces every thread of the process.
    pub fn of(pid: u32, delay: Duration) -> Result<Self> {
        let inject = format!("inject=fsync,fdatasync:delay_enter={}us", delay.as_micros());
        let mut command = Command::new("strace");
        command.args(["-f", "-qq", "-o", "/dev/null", "-e", "trace=fsync,fdatasync", "-e", &inject, "-p"]);
        let mut strace = Running::start(command.arg(pid.to_string()))?;
        until("strace to trace every thread", ATTACH_DEADLINE, || {
            anyhow::ensure!(strace.exit_status()?.is_none(), "strace has ended; it needs root");
            let tracer = format!("TracerPid:\t{}\n", strace.pid());
            let mut untraced = 0;
            for task in fs::read_dir(format!("/proc/{pid}/task"))? {
                // A thread may end between listing the directory and reading its status.
                let status = fs::read_to_string(task?.path().join("status"));
                untraced += u32::from(status.is_ok_and(|status| !status.contains(&tracer)));
            }
            Ok(if untraced == 0 {
                Look::Done(())
            } else {
                Look::NotYet(format!("{untraced} threads are not traced yet"))
            })
        })?;
        Ok(Self(strace))
    }
}
