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
use xsan_protocol::units::PAGE_SIZE;

/// The key of the data, and then the key of the tweaks.
pub type DeviceKey = [u8; 64];

const BLOCKS: usize = PAGE_SIZE / 16;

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

    /// The tweak of each block of a page.
    fn tweaks(&self, number: u64) -> [[u8; 16]; BLOCKS] {
        let mut first = Block::from(u128::from(number).to_le_bytes());
        self.tweak.encrypt_block(&mut first);
        let mut tweak = u128::from_le_bytes(first.into());
        std::array::from_fn(|_| {
            let bytes = tweak.to_le_bytes();
            tweak = tweak << 1 ^ (tweak as i128 >> 127) as u128 & 0x87;
            bytes
        })
    }

    pub fn encrypt(&self, number: u64, plain: &[u8], out: &mut [u8]) {
        assert!(plain.len() == PAGE_SIZE && out.len() == PAGE_SIZE);
        let tweaks = self.tweaks(number);
        for ((out, plain), tweak) in out.iter_mut().zip(plain).zip(tweaks.as_flattened()) {
            *out = plain ^ tweak;
        }
        self.data.encrypt_blocks(Block::slice_as_chunks_mut(out).0);
        xor(out, tweaks.as_flattened());
    }

    pub fn decrypt(&self, number: u64, page: &mut [u8]) {
        assert!(page.len() == PAGE_SIZE);
        if page == [0; PAGE_SIZE] {
            return;
        }
        let tweaks = self.tweaks(number);
        xor(page, tweaks.as_flattened());
        self.data.decrypt_blocks(Block::slice_as_chunks_mut(page).0);
        xor(page, tweaks.as_flattened());
    }
}

fn xor(page: &mut [u8], tweaks: &[u8]) {
    page.iter_mut().zip(tweaks).for_each(|(byte, tweak)| *byte ^= tweak);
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
    fn written_zeroes_are_hidden_and_unwritten_pages_read_as_zeroes() {
        let (cipher, mut page) = (Cipher::new(random()), [0; PAGE_SIZE]);
        cipher.decrypt(5, &mut page);
        assert!(page == [0; PAGE_SIZE]);
        cipher.encrypt(5, &[0; PAGE_SIZE], &mut page);
        assert!(page != [0; PAGE_SIZE]);
    }
}
