//! Safe wrappers for system calls that std does not cover.
//!
//! Used by `disk`, `net` and `shard`, so that plain system calls need no `unsafe` there.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::time::Duration;

/// Socket option since Linux 6.15. The libc crate does not define it yet.
const TCP_RTO_MAX_MS: libc::c_int = 44;

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// Allocates device blocks for `bytes` of `file` from `offset` on. Extends the file if needed.
pub fn allocate(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    let number = |value| libc::off_t::try_from(value).map_err(|_| io::Error::from_raw_os_error(libc::EFBIG));
    let (offset, bytes) = (number(offset)?, number(bytes)?);
    loop {
        // SAFETY: the descriptor is open while `file` exists, and no memory is passed.
        match check(unsafe { libc::fallocate(file.as_raw_fd(), 0, offset, bytes) }) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.map(|_| ()),
        }
    }
}

/// Alignment that O_DIRECT needs for memory and for offsets; `None` if the file system does not report it.
/// An alignment of 0 means that O_DIRECT is not supported for the file.
pub fn direct_alignment(file: &File) -> Option<(u32, u32)> {
    // SAFETY: an all-zero statx is a valid value of the plain struct.
    let mut status: libc::statx = unsafe { std::mem::zeroed() };
    // SAFETY: the path is an empty C string (AT_EMPTY_PATH: the descriptor itself), and `status` is valid.
    let result = unsafe {
        libc::statx(file.as_raw_fd(), c"".as_ptr(), libc::AT_EMPTY_PATH, libc::STATX_DIOALIGN, &mut status)
    };
    let told = result == 0 && status.stx_mask & libc::STATX_DIOALIGN != 0;
    told.then_some((status.stx_dio_mem_align, status.stx_dio_offset_align))
}

/// Creates an eventfd with counter 0. It is blocking, because io_uring never waits on a non-blocking one.
pub fn eventfd() -> io::Result<File> {
    // SAFETY: no memory is passed.
    let fd = check(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) })?;
    // SAFETY: this is a new descriptor that has no other owner.
    Ok(File::from(unsafe { OwnedFd::from_raw_fd(fd) }))
}

/// Sets or clears `O_NONBLOCK`. All copies of the descriptor share it, also those of other processes.
pub fn set_nonblocking(file: &impl AsRawFd, is_nonblocking: bool) -> io::Result<()> {
    let mut value = libc::c_int::from(is_nonblocking);
    // SAFETY: the request reads one c_int, which is valid during the call.
    check(unsafe { libc::ioctl(file.as_raw_fd(), libc::FIONBIO, &raw mut value) }).map(drop)
}

/// Takes over a listening socket that the parent process opened. Programs started later do not inherit it.
///
/// Call it once for each descriptor, before the process opens files.
///
/// # Errors
/// The descriptor is closed, or is not a listening socket.
pub fn take_listener(descriptor: RawFd) -> io::Result<OwnedFd> {
    let mut listens: libc::c_int = 0;
    let mut length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: both pointers are valid for the call, and `length` is the size of `listens`.
    check(unsafe {
        libc::getsockopt(
            descriptor,
            libc::SOL_SOCKET,
            libc::SO_ACCEPTCONN,
            (&raw mut listens).cast(),
            &raw mut length,
        )
    })?;
    if listens == 0 {
        return Err(io::Error::other("the socket does not listen"));
    }
    // SAFETY: no memory is passed.
    check(unsafe { libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: the descriptor is open. The parent process opened it for this one, so it has no other owner here.
    Ok(unsafe { OwnedFd::from_raw_fd(descriptor) })
}

/// Takes the descriptor out of a socket, so that another thread can use it.
pub fn release(socket: impl IntoRawFd) -> OwnedFd {
    // SAFETY: `into_raw_fd` gives up the only ownership of an open descriptor.
    unsafe { OwnedFd::from_raw_fd(socket.into_raw_fd()) }
}

/// Closes the connection of `socket` when sent data stays unacknowledged for `timeout`.
pub fn set_user_timeout(socket: &impl AsRawFd, timeout: Duration) -> io::Result<()> {
    set_tcp_option(socket, libc::TCP_USER_TIMEOUT, timeout.as_millis())
}

/// Limits the time between two retransmissions of unacknowledged data to `interval`.
///
/// # Errors
/// `ENOPROTOOPT` before Linux 6.15. There the kernel doubles the time after each retransmission.
pub fn set_retransmission_interval(socket: &impl AsRawFd, interval: Duration) -> io::Result<()> {
    set_tcp_option(socket, TCP_RTO_MAX_MS, interval.as_millis())
}

/// Sets the time without a received packet after which `socket` sends a keepalive.
pub fn set_keepalive_idle(socket: RawFd, idle: Duration) -> io::Result<()> {
    set_tcp_option(&socket, libc::TCP_KEEPIDLE, idle.as_secs().into())
}

/// Whether the peer has closed `socket` or its sending half. Unread bytes may still be there.
pub fn is_hung_up(socket: RawFd) -> bool {
    let mut poll = libc::pollfd { fd: socket, events: libc::POLLRDHUP, revents: 0 };
    // SAFETY: this passes one valid pollfd and does not wait.
    let ready = unsafe { libc::poll(&raw mut poll, 1, 0) };
    ready > 0 && poll.revents & (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) != 0
}

/// Whether `socket` has received bytes that were not read yet.
pub fn has_unread_bytes(socket: RawFd) -> bool {
    let mut count: libc::c_int = 0;
    // SAFETY: the request writes one c_int, which is valid during the call.
    let result = unsafe { libc::ioctl(socket, libc::FIONREAD, &raw mut count) };
    result == 0 && count > 0
}

/// The process that has connected a Unix socket. 0: unknown, for example in another pid namespace.
pub fn peer_pid(socket: &impl AsRawFd) -> u32 {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut length = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: both pointers are valid for the call, and `length` is the size of `peer`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &raw mut length,
        )
    };
    if result == 0 { u32::try_from(peer.pid).unwrap_or(0) } else { 0 }
}

/// Sets a TCP option whose value is in milliseconds.
fn set_tcp_option(socket: &impl AsRawFd, option: libc::c_int, value: u128) -> io::Result<()> {
    let value = libc::c_uint::try_from(value).unwrap_or(libc::c_uint::MAX);
    // SAFETY: the option takes one c_uint, which is valid during the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            option,
            (&raw const value).cast(),
            size_of::<libc::c_uint>() as libc::socklen_t,
        )
    };
    check(result).map(|_| ())
}

/// Bytes that this process may lock (`RLIMIT_MEMLOCK`); `u64::MAX` means no limit.
pub fn memlock_limit() -> u64 {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: `limit` is valid memory for the result.
    match check(unsafe { libc::getrlimit(libc::RLIMIT_MEMLOCK, &mut limit) }) {
        Ok(_) => limit.rlim_cur,
        Err(_) => 0,
    }
}

/// Nanoseconds since boot, including suspended time (CLOCK_BOOTTIME).
pub fn boottime_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid memory for the result.
    let result = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &mut time) };
    assert!(result == 0, "CLOCK_BOOTTIME exists since Linux 2.6.39");
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// Nanoseconds that this thread ran, nanoseconds that it waited for a core, and how often it started to run.
/// All are 0 if the kernel does not count them.
///
/// Source: the kernel's `Documentation/scheduler/sched-stats.rst`.
pub fn thread_times() -> [u64; 3] {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    let mut numbers = text.split_whitespace().map(|number| number.parse().unwrap_or(0));
    std::array::from_fn(|_| numbers.next().unwrap_or(0))
}

/// The core on which this thread runs.
pub fn present_core() -> u32 {
    // SAFETY: the call has no arguments.
    u32::try_from(unsafe { libc::sched_getcpu() }).unwrap_or(0)
}

/// SIGTERM, SIGINT and SIGHUP, which are blocked in all threads.
pub struct Signals(libc::sigset_t);

/// Blocks these signals in this thread and in every thread that it starts. [`Signals::wait`] receives them.
pub fn block_signals() -> Signals {
    // SAFETY: an all-zero sigset_t is a valid value of the plain struct.
    let mut signals: libc::sigset_t = unsafe { std::mem::zeroed() };
    // SAFETY: `signals` is valid memory, and the calls fail only for invalid signal numbers.
    unsafe {
        libc::sigemptyset(&mut signals);
        libc::sigaddset(&mut signals, libc::SIGTERM);
        libc::sigaddset(&mut signals, libc::SIGINT);
        libc::sigaddset(&mut signals, libc::SIGHUP);
        libc::pthread_sigmask(libc::SIG_BLOCK, &signals, std::ptr::null_mut());
    }
    Signals(signals)
}

impl Signals {
    /// Waits for the next signal and returns its number.
    pub fn wait(&self) -> i32 {
        let mut signal = 0;
        // SAFETY: both pointers are valid during the call.
        while unsafe { libc::sigwait(&self.0, &mut signal) } != 0 {}
        signal
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_unix_socket_names_its_peer() {
        let (socket, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        assert_eq!((peer_pid(&socket), peer_pid(&eventfd().unwrap())), (std::process::id(), 0));
    }

    #[test]
    fn boot_time_goes_forward() {
        let before = boottime_ns();
        std::thread::sleep(Duration::from_millis(2));
        assert!(boottime_ns() >= before + 2_000_000);
    }
}
