//! The program that waits for a request: its thread, and its signals.
//!
//! The kernel lets the program wait until the request is answered, even if it should end.
//! This program refuses the kernel's requests to interrupt others.

use std::fs;

tokio::task_local! {
    static CALLER: u32;
}

/// Runs a task for the request of a thread.
pub fn for_caller<F: Future>(thread: u32, task: F) -> impl Future<Output = F::Output> {
    CALLER.scope(thread, task)
}

/// Returns the thread whose request this task carries out. 0: there is none, or it cannot be seen.
pub fn caller() -> u32 {
    CALLER.try_with(|thread| *thread).unwrap_or(0)
}

/// Whether a thread lives, and does not belong to the caller's process.
pub fn is_of_another_process(thread: u32) -> bool {
    let exists = |path: String| fs::exists(path).unwrap_or(false);
    exists(format!("/proc/{thread}")) && !exists(format!("/proc/{}/task/{thread}", caller()))
}

/// Whether the caller ends as soon as it has its answer. The kernel turns a fatal signal into SIGKILL.
///
/// Signals with a handler do not count: programs do not expect `EINTR` from a file.
pub fn is_caller_killed() -> bool {
    waiting_for(caller()) & (1 << (libc::SIGKILL - 1)) != 0
}

/// The signals that wait for a thread.
pub struct Signals {
    thread: u32,
    /// Those at the last look. Another thread of the program may take a new one in a moment.
    seen: u64,
}

impl Signals {
    pub const fn new(thread: u32) -> Self {
        Self { thread, seen: 0 }
    }

    /// Whether a signal has waited for the thread since the last call.
    pub fn has_signal(&mut self) -> bool {
        let present = waiting_for(self.thread);
        let before = std::mem::replace(&mut self.seen, present);
        before & present != 0
    }
}

fn waiting_for(thread: u32) -> u64 {
    waiting(&fs::read_to_string(format!("/proc/{thread}/status")).unwrap_or_default())
}

/// Returns the set of signals that wait and are not blocked.
fn waiting(status: &str) -> u64 {
    let set = |name: &str| {
        let value = status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        u64::from_str_radix(value.trim(), 16).unwrap_or(0)
    };
    (set("SigPnd:") | set("ShdPnd:")) & !set("SigBlk:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_signals_do_not_count() {
        let status = "Name:\tqemu-io\nSigPnd:\t0000000000000100\nShdPnd:\t0000000000004001\nSigBlk:\t0000000000000001\n";
        assert_eq!(waiting(status), 0x4100);
        assert_eq!(waiting(""), 0);
    }
}
