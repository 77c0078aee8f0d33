//! The users and groups of this host, from its own files. A directory service may hang, so none is asked.

use std::fs;
use std::os::fd::{AsFd, AsRawFd};

/// Most groups of a process on Linux.
const GROUPS_MAX: usize = 65_536;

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

/// The supplementary groups that the peer of a Unix socket had when it connected. Empty after an error.
pub fn groups_of_peer(socket: &impl AsFd) -> Vec<u32> {
    let mut groups = vec![0u32; GROUPS_MAX];
    let mut bytes = size_of_val(&groups[..]) as libc::socklen_t;
    let (socket, place) = (socket.as_fd().as_raw_fd(), groups.as_mut_ptr().cast());
    // SAFETY: `place` is valid for writes of `bytes` bytes during the call.
    let result =
        unsafe { libc::getsockopt(socket, libc::SOL_SOCKET, libc::SO_PEERGROUPS, place, &raw mut bytes) };
    groups.truncate(if result == 0 { bytes as usize / size_of::<u32>() } else { 0 });
    groups
}
