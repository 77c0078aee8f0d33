//! The calls of this process on its own mount. They give the kernel what no notification can.
//!
//! No notification of FUSE carries a size, and `read`, `write` and `sendfile` use the old one even after an invalidation.
//! They then return zeroes in place of data, or behind the end. So this process calls `stat` on its own mount.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Access, AtFlags, StatxFlags, accessat, statx};

use crate::kernel::check;

/// The kind of file handle that FUSE uses.
const FILEID_INO64_GEN: libc::c_int = 0x81;
/// A reply of attributes is ignored if a write or a notification overtakes it.
const TRIES: usize = 3;

/// A `file_handle` of Linux.
#[repr(C)]
struct Handle {
    bytes: u32,
    kind: libc::c_int,
    /// The upper and the lower half of the inode's number, and its generation.
    words: [u32; 3],
}

fn size_bytes(file: &OwnedFd, flags: AtFlags) -> io::Result<u64> {
    Ok(statx(file, c"", flags | AtFlags::EMPTY_PATH, StatxFlags::SIZE)?.stx_size)
}

fn open(directory: &Path, inode: u64, generation: u32) -> io::Result<OwnedFd> {
    // A killed process ends only with its last request, and its requests end only with its last descriptor of FUSE.
    // SAFETY: only this thread loses its descriptors, and it uses none of them.
    check(unsafe { libc::syscall(libc::SYS_close_range, 3, u32::MAX, libc::CLOSE_RANGE_UNSHARE) }
        as libc::c_int)?;
    let root = File::open(directory)?;
    let words = [(inode >> 32) as u32, inode as u32, generation];
    let handle = Handle { bytes: size_of_val(&words) as u32, kind: FILEID_INO64_GEN, words };
    // SAFETY: the descriptor is open, and the handle has the length that it names.
    let opened = unsafe {
        libc::syscall(libc::SYS_open_by_handle_at, root.as_raw_fd(), &raw const handle, libc::O_PATH)
    };
    check(opened as libc::c_int)?;
    // SAFETY: the call has just returned this descriptor.
    Ok(unsafe { OwnedFd::from_raw_fd(opened as libc::c_int) })
}

/// Does some work with an inode, on a thread of its own. Fails if the mount has left its `directory`.
fn with_inode(
    directory: &Path,
    inode: u64,
    generation: u32,
    work: impl FnOnce(OwnedFd) -> io::Result<()> + Send,
) -> io::Result<()> {
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().spawn_scoped(scope, || work(open(directory, inode, generation)?))?;
        match thread.join().expect("a panic ends the process") {
            // The inode was removed meanwhile.
            Err(error) if error.raw_os_error() == Some(libc::ESTALE) => Ok(()),
            result => result,
        }
    })
}

/// Returns once the kernel has asked for the attributes of an inode.
pub fn refresh_size(directory: &Path, inode: u64, generation: u32) -> io::Result<()> {
    with_inode(directory, inode, generation, |file| {
        for _ in 0..TRIES {
            if size_bytes(&file, AtFlags::STATX_FORCE_SYNC)? == size_bytes(&file, AtFlags::STATX_DONT_SYNC)? {
                break;
            }
        }
        Ok(())
    })
}

/// Returns once the kernel has looked a name up in the directory `inode`.
pub fn look_up(directory: &Path, inode: u64, generation: u32, name: &[u8]) -> io::Result<()> {
    with_inode(directory, inode, generation, |parent| {
        Ok(accessat(parent, name, Access::EXISTS, AtFlags::SYMLINK_NOFOLLOW)?)
    })
}
