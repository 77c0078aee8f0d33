//! Runs a program as the first process of a container, which inherits all orphans there.
//!
//! The program starts itself again as a child. So only this loop waits for unknown processes, and no exit status is lost.

use std::io;
use std::process::Command;

use rustix::process::{Signal, WaitOptions, wait};
use tokio::signal::unix::{SignalKind, signal};

use crate::process::child;

/// Passes signals on, and reaps orphans until the child ends. Returns its exit code, as a shell would.
pub async fn run_again_and_reap() -> io::Result<u8> {
    let (mut ended, mut hangup) = (signal(SignalKind::child())?, signal(SignalKind::hangup())?);
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let own = Command::new(std::env::current_exe()?).args(std::env::args_os().skip(1)).spawn()?.id();
    loop {
        while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
            if pid.as_raw_nonzero().get().cast_unsigned() == own {
                return Ok(
                    status.exit_status().unwrap_or(128 + status.terminating_signal().unwrap_or(0)) as u8
                );
            }
        }
        tokio::select! {
            _ = ended.recv() => {}
            _ = hangup.recv() => child::hang_up(own),
            _ = terminate.recv() => child::terminate(own),
            _ = interrupt.recv() => child::send(own, Signal::INT),
        }
    }
}
