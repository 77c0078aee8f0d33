//! Locks of one file. They hold between the programs of all hosts, so that no guest is started twice.
//!
//! The cluster keeps them. The control plane decides when those of a dead host end.
//! `flock` locks a byte that `fcntl` cannot reach, so the two kinds do not conflict.
//!
//! When locks end
//! - The kernel reports each close of a file (flush), with the process. Its locks on the file end then.
//! - Locks of an open file description (OFD), which QEMU and `flock` use, end with its release. The kernel reports no unlock.
//! - This host was cut off, and another one needed the file. `confirm` finds that out.
//!
//! Invariant: no request reaches the volume for an open file that lost its locks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use xsan_client::ClientError;
use xsan_common::host::random;
use xsan_protocol::backoff::Backoff;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{FileLock, LockAction, LockFileReply, LockFileRequest};

use super::calls::{Errno, for_content};
use super::names::{Names, volume_of};
use super::records::Table;
use super::server::Server;
use crate::signals::Signals;

/// The last byte that a lock can have. Those of `fcntl` end before it.
pub const LAST: u64 = 1 << 63;
/// How long a refused lock is tried again. A program does not wait for the end of locks when it closes a file.
const RELEASE_WAIT: Duration = Duration::from_millis(200);
/// How long a program that closes a file waits for the end of its locks.
const UNLOCK_WAIT: Duration = Duration::from_secs(5);
/// Wait before the next attempt, at first and at last.
const RETRY: Duration = Duration::from_millis(50);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// An open file, through which locks are taken.
#[derive(Default)]
pub struct Holder {
    /// `None`: the file is open for one request only.
    pub handle: Option<u64>,
    /// Whether it has lost its locks. Its requests fail then.
    pub is_lost: AtomicBool,
}

/// A process or an open file that has locks.
#[derive(Clone)]
struct Owner {
    /// The kernel uses this number again for others. `None`: the file was closed, or has lost its locks.
    kernel: Option<u64>,
    number: u64,
    file: Arc<Holder>,
    has_locks: bool,
    /// A request failed, and may have been carried out.
    is_unknown: bool,
}

/// An owner as the next worker finds it. The record exists as long as the cluster may have a lock of the owner.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct OwnerRecord {
    pub ino: u64,
    /// `None`: the locks have to end.
    pub handle: Option<u64>,
    kernel: Option<u64>,
    /// Whether the owner certainly has a lock, unless it was lost.
    has_locks: bool,
    /// The open file has lost its locks. The record then stays until the file is closed.
    is_lost: bool,
}

/// A range of bytes, with its last one, and what a program wants to do with it.
#[derive(Clone, Copy, Debug)]
pub struct LockRequest {
    pub owner: u64,
    pub start: u64,
    pub end: u64,
    pub action: LockAction,
}

/// The locks of one file in the cluster.
#[derive(Clone)]
struct Shared {
    ino: u64,
    names: Names,
    server: Arc<Server>,
    records: Arc<Table<OwnerRecord>>,
}

pub struct Locks {
    shared: Shared,
    /// Held while a lock changes, and while all are compared with those of the cluster.
    change: tokio::sync::Mutex<()>,
    owners: Mutex<Vec<Owner>>,
}

impl Shared {
    fn message(&self, owner: u64, request: LockRequest) -> LockFileRequest {
        LockFileRequest {
            server: self.server.number,
            volume: volume_of(self.ino),
            owner,
            start: request.start,
            end: request.end,
            action: request.action as i32,
        }
    }

    async fn request(&self, owner: u64, request: LockRequest) -> Result<LockFileReply, Errno> {
        let name = self.names.name_of(self.ino).map_err(|_| libc::ESTALE)?;
        let message = self.message(owner, request);
        let call = async || {
            self.server.register().await?;
            self.server.client.lock_file(message).await
        };
        for_content(&name, call).await
    }

    /// Ends all locks of an owner, however long the cluster does not answer. A lock that stays would keep a guest
    /// from its next start.
    async fn unlock(self, owner: u64) {
        let all = LockRequest { owner, start: 0, end: LAST, action: LockAction::Unlock };
        // Without the file, or after another mount, the locks have ended.
        let has_ended = |error: &ClientError| {
            matches!(error.code(), Code::VolumeNotFound | Code::NotFound | Code::PoolServerReplaced)
        };
        while let Err(error) = self.server.client.lock_file(self.message(owner, all)).await
            && !has_ended(&error)
        {
            tokio::time::sleep(RETRY_MAX).await;
        }
        self.records.remove(owner);
    }

    fn record(&self, owner: &Owner, has_locks: bool) {
        let (kernel, is_lost) = (owner.kernel, owner.file.is_lost.load(Ordering::Relaxed));
        let handle = owner.file.handle.filter(|_| kernel.is_some() || is_lost);
        self.records.insert(owner.number, OwnerRecord { ino: self.ino, handle, kernel, has_locks, is_lost });
    }
}

impl Locks {
    pub fn new(ino: u64, names: Names, server: Arc<Server>, records: Arc<Table<OwnerRecord>>) -> Self {
        let shared = Shared { ino, names, server, records };
        Self { shared, change: tokio::sync::Mutex::default(), owners: Mutex::default() }
    }

    fn owners(&self) -> MutexGuard<'_, Vec<Owner>> {
        self.owners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes over an owner from the previous worker. Its locks end if its file is no longer open.
    pub fn restore(&self, number: u64, record: &OwnerRecord, file: Option<Arc<Holder>>) {
        let OwnerRecord { kernel, has_locks, is_lost, .. } = *record;
        match file {
            Some(file) => {
                file.is_lost.fetch_or(is_lost, Ordering::Relaxed);
                self.owners().push(Owner { kernel, number, file, has_locks, is_unknown: true });
            }
            None => drop(tokio::spawn(self.shared.clone().unlock(number))),
        }
    }

    /// Carries out one request of a program. Returns the locks that refuse it.
    async fn attempt(&self, file: &Arc<Holder>, request: LockRequest) -> Result<LockFileReply, Errno> {
        let _alone = self.change.lock().await;
        if matches!(request.action, LockAction::Shared | LockAction::Exclusive | LockAction::Unlock) {
            // After this change, a loss of the earlier locks could no longer be seen.
            self.find_lost().await?;
            if file.is_lost.load(Ordering::Relaxed) {
                return Err(libc::EIO);
            }
        }
        let known = self.owners().iter().find(|owner| owner.kernel == Some(request.owner)).cloned();
        let number = match (known, request.action) {
            (Some(owner), LockAction::Shared | LockAction::Exclusive | LockAction::Unlock) => {
                self.shared.record(&owner, owner.has_locks && request.action != LockAction::Unlock);
                owner.number
            }
            (Some(owner), _) => owner.number,
            (None, LockAction::Unlock) => return Ok(LockFileReply::default()),
            (None, LockAction::Shared | LockAction::Exclusive) => {
                let number = random::number();
                let file = Arc::clone(file);
                let kernel = Some(request.owner);
                let owner = Owner { kernel, number, file, has_locks: false, is_unknown: false };
                self.shared.record(&owner, false);
                self.owners().push(owner);
                number
            }
            (None, _) => random::number(),
        };
        let result = self.shared.request(number, request).await;
        let mut owners = self.owners();
        if let Some(owner) = owners.iter_mut().find(|owner| owner.number == number) {
            match (&result, request.action) {
                (Ok(reply), LockAction::Shared | LockAction::Exclusive) => {
                    owner.has_locks |= reply.locks.is_empty();
                }
                (Ok(reply), LockAction::Unlock) => owner.has_locks = !reply.locks.is_empty(),
                (Ok(_), _) => {}
                (Err(_), _) => owner.is_unknown = true,
            }
            self.shared.record(owner, owner.has_locks);
        }
        drop(owners);
        // For an unlock, these are the other locks of the same owner.
        result
            .map(|reply| if request.action == LockAction::Unlock { LockFileReply::default() } else { reply })
    }

    /// Carries out a request of a program. Returns a lock that refuses it.
    ///
    /// `waiting`: the signals of a program that waits for the lock.
    ///
    /// # Errors
    /// `EINTR`: the program got a signal while it waited.
    pub async fn change(
        &self,
        file: &Arc<Holder>,
        request: LockRequest,
        mut waiting: Option<Signals>,
    ) -> Result<Option<FileLock>, Errno> {
        let (started, mut backoff) = (Instant::now(), Backoff::new(RETRY, RETRY_MAX));
        loop {
            let reply = self.attempt(file, request).await?;
            let Some(refusing) = reply.locks.first() else { return Ok(None) };
            if waiting.is_none() && started.elapsed() >= RELEASE_WAIT {
                let name = self.shared.names.name_of(self.shared.ino).unwrap_or_default();
                tracing::info!("{name} is locked by {}; a program here is refused", reply.nodes.join(", "));
                return Ok(Some(*refusing));
            }
            let next = Instant::now() + if waiting.is_some() { backoff.next_delay() } else { RETRY };
            while Instant::now() < next {
                tokio::time::sleep(RETRY).await;
                if waiting.as_mut().is_some_and(Signals::has_signal) {
                    return Err(libc::EINTR);
                }
            }
        }
    }

    /// Ends the locks of a process that closes the file.
    pub async fn end_process(&self, kernel: u64) {
        self.end(|owner| owner.kernel == Some(kernel)).await;
    }

    /// Notes that a file is closed. The kernel may give its number to the next file at once.
    pub fn close_file(&self, file: &Arc<Holder>) {
        let mut owners = self.owners();
        let of_file = owners.iter_mut().filter(|owner| Arc::ptr_eq(&owner.file, file));
        of_file.for_each(|owner| owner.kernel = None);
    }

    /// Ends the locks that were taken through an open file.
    pub async fn end_file(&self, file: &Arc<Holder>) {
        self.end(|owner| Arc::ptr_eq(&owner.file, file)).await;
    }

    async fn end(&self, is_meant: impl Fn(&Owner) -> bool) {
        if !self.owners().iter().any(&is_meant) {
            return;
        }
        let _alone = self.change.lock().await;
        let ended: Vec<Owner> = self.owners().extract_if(.., |owner| is_meant(owner)).collect();
        for mut owner in ended {
            if !owner.has_locks && !owner.is_unknown {
                self.shared.records.remove(owner.number);
                continue;
            }
            owner.kernel = None;
            self.shared.record(&owner, false);
            let mut unlock = tokio::spawn(self.shared.clone().unlock(owner.number));
            // The program that closes the file waits for a moment only.
            let _ = tokio::time::timeout(UNLOCK_WAIT, &mut unlock).await;
        }
    }

    /// Finds the open files that have lost their locks. Called after the volume was opened, and before it is used.
    ///
    /// The order matters: the locks of a node that has the volume attached do not end against its will.
    pub async fn confirm(&self) -> Result<(), Errno> {
        let _alone = self.change.lock().await;
        self.find_lost().await
    }

    /// The caller holds `change`.
    async fn find_lost(&self) -> Result<(), Errno> {
        if !self.owners().iter().any(|owner| owner.has_locks) {
            return Ok(());
        }
        let list = LockRequest { owner: 0, start: 0, end: LAST, action: LockAction::List };
        let present = self.shared.request(0, list).await?;
        let is_present = |owner: &Owner| present.locks.iter().any(|lock| lock.owner == owner.number);
        for owner in self.owners().iter_mut().filter(|owner| owner.has_locks && !is_present(owner)) {
            let was_lost = owner.file.is_lost.swap(true, Ordering::Relaxed);
            (owner.kernel, owner.has_locks) = (None, false);
            self.shared.record(owner, false);
            if !was_lost {
                let name = self.shared.names.name_of(self.shared.ino).unwrap_or_default();
                let present =
                    if present.nodes.is_empty() { "nobody".into() } else { present.nodes.join(", ") };
                tracing::error!(
                    code = Code::LocksLost.number(),
                    "{name}: {}; {present} has locked it now, and a program here gets I/O errors",
                    Code::LocksLost.what()
                );
            }
        }
        Ok(())
    }
}
