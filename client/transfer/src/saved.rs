//! The names of the things that backups save, and the description of a point. Errors and notices use them too.

/// Returns `home` for `home:`. The file of a pool may also end with a colon.
pub fn file_system(source: &str) -> Option<&str> {
    source.strip_suffix(':').filter(|name| !name.contains('/'))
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
}

impl SourceKind {
    pub(crate) fn of(source: &str) -> Self {
        match (file_system(source), bucket(source)) {
            (Some(_), _) => Self::FileSystem,
            (_, Some(_)) => Self::Bucket,
            _ => Self::Volume,
        }
    }

    pub const fn noun(self) -> &'static str {
        match self {
            Self::Volume => "volume",
            Self::FileSystem => "file system",
            Self::Bucket => "bucket",
        }
    }
}

/// Names a source in a sentence.
pub fn describe(source: &str) -> String {
    format!("{} {}", SourceKind::of(source).noun(), file_system(source).or(bucket(source)).unwrap_or(source))
}

/// One saved state of a volume, file system or bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PointInfo {
    /// That of a file system ends with a colon, and that of a bucket with a slash.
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
    /// Names a file outside the cluster that the guest's disk needs too.
    pub missing: Option<String>,
}
