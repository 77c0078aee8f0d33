//! The service `Files`, through which the SDK and xsan-cli use file systems by paths.
//!
//! `path` resolves the paths, `names` changes directories, and `get` and `put` move data.
//! `attributes` has the extended ones, and `locks` lists who waits for whom.
//! All of them ask `permissions`.
//!
//! Invariant: an error names the path of the request, and never an inode.

mod attributes;
mod get;
mod locks;
mod names;
mod path;
mod permissions;
mod put;

use tonic::codegen::BoxStream;
use tonic::{Request, Response, Streaming};
use xsan_meta_core::limits::PAGE_ITEMS_MAX;
use xsan_meta_core::proto::{Evict, GetQuota, Inode, ListNames, Quota, Refusal, SetInode, SetQuota, Time};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::files::describe;
use xsan_protocol::proto::files_server::Files;
use xsan_protocol::proto::{self, DirectoryQuota, FileInfo, FilePath, FileTime};

use super::{Answer, Api, Visitor, answer};
use path::{Found, Path};
use permissions::{READ, SEARCH};

type Result<T> = std::result::Result<T, Refusal>;

fn info(inode: Inode) -> FileInfo {
    let time = |time: Option<Time>| time.map(|Time { seconds, nanos }| FileTime { seconds, nanos });
    FileInfo {
        inode: inode.id,
        mode: inode.mode,
        uid: inode.uid,
        gid: inode.gid,
        link_count: inode.links,
        size_bytes: inode.size_bytes,
        used_bytes: inode.used_bytes,
        accessed: time(inode.accessed),
        modified: time(inode.modified),
        changed: time(inode.changed),
        last_writer: inode.token_taken,
        has_writer: inode.writer != 0,
        device: inode.device,
        has_attributes: inode.attribute_bytes != 0,
        has_quota: inode.quota == inode.id,
        target: inode.target.into(),
        version: inode.version,
    }
}

/// Returns the change of two times, without its inode.
fn times(accessed: Option<FileTime>, modified: Option<FileTime>) -> Result<SetInode> {
    let time = |FileTime { seconds, nanos }| match nanos {
        ..1_000_000_000 => Ok(Time { seconds, nanos }),
        _ => Err(Refusal::because(Code::InvalidArgument, "time", "its nanoseconds exceed a second")),
    };
    let (accessed, modified) = (accessed.map(time).transpose()?, modified.map(time).transpose()?);
    Ok(SetInode { accessed, modified, ..SetInode::default() })
}

async fn list(path: &Path, request: &proto::ListDirectoryRequest) -> Result<proto::ListDirectoryReply> {
    let inode = path.inode().await?;
    if inode.is_directory() {
        path.require(&inode, READ | SEARCH, "list it").await?;
    }
    let directory = inode.id;
    if ![0, directory].contains(&request.inode) {
        return Err(path.refuse(Code::FileStale));
    }
    let limit = if request.limit == 0 { PAGE_ITEMS_MAX } else { request.limit };
    let page = path.files.list(ListNames { directory, after: request.after, limit }).await?;
    let next = page.items.last().filter(|_| page.is_truncated).map_or(0, |item| item.cookie);
    let entries = page
        .items
        .into_iter()
        .map(|item| proto::DirectoryEntry { name: item.name.into(), info: item.inode.map(info) });
    Ok(proto::ListDirectoryReply { directory: page.directory.map(info), entries: entries.collect(), next })
}

async fn change(path: &Path, inode: Inode, request: &proto::ChangeFileRequest) -> Result<Inode> {
    let &proto::ChangeFileRequest { permissions, uid, gid, accessed, modified, .. } = request;
    let set = SetInode { inode: inode.id, permissions, uid, gid, ..times(accessed, modified)? };
    let set = path.limit_change(&inode, set)?;
    request.attributes.iter().try_for_each(|attribute| attributes::check_change(path, attribute))?;
    let mut inode = path.files.set_inode(set).await?;
    for attribute in &request.attributes {
        inode = attributes::set(path, inode, attribute).await?;
    }
    Ok(inode)
}

fn quota_at(found: &Found, quota: Quota) -> DirectoryQuota {
    DirectoryQuota {
        path: found.path_of(quota.directory),
        bytes_max: quota.bytes_max,
        files_max: quota.files_max,
        used_bytes: quota.used_bytes,
        file_count: quota.files,
        is_counting: quota.is_counting,
    }
}

/// Returns the quota of a path, after a change of the limits that are given.
async fn quota(path: &Path, bytes_max: Option<u64>, files_max: Option<u64>) -> Result<DirectoryQuota> {
    let (found, inode) = path.existing().await?;
    let nearest = path.files.call(GetQuota { inode: inode.id }).await?;
    let own = if nearest.directory == inode.id { nearest } else { Quota::default() };
    let set = SetQuota {
        directory: inode.id,
        bytes_max: bytes_max.unwrap_or(own.bytes_max),
        files_max: files_max.unwrap_or(own.files_max),
        may_count: false,
    };
    if (set.bytes_max, set.files_max) == (own.bytes_max, own.files_max) {
        return Ok(quota_at(&found, nearest));
    }
    if !path.is_root() {
        return Err(path.deny("change quotas; only uid 0 may"));
    }
    let may_count = path.files.has_level(FeatureLevel::GUARDS).await?;
    match path.files.call(SetQuota { may_count, ..set }).await {
        Err(refusal) if refusal.reason() == Code::DirectoryNotEmpty => Err(path.because(
            Code::DirectoryNotEmpty,
            "until the upgrade of the cluster is finished, only an empty directory can get its first quota",
        )),
        result => Ok(quota_at(&found, result?)),
    }
}

impl Api {
    /// Does some work at a path, and names that path in its errors.
    async fn at<T, F: Future<Output = Result<T>>>(
        &self,
        visitor: Visitor,
        path: Option<FilePath>,
        work: impl FnOnce(Path) -> F,
    ) -> Answer<T> {
        answer(async {
            let path = Path::new(&self.gateway, visitor, path).await?;
            work(path.clone()).await.map_err(|refusal| path.name_in(refusal))
        })
        .await
    }
}

#[tonic::async_trait]
impl Files for Api {
    async fn identify_file_system(
        &self,
        request: Request<proto::IdentifyFileSystemRequest>,
    ) -> Answer<proto::FileSystemIdentity> {
        let name = self.admit(request, "file system", |r| &r.name)?.name;
        answer(async {
            self.gateway.catalog().await?;
            let files = self.gateway.file_system(&name).await?;
            Ok(proto::FileSystemIdentity { identity: files.record.identity() })
        })
        .await
    }

    async fn describe_file(&self, request: Request<FilePath>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        self.at(visitor, Some(request.into_inner()), |path| async move { path.inode().await.map(info) }).await
    }

    async fn list_directory(
        &self,
        request: Request<proto::ListDirectoryRequest>,
    ) -> Answer<proto::ListDirectoryReply> {
        let visitor = self.visitor(&request)?;
        let mut request = request.into_inner();
        self.at(visitor, request.path.take(), |path| async move { list(&path, &request).await }).await
    }

    async fn get_file(
        &self,
        request: Request<proto::GetFileRequest>,
    ) -> Answer<BoxStream<proto::GetFileReply>> {
        let visitor = self.visitor(&request)?;
        let proto::GetFileRequest { path, offset, resumes, skips_holes } = request.into_inner();
        self.at(visitor, path, |path| get::run(path, offset, resumes, skips_holes)).await
    }

    async fn put_file(
        &self,
        request: Request<Streaming<proto::PutFileRequest>>,
    ) -> Answer<BoxStream<FileInfo>> {
        let visitor = self.visitor(&request)?;
        answer(put::start(&self.gateway, visitor, request.into_inner())).await
    }

    async fn settle_put(&self, request: Request<proto::SettlePutRequest>) -> Answer<proto::SettlePutReply> {
        let visitor = self.visitor(&request)?;
        let proto::SettlePutRequest { path, attempt, inode } = request.into_inner();
        self.at(visitor, path, |path| put::settle(path, attempt, inode)).await
    }

    async fn make_directory(&self, request: Request<proto::MakeDirectoryRequest>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        let proto::MakeDirectoryRequest { path, new, makes_parents } = request.into_inner();
        self.at(visitor, path, |path| names::make_directory(path, new.unwrap_or_default(), makes_parents))
            .await
    }

    async fn make_symlink(&self, request: Request<proto::MakeSymlinkRequest>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        let proto::MakeSymlinkRequest { path, new, target, replaces } = request.into_inner();
        self.at(visitor, path, |path| names::make_symlink(path, new.unwrap_or_default(), target, replaces))
            .await
    }

    async fn rename_file(
        &self,
        request: Request<proto::RenameFileRequest>,
    ) -> Answer<proto::RenameFileReply> {
        let visitor = self.visitor(&request)?;
        let proto::RenameFileRequest { path, new_path, replaces } = request.into_inner();
        answer(async {
            let from = Path::new(&self.gateway, visitor, path).await?;
            names::rename(&from, &from.beside(new_path)?, replaces).await.map(|()| proto::RenameFileReply {})
        })
        .await
    }

    async fn remove_file(
        &self,
        request: Request<proto::RemoveFileRequest>,
    ) -> Answer<proto::RemoveFileReply> {
        let visitor = self.visitor(&request)?;
        let proto::RemoveFileRequest { path, is_directory } = request.into_inner();
        self.at(visitor, path, |path| names::remove(path, is_directory)).await?;
        Ok(Response::new(proto::RemoveFileReply {}))
    }

    async fn change_file(&self, request: Request<proto::ChangeFileRequest>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        let mut request = request.into_inner();
        self.at(visitor, request.path.take(), |path| async move {
            change(&path, path.inode().await?, &request).await.map(info)
        })
        .await
    }

    async fn get_file_attributes(&self, request: Request<FilePath>) -> Answer<proto::FileAttributes> {
        let visitor = self.visitor(&request)?;
        self.at(visitor, Some(request.into_inner()), attributes::get).await
    }

    async fn make_special_file(&self, request: Request<proto::MakeSpecialFileRequest>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        let proto::MakeSpecialFileRequest { path, new, kind, device } = request.into_inner();
        self.at(visitor, path, |path| names::make_special(path, new.unwrap_or_default(), kind, device)).await
    }

    async fn make_hard_link(&self, request: Request<proto::MakeHardLinkRequest>) -> Answer<FileInfo> {
        let visitor = self.visitor(&request)?;
        let proto::MakeHardLinkRequest { path, new_path } = request.into_inner();
        answer(async {
            let from = Path::new(&self.gateway, visitor, path).await?;
            let (inode, to) =
                (from.inode().await.map_err(|refusal| from.name_in(refusal))?, from.beside(new_path)?);
            names::link(&to, inode).await.map_err(|refusal| to.name_in(refusal))
        })
        .await
    }

    async fn list_file_locks(
        &self,
        request: Request<proto::ListFileLocksRequest>,
    ) -> Answer<proto::ListFileLocksReply> {
        let shows_paths = self.visitor(&request)?.rights().uid == 0;
        let name = self.admit(request, "file system", |r| &r.file_system)?.file_system;
        answer(async { locks::list(&self.gateway.file_system(&name).await?, shows_paths).await }).await
    }

    async fn evict_session(
        &self,
        request: Request<proto::EvictSessionRequest>,
    ) -> Answer<proto::EvictSessionReply> {
        let visitor = self.visitor(&request)?;
        let proto::EvictSessionRequest { file_system, session } = request.into_inner();
        let evict = async {
            self.gateway.file_system(&file_system).await?.call(Evict { session }).await?;
            Ok(proto::EvictSessionReply {})
        };
        answer(visitor.audited(&format!("file_system: {file_system:?}, session: {session}"), evict)).await
    }

    async fn get_quota(&self, request: Request<FilePath>) -> Answer<DirectoryQuota> {
        let visitor = self.visitor(&request)?;
        self.at(visitor, Some(request.into_inner()), |path| async move { quota(&path, None, None).await })
            .await
    }

    async fn set_quota(&self, request: Request<proto::SetQuotaRequest>) -> Answer<DirectoryQuota> {
        let visitor = self.visitor(&request)?;
        let proto::SetQuotaRequest { path, bytes_max, files_max } = request.into_inner();
        self.at(visitor, path, |path| async move {
            let request = format!(
                "{} bytes_max: {bytes_max:?} files_max: {files_max:?}",
                describe(&path.files.record.name, &path.bytes)
            );
            path.visitor.audited(&request, quota(&path, bytes_max, files_max)).await
        })
        .await
    }

    async fn check_file_system(
        &self,
        request: Request<proto::CheckFileSystemRequest>,
    ) -> Answer<proto::FileSystemCheck> {
        let name = self.admit(request, "file system", |r| &r.name)?.name;
        answer(async {
            let files = self.gateway.file_system(&name).await?;
            let report = self.host.check(&files.record).await?;
            Ok(proto::FileSystemCheck {
                inode_count: report.inodes,
                name_count: report.names,
                extent_bytes: report.extent_bytes,
                pending_bytes: report.pending_bytes,
                problems: report.problems,
                problem_count: report.problem_count,
            })
        })
        .await
    }
}
