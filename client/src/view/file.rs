//! Views of files, quotas and checks of a file system.
//!
//! Names may have any bytes. The views have their text from `xsan_protocol::files::escape`.

use serde::Serialize;
use xsan_protocol::files::{FileKind, describe, escape};
use xsan_protocol::proto::{DirectoryQuota, FileInfo, FileSystemCheck, FileTime};

/// A file, directory or link.
#[derive(Clone, Debug, Serialize)]
pub struct FileView {
    /// With its file system, for example `home:/src/main.rs`.
    pub path: String,
    /// The last name of the path.
    pub name: String,
    pub kind: &'static str,
    /// Four octal digits.
    pub mode: String,
    pub uid: u32,
    pub gid: u32,
    pub inode: String,
    pub link_count: u32,
    pub size_bytes: u64,
    pub used_bytes: u64,
    pub accessed_unix_ms: Option<i64>,
    pub modified_unix_ms: Option<i64>,
    pub changed_unix_ms: Option<i64>,
    /// Of a symbolic link.
    pub target: Option<String>,
}

impl FileView {
    /// Creates the view.
    pub fn of(file_system: &str, path: &[u8], info: &FileInfo) -> Self {
        let unix_ms = |time: Option<FileTime>| {
            time.map(|time| time.seconds.saturating_mul(1000).saturating_add((time.nanos / 1_000_000).into()))
        };
        Self {
            path: describe(file_system, path),
            name: escape(path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).unwrap_or(b"/")),
            kind: info.kind().name(),
            mode: format!("{:04o}", info.permissions()),
            uid: info.uid,
            gid: info.gid,
            inode: super::id(info.inode),
            link_count: info.link_count,
            size_bytes: info.size_bytes,
            used_bytes: info.used_bytes,
            accessed_unix_ms: unix_ms(info.accessed),
            modified_unix_ms: unix_ms(info.modified),
            changed_unix_ms: unix_ms(info.changed),
            target: (info.kind() == FileKind::Symlink).then(|| escape(&info.target)),
        }
    }
}

/// The files that a command has copied, removed or counted.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct TotalsView {
    /// With links and special files.
    pub file_count: u64,
    pub directory_count: u64,
    /// Of the regular files.
    pub size_bytes: u64,
}

/// The quota of a directory.
#[derive(Clone, Debug, Serialize)]
pub struct QuotaView {
    pub directory: String,
    pub used_bytes: u64,
    pub bytes_max: Option<u64>,
    pub file_count: u64,
    pub files_max: Option<u64>,
    /// The quota is new, and both figures still lack some of the content.
    pub is_counting: bool,
}

impl QuotaView {
    /// Creates the view.
    pub fn of(file_system: &str, quota: &DirectoryQuota) -> Self {
        Self {
            directory: describe(file_system, &quota.path),
            used_bytes: quota.used_bytes,
            bytes_max: Some(quota.bytes_max).filter(|max| *max != 0),
            file_count: quota.file_count,
            files_max: Some(quota.files_max).filter(|max| *max != 0),
            is_counting: quota.is_counting,
        }
    }
}

/// The result of a check.
#[derive(Clone, Debug, Serialize)]
pub struct CheckView<'a> {
    pub file_system: &'a str,
    pub inode_count: u64,
    pub name_count: u64,
    pub extent_bytes: u64,
    pub pending_bytes: u64,
    pub problem_count: u64,
    /// The first ones.
    pub problems: &'a [String],
}

impl<'a> CheckView<'a> {
    /// Creates the view.
    pub fn of(file_system: &'a str, check: &'a FileSystemCheck) -> Self {
        Self {
            file_system,
            inode_count: check.inode_count,
            name_count: check.name_count,
            extent_bytes: check.extent_bytes,
            pending_bytes: check.pending_bytes,
            problem_count: check.problem_count,
            problems: &check.problems,
        }
    }
}
