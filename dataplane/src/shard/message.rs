//! Messages between the shards of one process, sent over `mailbox`. Buffers change owners and are not copied.

use std::sync::Arc;
use std::sync::mpsc::Sender;

use xsan_formats::disk::StoreFormat;
use xsan_formats::error::Code;
use xsan_formats::ids::{BlockKey, GroupId, MapVersion, PoolId, StoreId, VolumeId};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::proto;

use super::boot::{BootError, Handover};
use super::devices::DeviceNews;
use super::stores::{BrokenStore, OpenStore};
use crate::disk::region::Region;
use crate::gateway::accept;
use crate::net::frame::Frame;
use crate::replication::{Reply, Request, ScrubOrder, Served, UsagePart, Weights};
use crate::stats::Stats;
use crate::volume::request::{Opener, Refusal};

/// A message from one shard to another. `number` identifies the sender's pending request in the reply.
#[derive(Debug)]
pub enum Message {
    /// A gateway's request to a group that the receiver owns.
    Request(Box<Request>),
    Reply {
        number: u64,
        result: Result<Reply, Code>,
        served: Served,
    },
    /// A request to a keeper that the receiver owns, or its reply.
    Keeper(Frame),
    /// Flush every group of the pool of which the receiver is primary.
    Flush {
        number: u64,
        pool: PoolId,
    },
    Flushed {
        number: u64,
        groups: Vec<GroupId>,
    },
    /// To shard 0: a flush that the control process asked for has ended.
    VolumeFlushed {
        request_id: u64,
        result: Result<(), Code>,
    },
    /// From shard 0, which holds the link to the control process: a new cluster map.
    Map(Arc<ClusterMap>),
    /// To shard 0: report the status to the control process at once.
    /// The sender uses a newer map, or one of its stores has failed.
    StatusDue,
    /// To shard 0: attach a volume through the control plane.
    Open {
        number: u64,
        name: String,
        opener: Opener,
    },
    Opened {
        number: u64,
        result: Result<Box<(Volume, MapVersion)>, Refusal>,
    },
    /// To shard 0: ask the control plane whether a process may connect to the volume's socket.
    Admit {
        number: u64,
        volume: VolumeId,
        opener: Opener,
    },
    Admitted {
        number: u64,
        result: Result<(), Refusal>,
    },
    Close(VolumeId),
    /// To shard 0: a session of an owner begins to write, or ends.
    CountWriter {
        volume: VolumeId,
        owner: String,
        begins: bool,
    },
    /// To shard 0, after `CountWriter`: ask the control plane for the right to write. The answer is `Admitted`.
    AdmitWriter {
        number: u64,
        volume: VolumeId,
        opener: Opener,
    },
    /// From shard 0: end the sessions of the volume whose clients have closed their connections.
    /// Another client waits for this before it can use the volume.
    Sweep {
        number: u64,
        volume: VolumeId,
    },
    /// From shard 0: each client of the volume must connect again, as soon as it has no request in flight.
    Renew(VolumeId),
    /// From shard 0: the writes that this map froze may continue.
    Thaw(MapVersion),
    /// To shard 0: no request of these sessions is in flight on this shard.
    Swept(u64),
    /// To shard 0: propose changes of groups to the control plane.
    Propose(Vec<proto::GroupProposal>),
    /// From shard 0: a question of the control plane that every shard must answer.
    Ask {
        number: u64,
        question: Question,
    },
    Report {
        number: u64,
        report: Box<Report>,
    },
    /// From shard 0: count the space of all volumes and snapshots, for the request with this number.
    CountUsage(u64, proto::UsageRequest),
    /// To shard 0: a part of the answer.
    Usage(UsagePart),
    /// From shard 0: all groups to scrub, including those of other shards, and the speed limit.
    Scrub {
        bytes_per_second: u64,
        deep_seconds: u64,
        orders: Arc<[ScrubOrder]>,
        weights: Weights,
    },
    /// From shard 0, which accepts connections: serve this client of the NBD gateway.
    Client(accept::Client),
    /// The same for the NVMe gateway.
    NvmeClient(accept::Client),
    /// From shard 0: the present NVMe hosts.
    NvmeTable(Arc<proto::NvmeTable>),
    /// From the thread that has opened the receiver's stores.
    StoresOpen(Box<Handover>),
    /// To shard 0: every shard has its stores, or the devices have changed since.
    Devices(Box<DeviceNews>),
    /// To shard 0: whether the key command would open the stores again.
    Keys(Box<proto::KeyStatus>),
    /// To shard 0, from the thread of the devices, like the next messages to any shard.
    DeviceChanged {
        request_id: u64,
        reply: Box<proto::link_message::Body>,
    },
    AddStore(Box<OpenStore>, Sender<Result<(), BootError>>),
    /// See `Shard::is_drained`, and the function after it.
    IsDrained(StoreId, Sender<bool>),
    CloseDevice(String, Sender<usize>),
    /// See `Shard::release_store`, and the three functions after it.
    ReleaseStore(StoreId, Box<BrokenStore>, Sender<bool>),
    MayOpenStore(StoreId, Sender<bool>),
    RestoreStore(Box<OpenStore>, String, Sender<Result<(), BootError>>),
    DescribeMissing(String, Box<BrokenStore>),
    ReadCache(StoreId, Option<Region>),
    /// Both superblocks of the store have this format on stable media.
    Upgraded(StoreId, StoreFormat),
    /// The answer shows that the shard has handled the earlier messages.
    Echo(Sender<()>),
    /// The process stops: finish the requests of the gateways' clients and close their connections.
    CloseGateways,
    /// The process stops: flush the stores and report when that is done.
    Shutdown,
}

#[derive(Clone, Copy, Debug)]
pub enum Question {
    /// Latencies and counters since the process started.
    /// With `reset_volumes`, the latencies and counters of the volumes restart at 0.
    Perf { reset_volumes: bool, skips_volumes: bool },
    /// State of the stores and of resync, and the map version in use.
    Status,
    /// Where a block is stored on this node.
    Block { group: GroupId, key: BlockKey },
    /// Open or close the socket for virtual machines. Only the shard that has the socket does it.
    VhostSocket { volume: VolumeId, close: bool, names_cluster: bool },
}

/// One shard's part of the answer to a [`Question`].
#[derive(Debug)]
pub enum Report {
    Perf(Box<Stats>),
    /// The status, with the used space of stores for which it has changed and is due.
    Status(Box<proto::DataStatus>, Vec<proto::StoreSpace>),
    Block(Option<proto::BlockReplica>),
    /// The path of the socket, from the shard that has it.
    VhostSocket(Option<Result<String, Code>>),
}
