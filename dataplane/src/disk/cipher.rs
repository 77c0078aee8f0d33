//! Encrypts pages with AES-256-XTS (IEEE 1619). A page is one data unit, and its number on the device is the tweak.
//!
//! The crate `aes` encrypts many blocks in one call. The crate `xts-mode` passes them one by one, so the CPU
//! cannot overlap them. So the mode is here, and a test compares it with that crate.
//!
//! Invariant: a page of zeroes on the device reads as zeroes, so unwritten parts need no format.

use std::fmt;

use aes::cipher::{BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
use aes::{Aes256, Block};
use ring::rand::{SecureRandom, SystemRandom};
use xsan_formats::units::PAGE_SIZE;

/// The key of the data, and then the key of the tweaks.
pub type DeviceKey = [u8; 64];

/// The low bits of x^128 + x^7 + x^2 + x + 1.
const POLYNOMIAL: u8 = 0x87;

pub struct Cipher {
    key: DeviceKey,
    data: Aes256,
    tweak: Aes256,
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cipher")
    }
}

/// Returns random bytes from the kernel.
pub fn random<const BYTES: usize>() -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes).expect("getrandom(2) does not fail for a valid buffer");
    bytes
}

impl Cipher {
    pub fn new(key: DeviceKey) -> Self {
        let half = |key| Aes256::new_from_slice(key).expect("each half has 32 bytes");
        Self { key, data: half(&key[..32]), tweak: half(&key[32..]) }
    }

    pub const fn key(&self) -> &DeviceKey {
        &self.key
    }

    /// The tweak of the first block of a page.
    fn first_tweak(&self, number: u64) -> u128 {
        let mut first = Block::from(u128::from(number).to_le_bytes());
        self.tweak.encrypt_block(&mut first);
        u128::from_le_bytes(first.into())
    }

    pub fn encrypt(&self, number: u64, plain: &[u8], out: &mut [u8]) {
        assert!(plain.len() == PAGE_SIZE);
        let first = self.first_tweak(number);
        out.copy_from_slice(plain);
        add_tweaks(first, out);
        self.data.encrypt_blocks(Block::slice_as_chunks_mut(out).0);
        add_tweaks(first, out);
    }

    pub fn decrypt(&self, number: u64, page: &mut [u8]) {
        assert!(page.len() == PAGE_SIZE);
        if page == [0; PAGE_SIZE] {
            return;
        }
        let first = self.first_tweak(number);
        add_tweaks(first, page);
        self.data.decrypt_blocks(Block::slice_as_chunks_mut(page).0);
        add_tweaks(first, page);
    }
}

/// Returns a tweak, and multiplies it by x for the next block.
const fn advance(tweak: &mut u128) -> u128 {
    std::mem::replace(tweak, *tweak << 1 ^ (*tweak as i128 >> 127) as u128 & POLYNOMIAL as u128)
}

/// XORs each block of a page with its tweak.
fn add_tweaks(first: u128, page: &mut [u8]) {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("vpclmulqdq") {
        // SAFETY: the processor has both features, as checked above.
        return unsafe { add_eight_at_once(first, page) };
    }
    add_one_by_one(first, page);
}

fn add_one_by_one(mut tweak: u128, page: &mut [u8]) {
    for block in page.as_chunks_mut().0 {
        *block = (u128::from_le_bytes(*block) ^ advance(&mut tweak)).to_le_bytes();
    }
}

/// The tweak eight blocks further is shifted by one byte. So eight tweaks advance independently of each other.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,vpclmulqdq")]
fn add_eight_at_once(mut tweak: u128, page: &mut [u8]) {
    use std::arch::x86_64::{
        __m256i, _mm256_bslli_epi128, _mm256_bsrli_epi128, _mm256_clmulepi64_epi128, _mm256_set1_epi64x,
        _mm256_xor_si256,
    };
    use std::mem::transmute;

    // SAFETY: both types have the same size, and any bits are valid in both.
    let mut tweaks =
        unsafe { transmute::<[u128; 8], [__m256i; 4]>(std::array::from_fn(|_| advance(&mut tweak))) };
    let polynomial = _mm256_set1_epi64x(POLYNOMIAL.into());
    for eight in page.as_chunks_mut::<128>().0 {
        for (pair, tweak) in eight.as_chunks_mut::<32>().0.iter_mut().zip(&mut tweaks) {
            let pair = pair.as_mut_ptr().cast::<__m256i>();
            // SAFETY: the pointer is that of 32 bytes which are borrowed exclusively.
            unsafe { pair.write_unaligned(_mm256_xor_si256(pair.read_unaligned(), *tweak)) };
            let carry = _mm256_clmulepi64_epi128::<0>(_mm256_bsrli_epi128::<15>(*tweak), polynomial);
            *tweak = _mm256_xor_si256(_mm256_bslli_epi128::<1>(*tweak), carry);
        }
    }
}

#[cfg(test)]
mod tests {
    use xts_mode::{Xts128, get_tweak_default};

    use super::*;

    #[test]
    fn pages_are_encrypted_as_another_implementation_of_xts_does() {
        for number in [0, 1, 0xff, u64::MAX / 4096] {
            let (key, plain): (DeviceKey, [u8; PAGE_SIZE]) = (random(), random());
            let (mut ours, mut theirs) = ([0; PAGE_SIZE], plain);
            let cipher = Cipher::new(key);
            cipher.encrypt(number, &plain, &mut ours);
            let half = |key| Aes256::new_from_slice(key).unwrap();
            Xts128::new(half(&key[..32]), half(&key[32..]))
                .encrypt_sector(&mut theirs, get_tweak_default(number.into()));
            assert!(ours == theirs);
            cipher.decrypt(number, &mut ours);
            assert!(ours == plain);
        }
    }

    #[test]
    fn all_processors_get_the_same_tweaks() {
        let (first, mut page) = (u128::from_le_bytes(random()), [0; PAGE_SIZE]);
        add_tweaks(first, &mut page);
        add_one_by_one(first, &mut page);
        assert!(page == [0; PAGE_SIZE]);
    }

    #[test]
    fn written_zeroes_are_hidden_and_unwritten_pages_read_as_zeroes() {
        let (cipher, mut page) = (Cipher::new(random()), [0; PAGE_SIZE]);
        cipher.decrypt(5, &mut page);
        assert!(page == [0; PAGE_SIZE]);
        cipher.encrypt(5, &[0; PAGE_SIZE], &mut page);
        assert!(page != [0; PAGE_SIZE]);
    }
}
