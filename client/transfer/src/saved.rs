//! The names of the things that backups save, and the description of a point. Errors and notices use them too.

/// No volume has such a name, because only the files of pools may have a colon.
pub const GUEST_MARK: &str = "guest:";

/// Returns `web-7` for `guest:web-7`. `guest:` alone is a file system.
pub fn guest(source: &str) -> Option<&str> {
    source.strip_prefix(GUEST_MARK).filter(|name| !name.is_empty() && !name.contains('/'))
}

/// Returns `home` for `home:`. The file of a pool may also end with a colon.
pub fn file_system(source: &str) -> Option<&str> {
    source.strip_suffix(':').filter(|name| !name.contains(['/', ':']))
}

/// Returns `photos` for `photos/`.
pub fn bucket(source: &str) -> Option<&str> {
    source.strip_suffix('/').filter(|name| !name.contains(['/', ':']))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceKind {
    Volume,
    FileSystem,
    Bucket,
    Guest,
}

impl SourceKind {
    /// The kind that the marks of a name in a repository say.
    pub fn of(source: &str) -> Self {
        match (file_system(source), bucket(source)) {
            (Some(_), _) => Self::FileSystem,
            (_, Some(_)) => Self::Bucket,
            _ if guest(source).is_some() => Self::Guest,
            _ => Self::Volume,
        }
    }

    pub const fn noun(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::FileSystem => "file system",
            Self::Bucket => "bucket",
            Self::Guest => "guest",
        }
    }
}

/// Names a source in a sentence.
pub fn describe(source: &str) -> String {
    format!(
        "{} {}",
        SourceKind::of(source).noun(),
        file_system(source).or(bucket(source)).or(guest(source)).unwrap_or(source)
    )
}

/// One saved state of a volume, file system, bucket or guest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PointInfo {
    /// That of a file system ends with a colon, and that of a bucket with a slash. That of a guest begins with `guest:`.
    pub volume: String,
    pub kind: SourceKind,
    /// All points of one backup have the same.
    pub id: String,
    /// The point that the changes build on. `None`: it has all data.
    pub base: Option<String>,
    pub created_unix_ms: u64,
    pub size_bytes: u64,
    /// Its space in the repository, without that of its base.
    pub stored_bytes: u64,
    pub is_encrypted: bool,
    /// The id of the volume's cluster. Release 0.3.0 did not record it.
    pub cluster: Option<String>,
    /// Tells apart volumes of the same name.
    pub volume_created_unix_ms: u64,
    /// The last point from before each time that the volume has lost data.
    pub before_losses: Vec<String>,
    /// The schedule that has made it. `None`: a command has, or a release before 0.5.0.
    pub schedule: Option<String>,
    /// The source that this overlay builds on. That has a point with the same id.
    pub backing: Option<String>,
    /// Names the things outside the cluster that the disk or the guest needs too.
    pub missing: Option<String>,
    /// Why the disks of this guest are as after a power failure.
    pub not_frozen: Option<String>,
}
