//! The terms that directories and buckets share for the files of a repository.

/// The folder with the identity of a repository. That of a volume never begins with a dot.
pub const IDENTITY_FOLDER: &str = ".xsan";

/// A file is read into memory. One that is longer is cut, and so fails its check.
pub const FILE_BYTES_MAX: u64 = 1 << 30;

/// The name of a file, and its size if that is known.
pub type Listed = (String, Option<u64>);
