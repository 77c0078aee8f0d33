//! Places such as `home:/src`. A path stays as the user has typed it, and only the cluster resolves it.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::OsStrExt;

use clap::builder::{OsStringValueParser, TypedValueParser, ValueParser, ValueParserFactory};
use xsan_client::view::file::FileView;
use xsan_client::{ClientError, FileSystem, ObjectClient, Refusal};
use xsan_protocol::error::Code;
use xsan_protocol::files::describe;
use xsan_protocol::limits::NAME_BYTES_MAX;
use xsan_protocol::proto::{DirectoryEntry, FileInfo};

use crate::failure::Failure;

/// `FS:PATH`.
#[derive(Clone, Debug)]
pub struct Place {
    file_system: String,
    path: Vec<u8>,
}

/// Reports a text that names no place.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("is not FS:PATH, for example home:/src")]
pub struct PlaceError;

impl ValueParserFactory for Place {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        ValueParser::new(OsStringValueParser::new().try_map(Self::parse))
    }
}

impl Place {
    fn parse(text: OsString) -> Result<Self, PlaceError> {
        let bytes = text.as_bytes();
        let colon = bytes.iter().position(|byte| *byte == b':').ok_or(PlaceError)?;
        let name = str::from_utf8(&bytes[..colon]).map_err(|_| PlaceError)?;
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) || name.contains('/') {
            return Err(PlaceError);
        }
        Ok(Self { file_system: name.to_owned(), path: bytes[colon + 1..].to_vec() })
    }

    pub fn at(self, client: &ObjectClient) -> Remote {
        Remote {
            files: client.file_system(&self.file_system),
            file_system: self.file_system,
            path: self.path,
        }
    }
}

/// A place with the handle of its file system.
#[derive(Clone, Debug)]
pub struct Remote {
    pub files: FileSystem,
    pub file_system: String,
    pub path: Vec<u8>,
}

impl fmt::Display for Remote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(&self.file_system, &self.path))
    }
}

/// Whether a name stands for one entry of its directory.
pub fn is_plain(name: &[u8]) -> bool {
    !matches!(name, b"" | b"." | b"..") && !name.contains(&b'/')
}

/// The last name of a path. `None`: the path is a root, or ends with `.` or `..`.
pub fn last_name(path: &[u8]) -> Option<&[u8]> {
    path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).filter(|name| is_plain(name))
}

/// A refusal by the command itself, in the form of the cluster's.
pub fn refused(code: Code, object: String, reason: &str) -> Failure {
    let message = format!("{object}: {reason}");
    ClientError::Refused(Refusal { number: code.number(), object, message, uncertain: false }).into()
}

impl Remote {
    pub fn join(&self, name: &[u8]) -> Self {
        let slash: &[u8] = if self.path.ends_with(b"/") { b"" } else { b"/" };
        Self { path: [&self.path, slash, name].concat(), ..self.clone() }
    }

    pub fn because(&self, code: Code, reason: &str) -> Failure {
        refused(code, self.to_string(), reason)
    }

    pub fn view(&self, info: &FileInfo) -> FileView {
        FileView::of(&self.file_system, &self.path, info)
    }

    /// Whether the sources of a copy or move go into this place. Several of them need a directory.
    pub async fn takes_sources(&self, count: usize) -> Result<bool, Failure> {
        match self.files.info(&self.path).await {
            Ok(info) if info.is_directory() => Ok(true),
            Ok(_) if count > 1 => Err(self.because(Code::NotADirectory, "several sources need a directory")),
            Ok(_) => Ok(false),
            Err(error) if count == 1 && [Code::PathNotFound, Code::LinkLoop].contains(&error.code()) => {
                Ok(false)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Returns all entries of the directory with this inode. No name leads out of it.
    pub async fn entries(&self, inode: u64) -> Result<Vec<(Vec<u8>, FileInfo)>, Failure> {
        let (mut listing, mut entries) = (self.files.list(&self.path).of_inode(inode), Vec::new());
        while let Some(page) = listing.next().await? {
            for DirectoryEntry { name, info } in page {
                if !is_plain(&name) {
                    return Err(self.because(Code::Internal, "its listing has an invalid name"));
                }
                entries.push((name, info.unwrap_or_default()));
            }
        }
        Ok(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_ends_its_file_system_at_the_first_colon() {
        assert_eq!(Place::parse("home:/a:b".into()).expect("it is valid").path, b"/a:b");
        for text in ["home", ":/a", "./home:/a"] {
            assert!(Place::parse(text.into()).is_err(), "{text}");
        }
    }

    #[test]
    fn dots_and_roots_have_no_name() {
        assert_eq!(last_name(b"a/b//"), Some(&b"b"[..]));
        for path in ["", "/", "a/.", "a/../"] {
            assert_eq!(last_name(path.as_bytes()), None, "{path}");
        }
    }
}
