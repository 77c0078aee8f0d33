//! `file put`: copies local files, trees and pipes into a file system.

use std::fs::{self, Metadata};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures::FutureExt;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::sync::OnceCell;
use xsan_client::{ControlClient, Exact, FileChange, ObjectError, PutFileOptions};
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{FileInfo, FileTime, NewFile};
use xsan_transfer::exact::{ACCESS_ACL, is_upgraded, kept_attributes};

use super::batch::{Batch, Meter, add};
use super::keep::{Keep, Links, without_acl};
use super::local::{self, Caller, Content, unusable};
use super::place::{Remote, last_name, refused};
use crate::failure::Failure;

/// Smaller files are read to their end first, because those of `/proc` and `/sys` report wrong sizes.
const SEEKABLE_BYTES_MIN: u64 = 1 << 20;

struct Put<'a> {
    control: &'a ControlClient,
    /// Asked only when a file needs it.
    is_upgraded: OnceCell<bool>,
    keep: Keep,
    /// By device and inode.
    links: Links<(u64, u64), Remote>,
    batch: Batch,
    meter: Meter,
    caller: Caller,
    /// Each is before those in it. They get their modes and times when their content is complete.
    directories: Vec<(Remote, Exact)>,
}

fn is_standard_input(source: &Path) -> bool {
    source == Path::new("-")
}

pub async fn run(
    control: &ControlClient,
    sources: Vec<PathBuf>,
    target: Remote,
    keep: Keep,
    as_json: bool,
) -> Result<String, Failure> {
    keep.check(control).await?;
    let (caller, meter) = (Caller::of_process(), Meter::default());
    let is_into = target.takes_sources(sources.len()).await?;
    let mut put = Put {
        control,
        is_upgraded: OnceCell::new(),
        keep,
        links: Links::default(),
        batch: Batch::new(as_json),
        meter: meter.clone(),
        caller,
        directories: Vec::new(),
    };
    let size = |source: &PathBuf| fs::metadata(source).ok().filter(Metadata::is_file).map(|file| file.len());
    let total = sources.iter().map(size).sum();
    let work = async {
        for source in &sources {
            let name =
                last_name(source.as_os_str().as_bytes()).filter(|_| is_into && !is_standard_input(source));
            let place = name.map_or_else(|| target.clone(), |name| target.join(name));
            if put.batch.is_stopped {
                break;
            } else if keep.is_recursive() && !is_standard_input(source) {
                put.tree(source.clone(), place, name.is_some()).await;
            } else {
                let started = put.single(source, place).await;
                put.batch.check(started);
            }
        }
        put.finish().await;
    };
    // The progress would erase the line that the user types.
    match sources.iter().any(|source| is_standard_input(source)) && io::stdin().is_terminal() {
        true => work.await,
        false => meter.during("put", total, work).await,
    }
    put.batch.finish_copy(&target.to_string())
}

impl Put<'_> {
    fn options(&self, new: NewFile, inherits: bool) -> PutFileOptions {
        PutFileOptions { new, inherits, progress: Some(Arc::clone(&self.meter.done_bytes)) }
    }

    async fn is_upgraded(&self) -> Result<bool, Failure> {
        Ok(*self.is_upgraded.get_or_try_init(|| is_upgraded(self.control)).await?)
    }

    /// Files of `/proc` and `/sys` also take no space.
    async fn keeps_holes(&self, metadata: &Metadata) -> Result<bool, Failure> {
        Ok(Content::is_sparse(metadata) && metadata.len() >= SEEKABLE_BYTES_MIN && self.is_upgraded().await?)
    }

    /// Copies the content of anything but a directory.
    async fn single(&mut self, source: &Path, place: Remote) -> Result<(), Failure> {
        let (mut permissions, mut keeps_holes) = (0o666, false);
        if !is_standard_input(source) {
            let metadata = fs::metadata(source).map_err(|error| unusable(source, error))?;
            if metadata.is_dir() {
                return Err(refused(
                    Code::IsADirectory,
                    local::name(source),
                    "it is a directory; -r copies it",
                ));
            } else if metadata.is_file() {
                let acl = fs::canonicalize(source)
                    .and_then(|file| local::attributes(&file, |name| name == ACCESS_ACL));
                // A file that is open may have lost its name.
                permissions = without_acl(metadata.mode(), &acl.unwrap_or_default()) & 0o777;
                keeps_holes = self.keeps_holes(&metadata).await?;
            }
        }
        let options = self.options(self.caller.new_file(permissions), true);
        match keeps_holes {
            true => self.batch.start(send_exact(source.to_owned(), place, options, None)).await,
            false => self.batch.start(send(source.to_owned(), place, options)).await,
        }
        Ok(())
    }

    /// `is_below`: the user has not named `place` itself, so a link there is not followed.
    async fn tree(&mut self, source: PathBuf, place: Remote, is_below: bool) {
        let mut pending = vec![(source, place, is_below)];
        while let Some((source, place, is_below)) = pending.pop().filter(|_| !self.batch.is_stopped) {
            let children = self.entry(&source, &place, is_below).await;
            for child in self.batch.check(children).into_iter().flatten() {
                let name = child.file_name();
                pending.push((source.join(&name), place.join(name.as_bytes()), true));
            }
        }
    }

    /// Begins to copy one name of a tree. Returns the content of a directory.
    async fn entry(
        &mut self,
        source: &Path,
        place: &Remote,
        is_below: bool,
    ) -> Result<Vec<fs::DirEntry>, Failure> {
        let failed = |error| unusable(source, error);
        let metadata = fs::symlink_metadata(source).map_err(failed)?;
        let (new, exact) = self.attributes(source, &metadata).await?;
        if metadata.is_dir() {
            let children = fs::read_dir(source).and_then(Iterator::collect).map_err(failed)?;
            if is_below && place.files.link_info(&place.path).await.is_ok_and(|old| !old.is_directory()) {
                return Err(place.because(Code::NotADirectory, "a directory cannot replace it"));
            } else if !is_below {
                // As with `cp`, the directory above the target must exist.
                require_parent(place).await?;
            }
            place
                .files
                .make_directory(&place.path, self.caller.new_file(new.permissions | 0o700), true)
                .await?;
            self.directories.push((place.join(b""), exact));
            return Ok(children);
        }
        let key = (self.keep.archive && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()));
        if key.is_some_and(|key| !self.links.is_first(key, place)) {
            return Ok(Vec::new());
        }
        let exact = Some(exact).filter(|exact| self.keep.archive || !exact.attributes.is_empty());
        let (source, place, options) = (source.to_owned(), place.clone(), self.options(new, false));
        let copy = if !metadata.is_file() {
            if !metadata.is_symlink() && !self.keep.archive {
                return Err(refused(Code::SpecialFile, local::name(&source), Code::SpecialFile.what()));
            }
            make(source, metadata, place, new, exact).boxed()
        } else if exact.is_some() || self.keeps_holes(&metadata).await? {
            send_exact(source, place, options, exact).boxed()
        } else {
            send(source, place, options).boxed()
        };
        self.batch.start(self.links.copying(key, copy)).await;
        Ok(Vec::new())
    }

    /// Returns the attributes with which a copy is made, and those that it gets afterwards.
    async fn attributes(&self, source: &Path, metadata: &Metadata) -> Result<(NewFile, Exact), Failure> {
        let found = local::attributes(source, |name| self.keep.covers(name))
            .map_err(|error| unusable(source, error))?;
        let (mode, uid, gid, archive) = (metadata.mode(), metadata.uid(), metadata.gid(), self.keep.archive);
        let permissions = if archive { mode & 0o7777 } else { self.caller.kept_permissions(mode, uid, gid) };
        let accessed = Some(FileTime { seconds: metadata.atime(), nanos: metadata.atime_nsec() as u32 });
        let modified = Some(FileTime { seconds: metadata.mtime(), nanos: metadata.mtime_nsec() as u32 });
        let narrowed = without_acl(permissions, &found);
        // Until it has its owner, a copy must not run as that of the command.
        let first = if archive { narrowed & 0o777 } else { narrowed };
        let new = NewFile { umask: 0, accessed, modified, ..self.caller.new_file(first) };
        let change = FileChange {
            permissions: (!metadata.is_symlink()).then_some(narrowed),
            uid: archive.then_some(uid),
            gid: archive.then_some(gid),
            accessed,
            modified,
        };
        let attributes = match archive || !found.is_empty() {
            true if self.is_upgraded().await? => kept_attributes(mode, found),
            true => {
                note(format_args!(
                    "note: {} loses its ACL, because the cluster's upgrade is not finished",
                    local::name(source)
                ));
                Vec::new()
            }
            false => Vec::new(),
        };
        Ok((new, Exact { change, attributes }))
    }

    async fn finish(&mut self) {
        self.batch.wait().await;
        for (first, place) in self.links.take() {
            let link = async move {
                let first = first
                    .ok_or_else(|| place.because(Code::FileUnusable, "its first name was not copied"))?;
                Ok(place.files.make_hard_link(&first.path, &place.path).await?)
            };
            self.batch.start(link).await;
        }
        self.batch.wait().await;
        while let Some((place, exact)) = self.directories.pop().filter(|_| !self.batch.is_stopped) {
            if let Some(info) = self.batch.check(place.files.set_exact(&place.path, &exact).await) {
                add(&mut self.batch.totals, &info);
            }
        }
    }
}

/// Copies a symbolic link, or a special file.
async fn make(
    source: PathBuf,
    metadata: Metadata,
    place: Remote,
    new: NewFile,
    exact: Option<Exact>,
) -> Result<FileInfo, Failure> {
    let Remote { files, path, .. } = place;
    let made = if metadata.is_symlink() {
        let target = fs::read_link(&source).map_err(|error| unusable(&source, error))?;
        files.make_symlink(&path, target.as_os_str().as_bytes(), new, true).await?
    } else {
        files.make_special(&path, metadata.mode(), metadata.rdev() as u32, new).await?
    };
    let Some(exact) = exact else { return Ok(made) };
    Ok(files.set_exact(&path, &exact).await?)
}

/// Copies a regular file with its holes.
async fn send_exact(
    source: PathBuf,
    place: Remote,
    options: PutFileOptions,
    exact: Option<Exact>,
) -> Result<FileInfo, Failure> {
    let failed = |error| unusable(&source, error);
    let file = File::open(&source).await.map_err(failed)?;
    let metadata = file.metadata().await.map_err(failed)?;
    let content = Content::new(file.into_std().await, &metadata);
    match place.files.put_exact(&place.path, content, &options, exact.as_ref()).await {
        Err(ObjectError::Io { source: error, uncertain: false, .. }) => Err(failed(error)),
        result => Ok(result?),
    }
}

async fn require_parent(place: &Remote) -> Result<(), Failure> {
    let end = place.path.iter().rposition(|byte| *byte != b'/').unwrap_or(0);
    let parent = &place.path[..place.path[..end].iter().rposition(|byte| *byte == b'/').unwrap_or(0)];
    Ok(place.files.info(parent).await.map(drop)?)
}

async fn send(source: PathBuf, place: Remote, options: PutFileOptions) -> Result<FileInfo, Failure> {
    let failed = |error| unusable(&source, error);
    let opened = match is_standard_input(&source) {
        true => io::stdin().as_fd().try_clone_to_owned().map(|fd| File::from_std(fd.into())),
        false => File::open(&source).await,
    };
    let mut reader = opened.map_err(failed)?;
    let (metadata, Remote { files, path, .. }) = (reader.metadata().await.map_err(failed)?, place);
    let stored = if metadata.is_file() && metadata.len() < SEEKABLE_BYTES_MIN {
        let mut data = Vec::new();
        (&mut reader).take(SEEKABLE_BYTES_MIN).read_to_end(&mut data).await.map_err(failed)?;
        match (data.len() as u64) < SEEKABLE_BYTES_MIN {
            true => files.put(path, data, &options).await,
            false => files.put_stream(path, data.as_slice().chain(reader), &options).await,
        }
    } else if metadata.is_file() || metadata.file_type().is_block_device() {
        files.put_file(path, reader, &options).await
    } else {
        files.put_stream(path, reader, &options).await
    };
    match stored {
        Err(ObjectError::Io { source: error, uncertain: false, .. }) => Err(failed(error)),
        result => Ok(result?),
    }
}
