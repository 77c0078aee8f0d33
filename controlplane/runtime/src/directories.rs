//! Measures the free space of the directories that this node writes to, for its status.
//!
//! Used by `observe::fan_out`; `observe::health` reports directories that are nearly full.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use xsan_common::host::space;
use xsan_protocol::proto;

#[derive(Clone, Debug)]
pub struct Directories {
    data: PathBuf,
    /// The directory of the log files, if the node writes any.
    log: Option<PathBuf>,
}

impl Directories {
    pub fn new(data_dir: PathBuf, log_file: Option<&Path>) -> Self {
        Self { data: data_dir, log: log_file.and_then(Path::parent).map(Path::to_owned) }
    }

    /// The data directory.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// Returns the free space of the data directory.
    /// The log directory is included if it is on another file system.
    /// A directory that cannot be read is omitted.
    pub fn space(&self) -> Vec<proto::DirectorySpace> {
        let device = |path: &Path| std::fs::metadata(path).map(|metadata| metadata.dev()).ok();
        let log = self.log.as_ref().filter(|log| device(log) != device(&self.data));
        let directories = [(Some(&self.data), false), (log, true)];
        let measure = |(path, logs_only): (Option<&PathBuf>, bool)| {
            let path = path?;
            let free_bytes = space::free_bytes(path)
                .inspect_err(|error| {
                    tracing::debug!("cannot read the free space of {}: {error}", path.display())
                })
                .ok()?;
            Some(proto::DirectorySpace { path: path.display().to_string(), free_bytes, logs_only })
        };
        directories.into_iter().filter_map(measure).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_directory_counts_when_it_is_on_another_file_system() {
        let data = tempfile::tempdir().expect("a directory");
        let paths = |log: &Path| -> Vec<(String, bool)> {
            let directories = Directories::new(data.path().into(), Some(log));
            directories.space().into_iter().map(|space| (space.path, space.logs_only)).collect()
        };
        let own = (data.path().display().to_string(), false);
        assert_eq!(paths(&data.path().join("node.log")), std::slice::from_ref(&own));
        assert_eq!(paths(Path::new("/proc/node.log")), [own.clone(), ("/proc".to_owned(), true)]);
        assert_eq!(paths(Path::new("/no/such/node.log")), [own]);
    }
}
