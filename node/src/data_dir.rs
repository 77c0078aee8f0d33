//! The data directory of a node: created if missing, checked, and locked for one xsan-node at a time.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use xsan_common::config::size::Amount;
use xsan_common::config::{Identities, NodeConfig};
use xsan_common::host::space;
use xsan_common::process::privacy::make_private;

use super::error::NodeError;

const LOCK_FILE: &str = "node.lock";
const PRIVATE: [&str; 2] = ["control", "data"];
/// Minimum free space for Raft's log, its snapshots and the applied state of a new node.
const STATE_BYTES_MIN: u64 = 64 << 20;

/// A locked data directory. The kernel releases the lock when the process ends.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The topmost directory that was created here. It is removed again if the start of a new node fails.
    created: Option<PathBuf>,
    lock_created: bool,
    _lock: File,
}

impl DataDir {
    /// Creates and locks the directory of `config`. Checks that it is writable and has enough space.
    pub fn take(config: &NodeConfig) -> Result<Self, NodeError> {
        let path = config.cluster.data_dir.clone();
        let fails = |source| NodeError::DataDir { data_dir: path.clone(), source };
        let created = first_missing(&path);
        fs::create_dir_all(&path).map_err(fails)?;
        let lock_path = path.join(LOCK_FILE);
        let lock_created = !lock_path.exists();
        let lock = lock(&lock_path, &path).inspect_err(|_| remove_created(&path, created.as_deref()))?;
        let locked = Self { path: path.clone(), created, lock_created, _lock: lock };
        match locked.write_pid().map_err(fails).and_then(|()| locked.has_space(config)) {
            Ok(()) => Ok(locked),
            Err(error) => {
                locked.restore();
                Err(error)
            }
        }
    }

    /// Writes our process id to the lock file. This proves that the directory is writable.
    fn write_pid(&self) -> io::Result<()> {
        let mut lock = &self._lock;
        lock.set_len(0)?;
        writeln!(lock, "{}", std::process::id())?;
        lock.sync_all()
    }

    /// Returns the bytes that the node still has to create. A node that has served needs little or nothing.
    fn space_needed(&self, config: &NodeConfig) -> u64 {
        let mut needed = if config.established { 0 } else { STATE_BYTES_MIN };
        if config.storage.devices.is_empty() {
            // A missing file that had a store is not created again.
            let identities = Identities::load(&self.path).ok().flatten().unwrap_or_default();
            let is_new = |file: &&PathBuf| !file.exists() && identities.at(file).is_none();
            let missing = config.store_files().iter().filter(is_new).count() as u64;
            needed += missing * config.dataplane.file_size;
        }
        needed
    }

    /// Checks that the file system has enough free space.
    fn has_space(&self, config: &NodeConfig) -> Result<(), NodeError> {
        let needed = self.space_needed(config);
        let free = space::free_bytes(&self.path)
            .map_err(|source| NodeError::DataDir { data_dir: self.path.clone(), source })?;
        if free < needed {
            return Err(NodeError::DataDirFull {
                data_dir: self.path.clone(),
                free: Amount(free),
                needed: Amount(needed),
            });
        }
        Ok(())
    }

    /// Lets only this user into the directories with the stores and with the cluster's state, which has secrets.
    ///
    /// The data directory itself stays open, because guests reach their sockets through it.
    pub fn protect(&self) {
        for path in PRIVATE.map(|name| self.path.join(name)) {
            let closed = fs::create_dir_all(&path)
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(0o700)));
            if let Err(error) = closed {
                tracing::warn!(path = %path.display(), %error, "other users of this host may be able to read the directory");
            }
        }
    }

    /// Closes a configuration file with a key command to other users, because that command may have a token.
    pub fn protect_file_of(&self, config: &NodeConfig) {
        let Some(path) = config.config_file.as_ref().filter(|_| config.storage.key_command.is_some()) else {
            return;
        };
        let Ok(file) = File::open(path) else { return };
        let closed = file.metadata().and_then(|found| match fs::metadata(&self.path)?.uid() {
            own if own == found.uid() => make_private(&file),
            // The node's user reads the file through its group.
            _ if found.mode() & 0o007 == 0 => Ok(()),
            _ => Err(io::Error::other("it belongs to another user")),
        });
        if let Err(error) = closed {
            tracing::warn!(path = %path.display(), %error, "other users of this host can read storage.key_command");
        }
    }

    /// Restores the state from before `take`.
    pub fn restore(self) {
        if self.lock_created {
            // If the removal fails, an empty lock file remains, which does no harm.
            let _ = fs::remove_file(self.path.join(LOCK_FILE));
        }
        remove_created(&self.path, self.created.as_deref());
    }
}

/// Opens and locks the lock file at `path`.
fn lock(path: &Path, data_dir: &Path) -> Result<File, NodeError> {
    let fails = |source| NodeError::DataDir { data_dir: data_dir.into(), source };
    loop {
        let opened = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path);
        let mut lock = opened.map_err(fails)?;
        match lock.try_lock() {
            Ok(()) if is_at(&lock, path).map_err(fails)? => return Ok(lock),
            // The previous owner has removed this file since it was opened. Try again with the new file.
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                let mut text = String::new();
                let pid = lock.read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok());
                return Err(NodeError::DataDirLocked { data_dir: data_dir.into(), pid });
            }
            Err(TryLockError::Error(source)) => return Err(fails(source)),
        }
    }
}

/// Whether `path` still names the open `file`.
fn is_at(file: &File, path: &Path) -> io::Result<bool> {
    let own = file.metadata()?;
    match fs::metadata(path) {
        Ok(named) => Ok((named.dev(), named.ino()) == (own.dev(), own.ino())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

fn first_missing(path: &Path) -> Option<PathBuf> {
    path.ancestors().take_while(|ancestor| !ancestor.exists()).last().map(Path::to_owned)
}

/// Removes the empty directories from `path` up to `created`.
fn remove_created(path: &Path, created: Option<&Path>) {
    let Some(created) = created else { return };
    for directory in path.ancestors().take_while(|ancestor| ancestor.starts_with(created)) {
        if fs::remove_dir(directory).is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use xsan_protocol::error::Code;

    fn config(path: &Path) -> NodeConfig {
        let mut config = NodeConfig::default();
        config.cluster.data_dir = path.into();
        config.dataplane.file_size = 256 << 20;
        config
    }

    #[test]
    fn created_directories_are_removed_again() {
        let root = tempfile::tempdir().expect("a directory");
        let path = root.path().join("a/b/c");
        let taken = DataDir::take(&config(&path)).expect("the parent directory is writable");
        assert!(path.join(LOCK_FILE).exists());
        taken.restore();
        assert!(!root.path().join("a").exists());
        assert!(root.path().exists());
    }

    /// Every user of the host could read the volumes in a file-backed store, and the keys of S3 in Raft's log.
    #[test]
    fn stores_and_state_are_closed_to_other_users() {
        let root = tempfile::tempdir().expect("a directory");
        fs::create_dir(root.path().join("data")).expect("the test directory is writable");
        DataDir::take(&config(root.path())).expect("no other node uses the directory").protect();
        for name in PRIVATE {
            assert_eq!(fs::metadata(root.path().join(name)).expect("it exists").mode() & 0o777, 0o700);
        }
    }

    #[test]
    fn only_one_node_can_lock_a_directory() {
        let root = tempfile::tempdir().expect("a directory");
        let first = DataDir::take(&config(root.path())).expect("no other node uses the directory");
        let error = DataDir::take(&config(root.path())).expect_err("another node uses the directory");
        assert_eq!(error.code(), Code::DataDirUnusable);
        assert!(error.to_string().contains(&format!("(process {})", std::process::id())), "{error}");
        drop(first);
        DataDir::take(&config(root.path())).expect("the first lock was released");
    }

    /// Two nodes ran in one directory. Each had locked a lock file, but one of the files was already removed.
    #[test]
    fn a_removed_lock_file_is_detected() {
        let root = tempfile::tempdir().expect("a directory");
        let path = root.path().join(LOCK_FILE);
        let file = File::create(&path).expect("the test directory is writable");
        assert!(is_at(&file, &path).expect("readable"));
        fs::remove_file(&path).expect("the lock file exists");
        assert!(!is_at(&file, &path).expect("readable"));
        let _other = File::create(&path).expect("the test directory is writable");
        assert!(!is_at(&file, &path).expect("readable"));
    }

    #[test]
    fn a_directory_without_enough_space_is_refused_and_not_created() {
        let root = tempfile::tempdir().expect("a directory");
        let path = root.path().join("full");
        let mut config = config(&path);
        config.dataplane.file_size = 64 << 40;
        config.dataplane.stores = 64;
        let error = DataDir::take(&config).expect_err("no test host has 4 PiB");
        assert_eq!(error.code(), Code::DataDirUnusable);
        assert!(error.to_string().contains("but the node needs 4.00 PiB"), "{error}");
        assert!(!path.exists());
    }

    /// Other programs had filled the file system. The node did not restart, although it needed no more space.
    #[test]
    fn a_node_that_has_served_needs_no_more_space() {
        let root = tempfile::tempdir().expect("a directory");
        let mut config = config(root.path());
        config.established = true;
        config.dataplane.stores = 0;
        let taken = DataDir::take(&config).expect("no other node uses the directory");
        assert!(taken.space_needed(&config) == 0 && taken.space_needed(&self::config(root.path())) > 0);
    }

    #[test]
    fn a_path_through_a_file_is_refused() {
        let root = tempfile::tempdir().expect("a directory");
        let file = root.path().join("file");
        fs::write(&file, "").expect("the test directory is writable");
        let error = DataDir::take(&config(&file.join("data"))).expect_err("a file is no directory");
        assert_eq!(error.code(), Code::DataDirUnusable);
    }
}
