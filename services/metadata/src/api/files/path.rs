//! Resolves a path name by name, as the kernel does. The root of the file system is the root of all paths and links.

use bytes::Bytes;
use xsan_meta_core::files::{KIND, ROOT, SYMLINK};
use xsan_meta_core::proto::{FindName, GetInode, Inode, Refusal};
use xsan_meta_gateway::{FileSystem, Gateway};
use xsan_protocol::error::Code;
use xsan_protocol::files::{PATH_BYTES_MAX, describe};
use xsan_protocol::proto::FilePath;

use super::{Result, Visitor};

/// Most symbolic links in one path, as in Linux.
const LINKS_MAX: u32 = 40;

/// The path of a request.
#[derive(Clone)]
pub struct Path {
    pub files: FileSystem,
    pub visitor: Visitor,
    pub bytes: Bytes,
    /// Whether a symbolic link at its end stands for the link's target.
    pub follows: bool,
}

/// The end of a path.
pub struct Found {
    /// The directories from below the root to that of `name`.
    trail: Vec<(Bytes, u64)>,
    /// `None`: the path is the root, or ends with `.` or `..`.
    pub name: Option<Bytes>,
    /// `None`: the name does not exist.
    pub inode: Option<Inode>,
    /// The path ends with a slash.
    pub wants_directory: bool,
}

impl Found {
    pub fn directory(&self) -> u64 {
        self.trail.last().map_or(ROOT, |(_, inode)| *inode)
    }

    /// Returns the path of a directory on the way, or else that of the root.
    pub fn path_of(&self, directory: u64) -> Vec<u8> {
        let last = self.name.clone().zip(self.inode.as_ref().map(|inode| inode.id));
        let mut path = Vec::new();
        for (name, inode) in self.trail.iter().chain(&last) {
            path.push(b'/');
            path.extend_from_slice(name);
            if *inode == directory {
                return path;
            }
        }
        b"/".to_vec()
    }
}

/// The names of a path, the last one first.
fn names(path: &Bytes) -> impl Iterator<Item = Bytes> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(|name| path.slice_ref(name))
}

impl Path {
    pub async fn new(gateway: &Gateway, visitor: Visitor, path: Option<FilePath>) -> Result<Self> {
        let FilePath { file_system, path, follows, identity } = path.unwrap_or_default();
        visitor.uses("file system", &file_system)?;
        let is_meant = |files: &FileSystem| [0, files.record.identity()].contains(&identity);
        let mut files = gateway.file_system(&file_system).await?;
        if !is_meant(&files) {
            // The client may know a newer catalog than this node.
            gateway.catalog().await?;
            files = gateway.file_system(&file_system).await?;
        }
        let path = Self { files, visitor, bytes: Bytes::new(), follows }.beside(path)?;
        if is_meant(&path.files) { Ok(path) } else { Err(path.replaced()) }
    }

    fn replaced(&self) -> Refusal {
        self.because(
            Code::FileSystemNotFound,
            "its file system or snapshot was deleted or rolled back meanwhile",
        )
    }

    /// Returns another path of the same file system.
    pub fn beside(&self, bytes: impl Into<Bytes>) -> Result<Self> {
        let path = Self { bytes: bytes.into(), ..self.clone() };
        if path.bytes.len() > PATH_BYTES_MAX {
            return Err(path.because(Code::NameTooLong, "a path has at most 64 KiB"));
        }
        Ok(path)
    }

    pub fn because(&self, code: Code, reason: &str) -> Refusal {
        Refusal::because(code, describe(&self.files.record.name, &self.bytes), reason)
    }

    pub fn refuse(&self, code: Code) -> Refusal {
        self.because(code, code.what())
    }

    /// Puts this path in place of the inode or name that a refusal of the service is about.
    pub fn name_in(&self, refusal: Refusal) -> Refusal {
        if refusal.reason() == Code::BucketNotFound || self.files.is_removed() {
            return self.replaced();
        }
        let reason = refusal.message.strip_prefix(&refusal.object).and_then(|rest| rest.strip_prefix(": "));
        Refusal { code: refusal.code, ..self.because(refusal.reason(), reason.unwrap_or(&refusal.message)) }
    }

    pub async fn find(&self, directory: u64, name: Bytes) -> Result<Option<Inode>> {
        match self.files.inode(FindName { directory, name }).await {
            Err(refusal) if refusal.reason() == Code::PathNotFound => Ok(None),
            result => result.map(Some),
        }
    }

    /// Finds the end of the path. Only its last name may be missing.
    pub async fn resolve(&self, follows: bool) -> Result<Found> {
        let wants_directory = self.bytes.ends_with(b"/");
        let mut found = Found { trail: Vec::new(), name: None, inode: None, wants_directory };
        let (mut rest, mut link_count) = (Vec::from_iter(names(&self.bytes)), 0);
        while let Some(name) = rest.pop() {
            self.require_search(found.directory()).await?;
            if name == ".." {
                found.trail.pop();
            }
            if name == "." || name == ".." {
                continue;
            }
            match self.find(found.directory(), name.clone()).await? {
                Some(link) if link.mode & KIND == SYMLINK && (follows || !rest.is_empty()) => {
                    link_count += 1;
                    if link_count > LINKS_MAX {
                        return Err(self.refuse(Code::LinkLoop));
                    } else if link.target.starts_with(b"/") {
                        found.trail.clear();
                    }
                    found.wants_directory |= rest.is_empty() && link.target.ends_with(b"/");
                    rest.extend(names(&link.target));
                }
                Some(inode) if inode.is_directory() && !rest.is_empty() => found.trail.push((name, inode.id)),
                Some(inode) if !inode.is_directory() && (found.wants_directory || !rest.is_empty()) => {
                    return Err(self.refuse(Code::NotADirectory));
                }
                None if !rest.is_empty() => return Err(self.refuse(Code::PathNotFound)),
                inode => return Ok(Found { name: Some(name), inode, ..found }),
            }
        }
        let inode = self.files.inode(GetInode { inode: found.directory() }).await?;
        Ok(Found { inode: Some(inode), ..found })
    }

    /// Finds a path that must exist.
    pub async fn existing(&self) -> Result<(Found, Inode)> {
        let found = self.resolve(self.follows || self.bytes.ends_with(b"/")).await?;
        let inode = found.inode.clone().ok_or_else(|| self.refuse(Code::PathNotFound))?;
        Ok((found, inode))
    }

    pub async fn inode(&self) -> Result<Inode> {
        Ok(self.existing().await?.1)
    }
}
