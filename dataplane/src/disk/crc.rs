//! The CRC32C of each page of a buffer. Used wherever the data path checks or computes page checksums.
//!
//! The processor's CRC instruction can work on several independent streams, and pages are independent.
//! Four pages at once take half the time that the library needs for them one by one, unless it has AVX-512.

use xsan_formats::checksum::crc32c;
use xsan_formats::units::PAGE_SIZE;

const PAGES_AT_ONCE: usize = 4;

/// Returns the checksums of the pages of `bytes`, in order.
///
/// # Panics
/// `bytes` is not whole pages.
pub fn of_pages(bytes: &[u8]) -> impl Iterator<Item = u32> {
    assert!(bytes.len().is_multiple_of(PAGE_SIZE));
    let (runs, rest) = bytes.as_chunks();
    runs.iter().flat_map(of_run).chain(rest.as_chunks::<PAGE_SIZE>().0.iter().map(|page| crc32c(page)))
}

fn of_run(run: &[u8; PAGES_AT_ONCE * PAGE_SIZE]) -> [u32; PAGES_AT_ONCE] {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2")
        && !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq"))
    {
        // SAFETY: the processor has SSE 4.2, as checked above.
        return unsafe { interleaved(run) };
    }
    std::array::from_fn(|page| crc32c(&run[page * PAGE_SIZE..][..PAGE_SIZE]))
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn interleaved(run: &[u8; PAGES_AT_ONCE * PAGE_SIZE]) -> [u32; PAGES_AT_ONCE] {
    const PAGE_WORDS: usize = PAGE_SIZE / 8;
    let (words, _) = run.as_chunks::<8>();
    let mut states = [u64::from(u32::MAX); PAGES_AT_ONCE];
    for word in 0..PAGE_WORDS {
        for (page, state) in states.iter_mut().enumerate() {
            let value = u64::from_le_bytes(words[page * PAGE_WORDS + word]);
            *state = std::arch::x86_64::_mm_crc32_u64(*state, value);
        }
    }
    states.map(|state| !(state as u32))
}

#[cfg(test)]
mod tests {
    use xsan_formats::checksum::page_checksums;

    use super::*;
    use crate::testing::Random;

    #[test]
    fn every_number_of_pages_has_the_checksums_of_the_format() {
        let mut random = Random::new(1);
        let bytes: Vec<u8> = (0..11 * PAGE_SIZE).map(|_| random.below(256) as u8).collect();
        for pages in 0..=11 {
            let bytes = &bytes[..pages * PAGE_SIZE];
            assert_eq!(Vec::from_iter(of_pages(bytes)), *page_checksums(bytes), "{pages} pages");
        }
    }
}
