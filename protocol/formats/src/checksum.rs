//! Checksums: CRC32C (Castagnoli) for pages, frames and records; CRC-64/NVME for digests of lists.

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
pub fn page_checksums(data: &[u8]) -> std::sync::Arc<[u32]> {
    assert!(data.len().is_multiple_of(PAGE_SIZE));
    data.chunks_exact(PAGE_SIZE).map(crc32c).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_uses_the_castagnoli_polynomial() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32c(&[0; PAGE_SIZE]), ZERO_PAGE);
    }
}
