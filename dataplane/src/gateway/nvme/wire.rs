//! The bytes of NVMe over TCP: the heads of its protocol data units (PDUs), commands and completions.
//!
//! Pure functions. Bytes from a host are decoded, and never asserted.

use xsan_formats::checksum::crc32c;
use xsan_formats::limits::FRAME_DATA_MAX;

/// Every PDU begins with this many bytes of its head.
pub const HEAD_BYTES: usize = 24;
pub const COMMAND_HEAD_BYTES: usize = 72;
pub const GREETING_BYTES: usize = 128;
pub const DIGEST_BYTES: usize = 4;
/// Most data that follows its command at once.
pub const CAPSULE_DATA_MAX: usize = 16 * 1024;
/// Most data of one command.
pub const TRANSFER_MAX: usize = FRAME_DATA_MAX;
/// Most commands of one queue.
pub const QUEUE_DEPTH_MAX: u16 = 128;
pub const SECTOR_SHIFT: u32 = 9;

mod kind {
    pub const GREETING: u8 = 0;
    pub const WELCOME: u8 = 1;
    pub const HOST_TERMINATION: u8 = 2;
    pub const TERMINATION: u8 = 3;
    pub const COMMAND: u8 = 4;
    pub const COMPLETION: u8 = 5;
    pub const HOST_DATA: u8 = 6;
    pub const DATA: u8 = 7;
    pub const READY: u8 = 9;
}

const HAS_HEAD_DIGEST: u8 = 1;
const HAS_DATA_DIGEST: u8 = 2;
const IS_LAST: u8 = 4;

/// Reads a little-endian number of `N` bytes.
///
/// # Panics
/// The bytes end before it does. Callers check the length of a message first.
pub fn number<const N: usize>(bytes: &[u8], at: usize) -> u64 {
    let mut all = [0; 8];
    all[..N].copy_from_slice(&bytes[at..at + N]);
    u64::from_le_bytes(all)
}

/// Writes a little-endian number of `N` bytes.
pub fn put<const N: usize>(bytes: &mut [u8], at: usize, value: impl Into<u64>) {
    bytes[at..at + N].copy_from_slice(&value.into().to_le_bytes()[..N]);
}

/// A break of the transport's rules. The connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fatal {
    #[error("the field at byte {0} of a PDU is invalid")]
    Field(u8),
    #[error("a PDU came out of turn")]
    Sequence,
    #[error("the head of a PDU does not match its digest")]
    HeadDigest,
    #[error("data lies outside the range that was asked for")]
    OutOfRange,
    #[error("a PDU has too much data")]
    TooLong,
    #[error("the field at byte {0} of a PDU has an unsupported value")]
    Unsupported(u8),
}

impl Fatal {
    /// The last PDU of the connection.
    pub fn encode(self) -> [u8; HEAD_BYTES] {
        let (status, field): (u16, u8) = match self {
            Self::Field(field) => (1, field),
            Self::Sequence => (2, 0),
            Self::HeadDigest => (3, 0),
            Self::OutOfRange => (4, 0),
            Self::TooLong => (5, 0),
            Self::Unsupported(field) => (6, field),
        };
        let mut bytes = head(kind::TERMINATION, 0, 0, HEAD_BYTES);
        put::<2>(&mut bytes, 8, status);
        put::<4>(&mut bytes, 10, field);
        bytes
    }
}

fn head(kind: u8, flags: u8, data_at: usize, length: usize) -> [u8; HEAD_BYTES] {
    let mut bytes = [0; HEAD_BYTES];
    bytes[..4].copy_from_slice(&[kind, flags, HEAD_BYTES as u8, data_at as u8]);
    put::<4>(&mut bytes, 4, length as u64);
    bytes
}

/// The form of PDUs that a host has asked for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Format {
    pub has_head_digest: bool,
    pub has_data_digest: bool,
    /// Data for the host begins at a multiple of 4 × (1 + this).
    alignment: u8,
}

/// A PDU from a host, as far as its first bytes tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pdu {
    Command(Body),
    Data { command: u16, tag: u16, offset: usize, body: Body },
    Termination,
}

/// The bytes behind the head and its digest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Body {
    pub padding: usize,
    /// A digest follows, if this is not 0 and the format has one.
    pub data_bytes: usize,
}

/// A few bytes for the host.
pub struct Head {
    bytes: [u8; 128],
    length: usize,
}

impl std::ops::Deref for Head {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.length]
    }
}

impl Format {
    /// Decodes the start of the first PDU of a host. Its rest is reserved.
    pub fn of_greeting(bytes: &[u8; HEAD_BYTES]) -> Result<Self, Fatal> {
        match *bytes {
            [kind, ..] if kind != kind::GREETING => Err(Fatal::Sequence),
            [_, _, length, ..] if usize::from(length) != GREETING_BYTES => Err(Fatal::Field(2)),
            _ if number::<4>(bytes, 4) != GREETING_BYTES as u64 => Err(Fatal::Field(4)),
            _ if number::<2>(bytes, 8) != 0 => Err(Fatal::Unsupported(8)),
            _ if bytes[10] > 31 => Err(Fatal::Field(10)),
            _ => Ok(Self {
                has_head_digest: bytes[11] & HAS_HEAD_DIGEST != 0,
                has_data_digest: bytes[11] & HAS_DATA_DIGEST != 0,
                alignment: bytes[10],
            }),
        }
    }

    pub fn welcome(self) -> [u8; GREETING_BYTES] {
        let mut bytes = [0; GREETING_BYTES];
        (bytes[0], bytes[2], bytes[4]) = (kind::WELCOME, GREETING_BYTES as u8, GREETING_BYTES as u8);
        bytes[11] = self.flags(true);
        put::<4>(&mut bytes, 12, TRANSFER_MAX as u64);
        bytes
    }

    fn flags(self, has_data: bool) -> u8 {
        u8::from(self.has_head_digest) * HAS_HEAD_DIGEST
            + u8::from(self.has_data_digest && has_data) * HAS_DATA_DIGEST
    }

    fn digests(self) -> [usize; 2] {
        [self.has_head_digest, self.has_data_digest].map(|has| usize::from(has) * DIGEST_BYTES)
    }

    pub fn decode(self, bytes: &[u8; HEAD_BYTES]) -> Result<Pdu, Fatal> {
        match bytes[0] {
            kind::COMMAND => self.body(bytes, COMMAND_HEAD_BYTES, CAPSULE_DATA_MAX).map(Pdu::Command),
            kind::HOST_DATA => {
                let body = self.body(bytes, HEAD_BYTES, TRANSFER_MAX)?;
                if body.data_bytes == 0 || body.data_bytes as u64 != number::<4>(bytes, 16) {
                    return Err(Fatal::Field(16));
                }
                let [command, tag] = [8, 10].map(|at| number::<2>(bytes, at) as u16);
                Ok(Pdu::Data { command, tag, offset: number::<4>(bytes, 12) as usize, body })
            }
            kind::HOST_TERMINATION => Ok(Pdu::Termination),
            kind::GREETING => Err(Fatal::Sequence),
            _ => Err(Fatal::Field(0)),
        }
    }

    fn body(self, bytes: &[u8; HEAD_BYTES], head_bytes: usize, data_max: usize) -> Result<Body, Fatal> {
        let [head_digest, data_digest] = self.digests();
        let (end, data_at, length) =
            (head_bytes + head_digest, usize::from(bytes[3]), number::<4>(bytes, 4) as usize);
        if usize::from(bytes[2]) != head_bytes {
            return Err(Fatal::Field(2));
        } else if bytes[1] & (HAS_HEAD_DIGEST | HAS_DATA_DIGEST) != self.flags(length > end) {
            return Err(Fatal::Field(1));
        } else if length == end {
            return Ok(Body::default());
        }
        let padding = data_at.checked_sub(end).ok_or(Fatal::Field(3))?;
        match length.checked_sub(data_at + data_digest) {
            None | Some(0) => Err(Fatal::Field(4)),
            Some(data_bytes) if data_bytes > data_max => Err(Fatal::TooLong),
            Some(data_bytes) => Ok(Body { padding, data_bytes }),
        }
    }

    /// Completes a head whose bytes 8 to 24 are `fields`.
    fn seal(self, kind: u8, fields: &[u8; 16], data_bytes: usize) -> Head {
        let [head_digest, data_digest] = self.digests();
        let mut length = HEAD_BYTES + head_digest;
        let start = if data_bytes == 0 {
            head(kind, self.flags(false), 0, length)
        } else {
            length = length.next_multiple_of(4 * (1 + usize::from(self.alignment)));
            head(kind, self.flags(true) | IS_LAST, length, length + data_bytes + data_digest)
        };
        let mut bytes = [0; 128];
        bytes[..8].copy_from_slice(&start[..8]);
        bytes[8..HEAD_BYTES].copy_from_slice(fields);
        if self.has_head_digest {
            let digest = crc32c(&bytes[..HEAD_BYTES]);
            put::<4>(&mut bytes, HEAD_BYTES, digest);
        }
        Head { bytes, length }
    }

    fn transfer(self, kind: u8, [command, tag]: [u16; 2], length: usize, data_bytes: usize) -> Head {
        let mut fields = [0; 16];
        put::<2>(&mut fields, 0, command);
        put::<2>(&mut fields, 2, tag);
        put::<4>(&mut fields, 8, length as u64);
        self.seal(kind, &fields, data_bytes)
    }

    /// The head before all data of a command.
    pub fn data(self, command: u16, length: usize) -> Head {
        self.transfer(kind::DATA, [command, 0], length, length)
    }

    /// Asks for all data of a command.
    pub fn ready(self, command: u16, tag: u16, length: usize) -> Head {
        self.transfer(kind::READY, [command, tag], length, 0)
    }

    /// `fetched` is the place of the next command in the host's queue.
    pub fn completion(self, [queue, fetched, command]: [u16; 3], outcome: Result<u64, Status>) -> Head {
        let mut fields = [0; 16];
        put::<8>(&mut fields, 0, outcome.unwrap_or_else(|status| status.detail.into()));
        put::<2>(&mut fields, 8, fetched);
        put::<2>(&mut fields, 10, queue);
        put::<2>(&mut fields, 12, command);
        put::<2>(&mut fields, 14, outcome.err().map_or(0, |status| status.code << 1));
        self.seal(kind::COMPLETION, &fields, 0)
    }
}

/// The failure of one command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    code: u16,
    detail: u32,
}

impl Status {
    pub const INVALID_OPCODE: Self = Self::lasting(0x01);
    pub const INVALID_FIELD: Self = Self::lasting(0x02);
    pub const INTERNAL: Self = Self::lasting(0x06);
    pub const INVALID_NAMESPACE: Self = Self::lasting(0x0b);
    pub const OUT_OF_SEQUENCE: Self = Self::lasting(0x0c);
    pub const INVALID_DATA_LENGTH: Self = Self::lasting(0x0f);
    pub const INVALID_DATA_DESCRIPTOR: Self = Self::lasting(0x11);
    pub const SHORT_HOST_IDENTIFIERS: Self = Self::lasting(0x18);
    pub const WRITE_PROTECTED: Self = Self::lasting(0x20);
    pub const DATA_DAMAGED: Self = Self::passing(0x22);
    pub const OUT_OF_RANGE: Self = Self::lasting(0x80);
    pub const CAPACITY_EXCEEDED: Self = Self::lasting(0x81);
    pub const NOT_READY: Self = Self::passing(0x82);
    pub const RESERVATION_CONFLICT: Self = Self::lasting(0x83);
    pub const TOO_MANY_EVENT_REQUESTS: Self = Self::lasting(0x105);
    pub const INVALID_LOG_PAGE: Self = Self::lasting(0x109);
    pub const NOT_CHANGEABLE: Self = Self::lasting(0x10e);
    pub const INCOMPATIBLE_FORMAT: Self = Self::lasting(0x180);
    pub const BUSY: Self = Self::passing(0x181);
    /// It may pass: a node that restarts can lag behind, and Linux would give the path up for good.
    pub const INVALID_HOST: Self = Self::passing(0x184);
    pub const AUTHENTICATION_REQUIRED: Self = Self::lasting(0x191);
    pub const WRITE_FAULT: Self = Self::lasting(0x280);
    pub const UNRECOVERED_READ: Self = Self::lasting(0x281);
    /// An internal error of the path. Linux sends the command again, any number of times.
    pub const REPEAT: Self = Self::passing(0x300);
    pub const INACCESSIBLE: Self = Self::passing(0x302);

    /// The host may repeat the command.
    const fn passing(code: u16) -> Self {
        Self { code, detail: 0 }
    }

    const fn lasting(code: u16) -> Self {
        Self::passing(code | 0x4000)
    }

    /// A connect has an invalid value at this byte of its command, or of its data.
    pub const fn invalid_parameter(at: u16, is_in_data: bool) -> Self {
        Self { detail: at as u32 | (is_in_data as u32) << 16, ..Self::passing(0x182) }
    }
}

/// The place of a command's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    None,
    /// It has followed the command.
    InCapsule(usize),
    FromHost(usize),
    ToHost(usize),
}

/// A submission queue entry.
#[derive(Clone, Copy, Debug)]
pub struct Command(pub [u8; 64]);

impl Command {
    pub const FABRICS: u8 = 0x7f;

    pub const fn opcode(&self) -> u8 {
        self.0[0]
    }

    pub fn id(&self) -> u16 {
        number::<2>(&self.0, 2) as u16
    }

    pub fn namespace(&self) -> u32 {
        self.word(1)
    }

    /// The type of a command with the opcode `FABRICS`.
    pub const fn fabrics_type(&self) -> u8 {
        self.0[4]
    }

    /// The "command dword" with this number.
    pub fn word(&self, index: usize) -> u32 {
        number::<4>(&self.0, 4 * index) as u32
    }

    /// The offset and the length in bytes, of a read, a write or a write of zeroes.
    pub fn range(&self) -> Result<(u64, u64), Status> {
        let offset = number::<8>(&self.0, 40).checked_mul(1 << SECTOR_SHIFT).ok_or(Status::OUT_OF_RANGE)?;
        Ok((offset, (number::<2>(&self.0, 48) + 1) << SECTOR_SHIFT))
    }

    pub fn has_fua(&self) -> bool {
        self.word(12) & 1 << 30 != 0
    }

    /// Checks the descriptor of the data against the bytes that came with the command.
    pub fn transfer(&self, capsule_bytes: usize) -> Result<Transfer, Status> {
        const IN_CAPSULE: u8 = 0x01;
        const BY_TRANSPORT: u8 = 0x5a;
        let (offset, length) = (number::<8>(&self.0, 24), self.word(8) as usize);
        let direction = if self.opcode() == Self::FABRICS { self.fabrics_type() } else { self.opcode() } & 3;
        match (self.0[39], direction) {
            // Fused commands are not offered.
            _ if self.0[1] & 3 != 0 => Err(Status::INVALID_FIELD),
            _ if length == 0 && capsule_bytes == 0 => Ok(Transfer::None),
            _ if length > TRANSFER_MAX => Err(Status::INVALID_FIELD),
            (IN_CAPSULE, 1) if offset == 0 && length == capsule_bytes => Ok(Transfer::InCapsule(length)),
            (BY_TRANSPORT, 1) if capsule_bytes == 0 => Ok(Transfer::FromHost(length)),
            (BY_TRANSPORT, 2) if capsule_bytes == 0 => Ok(Transfer::ToHost(length)),
            (IN_CAPSULE | BY_TRANSPORT, _) => Err(Status::INVALID_DATA_LENGTH),
            _ => Err(Status::INVALID_DATA_DESCRIPTOR),
        }
    }
}

/// The values of a connect command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Connect {
    pub queue: u16,
    pub depth: u16,
    pub keep_alive_ms: u32,
    pub host_id: [u8; 16],
    pub controller: u16,
    pub subsystem: String,
    pub host_nqn: String,
}

impl Connect {
    pub const QUEUE_AT: u16 = 42;
    pub const CONTROLLER_AT: u16 = 16;
    pub const SUBSYSTEM_AT: u16 = 256;
    const HOST_NQN_AT: u16 = 512;

    pub fn decode(command: &Command, data: &[u8]) -> Result<Self, Status> {
        let depth = number::<2>(&command.0, 44) + 1;
        if data.len() != 1024 {
            return Err(Status::INVALID_DATA_LENGTH);
        } else if number::<2>(&command.0, 40) != 0 {
            return Err(Status::INCOMPATIBLE_FORMAT);
        } else if !(2..=QUEUE_DEPTH_MAX.into()).contains(&depth) {
            return Err(Status::invalid_parameter(44, false));
        }
        let nqn = |at: u16| {
            let text = std::ffi::CStr::from_bytes_until_nul(&data[at.into()..][..256])
                .ok()
                .and_then(|text| text.to_str().ok());
            text.map(str::to_owned).ok_or(Status::invalid_parameter(at, true))
        };
        Ok(Self {
            queue: number::<2>(&command.0, Self::QUEUE_AT.into()) as u16,
            depth: depth as u16,
            keep_alive_ms: command.word(12),
            host_id: std::array::from_fn(|index| data[index]),
            controller: number::<2>(data, Self::CONTROLLER_AT.into()) as u16,
            subsystem: nqn(Self::SUBSYSTEM_AT)?,
            host_nqn: nqn(Self::HOST_NQN_AT)?,
        })
    }
}
