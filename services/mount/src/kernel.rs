//! The dealings with the kernel that both kinds of mounts have.

use std::path::Path;
use std::{fs, io};

use fuser::{InitFlags, KernelConfig};
use rustix::mount::{UnmountFlags, unmount};

/// Longest request: the kernel's limit for its pages.
pub const REQUEST_MAX: u32 = 1 << 20;
/// The limit for reads ahead, asynchronous requests and closes counts for the whole mount. So those of one file that
/// waits must not reach it.
const BACKGROUND_MAX: u16 = u16::MAX;

/// Lets the kernel send long requests, and many at once.
pub fn widen(config: &mut KernelConfig) {
    // Older kernels lack it. It only makes requests faster.
    let _ = config.add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS);
    config.set_max_write(REQUEST_MAX).expect("16 MiB are possible");
    config.set_max_background(BACKGROUND_MAX).expect("only 0 is refused");
}

/// Removes the mount that a killed process has left. It answers nothing any more.
pub fn detach_dead(directory: &Path) -> io::Result<()> {
    let is_dead =
        |error: io::Error| matches!(error.raw_os_error(), Some(libc::ENOTCONN | libc::ECONNABORTED));
    // The kernel may still have the attributes, but never the content.
    let is_left = fs::metadata(directory).is_err_and(is_dead) || fs::read_dir(directory).is_err_and(is_dead);
    if is_left { detach(directory) } else { Ok(()) }
}

/// Unmounts a directory, even if its files are open.
pub fn detach(directory: &Path) -> io::Result<()> {
    Ok(unmount(directory, UnmountFlags::DETACH)?)
}

/// Turns the result of a system call into its error.
pub fn check(result: libc::c_int) -> io::Result<()> {
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}
