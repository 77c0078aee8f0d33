//! `file get` and `file cat`: copy files and trees of a file system to this host.
//!
//! Invariants
//! - A regular file gets its name only when it is complete and synced.
//! - No link below the target is followed. A file or link replaces it, and a directory is refused.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, Permissions};
use std::io::{self, ErrorKind, IsTerminal};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use tokio::fs::File;
use tokio::io::AsyncWriteExt;
use xsan_client::FileDownload;
use xsan_protocol::error::Code;
use xsan_protocol::files::FileKind;
use xsan_protocol::proto::FileInfo;

use super::batch::{Batch, Meter, add};
use super::local::{self, Caller, set_times, unusable};
use super::place::{Remote, last_name, refused};
use crate::cli::open::Progress;
use crate::cli::partial::{Signals, follow_links, is_standard_output, parent};
use crate::cli::stdout;
use crate::failure::Failure;

const TEMPORARY_PREFIX: &str = ".xsan-get-";

struct Get {
    batch: Batch,
    copier: Copier,
    /// Each is before those in it. They get their modes and times when their content is complete.
    directories: Vec<(PathBuf, FileInfo)>,
}

#[derive(Clone)]
struct Copier {
    meter: Meter,
    caller: Caller,
    /// Whether the copies keep the modes and times of their originals.
    recursive: bool,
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
    recursive: bool,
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
        let info = match recursive {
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
    let copier = Copier { meter: meter.clone(), caller: Caller::of_process(), recursive };
    let mut get = Get { batch, copier, directories: Vec::new() };
    let mut signals = Signals::new().map_err(Failure::System)?;
    let work = async {
        meter.during("get", total, get.copy_all(items)).await;
        Ok(())
    };
    let ended = signals.unless_interrupted(work).await;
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
        while let Some((path, info)) = self.directories.pop() {
            let kept = set_times(&path.join("."), &info)
                .and_then(|()| fs::set_permissions(&path, Permissions::from_mode(info.permissions())));
            if self.batch.check(kept.map_err(|error| unusable(&path, error))).is_some() {
                add(&mut self.batch.totals, &info);
            }
        }
    }

    /// Begins to copy one name. Returns the content of a directory.
    async fn copy(&mut self, item: Item) -> Result<Vec<Item>, Failure> {
        let Item { source, info, path, is_below } = &item;
        match info.kind() {
            FileKind::Directory if !self.copier.recursive => {
                return Err(source.because(Code::IsADirectory, "it is a directory; -r copies it"));
            }
            FileKind::Directory => {
                let entries = source.entries(info.inode).await?;
                make_directory(path, *is_below).map_err(|error| unusable(path, error))?;
                self.directories.push((path.clone(), info.clone()));
                let child = |(name, info): (Vec<u8>, FileInfo)| Item {
                    source: source.join(&name),
                    info,
                    path: path.join(OsStr::from_bytes(&name)),
                    is_below: true,
                };
                return Ok(entries.into_iter().map(child).collect());
            }
            FileKind::Symlink => {
                make_symlink(path, info).map_err(|error| unusable(path, error))?;
                add(&mut self.batch.totals, info);
            }
            FileKind::Regular => self.batch.start(self.copier.clone().fetch(item)).await,
            _ => return Err(source.because(Code::SpecialFile, Code::SpecialFile.what())),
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

fn make_symlink(path: &Path, info: &FileInfo) -> io::Result<()> {
    let make = |link: &Path| symlink(OsStr::from_bytes(&info.target), link);
    let link = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).make_in(parent(path), make)?;
    set_times(link.path(), info)?;
    Ok(link.persist(path)?)
}

impl Copier {
    async fn fetch(self, Item { source, path, is_below, .. }: Item) -> Result<FileInfo, Failure> {
        let failed = |error| unusable(&path, error);
        let place = if is_below { path.clone() } else { follow_links(&path).map_err(failed)? };
        let old = if is_below { fs::symlink_metadata(&path) } else { fs::metadata(&path) }.ok();
        if old.as_ref().is_some_and(fs::Metadata::is_dir) {
            return Err(failed(ErrorKind::IsADirectory.into()));
        } else if path.as_os_str().as_bytes().ends_with(b"/") {
            return Err(failed(ErrorKind::NotADirectory.into()));
        }
        let mut download = source.files.get_stream(&source.path, 0).await?;
        let info = download.info().clone();
        if !is_below && old.as_ref().is_some_and(|old| !old.is_file()) {
            // A device or a named pipe must not be replaced.
            let mut device = File::options().write(true).open(&path).await.map_err(failed)?;
            return self.write(&mut download, &mut device, &path).await.map(|()| info);
        }
        let temporary = tempfile::Builder::new().prefix(TEMPORARY_PREFIX).tempfile_in(parent(&place));
        let (file, temporary) = temporary.map_err(failed)?.into_parts();
        let mut file = File::from_std(file);
        self.write(&mut download, &mut file, &path).await?;
        self.set_attributes(&temporary, &info, old.filter(fs::Metadata::is_file)).map_err(failed)?;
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

    /// `old` is the file that the copy replaces.
    fn set_attributes(&self, path: &Path, info: &FileInfo, old: Option<fs::Metadata>) -> io::Result<()> {
        let mode = if self.recursive {
            set_times(path, info)?;
            self.caller.kept_permissions(info.mode, info.uid, info.gid)
        } else if let Some(old) = old {
            // Only root can give a file away.
            let _ = chown(path, Some(old.uid()), Some(old.gid()));
            old.mode() & 0o777
        } else {
            info.mode & 0o777 & !self.caller.umask
        };
        fs::set_permissions(path, Permissions::from_mode(mode))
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
