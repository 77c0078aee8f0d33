//! Moves the state of an emulated TPM from this host to a file of a pool (`xsan_protocol::tpm`).
//!
//! The link comes first, and leads nowhere until the file is whole. So the guest never starts with one of two states.
//! After an interruption, the next call goes on from there.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, OpenOptionsExt, symlink};
use std::path::Path;

use roxmltree::{Document, Node};
use rustix::fs::{CWD, RenameFlags, renameat_with};
use virt::connect::Connect;
use xsan_control_guests::messages::Source;
use xsan_control_guests::tpm::{directory, linked_file, view_of};
use xsan_protocol::proto::TpmFiles;
use xsan_protocol::tpm;

use crate::describe::child;
use crate::{Failure, existing, runs};

/// The backend of a TPM, if libvirt emulates it.
pub fn emulator<'a, 'input>(device: Node<'a, 'input>) -> Option<Node<'a, 'input>> {
    child(device, "backend")
        .filter(|one| device.has_tag_name("tpm") && one.attribute("type") == Some("emulator"))
}

/// libvirt's directory for the guest's TPM, if it has an emulated one. `Some(None)`: its description names another place.
fn directory_in(document: &Document<'_>) -> Option<Option<std::path::PathBuf>> {
    let root = document.root_element();
    let backend = child(root, "devices")?.children().find_map(emulator)?;
    let (uuid, is_version_2) = (child(root, "uuid")?.text()?, backend.attribute("version") != Some("1.2"));
    Some(child(backend, "source").is_none().then(|| directory(uuid, is_version_2)))
}

/// Where a guest has the state of its emulated TPM, if it has one.
pub fn source(document: &Document<'_>) -> Option<Source> {
    let file = directory_in(document)?.map(|directory| linked_file(&directory).unwrap_or(directory));
    Some(file.map_or(Source::Other, Source::File))
}

fn exchange(one: &Path, other: &Path) -> io::Result<()> {
    renameat_with(CWD, one, CWD, other, RenameFlags::EXCHANGE)?;
    File::open(one.parent().expect("it is below the root"))?.sync_all()
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let mut files = TpmFiles::default();
    for entry in fs::read_dir(from)? {
        let (entry, is_text) = (entry?, |name: std::ffi::OsString| name.into_string().ok());
        if let Some(name) = is_text(entry.file_name()).filter(|name| name != ".lock") {
            files.files.insert(name, fs::read(entry.path())?);
        }
    }
    let (offset, slot) = tpm::encode(0, &files).ok_or(ErrorKind::FileTooLarge)?;
    let new = to.with_added_extension("new");
    let file = File::options().write(true).create(true).truncate(false).mode(0o600).open(&new)?;
    let written = file.set_len(tpm::FILE_BYTES).and_then(|()| file.write_all_at(&slot, offset));
    let written = written.and_then(|()| file.sync_all());
    drop(file);
    written.and_then(|()| fs::rename(&new, to)).inspect_err(|_| drop(fs::remove_file(&new)))
}

/// Moves the state of a guest that is shut off to the new file `to`.
pub fn move_state(connection: &Connect, guest: &str, to: &Path) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    let refuse = |problem: &str| Err(Failure::Other(problem.to_owned()));
    let Some(Some(place)) = directory_in(&Document::parse(&runs::definition(&guest)?)?) else {
        return refuse("its TPM has a <source> of its own; remove that element");
    };
    let moving = place.with_added_extension("moving");
    let failed =
        |error: io::Error| Failure::Other(format!("{} to {}: {error}", place.display(), to.display()));
    let has_state = |directory: &Path| {
        let is_state =
            |entry: fs::DirEntry| entry.path().extension().is_some_and(|ending| ending == "permall");
        !directory.is_symlink()
            && fs::read_dir(directory).is_ok_and(|entries| entries.flatten().any(is_state))
    };
    if has_state(&place) && !guest.is_active()? {
        let _ = fs::remove_file(&moving);
        symlink(view_of(to), &moving).and_then(|()| exchange(&moving, &place)).map_err(failed)?;
    } else if guest.is_active()? {
        return refuse("the guest runs");
    } else if let Some(file) = linked_file(&place).filter(|_| !has_state(&moving)) {
        return refuse(&format!("the state of its TPM was in {}; restore that file", file.display()));
    } else if !has_state(&moving) {
        return refuse("its TPM has no state yet; start it once with virsh");
    }
    let copied =
        if guest.is_active()? { Err(io::Error::other("the guest has started")) } else { copy(&moving, to) };
    // A rename without an answer may have been carried out.
    if copied.is_err() && to.try_exists().is_ok_and(|exists| !exists) {
        exchange(&moving, &place).and_then(|()| fs::remove_file(&moving)).map_err(failed)?;
    }
    copied.and_then(|()| fs::remove_dir_all(&moving)).map_err(failed)
}
