//! Free space of the file systems that a node writes to.
//!
//! Used by xsan-node before a start, and by xsan-control for its status.

use std::io;
use std::path::Path;

/// Returns the free space in the file system of `path`, in bytes.
///
/// # Errors
/// `path` does not exist or cannot be accessed.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn free_space_of_a_full_and_of_a_missing_file_system() {
        assert_eq!(free_bytes(Path::new("/proc")).expect("/proc exists"), 0);
        assert_eq!(
            free_bytes(Path::new("/no/such/path")).expect_err("the path does not exist").kind(),
            io::ErrorKind::NotFound
        );
    }
}
