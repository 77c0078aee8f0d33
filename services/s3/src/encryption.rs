//! The encryption that a request asks for: by the devices of its bucket (SSE-S3), or with a key of the client (SSE-C).
//!
//! docs/format/objects.md has the format of sealed data. No key of a client is stored.

use aes::Aes256;
use base64_simd::STANDARD as BASE64;
use bytes::Bytes;
use ctr::cipher::{KeyIvInit, StreamCipher, StreamCipherSeek};
use http::HeaderMap;
use ring::hmac;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Error, S3Result, s3_error};
use xsan_meta_core::proto::{Attributes, Found, Sealing};

use crate::request::header;
use crate::wire;

pub const ALGORITHM: &str = "AES256";
/// The header of SSE-S3.
pub const BY_SERVER: &str = "x-amz-server-side-encryption";
/// The beginnings of the headers with the key of an object, and with that of a copy's source.
pub const OF_OBJECT: &str = "x-amz-server-side-encryption-customer";
pub const OF_SOURCE: &str = "x-amz-copy-source-server-side-encryption-customer";
const KEY_BYTES: usize = 32;
const SALT_BYTES: usize = 16;

/// Encrypts or decrypts one part.
pub type Cipher = ctr::Ctr64BE<Aes256>;

/// The refusal of SSE-S3 in a bucket whose devices are not encrypted.
pub fn unavailable() -> S3Error {
    s3_error!(
        NotImplemented,
        "the bucket is not on encrypted devices; give it an encrypted policy with xsan-cli bucket set --policy"
    )
}

/// Whether the headers of a put ask for SSE-S3. Refuses KMS.
pub fn is_asked_of_server(headers: &HeaderMap) -> S3Result<bool> {
    let has_kms_key = headers.contains_key("x-amz-server-side-encryption-aws-kms-key-id");
    match header(headers, BY_SERVER).filter(|name| !name.is_empty()) {
        Some(_) if headers.keys().any(|name| name.as_str().starts_with(OF_OBJECT)) => {
            Err(s3_error!(InvalidArgument, "a request cannot have both {BY_SERVER} and a key of the client"))
        }
        Some(name) if name.starts_with("aws:kms") => {
            Err(s3_error!(NotImplemented, "KMS is not supported; use {ALGORITHM}, or a key of the client"))
        }
        Some(ALGORITHM) | None if has_kms_key => {
            Err(s3_error!(InvalidArgument, "a key of KMS needs {BY_SERVER}: aws:kms"))
        }
        Some(ALGORITHM) => Ok(true),
        Some(_) => Err(s3_error!(InvalidArgument, "{BY_SERVER} must be {ALGORITHM}")),
        None => Ok(false),
    }
}

/// The key that a client has sent.
pub struct ClientKey {
    key: hmac::Key,
    md5: String,
}

impl ClientKey {
    /// Reads the three headers that begin with `start`.
    pub fn of_request(headers: &HeaderMap, start: &str) -> S3Result<Option<Self>> {
        if !headers.keys().any(|name| name.as_str().starts_with(start)) {
            return Ok(None);
        }
        let [algorithm, key, md5] =
            ["algorithm", "key", "key-md5"].map(|end| header(headers, &format!("{start}-{end}")));
        let key = key.and_then(|text| BASE64.decode_to_vec(text).ok()).filter(|key| key.len() == KEY_BYTES);
        let key = key
            .ok_or_else(|| s3_error!(InvalidArgument, "{start}-key must have {KEY_BYTES} bytes in Base64"))?;
        let real_md5 = BASE64.encode_to_string(Md5::checksum(&key));
        if algorithm != Some(ALGORITHM) {
            return Err(s3_error!(InvalidArgument, "{start}-algorithm must be {ALGORITHM}"));
        } else if md5 != Some(&real_md5) {
            return Err(s3_error!(InvalidArgument, "{start}-key-md5 is not the MD5 of the key"));
        }
        Ok(Some(Self { key: hmac::Key::new(hmac::HMAC_SHA256, &key), md5: real_md5 }))
    }

    /// The record of a new object.
    pub fn new_sealing(&self) -> Sealing {
        let salt: [u8; SALT_BYTES] = ring::rand::generate(&ring::rand::SystemRandom::new())
            .expect("the kernel has random bytes")
            .expose();
        let check = hmac::sign(&self.key, &[b"check", &salt[..]].concat());
        Sealing { salt: salt.to_vec().into(), check: check.as_ref().to_vec().into() }
    }

    /// Confirms the key in a reply.
    pub fn show(&self, reply: &mut HeaderMap) {
        wire::set(reply, "x-amz-server-side-encryption-customer-algorithm", ALGORITHM);
        wire::set(reply, "x-amz-server-side-encryption-customer-key-md5", &self.md5);
    }
}

/// The keys of one sealed object.
#[derive(Clone)]
pub struct Seal {
    data: hmac::Tag,
    etag: hmac::Tag,
}

impl Seal {
    /// Returns the keys of an object or upload, if it is sealed. The request must have its key, and no other.
    pub fn open(attributes: Option<&Attributes>, client: Option<&ClientKey>) -> S3Result<Option<Self>> {
        let (Sealing { salt, check }, ClientKey { key, .. }) =
            match (attributes.and_then(|all| all.sealing.as_ref()), client) {
                (None, None) => return Ok(None),
                (Some(sealing), Some(client)) => (sealing, client),
                (Some(_), None) => {
                    return Err(s3_error!(
                        InvalidRequest,
                        "the object is encrypted with a key of the client; send that key"
                    ));
                }
                (None, Some(_)) => {
                    return Err(s3_error!(
                        InvalidRequest,
                        "the object is not encrypted with a key of the client"
                    ));
                }
            };
        let text = |purpose: &str| [purpose.as_bytes(), salt].concat();
        hmac::verify(key, &text("check"), check)
            .map_err(|_| s3_error!(InvalidArgument, "the object is encrypted with another key"))?;
        Ok(Some(Self { data: hmac::sign(key, &text("data")), etag: hmac::sign(key, &text("etag")) }))
    }

    /// The cipher at the start of a part. No two writes of parts may share a nonce.
    pub fn cipher(&self, nonce: u64) -> Cipher {
        let start = (u128::from(nonce) << u64::BITS).to_be_bytes();
        Cipher::new_from_slices(self.data.as_ref(), &start).expect("the lengths are those of AES-256")
    }

    /// An ETag of the same form, which does not show the MD5 of the data.
    pub fn mask(&self, etag: &str) -> String {
        let masked = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.etag.as_ref()), etag.as_bytes());
        wire::hex(&masked.as_ref()[..16])
    }

    /// Returns a function that decrypts the pieces of a value in turn, from `offset` on. No piece may span two parts.
    pub fn opener(self, found: &Found, mut offset: u64) -> impl FnMut(Bytes) -> Bytes + use<> {
        let single = found.content.iter().map(|part| (part.size_bytes, part.nonce));
        let parts =
            Vec::from_iter(single.chain(found.parts.iter().map(|part| (part.size_bytes, part.nonce))));
        let mut index = 0;
        move |piece| {
            while index + 1 < parts.len() && offset >= parts[index].0 {
                (offset, index) = (offset - parts[index].0, index + 1);
            }
            let (mut cipher, mut data) = (self.cipher(parts[index].1), Vec::from(piece));
            cipher.seek(offset);
            cipher.apply_keystream(&mut data);
            offset += data.len() as u64;
            data.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use xsan_meta_core::proto::PartSize;

    use super::*;

    fn client(key: [u8; KEY_BYTES]) -> ClientKey {
        ClientKey { key: hmac::Key::new(hmac::HMAC_SHA256, &key), md5: String::new() }
    }

    #[test]
    fn any_range_of_sealed_parts_opens_with_their_key_only() {
        let attributes = Attributes { sealing: Some(client([1; _]).new_sealing()), ..Attributes::default() };
        assert!(Seal::open(Some(&attributes), Some(&client([2; _]))).is_err());
        let seal = Seal::open(Some(&attributes), Some(&client([1; _])))
            .expect("the key is right")
            .expect("it is sealed");
        let (plain, mut found) = (Vec::from_iter(0..70), Found::default());
        let mut sealed = plain.clone();
        for (nonce, part) in (7..).zip(sealed.chunks_mut(35)) {
            seal.cipher(nonce).apply_keystream(part);
            found.parts.push(PartSize { number: 1, size_bytes: 35, nonce });
        }
        assert_ne!(sealed, plain);
        for start in 0..plain.len() {
            let mut open = seal.clone().opener(&found, start as u64);
            let opened = Vec::from_iter(sealed[start..].iter().flat_map(|byte| open(vec![*byte].into())));
            assert_eq!(opened, plain[start..]);
        }
    }
}
