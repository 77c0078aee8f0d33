//! Exact control of processes: signals through pidfds, children and usage from `/proc`.
//!
//! Invariants
//! - A `Handle` always means the same process, even if the kernel reuses its number.
//! - Signalling a process that has ended does nothing.
//! - A `Running` process ends with the harness. Dropping it kills and reaps the process.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::param::{clock_ticks_per_second, page_size};
use rustix::process::{
    Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal, set_parent_process_death_signal,
};

use crate::support::wait::{Look, until};

/// One process, held by its pidfd.
#[derive(Debug)]
pub struct Handle {
    pub pid: u32,
    fd: OwnedFd,
}

impl Handle {
    /// # Errors
    /// No such process.
    pub fn open(pid: u32) -> io::Result<Self> {
        let process = pid.try_into().ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?;
        Ok(Self { pid, fd: pidfd_open(process, PidfdFlags::empty())? })
    }

    /// Sends a signal. It is no error if the process has ended.
    pub fn signal(&self, signal: i32) -> io::Result<()> {
        match pidfd_send_signal(&self.fd, Signal::from_named_raw(signal).ok_or(Errno::INVAL)?) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    pub fn has_ended(&self) -> io::Result<bool> {
        Ok(poll(&mut [PollFd::new(&self.fd, PollFlags::IN)], Some(&Timespec::default()))? > 0)
    }

    pub fn wait_ended(&self, deadline: Duration) -> Result<()> {
        until(&format!("process {} to end", self.pid), deadline, || {
            Ok(if self.has_ended()? { Look::Done(()) } else { Look::NotYet("it runs".to_owned()) })
        })
    }

    /// Waits until SIGSTOP has taken effect. It goes to one thread, and the others run until that one gets a core.
    ///
    /// Once a thread has stopped, the kernel has told all others to stop.
    pub fn wait_stopped(&self, deadline: Duration) -> Result<()> {
        until(&format!("process {} to stop", self.pid), deadline, || {
            let is_stopped = self.has_ended()? || stat_fields(self.pid)?[0] == "T";
            Ok(if is_stopped { Look::Done(()) } else { Look::NotYet("it runs".to_owned()) })
        })
    }

    /// Sends SIGKILL and waits until the process has ended.
    pub fn kill(&self) -> Result<()> {
        self.signal(libc::SIGKILL)?;
        self.wait_ended(Duration::from_secs(20))
    }
}

/// Children of a process, including ended ones that it has not reaped yet.
pub fn children(pid: u32) -> Result<Vec<u32>> {
    let mut found = Vec::new();
    let tasks =
        fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("process {pid} has ended"))?;
    for task in tasks {
        // A thread may end between listing the directory and reading its file.
        // Another thread then has its children.
        let text = fs::read_to_string(task?.path().join("children")).unwrap_or_default();
        for word in text.split_whitespace() {
            found.push(word.parse().context("/proc/PID/task/TID/children")?);
        }
    }
    Ok(found)
}

/// The running child of `parent` whose command is `name`.
pub fn child_named(parent: u32, name: &str) -> Result<Option<Handle>> {
    for pid in children(parent)? {
        let Ok(handle) = Handle::open(pid) else { continue };
        // The name is read after opening the handle, so the number cannot belong to another process by now.
        let command = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
        if command.trim_end() == name && parent_of(pid) == Some(parent) && !handle.has_ended()? {
            return Ok(Some(handle));
        }
    }
    Ok(None)
}

fn parent_of(pid: u32) -> Option<u32> {
    stat_fields(pid).ok()?.get(1)?.parse().ok()
}

/// Fields of `/proc/PID/stat` after the command's name. Index 0 is the state.
fn stat_fields(pid: u32) -> Result<Vec<String>> {
    let text = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = text.rsplit_once(')').context("/proc/PID/stat has no command")?;
    Ok(rest.split_whitespace().map(str::to_owned).collect())
}

/// CPU time and memory that a process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu: Duration,
    pub resident_bytes: u64,
}

impl std::ops::Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { cpu: self.cpu + other.cpu, resident_bytes: self.resident_bytes + other.resident_bytes }
    }
}

pub fn usage(pid: u32) -> Result<Usage> {
    let fields = stat_fields(pid)?;
    let field =
        |index: usize| -> Result<u64> { Ok(fields.get(index).context("/proc/PID/stat is short")?.parse()?) };
    let ticks = field(11)? + field(12)?;
    let pages = field(21)?;
    Ok(Usage {
        cpu: Duration::from_nanos(ticks * 1_000_000_000 / clock_ticks_per_second()),
        resident_bytes: pages * page_size() as u64,
    })
}

/// The CPU time of this process, and of its children that have ended.
pub fn own_cpu() -> Result<Duration> {
    let fields = stat_fields(std::process::id())?;
    let times = fields.get(11..15).context("/proc/PID/stat is short")?;
    let ticks = times.iter().map(|ticks| ticks.parse::<u64>()).sum::<Result<u64, _>>()?;
    Ok(Duration::from_nanos(ticks * 1_000_000_000 / clock_ticks_per_second()))
}

/// Number of times that the present threads of a process have slept. A busy host does not raise it.
pub fn wake_ups(pid: u32) -> Result<u64> {
    let mut sum = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may end between listing the directory and reading its status.
        let Ok(status) = fs::read_to_string(task?.path().join("status")) else { continue };
        let value = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"));
        sum += value.context("/proc/PID/status has no voluntary_ctxt_switches")?.trim().parse::<u64>()?;
    }
    Ok(sum)
}

/// The CPU time of each shard of a data process, in their order.
pub fn shard_times(pid: u32) -> Result<Vec<Duration>> {
    let ns = |schedstat: &str| Ok(schedstat.split(' ').next().context("schedstat is empty")?.parse()?);
    Ok(sum_by_shard(pid, "schedstat", ns)?.into_iter().map(Duration::from_nanos).collect())
}

/// The bytes that each shard has read from block devices, or written to them.
pub fn shard_device_bytes(pid: u32) -> Result<Vec<u64>> {
    sum_by_shard(pid, "io", |text| {
        let numbers = text
            .lines()
            .filter_map(|line| line.strip_prefix("read_bytes: ").or(line.strip_prefix("write_bytes: ")));
        Ok(numbers.map(str::parse::<u64>).sum::<Result<_, _>>()?)
    })
}

fn sum_by_shard(pid: u32, file: &str, number: impl Fn(&str) -> Result<u64>) -> Result<Vec<u64>> {
    let mut sums = std::collections::BTreeMap::new();
    for task in fs::read_dir(format!("/proc/{pid}/task"))? {
        let task = task?.path();
        // A thread may end meanwhile, but no shard does.
        let name = fs::read_to_string(task.join("comm")).unwrap_or_default();
        if let Some(index) = name.trim().strip_prefix("shard-").and_then(|index| index.parse::<u16>().ok()) {
            // The threads that a shard starts inherit its name.
            *sums.entry(index).or_default() += number(&fs::read_to_string(task.join(file))?)?;
        }
    }
    Ok(sums.into_values().collect())
}

/// Bytes that a process has written to devices since its start, without those of the file system itself.
/// The kernel counts them, so the number is comparable between releases and with other servers.
pub fn written_bytes(pid: u32) -> Result<u64> {
    written_bytes_in(&fs::read_to_string(format!("/proc/{pid}/io"))?)
}

fn written_bytes_in(text: &str) -> Result<u64> {
    let value = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    Ok(value.context("/proc/PID/io has no write_bytes")?.parse()?)
}

/// A process that the harness started.
#[derive(Debug)]
pub struct Running {
    child: Child,
    name: String,
}

/// Gives the calling thread its own descriptors, of which only the standard ones are open.
///
/// A child of another thread then does not close its files. On a mount, that would wait for their writes.
pub fn own_descriptors() -> io::Result<()> {
    // SAFETY: the caller's thread uses no descriptor from before the call, and other threads keep theirs.
    let result = unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

impl Running {
    /// Starts a process that the kernel kills when the calling thread ends.
    /// So a killed harness leaves no process behind, and the calling thread must outlive the process.
    pub fn start(command: &mut Command) -> Result<Self> {
        let name =
            Path::new(command.get_program()).file_name().unwrap_or_default().to_string_lossy().into_owned();
        // SAFETY: prctl is safe to call between fork and exec; it allocates nothing and takes no lock.
        unsafe {
            command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?));
        }
        let child = command.spawn().with_context(|| format!("{name} does not start"))?;
        Ok(Self { child, name })
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    pub fn wait(&mut self, deadline: Duration) -> Result<ExitStatus> {
        let what = format!("{} (process {}) to end", self.name, self.pid());
        until(&what, deadline, || {
            Ok(match self.exit_status()? {
                Some(status) => Look::Done(status),
                None => Look::NotYet("it runs".to_owned()),
            })
        })
    }

    /// Sends SIGTERM and expects a clean exit.
    pub fn terminate(&mut self, deadline: Duration) -> Result<()> {
        if self.exit_status()?.is_none() {
            Handle::open(self.pid())?.signal(libc::SIGTERM)?;
        }
        let status = self.wait(deadline)?;
        ensure!(status.success(), "{} ended with {status} after SIGTERM", self.name);
        Ok(())
    }

    pub fn kill(&mut self) -> Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("{} (process {}) could not be killed: {error}", self.name, self.pid());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    fn sleeping_child(parent: u32) -> Handle {
        until("the child", Duration::from_secs(5), || {
            Ok(match child_named(parent, "sleep")? {
                Some(child) => Look::Done(child),
                None => Look::NotYet("no child".to_owned()),
            })
        })
        .unwrap()
    }

    #[test]
    fn children_are_found_by_name_and_killed() {
        let mut shell = Running::start(Command::new("sh").args(["-c", "sleep 1000 & wait"])).unwrap();
        let child = sleeping_child(shell.pid());
        assert!(child_named(shell.pid(), "other").unwrap().is_none());
        // The child has its name before its memory is mapped.
        until("memory of the child", Duration::from_secs(5), || {
            let usage = usage(child.pid)?;
            Ok(if usage.resident_bytes > 0 { Look::Done(()) } else { Look::NotYet("none".to_owned()) })
        })
        .unwrap();
        child.kill().unwrap();
        // Signalling an ended process is harmless.
        child.signal(libc::SIGKILL).unwrap();
        assert!(shell.wait(Duration::from_secs(5)).unwrap().success());
    }

    #[test]
    fn a_killed_child_is_not_found_before_its_parent_waits_for_it() {
        // `cat` never reaps the child that the shell started.
        let mut command = Command::new("sh");
        let parent =
            Running::start(command.args(["-c", "sleep 1000 & exec cat"]).stdin(Stdio::piped())).unwrap();
        let child = sleeping_child(parent.pid());
        child.kill().unwrap();
        assert_eq!(children(parent.pid()).unwrap(), [child.pid]);
        assert!(child_named(parent.pid(), "sleep").unwrap().is_none());
    }

    #[test]
    fn written_bytes_are_those_of_the_device() {
        let text = "wchar: 7\nsyscw: 1\nread_bytes: 2\nwrite_bytes: 8192\ncancelled_write_bytes: 4096\n";
        assert_eq!(written_bytes_in(text).unwrap(), 8192);
        assert!(written_bytes_in("cancelled_write_bytes: 4096\n").is_err());
        written_bytes(std::process::id()).unwrap();
    }

    #[test]
    fn a_dropped_process_is_gone() {
        let running = Running::start(Command::new("sleep").arg("1000")).unwrap();
        let handle = Handle::open(running.pid()).unwrap();
        drop(running);
        assert!(handle.has_ended().unwrap());
    }
}
