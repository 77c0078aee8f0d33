//! Checksums: CRC32C (Castagnoli) for pages, frames and records; CRC-64/NVME for digests of lists.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

use crate::units::PAGE_SIZE;

/// The CRC32C of a page of zeroes.
pub const ZERO_PAGE: u32 = 0x98f9_4189;

/// Returns the CRC32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Returns the CRC32C of the bytes of all `parts`, in order.
pub fn crc32c_of_parts<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    parts.into_iter().for_each(|part| digest.update(part));
    digest.finalize() as u32
}

/// Returns the CRC-64/NVME of `bytes`.
pub fn crc64(bytes: &[u8]) -> u64 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc64Nvme, bytes)
}

/// Returns the CRC32C of each page of `data`, in order.
///
/// # Panics
/// The length of `data` is not a multiple of `PAGE_SIZE`.
pub fn page_checksums(data: &[u8]) -> Checksums {
    assert!(data.len().is_multiple_of(PAGE_SIZE));
    data.as_chunks::<PAGE_SIZE>().0.iter().map(|page| crc32c(page)).collect()
}

/// The CRC32C of each page of some data. Those of a small request need no allocation, and clones share the others.
#[derive(Clone)]
pub struct Checksums(Table);

const INLINE_MAX: usize = 4;

#[derive(Clone)]
enum Table {
    Inline(u32, [u32; INLINE_MAX]),
    Shared(Arc<[u32]>),
}

impl Checksums {
    /// Returns them for a change. Clones keep their values.
    pub fn make_mut(&mut self) -> &mut [u32] {
        match &mut self.0 {
            Table::Inline(count, all) => &mut all[..*count as usize],
            Table::Shared(all) => Arc::make_mut(all),
        }
    }
}

impl Deref for Checksums {
    type Target = [u32];

    #[inline]
    fn deref(&self) -> &[u32] {
        match &self.0 {
            Table::Inline(count, all) => &all[..*count as usize],
            Table::Shared(all) => all,
        }
    }
}

impl Default for Checksums {
    #[inline]
    fn default() -> Self {
        Self(Table::Inline(0, [0; INLINE_MAX]))
    }
}

impl FromIterator<u32> for Checksums {
    #[inline]
    fn from_iter<I: IntoIterator<Item = u32>>(checksums: I) -> Self {
        let checksums = checksums.into_iter();
        if checksums.size_hint().1.is_none_or(|most| most > INLINE_MAX) {
            return Self(Table::Shared(checksums.collect()));
        }
        let (mut count, mut all) = (0, [0; INLINE_MAX]);
        checksums.for_each(|checksum| (all[count], count) = (checksum, count + 1));
        Self(Table::Inline(count as u32, all))
    }
}

impl<T: AsRef<[u32]>> From<T> for Checksums {
    fn from(checksums: T) -> Self {
        checksums.as_ref().iter().copied().collect()
    }
}

impl PartialEq for Checksums {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Checksums {}

impl fmt::Debug for Checksums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_of_any_number_keep_their_values_and_those_of_their_clones() {
        for count in 1..10 {
            let values = Vec::from_iter(1..=count);
            let (mut changed, unsized_one) =
                (Checksums::from(&values[..]), (1..).take_while(|one| *one <= count).collect());
            let clone = changed.clone();
            changed.make_mut()[0] = 0;
            assert!(
                *clone == values[..]
                    && clone == unsized_one
                    && changed[0] == 0
                    && changed[1..] == values[1..]
            );
        }
    }

    #[test]
    fn crc32c_uses_the_castagnoli_polynomial() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(&[0; PAGE_SIZE]), ZERO_PAGE);
    }
}
