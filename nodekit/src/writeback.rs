//! Tells the kernel that the writeback of this host may wait for this process.
//!
//! Mounts and loop devices send their dirty pages through XSAN's processes. If memory is short, an allocation of such
//! a process must not wait for these pages, and its own writes must not be slowed down because of them.

use std::io;

/// From `linux/prctl.h`.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Marks the calling thread, or logs why it cannot. Later threads inherit the mark, so call it before they start.
pub fn serve() {
    // SAFETY: the call takes only numbers.
    if unsafe { libc::prctl(PR_SET_IO_FLUSHER, 1_usize, 0_usize, 0_usize, 0_usize) } != 0 {
        tracing::warn!(
            error = %io::Error::last_os_error(),
            "a lack of memory can stop XSAN's mounts and loop devices on this host: it needs CAP_SYS_RESOURCE and Linux 5.6"
        );
    }
}
