//! Kernel calls for child processes that the standard library does not have.

use std::io;
use std::os::fd::RawFd;

use rustix::io::Errno;
use rustix::process::{self, Pid, Signal};
use tokio::process::Command;

/// Asks the kernel to kill the child when the thread that starts the child ends.
///
/// The kernel watches the *thread*, not the process.
/// The caller must start the child on a thread that runs as long as the process.
pub fn kill_with_parent(command: &mut Command) {
    let parent = process::getpid();
    // SAFETY: the code between fork and exec makes only async-signal-safe calls and allocates no memory.
    unsafe {
        command.pre_exec(move || {
            process::set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have died before the call above. The kernel would then never kill this child.
            if process::getppid() != Some(parent) {
                return Err(Errno::SRCH.into());
            }
            Ok(())
        });
    }
}

/// Makes the child ignore SIGHUP until it installs a handler. Log rotation may send SIGHUP during its start.
pub fn ignore_hangup_at_start(command: &mut Command) {
    // SAFETY: the code between fork and exec calls only signal(2), which is async-signal-safe.
    unsafe {
        command.pre_exec(|| match libc::signal(libc::SIGHUP, libc::SIG_IGN) {
            libc::SIG_ERR => Err(io::Error::last_os_error()),
            _ => Ok(()),
        });
    }
}

/// Lets the child inherit `descriptors`. They must stay open until the child has started.
pub fn inherit(command: &mut Command, descriptors: Vec<RawFd>) {
    // SAFETY: the code between fork and exec calls only fcntl(2), which is async-signal-safe.
    unsafe {
        command.pre_exec(move || {
            // This changes the child's descriptors only, so other children do not inherit them.
            match descriptors.iter().all(|descriptor| libc::fcntl(*descriptor, libc::F_SETFD, 0) == 0) {
                true => Ok(()),
                false => Err(io::Error::last_os_error()),
            }
        });
    }
}

/// Asks a child to stop. The caller must not have waited for the child yet.
pub fn terminate(pid: u32) {
    send(pid, Signal::TERM);
}

/// Kills a child that leads a process group, with all processes of the group.
pub fn kill_group(pid: u32) {
    // The group may have ended already.
    let _ = process::kill_process_group(pid_of(pid), Signal::KILL);
}

/// Asks a child to open its log file again. The caller must not have waited for the child yet.
pub fn hang_up(pid: u32) {
    send(pid, Signal::HUP);
}

/// Sends a signal to a child. The caller must not have waited for the child yet.
pub fn send(pid: u32, signal: Signal) {
    // The pid still belongs to the child, because nothing has waited for the child.
    // If the child has ended, the signal has no effect.
    let _ = process::kill_process(pid_of(pid), signal);
}

fn pid_of(child: u32) -> Pid {
    child.try_into().ok().and_then(Pid::from_raw).expect("the id of a process is positive and fits")
}
