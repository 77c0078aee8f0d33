//! The calls with which a copy keeps everything of its original: attributes, links, special files and holes.
//!
//! All of them need feature level 6. An earlier release would ignore parts of them.

use std::io;

use bytes::Bytes;
use xsan_protocol::calls;
use xsan_protocol::proto::{self, FileAttribute, FileInfo, NewFile};

use super::{Effect, FileChange, Result};
use crate::objects::FileSystem;

/// The attributes that a copy gets, whatever its directory would pass on.
#[derive(Clone, Debug, Default)]
pub struct Exact {
    pub change: FileChange,
    /// Extended attributes and ACLs. One without a value is removed.
    pub attributes: Vec<FileAttribute>,
}

/// A part of a file's content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Piece {
    /// At most 1 MiB.
    Data(Bytes),
    /// So many zeroes that take no space.
    Hole(u64),
}

/// The content of a file that is put.
pub trait Pieces {
    /// Returns the next piece, or `None` at the end. After a call was dropped, only `rewind` follows.
    fn next(&mut self) -> impl Future<Output = io::Result<Option<Piece>>> + Send;

    /// Goes back to the first piece.
    fn rewind(&mut self);
}

impl Piece {
    /// The bytes of the file that it stands for.
    pub const fn size_bytes(&self) -> u64 {
        match self {
            Self::Data(data) => data.len() as u64,
            Self::Hole(bytes) => *bytes,
        }
    }
}

impl Exact {
    pub(super) fn request(&self) -> proto::ChangeFileRequest {
        let (FileChange { permissions, uid, gid, accessed, modified }, attributes) =
            (self.change, self.attributes.clone());
        proto::ChangeFileRequest { path: None, permissions, uid, gid, accessed, modified, attributes }
    }
}

impl FileSystem {
    /// Returns the ACLs and the extended attributes that the caller may read. A symbolic link stands for itself.
    pub async fn attributes(&self, path: impl AsRef<[u8]>) -> Result<Vec<FileAttribute>> {
        self.attributes_of(self.path(path.as_ref(), false).await?).await
    }

    /// Like [`FileSystem::attributes`], but a symbolic link stands for its target.
    pub async fn target_attributes(&self, path: impl AsRef<[u8]>) -> Result<Vec<FileAttribute>> {
        self.attributes_of(self.path(path.as_ref(), true).await?).await
    }

    async fn attributes_of(&self, path: proto::FilePath) -> Result<Vec<FileAttribute>> {
        Ok(self.call::<calls::GetFileAttributes>(&path, Effect::Read, path.clone()).await?.attributes)
    }

    /// Like [`FileSystem::change`], also for extended attributes. A symbolic link stands for itself.
    pub async fn set_exact(&self, path: impl AsRef<[u8]>, exact: &Exact) -> Result<FileInfo> {
        let path = self.path(path.as_ref(), false).await?;
        let request = proto::ChangeFileRequest { path: Some(path.clone()), ..exact.request() };
        self.call::<calls::ChangeFile>(&path, Effect::Repeatable, request).await
    }

    /// Gives a file a further name, which replaces anything but a directory.
    pub async fn make_hard_link(
        &self,
        path: impl AsRef<[u8]>,
        new_path: impl AsRef<[u8]>,
    ) -> Result<FileInfo> {
        let (path, new) =
            (self.path(path.as_ref(), false).await?, self.path(new_path.as_ref(), false).await?);
        let request = proto::MakeHardLinkRequest { path: Some(path), new_path: new.path.clone() };
        self.call::<calls::MakeHardLink>(&new, Effect::Repeatable, request).await
    }

    /// Makes a pipe, a socket or a device, which replaces anything but a directory. `kind` is a mode of `stat`.
    pub async fn make_special(
        &self,
        path: impl AsRef<[u8]>,
        kind: u32,
        device: u32,
        new: NewFile,
    ) -> Result<FileInfo> {
        let path = self.path(path.as_ref(), false).await?;
        let request =
            proto::MakeSpecialFileRequest { path: Some(path.clone()), new: Some(new), kind, device };
        self.call::<calls::MakeSpecialFile>(&path, Effect::Repeatable, request).await
    }
}
