//! `file get` and `file cat`: copy files and trees of a file system to this host.
//!
//! Invariants
//! - A regular file gets its name only when it is complete and synced.
//! - No link below the target is followed. A file or link replaces it, and a directory is refused.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io::{self, ErrorKind, IsTerminal, SeekFrom};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use futures::FutureExt;
use rustix::fs::{CWD, FileType, Mode, mknodat};
use rustix::io::Errno;
use tokio::fs::File;
use tokio::io::{AsyncSeekExt, AsyncWriteExt};
use xsan_client::{FileDownload, Piece};
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::files::{FileKind, escape};
use xsan_protocol::proto::{FileAttribute, FileInfo};
use xsan_transfer::exact::{is_acl, kept_attributes};
use xsan_transfer::partial::{follow_links, parent};

use super::batch::{Batch, Meter, add};
use super::keep::{Keep, Links, without_acl};
use super::local::{self, Caller, set_times, unusable};
use super::place::{Remote, last_name, refused};
use crate::cli::progress::Progress;
use crate::cli::signals;
use crate::cli::stdout::{self, is_standard_output};
use crate::failure::Failure;

const TEMPORARY_PREFIX: &str = ".xsan-get-";

struct Get {
    batch: Batch,
    copier: Copier,
    /// Each is before those in it. They get their modes and times when their content is complete.
    directories: Vec<(PathBuf, FileInfo, Vec<FileAttribute>)>,
    /// By the index in `file_systems`, and inode.
    links: Links<(usize, u64), PathBuf>,
    /// The file systems of the sources.
    file_systems: Vec<String>,
}

#[derive(Clone)]
struct Copier {
    meter: Meter,
    caller: Caller,
    keep: Keep,
}

/// One name to copy.
struct Item {
    source: Remote,
    info: FileInfo,
    path: PathBuf,
    /// The user has not named `path` itself, so a link there is not followed.
    is_below: bool,
}

pub async fn run(
    sources: Vec<Remote>,
    target: PathBuf,
    keep: Keep,
    as_json: bool,
) -> Result<String, Failure> {
    if is_standard_output(&target) {
        return cat(sources, as_json).await;
    }
    let is_into = target.is_dir();
    if !is_into && sources.len() > 1 {
        return Err(refused(Code::NotADirectory, local::name(&target), "several sources need a directory"));
    }
    let (meter, mut batch, mut items) = (Meter::default(), Batch::new(as_json), Vec::new());
    for source in sources {
        let info = match keep.is_recursive() {
            true => source.files.link_info(&source.path).await,
            false => source.files.info(&source.path).await,
        };
        let name = last_name(&source.path).filter(|_| is_into).map(OsStr::from_bytes);
        let (path, is_below) =
            (name.map_or_else(|| target.clone(), |name| target.join(name)), name.is_some());
        items.extend(batch.check(info).map(|info| Item { source, info, path, is_below }));
        if batch.is_stopped {
            break;
        }
    }
    let total = items.iter().map(|item| (!item.info.is_directory()).then_some(item.info.size_bytes)).sum();
    let copier = Copier { meter: meter.clone(), caller: Caller::of_process(), keep };
    let file_systems = items.iter().map(|item| item.source.file_system.clone()).collect();
    let mut get = Get { batch, copier, directories: Vec::new(), links: Links::default(), file_systems };
    let mut cancellations = signals::cancellations().map_err(Failure::System)?;
    let work = async {
        meter.during("get", total, get.copy_all(items)).await;
        Ok::<(), Failure>(())
    };
    let ended = cancellations.unless_cancelled(work).await;
    // That removes the temporary files.
    get.batch.abort().await;
    get.batch.check(ended);
    get.batch.finish_copy(&local::name(&target))
}

impl Get {
    async fn copy_all(&mut self, mut pending: Vec<Item>) {
        pending.reverse();
        while let Some(item) = pending.pop().filter(|_| !self.batch.is_stopped) {
            let children = self.copy(item).await;
            pending.extend(self.batch.check(children).into_iter().flatten());
        }
        self.batch.wait().await;
        for (first, path) in self.links.take() {
            let linked = first.ok_or_else(|| io::Error::other("its first name was not copied"));
            let linked = linked.and_then(|first| link(&first, &path)).map_err(|error| unusable(&path, error));
            self.batch.totals.file_count += u64::from(self.batch.check(linked).is_some());
        }
        while let Some((path, info, attributes)) = self.directories.pop() {
            let kept = self.copier.keep_attributes(&path, &info, attributes);
            if self.batch.check(kept.map_err(|error| unusable(&path, error))).is_some() {
                add(&mut self.batch.totals, &info);
            }
        }
    }

    /// Begins to copy one name. Returns the content of a directory.
    async fn copy(&mut self, item: Item) -> Result<Vec<Item>, Failure> {
        let Item { source, info, path, is_below } = &item;
        match info.kind() {
            FileKind::Directory if !self.copier.keep.is_recursive() => {
                return Err(source.because(Code::IsADirectory, "it is a directory; -r copies it"));
            }
            FileKind::Directory => {
                let entries = source.entries(info.inode).await?;
                let attributes = self.copier.attributes(source, info).await?;
                make_directory(path, *is_below).map_err(|error| unusable(path, error))?;
                // With a slash, a link that the user has named stands for its directory.
                self.directories.push((
                    if *is_below { path.clone() } else { path.join("") },
                    info.clone(),
                    attributes,
                ));
                let child = |(name, info): (Vec<u8>, FileInfo)| Item {
                    source: source.join(&name),
                    info,
                    path: path.join(OsStr::from_bytes(&name)),
                    is_below: true,
                };
                return Ok(entries.into_iter().map(child).collect());
            }
            FileKind::Regular | FileKind::Symlink => {}
            _ if self.copier.keep.archive => {}
            _ => return Err(source.because(Code::SpecialFile, Code::SpecialFile.what())),
        }
        let file_system = self.file_systems.iter().position(|name| *name == source.file_system).unwrap_or(0);
        let key = (self.copier.keep.archive && info.link_count > 1).then_some((file_system, info.inode));
        if key.is_none_or(|key| self.links.is_first(key, path)) {
            let copier = self.copier.clone();
            let copy = if info.kind() == FileKind::Regular {
                copier.fetch(item).boxed()
            } else {
                copier.make(item).boxed()
            };
            self.batch.start(self.links.copying(key, copy)).await;
        }
        Ok(Vec::new())
    }
}

fn make_directory(path: &Path, is_below: bool) -> io::Result<()> {
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            let existing = if is_below { fs::symlink_metadata(path) } else { fs::metadata(path) };
            if existing?.is_dir() { Ok(()) } else { Err(ErrorKind::NotADirectory.into()) }
        }
        result => result,
    }
}

/// Lets `make` make something under a temporary name beside `path`.
fn make_beside(path: &Path, make: impl FnMut(&Path) -> io::Result<()>) -> io::Result<tempfile::TempPath> {
    Ok(tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(parent(path), make)?.into_temp_path())
}

fn link(first: &Path, path: &Path) -> io::Result<()> {
    // A rename between two names of one file leaves both. So the temporary one is removed in any case.
    let temporary = make_beside(path, |temporary| fs::hard_link(first, temporary))?;
    fs::rename(&temporary, path)
}

impl Copier {
    /// Returns the extended attributes that concern a copy.
    async fn attributes(&self, source: &Remote, info: &FileInfo) -> Result<Vec<FileAttribute>, Failure> {
        if !info.has_attributes {
            return Ok(Vec::new());
        }
        let mut attributes = match self.keep.is_recursive() {
            true => source.files.attributes(&source.path).await?,
            false => source.files.target_attributes(&source.path).await?,
        };
        attributes.retain(|attribute| self.keep.covers(&attribute.name));
        Ok(attributes)
    }

    /// Copies a symbolic link, or a special file.
    async fn make(self, Item { source, info, path, .. }: Item) -> Result<FileInfo, Failure> {
        let attributes = self.attributes(&source, &info).await?;
        let make = |temporary: &Path| match info.kind() {
            FileKind::Symlink => symlink(OsStr::from_bytes(&info.target), temporary),
            _ => Ok(mknodat(
                CWD,
                temporary,
                FileType::from_raw_mode(info.mode),
                Mode::empty(),
                info.device.into(),
            )?),
        };
        let made = make_beside(&path, make).and_then(|temporary| {
            self.keep_attributes(&temporary, &info, attributes)?;
            Ok(temporary.persist(&path)?)
        });
        made.map(|()| info).map_err(|error| unusable(&path, error))
    }

    /// Gives the copy of a tree's file, directory or link the attributes of its original.
    fn keep_attributes(
        &self,
        path: &Path,
        info: &FileInfo,
        attributes: Vec<FileAttribute>,
    ) -> io::Result<()> {
        // As with `cp -a`, other users than root keep what they may.
        let may_fail = self.caller.uid != 0;
        let has_owner = self.keep.archive
            && match lchown(path, Some(info.uid), Some(info.gid)) {
                Err(error) if may_fail && error.kind() == ErrorKind::PermissionDenied => {
                    let _ = lchown(path, None, Some(info.gid));
                    false
                }
                result => result.map(|()| true)?,
            };
        let mode = if has_owner {
            info.permissions()
        } else {
            self.caller.kept_permissions(info.mode, info.uid, info.gid)
        };
        let mode = without_acl(mode, &attributes);
        let is_exact = self.keep.archive || !attributes.is_empty();
        let attributes = if is_exact { kept_attributes(info.mode, attributes) } else { attributes };
        let (acls, others): (Vec<_>, Vec<_>) =
            attributes.iter().partition(|attribute| is_acl(&attribute.name));
        let set = |attribute: &FileAttribute| match local::set_attribute(path, attribute) {
            Err(Errno::PERM) if may_fail => Ok(()),
            Err(Errno::NOTSUP) if !self.keep.archive => {
                note(format_args!(
                    "note: {} cannot have ACLs, so a mode was narrowed",
                    local::name(parent(path))
                ));
                Ok(())
            }
            result => result.map_err(|error| {
                let error = io::Error::from(error);
                io::Error::new(error.kind(), format!("its attribute {}: {error}", escape(&attribute.name)))
            }),
        };
        others.into_iter().try_for_each(set)?;
        set_times(path, info)?;
        if info.kind() != FileKind::Symlink {
            local::set_mode(path, mode)?;
        }
        acls.into_iter().try_for_each(set)
    }

    async fn fetch(self, Item { source, path, is_below, .. }: Item) -> Result<FileInfo, Failure> {
        let failed = |error| unusable(&path, error);
        let place = if is_below { path.clone() } else { follow_links(&path).map_err(failed)? };
        let old = if is_below { fs::symlink_metadata(&path) } else { fs::metadata(&path) }.ok();
        if old.as_ref().is_some_and(fs::Metadata::is_dir) {
            return Err(failed(ErrorKind::IsADirectory.into()));
        } else if path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(failed(ErrorKind::NotADirectory.into()));
        }
        let mut download = source.files.get_sparse(&source.path).await?;
        let info = download.info().clone();
        if !is_below && old.as_ref().is_some_and(|old| !old.is_file()) {
            // A device or a named pipe must not be replaced.
            let mut device = File::options().write(true).open(&path).await.map_err(failed)?;
            return self.write(&mut download, &mut device, &path).await.map(|()| info);
        }
        let temporary = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempfile_in(parent(&place));
        let (file, temporary) = temporary.map_err(failed)?.into_parts();
        let mut file = File::from_std(file);
        let attributes = self.attributes(&source, &info).await?;
        self.write_sparse(&mut download, &mut file, &path).await?;
        self.set_attributes(&temporary, &info, attributes, old.filter(fs::Metadata::is_file))
            .map_err(failed)?;
        file.sync_all().await.map_err(failed)?;
        temporary.persist(&place).map_err(|error| failed(error.error))?;
        Ok(info)
    }

    async fn write(&self, download: &mut FileDownload, file: &mut File, path: &Path) -> Result<(), Failure> {
        while let Some(chunk) = download.next().await? {
            file.write_all(&chunk).await.map_err(|error| unusable(path, error))?;
            self.meter.done_bytes.fetch_add(chunk.len() as u64, Ordering::Relaxed);
        }
        file.flush().await.map_err(|error| unusable(path, error))
    }

    async fn write_sparse(
        &self,
        download: &mut FileDownload,
        file: &mut File,
        path: &Path,
    ) -> Result<(), Failure> {
        while let Some(piece) = download.next_piece().await? {
            let written = match &piece {
                Piece::Data(data) => file.write_all(data).await,
                Piece::Hole(bytes) => file.seek(SeekFrom::Current(bytes.cast_signed())).await.map(drop),
            };
            written.map_err(|error| unusable(path, error))?;
            self.meter.done_bytes.fetch_add(piece.size_bytes(), Ordering::Relaxed);
        }
        file.flush().await.map_err(|error| unusable(path, error))?;
        file.set_len(download.info().size_bytes).await.map_err(|error| unusable(path, error))
    }

    /// `old` is the file that the copy replaces.
    fn set_attributes(
        &self,
        path: &Path,
        info: &FileInfo,
        attributes: Vec<FileAttribute>,
        old: Option<fs::Metadata>,
    ) -> io::Result<()> {
        let mode = if self.keep.is_recursive() {
            return self.keep_attributes(path, info, attributes);
        } else if let Some(old) = old {
            // Only root can give a file away.
            let _ = lchown(path, Some(old.uid()), Some(old.gid()));
            old.mode() & 0o777
        } else {
            without_acl(info.mode, &attributes) & 0o777 & !self.caller.umask
        };
        local::set_mode(path, mode)
    }
}

/// Writes files to standard output.
pub async fn cat(sources: Vec<Remote>, as_json: bool) -> Result<String, Failure> {
    stdout::check_open()?;
    let mut batch = Batch::new(as_json);
    for source in sources {
        if batch.check(print(&source).await) == Some(false) || batch.is_stopped {
            break;
        }
    }
    batch.finish().map(|_| String::new())
}

/// Returns false if the reader of the output has stopped early.
async fn print(source: &Remote) -> Result<bool, Failure> {
    let mut download = source.files.get_stream(&source.path, 0).await?;
    let (mut progress, mut done) = (Progress::new("get"), 0);
    while let Some(chunk) = download.next().await? {
        if !stdout::write_data(&chunk)? {
            return Ok(false);
        }
        done += chunk.len() as u64;
        if !io::stdout().is_terminal() {
            progress.at(done, Some(download.info().size_bytes));
        }
    }
    Ok(true)
}
