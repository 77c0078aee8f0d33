//! Tells the kernel that the writeback of this host may wait for this process.
//!
//! Mounts and loop devices send their dirty pages through XSAN's processes. If memory is short, an allocation of such
//! a process must not wait for these pages, and its own writes must not be slowed down because of them.

/// Marks the calling thread, or logs why it cannot. Later threads inherit the mark, so call it before they start.
pub fn serve() {
    if let Err(error) = rustix::process::configure_io_flusher_behavior(true) {
        tracing::warn!(
            %error,
            "a lack of memory can stop XSAN's mounts and loop devices on this host: it needs CAP_SYS_RESOURCE and Linux 5.6"
        );
    }
}
