//! Tickets, with which browsers and scrapers prove a user to the web port of any node.
//!
//! The user signs a ticket with its own key, so no node issues or stores it.
//! A ticket ends at its time, or with that key or its pass.

use std::time::SystemTime;

use base64_simd::URL_SAFE_NO_PAD;
use prost::Message;
use rustls::SignatureScheme;
use xsan_formats::proto::{Ticket, TicketClaims};

use crate::caller::Proof;
use crate::keys::PublicKey;
use crate::{pass, unix_ms};

/// The user's key also signs handshakes. This prefix keeps the two apart.
const CONTEXT: &[u8] = b"XSAN ticket\0";
const TEXT_BYTES_MAX: usize = 2048;

/// A ticket. It has no `Debug`, so that no log shows it.
pub struct Issued {
    pub text: String,
    /// The earlier of the wanted end and the end of the pass.
    pub expires_unix_ms: u64,
}

/// Returns a ticket of the user that connects with `config`, unless that has no key.
pub fn issue(config: &rustls::ClientConfig, end: SystemTime) -> Option<Issued> {
    let scheme = [SignatureScheme::ECDSA_NISTP256_SHA256];
    let own = config.client_auth_cert_resolver.resolve(&[], &scheme)?;
    let pass = own.cert.get(1).map(|pass| pass.to_vec()).unwrap_or_default();
    let expires_unix_ms = unix_ms(end).min(pass::expires_unix_ms(&pass).unwrap_or(u64::MAX));
    let public_key = PublicKey::point_in(&own.key.public_key()?)?.to_vec();
    let claims = TicketClaims { public_key, expires_unix_ms, pass }.encode_to_vec();
    let signature = own.key.choose_scheme(&scheme)?.sign(&[CONTEXT, &claims].concat()).ok()?;
    let text = URL_SAFE_NO_PAD.encode_to_string(Ticket { claims, signature }.encode_to_vec());
    Some(Issued { text, expires_unix_ms })
}

/// Returns the proof in a valid ticket, and its end in milliseconds of Unix time. The roster decides about its rights.
pub fn check(text: &[u8], now: SystemTime) -> Option<(Proof, u64)> {
    if text.len() > TEXT_BYTES_MAX {
        return None;
    }
    let ticket = Ticket::decode(&URL_SAFE_NO_PAD.decode_to_vec(text).ok()?[..]).ok()?;
    let claims = TicketClaims::decode(&ticket.claims[..]).ok()?;
    let key = PublicKey::from_point(claims.public_key)?;
    if unix_ms(now) >= claims.expires_unix_ms
        || !key.verifies(&[CONTEXT, &ticket.claims].concat(), &ticket.signature)
    {
        return None;
    }
    let proof = match claims.pass.is_empty() {
        true => Proof::Key(key.fingerprint()),
        false => pass::check(&claims.pass, &key.fingerprint(), now)?,
    };
    Some((proof, claims.expires_unix_ms))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Key, certificates};

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_ticket_proves_its_key_until_its_end() {
        let (node, user, now) = (Key::generate(), Key::generate(), SystemTime::now());
        let authority = certificates::authority(&node, None, now).certificate;
        let ticket = |pass: Option<Vec<u8>>, hours| {
            let chain = std::iter::once(certificates::bare(&user, now)).chain(pass).collect();
            let config = crate::tls::client(user.certified(chain), &authority).expect("a valid authority");
            issue(&config, now + hours * HOUR).expect("it has a key")
        };
        let text = ticket(None, 1).text.into_bytes();
        assert_eq!(check(&text, now), Some((Proof::Key(user.fingerprint()), unix_ms(now + HOUR))));
        assert_eq!(check(&text, now + HOUR), None);
        for index in 0..text.len() {
            let mut changed = text.clone();
            changed[index] ^= 1;
            assert_eq!(check(&changed, now), None, "byte {index}");
        }
        let of_root = ticket(Some(pass::issue(&node, &user.public(), "root", now)), 48);
        assert_eq!(of_root.expires_unix_ms, unix_ms(now + 24 * HOUR));
        assert!(matches!(check(of_root.text.as_bytes(), now), Some((Proof::Pass { .. }, _))));
        let borrowed = ticket(Some(pass::issue(&node, &node.public(), "root", now)), 1);
        assert_eq!(check(borrowed.text.as_bytes(), now), None);
    }
}
