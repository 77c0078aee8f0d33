//! The 64-byte header of every frame, and the opcodes.
//!
//! Invariants
//! - `Header::decode` rejects wrong checksums, magics, versions, opcodes, flags and lengths.
//!   So the lengths of a decoded header can be trusted before the payload is read.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::checksum::crc32c;
use crate::error::Code;
use crate::ids::{BlockIndex, BlockKey, Epoch, GroupId, Layer, Lineage};
use crate::limits::{FRAME_MAX, LINK_FRAME_MAX};

pub const MAGIC: u32 = u32::from_le_bytes(*b"XSAN");
/// The newest protocol version that this release supports.
pub const VERSION: u8 = 1;
/// The oldest protocol version that this release supports.
pub const VERSION_MIN: u8 = 1;
pub const HEADER_SIZE: usize = 64;

macro_rules! opcodes {
    ($( $(#[$doc:meta])* $number:literal $name:ident; )*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[repr(u8)]
        pub enum Opcode { $( $(#[$doc])* $name = $number, )* }

        impl Opcode {
            pub const ALL: &'static [Opcode] = &[ $( Opcode::$name, )* ];

            pub const fn from_number(number: u8) -> Option<Self> {
                match number { $( $number => Some(Opcode::$name), )* _ => None }
            }
        }
    };
}

opcodes! {
    // Opcodes 1 to 15 manage the session.
    /// First frame of each side of a connection. Its meta part is `session::Hello`.
    1 Hello;
    2 Ping;
    3 Pong;
    // Opcodes 16 to 31 are client I/O. A reply repeats the `request_id` of its request and has a status.
    16 Read;
    17 ReadReply;
    18 Write;
    19 WriteZeroes;
    20 Trim;
    /// Forces acknowledged writes to stable media.
    /// It covers all groups of the header's pool whose primary is on this shard.
    21 Flush;
    /// Status of a Write, WriteZeroes or Trim.
    22 WriteReply;
    /// Data: the list of the covered groups, as u32 numbers.
    23 FlushReply;
    /// Asks which pages of a range contain data. The answer is a `BlockStatusReply`.
    24 BlockStatus;
    /// Data: one bit per page, least significant bit first. A set bit means that the page contains data.
    25 BlockStatusReply;
    /// Content of a block that moves from another pool. Its meta part is `replication::PlaceMeta`.
    /// Without data, everything that the block has in any layer is removed. The answer is a `WriteReply`.
    26 Place;
    /// The use of a volume's limits at the sender's node, from shard 0 to shard 0. Needs feature level 4.
    /// Its meta part is `demand::Demand`. There is no reply.
    27 Demand;
    /// Like `Place`, for one unit that may stay partial. Its meta part is `replication::PartialMeta`. Needs feature level 8.
    28 PlacePartial;
    // Opcodes 32 to 63 are replication.
    /// One entry of a group's order. Its meta part is `replication::AppendMeta`.
    32 Append;
    /// Every entry up to seq `request_id` is in the member's journal.
    33 AppendOk;
    /// Every entry up to seq `request_id` is acknowledged.
    34 Commit;
    /// A new primary asks a member for the end of its journal, at a new epoch.
    35 Peer;
    /// Answers `Peer`. Its meta part is `replication::PeerInfo`.
    36 PeerInfo;
    /// A new primary asks the member with the longest journal for entries.
    /// Its meta part is `replication::FetchMeta`.
    37 Fetch;
    /// Answers `Fetch` with one entry. Its meta part is `replication::AppendMeta`.
    /// The entries arrive in order. A last reply has a status and no data.
    38 FetchReply;
    /// Asks a member to force its journal to stable media.
    39 MemberFlush;
    40 MemberFlushReply;
    /// Asks a learner to drop its unapplied entries and to accept appends after a version.
    /// `request_id` is the seq of that version, `length` its epoch, and `offset` counts the attempts.
    /// The reply repeats all three fields. The learner sends it after its journal has dropped the entries.
    41 LearnStart;
    42 LearnStartReply;
    /// Digests of all blocks that the primary has between the header's key and the key of the last entry.
    /// Data: `replication::BlockDigest` entries. Digest 0 means that the primary does not have the block.
    43 Compare;
    /// The blocks up to the header's key that differ on the learner.
    /// Data: `replication::BlockVersions` entries.
    44 CompareReply;
    /// Content and version of one unit. Its meta part is `replication::PushMeta`.
    45 Push;
    46 PushReply;
    /// Asks a replica for pages, to repair damaged pages of the primary.
    47 FetchPages;
    48 FetchPagesReply;
    /// Asks a member to read and verify whole units of a block.
    49 Check;
    /// Answers `Check`. Data: one `replication::UnitChecksums` per unit.
    50 CheckReply;
    /// Pages of the primary that replace damaged pages of a member.
    /// The member accepts a page only if it matches the expected checksum.
    /// There is no reply. The next `Check` or `Damaged` shows whether the repair worked.
    51 Repair;
    /// A member found damaged pages and asks its primary for them.
    /// The answer is a `Repair` or nothing. The member asks a few more times while pages stay damaged.
    52 Damaged;
    // Opcodes 53 to 60 concern cold data, and need feature level 5. `fragments` describes 55 to 60.
    /// Like `Push`, for a cold unit. Its meta part is `replication::AppendMeta`, whose `acked` stands for `as_of`.
    53 PushStub;
    /// A member has served `request_id` random reads of a block. There is no reply.
    54 Heat;
    /// One fragment for a keeper, which answers after a flush. Its meta part is `fragments::FragmentPart`.
    55 PutFragment;
    /// Asks a keeper for pages of fragments. Data: `fragments::FragmentPart` entries.
    56 GetFragments;
    /// The keeper drops the fragments that have exactly these versions. Data: `fragments::FragmentPart` entries.
    57 DropFragments;
    /// Answers one of these three for some of its units. Data: the requested pages of these units, in order.
    58 FragmentsReply;
    /// Like `Compare`, for the versions of fragments. With `FUA`, the compared state is stable before the reply.
    59 CompareFragments;
    60 CompareFragmentsReply;
    // Opcode 64 connects the two processes of a node. The payload is a `LinkMessage`.
    64 Link;
}

/// Bits of `Header::flags`.
pub mod flags {
    /// The write must be on stable media before its reply is sent.
    pub const FUA: u16 = 1;
    /// Keeps the capacity of zeroed pages allocated.
    pub const NO_HOLE: u16 = 2;
    /// The data is not whole pages. There is no checksum table, and `payload_crc` covers the data too.
    pub const SUB_PAGE: u16 = 4;
    /// The durability of the volume is `every-write`.
    pub const EVERY_WRITE: u16 = 8;
    /// The sender's store has no space for data that needs new capacity. Used in `AppendOk` and `PeerInfo`.
    pub const STORE_FULL: u16 = 16;
    /// `BlockStatus` asks for the layers that hold units, and not for pages that hold data.
    pub const HOLDERS: u16 = 32;
    /// The volume is behind its minimum of operations a second. Needs feature level 4.
    pub const URGENT: u16 = 64;
    /// `BlockStatus` asks for the blocks of a group, from the block of its key on. Needs feature level 5.
    /// `offset` names the snapshot to compare with, or is `u32::MAX`.
    pub const BLOCKS: u16 = 128;
    /// Two bits with the sender's room for moving data, in `AppendOk` and `PeerInfo`. Needs feature level 5.
    /// In `WriteReply`: the write has taken new room in a crowded store. Needs feature level 7.
    pub const ROOM: u16 = 256 | 512;
    /// The entries need no flush, because the devices have no volatile cache. Needs feature level 5.
    /// In `AppendOk` and `PeerInfo` this holds for the sender, and in `WriteReply` for all members.
    pub const STABLE: u16 = 1024;
    /// The sender's store must pack copied data before it gets more. In `AppendOk` and `PeerInfo`. Needs feature level 6.
    pub const PACKING: u16 = 2048;
    /// The read waits for the pace of background work. Needs feature level 6.
    pub const BACKGROUND: u16 = 4096;
    /// With `STORE_FULL`: the next destage frees the room, so writes wait. Needs feature level 7.
    pub const PASSING: u16 = 8192;
    pub const ALL: u16 = PASSING
        | BACKGROUND
        | PACKING
        | STABLE
        | ROOM
        | FUA
        | NO_HOLE
        | SUB_PAGE
        | EVERY_WRITE
        | STORE_FULL
        | HOLDERS
        | URGENT
        | BLOCKS;
}

/// The encoded header. The comments are offsets in bytes. All fields are little-endian.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct RawHeader {
    magic: U32,          // 0
    header_crc: U32,     // 4, covers the 64 bytes with this field set to zero
    version: u8,         // 8
    opcode: u8,          // 9
    flags: U16,          // 10
    status: U16,         // 12, error number, or 0 for success
    reserved: U16,       // 14, always zero
    request_id: U64,     // 16
    group: U32,          // 24
    epoch: U32,          // 28
    lineage: U64,        // 32
    layer: U32,          // 40, a fencing token in the request of a client
    block: U32,          // 44
    offset: U32,         // 48, offset in the block
    length: U32,         // 52, number of affected bytes of the block
    payload_length: U32, // 56, bytes after the header
    payload_crc: U32,    // 60
}

const _: () = assert!(size_of::<RawHeader>() == HEADER_SIZE);

/// A decoded header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub opcode: Opcode,
    pub flags: u16,
    /// The error of a reply, or `None` for success.
    pub status: Option<Code>,
    pub request_id: u64,
    pub group: GroupId,
    pub epoch: Epoch,
    pub key: BlockKey,
    pub offset: u32,
    pub length: u32,
    pub payload_length: u32,
    pub payload_crc: u32,
}

/// Explains why bytes are not a valid header. The caller must close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    #[error("the magic is {found:#010x}, expected {MAGIC:#010x}")]
    Magic { found: u32 },
    #[error("the header checksum is {found:#010x}, expected {computed:#010x}")]
    Checksum { found: u32, computed: u32 },
    #[error("the protocol version is {found}, but this release supports {VERSION_MIN} to {VERSION}")]
    Version { found: u8 },
    #[error("opcode {found} is unknown")]
    Opcode { found: u8 },
    #[error("flags {found:#06x} or reserved field {reserved:#06x} are unknown")]
    Flags { found: u16, reserved: u16 },
    #[error("status {found} is unknown")]
    Status { found: u16 },
    #[error("the payload has {found} bytes, more than the maximum of {max}")]
    PayloadLength { found: u32, max: usize },
}

impl HeaderError {
    pub const fn code(self) -> Code {
        match self {
            Self::Version { .. } => Code::VersionMismatch,
            _ => Code::FrameInvalid,
        }
    }
}

impl Header {
    /// Returns a header for `opcode`. All other fields are zero.
    pub fn new(opcode: Opcode) -> Self {
        Self {
            opcode,
            flags: 0,
            status: None,
            request_id: 0,
            group: GroupId(0),
            epoch: Epoch(0),
            key: BlockKey::default(),
            offset: 0,
            length: 0,
            payload_length: 0,
            payload_crc: 0,
        }
    }

    /// Largest payload of a frame with this opcode.
    pub const fn payload_max(opcode: Opcode) -> usize {
        match opcode {
            Opcode::Link => LINK_FRAME_MAX,
            _ => FRAME_MAX,
        }
    }

    pub fn encode(&self) -> [u8; HEADER_SIZE] {
        let mut raw = RawHeader {
            magic: MAGIC.into(),
            header_crc: 0.into(),
            version: VERSION,
            opcode: self.opcode as u8,
            flags: self.flags.into(),
            status: self.status.map_or(0, Code::number).into(),
            reserved: 0.into(),
            request_id: self.request_id.into(),
            group: self.group.0.into(),
            epoch: self.epoch.0.into(),
            lineage: self.key.lineage.0.into(),
            layer: self.key.layer.0.into(),
            block: self.key.index.0.into(),
            offset: self.offset.into(),
            length: self.length.into(),
            payload_length: self.payload_length.into(),
            payload_crc: self.payload_crc.into(),
        };
        raw.header_crc = crc32c(raw.as_bytes()).into();
        let mut bytes = [0; HEADER_SIZE];
        bytes.copy_from_slice(raw.as_bytes());
        bytes
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// 308 `FrameInvalid` or 102 `VersionMismatch`. The caller must close the connection.
    pub fn decode(bytes: &[u8; HEADER_SIZE]) -> Result<Self, HeaderError> {
        let mut raw = RawHeader::read_from_bytes(bytes).expect("the array has the size of the header");
        if raw.magic.get() != MAGIC {
            return Err(HeaderError::Magic { found: raw.magic.get() });
        }
        let found = raw.header_crc.get();
        raw.header_crc = 0.into();
        let computed = crc32c(raw.as_bytes());
        if found != computed {
            return Err(HeaderError::Checksum { found, computed });
        }
        if !(VERSION_MIN..=VERSION).contains(&raw.version) {
            return Err(HeaderError::Version { found: raw.version });
        }
        let opcode = Opcode::from_number(raw.opcode).ok_or(HeaderError::Opcode { found: raw.opcode })?;
        let (flags, reserved) = (raw.flags.get(), raw.reserved.get());
        if flags & !flags::ALL != 0 || reserved != 0 {
            return Err(HeaderError::Flags { found: flags, reserved });
        }
        let status = match raw.status.get() {
            0 => None,
            number => Some(Code::from_number(number).ok_or(HeaderError::Status { found: number })?),
        };
        let (payload_length, max) = (raw.payload_length.get(), Self::payload_max(opcode));
        if payload_length as usize > max {
            return Err(HeaderError::PayloadLength { found: payload_length, max });
        }
        Ok(Self {
            opcode,
            flags,
            status,
            request_id: raw.request_id.get(),
            group: GroupId(raw.group.get()),
            epoch: Epoch(raw.epoch.get()),
            key: BlockKey {
                lineage: Lineage(raw.lineage.get()),
                layer: Layer(raw.layer.get()),
                index: BlockIndex(raw.block.get()),
            },
            offset: raw.offset.get(),
            length: raw.length.get(),
            payload_length,
            payload_crc: raw.payload_crc.get(),
        })
    }
}

#[cfg(test)]
mod tests;
