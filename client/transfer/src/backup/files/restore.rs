//! Makes a new file system from a point.
//!
//! Invariants
//! - Its root has a mark from its creation until it is complete. Before feature level 7, it gets it a moment later.
//! - A failure deletes it again, unless an operator has removed the mark. A kill does not.
//! - A restore neither changes nor deletes a later file system with the same name.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use xsan_client::{ControlClient, Exact, FileChange, FileSystem, ObjectClient, PutFileOptions};
use xsan_protocol::error::Code;
use xsan_protocol::files::{FileKind, RESTORE_MARK};
use xsan_protocol::health::Check;
use xsan_protocol::proto::{CreateFileSystemRequest, Finding, NewFile};

use super::{Entry, check_complete, is_mark, oldest_name};
use crate::backup::chunks::{Chunk, Content, Parts, SMALL_IN_FLIGHT, for_each};
use crate::backup::point::Point;
use crate::backup::repository::Repository;
use crate::backup::source;
use crate::error::backup::BackupError;
use crate::error::{About, TransferError};
use crate::exact::{is_upgraded, kept_attributes};
use crate::monitor::{Monitor, Stage};

const MARK_TEXT: &str =
    "xsan-cli backup restore has not completed this file system. If it has ended, delete the file system.\n";
/// The attributes of each inode until it gets its own.
const PRIVATE: NewFile =
    NewFile { permissions: 0o700, umask: 0, uid: 0, gid: 0, accessed: None, modified: None };

fn exact(Entry { info, attributes, .. }: &Entry) -> Exact {
    let change = FileChange {
        permissions: (info.kind() != FileKind::Symlink).then(|| info.permissions()),
        uid: Some(info.uid),
        gid: Some(info.gid),
        accessed: info.accessed,
        modified: info.modified,
    };
    Exact { change, attributes: kept_attributes(info.mode, attributes.clone()) }
}

pub async fn restore(
    client: &ControlClient,
    monitor: &Monitor,
    repository: &Repository,
    chain: &[Point],
    name: &str,
    policy: &str,
) -> Result<(), TransferError> {
    if !is_upgraded(client).await? {
        return Err(TransferError::NotUpgraded { what: "the restore of a file system" });
    }
    let point = chain.last().expect("a chain has its point");
    let ((parts, entries), mut cancellations) =
        (Parts::open(monitor, repository, chain).await?, monitor.cancellations()?);
    let (policy, is_restored) = (policy.to_owned(), true);
    let request =
        CreateFileSystemRequest { name: name.to_owned(), policy, is_restored, ..Default::default() };
    let created = match client.create_file_system_with(request).await {
        Err(error) if error.code() == Code::AlreadyExists => return Err(refuse_present(client, name).await),
        created => created.about("file system", name)?,
    };
    let files = ObjectClient::new(client).file_system_of(&created);
    let mark =
        format!("/{RESTORE_MARK}-{}@{}", source::file_system(&point.volume).unwrap_or_default(), point.id);
    let put_mark = async { Ok(files.put(&mark, MARK_TEXT, &PutFileOptions::default()).await?) };
    if let Err(cause) = cancellations.unless_cancelled(put_mark).await {
        let is_unstarted = warn_if_absent(client, monitor, &created.describe()).await;
        delete_again(monitor, &files, name, is_unstarted).await;
        return Err(cause);
    }
    let filler = Filler { files, parts, done_bytes: Arc::default() };
    let work = monitor.meter(Stage::Restore).during(
        &filler.done_bytes,
        point.size_bytes,
        filler.fill(&entries, &mark),
    );
    let filled = cancellations.unless_cancelled(work).await;
    if filled.is_err() {
        delete_again(monitor, &filler.files, name, false).await;
    }
    filled
}

/// Whether the service of a new file system is absent. It shows the cause, because the finding ends with the deletion.
async fn warn_if_absent(client: &ControlClient, monitor: &Monitor, object: &str) -> bool {
    let findings = client.cluster_status().await.map(|status| status.findings).unwrap_or_default();
    let is_cause = |one: &&Finding| one.object == object && one.code == Check::ServiceAbsent.code();
    let found = findings.iter().find(is_cause);
    found.inspect(|finding| monitor.warn(format_args!("{object}: {}", finding.message))).is_some()
}

/// `is_unstarted`: its service has never answered, so it can neither list the root nor name the mounts.
async fn delete_again(monitor: &Monitor, files: &FileSystem, name: &str, is_unstarted: bool) {
    let deletion = async {
        if !is_unstarted && oldest_name(files).await?.is_some_and(|first| !is_mark(&first)) {
            return Ok(false);
        }
        files.delete_unless_replaced(is_unstarted).await.about("file system", name).map(|()| true)
    };
    match deletion.await {
        Ok(true) => monitor.note(format_args!("the new file system {name} was deleted again")),
        Ok(false) => {
            monitor.note(format_args!("file system {name} stays, because it no longer has its mark"))
        }
        Err(cause) if cause.code() == Code::FileSystemNotFound => {}
        Err(cause) => monitor.warn(format_args!(
            "the new file system {name} stays incomplete; delete it if health reports it: {cause}"
        )),
    }
}

/// Why a file system that exists cannot be restored.
async fn refuse_present(client: &ControlClient, name: &str) -> TransferError {
    match check_complete(&ObjectClient::new(client).file_system(name), name).await {
        Err(cause) if cause.code() == Code::VolumeIncomplete => cause,
        _ => BackupError::FileSystemExists { name: name.to_owned() }.into(),
    }
}

/// Refuses the name of a file system as `restore` would.
pub async fn check_free(client: &ControlClient, name: &str) -> Result<(), TransferError> {
    match client.get_file_system(name).await {
        Ok(_) => Err(refuse_present(client, name).await),
        Err(error) if error.code() == Code::FileSystemNotFound => Ok(()),
        Err(error) => Err(error).about("file system", name),
    }
}

struct Filler {
    files: FileSystem,
    parts: Parts,
    done_bytes: Arc<AtomicU64>,
}

impl Filler {
    async fn fill<'a>(&self, entries: &'a [Entry], mark: &str) -> Result<(), TransferError> {
        let files = &self.files;
        // The saved files may have the name of the first mark.
        match files.remove(format!("/{RESTORE_MARK}")).await {
            Err(error) if error.code() == Code::PathNotFound => {}
            removed => removed?,
        }
        let depth = |entry: &&Entry| entry.path.iter().filter(|byte| **byte == b'/').count();
        let (mut directories, others): (Vec<_>, Vec<_>) =
            entries.iter().partition(|entry| entry.info.is_directory());
        directories.sort_by_cached_key(depth);
        let levels = Vec::from_iter(directories.chunk_by(|a, b| depth(a) == depth(b)));
        for level in levels.iter().skip(1) {
            let make = |entry: &'a Entry| async move {
                Ok(files.make_directory(&entry.path, PRIVATE, true).await.map(drop)?)
            };
            for_each(level, SMALL_IN_FLIGHT, make).await?;
        }
        let mut first_names = HashMap::new();
        let (mut firsts, links): (Vec<_>, Vec<_>) = others.into_iter().partition(|entry| {
            entry.info.link_count == 1
                || *first_names.entry(entry.info.inode).or_insert(&entry.path) == &entry.path
        });
        // In this order, each part is fetched once for the small files, and once for the large ones.
        firsts.sort_by_key(|entry| entry.chunks.first().map(Chunk::place));
        let (small, large): (Vec<_>, Vec<_>) = firsts.into_iter().partition(|entry| entry.chunks.len() <= 1);
        for_each(&small, SMALL_IN_FLIGHT, |entry| self.make(entry)).await?;
        for_each(&large, 1, |entry| self.make(entry)).await?;
        let first_names = &first_names;
        let link = |entry: &'a Entry| async move {
            Ok(files.make_hard_link(first_names[&entry.info.inode], &entry.path).await.map(drop)?)
        };
        for_each(&links, SMALL_IN_FLIGHT, link).await?;
        // A directory may have more than its quota allows, and a file may have names below two quotas.
        for entry in &directories {
            let Some(quota) = &entry.quota else { continue };
            if !entry.path.is_empty() && (quota.bytes_max, quota.files_max) == (0, 0) {
                // Without a limit, the call would make no quota.
                files.set_counted_quota(&entry.path, Some(u64::MAX), None).await?;
            }
            files.set_counted_quota(&entry.path, Some(quota.bytes_max), Some(quota.files_max)).await?;
        }
        for level in levels.iter().rev() {
            if level[0].path.is_empty() {
                files.remove(mark).await?;
            }
            let set = |entry: &'a Entry| async move {
                Ok(files.set_exact(&entry.path, &exact(entry)).await.map(drop)?)
            };
            for_each(level, SMALL_IN_FLIGHT, set).await?;
        }
        Ok(())
    }

    /// Makes anything but a directory.
    async fn make(&self, entry: &Entry) -> Result<(), TransferError> {
        let (Entry { path, info, .. }, exact) = (entry, exact(entry));
        match info.kind() {
            FileKind::Regular => {
                let mut content = Content::new(&self.parts, entry);
                let progress = Some(Arc::clone(&self.done_bytes));
                let options = PutFileOptions { new: PRIVATE, inherits: false, progress };
                let stored = self.files.put_exact(path, &mut content, &options, Some(&exact)).await;
                return content.outcome(stored);
            }
            FileKind::Symlink => self.files.make_symlink(path, &info.target, PRIVATE, true).await?,
            _ => self.files.make_special(path, info.mode, info.device, PRIVATE).await?,
        };
        self.done_bytes.fetch_add(info.size_bytes, Ordering::Relaxed);
        Ok(self.files.set_exact(path, &exact).await.map(drop)?)
    }
}
