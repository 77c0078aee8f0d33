//! Files and directories by their paths, through the service `Files` of any node. `get` and `put` move data.
//! `copies` has the further calls that an exact copy needs, and `locks` those about the sessions of mounts.
//!
//! Paths are bytes, and begin at the root of their file system.
//!
//! Invariants
//! - A change is repeated only if its first attempt had no effect, or if both lead to the same state.
//! - A call ends after `Options::deadline` without progress. A transfer that progresses has no time limit.

mod copies;
mod get;
mod locks;
mod put;

use std::time::Duration;

use tonic::transport::Channel;
use xsan_protocol::calls::{self, Effect};
use xsan_protocol::error::Code;
use xsan_protocol::files::{PATH_BYTES_MAX, describe};
use xsan_protocol::grpc::{AnyReply, AnyRequest, Boxed, Call};
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::files_client::FilesClient;
use xsan_protocol::proto::{self, DirectoryEntry, DirectoryQuota, FileInfo, FilePath, FileTime, NewFile};

use crate::address::Address;
use crate::error::ClientError;
use crate::objects::gateways::{Attempts, Failure, Gateways, Target};
use crate::objects::{FileSystem, ObjectError};
pub use copies::{Exact, Piece, Pieces};
pub use get::FileDownload;
pub use put::PutFileOptions;

type Service = FilesClient<Channel>;
type Result<T> = std::result::Result<T, ObjectError>;

/// Bytes of a path that is too long that its error shows.
const QUOTE_BYTES: usize = 100;
const COUNT_POLL: Duration = Duration::from_millis(20);

/// A change of attributes. Those that are `None` stay.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileChange {
    pub permissions: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub accessed: Option<FileTime>,
    pub modified: Option<FileTime>,
}

/// A directory that is read in pages. Each name that exists all the time appears exactly once.
#[derive(Debug)]
pub struct Listing {
    files: FileSystem,
    path: Vec<u8>,
    inode: u64,
    /// `None`: the last page was read.
    after: Option<u64>,
}

impl Listing {
    /// Makes the listing fail with 376 unless its path still names this inode.
    #[must_use]
    pub fn of_inode(self, inode: u64) -> Self {
        Self { inode, ..self }
    }

    /// Returns up to 1,000 entries, the oldest name first, or `None` after the last page.
    pub async fn next(&mut self) -> Result<Option<Vec<DirectoryEntry>>> {
        let Some(after) = self.after else { return Ok(None) };
        let path = self.files.path(&self.path, true).await?;
        let request =
            proto::ListDirectoryRequest { path: Some(path.clone()), after, limit: 0, inode: self.inode };
        let page = self.files.call::<calls::ListDirectory>(&path, Effect::Read, request).await?;
        self.inode = page.directory.map_or(0, |directory| directory.inode);
        self.after = Some(page.next).filter(|next| *next != 0);
        Ok(Some(page.entries))
    }
}

fn service(channel: Channel) -> Service {
    FilesClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX)
}

async fn next_node(
    attempts: &mut Attempts<'_>,
    is_patient: bool,
) -> std::result::Result<(Address, Service), ClientError> {
    attempts.next_channel(is_patient).await.map(|(address, channel)| (address, service(channel)))
}

fn failed(path: &FilePath, source: ClientError) -> ObjectError {
    ObjectError::Cluster { object: describe(&path.file_system, &path.path), source }
}

impl FileSystem {
    /// Describes a file. A symbolic link stands for its target.
    pub async fn info(&self, path: impl AsRef<[u8]>) -> Result<FileInfo> {
        self.describe(self.path(path.as_ref(), true).await?).await
    }

    /// Like [`FileSystem::info`], but describes a symbolic link itself.
    pub async fn link_info(&self, path: impl AsRef<[u8]>) -> Result<FileInfo> {
        self.describe(self.path(path.as_ref(), false).await?).await
    }

    async fn describe(&self, path: FilePath) -> Result<FileInfo> {
        self.call::<calls::DescribeFile>(&path, Effect::Read, path.clone()).await
    }

    /// Returns the listing of a directory, without asking the cluster.
    pub fn list(&self, path: impl AsRef<[u8]>) -> Listing {
        Listing { files: self.clone(), path: path.as_ref().to_vec(), inode: 0, after: Some(0) }
    }

    /// Creates a directory. With `makes_parents`, it acts as `mkdir -p`.
    pub async fn make_directory(
        &self,
        path: impl AsRef<[u8]>,
        new: NewFile,
        makes_parents: bool,
    ) -> Result<FileInfo> {
        let path = self.path(path.as_ref(), false).await?;
        let request = proto::MakeDirectoryRequest { path: Some(path.clone()), new: Some(new), makes_parents };
        self.call::<calls::MakeDirectory>(
            &path,
            if makes_parents { Effect::Repeatable } else { Effect::Once },
            request,
        )
        .await
    }

    /// Creates a symbolic link to `target`. With `replaces`, it takes the place of anything but a directory.
    pub async fn make_symlink(
        &self,
        path: impl AsRef<[u8]>,
        target: impl AsRef<[u8]>,
        new: NewFile,
        replaces: bool,
    ) -> Result<FileInfo> {
        let (path, target) = (self.path(path.as_ref(), false).await?, self.checked(target.as_ref())?);
        let request =
            proto::MakeSymlinkRequest { path: Some(path.clone()), new: Some(new), target, replaces };
        self.call::<calls::MakeSymlink>(
            &path,
            if replaces { Effect::Repeatable } else { Effect::Once },
            request,
        )
        .await
    }

    /// Gives a file or directory another path, as rename(2). Without `replaces`, that path must not exist.
    pub async fn rename(&self, from: impl AsRef<[u8]>, to: impl AsRef<[u8]>, replaces: bool) -> Result<()> {
        let (path, new_path) = (self.path(from.as_ref(), false).await?, self.checked(to.as_ref())?);
        let request = proto::RenameFileRequest { path: Some(path.clone()), new_path, replaces };
        self.call::<calls::RenameFile>(&path, Effect::Once, request).await.map(drop)
    }

    /// Removes a name that is no directory.
    pub async fn remove(&self, path: impl AsRef<[u8]>) -> Result<()> {
        self.unlink(self.path(path.as_ref(), false).await?, false).await
    }

    /// Removes an empty directory.
    pub async fn remove_directory(&self, path: impl AsRef<[u8]>) -> Result<()> {
        self.unlink(self.path(path.as_ref(), false).await?, true).await
    }

    async fn unlink(&self, path: FilePath, is_directory: bool) -> Result<()> {
        let request = proto::RemoveFileRequest { path: Some(path.clone()), is_directory };
        self.call::<calls::RemoveFile>(&path, Effect::Once, request).await.map(drop)
    }

    /// Changes the permissions, the owner or the times. A symbolic link stands for its target.
    pub async fn change(&self, path: impl AsRef<[u8]>, change: FileChange) -> Result<FileInfo> {
        let (path, FileChange { permissions, uid, gid, accessed, modified }) =
            (self.path(path.as_ref(), true).await?, change);
        let request = proto::ChangeFileRequest {
            path: Some(path.clone()),
            permissions,
            uid,
            gid,
            accessed,
            modified,
            attributes: Vec::new(),
        };
        self.call::<calls::ChangeFile>(&path, Effect::Repeatable, request).await
    }

    /// Returns the nearest quota at or above a path.
    pub async fn quota(&self, path: impl AsRef<[u8]>) -> Result<DirectoryQuota> {
        let path = self.path(path.as_ref(), true).await?;
        self.call::<calls::GetQuota>(&path, Effect::Read, path.clone()).await
    }

    /// Sets limits of a directory. 0 means no limit, and `None` keeps a limit.
    /// The content that it has before its first quota is counted afterwards; see `DirectoryQuota::is_counting`.
    ///
    /// # Errors
    /// 375 `DirectoryNotEmpty`: it has content and no quota yet, and the cluster is below feature level 6.
    pub async fn set_quota(
        &self,
        path: impl AsRef<[u8]>,
        bytes_max: Option<u64>,
        files_max: Option<u64>,
    ) -> Result<DirectoryQuota> {
        let path = self.path(path.as_ref(), true).await?;
        let request = proto::SetQuotaRequest { path: Some(path.clone()), bytes_max, files_max };
        self.call::<calls::SetQuota>(&path, Effect::Repeatable, request).await
    }

    /// Like [`FileSystem::set_quota`], and returns when the content of the directory is counted.
    pub async fn set_counted_quota(
        &self,
        path: impl AsRef<[u8]>,
        bytes_max: Option<u64>,
        files_max: Option<u64>,
    ) -> Result<DirectoryQuota> {
        let mut quota = self.set_quota(&path, bytes_max, files_max).await?;
        while quota.is_counting {
            tokio::time::sleep(COUNT_POLL).await;
            quota = self.quota(&path).await?;
        }
        Ok(quota)
    }

    /// Verifies the names, counts and space of the last checkpoint. It waits as long as the service's node answers.
    pub async fn check(&self) -> std::result::Result<proto::FileSystemCheck, ClientError> {
        let mut attempts = self.attempts();
        loop {
            // The other nodes refuse at once.
            let (address, mut service) = next_node(&mut attempts, true).await?;
            match service.check_file_system(proto::CheckFileSystemRequest { name: self.name.clone() }).await {
                Ok(reply) => return Ok(reply.into_inner()),
                Err(status) => attempts.on_failure(address, Failure::Status(status), false)?,
            }
        }
    }

    fn gateways(&self) -> &Gateways {
        &self.client.gateways
    }

    fn attempts(&self) -> Attempts<'_> {
        Attempts::new(self.gateways(), Target::FileSystem(&self.name))
    }

    fn checked(&self, path: &[u8]) -> Result<Vec<u8>> {
        if path.len() > PATH_BYTES_MAX {
            let object = format!("{}…", describe(&self.name, &path[..QUOTE_BYTES]));
            return Err(ObjectError::refused(Code::NameTooLong, &object, "a path has at most 64 KiB"));
        }
        Ok(path.to_vec())
    }

    async fn path(&self, path: &[u8], follows: bool) -> Result<FilePath> {
        let path =
            FilePath { file_system: self.name.clone(), path: self.checked(path)?, follows, identity: 0 };
        let identify = || async {
            let request = proto::IdentifyFileSystemRequest { name: self.name.clone() };
            self.call::<calls::IdentifyFileSystem>(&path, Effect::Read, request)
                .await
                .map(|found| found.identity)
        };
        Ok(FilePath { identity: *self.identity.get_or_try_init(identify).await?, ..path })
    }

    /// Makes a call about `path` with one request and one reply.
    async fn call<C: Call>(&self, path: &FilePath, effect: Effect, request: C::Request) -> Result<C::Reply> {
        Ok(self.send(path, effect, AnyRequest::of::<C>(&request)).await?.of::<C>())
    }

    fn send<'a>(
        &'a self,
        path: &'a FilePath,
        effect: Effect,
        request: AnyRequest,
    ) -> Boxed<'a, Result<AnyReply>> {
        Box::pin(async move {
            let (gateways, mut attempts) = (self.gateways(), self.attempts());
            loop {
                let (address, channel) = attempts.next_channel(false).await.map_err(|e| failed(path, e))?;
                let mut is_sent = false;
                let attempt = async {
                    if effect == Effect::Once {
                        // A node that has failed before this call must not leave the change in doubt.
                        let root = FilePath { path: Vec::new(), ..path.clone() };
                        gateways.step(service(channel.clone()).describe_file(root)).await?;
                    }
                    is_sent = effect != Effect::Read;
                    gateways.step(request.send(channel)).await
                };
                match attempt.await {
                    Ok(reply) => return Ok(reply),
                    Err(failure) => {
                        attempts.on_failure(address, failure, is_sent).map_err(|e| failed(path, e))?
                    }
                }
                if effect == Effect::Once && attempts.time_in_doubt().is_some() {
                    return Err(failed(path, attempts.give_up()));
                }
            }
        })
    }
}
