//! A model of the extents that a session owns. It follows `session/extents.rs` of metadata/gateway.
//!
//! Its allocations are smaller than the real ones, so that addresses are reused within a short run.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use xsan_meta_core::limits::{LARGE_BYTES, PAGE};
use xsan_meta_core::proto::allocate::Purpose;
use xsan_meta_core::proto::{Allocate, Extent, Release};

use super::Result;
use super::session::Session;
use crate::data_volume::Io;
use crate::runtime::Lock;

const SMALL_ALLOCATION_BYTES: u64 = 96 << 10;
const ZEROING_ALLOCATION_BYTES: u64 = 6 << 20;

#[derive(Default)]
pub struct Space {
    /// Unwritten, for small contents.
    small: RefCell<VecDeque<Extent>>,
    refill: Lock,
    /// To be given back with the next beat.
    returned: RefCell<Release>,
}

fn take_front(list: &mut VecDeque<Extent>, bytes: u64) -> Option<Extent> {
    let first = list.front_mut()?;
    let taken = Extent { offset: first.offset, length: first.length.min(bytes) };
    *first = (taken.end()..first.end()).into();
    list.pop_front_if(|rest| rest.length == 0);
    Some(taken)
}

/// The extents of one content. Unless the service has taken them, they go back when it is dropped.
pub struct Reservation {
    pub session: Rc<Session>,
    pub written: Vec<Extent>,
    spare: VecDeque<Extent>,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let mut returned = self.session.space.returned.borrow_mut();
        returned.zeroed.extend(self.spare.drain(..));
        returned.dirty.append(&mut self.written);
    }
}

impl Reservation {
    /// Writes a content whose first page holds `page`.
    pub async fn write(session: Rc<Session>, mut page: u64, size_bytes: u64) -> Result<Self> {
        let mut this = Self { session, written: Vec::new(), spare: VecDeque::new() };
        let mut missing = size_bytes.next_multiple_of(PAGE);
        while missing > 0 {
            let extent = if size_bytes < LARGE_BYTES {
                this.session.next_small(missing).await?
            } else {
                this.next_large(missing).await?
            };
            extent.append_to(&mut this.written);
            this.session.io(extent, Io::Write(page)).await?;
            (page, missing) = (page + extent.length / PAGE, missing - extent.length);
        }
        Ok(this)
    }

    async fn next_large(&mut self, bytes: u64) -> Result<Extent> {
        if self.spare.is_empty() {
            self.spare.extend(self.session.allocate(Purpose::Large, bytes).await?);
        }
        Ok(take_front(&mut self.spare, bytes).expect("an allocation has an extent"))
    }
}

impl Session {
    async fn allocate(&self, purpose: Purpose, bytes: u64) -> Result<Vec<Extent>> {
        Ok(self.exchange(None, None, Allocate { purpose: purpose.into(), bytes }).await?.extents)
    }

    async fn next_small(&self, bytes: u64) -> Result<Extent> {
        let _refill = self.space.refill.acquire().await;
        if self.space.small.borrow().is_empty() {
            let new = self.allocate(Purpose::Small, SMALL_ALLOCATION_BYTES).await?;
            self.space.small.borrow_mut().extend(new);
        }
        Ok(take_front(&mut self.space.small.borrow_mut(), bytes).expect("an allocation has an extent"))
    }

    /// If this fails, the session has ended, and the service takes all its extents.
    async fn release(&self, release: Release) {
        if release != Release::default() {
            let _ = self.exchange(None, None, release).await;
        }
    }

    pub fn give_back(self: &Rc<Self>) {
        let (session, returned) = (Rc::clone(self), self.space.returned.take());
        if returned != Release::default() {
            self.gateway.process.spawn(async move { session.release(returned).await });
        }
    }

    pub async fn give_back_all(&self) {
        let mut all = self.space.returned.take();
        all.zeroed.extend(self.space.small.take());
        self.release(all).await;
    }

    pub async fn zero_dirty(&self) -> Result<()> {
        loop {
            let zeroed = self.allocate(Purpose::Zeroing, ZEROING_ALLOCATION_BYTES).await?;
            if zeroed.is_empty() {
                return Ok(());
            }
            for extent in &zeroed {
                self.io(*extent, Io::Zero).await?;
            }
            self.release(Release { zeroed, dirty: Vec::new() }).await;
        }
    }
}
