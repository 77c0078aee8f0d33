//! One open of a file. Other clients see its writes after a sync, a close or an unlock, and otherwise within a second.
//!
//! Invariant: if writes are lost, the next sync of each handle fails. Its writes and closes fail until then.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use xsan_protocol::mutation::Mutation;

use bytes::Bytes;
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{Lock, Refusal, SetLock, TestLock};

use super::change::Change;
use super::open::{Open, decide};
use super::{OnChange, Table, detach};
use crate::Result;
use crate::session::Session;

/// An open regular file. Clones are the same handle. It is closed in the background when the last one is dropped.
///
/// All calls fail with 358 `SessionEnded` once the service has fenced this client.
#[derive(Clone)]
pub struct File {
    pub(super) open: Arc<Open>,
    handle: Arc<Handle>,
    /// Another session has had the right to map it at this open. That session may have ended.
    pub(super) has_met_mapper: bool,
}

struct Handle {
    open: Arc<Open>,
    number: u64,
    /// The failures of the file that this handle need not report any more.
    reported: AtomicU64,
    has_written: AtomicBool,
}

impl Handle {
    /// The owners whose locks end with this handle.
    fn owners(&self) -> Vec<u64> {
        self.open
            .state()
            .owners
            .iter()
            .filter(|(_, at)| **at == self.number)
            .map(|(owner, _)| *owner)
            .collect()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let (file, number, owners) = (Arc::clone(&self.open), self.number, self.owners());
        let maps = file.mapping.is_used_by(number);
        if owners.is_empty() && !maps && file.session.files.leave(file.inode) {
            return;
        }
        // Without a runtime the process ends, and so does its session.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            for owner in owners {
                // Only the end of the session makes it fail, and that ends the locks too.
                let _ = set_lock(&file, number, whole_unlock(owner), false).await;
            }
            if maps {
                file.release_mapping(number).await;
            }
            while !file.session.files.leave(file.inode) {
                file.give_up().await;
            }
        });
    }
}

fn whole_unlock(owner: u64) -> Lock {
    Lock { owner, last: u64::MAX, ..Lock::default() }
}

async fn set_lock(file: &Open, handle: u64, lock: Lock, waits: bool) -> Result<()> {
    if lock.kind() == Kind::None && !file.state().owners.contains_key(&lock.owner) {
        return Ok(());
    } else if lock.kind() != Kind::Exclusive {
        file.publish().await;
    }
    // The kernel's ranges end at the highest signed number.
    let is_whole_unlock = lock.kind() == Kind::None && lock.first == 0 && lock.last >= i64::MAX as u64;
    if is_whole_unlock {
        file.state().owners.remove(&lock.owner);
    }
    let inode = decide(&file.session, SetLock { inode: file.inode, lock: Some(lock), waits }).await?;
    if !Mutation::LockKeepsCache.is_on() {
        file.adopt(&inode);
    }
    if lock.kind() != Kind::None {
        file.state().owners.insert(lock.owner, handle);
    }
    Ok(())
}

impl File {
    pub(super) fn new(session: &Arc<Session>, inode: u64, on_change: &OnChange) -> Self {
        let (open, number) = Table::enter(session, inode, on_change);
        let reported = AtomicU64::new(open.state().failure.0);
        let handle =
            Handle { open: Arc::clone(&open), number, reported, has_written: AtomicBool::new(false) };
        Self { open, handle: Arc::new(handle), has_met_mapper: false }
    }

    /// The number of its inode.
    pub fn inode(&self) -> u64 {
        self.open.inode
    }

    /// The session that has opened it. Another one knows nothing of the changes that this one has missed.
    pub fn session(&self) -> u64 {
        self.open.session.id
    }

    /// Fails once that session has ended.
    pub fn check_session(&self) -> Result<()> {
        self.open.session.check_alive()
    }

    /// Returns whether no other session may map the file for writing. With `writes`, none may until this handle ends.
    pub async fn claim_mapping(&self, writes: bool) -> Result<bool> {
        let handle = writes.then_some(self.handle.number);
        if !self.open.session.has_mapping_rights() || !writes && !self.has_met_mapper {
            return Ok(true);
        }
        self.run(async move |this| this.open.take_mapping(handle).await).await
    }

    /// Its creation has brought the right to map it. The kernel lets no other call find the name until then.
    pub(super) fn on_mapping_taken(&self) {
        self.open.mapping.add(self.handle.number);
    }

    /// A descriptor or a mapping of this handle ends, and it may be the last one.
    pub fn on_closing(&self) {
        self.open.mapping.on_closing(self.handle.number);
    }

    /// Tells the operator of a failed write whose program has got no error, such as one to a mapping.
    pub fn on_write_lost(&self, reason: &Refusal) {
        self.open.session.on_writes_lost(self.open.inode, reason);
    }

    /// The size, with the writes of this client.
    pub fn size_bytes(&self) -> u64 {
        self.open.state().size_bytes
    }

    /// The newest version of the content that this client knows.
    pub fn version(&self) -> u64 {
        self.open.state().inode.version
    }

    /// Whether the content has changed otherwise than by this client's writes, since the last call for this file.
    pub fn take_stale(&self) -> bool {
        std::mem::take(&mut self.open.state().is_stale)
    }

    /// Returns fewer bytes only at the end of the file. A call should ask for 1 MiB at most.
    pub async fn read(&self, offset: u64, length: u32) -> Result<Bytes> {
        // A read that is not polled would keep its turn at the session's locks.
        self.run(async move |this| this.open.read(offset, length.into()).await).await
    }

    /// Returns the first offset from `offset` on that has data, or that is a hole. The end of the file is a hole.
    pub async fn seek(&self, mut offset: u64, wants_data: bool) -> Result<Option<u64>> {
        self.run(async |this| {
            this.open.flush().await;
            Ok(())
        })
        .await?;
        let size = self.size_bytes();
        if offset >= size {
            return Ok(None);
        }
        while offset < size {
            match self.open.first_piece(offset..size).await? {
                (_, is_data) if is_data == wants_data => return Ok(Some(offset)),
                (piece, _) => offset = piece.end,
            }
        }
        Ok((!wants_data).then_some(size))
    }

    async fn run<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> F,
    ) -> Result<T> {
        detach(work(self.clone())).await
    }

    /// Fails if writes were lost that this handle has not reported yet.
    fn check(&self) -> Result<()> {
        let (count, refusal) = &self.open.state().failure;
        if self.handle.reported.load(Ordering::Relaxed) < *count { Err(refusal.clone()) } else { Ok(()) }
    }

    /// Like `check`, but only once for each loss.
    fn report(&self) -> Result<()> {
        let (count, refusal) = &self.open.state().failure;
        if self.handle.reported.swap(*count, Ordering::Relaxed) < *count {
            Err(refusal.clone())
        } else {
            Ok(())
        }
    }

    async fn change(&self) -> Result<Change<'_>> {
        self.handle.has_written.store(true, Ordering::Relaxed);
        Change::begin(&self.open, self.handle.reported.load(Ordering::Relaxed)).await
    }

    async fn published(&self) -> Result<()> {
        self.open.publish().await;
        self.report()
    }

    /// Writes to memory, unless space may be missing. Without an offset, it writes at the true end. Returns the offset.
    pub async fn write(&self, offset: Option<u64>, data: Bytes) -> Result<u64> {
        if data.is_empty() {
            return Ok(offset.unwrap_or_else(|| self.size_bytes()));
        }
        self.run(async move |this| this.change().await?.write(offset, data).await).await
    }

    /// Returns once the writes so far are on the volume. New extents and the size are not published yet.
    pub async fn write_through(&self) -> Result<()> {
        self.run(async |this| {
            this.open.flush().await;
            this.report()
        })
        .await
    }

    /// Returns once the writes so far survive any failure, and other clients see them.
    pub async fn sync(&self) -> Result<()> {
        self.run(async |this| this.published().await).await
    }

    /// The work of `close`: a sync, if this handle has changed the file. The handle stays usable.
    pub async fn finish(&self) -> Result<()> {
        if !self.handle.has_written.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.run(async |this| {
            let file = &this.open;
            // That spares the request for the delegation at the end of the handle.
            if file.session.files.has_one_handle(file.inode) && file.state().modified.is_some() {
                file.give_up().await;
            }
            file.publish().await;
            // A child that has inherited the descriptor also closes it, and never looks at the error.
            this.check()
        })
        .await
    }

    /// Truncates or extends the file, and syncs it.
    pub async fn set_size(&self, size_bytes: u64) -> Result<()> {
        self.run(async move |this| {
            this.change().await?.set_size(size_bytes).await?;
            this.published().await
        })
        .await
    }

    /// Makes a range a hole, and syncs the file. Its size stays.
    pub async fn punch(&self, offset: u64, length: u64) -> Result<()> {
        self.run(async move |this| {
            this.change().await?.punch(offset, length).await?;
            this.published().await
        })
        .await
    }

    /// Gives a range its space by writing zeroes to its holes, and syncs the file. It may grow.
    pub async fn allocate(&self, offset: u64, length: u64) -> Result<()> {
        self.run(async move |this| {
            this.change().await?.fill(offset, length).await?;
            this.published().await
        })
        .await
    }

    /// Sets or releases a lock. Afterwards, reads see the writes of earlier holders.
    ///
    /// # Errors
    /// 382 `RangeLocked`; with `waits` only after half a second.
    pub async fn lock(&self, lock: Lock, waits: bool) -> Result<()> {
        self.run(async move |this| set_lock(&this.open, this.handle.number, lock, waits).await).await
    }

    /// Releases all locks of an owner on this file.
    pub async fn unlock_all(&self, owner: u64) -> Result<()> {
        if !self.open.state().owners.contains_key(&owner) {
            return Ok(());
        }
        self.lock(whole_unlock(owner), false).await
    }

    /// The owners that have used this handle for their last lock. Their locks end with it, in the background.
    pub fn lock_owners(&self) -> Vec<u64> {
        self.handle.owners()
    }

    /// Returns a lock that is in the way of `lock`, or one of the kind `None`.
    pub async fn test_lock(&self, lock: Lock) -> Result<Lock> {
        self.open.session.call(None, TestLock { inode: self.open.inode, lock: Some(lock) }).await
    }
}
