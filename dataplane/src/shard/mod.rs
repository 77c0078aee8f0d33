//! Shard: the thread of one pinned core and everything it owns. It turns events into actions, in turns.
//!
//! Each turn has these steps:
//! 1. It takes all waiting events: frames, requests, messages and device completions, but only 256 KiB of reads.
//! 2. It runs the state machines on them and carries out the resulting actions.
//! 3. It issues one journal append per store and one send per connection. One system call submits them all.
//!
//! A turn never waits to fill a batch. The first event starts it, and later events join the next turn.
//! So shards that are not busy have small batches, and take more wake-ups for each operation.
//!
//! Rejected: one frame for all acknowledgements and commits of a connection and turn. It saves 1 % of the CPU time.
//!
//! Invariants
//! - Only a turn calls the state machines. A task that receives something queues an [`Event`].
//! - Actions are carried out in order, right after the call that returned them.
//!
//! Source: ARCHITECTURE.md, "One write".

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{self, AtomicU64, Ordering};
use std::thread::JoinHandle;

use xsan_formats::error::Code;
use xsan_formats::ids::{ClusterId, GroupId, Incarnation, MapVersion, NodeId, PoolId, ShardIndex, StoreId};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::proto;
use xsan_formats::wire::header::Opcode;
use xsan_formats::wire::session::Hello;

use crate::disk::buffers::{BufferPool, Claim};
use crate::disk::driver::NoIoUring;
use crate::disk::os;
use crate::disk::pooled::Pooled;
use crate::disk::ring::{Completed, DiskRing};
use crate::disk::write_cache::WriteCache;
use crate::gateway::limits::Sharing;
use crate::gateway::{nbd, nvme, vhost};
use crate::hash::DeterministicMap;
use crate::io::DiskAction;
use crate::net::connection::Outbox;
use crate::net::frame::Frame;
use crate::net::notify::Notify;
use crate::replication::{
    Action, Change, Driver, GroupOperation, Origin, Output, Replication, Reply, Request, RequestId, Served,
    StoreTable,
};
use crate::stats::Stats;
use crate::volume::pending::{Answer, PendingRequests};
use crate::volume::request::Refusal;
use crate::volume::routes::Routes;
use crate::volume::{ShardMap, VolumeClient, wire};

pub mod boot;
mod control;
pub mod cores;
pub(crate) mod devices;
mod dialling;
pub mod examine;
mod failures;
mod incarnation;
pub mod inventory;
mod keepers;
pub mod link;
pub mod mailbox;
mod memory;
mod message;
mod parker;
mod peers;
mod report;
mod slots;
pub mod sockets;
mod stores;
mod tasks;
mod transport;
mod turn;
mod usage;
mod workload;

use control::Control;
use devices::DeviceCommand;
use failures::Failures;
use link::LinkEvent;
use mailbox::MeshEnd;
pub use message::{Message, Question, Report};
pub use peers::is_answer;
use peers::{ConnectionId, PeerShard, Peers};
use slots::Devices;
use stores::BrokenStore;

/// An event that a task of the shard's thread queues for the next turn.
pub enum Event {
    Frame {
        connection: ConnectionId,
        frame: Frame,
    },
    Accepted {
        connection: ConnectionId,
        hello: Hello,
        outbox: Outbox,
    },
    Dialled {
        connection: ConnectionId,
        peer: PeerShard,
        outbox: Outbox,
        wanted: Rc<Cell<bool>>,
    },
    Closed(ConnectionId),
    /// Another period has passed, in which connections may have been idle.
    CloseIdle,
    /// A request by a gateway of this shard to a group of this shard.
    Request(Pooled<Request>),
    /// A request by a gateway of this shard to another node's group.
    /// The reply completes pending request `number`.
    Send {
        number: u64,
        peer: PeerShard,
        frame: Frame,
    },
    /// Sends a message to another shard of this process.
    SendMessage(ShardIndex, Message),
    /// A message from shard `.0` of this process.
    Message(ShardIndex, Message),
    /// The groups of a pool of which this shard is primary have been flushed.
    Flushed {
        origin: FlushOrigin,
        number: u64,
        groups: Vec<GroupId>,
    },
    Link(LinkEvent),
    /// The final result of a part of a moving block, which this group sent to another group.
    Placed {
        group: GroupId,
        token: u64,
        result: Result<(), Code>,
    },
    /// The device ring has completions, or another shard has sent messages.
    Wake,
    Tick,
    /// The next slice of counting the space of volumes is due.
    CountUsage,
    /// The heartbeat interval has passed, so the control process must get a status report.
    Status,
}

/// The sender of a request to flush this shard's groups.
#[derive(Clone, Copy, Debug)]
pub enum FlushOrigin {
    Shard(ShardIndex),
    Connection(ConnectionId),
}

/// Properties of the shard that never change while the process runs.
#[derive(Debug)]
pub struct Identity {
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub shard: ShardIndex,
    pub shard_count: u16,
    pub cluster: ClusterId,
}

/// All state of the shard. The task that runs its turns owns it.
pub struct Shard {
    identity: Rc<Identity>,
    handle: Handle,
    client: VolumeClient,
    gateway: nbd::Gateway<VolumeClient>,
    /// Sockets whose clients still wait in the kernel's queue. Only shard 0 has them, and only at the start.
    client_sockets: Option<sockets::ClientSockets>,
    nvme: nvme::Gateway,
    vhost: vhost::Gateway<VolumeClient>,
    /// Shares the limits of volumes with other nodes. Only shard 0 uses it.
    sharing: Sharing,
    driver: Driver,
    devices: DeterministicMap<StoreId, Devices>,
    /// The store of each slot of the ring. A slot gets another one only after its last completion.
    slot_owners: Vec<StoreId>,
    device_commands: std::sync::mpsc::Sender<DeviceCommand>,
    /// Stores that could not be opened. They are only reported to the control plane.
    broken_stores: Vec<BrokenStore>,
    failures: Failures,
    /// Threads that record failures of stores in the data directory. A clean stop waits for them.
    record_threads: Vec<JoinHandle<()>>,
    /// The cluster may not know yet which stores failed in earlier incarnations. Only shard 0 sets it.
    reports_failures: bool,
    /// Stores that have opened again, until the cluster knows that they may lack writes.
    returned_stores: Vec<StoreId>,
    /// `None` until the stores are open.
    ring: Option<DiskRing>,
    no_io_uring: Option<NoIoUring>,
    cores: Arc<cores::Cores>,
    peers: Peers,
    connections: tasks::Connections,
    dialled: HashMap<PeerShard, dialling::Dialling>,
    map: Arc<ClusterMap>,
    routes: Routes,
    /// The time at which this turn began.
    now_ns: u64,
    pending: PendingRequests,
    opens: Opens,
    admissions: Admissions,
    buffers: &'static BufferPool,
    store_pools: slots::StorePools,
    lease_until_ns: Arc<AtomicU64>,
    stats: Rc<RefCell<Stats>>,
    mesh: Rc<RefCell<MeshEnd<Message>>>,
    reported_space: ReportedSpace,
    /// The CPU time in the last report, without the time of polling.
    reported_work_ns: Cell<u64>,
    /// The interval of deep scrubs. 0: there are none.
    scrub_seconds: u64,
    /// The requests that it has passed to a shard on another socket.
    far_requests: u64,
    /// An `Event::CountUsage` is queued, or a timer will queue it.
    is_counting: bool,
    /// Shard 0 alone.
    control: Option<Control>,
    /// While the process stops: the number of stores that are not flushed yet.
    stopping: Option<usize>,
    stopped: std::sync::mpsc::Sender<ShardIndex>,
    scratch: Scratch,
}

/// The last report to the control process about the space used in the shard's stores.
#[derive(Default)]
struct ReportedSpace {
    /// The interval in which the last report was sent.
    period: u64,
    /// `Store::space_changes` of each store at that time, and the part of its report that this does not cover.
    changes: HashMap<StoreId, (u64, proto::StoreSpace)>,
}

/// Pending requests to attach volumes.
type Opens = PendingRequests<(), Result<Opened, Refusal>>;
/// Pending requests to admit virtual machines.
type Admissions = PendingRequests<(), Result<(), Refusal>>;
/// An attached volume, and the first map version that contains it.
type Opened = Box<(Volume, MapVersion)>;

/// Vectors that every turn fills and empties again.
#[derive(Default)]
struct Scratch {
    outputs: Vec<Output>,
    operations: Vec<(StoreId, DiskAction)>,
    completions: Vec<Completed>,
    proposals: Vec<proto::GroupProposal>,
}

/// The access of the shard's tasks to its turn.
#[derive(Clone)]
pub struct Handle(Rc<Inner>);

struct Inner {
    events: RefCell<VecDeque<Event>>,
    wake: Notify,
    /// Set by each turn that leaves work which needs regular ticks.
    tick_wanted: Notify,
    map: RefCell<ShardMap>,
    next_connection: Cell<ConnectionId>,
}

impl Handle {
    fn new() -> Self {
        Self(Rc::new(Inner {
            events: RefCell::default(),
            wake: Notify::default(),
            tick_wanted: Notify::default(),
            map: RefCell::default(),
            next_connection: Cell::new(1),
        }))
    }

    /// Queues an event; the next turn takes it.
    fn push(&self, event: Event) {
        self.0.events.borrow_mut().push_back(event);
        self.0.wake.notify();
    }

    fn map(&self) -> ShardMap {
        self.0.map.borrow().clone()
    }

    fn connection_id(&self) -> ConnectionId {
        let id = self.0.next_connection.get();
        self.0.next_connection.set(id + 1);
        id
    }
}
