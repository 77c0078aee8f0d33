//! Requests to replication, and the actions that replication returns.
//!
//! Plain data, used by `shard`, `volume` and `gateway`.

use xsan_formats::error::Code;
use xsan_formats::ids::{
    BlockIndex, BlockKey, Epoch, FencingToken, GroupId, Layer, Lineage, MapVersion, NodeId, Seq, ShardIndex,
    StoreId, VolumeHandle,
};
use xsan_formats::map::Durability;
use xsan_formats::units::PageRange;

use crate::disk::buffers::{Buffer, BufferMut};
use crate::disk::pooled::{Pooled, poolable};
use crate::net::frame::Frame;
use crate::store::{PageData, Record};

/// An action that the shard carries out for replication, in the order given.
#[derive(Debug)]
pub enum Action {
    /// Sends a frame to the shard of `to` that owns the replica of the frame's group.
    /// All frames between two shards use one connection.
    Send { to: NodeId, frame: Frame },
    /// Sends a request to the shard that owns a keeper's store, which may be this one.
    /// `Replication::on_keeper_request` receives it there.
    AskKeeper { node: NodeId, store: StoreId, frame: Frame },
    /// Returns a keeper's reply to the sender of the request. `Replication::on_keeper_reply` receives it there.
    KeeperReply { to: Origin, frame: Frame },
    /// Drops content of the group that was not sent to `to` yet.
    /// Some of this content may still arrive.
    CancelSends { to: NodeId, group: GroupId },
    /// Calls `Store::append`. `Replication::on_append_refused` receives an error.
    Append { store: StoreId, record: Pooled<Record> },
    /// Calls `Store::withdraw`. `Replication::on_withdrawn` receives the newest entry that remains.
    Withdraw { store: StoreId, group: GroupId },
    /// Calls `Store::maybe_note_departure`.
    NoteDeparture { store: StoreId, map: MapVersion },
    /// Calls `Store::apply`: entries up to `through` are acknowledged.
    Apply { store: StoreId, group: GroupId, through: Seq },
    /// Calls `Store::read`, which ends with `StoreEvent::ReadDone`.
    Read {
        store: StoreId,
        token: u64,
        client: Option<VolumeHandle>,
        group: GroupId,
        key: BlockKey,
        pages: PageRange,
        buffer: BufferMut,
        /// It is one of the runs of a read through several layers.
        is_part: bool,
    },
    /// Calls `Store::flush`, which ends with `StoreEvent::Flushed`.
    Flush { store: StoreId, token: u64 },
    /// Calls `Store::repair`, which rewrites damaged pages if `data` matches the expected checksums.
    Repair { store: StoreId, token: u64, group: GroupId, key: BlockKey, pages: PageRange, data: PageData },
    /// Answers a client request.
    Complete { request: RequestId, result: Result<Reply, Code>, served: Served },
    /// Asks another group to carry out an operation, which places a part of a block that moves there.
    /// `Replication::on_placed` receives the result, once no copy of the operation can take effect any more.
    Place { group: GroupId, token: u64, operation: GroupOperation },
    /// Asks the control plane to change the group.
    Propose { group: GroupId, epoch: Epoch, node: NodeId, change: Change },
}

/// A change that a primary proposes for one member or learner of its group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The learner is complete and can act.
    Promote,
    /// The member does not answer or makes no progress.
    /// It becomes a learner if enough other members act.
    Demote,
    /// The member's journal has diverged from the group's.
    /// It becomes a learner, however few members remain.
    Exclude,
    /// The member has entries that the primary cannot fetch, so it should lead the group.
    Lead,
    /// The primary has proposed the learner as a member, but has since dropped entries that the learner lacks.
    /// The learner must start again, which needs a new epoch.
    Renew,
    /// Every acting member now has all entries that any member had when the epoch began.
    /// The former acting set no longer counts. docs/durability.md explains settled epochs.
    Settle,
    /// The incoming keepers on the node have all fragments, and replace the present ones.
    SwitchKeeper,
}

/// Identifies a client request at the primary.
/// Requests of a fenced session are dropped by their [`Origin`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct RequestId {
    pub origin: Origin,
    pub number: u64,
}

/// The sender of a request, which also receives the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Origin {
    /// A gateway on a shard of this process.
    Shard(ShardIndex),
    /// A connection of this shard.
    Connection(u64),
}

/// The rank of a request beside other work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// A read waits for the pace of background work.
    Background,
    Normal,
    /// The volume gets fewer operations than its guaranteed minimum, so background work must wait.
    Urgent,
}

/// A client's request to one group.
#[derive(Debug)]
pub struct Request {
    pub id: RequestId,
    pub group: GroupId,
    pub epoch: Epoch,
    pub durability: Durability,
    pub operation: GroupOperation,
    pub urgency: Urgency,
    /// Receives the data of a read. `None`: the read uses a buffer of the primary's shard.
    pub buffer: Option<BufferMut>,
}

#[derive(Clone, Debug)]
pub enum GroupOperation {
    Read {
        key: BlockKey,
        pages: PageRange,
    },
    /// Whole pages.
    Write {
        key: BlockKey,
        pages: PageRange,
        data: PageData,
        fua: bool,
    },
    /// Sectors of one page. `offset` counts from the start of the block.
    WriteSectors {
        key: BlockKey,
        offset: u32,
        bytes: Buffer,
        fua: bool,
    },
    Zero {
        key: BlockKey,
        pages: PageRange,
        fua: bool,
    },
    /// Asks which pages of the range hold data.
    BlockStatus {
        key: BlockKey,
        pages: PageRange,
    },
    /// Asks which layer holds each unit of the range.
    Holders {
        key: BlockKey,
        pages: PageRange,
    },
    /// Asks for the group's blocks from `key` on that have data, or may differ from the snapshot `since`.
    Blocks {
        key: BlockKey,
        since: Option<VolumeHandle>,
    },
    /// Places a part of a block that moves from another pool. `key` names its layer.
    /// A part consists of whole units, or of a single page that stands for a whiteout.
    /// Without data, removes everything that the block has in any layer.
    Place {
        key: BlockKey,
        pages: PageRange,
        data: Option<PageData>,
        /// The epoch of the block's old group.
        source_epoch: Epoch,
        /// Of a single unit: the pages of `data` that the layers below have, too. The unit may stay without them.
        absent: u16,
    },
    /// Puts all acknowledged writes of the group on stable media of every acting member.
    Flush,
}

impl GroupOperation {
    /// Whether it is a client's write that is not on stable media when it is answered.
    pub fn needs_flush(&self, durability: Durability) -> bool {
        use GroupOperation::{Write, WriteSectors, Zero};
        durability == Durability::OnFlush
            && matches!(
                self,
                Write { fua: false, .. } | WriteSectors { fua: false, .. } | Zero { fua: false, .. }
            )
    }

    /// The block of the request. A flush has none, because it applies to the whole group.
    pub fn key(&self) -> Option<BlockKey> {
        match self {
            Self::Read { key, .. }
            | Self::Write { key, .. }
            | Self::WriteSectors { key, .. }
            | Self::Zero { key, .. }
            | Self::BlockStatus { key, .. }
            | Self::Holders { key, .. }
            | Self::Blocks { key, .. }
            | Self::Place { key, .. } => Some(*key),
            Self::Flush => None,
        }
    }

    /// Puts a client's token into the key of the request's block.
    pub fn set_token(&mut self, token: FencingToken) {
        if let Some(key) = self.key_mut() {
            *key = BlockKey::for_client(key.lineage, token, key.index);
        }
    }

    /// Replaces the token in the key of the request's block with the handle of its volume.
    pub(super) fn set_handle(&mut self, handle: VolumeHandle) {
        if let Some(key) = self.key_mut() {
            *key = key.with_handle(handle);
        }
    }

    /// Changes the lineage of the request's block.
    pub fn set_lineage(&mut self, lineage: Lineage) {
        if let Some(key) = self.key_mut() {
            key.lineage = lineage;
        }
    }

    fn key_mut(&mut self) -> Option<&mut BlockKey> {
        if let Self::Read { key, .. }
        | Self::Write { key, .. }
        | Self::WriteSectors { key, .. }
        | Self::Zero { key, .. }
        | Self::BlockStatus { key, .. }
        | Self::Holders { key, .. }
        | Self::Blocks { key, .. }
        | Self::Place { key, .. } = self
        {
            return Some(key);
        }
        None
    }
}

poolable!(Record);
poolable!(Request);

/// How the primary has served a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Served {
    /// Time from the start of the work until the answer.
    pub us: u32,
    /// The member that was the last to have a write in its journal. 0: none, or unknown.
    pub last: NodeId,
    /// A write needs no flush, because no member has a volatile cache.
    pub is_stable: bool,
    /// A write has taken new room in a store near the fill limit.
    pub is_crowded: bool,
}

impl Served {
    pub fn since(started_ns: u64, now_ns: u64, last: NodeId) -> Self {
        let us = now_ns.saturating_sub(started_ns) / 1000;
        Self { us: u32::try_from(us).unwrap_or(u32::MAX), last, ..Self::default() }
    }
}

#[derive(Debug)]
pub enum Reply {
    Done,
    /// `None`: nothing is stored in the range, so it reads as zeroes.
    Data(Option<PageData>),
    /// Whether each page of the range holds data.
    Status(Vec<bool>),
    /// The layer that holds each unit of the range. `None`: the unit was never written, or is zeroed.
    Holders(Vec<Option<Layer>>),
    /// Blocks in order. If there are [`LISTED_BLOCKS_MAX`], the group may have more.
    Blocks(Vec<BlockIndex>),
}

/// Most blocks of one [`Reply::Blocks`].
pub const LISTED_BLOCKS_MAX: usize = 64;
