//! Gives freed memory back to the kernel, so that a process does not keep the size of its busiest moment.
//!
//! glibc returns only the end of a heap, and of a thread's own heap only what exceeds twice its largest block.

use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(10);
/// glibc's default is eight heaps for each core. Each keeps its free end.
const CORES_PER_HEAP: usize = 2;

/// Call it before the process starts its runtime.
pub fn keep_small() {
    #[cfg(target_env = "gnu")]
    {
        let heaps = std::thread::available_parallelism().map_or(1, usize::from).div_ceil(CORES_PER_HEAP);
        // SAFETY: the call takes no pointer.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, heaps.try_into().unwrap_or(libc::c_int::MAX)) };
        let trim = || {
            loop {
                std::thread::sleep(INTERVAL);
                // SAFETY: the call takes no pointer, and only gives free pages back.
                unsafe { libc::malloc_trim(0) };
            }
        };
        if let Err(error) = std::thread::Builder::new().name("memory".to_owned()).spawn(trim) {
            tracing::warn!(%error, "freed memory stays with this process, because it cannot start a thread");
        }
    }
}
