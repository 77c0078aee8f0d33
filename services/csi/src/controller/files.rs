//! Volumes that are file systems of XSAN, or directories of one. The quota of the root or directory is their size.

use std::time::Instant;

use futures::{StreamExt, TryStreamExt, stream};
use xsan_client::{CLOSE_WAIT, FileSystem, ObjectClient, ObjectError};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{NewFile, SetStorePolicyRequest, StoreKind};

use super::{Controller, Wanted};
use crate::error::{Error, Result, if_found};
use crate::ids::split_directory;
use crate::request::{DEFAULT_BYTES, Sizes};

const REMOVALS_IN_FLIGHT: usize = 32;

pub fn no_clone() -> Error {
    Error::Invalid(
        "a file system of type xsan can neither be cloned nor be a clone; mount its snapshot".into(),
    )
}

pub fn only_whole(what: &str, store: &str) -> Error {
    Error::Invalid(format!("the volume is a directory, and only the whole file system {store} has {what}"))
}

fn unless_missing<T>(result: std::result::Result<T, ObjectError>) -> Result<Option<T>> {
    match result {
        Err(error) if [Code::PathNotFound, Code::FileSystemNotFound].contains(&error.code()) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Removes a directory with its content. It follows no symbolic link.
async fn remove_tree(files: &FileSystem, top: &str) -> Result<()> {
    let Some(info) = unless_missing(files.link_info(top).await)? else { return Ok(()) };
    let (mut unread, mut emptied) = (vec![(top.as_bytes().to_vec(), info.inode)], Vec::new());
    while let Some((directory, inode)) = unread.pop() {
        let mut listing = files.list(&directory).of_inode(inode);
        while let Some(page) = listing.next().await? {
            let mut others = Vec::new();
            for entry in page {
                let path = [&directory, &b"/"[..], &entry.name].concat();
                match entry.info.filter(|info| info.is_directory()) {
                    Some(info) => unread.push((path, info.inode)),
                    None => others.push(path),
                }
            }
            let remove = |path: Vec<u8>| async move { unless_missing(files.remove(path).await).map(drop) };
            stream::iter(others).map(Ok).try_for_each_concurrent(REMOVALS_IN_FLIGHT, remove).await?;
        }
        emptied.push(directory);
    }
    while let Some(directory) = emptied.pop() {
        unless_missing(files.remove_directory(directory).await)?;
    }
    Ok(())
}

/// Returns the limit of a directory's own quota, or 0.
async fn size_of(files: &FileSystem, path: &str) -> Result<u64> {
    let quota = files.quota(path).await?;
    Ok(if quota.path == path.as_bytes() { quota.bytes_max } else { 0 })
}

impl Controller {
    /// Returns the file system of a volume, and the path of its root or directory.
    fn place(&self, name: &str) -> (FileSystem, String) {
        let (store, path) = split_directory(name);
        (ObjectClient::new(&self.client).file_system(store), format!("/{}", path.unwrap_or_default()))
    }

    pub(super) async fn has_files(&self, name: &str) -> Result<bool> {
        let ((store, directory), (files, path)) = (split_directory(name), self.place(name));
        Ok(if_found(self.client.get_file_system(store).await)?.is_some()
            && (directory.is_none() || unless_missing(files.link_info(path).await)?.is_some()))
    }

    /// Creates a file system or a directory, and returns its size.
    pub(super) async fn create_files(&self, name: &str, wanted: &Wanted) -> Result<u64> {
        let (size_bytes, (store, directory)) =
            (wanted.sizes.choose(wanted.bytes_min, DEFAULT_BYTES)?, split_directory(name));
        let store = match if_found(self.client.get_file_system(store).await)? {
            Some(store) => store,
            None => match self
                .client
                .create_file_system(store, wanted.policy.as_deref().unwrap_or_default())
                .await
            {
                // The call for another directory was faster.
                Err(error) if error.code() == Code::AlreadyExists => {
                    self.client.get_file_system(store).await?
                }
                created => created?,
            },
        };
        let (files, path) = self.place(name);
        // The policy of a class serves only to create the file system. Its operator may change it later.
        let policy = wanted.policy.as_ref().filter(|_| directory.is_some()).unwrap_or(&store.policy);
        if directory.is_some() {
            files.make_directory(&path, NewFile { permissions: 0o755, ..NewFile::default() }, true).await?;
        }
        let present = size_of(&files, &path).await?;
        wanted.check(name, if present == 0 { size_bytes } else { present }, policy)?;
        if present != 0 {
            return Ok(present);
        }
        Ok(files.set_quota(path, Some(size_bytes), None).await?.bytes_max)
    }

    pub(super) async fn expand_files(&self, name: &str, sizes: Sizes) -> Result<u64> {
        if !self.has_files(name).await? {
            return Err(Error::NotFound(format!("file system {name}")));
        }
        let (files, path) = self.place(name);
        let present = size_of(&files, &path).await?;
        // An operator has made it without a limit, so it has every size already.
        if present == 0 {
            return Ok(sizes.required_bytes);
        }
        Ok(files.set_quota(path, Some(sizes.choose(present, 0)?), None).await?.bytes_max)
    }

    pub(super) async fn set_files_policy(&self, name: &str, policy: &str) -> Result<()> {
        if let (store, Some(_)) = split_directory(name) {
            return Err(only_whole("a policy", store));
        }
        let request = SetStorePolicyRequest {
            kind: StoreKind::Files.into(),
            name: name.to_owned(),
            policy: policy.to_owned(),
            lowers_protection: true,
            ..Default::default()
        };
        Ok(self.client.set_store_policy(request).await.map(drop)?)
    }

    /// Deletes a directory, a file system or its snapshot, unless it is mounted.
    pub(super) async fn delete_files(&self, name: &str) -> Result<()> {
        let (files, path) = self.place(name);
        match split_directory(name).1 {
            Some(_) => {
                // `umount` returns before the session of its mount has ended.
                let end = Instant::now() + CLOSE_WAIT;
                while let Some(mut usage) = if_found(files.usage().await)? {
                    let is_inside = |mounted: &str| {
                        mounted
                            .strip_prefix(&path)
                            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
                    };
                    usage.clients.retain(|client| is_inside(&client.mounted_path));
                    let Some(nodes) = usage.describe_mounts(|node| format!("node {node}")) else { break };
                    if Instant::now() >= end {
                        return Err(Error::InUse { id: name.to_owned(), nodes });
                    }
                    tokio::time::sleep(CLOSE_WAIT / 20).await;
                }
                remove_tree(&files, &path).await
            }
            None => if_found(files.delete_with(false, true).await).map(drop),
        }
    }
}
