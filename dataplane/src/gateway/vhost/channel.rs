//! Backend channel: a second socket, on which the device reports changes of its configuration to the front end.
//!
//! `vhost` receives this socket, but can send no such message on it. So [`peek`] copies the descriptor first.
//!
//! Source: vhost-user protocol, `VHOST_USER_BACKEND_CONFIG_CHANGE_MSG`.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use vhost::vhost_user::message::{BackendReq, FrontendReq};

/// Version 1 of the protocol, and no reply.
pub const FLAGS: u32 = 1;
const HEADER_BYTES: usize = 12;
/// Length of a control message with exactly one descriptor, and a buffer for it.
const CONTROL_BYTES: usize = 20;
type Control = [u64; 3];

const _: () = assert!(size_of::<libc::cmsghdr>() + size_of::<libc::c_int>() == CONTROL_BYTES);
const _: () = assert!(size_of::<Control>() >= CONTROL_BYTES);

/// Waits for the next message, and leaves it in the socket. Returns its code.
/// With `control`, also returns a copy of its first descriptor.
fn receive(socket: &UnixStream, control: Option<&mut Control>) -> io::Result<(u32, Option<OwnedFd>)> {
    let mut header = [0u8; HEADER_BYTES];
    let mut vector = libc::iovec { iov_base: header.as_mut_ptr().cast(), iov_len: header.len() };
    // SAFETY: an all-zero msghdr is valid: it has no buffers.
    let mut message: libc::msghdr = unsafe { std::mem::zeroed() };
    message.msg_iov = &raw mut vector;
    message.msg_iovlen = 1;
    if let Some(control) = control {
        message.msg_control = control.as_mut_ptr().cast();
        message.msg_controllen = CONTROL_BYTES;
    }
    let flags = libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC;
    // SAFETY: all buffers of the message are valid during the call.
    if unsafe { libc::recvmsg(socket.as_raw_fd(), &raw mut message, flags) } < 0 {
        return Err(io::Error::last_os_error());
    }
    let code = u32::from_ne_bytes(header[..4].try_into().expect("4 bytes"));
    if message.msg_controllen < CONTROL_BYTES {
        return Ok((code, None));
    }
    let first = message.msg_control.cast::<libc::cmsghdr>();
    // SAFETY: the kernel has filled the buffer, which is aligned for a header.
    if unsafe { ((*first).cmsg_level, (*first).cmsg_type) } != (libc::SOL_SOCKET, libc::SCM_RIGHTS) {
        return Ok((code, None));
    }
    // SAFETY: the descriptor follows the header. The kernel has just created it for this process.
    let taken =
        unsafe { OwnedFd::from_raw_fd(libc::CMSG_DATA(first).cast::<libc::c_int>().read_unaligned()) };
    Ok((code, Some(taken)))
}

/// Waits for the next message. Returns whether it is this request.
pub fn next_is(socket: &UnixStream, request: FrontendReq) -> io::Result<bool> {
    Ok(receive(socket, None)?.0 == u32::from(request))
}

/// Waits for the next message. Returns the backend channel if the message brings it.
pub fn peek(socket: &UnixStream) -> io::Result<Option<UnixStream>> {
    if !next_is(socket, FrontendReq::SET_BACKEND_REQ_FD)? {
        return Ok(None);
    }
    let (_, channel) = receive(socket, Some(&mut [0; 3]))?;
    Ok(channel.map(UnixStream::from))
}

/// Makes the front end read the configuration again. Never waits.
pub fn send_config_change(channel: &UnixStream) -> io::Result<()> {
    let mut header = [0; HEADER_BYTES];
    header[..4].copy_from_slice(&u32::from(BackendReq::CONFIG_CHANGE_MSG).to_ne_bytes());
    header[4..8].copy_from_slice(&FLAGS.to_ne_bytes());
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the buffer is valid during the call.
    let sent = unsafe { libc::send(channel.as_raw_fd(), header.as_ptr().cast(), header.len(), flags) };
    if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
