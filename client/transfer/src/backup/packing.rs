//! Compresses the parts of points, and encrypts them if there is a passphrase.
//!
//! ```text
//! plain      one frame of zstd
//! encrypted  a random nonce of 12 bytes, that frame in AES-256-GCM, and its tag; the file's name is authenticated too
//! ```
//!
//! The key is PBKDF2-HMAC-SHA256 of the passphrase. The points of a chain share their salt, so a restore derives one key.
//! The file `.point` stays readable: `list`, `--keep` and `delete` need no passphrase.

use std::collections::HashMap;
use std::io;
use std::num::NonZero;
use std::sync::{Arc, Mutex, PoisonError};

use hex_simd::AsciiCase;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::pbkdf2;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

const ZSTD_LEVEL: i32 = 1;
/// The number that OWASP recommends.
const ITERATIONS: NonZero<u32> = NonZero::new(600_000).expect("it is not zero");

type Key = [u8; 32];

/// Names the key of a point without revealing it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct Seal {
    salt: String,
    /// The SHA-256 of the key.
    check: String,
}

/// The secret of encrypted points. It has no `Debug`, so that no log gets it. Clones share the derived keys.
#[derive(Clone)]
pub struct Passphrase {
    text: String,
    by_salt: Arc<Mutex<HashMap<String, Key>>>,
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has random numbers");
    bytes
}

impl Passphrase {
    pub fn new(text: String) -> Self {
        Self { text, by_salt: Arc::default() }
    }

    /// It blocks for a moment.
    fn derive(&self, salt: &str) -> Key {
        let mut known = self.by_salt.lock().unwrap_or_else(PoisonError::into_inner);
        *known.entry(salt.to_owned()).or_insert_with(|| {
            let mut key = Key::default();
            pbkdf2::derive(
                pbkdf2::PBKDF2_HMAC_SHA256,
                ITERATIONS,
                salt.as_bytes(),
                self.text.as_bytes(),
                &mut key,
            );
            key
        })
    }

    pub(super) fn new_seal(&self) -> Seal {
        let salt = hex_simd::encode_to_string(random::<16>(), AsciiCase::Lower);
        Seal { check: sha256(&self.derive(&salt)), salt }
    }

    /// `None`: the seal is that of another passphrase.
    pub(super) fn key(&self, seal: &Seal) -> Option<LessSafeKey> {
        let key = Some(self.derive(&seal.salt)).filter(|key| sha256(key) == seal.check)?;
        Some(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key).expect("the key has 32 bytes")))
    }
}

/// Returns the content of the file `name`.
pub fn pack(plain: &[u8], name: &str, key: Option<&LessSafeKey>) -> io::Result<Vec<u8>> {
    let mut packed = zstd::bulk::compress(plain, ZSTD_LEVEL)?;
    let Some(key) = key else { return Ok(packed) };
    let nonce = random::<NONCE_LEN>();
    let sealed =
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut packed);
    sealed.map_err(|_| io::Error::other("the part is too long"))?;
    Ok([&nonce[..], &packed].concat())
}

/// `None`: the content is not that of this file, or not of this length.
pub fn unpack(mut packed: Vec<u8>, name: &str, key: Option<&LessSafeKey>, length: usize) -> Option<Vec<u8>> {
    let frame = match key {
        None => &packed[..],
        Some(key) => {
            let (nonce, rest) = packed.split_first_chunk_mut()?;
            key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), rest).ok()?
        }
    };
    zstd::bulk::decompress(frame, length).ok().filter(|plain| plain.len() == length)
}

pub fn sha256(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(digest(&SHA256, bytes), AsciiCase::Lower)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_part_opens_only_with_its_passphrase_and_its_name() {
        let (passphrase, plain) = (Passphrase::new("one".into()), b"secret ".repeat(100));
        let seal = passphrase.new_seal();
        assert!(Passphrase::new("two".into()).key(&seal).is_none());
        let key = Passphrase::new("one".into()).key(&seal).expect("the same passphrase");
        let packed = pack(&plain, "vm/p.000000", Some(&key)).expect("it is short");
        assert!(packed.len() < 100 && !packed.windows(6).any(|text| text == b"secret"));
        let open = |name, key| unpack(packed.clone(), name, key, plain.len());
        assert_eq!(open("vm/p.000000", Some(&key)), Some(plain.clone()));
        assert_eq!([open("vm/p.000001", Some(&key)), open("vm/p.000000", None)], [None, None]);
    }
}
