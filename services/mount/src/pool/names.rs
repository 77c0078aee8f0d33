//! Names: the volumes of libvirt pools as files and directories.
//!
//! The number of a file follows from that of its volume, so it never changes, and is never used again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;
use xsan_client::{CLOSE_WAIT, ClientError, ControlClient, once_closed};
use xsan_common::net::sockets::kvm_group;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{
    Access, Ahead, CreateVolumeRequest, FileResize, FileUse, ListPoolReply, ListPoolRequest,
    NoteHeaderRequest, ResizeFileRequest, ResizeVolumeRequest, TaskKind, UseFileRequest, Volume,
};
use xsan_protocol::units::SECTOR_SIZE;

use super::calls::{Errno, for_content, for_names, if_supported};
use super::records::{Records, RecordsError, Table};

mod owners;
mod space;

use owners::Owner;

/// The directory of all libvirt pools.
pub const ROOT: u64 = 1;
/// A directory has the number of its parent volume, plus this.
const DIRECTORY: u64 = 1 << 40;
/// A file has the number of its volume, plus this.
const FILE: u64 = 1 << 32;
/// The best size of a request, which programs take from here.
const BLOCK: u32 = 1 << 20;

#[derive(Clone)]
pub struct Names {
    client: ControlClient,
    known: Arc<Known>,
    /// The group that may use the files, besides root.
    group: u32,
}

/// Names and owners, by the numbers that the kernel asks for.
struct Known {
    /// The names of volumes, and those of libvirt pools.
    names: Table<String>,
    /// Owners that the cluster does not have.
    owners: Table<Owner>,
    /// The user and group of swtpm, by the file of its TPM. They differ between hosts, and libvirt sets them at each start.
    tpm_owners: Table<(u32, u32)>,
    /// The last growth ahead of each file. It stays after its end, because an older answer may still name it.
    lengths: Table<Length>,
    /// Excludes changes of owners while one of `owners` moves to the cluster.
    publishing: RwLock<()>,
    /// The name of this host's node.
    node: String,
}

/// The length of a file while its volume is ahead with this token.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Length {
    pub token: u64,
    pub bytes: u64,
}

/// A file or a libvirt pool that was found.
#[derive(Clone, Debug)]
pub struct Entry {
    pub ino: u64,
    pub name: String,
    pub attributes: FileAttr,
    /// Whether it has content, and an open on this host keeps no other client out.
    pub may_open_early: bool,
}

/// Returns the number of a file's volume, or of a directory's parent volume. `ROOT` has none.
pub const fn volume_of(ino: u64) -> u32 {
    (ino % FILE) as u32
}

pub const fn file_of(volume: u32) -> u64 {
    FILE + volume as u64
}

/// Returns the size in whole sectors.
pub fn whole_sectors(size_bytes: u64) -> u64 {
    size_bytes.next_multiple_of(u64::from(SECTOR_SIZE))
}

impl Names {
    pub fn load(client: ControlClient, node: String, records: &Records) -> Result<Self, RecordsError> {
        let (names, owners) = (records.table("names")?, records.table("owners")?);
        let (tpm_owners, lengths) = (records.table("tpm-owners")?, records.table("lengths")?);
        let known = Known { names, owners, tpm_owners, lengths, publishing: RwLock::default(), node };
        Ok(Self { client, known: Arc::new(known), group: kvm_group().unwrap_or(0) })
    }

    /// The full name of a volume, or the name of a libvirt pool.
    pub fn name_of(&self, ino: u64) -> Result<String, Errno> {
        self.known.names.get(ino).ok_or(libc::ENOENT)
    }

    async fn list(&self, pool: &str, file: &str) -> Result<ListPoolReply, Errno> {
        for_names(pool, || self.client.list_pool(pool, file)).await
    }

    /// Lists all files of a libvirt pool, or all pools if `pool` is empty. Forgets what other hosts have deleted.
    async fn list_all(&self, pool: &str) -> Result<ListPoolReply, Errno> {
        // Only names from before the request can be missing in its answer because they are gone.
        let earlier = self.known.names.select(|_| true);
        let reply = self.list(pool, "").await?;
        let files = BTreeSet::from_iter(reply.files.iter().map(|file| FILE + u64::from(file.id)));
        let is_gone = |(ino, name): &(u64, String)| {
            let (of_pool, file) = name.split_once('/').unwrap_or((name, ""));
            match pool {
                "" => !reply.parents.iter().any(|parent| parent.libvirt_pool == of_pool),
                _ => of_pool == pool && !file.is_empty() && !files.contains(ino),
            }
        };
        self.forget(earlier.into_iter().filter(is_gone));
        Ok(reply)
    }

    /// Forgets files and directories, unless they have got another name meanwhile.
    fn forget(&self, gone: impl IntoIterator<Item = (u64, String)>) {
        for (ino, name) in gone {
            if self.known.names.remove_if(ino, |known| *known == name) {
                self.known.owners.remove(ino);
                self.known.tpm_owners.remove(ino);
                self.known.lengths.remove(ino);
            }
        }
    }

    fn attributes(&self, ino: u64, volume: &Volume, is_directory: bool, reply: &ListPoolReply) -> FileAttr {
        let owner = self.owner(ino, is_directory, reply);
        let created = UNIX_EPOCH + Duration::from_millis(volume.created_unix_ms);
        let exact = reply.ahead.get(&volume.id).and_then(|ahead| {
            let own = self.recorded_length(ino).filter(|own| own.token == ahead.token)?;
            Some(own.bytes.max(ahead.least_bytes))
        });
        FileAttr {
            ino: INodeNo(ino),
            size: if is_directory { 0 } else { exact.unwrap_or(volume.size_bytes) },
            blocks: if is_directory { 0 } else { space::sectors(volume, reply) },
            atime: created,
            mtime: created,
            ctime: created,
            crtime: created,
            kind: if is_directory { FileType::Directory } else { FileType::RegularFile },
            perm: owner.mode,
            nlink: if is_directory { 2 } else { 1 },
            uid: owner.uid,
            gid: owner.gid,
            rdev: 0,
            blksize: BLOCK,
            flags: 0,
        }
    }

    /// Records the names of files, and returns the number of the last one.
    fn remember(&self, volumes: &[Volume]) -> Option<u64> {
        let ino = |volume: &Volume| FILE + u64::from(volume.id);
        self.known.names.insert_all(volumes.iter().map(|volume| (ino(volume), volume.name.clone())));
        volumes.last().map(ino)
    }

    fn files(&self, reply: &ListPoolReply) -> Vec<Entry> {
        self.remember(&reply.files);
        let entry = |volume: &Volume| {
            let ino = FILE + u64::from(volume.id);
            let name = volume.name.split_once('/').map_or("", |(_, file)| file).to_owned();
            let may_open_early = volume.size_bytes > 0 && volume.access() != Access::Exclusive;
            Entry { ino, name, attributes: self.attributes(ino, volume, false, reply), may_open_early }
        };
        reply.files.iter().map(entry).collect()
    }

    fn directories(&self, reply: &ListPoolReply) -> Vec<Entry> {
        let entry = |parent: &Volume| {
            let ino = DIRECTORY + u64::from(parent.id);
            let name = parent.libvirt_pool.clone();
            self.known.names.insert(ino, name.clone());
            Entry { ino, name, attributes: self.attributes(ino, parent, true, reply), may_open_early: false }
        };
        reply.parents.iter().map(entry).collect()
    }

    /// Returns a file, or the directory of the libvirt pool if `file` is empty, and the answer that describes it.
    async fn entry(&self, pool: &str, file: &str) -> Result<(Entry, ListPoolReply), Errno> {
        // A name that no file can have spares the list of all files.
        let reply = self.list(pool, if file.is_empty() { "/" } else { file }).await?;
        let mut entries = if file.is_empty() { self.directories(&reply) } else { self.files(&reply) };
        Ok((entries.pop().ok_or(libc::ENOENT)?, reply))
    }

    pub async fn look_up(&self, directory: u64, name: &str) -> Result<Entry, Errno> {
        if directory == ROOT {
            return Ok(self.entry(name, "").await?.0);
        }
        Ok(self.entry(&self.name_of(directory)?, name).await?.0)
    }

    /// Returns the present attributes of a file or directory.
    pub async fn present(&self, ino: u64) -> Result<FileAttr, Errno> {
        Ok(self.find(ino).await?.0)
    }

    async fn find(&self, ino: u64) -> Result<(FileAttr, ListPoolReply), Errno> {
        if ino == ROOT {
            let reply = ListPoolReply::default();
            return Ok((self.attributes(ROOT, &Volume::default(), true, &reply), reply));
        }
        let name = self.name_of(ino)?;
        let (pool, file) = name.split_once('/').unwrap_or((&name, ""));
        let (entry, reply) = self.entry(pool, file).await?;
        // Another host may have replaced the file by one with the same name.
        if entry.ino == ino { Ok((entry.attributes, reply)) } else { Err(libc::ESTALE) }
    }

    /// Returns the volume of an open file. Waits while the node's control process does not answer.
    pub async fn of_open_file(&self, ino: u64) -> Result<Volume, Errno> {
        Ok(self.find_open(ino).await?.0)
    }

    /// Returns the size of an open file's volume, and whether that is ahead of the file.
    pub async fn size_of(&self, ino: u64) -> Result<(u64, Option<Ahead>), Errno> {
        self.find_open(ino).await.map(|(volume, ahead)| (volume.size_bytes, ahead))
    }

    async fn find_open(&self, ino: u64) -> Result<(Volume, Option<Ahead>), Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let (pool, file) = name.split_once('/').ok_or(libc::EISDIR)?;
        let request = || ListPoolRequest { pool: pool.to_owned(), file: file.to_owned(), skips_space: true };
        let mut reply = for_content(&name, || self.client.ask_pool(request())).await?;
        let volume = reply.files.pop().filter(|volume| file_of(volume.id) == ino).ok_or(libc::ESTALE)?;
        Ok((volume, reply.ahead.remove(&volume_of(ino))))
    }

    pub fn record_length(&self, ino: u64, length: Length) {
        self.known.lengths.insert(ino, length);
    }

    pub fn recorded_length(&self, ino: u64) -> Option<Length> {
        self.known.lengths.get(ino)
    }

    /// Whether an import or a restore has the file, or has left it incomplete.
    pub async fn is_imported(&self, ino: u64) -> Result<bool, Errno> {
        let name = self.name_of(ino)?;
        let (tasks, object) =
            (for_names(&name, || self.client.list_tasks()).await?, format!("volume {name}"));
        let mut kinds = tasks.iter().filter(|task| task.object == object).map(|task| task.kind());
        Ok(kinds.any(|kind| matches!(kind, TaskKind::Import | TaskKind::Restore)))
    }

    /// Waits for the end of sessions that were just closed.
    ///
    /// # Errors
    /// `EBUSY`: a client has the file open.
    pub async fn wait_closed(&self, ino: u64) -> Result<(), Errno> {
        let until = Instant::now() + CLOSE_WAIT;
        while !self.of_open_file(ino).await?.attached_nodes.is_empty() {
            if Instant::now() >= until {
                return Err(libc::EBUSY);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Returns the content of a directory, by number.
    pub async fn entries(&self, directory: u64) -> Result<Vec<Entry>, Errno> {
        let mut entries: Vec<Entry> = if directory == ROOT {
            self.directories(&self.list_all("").await?)
        } else {
            self.files(&self.list_all(&self.name_of(directory)?).await?)
        };
        entries.sort_unstable_by_key(|entry| entry.ino);
        Ok(entries)
    }

    /// Returns the size of a libvirt pool and its used part, or the size of all pools.
    pub async fn space(&self, ino: u64) -> Result<(u64, u64), Errno> {
        if ino == ROOT {
            return Ok((self.list("", "").await?.parents.iter().map(|parent| parent.size_bytes).sum(), 0));
        }
        let name = self.name_of(ino)?;
        let pool = name.split_once('/').map_or(name.as_str(), |(pool, _)| pool);
        Ok(space::of_pool(&self.list_all(pool).await?))
    }

    /// Asks the cluster for the volume that has a name now.
    async fn named(&self, name: &str) -> Result<Option<Volume>, ClientError> {
        match self.client.get_volume(name).await {
            Err(error) if error.code() == Code::VolumeNotFound => Ok(None),
            status => Ok(status?.volume),
        }
    }

    /// Creates an empty file, and returns its number.
    pub async fn create(&self, directory: u64, name: &str) -> Result<u64, Errno> {
        if directory == ROOT {
            return Err(libc::EPERM);
        }
        let name = format!("{}/{name}", self.name_of(directory)?);
        let may_exist = AtomicBool::new(false);
        let create = async || {
            // An attempt without an answer may have created the file.
            if may_exist.load(Ordering::Relaxed)
                && let Some(volume) = self.named(&name).await?.filter(|volume| volume.size_bytes == 0)
            {
                return Ok(volume);
            }
            let request = CreateVolumeRequest { name: name.clone(), ..CreateVolumeRequest::default() };
            let created = self.client.create_volume(request).await;
            let is_open = |error: &ClientError| error.is_uncertain() || error.code() == Code::NoQuorum;
            may_exist.fetch_or(created.as_ref().is_err_and(is_open), Ordering::Relaxed);
            created
        };
        self.remember(&[for_names(&name, &create).await?]).ok_or(libc::EIO)
    }

    /// Repeats a change that takes a name from a file, until the cluster answers or the file has lost that name.
    ///
    /// An attempt without an answer may have been carried out. Its repetition must not hit a new file with that name.
    async fn end_name<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        ino: u64,
        name: &str,
        change: impl Fn() -> F,
    ) -> Result<Option<T>, Errno> {
        let is_repeated = AtomicBool::new(false);
        let attempt = || async {
            if is_repeated.swap(true, Ordering::Relaxed)
                && self.named(name).await?.is_none_or(|volume| volume.id != volume_of(ino))
            {
                return Ok(None);
            }
            once_closed(&change).await.map(Some)
        };
        for_names(name, attempt).await
    }

    pub async fn remove(&self, directory: u64, name: &str) -> Result<(), Errno> {
        let ino = self.look_up(directory, name).await?.ino;
        let name = format!("{}/{name}", self.name_of(directory)?);
        self.end_name(ino, &name, || self.client.delete_volume(&name)).await?;
        self.forget(self.known.names.select(|known| *known == name));
        Ok(())
    }

    pub async fn rename(&self, (from, name): (u64, &str), (to, new_name): (u64, &str)) -> Result<(), Errno> {
        let ino = self.look_up(from, name).await?.ino;
        let name = format!("{}/{name}", self.name_of(from)?);
        let new_name = format!("{}/{new_name}", self.name_of(to)?);
        let renamed = match self.end_name(ino, &name, || self.client.rename_volume(&name, &new_name)).await? {
            Some(renamed) => renamed,
            None => {
                let found = for_names(&new_name, || self.named(&new_name)).await?;
                found.filter(|volume| volume.id == volume_of(ino)).ok_or(libc::ENOENT)?
            }
        };
        self.remember(&[renamed]);
        Ok(())
    }

    /// Asks whether a process may use a file. Returns the run of the guest that it is, or 0.
    ///
    /// # Errors
    /// `EBUSY`: a guest holds the file.
    pub async fn use_file(&self, ino: u64, pid: u32, kind: FileUse) -> Result<u64, Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let request = UseFileRequest { volume: volume_of(ino), pid, r#use: kind.into() };
        let ask = async || if_supported(self.client.use_file(request).await);
        let run = match kind {
            FileUse::Write | FileUse::Shrink => for_content(&name, &ask).await?,
            _ => for_names(&name, &ask).await?,
        };
        Ok(run.unwrap_or(0))
    }

    /// Records the other files that the header of an open file names.
    ///
    /// Returns whether the cluster keeps such records yet.
    pub async fn note_header(&self, ino: u64, header: Vec<u8>) -> Result<bool, Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let request = NoteHeaderRequest { name: name.clone(), header };
        let note = async || if_supported(self.client.note_header(request.clone()).await);
        Ok(for_content(&name, &note).await?.is_some())
    }

    /// Changes the size of an open file's volume. To shrink it, the caller has removed the data behind the new end.
    pub async fn resize(&self, ino: u64, request: ResizeFileRequest) -> Result<(), Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let request = ResizeFileRequest { volume: volume_of(ino), ..request };
        let resize = async || {
            if if_supported(once_closed(|| self.client.resize_file(request)).await)?.is_some() {
                return Ok(());
            }
            let (size_bytes, allow_shrink) = (request.size_bytes, request.kind() == FileResize::Shrink);
            let request = ResizeVolumeRequest { name: name.clone(), size_bytes, allow_shrink };
            match once_closed(|| self.client.resize_volume(request.clone())).await {
                // Another host has made the file larger meanwhile.
                Err(error) if error.code() == Code::ShrinkLosesData => Ok(()),
                result => result.map(drop),
            }
        };
        for_content(&name, &resize).await
    }
}

/// The time until which the kernel may use an answer.
pub const VALID: Duration = Duration::from_secs(1);
