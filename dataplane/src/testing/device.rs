//! A device in memory that loses unflushed writes, tears pages, flips bits and fails on request.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use xsan_formats::units::PAGE_SIZE;

use super::random::Random;
use crate::disk::buffers::Buffer;
use crate::disk::cipher::Cipher;
use crate::io::{Device, DiskAction, DiskCompletion, DiskError, DiskOk};
use crate::store::PLAIN_BYTES;

type Page = Arc<[u8]>;

/// The sectors of a page that reach the device, one bit each. A device writes only whole sectors atomically.
pub type Sectors = u8;
pub const NOTHING: Sectors = 0;
pub const WHOLE: Sectors = !0;
const SECTORS: usize = Sectors::BITS as usize;

/// Returns the old page with some of its sectors replaced by new ones.
fn torn(old: Option<&Page>, new: &[u8], landed: Sectors) -> Page {
    let mut page = old.map_or_else(|| vec![0; PAGE_SIZE], |old| old.to_vec());
    let sectors = page
        .as_chunks_mut::<{ PAGE_SIZE / SECTORS }>()
        .0
        .iter_mut()
        .zip(new.as_chunks::<{ PAGE_SIZE / SECTORS }>().0);
    for (_, (to, from)) in sectors.enumerate().filter(|(sector, _)| landed >> sector & 1 == 1) {
        to.copy_from_slice(from);
    }
    page.into()
}

/// Decides at random which sectors of each page reach the device.
///
/// Each call of this function picks a share of pages that are kept. In half of the cases some pages are torn.
fn some_sectors(random: &mut Random) -> impl FnMut() -> Sectors {
    let (kept, tears) = (random.below(101), random.one_in(2));
    move || match random.chance(kept) {
        true => WHOLE,
        false if tears && random.one_in(4) => random.below(1 << SECTORS) as Sectors,
        false => NOTHING,
    }
}

#[derive(Clone, Default)]
struct Inner {
    stable: BTreeMap<u64, Page>,
    /// Unflushed page writes in order: the number of the write, the page, and its content.
    volatile: VecDeque<(u64, u64, Page)>,
    current: BTreeMap<u64, Page>,
    /// Pages that cannot be read until they are written again.
    unreadable: BTreeSet<u64>,
    /// Number of reads that succeed before the next `failing_reads` reads fail.
    reads_to_failure: u64,
    failing_reads: u64,
    /// Number of page writes so far.
    written: u64,
    /// Number of page writes that will report success and change nothing.
    to_lose: u64,
    /// Number of page writes that will land `misdirected_by` pages further on.
    to_misdirect: u64,
    misdirected_by: u64,
    /// Numbers of page writes that were lost and that were misdirected.
    wrong: (u64, u64),
    fails: bool,
    /// The next flush fails, and the writes that it covers may be lost.
    flush_fails: bool,
    is_write_through: bool,
}

impl Inner {
    /// Loses unflushed writes, except the sectors that `keep` returns for each page.
    fn lose(&mut self, mut keep: impl FnMut() -> Sectors) {
        for (_, page, bytes) in std::mem::take(&mut self.volatile) {
            let landed = keep();
            if landed != NOTHING {
                let page_now = torn(self.stable.get(&page), &bytes, landed);
                self.stable.insert(page, page_now);
            }
        }
        self.current = self.stable.clone();
    }
}

/// A handle to a simulated device. Clones share the device.
#[derive(Clone)]
pub struct SimDevice {
    bytes: u64,
    cipher: Option<Rc<Cipher>>,
    inner: Rc<RefCell<Inner>>,
}

impl SimDevice {
    pub fn new(bytes: u64) -> Self {
        Self { bytes, cipher: None, inner: Rc::default() }
    }

    /// Encrypts like the region of a store. Faults then hit the encrypted pages.
    #[must_use]
    pub fn encrypted_if(self, is_encrypted: bool) -> Self {
        let cipher = is_encrypted.then(|| Rc::new(Cipher::new(std::array::from_fn(|index| index as u8))));
        Self { cipher, ..self }
    }

    fn cipher_at(&self, page: u64) -> Option<&Cipher> {
        self.cipher.as_deref().filter(|_| page * PAGE_SIZE as u64 >= PLAIN_BYTES)
    }

    /// The form that a page has on the device.
    fn stored(&self, page: u64, bytes: &[u8]) -> Page {
        let Some(cipher) = self.cipher_at(page) else { return bytes.into() };
        let mut encrypted = [0; PAGE_SIZE];
        cipher.encrypt(page, bytes, &mut encrypted);
        encrypted.into()
    }

    /// Returns an independent device with the same content.
    pub fn fork(&self) -> Self {
        Self { inner: Rc::new(RefCell::new(self.inner.borrow().clone())), ..self.clone() }
    }

    /// Like `fork`, with more space at the end.
    pub fn enlarged(&self, bytes: u64) -> Self {
        assert!(bytes >= self.bytes);
        Self { bytes, ..self.fork() }
    }

    pub fn write_page(&self, page: u64, bytes: &[u8]) {
        self.write_stored(page, self.stored(page, bytes));
    }

    fn write_stored(&self, page: u64, bytes: Page) {
        let mut inner = self.inner.borrow_mut();
        if inner.to_lose > 0 {
            inner.to_lose -= 1;
            inner.wrong.0 += 1;
            return;
        }
        let mut page = page;
        if inner.to_misdirect > 0 {
            inner.to_misdirect -= 1;
            inner.wrong.1 += 1;
            page = (page + inner.misdirected_by) % (self.bytes / PAGE_SIZE as u64);
        }
        inner.unreadable.remove(&page);
        inner.current.insert(page, Arc::clone(&bytes));
        let number = inner.written;
        inner.volatile.push_back((number, page, bytes));
        inner.written += 1;
        if inner.is_write_through {
            drop(inner);
            self.flush_to(u64::MAX);
        }
    }

    /// Removes the volatile cache: every later write is stable at once.
    pub fn remove_cache(&self) {
        self.flush_to(u64::MAX);
        self.inner.borrow_mut().is_write_through = true;
    }

    /// The position that a flush issued now covers.
    pub fn mark(&self) -> u64 {
        self.inner.borrow().written
    }

    /// Makes the writes before `mark` stable.
    pub fn flush_to(&self, mark: u64) {
        let mut inner = self.inner.borrow_mut();
        while let Some((_, page, bytes)) = inner.volatile.pop_front_if(|(number, ..)| *number < mark) {
            inner.stable.insert(page, bytes);
        }
    }

    /// Fails a flush: a random part of the unflushed writes is lost, and the remaining ones are stable.
    fn lose_at_flush(&self) {
        let mut inner = self.inner.borrow_mut();
        inner.flush_fails = false;
        let mut random = Random::new(inner.written);
        inner.lose(some_sectors(&mut random));
    }

    /// Simulates a power failure: a random part of the unflushed writes is lost.
    pub fn lose_power(&self, random: &mut Random) {
        self.lose_power_but(some_sectors(random));
    }

    /// Simulates a power failure that keeps the sectors which `keep` returns for each unflushed page.
    pub fn lose_power_but(&self, keep: impl FnMut() -> Sectors) {
        self.inner.borrow_mut().lose(keep);
    }

    /// Number of page writes that a power failure may lose.
    pub fn unflushed(&self) -> usize {
        self.inner.borrow().volatile.len()
    }

    pub fn flip_bit(&self, offset: u64, bit: u64) {
        let mut inner = self.inner.borrow_mut();
        let page = offset / PAGE_SIZE as u64;
        let mut bytes = inner.current.get(&page).map_or_else(|| vec![0; PAGE_SIZE], |page| page.to_vec());
        bytes[(bit / 8) as usize % PAGE_SIZE] ^= 1 << (bit % 8);
        let bytes: Page = bytes.into();
        inner.current.insert(page, Arc::clone(&bytes));
        inner.stable.insert(page, bytes);
    }

    pub fn make_unreadable(&self, offset: u64) {
        self.inner.borrow_mut().unreadable.insert(offset / PAGE_SIZE as u64);
    }

    /// Lets `after` reads succeed, and then `count` reads fail.
    pub fn fail_reads(&self, after: u64, count: u64) {
        let mut inner = self.inner.borrow_mut();
        (inner.reads_to_failure, inner.failing_reads) = (after, count);
    }

    /// Whether some reads are still set to fail.
    pub fn has_failing_reads(&self) -> bool {
        self.inner.borrow().failing_reads > 0
    }

    /// Makes the next `pages` page writes report success and change nothing.
    pub fn lose_writes(&self, pages: u64) {
        self.inner.borrow_mut().to_lose += pages;
    }

    /// Makes the next `pages` page writes report success and land `by` pages further on.
    pub fn misdirect_writes(&self, pages: u64, by: u64) {
        let mut inner = self.inner.borrow_mut();
        inner.to_misdirect += pages;
        inner.misdirected_by = by;
    }

    /// Numbers of page writes that were lost and that were misdirected since the last call.
    pub fn take_wrong_writes(&self) -> (u64, u64) {
        std::mem::take(&mut self.inner.borrow_mut().wrong)
    }

    /// Makes only the next flush fail. The writes that it covers may be lost.
    pub fn fail_next_flush(&self) {
        self.inner.borrow_mut().flush_fails = true;
    }

    /// Makes all further writes and flushes fail.
    pub fn fail(&self) {
        self.inner.borrow_mut().fails = true;
    }

    /// Whether the device fails, or the next flush will fail.
    pub fn is_failing(&self) -> bool {
        let inner = self.inner.borrow();
        inner.fails || inner.flush_fails
    }

    /// Cancels all failures that are still to come.
    pub fn end_failures(&self) {
        let mut inner = self.inner.borrow_mut();
        (inner.fails, inner.flush_fails) = (false, false);
        (inner.to_lose, inner.to_misdirect) = (0, 0);
    }

    /// The offset of a random page that was written with data other than zeroes.
    pub fn some_page(&self, random: &mut Random) -> Option<u64> {
        let inner = self.inner.borrow();
        let pages = inner.current.iter().filter(|(_, bytes)| bytes.iter().any(|byte| *byte != 0));
        let pages: Vec<u64> = pages.map(|(page, _)| *page).collect();
        random.pick(&pages).map(|page| page * PAGE_SIZE as u64)
    }

    /// Whether the page holds data other than zeroes.
    pub fn holds_something(&self, offset: u64) -> bool {
        let inner = self.inner.borrow();
        let page = inner.current.get(&(offset / PAGE_SIZE as u64));
        page.is_some_and(|bytes| bytes.iter().any(|byte| *byte != 0))
    }

    /// Carries out one operation. A flush covers the writes before `mark`.
    pub fn carry_out(&self, action: DiskAction, mark: u64) -> DiskCompletion {
        let refused = Err(DiskError { errno: libc::EIO });
        let fails = self.inner.borrow().fails;
        let (id, result) = match action {
            DiskAction::Read { id, offset, mut buffer, .. } => {
                let read = self.read_at(offset, &mut buffer);
                (id, read.map(|()| DiskOk::Read(buffer)).or(refused))
            }
            DiskAction::Write { id, .. } | DiskAction::Flush { id, .. } if fails => (id, refused),
            DiskAction::Write { id, offset, parts, .. } => {
                for (page, bytes) in pages(offset, &parts) {
                    self.write_page(page, bytes);
                }
                (id, Ok(DiskOk::Written))
            }
            DiskAction::Discard { id, offset, bytes, .. } => {
                // A device may return anything for a discarded page.
                let (first, pages) = (offset / PAGE_SIZE as u64, bytes / PAGE_SIZE as u64);
                let held = Vec::from_iter(
                    self.inner.borrow().current.range(first..first + pages).map(|(page, _)| *page),
                );
                held.into_iter().for_each(|page| self.write_page(page, &[0xdd; PAGE_SIZE]));
                (id, Ok(DiskOk::Discarded))
            }
            DiskAction::Flush { id, .. } if self.inner.borrow().flush_fails => {
                self.lose_at_flush();
                (id, refused)
            }
            DiskAction::Flush { id, .. } => {
                self.flush_to(mark);
                (id, Ok(DiskOk::Flushed))
            }
        };
        DiskCompletion { id, result }
    }

    /// Simulates a process that ends during `action`. Any sectors of a write may have reached the device.
    pub fn tear(&self, action: &DiskAction, random: &mut Random) {
        self.tear_but(action, some_sectors(random));
    }

    /// Like `tear`, but `keep` returns the sectors of each page that reached the device.
    pub fn tear_but(&self, action: &DiskAction, mut keep: impl FnMut() -> Sectors) {
        let DiskAction::Write { offset, parts, .. } = action else { return };
        for (page, bytes) in pages(*offset, parts) {
            let landed = keep();
            if landed != NOTHING {
                let old = self.inner.borrow().current.get(&page).cloned();
                self.write_stored(page, torn(old.as_ref(), &self.stored(page, bytes), landed));
            }
        }
    }

    /// Pages that `action` writes.
    pub fn pages_written(action: &DiskAction) -> usize {
        let DiskAction::Write { offset, parts, .. } = action else { return 0 };
        pages(*offset, parts).count()
    }
}

/// The pages of a write, with their page numbers on the device.
fn pages(offset: u64, parts: &[Buffer]) -> impl Iterator<Item = (u64, &[u8; PAGE_SIZE])> {
    let bytes = parts.iter().flat_map(|part| part.as_chunks::<PAGE_SIZE>().0);
    (offset / PAGE_SIZE as u64..).zip(bytes)
}

impl Device for SimDevice {
    fn size_bytes(&self) -> u64 {
        self.bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        assert!(offset.is_multiple_of(PAGE_SIZE as u64) && offset + buffer.len() as u64 <= self.bytes);
        let mut inner = self.inner.borrow_mut();
        if inner.reads_to_failure > 0 {
            inner.reads_to_failure -= 1;
        } else if inner.failing_reads > 0 {
            inner.failing_reads -= 1;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let first = offset / PAGE_SIZE as u64;
        let mut written = inner.current.range(first..).peekable();
        for (page, to) in (first..).zip(buffer.as_chunks_mut::<PAGE_SIZE>().0) {
            if inner.unreadable.contains(&page) {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            match written.next_if(|(number, _)| **number == page) {
                Some((_, bytes)) => to.copy_from_slice(bytes),
                None => to.fill(0),
            }
            if let Some(cipher) = self.cipher_at(page) {
                cipher.decrypt(page, to);
            }
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        assert!(offset.is_multiple_of(PAGE_SIZE as u64) && offset + buffer.len() as u64 <= self.bytes);
        let first = offset / PAGE_SIZE as u64;
        for (page, bytes) in (first..).zip(buffer.as_chunks::<PAGE_SIZE>().0) {
            self.write_page(page, bytes);
        }
        Ok(())
    }

    fn is_write_through(&self) -> bool {
        self.inner.borrow().is_write_through
    }

    fn flush(&self) -> io::Result<()> {
        self.flush_to(u64::MAX);
        Ok(())
    }
}
