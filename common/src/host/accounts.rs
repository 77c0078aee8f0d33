//! The users and groups of this host, from its own files. A directory service may hang, so none is asked.

use std::fs;
use std::os::fd::{AsFd, AsRawFd};

/// Most groups of a process on Linux.
const GROUPS_MAX: usize = 65_536;
const OPERATORS_GROUP: &str = "xsan";

/// The entries of `/etc/passwd` or `/etc/group`: each name with its number.
fn entries(file: &str) -> Vec<(String, u32)> {
    let entry = |line: &str| {
        let mut fields = line.split(':');
        Some((fields.next()?.to_owned(), fields.nth(1)?.parse().ok()?))
    };
    fs::read_to_string(file).unwrap_or_default().lines().filter_map(entry).collect()
}

/// The number of a group, or `None` on a host without it.
pub fn group(name: &str) -> Option<u32> {
    entries("/etc/group").into_iter().find(|(group, _)| group == name).map(|(_, gid)| gid)
}

/// The name of a user, or else its number.
pub fn user_name(uid: u32) -> String {
    let entry = entries("/etc/passwd").into_iter().find(|(_, number)| *number == uid);
    entry.map_or_else(|| format!("uid {uid}"), |(name, _)| name)
}

/// The user of this process.
pub fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

/// Whether the peer of a Unix socket is root, the user of this process, or a member of the group `xsan`.
pub fn is_operator(socket: &impl AsFd) -> bool {
    // rustix fails for a peer in another namespace of processes, whose pid is 0 here.
    let mut peer = libc::ucred { pid: 0, uid: u32::MAX, gid: u32::MAX };
    let (mut bytes, raw) = (size_of_val(&peer) as libc::socklen_t, socket.as_fd().as_raw_fd());
    // SAFETY: `peer` is valid for writes of `bytes` bytes during the call. A failure leaves it as it is.
    unsafe {
        libc::getsockopt(raw, libc::SOL_SOCKET, libc::SO_PEERCRED, (&raw mut peer).cast(), &raw mut bytes)
    };
    let is_member = |group| peer.gid == group || groups_of_peer(socket).contains(&group);
    [0, own_uid()].contains(&peer.uid) || group(OPERATORS_GROUP).is_some_and(is_member)
}

/// The supplementary groups that the peer of a Unix socket had when it connected. Empty after an error.
fn groups_of_peer(socket: &impl AsFd) -> Vec<u32> {
    let mut groups = vec![0u32; GROUPS_MAX];
    let mut bytes = size_of_val(&groups[..]) as libc::socklen_t;
    let (socket, place) = (socket.as_fd().as_raw_fd(), groups.as_mut_ptr().cast());
    // SAFETY: `place` is valid for writes of `bytes` bytes during the call.
    let result =
        unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERGROUPS, place, &raw mut bytes) };
    groups.truncate(if result == 0 { bytes as usize / size_of::<u32>() } else { 0 });
    groups
}
