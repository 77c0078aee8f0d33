//! Keeps the data and the keys of a process from other users: in its files, and in core dumps.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use rustix::process::{DumpableBehavior, Resource, Rlimit, getrlimit, set_dumpable_behavior, setrlimit};

/// The mode of files with data or secrets.
pub const PRIVATE_MODE: u32 = 0o600;
/// With the value 1, a process dumps its core as the host is configured.
const DUMPS_VARIABLE: &str = "XSAN_CORE_DUMPS";

/// Closes a regular file to all users but its owner. Devices and pipes keep their modes.
///
/// # Errors
/// The file belongs to another user, or its file system is read-only.
pub fn make_private(file: &File) -> io::Result<()> {
    let found = file.metadata()?;
    if found.is_file() && found.mode() & 0o077 != 0 {
        file.set_permissions(Permissions::from_mode(found.mode() & PRIVATE_MODE))?;
    }
    Ok(())
}

/// Keeps the memory of this process and of its children out of core dumps. Each program calls it first.
///
/// The process stays "dumpable" if it can. Otherwise its own user could not read `/proc/PID`, nor profile it.
///
/// # Panics
/// The kernel refuses every way.
pub fn forbid_core_dumps() {
    if std::env::var_os(DUMPS_VARIABLE).is_some_and(|value| value == "1") {
        return;
    }
    // If `core_pattern` is a pipe, the kernel ignores the limit 0. The limit 1 prevents dumps to pipes and to files.
    let maximum = getrlimit(Resource::Core).maximum;
    let limit = Rlimit { current: Some(maximum.unwrap_or(1).min(1)), maximum };
    // A dump that ignores the limit then has no memory.
    if setrlimit(Resource::Core, limit).is_err() || fs::write("/proc/self/coredump_filter", "0").is_err() {
        set_dumpable_behavior(DumpableBehavior::NotDumpable).expect("a process may always give up its dumps");
    }
}
