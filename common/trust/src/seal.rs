//! Seals of heartbeats: an HMAC-SHA-256 over the message, its sender, its receiver, the sender's run and a counter.
//!
//! The receiver chooses the key for each sender, and tells it over TLS. So no datagram outlasts a restart of either.
//! The seal is appended as field 15 of the message, which a receiver that needs no seal ignores:
//!
//! | bytes | content |
//! | --- | --- |
//! | 2 | tag and length of the field |
//! | 4 | the sender's node, little-endian |
//! | 8 | the counter |
//! | 32 | the HMAC |
//!
//! Invariant: no datagram is accepted twice.

use std::collections::HashMap;

use ring::hmac::{self, HMAC_SHA256};
use xsan_formats::proto::BeatKey;

use crate::keys::random;

const MAC_BYTES: usize = 32;
const FIELD_BYTES: usize = 4 + 8 + MAC_BYTES;
const FIELD_HEAD: [u8; 2] = [15 << 3 | 2, FIELD_BYTES as u8];

/// The keys of one run of a control process.
pub struct Seals {
    node: u32,
    run: u64,
    /// The keys for all senders are derived from it, so a repeated agreement changes nothing.
    secret: hmac::Key,
    counter: u64,
    sending: HashMap<u32, hmac::Key>,
    receiving: HashMap<u32, Sender>,
}

struct Sender {
    run: u64,
    key: hmac::Key,
    highest: u64,
    /// Bit n is set if the counter `highest - n` was accepted. Datagrams may overtake each other.
    seen: u128,
}

/// Why a datagram is not accepted.
#[derive(Debug, PartialEq, Eq)]
pub enum Broken {
    /// It has no seal, or was accepted before.
    Useless,
    /// Its seal names this node as its sender, but is wrong. That node may have the key of an earlier run.
    From(u32),
}

fn covered(message: &[u8], from: u32, to: u32, run: u64, counter: u64) -> Vec<u8> {
    [&from.to_le_bytes()[..], &to.to_le_bytes(), &run.to_le_bytes(), &counter.to_le_bytes(), message].concat()
}

impl Seals {
    /// Makes the keys of a new run. A node also sends to itself.
    pub fn new(node: u32) -> Self {
        let (run, secret) = (u64::from_le_bytes(random()), hmac::Key::new(HMAC_SHA256, &random::<32>()));
        let mut seals =
            Self { node, run, secret, counter: 0, sending: HashMap::new(), receiving: HashMap::new() };
        let own = seals.key_for(node);
        seals.on_key(node, &own);
        seals
    }

    fn secret_for(&self, node: u32) -> hmac::Tag {
        hmac::sign(&self.secret, &node.to_le_bytes())
    }

    /// Returns this side of the agreement with a node.
    pub fn key_for(&self, node: u32) -> BeatKey {
        BeatKey { run: self.run, secret: self.secret_for(node).as_ref().to_vec() }
    }

    /// Takes the other side of the agreement.
    pub fn on_key(&mut self, node: u32, theirs: &BeatKey) {
        self.sending.insert(node, hmac::Key::new(HMAC_SHA256, &theirs.secret));
        if self.receiving.get(&node).is_none_or(|sender| sender.run != theirs.run) {
            let key = hmac::Key::new(HMAC_SHA256, self.secret_for(node).as_ref());
            self.receiving.insert(node, Sender { run: theirs.run, key, highest: 0, seen: 0 });
        }
    }

    /// The nodes with an agreement.
    pub fn nodes(&self) -> Vec<u32> {
        self.sending.keys().copied().collect()
    }

    /// Returns the message with its seal, or `None` without an agreement.
    pub fn seal(&mut self, message: &[u8], to: u32) -> Option<Vec<u8>> {
        let key = self.sending.get(&to)?;
        self.counter += 1;
        let mac = hmac::sign(key, &covered(message, self.node, to, self.run, self.counter));
        Some(
            [message, &FIELD_HEAD, &self.node.to_le_bytes(), &self.counter.to_le_bytes(), mac.as_ref()]
                .concat(),
        )
    }

    /// Returns the sender of a datagram with a valid seal.
    pub fn open(&mut self, datagram: &[u8]) -> Result<u32, Broken> {
        let split = || {
            let (rest, mac) = datagram.split_last_chunk::<MAC_BYTES>()?;
            let (rest, counter) = rest.split_last_chunk()?;
            let (rest, from) = rest.split_last_chunk()?;
            Some((
                rest.strip_suffix(&FIELD_HEAD)?,
                u32::from_le_bytes(*from),
                u64::from_le_bytes(*counter),
                mac,
            ))
        };
        let (message, from, counter, mac) = split().ok_or(Broken::Useless)?;
        let sender = self.receiving.get_mut(&from).ok_or(Broken::From(from))?;
        let covered = covered(message, from, self.node, sender.run, counter);
        hmac::verify(&sender.key, &covered, mac).map_err(|_| Broken::From(from))?;
        let shift =
            |bits: u128, by: u64| u32::try_from(by).ok().and_then(|by| bits.checked_shl(by)).unwrap_or(0);
        if counter > sender.highest {
            (sender.seen, sender.highest) = (shift(sender.seen, counter - sender.highest), counter);
        }
        let bit = shift(1, sender.highest - counter);
        if bit & !sender.seen == 0 {
            return Err(Broken::Useless);
        }
        sender.seen |= bit;
        Ok(from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agree(one: &mut Seals, other: &mut Seals) {
        other.on_key(one.node, &one.key_for(other.node));
        one.on_key(other.node, &other.key_for(one.node));
    }

    #[test]
    fn a_datagram_counts_once_unchanged_and_for_one_pair_of_runs() {
        let [mut one, mut two, mut three] = [1, 2, 3].map(Seals::new);
        agree(&mut one, &mut two);
        agree(&mut one, &mut three);
        let [first, second, third] = [(); 3].map(|()| one.seal(b"beat", 2).expect("they have agreed"));
        for index in 0..first.len() {
            let mut changed = first.clone();
            changed[index] ^= 1;
            assert!(two.open(&changed).is_err(), "byte {index}");
        }
        assert_eq!(three.open(&first), Err(Broken::From(1)));
        assert_eq!((two.open(&second), two.open(&first)), (Ok(1), Ok(1)));
        agree(&mut one, &mut two);
        assert_eq!((two.open(&second), two.open(&first)), (Err(Broken::Useless), Err(Broken::Useless)));
        let mut restarted = Seals::new(2);
        agree(&mut one, &mut restarted);
        assert_eq!(restarted.open(&third), Err(Broken::From(1)));
        agree(&mut Seals::new(1), &mut two);
        assert_eq!(two.open(&third), Err(Broken::From(1)));
    }
}
