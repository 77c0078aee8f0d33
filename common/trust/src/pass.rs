//! Passes, with which operators on a node's host reach all nodes without a file of credentials.
//!
//! The node's Unix socket knows the user. It signs that user's temporary key, without a change of the roster.
//! A pass ends after a day, or with its node.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use prost::Message;
use rcgen::PublicKeyData;
use xsan_formats::proto::{Pass, PassClaims};

use crate::caller::Proof;
use crate::keys::{Key, PublicKey};
use crate::unix_ms;

const LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// The node's key also signs handshakes. This prefix keeps the two apart.
const CONTEXT: &[u8] = b"XSAN pass\0";

/// The file beside a node's Unix socket that exists if the node may give passes.
pub fn mark_of(socket: &Path) -> PathBuf {
    socket.with_extension("secure")
}

/// Returns the pass of the user `name`, who has `key`.
pub fn issue(node: &Key, key: &PublicKey, name: &str, now: SystemTime) -> Vec<u8> {
    let claims = PassClaims {
        key: key.fingerprint(),
        node_public_key: node.public().der_bytes().to_vec(),
        name: name.to_owned(),
        expires_unix_ms: unix_ms(now + LIFETIME),
    };
    let claims = claims.encode_to_vec();
    Pass { signature: node.sign(&[CONTEXT, &claims].concat()), claims }.encode_to_vec()
}

/// Returns the end that a pass claims.
pub(crate) fn expires_unix_ms(bytes: &[u8]) -> Option<u64> {
    let pass = Pass::decode(bytes).ok().filter(|pass| !pass.claims.is_empty())?;
    Some(PassClaims::decode(&pass.claims[..]).ok()?.expires_unix_ms)
}

/// Returns the proof in a valid pass for `key`. The roster decides whether its signer is a node.
pub fn check(bytes: &[u8], key: &str, now: SystemTime) -> Option<Proof> {
    let pass = Pass::decode(bytes).ok()?;
    let claims = PassClaims::decode(&pass.claims[..]).ok()?;
    let signer = PublicKey::from_point(claims.node_public_key)?;
    let is_valid = claims.key == key
        && unix_ms(now) < claims.expires_unix_ms
        && signer.verifies(&[CONTEXT, &pass.claims].concat(), &pass.signature);
    is_valid.then(|| Proof::Pass { signer: signer.fingerprint(), name: claims.name })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_holds_for_one_key_and_one_day() {
        let (node, user, now) = (Key::generate(), Key::generate(), SystemTime::now());
        let pass = issue(&node, &user.public(), "root", now);
        let proof = Proof::Pass { signer: node.fingerprint(), name: "root".into() };
        assert_eq!(check(&pass, &user.fingerprint(), now), Some(proof));
        assert_eq!(check(&pass, &node.fingerprint(), now), None);
        assert_eq!(check(&pass, &user.fingerprint(), now + LIFETIME), None);
        for index in 0..pass.len() {
            let mut changed = pass.clone();
            changed[index] ^= 1;
            assert_eq!(check(&changed, &user.fingerprint(), now), None, "byte {index}");
        }
    }
}
