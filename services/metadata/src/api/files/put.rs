//! A put of the SDK: it writes a temporary file, syncs it, and renames it to its target.
//!
//! Invariant: only that rename changes the target. So a put whose temporary name was removed has no effect.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use bytes::Bytes;
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::{StreamExt, TryStreamExt};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::codegen::BoxStream;
use xsan_meta_core::files::{ACCESS_ACL, KIND, REGULAR, SYMLINK, attribute_flag};
use xsan_meta_core::proto::{
    GetAttribute, GetInode, Inode, ListAttributes, Refusal, Rename, SetAttribute, SetInode, Unlink,
};
use xsan_meta_gateway::{FileSystem, Gateway};
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::proto::put_file_request::Body;
use xsan_protocol::proto::{FileInfo, NewFile, PutFileHead, PutFileRequest, SettlePutReply};

use super::names::make_name;
use super::path::Path;
use super::permissions::WRITE;
use super::{Result, Visitor, change, info, times};
use crate::api::status;

/// An error waits this long for the removal of the temporary name.
const REMOVAL_WAIT: Duration = Duration::from_secs(1);
/// Most attempts of that removal while the service is absent.
const REMOVALS_MAX: u32 = 30;

fn temporary_name(number: u64) -> Bytes {
    format!(".xsan-put-{number:016x}").into()
}

/// A temporary name. It is removed in the background when this is dropped.
pub struct Temporary {
    files: FileSystem,
    directory: u64,
    number: u64,
    may_exist: bool,
}

impl Temporary {
    fn new(path: &Path, directory: u64, number: u64) -> Self {
        Self { files: path.files.clone(), directory, number, may_exist: true }
    }

    pub fn random(path: &Path, directory: u64) -> Self {
        Self::new(path, directory, RandomState::new().hash_one(directory))
    }

    pub fn name(&self) -> Bytes {
        temporary_name(self.number)
    }

    pub async fn rename(mut self, new_name: Bytes) -> Result<()> {
        let (directory, name) = (self.directory, self.name());
        let rename = Rename { directory, name, new_directory: directory, new_name, ..Rename::default() };
        let result = self.files.call(rename).await.map(drop);
        self.may_exist = result.is_err();
        self.remove().await;
        result
    }

    async fn remove(mut self) {
        if let Some(removal) = self.begin_removal() {
            let _ = timeout(REMOVAL_WAIT, removal).await;
        }
    }

    fn begin_removal(&mut self) -> Option<JoinHandle<()>> {
        let files = std::mem::take(&mut self.may_exist).then(|| self.files.clone())?;
        let unlink = Unlink { directory: self.directory, name: self.name(), is_directory: false };
        Some(tokio::spawn(async move {
            for _ in 0..REMOVALS_MAX {
                match files.call(unlink.clone()).await {
                    Err(refusal) if refusal.reason().retry() != Retry::Never => sleep(REMOVAL_WAIT).await,
                    _ => return,
                }
            }
        }))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        self.begin_removal();
    }
}

struct Put {
    path: Path,
    head: PutFileHead,
    requests: Streaming<PutFileRequest>,
    /// Takes two messages.
    replies: UnboundedSender<Result<FileInfo>>,
}

async fn next(requests: &mut Streaming<PutFileRequest>) -> Option<Body> {
    requests.message().await.ok().flatten()?.body
}

/// Returns the replies of a put. It runs in a task of its own, which cleans up after a client that vanishes.
pub async fn start(
    gateway: &Gateway,
    visitor: Visitor,
    mut requests: Streaming<PutFileRequest>,
) -> Result<BoxStream<FileInfo>> {
    let Some(Body::Head(mut head)) = next(&mut requests).await else {
        return Err(Refusal::because(Code::InvalidArgument, "put", "its first message is not the head"));
    };
    let (path, (replies, receiver)) = (Path::new(gateway, visitor, head.path.take()).await?, unbounded());
    let mut put = Put { path, head, requests, replies };
    tokio::spawn(async move {
        let result = put.run().await.map_err(|refusal| put.path.name_in(refusal));
        let _ = put.replies.unbounded_send(result);
    });
    Ok(receiver.map_err(status).boxed())
}

impl Put {
    async fn run(&mut self) -> Result<FileInfo> {
        let found = self.path.resolve(self.path.follows).await?;
        let name = found.name.clone().ok_or_else(|| self.path.refuse(Code::IsADirectory))?;
        match &found.inode {
            Some(old) if old.is_directory() => return Err(self.path.refuse(Code::IsADirectory)),
            Some(old) if !old.is_regular() && old.mode & KIND != SYMLINK => {
                return Err(self.path.refuse(Code::SpecialFile));
            }
            None if found.wants_directory => return Err(self.path.refuse(Code::NotADirectory)),
            _ => {}
        }
        self.path.require_change(found.directory(), found.inode.as_ref()).await?;
        if let Some(old) = found.inode.as_ref().filter(|old| old.is_regular()) {
            self.path.require(old, WRITE, "overwrite it").await?;
        }
        require_attempt(&self.path, found.directory(), self.head.attempt).await?;
        let temporary = match self.head.attempt {
            0 => Temporary::random(&self.path, found.directory()),
            attempt => Temporary::new(&self.path, found.directory(), attempt),
        };
        let model = found.inode.filter(|old| self.head.keeps_access && old.is_regular());
        match self.write(&temporary, model).await {
            Ok(inode) => temporary.rename(name).await.map(|()| info(inode)),
            Err(refusal) => {
                temporary.remove().await;
                Err(refusal)
            }
        }
    }

    /// Writes and syncs the temporary file. It gets the owner and the permissions of `model`.
    async fn write(&mut self, temporary: &Temporary, model: Option<Inode>) -> Result<Inode> {
        let (files, new) = (self.path.files.clone(), self.path.own(self.head.new.unwrap_or_default()));
        let times = times(new.accessed, new.modified)?;
        let sets_mode = self.head.change.as_ref().is_some_and(|change| change.permissions.is_some());
        let new = if model.is_some() || sets_mode { NewFile { permissions: 0o600, ..new } } else { new };
        let (file, inode) =
            files.create(make_name(temporary.directory, temporary.name(), REGULAR, &new)).await?;
        let _ = self.replies.unbounded_send(Ok(info(inode.clone())));
        let incomplete =
            || self.path.because(Code::InvalidArgument, "its data is incomplete; nothing was stored");
        let mut size_bytes = 0;
        loop {
            match next(&mut self.requests).await {
                Some(Body::Data(data)) => {
                    let length = data.len() as u64;
                    file.write(Some(size_bytes), data).await?;
                    size_bytes += length;
                }
                Some(Body::HoleBytes(length)) => size_bytes = size_bytes.saturating_add(length),
                Some(Body::End(end)) if end.size_bytes == size_bytes => break,
                _ => return Err(incomplete()),
            }
        }
        if file.size_bytes() < size_bytes {
            file.set_size(size_bytes).await?;
        }
        file.finish().await?;
        let mut set = SetInode { inode: inode.id, ..times };
        if let Some(model) = model {
            copy_acl(&files, &model, &inode).await?;
            match copy_user_attributes(&files, &model, &inode).await {
                // Another client has replaced the old file meanwhile, or removed an attribute.
                Err(refusal) if [Code::FileStale, Code::AttributeNotFound].contains(&refusal.reason()) => {}
                copied => copied?,
            }
            // New content does not inherit setuid and setgid.
            (set.permissions, set.uid, set.gid) =
                (Some(model.mode & 0o777), Some(model.uid), Some(model.gid));
        }
        let written = match set == (SetInode { inode: inode.id, ..SetInode::default() }) {
            true => files.inode(GetInode { inode: inode.id }).await?,
            false => files.set_inode(set).await?,
        };
        let written = match &self.head.change {
            Some(request) => change(&self.path, written, request).await?,
            None => written,
        };
        if written.size_bytes == size_bytes { Ok(written) } else { Err(incomplete()) }
    }
}

async fn copy_acl(files: &FileSystem, from: &Inode, to: &Inode) -> Result<()> {
    let has_acl = |inode: &Inode| inode.attribute_flags & attribute_flag(ACCESS_ACL) != 0;
    let name = Bytes::from_static(ACCESS_ACL);
    let value = match has_acl(from) {
        true => Some(files.call(GetAttribute { inode: from.id, name: name.clone() }).await?.bytes),
        false if has_acl(to) => None,
        false => return Ok(()),
    };
    files.set_attribute(SetAttribute { inode: to.id, name, value, ..SetAttribute::default() }).await.map(drop)
}

/// Other attributes stay behind: new content must not inherit capabilities.
async fn copy_user_attributes(files: &FileSystem, from: &Inode, to: &Inode) -> Result<()> {
    let names = files.call(ListAttributes { inode: from.id }).await?.names;
    for name in names.into_iter().filter(|name| name.starts_with(b"user.")) {
        let value = Some(files.call(GetAttribute { inode: from.id, name: name.clone() }).await?.bytes);
        files.set_attribute(SetAttribute { inode: to.id, name, value, ..SetAttribute::default() }).await?;
    }
    Ok(())
}

/// The client chooses the temporary name, which may be that of another user's put.
async fn require_attempt(path: &Path, directory: u64, attempt: u64) -> Result<()> {
    if path.is_root() {
        return Ok(());
    }
    path.require_change(directory, path.find(directory, temporary_name(attempt)).await?.as_ref()).await
}

/// Ends a put whose call broke. Its node may be dead, or may still try to rename the file.
pub async fn settle(path: Path, attempt: u64, inode: u64) -> Result<SettlePutReply> {
    let directory = path.resolve(path.follows).await?.directory();
    require_attempt(&path, directory, attempt).await?;
    match path.files.call(Unlink { directory, name: temporary_name(attempt), is_directory: false }).await {
        Ok(_) => Ok(SettlePutReply { stored: None, is_dropped: true }),
        Err(refusal) if refusal.reason() == Code::PathNotFound => {
            let stored = path.resolve(path.follows).await?.inode.filter(|named| named.id == inode);
            Ok(SettlePutReply { stored: stored.map(info), is_dropped: false })
        }
        Err(refusal) => Err(refusal),
    }
}
