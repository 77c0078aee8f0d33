//! Names: the volumes of pools as files and directories.
//!
//! The number of a file follows from that of its volume, so it never changes, and is never used again.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use fuser::{FileAttr, FileType, INodeNo};
use serde::{Deserialize, Serialize};
use xsan_client::{ClientError, ControlClient};
use xsan_nodekit::sockets::kvm_group;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CreateVolumeRequest, ListPoolReply, ResizeVolumeRequest, Volume};
use xsan_protocol::units::SECTOR_SIZE;

use super::records::{Records, RecordsError, Table};
use crate::closing::{CLOSE_WAIT, once_closed};

/// The directory of all pools.
pub const ROOT: u64 = 1;
/// A directory has the number of its parent volume, plus this.
const DIRECTORY: u64 = 1 << 40;
/// A file has the number of its volume, plus this.
const FILE: u64 = 1 << 32;
/// The best size of a request, which programs take from here.
const BLOCK: u32 = 1 << 20;

/// How long a request for an open file waits for the node. Programs cannot be killed meanwhile.
pub const WAIT_MAX: Duration = Duration::from_secs(600);

/// An error number of the operating system.
pub type Errno = i32;

/// Owner and permissions of a file. They are kept as long as the mount.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Owner {
    uid: u32,
    gid: u32,
    mode: u16,
}

#[derive(Clone)]
pub struct Names {
    client: ControlClient,
    known: Arc<Known>,
    /// The group that may use the files, besides root.
    group: u32,
}

/// Names and owners, by the numbers that the kernel asks for.
struct Known {
    /// The names of volumes, and those of pools.
    names: Table<String>,
    owners: Table<Owner>,
}

/// A file or a pool that was found.
#[derive(Clone, Debug)]
pub struct Entry {
    pub ino: u64,
    pub name: String,
    pub attributes: FileAttr,
}

/// Returns the number for a failed call. Its message goes to the log, because the program gets only the number.
fn errno(object: &str, error: &ClientError) -> Errno {
    tracing::warn!(code = error.code().number(), "{object}: {error}");
    match error.code() {
        Code::VolumeExists | Code::AlreadyExists => libc::EEXIST,
        Code::VolumeNotFound | Code::NotFound => libc::ENOENT,
        Code::VolumeAttached | Code::HasSnapshots | Code::HasClones | Code::Busy => libc::EBUSY,
        Code::PoolFull | Code::StorageFull => libc::ENOSPC,
        Code::InvalidArgument => libc::EINVAL,
        Code::TooManyLocks => libc::ENOLCK,
        _ => libc::EIO,
    }
}

/// Whether the cluster may carry out the same call a little later.
const fn is_passing(code: Code) -> bool {
    matches!(code, Code::Unreachable | Code::Timeout | Code::NoQuorum | Code::Busy)
}

/// Returns the number of a file's volume.
pub fn volume_of(ino: u64) -> u32 {
    u32::try_from(ino - FILE).expect("files have the numbers of their volumes")
}

/// Returns the size in whole sectors.
pub fn whole_sectors(size_bytes: u64) -> u64 {
    size_bytes.next_multiple_of(u64::from(SECTOR_SIZE))
}

impl Names {
    pub fn load(client: ControlClient, records: &Records) -> Result<Self, RecordsError> {
        let known = Known { names: records.table("names")?, owners: records.table("owners")? };
        Ok(Self { client, known: Arc::new(known), group: kvm_group().unwrap_or(0) })
    }

    /// The full name of a volume, or the name of a pool.
    pub fn name_of(&self, ino: u64) -> Result<String, Errno> {
        self.known.names.get(ino).ok_or(libc::ENOENT)
    }

    async fn list(&self, pool: &str, file: &str) -> Result<ListPoolReply, Errno> {
        self.client.list_pool(pool, file).await.map_err(|error| errno(pool, &error))
    }

    fn attributes(&self, ino: u64, size: u64, created_unix_ms: u64, is_directory: bool) -> FileAttr {
        let default = Owner { uid: 0, gid: self.group, mode: if is_directory { 0o775 } else { 0o660 } };
        let owner = self.known.owners.get(ino).unwrap_or(default);
        let created = UNIX_EPOCH + Duration::from_millis(created_unix_ms);
        FileAttr {
            ino: INodeNo(ino),
            size,
            // Some programs take a file with less for one with holes only.
            blocks: size / u64::from(SECTOR_SIZE),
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

    fn file(&self, volume: &Volume) -> Entry {
        let ino = FILE + u64::from(volume.id);
        self.known.names.insert(ino, volume.name.clone());
        let name = volume.name.split_once('/').map_or("", |(_, file)| file).to_owned();
        Entry {
            ino,
            name,
            attributes: self.attributes(ino, volume.size_bytes, volume.created_unix_ms, false),
        }
    }

    fn directory(&self, parent: &Volume) -> Entry {
        let ino = DIRECTORY + u64::from(parent.id);
        let name = parent.libvirt_pool.clone();
        self.known.names.insert(ino, name.clone());
        Entry { ino, name, attributes: self.attributes(ino, 0, parent.created_unix_ms, true) }
    }

    pub async fn look_up(&self, directory: u64, name: &str) -> Result<Entry, Errno> {
        if directory == ROOT {
            let reply = self.list(name, "").await?;
            return reply.parents.first().map(|parent| self.directory(parent)).ok_or(libc::ENOENT);
        }
        let reply = self.list(&self.name_of(directory)?, name).await?;
        reply.files.first().map(|volume| self.file(volume)).ok_or(libc::ENOENT)
    }

    /// Returns the present attributes of a file or directory.
    pub async fn present(&self, ino: u64) -> Result<FileAttr, Errno> {
        if ino == ROOT {
            return Ok(self.attributes(ROOT, 0, 0, true));
        }
        let name = self.name_of(ino)?;
        let entry = match name.split_once('/') {
            None => self.look_up(ROOT, &name).await?,
            Some((pool, file)) => {
                let reply = self.list(pool, file).await?;
                reply.files.first().map(|volume| self.file(volume)).ok_or(libc::ENOENT)?
            }
        };
        // Another host may have replaced the file by one with the same name.
        if entry.ino == ino { Ok(entry.attributes) } else { Err(libc::ESTALE) }
    }

    /// Returns the volume of an open file. Waits while the node's control process does not answer.
    pub async fn of_open_file(&self, ino: u64) -> Result<Volume, Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let (pool, file) = name.split_once('/').ok_or(libc::EISDIR)?;
        let reply = self.patiently(&name, || self.client.list_pool(pool, file)).await?;
        let is_same = |volume: &Volume| FILE + u64::from(volume.id) == ino;
        reply.files.into_iter().find(is_same).ok_or(libc::ESTALE)
    }

    /// Repeats a call for an open file until the cluster answers: the guest would get an I/O error.
    pub async fn patiently<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        name: &str,
        call: impl Fn() -> F,
    ) -> Result<T, Errno> {
        let until = Instant::now() + WAIT_MAX;
        loop {
            match call().await {
                Err(error) if is_passing(error.code()) && Instant::now() < until => {
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
                result => return result.map_err(|error| errno(name, &error)),
            }
        }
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
            self.list("", "").await?.parents.iter().map(|parent| self.directory(parent)).collect()
        } else {
            let reply = self.list(&self.name_of(directory)?, "").await?;
            reply.files.iter().map(|volume| self.file(volume)).collect()
        };
        entries.sort_unstable_by_key(|entry| entry.ino);
        Ok(entries)
    }

    /// Returns the size limit of a pool and the sizes of its files together, or both of all pools.
    pub async fn space(&self, ino: u64) -> Result<(u64, u64), Errno> {
        if ino == ROOT {
            return Ok((self.list("", "").await?.parents.iter().map(|parent| parent.size_bytes).sum(), 0));
        }
        let name = self.name_of(ino)?;
        let pool = name.split_once('/').map_or(name.as_str(), |(pool, _)| pool);
        let reply = self.list(pool, "").await?;
        Ok((reply.parents.iter().map(|parent| parent.size_bytes).sum(), reply.used_bytes))
    }

    /// Creates an empty file.
    pub async fn create(&self, directory: u64, name: &str) -> Result<Entry, Errno> {
        if directory == ROOT {
            return Err(libc::EPERM);
        }
        let name = format!("{}/{name}", self.name_of(directory)?);
        let request = CreateVolumeRequest { name: name.clone(), ..CreateVolumeRequest::default() };
        let created = self.client.create_volume(request).await.map_err(|error| errno(&name, &error))?;
        Ok(self.file(&created))
    }

    pub async fn remove(&self, directory: u64, name: &str) -> Result<(), Errno> {
        let name = format!("{}/{name}", self.name_of(directory)?);
        once_closed(|| self.client.delete_volume(&name)).await.map_err(|error| errno(&name, &error))?;
        for (ino, _) in self.known.names.select(|known| *known == name) {
            self.known.names.remove(ino);
            self.known.owners.remove(ino);
        }
        Ok(())
    }

    pub async fn rename(&self, (from, name): (u64, &str), (to, new_name): (u64, &str)) -> Result<(), Errno> {
        let name = format!("{}/{name}", self.name_of(from)?);
        let new_name = format!("{}/{new_name}", self.name_of(to)?);
        let renamed = once_closed(|| self.client.rename_volume(&name, &new_name))
            .await
            .map_err(|error| errno(&name, &error))?;
        self.file(&renamed);
        Ok(())
    }

    /// Changes the size of an open file's volume. To shrink it, the caller has removed the data behind the new end.
    pub async fn resize(&self, ino: u64, size_bytes: u64, allow_shrink: bool) -> Result<(), Errno> {
        let name = self.name_of(ino).map_err(|_| libc::ESTALE)?;
        let resize = async || {
            let request = ResizeVolumeRequest { name: name.clone(), size_bytes, allow_shrink };
            match once_closed(|| self.client.resize_volume(request.clone())).await {
                // Another host has made the file larger meanwhile.
                Err(error) if error.code() == Code::ShrinkLosesData => Ok(()),
                result => result.map(drop),
            }
        };
        self.patiently(&name, &resize).await
    }

    /// Changes the owner or the permissions of a file. libvirt gives a guest's disks to the guest's user.
    pub fn change_owner(&self, now: &FileAttr, mode: Option<u32>, uid: Option<u32>, gid: Option<u32>) {
        let owner = Owner {
            uid: uid.unwrap_or(now.uid),
            gid: gid.unwrap_or(now.gid),
            mode: mode.map_or(now.perm, |mode| (mode & 0o7777) as u16),
        };
        self.known.owners.insert(now.ino.0, owner);
    }
}

/// The time until which the kernel may use an answer.
pub const VALID: Duration = Duration::from_secs(1);
