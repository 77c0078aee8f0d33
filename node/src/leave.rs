//! Erases the keys, the cluster's state and the devices of a node that has left its cluster in good order.
//!
//! Invariants
//! - Nothing is erased before xsan-control has marked the data directory. It does so only if all replicas have moved away.
//! - The mark stays. So each later start continues the erasure, and never runs the node.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use xsan_common::config::{LEFT_FILE, NodeConfig};
use xsan_common::logging::output;
use xsan_common::process::notify;
use xsan_protocol::error::Code;
use xsan_trust::Directory;

use crate::error::NodeError;
use crate::recover::step;

pub fn has_left(data_dir: &Path) -> bool {
    data_dir.join(LEFT_FILE).exists()
}

/// Handles the error that has ended the node's processes. Returns the error with which the node ends.
pub async fn on_end(
    [control, data]: &[impl AsRef<Path>; 2],
    config: &NodeConfig,
    error: NodeError,
) -> NodeError {
    if error.number() != Some(Code::NodeRemoved.number()) {
        return error;
    }
    let noted = step(control.as_ref(), config, "the erasure", ["--note-departure".into()]).await;
    if has_left(&config.cluster.data_dir) {
        return erase(data.as_ref(), config).await;
    }
    output::note(
        "note: the node keeps its devices and keys, because it has not seen all its replicas move away",
    );
    noted.err().unwrap_or(error)
}

/// Returns the error with which the node ends: 115 if everything is erased.
pub async fn erase(data: &Path, config: &NodeConfig) -> NodeError {
    let data_dir = &config.cluster.data_dir;
    // A large disk takes longer than systemd waits for a start.
    notify::when_ready(async {}, Duration::MAX).await;
    for path in [Directory::of(data_dir).path(), &data_dir.join("control")] {
        if let Err(source) = shred(path) {
            return NodeError::DataDir { data_dir: path.into(), source };
        }
    }
    output::note("note: the node has left its cluster; its keys are erased, and now it erases its devices");
    match step(data, config, "the erasure", ["--erase".into()]).await {
        Ok(()) => NodeError::Left { data_dir: data_dir.clone() },
        Err(error) => error,
    }
}

/// Overwrites and deletes a file, or all files of a directory. The directory stays, because it may be a mount point.
fn shred(path: &Path) -> io::Result<()> {
    match fs::metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(found) if found.is_dir() => fs::read_dir(path)?.try_for_each(|entry| {
            let entry = entry?;
            // The target of a link may belong to something else.
            if entry.file_type()?.is_symlink() { fs::remove_file(entry.path()) } else { shred(&entry.path()) }
        }),
        Ok(found) => {
            if found.is_file() {
                let mut file = File::options().write(true).open(path)?;
                io::copy(&mut io::repeat(0).take(found.len()), &mut file)?;
                file.sync_all()?;
            }
            fs::remove_file(path)
        }
    }
}
