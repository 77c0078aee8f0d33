//! Keys of nodes, users and authorities. All are ECDSA keys on the curve P-256, which every TLS library supports.

use std::fmt;
use std::sync::Arc;

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, PublicKeyData, SignatureAlgorithm, SigningKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{ECDSA_P256_SHA256_ASN1, UnparsedPublicKey};
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use rustls::sign::CertifiedKey;

/// An uncompressed point has this tag, and two coordinates of 32 bytes.
const POINT_TAG: u8 = 4;
const POINT_BYTES: usize = 65;

/// A private key. `Debug` shows only its fingerprint.
#[derive(Clone)]
pub struct Key(pub(crate) Arc<KeyPair>);

impl Key {
    /// Makes a new key.
    pub fn generate() -> Self {
        Self(Arc::new(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("the kernel has random numbers")))
    }

    /// Returns `None` unless the text has a key of P-256.
    pub fn from_pem(text: &str) -> Option<Self> {
        let pair = KeyPair::from_pem(text).ok()?;
        pair.is_compatible(&PKCS_ECDSA_P256_SHA256).then(|| Self(Arc::new(pair)))
    }

    /// The secret, as PKCS #8.
    pub fn to_pem(&self) -> String {
        self.0.serialize_pem()
    }

    /// The public half.
    pub fn public(&self) -> PublicKey {
        PublicKey(self.0.public_key_raw().to_vec())
    }

    /// The name of the key in the roster.
    pub fn fingerprint(&self) -> String {
        self.public().fingerprint()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> Vec<u8> {
        self.0.sign(message).expect("the kernel has random numbers")
    }

    /// The key with the certificates that TLS sends for it.
    pub fn certified(&self, chain: Vec<Vec<u8>>) -> Arc<CertifiedKey> {
        let secret = PrivatePkcs8KeyDer::from(self.0.serialized_der());
        let signer = rustls::crypto::ring::sign::any_ecdsa_type(&secret.into());
        let chain = chain.into_iter().map(CertificateDer::from).collect();
        Arc::new(CertifiedKey::new(chain, signer.expect("the same library has accepted the key")))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.fingerprint())
    }
}

/// The public half of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PublicKey(Vec<u8>);

impl PublicKey {
    pub(crate) fn from_point(bytes: Vec<u8>) -> Option<Self> {
        (bytes.len() == POINT_BYTES && bytes[0] == POINT_TAG).then_some(Self(bytes))
    }

    /// Returns the point at the end of a `SubjectPublicKeyInfo` of P-256.
    pub(crate) fn point_in(info: &[u8]) -> Option<&[u8; POINT_BYTES]> {
        info.last_chunk()
    }

    /// Reads the text of [`PublicKey::to_hex`].
    pub fn from_hex(text: &str) -> Option<Self> {
        Self::from_point(unhex(text)?)
    }

    /// The form of the API.
    pub fn to_hex(&self) -> String {
        hex(&self.0)
    }

    /// The name of the key in the roster.
    pub fn fingerprint(&self) -> String {
        sha256(&self.subject_public_key_info())
    }

    pub(crate) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_ASN1, &self.0).verify(message, signature).is_ok()
    }
}

impl PublicKeyData for PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

/// Whether the text has the form of a fingerprint.
pub fn is_fingerprint(text: &str) -> bool {
    text.len() == 2 * SHA256.output_len()
        && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The SHA-256 of the bytes, as `sha256sum` prints it.
pub fn sha256(bytes: &[u8]) -> String {
    hex(digest(&SHA256, bytes).as_ref())
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel has random numbers");
    bytes
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    hex_simd::encode_to_string(bytes, hex_simd::AsciiCase::Lower)
}

/// Decodes pairs of hexadecimal digits.
pub fn unhex(text: &str) -> Option<Vec<u8>> {
    hex_simd::decode_to_vec(text).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys of devices are read this way. Long and short texts take different paths through the decoder.
    #[test]
    fn only_pairs_of_digits_in_either_case_are_decoded() {
        assert_eq!(unhex("00aBFf"), Some(vec![0, 0xab, 0xff]));
        assert_eq!([unhex(""), unhex("abc")], [Some(Vec::new()), None]);
        for index in 0..130 {
            for character in (0..128).map(char::from) {
                let text = format!("{}{character}{}", "7".repeat(index), "7".repeat(129 - index));
                let wanted = character.is_ascii_hexdigit().then(|| text.to_lowercase());
                assert_eq!(unhex(&text).as_deref().map(hex), wanted, "{text:?}");
            }
        }
    }
}
