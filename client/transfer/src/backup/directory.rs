//! Writes the files of a repository that is a directory. Every call blocks.
//!
//! Invariants
//! - New files have mode 600, and new folders 700.
//! - The files and folders that root writes belong to the user of the repository. So the schedules of a node that
//!   runs as that user can read them.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, fchown};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use xsan_common::host::{accounts, random};

use super::stored::IDENTITY_FOLDER;
use crate::partial::{create_private, parent};

/// Writes `FOLDER/FILE`. It has its name only once it is complete and on stable media.
pub fn put(repository: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let file = repository.join(name);
    let folder = parent(&file);
    make_folder(repository, folder)?;
    let aside = repository.join(format!("{name}.{:08x}.new", random::number() as u32));
    let mut new = create_private(&aside)?;
    let written = hand_over(&new, folder)
        .and_then(|()| new.write_all(content))
        .and_then(|()| new.sync_all())
        .and_then(|()| fs::rename(&aside, &file));
    if written.is_err() {
        // The first error says more.
        let _ = fs::remove_file(&aside);
    }
    written.and_then(|()| File::open(folder)?.sync_all())
}

fn make_folder(repository: &Path, folder: &Path) -> io::Result<()> {
    // The user who has begun the repository need not own its directory.
    let model = Some(repository.join(IDENTITY_FOLDER)).filter(|identity| identity.exists());
    match DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
        made => {
            made?;
            let new = rustix::fs::open(
                folder,
                OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
                Mode::empty(),
            )?;
            hand_over(&new.into(), model.as_deref().unwrap_or(repository))?;
        }
    }
    File::open(repository)?.sync_all()
}

/// Gives a new file of root the owner of `model`.
fn hand_over(new: &File, model: &Path) -> io::Result<()> {
    let model = fs::metadata(model)?;
    if accounts::own_uid() != 0 || new.metadata()?.uid() == model.uid() {
        return Ok(());
    }
    match fchown(new, Some(model.uid()), Some(model.gid())) {
        // The file system decides about owners itself, as NFS with `root_squash` does.
        Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::Unsupported) => Ok(()),
        changed => changed,
    }
}
