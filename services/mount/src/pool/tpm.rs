//! The directory in which swtpm keeps the state of a guest's TPM. Its content is one file of the pool (`xsan_protocol::tpm`).
//!
//! No list shows the directory. The node links libvirt's directory for this TPM to it.
//! An open file in it is an open of that volume, so swtpm's lock file keeps the connection.
//!
//! Invariants
//! - Each change is on stable media before its answer, because swtpm never syncs.
//! - Nothing is cached. So this host sees the changes of the guest's last host, and a new worker needs no record.

use std::time::{Duration, Instant};

use fuser::{FileAttr, FileType, INodeNo};
use xsan_common::host::process;
use xsan_protocol::checksum::crc32c;
use xsan_protocol::error::Code;
use xsan_protocol::proto::TpmFiles;
use xsan_protocol::tpm::{self, DIRECTORY_ENDING, Header, SLOT_BYTES};
use xsan_protocol::units::PAGE_SIZE;

use super::calls::{Errno, WAIT_MAX};
use super::file::File;
use super::handles::Handles;
use super::names::{self, Entry, Names, VALID};
use crate::signals;

/// The directory has the number of its volume, plus this.
const DIRECTORY: u64 = 1 << 61;
/// A file has the number of its volume, plus a hash of its name, plus this.
const FILE: u64 = 1 << 62;
/// swtpm creates and locks this file before its guest holds anything. So it always exists, and is empty.
const LOCK: &str = ".lock";
const FULL_RETRY: Duration = Duration::from_secs(1);

pub const fn is_inside(ino: u64) -> bool {
    ino >= DIRECTORY
}

/// The file of the pool that has the content of `ino`.
pub const fn file_of(ino: u64) -> u64 {
    if is_inside(ino) { names::file_of(names::volume_of(ino)) } else { ino }
}

/// The time until which the kernel may use an answer. A rename gives a file another number.
pub const fn validity(ino: u64) -> Duration {
    if ino >= FILE { Duration::ZERO } else { VALID }
}

fn number(directory: u64, name: &str) -> u64 {
    FILE | u64::from(crc32c(name.as_bytes()) >> 3) << 32 | u64::from(names::volume_of(directory))
}

fn content(files: &mut TpmFiles, ino: u64) -> Result<&mut Vec<u8>, Errno> {
    let found = files.files.iter_mut().find(|(name, _)| number(ino, name) == ino);
    found.map(|(_, content)| content).ok_or(libc::ENOENT)
}

fn resize(content: &mut Vec<u8>, length: u64) -> Result<(), Errno> {
    if length > u64::from(SLOT_BYTES) {
        return Err(libc::EFBIG);
    }
    content.resize(length as usize, 0);
    Ok(())
}

#[derive(Clone)]
pub struct Directories {
    pub names: Names,
    pub handles: Handles,
}

impl Directories {
    /// Returns the newest state that is whole, with its seq.
    ///
    /// # Errors
    /// `EIO`: there is none. With an empty directory, swtpm would make a new TPM.
    async fn load(&self, file: &File) -> Result<(u64, TpmFiles), Errno> {
        let mut slots = Vec::new();
        for offset in [0, u64::from(SLOT_BYTES)] {
            slots
                .extend(Header::peek(&file.read(offset, PAGE_SIZE as u32).await?).map(|slot| (slot, offset)));
        }
        slots.sort_unstable();
        for ((_, bytes), offset) in slots.into_iter().rev() {
            if let Some((seq, files)) = tpm::decode(&file.read(offset, bytes).await?) {
                let run = process::run_of(signals::caller()).map_err(|_| libc::EIO)?;
                return Ok((seq, files.for_run(run.unwrap_or(0))));
            }
        }
        let name = self.names.name_of(file.ino())?;
        tracing::warn!(
            code = Code::InvalidArgument.number(),
            "{name} has no state of a TPM; restore it from a snapshot or a backup"
        );
        Err(libc::EIO)
    }

    async fn files(&self, ino: u64) -> Result<TpmFiles, Errno> {
        let (_, mut files) = self.load(&*self.handles.once(file_of(ino))?).await?;
        files.files.insert(LOCK.to_owned(), Vec::new());
        Ok(files)
    }

    async fn change(
        &self,
        ino: u64,
        change: impl FnOnce(&mut TpmFiles) -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let file = self.handles.once(file_of(ino))?;
        // The guest's last host may write until this one is admitted.
        file.ask_to_write().await?;
        let (seq, before) = self.load(&file).await?;
        let mut files = before.clone();
        change(&mut files)?;
        if files != before {
            let (offset, slot) = tpm::encode(seq + 1, &files).ok_or(libc::ENOSPC)?;
            // After one failed write, a TPM refuses all commands until its guest boots again.
            let started = Instant::now();
            while let Err(errno) = file.write(offset, &slot).await {
                if errno != libc::ENOSPC || started.elapsed() >= WAIT_MAX || signals::is_caller_killed() {
                    return Err(errno);
                }
                tokio::time::sleep(FULL_RETRY).await;
            }
        }
        // An earlier worker may have ended between its write and this flush.
        file.flush().await
    }

    /// `length`: that of a file. `None`: the directory.
    fn attributes(&self, ino: u64, length: Option<usize>, volume: FileAttr) -> FileAttr {
        let (uid, gid) = self.names.tpm_owner(file_of(ino));
        let (kind, perm) =
            if length.is_some() { (FileType::RegularFile, 0o600) } else { (FileType::Directory, 0o700) };
        let size = length.unwrap_or(0) as u64;
        FileAttr { ino: INodeNo(ino), size, blocks: size.div_ceil(512), kind, perm, uid, gid, ..volume }
    }

    /// Returns the present attributes of anything in the mount.
    pub async fn present(&self, ino: u64) -> Result<FileAttr, Errno> {
        let length = match ino {
            ..DIRECTORY => return self.names.present(ino).await,
            FILE.. if ino == number(ino, LOCK) => Some(0),
            FILE.. => Some(content(&mut self.files(ino).await?, ino)?.len()),
            _ => None,
        };
        Ok(self.attributes(ino, length, self.names.present(file_of(ino)).await?))
    }

    /// Finds the directory in its pool, or a file in the directory. `None`: the name is none of these.
    pub async fn look_up(&self, parent: u64, name: &str) -> Option<Result<FileAttr, Errno>> {
        if is_inside(parent) {
            return Some(self.present(number(parent, name)).await);
        }
        let file = name
            .strip_suffix(DIRECTORY_ENDING)
            .filter(|file| tpm::guest_of(&format!("/{file}")).is_some())?;
        let directory = |file: Entry| {
            self.attributes(DIRECTORY + u64::from(names::volume_of(file.ino)), None, file.attributes)
        };
        Some(self.names.look_up(parent, file).await.map(directory))
    }

    /// Returns the content of the directory, by number.
    pub async fn entries(&self, directory: u64) -> Result<Vec<Entry>, Errno> {
        let volume = self.names.present(file_of(directory)).await?;
        let entry = |(name, content): (String, Vec<u8>)| {
            let ino = number(directory, &name);
            Entry {
                ino,
                name,
                attributes: self.attributes(ino, Some(content.len()), volume),
                may_open_early: false,
            }
        };
        let mut entries = Vec::from_iter(self.files(directory).await?.files.into_iter().map(entry));
        entries.sort_unstable_by_key(|entry| entry.ino);
        Ok(entries)
    }

    /// All files have the owner of their directory, and fixed permissions.
    pub async fn set(
        &self,
        ino: u64,
        size: Option<u64>,
        uid: Option<u32>,
        gid: Option<u32>,
    ) -> Result<FileAttr, Errno> {
        if let Some(size) = size.filter(|_| ino != number(ino, LOCK)) {
            self.change(ino, |files| resize(content(files, ino)?, size)).await?;
        }
        if ino < FILE {
            let (old_uid, old_gid) = self.names.tpm_owner(file_of(ino));
            self.names.set_tpm_owner(file_of(ino), (uid.unwrap_or(old_uid), gid.unwrap_or(old_gid)));
        }
        self.present(ino).await
    }

    /// Returns the number of the file.
    pub async fn create(&self, directory: u64, name: String) -> Result<u64, Errno> {
        let ino = number(directory, &name);
        let create = |files: &mut TpmFiles| {
            files.files.insert(name, Vec::new());
            Ok(())
        };
        self.change(directory, create).await.map(|()| ino)
    }

    pub async fn remove(&self, directory: u64, name: &str) -> Result<(), Errno> {
        if name == LOCK {
            return Ok(());
        } else if name.starts_with("tpm") && name.ends_with(".permall") {
            // swtpm_setup deletes the state after any failure. libvirt runs it at each start to choose the banks of PCRs.
            return Err(libc::EPERM);
        }
        let remove = |files: &mut TpmFiles| {
            files.files.remove(name);
            Ok(())
        };
        self.change(directory, remove).await
    }

    pub async fn rename(&self, (from, name): (u64, &str), (to, new_name): (u64, &str)) -> Result<(), Errno> {
        if from != to || [name, new_name].contains(&LOCK) {
            return Err(if from == to { libc::EPERM } else { libc::EXDEV });
        }
        // The kernel has just found the file. If it is missing now, an earlier worker has renamed it.
        let rename = |files: &mut TpmFiles| {
            let moved = files.files.remove(name).map(|content| (new_name.to_owned(), content));
            files.files.extend(moved);
            if files.files.contains_key(new_name) { Ok(()) } else { Err(libc::ENOENT) }
        };
        self.change(from, rename).await
    }

    pub async fn read(&self, ino: u64, offset: u64, length: u32) -> Result<Vec<u8>, Errno> {
        let mut files = self.files(ino).await?;
        let rest = content(&mut files, ino)?.iter().skip(usize::try_from(offset).unwrap_or(usize::MAX));
        Ok(rest.take(length as usize).copied().collect())
    }

    pub async fn write(&self, ino: u64, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let write = |files: &mut TpmFiles| {
            let content = content(files, ino)?;
            resize(content, offset.saturating_add(data.len() as u64).max(content.len() as u64))?;
            content[offset as usize..][..data.len()].copy_from_slice(data);
            Ok(())
        };
        self.change(ino, write).await
    }
}
