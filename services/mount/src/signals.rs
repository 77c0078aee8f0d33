//! The program that waits for a request: its signals, and its system call.
//!
//! The kernel lets the program wait until the request is answered, even if it should end.
//! Its requests to interrupt others do not reach this program, because `fuser` refuses them.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use xsan_common::host::clock;

const SLEEP_POLL: Duration = Duration::from_micros(100);
const SLEEP_LOOKS: u32 = 200;
/// Descriptors lie below this number, and the addresses of programs above it.
const DESCRIPTORS_END: u64 = 1 << 20;
/// The unit of the times in `/proc`.
const TICK_MS: u64 = 10;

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

/// A time shortly before the start of the caller, if it can be seen.
pub fn caller_started() -> Option<Instant> {
    let (thread, now) = (caller(), Instant::now());
    let stat = fs::read_to_string(format!("/proc/{thread}/task/{thread}/stat")).ok()?;
    let ticks: u64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    now.checked_sub(clock::since_boot().saturating_sub(Duration::from_millis(ticks * TICK_MS)))
}

/// Whether the caller ends as soon as it has its answer. The kernel turns a fatal signal into SIGKILL.
///
/// Signals with a handler do not count: programs do not expect `EINTR` from a file.
pub fn is_caller_killed() -> bool {
    waiting_for(caller()) & (1 << (libc::SIGKILL - 1)) != 0
}

/// The system call in which the caller waits, with the text of its paths, if that can be seen.
///
/// The addresses alone do not tell two calls apart, because programs use their buffers again.
pub fn system_call() -> Option<String> {
    let mut call = registers()?;
    let mut words = call.split(' ');
    let number = words.next()?.parse().ok()?;
    let arguments =
        Vec::from_iter(words.filter_map(|word| u64::from_str_radix(word.strip_prefix("0x")?, 16).ok()));
    let memory = fs::File::open(format!("/proc/{}/mem", caller()));
    for address in path_places(number, *arguments.first()?).iter().filter_map(|place| arguments.get(*place)) {
        // The page may be one of a mount, whose request then needs a free thread.
        call.extend(memory.iter().map(|memory| tokio::task::block_in_place(|| text_at(memory, *address))));
    }
    Some(call)
}

/// Reads a path with its zero byte, and no page behind it. An argument that is no address gives no text.
fn text_at(memory: &fs::File, address: u64) -> String {
    let (mut text, mut part) = (Vec::<u8>::new(), [0; 64]);
    while text.len() < libc::PATH_MAX as usize && text.last() != Some(&0) {
        let at = address.wrapping_add(text.len() as u64);
        let part = &mut part[at as usize % 64..];
        if memory.read_exact_at(part, at).is_err() {
            break;
        }
        text.extend(part.split_inclusive(|byte| *byte == 0).next().unwrap_or_default());
    }
    text.into_iter().map(char::from).collect()
}

/// The places of the paths among the arguments of a system call.
const fn path_places(number: libc::c_long, first: u64) -> &'static [usize] {
    match number {
        libc::SYS_linkat | libc::SYS_renameat2 => &[1, 3],
        libc::SYS_symlinkat => &[2],
        #[cfg(target_arch = "x86_64")]
        libc::SYS_link | libc::SYS_rename | libc::SYS_symlink => &[0, 1],
        #[cfg(target_arch = "x86_64")]
        libc::SYS_renameat => &[1, 3],
        // `renameat`, for which libc has no name there.
        #[cfg(target_arch = "aarch64")]
        38 => &[1, 3],
        _ if first < DESCRIPTORS_END || first as i32 == libc::AT_FDCWD => &[1],
        _ => &[0],
    }
}

/// The number and the arguments of the system call in which the caller waits.
fn registers() -> Option<String> {
    for _ in 0..SLEEP_LOOKS {
        match fs::read_to_string(format!("/proc/{}/syscall", caller())).ok()? {
            // It has sent its request, and is about to sleep.
            line if line.starts_with("running") => std::thread::sleep(SLEEP_POLL),
            line => return Some(line),
        }
    }
    None
}

/// The reason of a lookup. The kernel sends the same request for each, but treats its errors differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// It has the name in its cache. After an error, it looks the name up again.
    Check,
    /// `mkdir`, `mknod`, `symlink` or `link` is about to make the name. ESTALE ends the system call.
    Make,
    /// After ESTALE, it repeats the system call.
    Walk,
}

fn stack() -> Option<String> {
    registers().and_then(|_| fs::read_to_string(format!("/proc/{}/stack", caller())).ok())
}

/// Whether the caller follows one of the two paths of `rename` or `link`. After ESTALE, it follows only that one again.
pub fn walks_one_of_two() -> bool {
    let has = |stack: &str, names: [&str; 2]| names.iter().any(|name| stack.contains(name));
    stack().is_some_and(|stack| {
        has(&stack, ["_renameat", "_linkat"]) && has(&stack, ["link_path_walk", "path_lookupat"])
    })
}

/// Whether the caller may be in `rename`.
pub fn may_rename() -> bool {
    stack().is_none_or(|stack| stack.contains("_renameat"))
}

/// Whether the caller is known to be in `link`.
pub fn is_linking() -> bool {
    stack().is_some_and(|stack| stack.contains("_linkat"))
}

/// The reason of the caller's lookup, if its stack can be seen.
pub fn lookup() -> Option<Lookup> {
    let stack = stack()?;
    Some(
        match ["fuse_dentry_revalidate", "link_path_walk", "filename_create"].map(|name| stack.contains(name))
        {
            [true, ..] => Lookup::Check,
            [_, false, true] => Lookup::Make,
            _ if stack.contains("fuse_") => Lookup::Walk,
            _ => return None,
        },
    )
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

    #[tokio::test]
    async fn a_thread_has_its_own_start() {
        tokio::time::sleep(Duration::from_millis(10 * TICK_MS)).await;
        let started = std::thread::spawn(|| {
            let thread = fs::read_link("/proc/thread-self").unwrap();
            CALLER.sync_scope(thread.file_name().unwrap().to_str().unwrap().parse().unwrap(), caller_started)
        });
        let started = started.join().unwrap().unwrap();
        assert!(started <= Instant::now(), "{started:?}");
        assert!(started > for_caller(std::process::id(), async { caller_started() }).await.unwrap());
        assert_eq!(caller_started(), None);
    }

    #[test]
    fn blocked_signals_do_not_count() {
        let status = "Name:\tqemu-io\nSigPnd:\t0000000000000100\nShdPnd:\t0000000000004001\nSigBlk:\t0000000000000001\n";
        assert_eq!(waiting(status), 0x4100);
        assert_eq!(waiting(""), 0);
    }
}
