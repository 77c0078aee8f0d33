//! Attaches strace to a running process, to delay or to count its system calls. Needs root.
//!
//! The process runs normally again when strace ends, even if strace was killed.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::support::process::Running;
use crate::support::wait::{Look, until};

const ATTACH_DEADLINE: Duration = Duration::from_secs(10);

/// Returns once strace traces every thread of the process. It writes a line for each traced call to `output`.
///
/// - `expressions`: values of strace's option `-e`.
pub fn attach(pid: u32, expressions: &[&str], output: &Path) -> Result<Running> {
    let mut command = Command::new("strace");
    command.args(["-f", "-qq", "-p", &pid.to_string(), "-o"]).arg(output);
    command.args(expressions.iter().flat_map(|expression| ["-e", expression]));
    let mut strace = Running::start(&mut command)?;
    until("strace to trace every thread", ATTACH_DEADLINE, || {
        ensure!(strace.exit_status()?.is_none(), "strace has ended; it needs root");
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
    Ok(strace)
}
