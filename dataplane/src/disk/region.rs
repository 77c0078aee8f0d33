//! Region: the part of a device that one store uses for one purpose, with its cipher if it has one.
//!
//! A store sees a region as a device that begins at offset 0. Several stores may have regions of one device.
//!
//! Invariant: no operation of a region reaches another part of its device.

use std::io;
use std::sync::Arc;

use xsan_formats::disk::superblock::Extent;
use xsan_formats::units::PAGE_SIZE;

use super::cipher::Cipher;
use super::device::FileDevice;
use crate::io::Device;

#[derive(Clone, Debug)]
pub struct Region {
    file: Arc<FileDevice>,
    extent: Extent,
    /// The cipher, and the offset from which it applies.
    cipher: Option<(Arc<Cipher>, u64)>,
    /// It is the capacity of a store on a divided device.
    is_part: bool,
    /// The failures of the device before this region was made. `None`: it holds only copies.
    failures_before: Option<u64>,
}

impl Region {
    pub fn whole(file: &Arc<FileDevice>) -> Self {
        Self::new(file, Extent { offset: 0, bytes: file.size_bytes() })
    }

    /// # Panics
    /// Panics if the device ends before the region.
    pub fn new(file: &Arc<FileDevice>, extent: Extent) -> Self {
        assert!(extent.end() <= file.size_bytes());
        Self {
            file: file.clone(),
            extent,
            cipher: None,
            is_part: false,
            failures_before: Some(file.failure_count()),
        }
    }

    /// Like `new`, for a read cache.
    pub fn of_copies(file: &Arc<FileDevice>, extent: Extent) -> Self {
        Self { failures_before: None, ..Self::new(file, extent) }
    }

    /// Like `new`, for a store of a divided device.
    pub fn part(file: &Arc<FileDevice>, extent: Extent) -> Self {
        Self { is_part: true, ..Self::new(file, extent) }
    }

    pub const fn is_part(&self) -> bool {
        self.is_part
    }

    /// Whether its store must fail, because the device has failed in any region. Its cache may have lost writes of all.
    pub fn has_failed(&self) -> bool {
        self.failures_before.is_some_and(|before| before != self.file.failure_count())
    }

    /// A write or a flush has failed. That of a copy proves nothing about the journals beside it.
    pub fn on_failure(&self, errno: i32) {
        if self.failures_before.is_some() {
            self.file.on_failure(errno);
        }
    }

    /// Encrypts all but the first `plain_bytes`.
    #[must_use]
    pub fn encrypted(self, cipher: Cipher, plain_bytes: u64) -> Self {
        Self { cipher: Some((Arc::new(cipher), plain_bytes)), ..self }
    }

    pub const fn file(&self) -> &Arc<FileDevice> {
        &self.file
    }

    pub const fn extent(&self) -> Extent {
        self.extent
    }

    pub fn cipher(&self) -> Option<&Cipher> {
        self.cipher.as_ref().map(|(cipher, _)| &**cipher)
    }

    /// The cipher of the page at `offset`, with the number of the page on the device.
    fn cipher_at(&self, offset: u64) -> Option<(&Cipher, u64)> {
        let (cipher, _) = self.cipher.as_ref().filter(|(_, plain_bytes)| offset >= *plain_bytes)?;
        Some((cipher, (self.extent.offset + offset) / PAGE_SIZE as u64))
    }

    /// Gives a page the form that it has on the device.
    pub fn encrypt(&self, offset: u64, plain: &[u8], out: &mut [u8]) {
        match self.cipher_at(offset) {
            Some((cipher, number)) => cipher.encrypt(number, plain, out),
            None => out.copy_from_slice(plain),
        }
    }

    /// Decrypts pages that were read at `offset`.
    pub fn decrypt(&self, offset: u64, pages: &mut [u8]) {
        for (page, offset) in
            pages.as_chunks_mut::<PAGE_SIZE>().0.iter_mut().zip((offset..).step_by(PAGE_SIZE))
        {
            let Some((cipher, number)) = self.cipher_at(offset) else { continue };
            cipher.decrypt(number, page);
        }
    }

    /// # Panics
    /// Panics for a range past the end of the region.
    pub fn device_offset(&self, offset: u64, length: usize) -> u64 {
        assert!(
            offset + length as u64 <= self.extent.bytes,
            "{length} bytes at {offset} go past the end of the region"
        );
        self.extent.offset + offset
    }
}

impl Device for Region {
    fn size_bytes(&self) -> u64 {
        self.extent.bytes
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_at(self.device_offset(offset, buffer.len()), buffer)?;
        self.decrypt(offset, buffer);
        Ok(())
    }

    fn write_at(&self, offset: u64, buffer: &[u8]) -> io::Result<()> {
        let target = self.device_offset(offset, buffer.len());
        if self.cipher.is_none() {
            return self.file.write_at(target, buffer);
        }
        let mut encrypted = vec![0; buffer.len()];
        for (index, (plain, out)) in buffer.chunks(PAGE_SIZE).zip(encrypted.chunks_mut(PAGE_SIZE)).enumerate()
        {
            self.encrypt(offset + (index * PAGE_SIZE) as u64, plain, out);
        }
        self.file.write_at(target, &encrypted)
    }

    fn flush(&self) -> io::Result<()> {
        self.file.flush()
    }

    fn is_write_through(&self) -> bool {
        self.file.is_write_through()
    }

    fn has_slow_first_writes(&self) -> bool {
        self.file.has_slow_first_writes()
    }
}
