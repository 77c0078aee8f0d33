//! The files of a repository, in a directory or a bucket. A name is `FOLDER/FILE`. Every call blocks.
//!
//! Invariant: a file is complete and on stable media when `put` returns, and has its name only then.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::directory;
use super::packing::Passphrase;
use super::s3::{Bucket, S3Settings};
use super::stored::{FILE_BYTES_MAX, Listed};
use crate::error::TransferError;
use crate::error::backup::{BackupError, Damage, RepositoryError};
use crate::monitor::Monitor;
use crate::mounts::check_mounted;

/// Where a repository is.
#[derive(Clone)]
pub struct Place {
    /// An existing directory, or `s3://BUCKET/PREFIX`.
    pub repository: PathBuf,
    /// A directory ignores them.
    pub s3: S3Settings,
    /// Encrypts new points, and opens earlier ones.
    pub passphrase: Option<Passphrase>,
}

impl Place {
    pub fn directory(path: impl Into<PathBuf>) -> Self {
        Self { repository: path.into(), s3: S3Settings::default(), passphrase: None }
    }
}

/// Clones share the connections.
#[derive(Clone)]
pub struct Repository {
    files: Files,
    pub passphrase: Option<Passphrase>,
}

#[derive(Clone)]
pub enum Files {
    Directory(PathBuf),
    Bucket(Arc<Bucket>),
}

#[cfg(test)]
impl From<Files> for Repository {
    fn from(files: Files) -> Self {
        Self { files, passphrase: None }
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.files {
            Files::Directory(path) => write!(f, "repository {}", path.display()),
            Files::Bucket(bucket) => write!(f, "repository {}", bucket.name),
        }
    }
}

impl Repository {
    /// Like `open`, for new points. The points that have gone below a missing mount can still be read.
    pub fn open_to_write(monitor: &Monitor, place: &Place) -> Result<Self, TransferError> {
        if !place.repository.to_string_lossy().contains("://") {
            check_mounted(&place.repository).map_err(|error| TransferError::Repository {
                repository: format!("repository {}", place.repository.display()),
                source: RepositoryError::Mount(error),
            })?;
        }
        Self::open(monitor, place)
    }

    /// The directory must exist, so that a backup never fills the disk below a missing mount.
    pub fn open(monitor: &Monitor, place: &Place) -> Result<Self, TransferError> {
        let text = place.repository.to_string_lossy();
        let opened = match text.split_once("://") {
            Some((scheme, rest)) if scheme.eq_ignore_ascii_case("s3") => {
                Bucket::new(monitor, rest, &place.s3).map(|bucket| Files::Bucket(bucket.into()))
            }
            Some(_) => return Err(BackupError::PlaceInvalid.into()),
            None => fs::read_dir(&place.repository)
                .and_then(|_| place.repository.canonicalize())
                .map(Files::Directory),
        };
        opened.map(|files| Self { files, passphrase: place.passphrase.clone() }).map_err(|error| {
            TransferError::Repository {
                repository: format!("repository {text}"),
                source: RepositoryError::Open(error),
            }
        })
    }

    /// A text that differs between places. Several repositories may take turns at one place.
    pub fn address(&self) -> String {
        match &self.files {
            Files::Directory(_) => self.to_string(),
            Files::Bucket(bucket) => format!("{self} {}", bucket.server()),
        }
    }

    pub fn error(&self, source: RepositoryError) -> TransferError {
        TransferError::Repository { repository: self.to_string(), source }
    }

    pub fn damaged(&self, damage: Damage) -> TransferError {
        self.error(damage.into())
    }

    fn failed(&self, name: &str) -> impl Fn(io::Error) -> TransferError {
        move |source| self.error(RepositoryError::File { file: name.to_owned(), source })
    }

    /// Returns the files in one folder, or in all.
    pub fn list(&self, folder: Option<&str>) -> Result<Vec<Listed>, TransferError> {
        let listed = match &self.files {
            Files::Bucket(bucket) => {
                bucket.list(&folder.map_or_else(String::new, |folder| format!("{folder}/")))
            }
            Files::Directory(path) => list_directory(path, folder),
        };
        listed.map_err(|error| self.error(RepositoryError::List(error)))
    }

    /// Returns the content of a file, unless it is missing.
    pub fn get(&self, name: &str) -> Result<Option<Vec<u8>>, TransferError> {
        let content = match &self.files {
            Files::Bucket(bucket) => bucket.get(name),
            Files::Directory(path) => File::open(path.join(name)).and_then(|file| {
                let mut content = Vec::new();
                file.take(FILE_BYTES_MAX).read_to_end(&mut content).map(|_| content)
            }),
        };
        unless_missing(content).map_err(self.failed(name))
    }

    pub fn put(&self, name: &str, content: &[u8]) -> Result<(), TransferError> {
        let written = match &self.files {
            Files::Bucket(bucket) => bucket.put(name, content),
            Files::Directory(path) => directory::put(path, name, content),
        };
        written.map_err(self.failed(name))
    }

    /// A missing file is no error. Deletions reach stable media in their order.
    pub fn delete(&self, name: &str) -> Result<(), TransferError> {
        let deleted = match &self.files {
            Files::Bucket(bucket) => bucket.delete(name),
            Files::Directory(path) => {
                let file = path.join(name);
                fs::remove_file(&file).and_then(|()| File::open(file.parent().unwrap_or(path))?.sync_all())
            }
        };
        unless_missing(deleted).map(drop).map_err(self.failed(name))
    }

    /// Frees the space that deleted files of a folder still use in a bucket with versioning.
    pub fn delete_versions(
        &self,
        folder: &str,
        is_meant: impl Fn(&str) -> bool,
    ) -> Result<(), TransferError> {
        let Files::Bucket(bucket) = &self.files else { return Ok(()) };
        bucket
            .delete_versions(&format!("{folder}/"), is_meant)
            .map_err(|source| self.error(RepositoryError::VersionsKept { folder: folder.to_owned(), source }))
    }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn list_directory(path: &Path, folder: Option<&str>) -> io::Result<Vec<Listed>> {
    let names = |path: &Path| -> io::Result<Vec<String>> {
        fs::read_dir(path)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    };
    let mut files = Vec::new();
    // Only root may read the one folder that a new file system has.
    for name in
        names(path)?.iter().filter(|name| folder.map_or(*name != "lost+found", |folder| folder == *name))
    {
        if unless_missing(fs::metadata(path.join(name)))?.is_some_and(|found| found.is_dir()) {
            for file in names(&path.join(name))?.iter().map(|file| format!("{name}/{file}")) {
                let bytes = fs::metadata(path.join(&file)).ok().map(|found| found.len());
                files.push((file, bytes));
            }
        }
    }
    Ok(files)
}
