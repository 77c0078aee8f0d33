//! Records of TLS 1.3 after the handshake. rustls derives all keys, and AWS-LC encrypts.
//!
//! This does the job of the kernel's TLS, through rustls's interface for it. Not every kernel has TLS, and
//! rustls's own records copy each byte five times. Here the cipher carries a large payload from buffer to buffer, which
//! that of ring cannot do. Used by `stream`.
//!
//! Invariants
//! - A key seals each sequence number once, and is replaced before the limit of its cipher.
//! - No byte of a record is returned before its tag is verified.
//!
//! Source: RFC 8446, sections 4.6.3, 5.2 to 5.5, and 6.

use std::cell::Cell;
use std::io::{self, IoSlice};

use aws_lc_rs::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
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

thread_local! {
    static COPIED_BYTES: Cell<u64> = const { Cell::new(0) };
}

/// The bytes that TLS has copied on this thread, besides the passes of its cipher.
pub fn copied_bytes() -> u64 {
    COPIED_BYTES.get()
}

pub fn count_copy(bytes: usize) {
    COPIED_BYTES.set(COPIED_BYTES.get() + bytes as u64);
}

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

    /// Appends one record to `out`.
    fn seal(&mut self, kind: u8, content: &[u8], out: &mut Sealed) {
        assert!(content.len() <= CONTENT_BYTES_MAX);
        let (head, body) = out.grow(HEAD_BYTES + content.len() + 1 + TAG_BYTES).split_at_mut(HEAD_BYTES);
        let [high, low] = (body.len() as u16).to_be_bytes();
        head.copy_from_slice(&[DATA, 3, 3, high, low]);
        let ((body, end), nonce) = (body.split_at_mut(content.len()), self.next_nonce());
        self.aead
            .seal_out_of_place_scatter(nonce, Aad::from(&*head), content, body, &[kind], end)
            .expect("the lengths fit");
    }
}

/// Records that wait for their socket. Its memory stays initialised, so that the cipher can write to it at once.
#[derive(Default)]
pub struct Sealed {
    pub memory: Vec<u8>,
    pub length: usize,
}

impl Sealed {
    fn grow(&mut self, bytes: usize) -> &mut [u8] {
        self.length += bytes;
        self.memory.resize(self.memory.len().max(self.length), 0);
        &mut self.memory[self.length - bytes..self.length]
    }
}

/// The content of a record.
#[derive(Debug, PartialEq, Eq)]
pub enum Opened {
    /// This many bytes of data follow the head. There may be none.
    Data(usize),
    /// This many bytes of data are in the caller's buffer.
    Delivered(usize),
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
    /// Collects the content of a record. It is empty between two calls.
    short: Vec<u8>,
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
            short: Vec::new(),
        })
    }

    /// Appends records with the first bytes of `plain` to `out`, at most `bytes_max`. Returns their number.
    ///
    /// Short parts are copied, so that many share a record. A long one has records of its own, except for its last byte.
    /// So its last record fits the peer's buffer together with its kind, which the cipher writes behind the data.
    pub fn seal(&mut self, plain: &[IoSlice<'_>], bytes_max: usize, out: &mut Sealed) -> io::Result<usize> {
        let (mut short, mut total) = (std::mem::take(&mut self.short), 0);
        for part in plain {
            let mut part = &part[..part.len().min(bytes_max - total)];
            total += part.len();
            if part.len() >= CONTENT_BYTES_MAX {
                let long;
                (long, part) = part.split_at(part.len() - 1);
                self.seal_data(&short, out)?;
                short.clear();
                self.seal_data(long, out)?;
            } else if short.len() + part.len() > CONTENT_BYTES_MAX {
                self.seal_data(&short, out)?;
                short.clear();
            }
            short.extend_from_slice(part);
            count_copy(part.len());
        }
        self.seal_data(&short, out)?;
        short.clear();
        self.short = short;
        Ok(total)
    }

    fn seal_data(&mut self, data: &[u8], out: &mut Sealed) -> io::Result<()> {
        for content in data.chunks(CONTENT_BYTES_MAX) {
            self.maybe_update_key(out)?;
            self.sealing.seal(DATA, content, out);
        }
        Ok(())
    }

    /// Appends the alert that ends this direction.
    pub fn close(&mut self, out: &mut Sealed) -> io::Result<()> {
        self.maybe_update_key(out)?;
        self.sealing.seal(ALERT, &[1, CLOSE_NOTIFY], out);
        Ok(())
    }

    fn maybe_update_key(&mut self, out: &mut Sealed) -> io::Result<()> {
        if std::mem::take(&mut self.owes_update) || self.sealing.sequence + 1 >= self.sealed_max {
            self.sealing.seal(HANDSHAKE, &[KEY_UPDATE, 0, 0, 1, 0], out);
            let secrets = match &mut self.schedule {
                Schedule::Client(schedule) => schedule.update_tx_secret(),
                Schedule::Server(schedule) => schedule.update_tx_secret(),
            };
            self.sealing = Key::new(secrets.map_err(io::Error::other)?)?;
        }
        Ok(())
    }

    /// Decrypts one whole record into `out`, or in its place if it does not fit. Any other bytes of `out` may change.
    ///
    /// # Errors
    /// The connection must end.
    pub fn open(&mut self, record: &mut [u8], out: &mut [u8]) -> io::Result<Opened> {
        let (head, body) = record.split_at_mut(HEAD_BYTES);
        let (body, tag) = body.split_last_chunk_mut::<TAG_BYTES>().ok_or(RecordError::Tag)?;
        let (nonce, head, aead) = (self.opening.next_nonce(), Aad::from(&*head), &self.opening.aead);
        let (plain, data): (_, fn(usize) -> Opened) = match out.get_mut(..body.len()) {
            Some(out) => {
                (aead.open_separate_gather(nonce, head, body, tag, out).map(|()| out), Opened::Delivered)
            }
            None => (aead.open_in_place_separate_tag(nonce, head, tag, body), Opened::Data),
        };
        let plain = plain.map_err(|_| RecordError::Tag)?;
        // Zeroes behind the kind are padding.
        let length = plain.iter().rposition(|byte| *byte != 0).ok_or(RecordError::Content)?;
        match (plain[length], &plain[..length]) {
            (DATA, [_, ..]) => {
                self.empty_records = 0;
                return Ok(data(length));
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
