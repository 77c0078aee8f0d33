//! Records of TLS 1.3 after the handshake. rustls derives all keys, and ring encrypts.
//!
//! This does the job of the kernel's TLS, through rustls's interface for it. Each byte is copied once in each direction.
//! rustls's own records copy it five times, and not every kernel has TLS. Used by `stream`.
//!
//! Invariants
//! - A key seals each sequence number once, and is replaced before the limit of its cipher.
//! - No byte of a record is returned before its tag is verified.
//!
//! Source: RFC 8446, sections 4.6.3, 5.2 to 5.5, and 6.

use std::io::{self, IoSlice};

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::client::ClientConnectionData;
use rustls::kernel::KernelConnection;
use rustls::server::ServerConnectionData;
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets};

/// A record begins with its kind, a version, and its length in two bytes.
pub const HEAD_BYTES: usize = 5;
const CONTENT_BYTES_MAX: usize = 1 << 14;
const TAG_BYTES: usize = 16;
/// The content, its kind, and the tag. Padding counts as content.
pub const RECORD_BYTES_MAX: usize = HEAD_BYTES + CONTENT_BYTES_MAX + 1 + TAG_BYTES;
/// A peer may send this many records in a row without data.
const EMPTY_RECORDS_MAX: u32 = 32;

const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;
const KEY_UPDATE: u8 = 24;
const CLOSE_NOTIFY: u8 = 0;
const USER_CANCELED: u8 = 90;

/// A record that ends the connection.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    #[error("a record of TLS has a wrong kind or length")]
    Head,
    #[error("a record of TLS was changed on its way")]
    Tag,
    #[error("a record of TLS has unexpected content")]
    Content,
    #[error("the peer sent the alert {0} of TLS")]
    Alert(u8),
}

impl From<RecordError> for io::Error {
    fn from(error: RecordError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

/// Derives the next keys.
pub enum Schedule {
    Client(KernelConnection<ClientConnectionData>),
    Server(KernelConnection<ServerConnectionData>),
}

/// The key of one direction.
struct Key {
    aead: LessSafeKey,
    iv: [u8; NONCE_LEN],
    sequence: u64,
}

impl Key {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> io::Result<Self> {
        let unknown = || io::Error::other("the cipher of TLS is unknown");
        let (algorithm, key, iv) = match &secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (&aead::CHACHA20_POLY1305, key, iv),
            _ => return Err(unknown()),
        };
        let aead = LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).map_err(|_| unknown())?);
        Ok(Self { aead, iv: iv.as_ref().try_into().map_err(|_| unknown())?, sequence })
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = self.iv;
        nonce[NONCE_LEN - 8..]
            .iter_mut()
            .zip(self.sequence.to_be_bytes())
            .for_each(|(byte, count)| *byte ^= count);
        self.sequence = self.sequence.checked_add(1).expect("no connection lasts for 2^64 records");
        Nonce::assume_unique_for_key(nonce)
    }

    /// Appends one record to `out`. `fill` appends its content.
    fn seal(&mut self, kind: u8, out: &mut Vec<u8>, fill: impl FnOnce(&mut Vec<u8>)) {
        let start = out.len();
        out.extend([0; HEAD_BYTES]);
        fill(out);
        out.push(kind);
        assert!(out.len() - start + TAG_BYTES <= RECORD_BYTES_MAX);
        let (head, body) = out[start..].split_at_mut(HEAD_BYTES);
        let [high, low] = ((body.len() + TAG_BYTES) as u16).to_be_bytes();
        head.copy_from_slice(&[DATA, 3, 3, high, low]);
        let nonce = self.next_nonce();
        let tag = self.aead.seal_in_place_separate_tag(nonce, Aad::from(&*head), body);
        out.extend_from_slice(tag.expect("a record is not too long for its cipher").as_ref());
    }
}

/// The content of a record.
#[derive(Debug, PartialEq, Eq)]
pub enum Opened {
    /// This many bytes of data follow the head. There may be none.
    Data(usize),
    /// The peer sends nothing more.
    End,
}

pub struct Records {
    schedule: Schedule,
    sealing: Key,
    opening: Key,
    /// Most records that one key may seal.
    sealed_max: u64,
    /// The peer has asked for a new sealing key.
    owes_update: bool,
    empty_records: u32,
}

/// The length of the record that `bytes` begin with. `None`: they have no whole head.
pub fn length_of(bytes: &[u8]) -> Result<Option<usize>, RecordError> {
    let Some(&[kind, _, _, high, low]) = bytes.first_chunk() else { return Ok(None) };
    let length = HEAD_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if kind == DATA && length <= RECORD_BYTES_MAX { Ok(Some(length)) } else { Err(RecordError::Head) }
}

impl Records {
    pub fn new(secrets: ExtractedSecrets, schedule: Schedule) -> io::Result<Self> {
        let suite = match &schedule {
            Schedule::Client(schedule) => schedule.negotiated_cipher_suite(),
            Schedule::Server(schedule) => schedule.negotiated_cipher_suite(),
        };
        let suite = suite.tls13().ok_or_else(|| io::Error::other("the connection has no TLS 1.3"))?;
        Ok(Self {
            schedule,
            sealing: Key::new(secrets.tx)?,
            opening: Key::new(secrets.rx)?,
            sealed_max: suite.common.confidentiality_limit,
            owes_update: false,
            empty_records: 0,
        })
    }

    /// Appends records with the first bytes of `plain` to `out`, at most `bytes_max`. Returns their number.
    pub fn seal(&mut self, plain: &[IoSlice<'_>], bytes_max: usize, out: &mut Vec<u8>) -> io::Result<usize> {
        let total = plain.iter().map(|part| part.len()).sum::<usize>().min(bytes_max);
        let (mut parts, mut part) = (plain.iter(), &[][..]);
        for start in (0..total).step_by(CONTENT_BYTES_MAX) {
            self.maybe_update_key(out)?;
            self.sealing.seal(DATA, out, |out| {
                let end = out.len() + CONTENT_BYTES_MAX.min(total - start);
                while out.len() < end {
                    if part.is_empty() {
                        part = parts.next().expect("the parts have `total` bytes");
                    }
                    let (taken, rest) = part.split_at(part.len().min(end - out.len()));
                    out.extend_from_slice(taken);
                    part = rest;
                }
            });
        }
        Ok(total)
    }

    /// Appends the alert that ends this direction.
    pub fn close(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        self.maybe_update_key(out)?;
        self.sealing.seal(ALERT, out, |out| out.extend([1, CLOSE_NOTIFY]));
        Ok(())
    }

    fn maybe_update_key(&mut self, out: &mut Vec<u8>) -> io::Result<()> {
        if std::mem::take(&mut self.owes_update) || self.sealing.sequence + 1 >= self.sealed_max {
            self.sealing.seal(HANDSHAKE, out, |out| out.extend([KEY_UPDATE, 0, 0, 1, 0]));
            let secrets = match &mut self.schedule {
                Schedule::Client(schedule) => schedule.update_tx_secret(),
                Schedule::Server(schedule) => schedule.update_tx_secret(),
            };
            self.sealing = Key::new(secrets.map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    /// Decrypts one whole record in its place.
    ///
    /// # Errors
    /// The connection must end.
    pub fn open(&mut self, record: &mut [u8]) -> io::Result<Opened> {
        let (head, body) = record.split_at_mut(HEAD_BYTES);
        let nonce = self.opening.next_nonce();
        let plain =
            self.opening.aead.open_in_place(nonce, Aad::from(&*head), body).map_err(|_| RecordError::Tag)?;
        // Zeroes behind the kind are padding.
        let length = plain.iter().rposition(|byte| *byte != 0).ok_or(RecordError::Content)?;
        match (plain[length], &plain[..length]) {
            (DATA, [_, ..]) => {
                self.empty_records = 0;
                return Ok(Opened::Data(length));
            }
            (DATA, []) | (ALERT, [_, USER_CANCELED]) => {}
            (ALERT, [_, CLOSE_NOTIFY]) => return Ok(Opened::End),
            (ALERT, [_, alert]) => return Err(RecordError::Alert(*alert).into()),
            // Nodes send no tickets, so no other message may follow a handshake.
            (HANDSHAKE, [KEY_UPDATE, 0, 0, 1, is_requested @ (0 | 1)]) => {
                self.owes_update |= *is_requested == 1;
                let secrets = match &mut self.schedule {
                    Schedule::Client(schedule) => schedule.update_rx_secret(),
                    Schedule::Server(schedule) => schedule.update_rx_secret(),
                };
                self.opening = Key::new(secrets.map_err(io::Error::other)?)?;
            }
            _ => return Err(RecordError::Content.into()),
        }
        self.empty_records += 1;
        if self.empty_records > EMPTY_RECORDS_MAX {
            Err(RecordError::Content.into())
        } else {
            Ok(Opened::Data(0))
        }
    }
}

#[cfg(test)]
mod tests;
