//! System calls that std does not cover, in the form that the data plane needs.
//!
//! Used by `disk`, `net`, `gateway` and `shard`. The calls go through rustix.
//! `unsafe` remains for raw descriptors, which monoio's sockets have, and where rustix lacks a sound call.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd, RawFd};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec};
use rustix::fs::{AtFlags, FallocateFlags, StatxFlags};
use rustix::io::{Errno, FdFlags};
use rustix::net::sockopt;
use rustix::process::Resource;
use rustix::time::ClockId;

/// Socket option since Linux 6.15. Neither rustix nor the libc crate knows it yet.
const TCP_RTO_MAX_MS: libc::c_int = 44;

/// monoio's sockets do not implement `AsFd`.
pub fn borrow(socket: &impl AsRawFd) -> BorrowedFd<'_> {
    // SAFETY: the owner keeps the descriptor open during the one system call for which it is borrowed.
    unsafe { BorrowedFd::borrow_raw(socket.as_raw_fd()) }
}

/// Saturates at the largest value of a socket option.
fn milliseconds(time: Duration) -> u32 {
    u32::try_from(time.as_millis()).unwrap_or(u32::MAX)
}

/// Allocates device blocks for `bytes` of `file` from `offset` on. Extends the file if needed.
pub fn allocate(file: &File, offset: u64, bytes: u64) -> io::Result<()> {
    if i64::try_from(offset.max(bytes)).is_err() {
        return Err(Errno::FBIG.into());
    }
    Ok(rustix::io::retry_on_intr(|| rustix::fs::fallocate(file, FallocateFlags::empty(), offset, bytes))?)
}

/// Alignment that O_DIRECT needs for memory and for offsets; `None` if the file system does not report it.
/// An alignment of 0 means that O_DIRECT is not supported for the file.
pub fn direct_alignment(file: &File) -> Option<(u32, u32)> {
    let status = rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN).ok()?;
    let told = status.stx_mask & StatxFlags::DIOALIGN.bits() != 0;
    told.then_some((status.stx_dio_mem_align, status.stx_dio_offset_align))
}

/// Creates an eventfd with counter 0. It is blocking, because io_uring never waits on a non-blocking one.
pub fn eventfd() -> io::Result<File> {
    Ok(rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?.into())
}

/// Sets or clears `O_NONBLOCK`. All copies of the descriptor share it, also those of other processes.
pub fn set_nonblocking(file: &impl AsFd, is_nonblocking: bool) -> io::Result<()> {
    Ok(rustix::io::ioctl_fionbio(file, is_nonblocking)?)
}

pub fn is_nonblocking(file: &impl AsFd) -> io::Result<bool> {
    Ok(rustix::fs::fcntl_getfl(file)?.contains(rustix::fs::OFlags::NONBLOCK))
}

/// Takes over a listening socket that the parent process opened. Programs started later do not inherit it.
///
/// Call it once for each descriptor, before the process opens files.
///
/// # Errors
/// The descriptor is closed, or is not a listening socket.
pub fn take_listener(descriptor: RawFd) -> io::Result<OwnedFd> {
    if descriptor < 0 {
        return Err(Errno::BADF.into());
    }
    if !sockopt::socket_acceptconn(borrow(&descriptor))? {
        return Err(io::Error::other("the socket does not listen"));
    }
    rustix::io::fcntl_setfd(borrow(&descriptor), FdFlags::CLOEXEC)?;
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
    Ok(sockopt::set_tcp_user_timeout(borrow(socket), milliseconds(timeout))?)
}

/// Limits the time between two retransmissions of unacknowledged data to `interval`.
///
/// # Errors
/// `ENOPROTOOPT` before Linux 6.15. There the kernel doubles the time after each retransmission.
pub fn set_retransmission_interval(socket: &impl AsRawFd, interval: Duration) -> io::Result<()> {
    let (value, length) = (milliseconds(interval), size_of::<u32>() as libc::socklen_t);
    // SAFETY: the option takes one u32, which is valid during the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            TCP_RTO_MAX_MS,
            (&raw const value).cast(),
            length,
        )
    };
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Sets the time without a received packet after which `socket` sends a keepalive.
pub fn set_keepalive_idle(socket: RawFd, idle: Duration) -> io::Result<()> {
    Ok(sockopt::set_tcp_keepidle(borrow(&socket), idle)?)
}

/// Whether the peer has closed `socket` or its sending half. Unread bytes may still be there.
pub fn is_hung_up(socket: RawFd) -> bool {
    let mut polls = [PollFd::from_borrowed_fd(borrow(&socket), PollFlags::RDHUP)];
    rustix::event::poll(&mut polls, Some(&Timespec::default())).is_ok()
        && polls[0].revents().intersects(PollFlags::RDHUP | PollFlags::HUP | PollFlags::ERR)
}

/// Whether `socket` has received bytes that were not read yet.
pub fn has_unread_bytes(socket: RawFd) -> bool {
    rustix::io::ioctl_fionread(borrow(&socket)).is_ok_and(|count| count > 0)
}

/// Reads at the present position of `file`.
pub fn read(file: &impl AsRawFd, buffer: &mut [u8]) -> io::Result<usize> {
    Ok(rustix::io::read(borrow(file), buffer)?)
}

/// The process that has connected a Unix socket. 0: unknown, for example in another pid namespace.
pub fn peer_pid(socket: &impl AsRawFd) -> u32 {
    // rustix keeps the pid in a type that cannot be 0.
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

/// Bytes that this process may lock (`RLIMIT_MEMLOCK`); `u64::MAX` means no limit.
pub fn memlock_limit() -> u64 {
    rustix::process::getrlimit(Resource::Memlock).current.unwrap_or(u64::MAX)
}

/// Nanoseconds since boot, including suspended time (CLOCK_BOOTTIME).
pub fn boottime_ns() -> u64 {
    let time = rustix::time::clock_gettime(ClockId::Boottime);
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
    rustix::thread::sched_getcpu() as u32
}

/// The NUMA nodes of the pages at these addresses, without those that are not in memory. Empty: the kernel does not say.
pub fn numa_nodes(addresses: &[usize]) -> Vec<usize> {
    let (mut nodes, no_targets) = (vec![-1; addresses.len()], std::ptr::null::<libc::c_int>());
    let (own_process, no_flags) = (0 as libc::c_long, 0 as libc::c_long);
    // SAFETY: both arrays have this length. Without targets, the call moves no page.
    unsafe {
        let (pages, status): (_, *mut libc::c_int) = (addresses.as_ptr(), nodes.as_mut_ptr());
        libc::syscall(libc::SYS_move_pages, own_process, addresses.len(), pages, no_targets, status, no_flags)
    };
    nodes.into_iter().filter_map(|node| node.try_into().ok()).collect()
}

/// SIGTERM, SIGINT and SIGHUP, which are blocked in all threads.
pub struct Signals(libc::sigset_t);

/// Removes variables from the environment.
///
/// # Panics
/// Panics if the process has another thread, which could read the environment meanwhile.
pub fn remove_variables(names: &[&str]) {
    assert!(std::fs::read_dir("/proc/self/task").map_or(1, Iterator::count) == 1);
    // SAFETY: no other thread exists.
    names.iter().for_each(|name| unsafe { std::env::remove_var(name) });
}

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
    fn a_socket_shows_unread_bytes_and_the_end_of_its_peer() {
        let (socket, mut other) = std::os::unix::net::UnixStream::pair().unwrap();
        let state = || (has_unread_bytes(socket.as_raw_fd()), is_hung_up(socket.as_raw_fd()));
        assert_eq!(state(), (false, false));
        io::Write::write_all(&mut other, b"x").unwrap();
        assert_eq!(state(), (true, false));
        other.shutdown(std::net::Shutdown::Write).unwrap();
        assert_eq!(state(), (true, true));
        assert_eq!(read(&socket, &mut [0; 8]).unwrap(), 1);
        assert_eq!(state(), (false, true));
    }

    #[test]
    fn only_a_listening_socket_is_taken() {
        let (socket, _other) = std::os::unix::net::UnixStream::pair().unwrap();
        assert_eq!(take_listener(socket.as_raw_fd()).unwrap_err().to_string(), "the socket does not listen");
        assert_eq!(take_listener(-1).unwrap_err().raw_os_error(), Some(libc::EBADF));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        assert!(take_listener(listener.into_raw_fd()).is_ok());
    }

    #[test]
    fn boot_time_goes_forward() {
        let before = boottime_ns();
        std::thread::sleep(Duration::from_millis(2));
        assert!(boottime_ns() >= before + 2_000_000);
    }
}
