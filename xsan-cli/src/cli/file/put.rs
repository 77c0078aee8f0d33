//! `file put`: copies local files, trees and pipes into a file system.

use std::fs::{self, Metadata};
use std::io::{self, IsTerminal};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::fs::File;
use tokio::io::AsyncReadExt;
use xsan_client::{FileChange, ObjectError, PutFileOptions};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{FileInfo, FileTime, NewFile};

use super::batch::{Batch, Meter, add};
use super::local::{self, Caller, unusable};
use super::place::{Remote, last_name, refused};
use crate::failure::Failure;

/// Smaller files are read to their end first, because those of `/proc` and `/sys` report wrong sizes.
const SEEKABLE_BYTES_MIN: u64 = 1 << 20;

struct Put {
    batch: Batch,
    meter: Meter,
    caller: Caller,
    /// Each is before those in it. They get their modes and times when their content is complete.
    directories: Vec<(Remote, NewFile)>,
}

fn is_standard_input(source: &Path) -> bool {
    source == Path::new("-")
}

pub async fn run(
    sources: Vec<PathBuf>,
    target: Remote,
    recursive: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let (caller, meter) = (Caller::of_process(), Meter::default());
    let is_into = target.takes_sources(sources.len()).await?;
    let mut put = Put { batch: Batch::new(as_json), meter: meter.clone(), caller, directories: Vec::new() };
    let size = |source: &PathBuf| fs::metadata(source).ok().filter(Metadata::is_file).map(|file| file.len());
    let total = sources.iter().map(size).sum();
    let work = async {
        for source in &sources {
            let name =
                last_name(source.as_os_str().as_bytes()).filter(|_| is_into && !is_standard_input(source));
            let place = name.map_or_else(|| target.clone(), |name| target.join(name));
            if put.batch.is_stopped {
                break;
            } else if recursive && !is_standard_input(source) {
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

impl Put {
    fn options(&self, new: NewFile, inherits: bool) -> PutFileOptions {
        PutFileOptions { new, inherits, progress: Some(Arc::clone(&self.meter.done_bytes)) }
    }

    /// Copies the content of anything but a directory.
    async fn single(&mut self, source: &Path, place: Remote) -> Result<(), Failure> {
        let mut permissions = 0o666;
        if !is_standard_input(source) {
            let metadata = fs::metadata(source).map_err(|error| unusable(source, error))?;
            if metadata.is_dir() {
                return Err(refused(
                    Code::IsADirectory,
                    local::name(source),
                    "it is a directory; -r copies it",
                ));
            } else if metadata.is_file() {
                permissions = metadata.mode() & 0o777;
            }
        }
        let options = self.options(self.caller.new_file(permissions), true);
        self.batch.start(send(source.to_owned(), place, options)).await;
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
        let new = NewFile {
            umask: 0,
            accessed: Some(FileTime { seconds: metadata.atime(), nanos: metadata.atime_nsec() as u32 }),
            modified: Some(FileTime { seconds: metadata.mtime(), nanos: metadata.mtime_nsec() as u32 }),
            ..self.caller.new_file(self.caller.kept_permissions(
                metadata.mode(),
                metadata.uid(),
                metadata.gid(),
            ))
        };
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
            self.directories.push((place.clone(), new));
            return Ok(children);
        } else if metadata.is_symlink() {
            let (target, place) = (fs::read_link(source).map_err(failed)?, place.clone());
            let link = async move {
                Ok(place.files.make_symlink(&place.path, target.as_os_str().as_bytes(), new, true).await?)
            };
            self.batch.start(link).await;
        } else if metadata.is_file() {
            self.batch.start(send(source.to_owned(), place.clone(), self.options(new, false))).await;
        } else {
            return Err(refused(Code::SpecialFile, local::name(source), Code::SpecialFile.what()));
        }
        Ok(Vec::new())
    }

    async fn finish(&mut self) {
        self.batch.wait().await;
        while let Some((place, new)) = self.directories.pop().filter(|_| !self.batch.is_stopped) {
            let NewFile { permissions, accessed, modified, .. } = new;
            let change =
                FileChange { permissions: Some(permissions), accessed, modified, ..FileChange::default() };
            if let Some(info) = self.batch.check(place.files.change(&place.path, change).await) {
                add(&mut self.batch.totals, &info);
            }
        }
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
