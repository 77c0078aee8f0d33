//! The incarnation number of the data process. It grows with every start of the process on this node.
//!
//! Used by `boot`. Peers distinguish restarts by it, and session numbers start from it.
//! Peers serve only the newest session of each sender, so the numbers must never go back.
//!
//! The wall clock alone is not enough, because it can be set back.
//! Peers would then refuse every session until the clock has passed its old value.
//! So the last number is kept in the data directory.
//!
//! Rejected: peers accept a lower session number from the incarnation that the cluster map names.
//! Every receiver would have to distinguish incarnations before it has that map.
//! The control plane only compares incarnations for equality.
//!
//! Invariants
//! - A number is on stable media before it is used.
//! - An incarnation begins only when the one before has ended. The control plane relies on that.

use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

use xsan_common::config;
use xsan_formats::ids::Incarnation;

/// File with the last number used, in decimal.
pub const FILE: &str = "incarnation";
/// More sessions than one incarnation can have. Each connection, dialled or accepted, takes one.
const SESSIONS_MAX: u64 = 1 << 40;

/// Locks `directory` until this process ends.
///
/// # Errors
/// Another data process runs there.
pub fn lock(directory: &Path) -> io::Result<()> {
    let file = File::open(directory)?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another data process of this node still runs"),
        TryLockError::Error(error) => error,
    })?;
    std::mem::forget(file);
    Ok(())
}

/// Allocates the number of a new incarnation.
///
/// # Errors
/// `directory` cannot be read or written, or its file does not hold a number.
pub fn next(directory: &Path, wall_clock_ns: u64) -> io::Result<Incarnation> {
    let file = directory.join(FILE);
    let last = match std::fs::read_to_string(&file) {
        Ok(text) => text.trim().parse().map_err(|_| {
            // Starting without the last number is unsafe: if the clock was set back, peers refuse this node.
            let problem = "does not hold a number of the data process; write the nanoseconds since 1970 into it (date +%s%N)";
            io::Error::new(io::ErrorKind::InvalidData, problem)
        })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    let number = wall_clock_ns.max(u64::saturating_add(last, SESSIONS_MAX));
    config::replace(&file, format!("{number}\n").as_bytes())?;
    Ok(Incarnation(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node whose clock had been set back restarted, and its peers refused it as an outdated session.
    #[test]
    fn a_later_incarnation_has_a_higher_number_even_if_the_clock_went_back() {
        let directory = tempfile::tempdir().unwrap();
        let next = |clock| next(directory.path(), clock).unwrap().0;
        let hour = 3_600_000_000_000;
        assert_eq!(next(100 * hour), 100 * hour);
        let after_step = next(50 * hour);
        assert!(after_step > 100 * hour, "{after_step}");
        let again = next(0);
        assert!(again >= after_step + SESSIONS_MAX);
        assert_eq!(next(200 * hour), 200 * hour);
    }

    #[test]
    fn a_file_without_a_number_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(FILE), "yesterday").unwrap();
        assert_eq!(next(directory.path(), 1).unwrap_err().kind(), io::ErrorKind::InvalidData);
    }

    #[test]
    fn a_second_process_in_the_directory_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        lock(directory.path()).unwrap();
        assert!(lock(directory.path()).unwrap_err().to_string().contains("another data process"));
    }
}
