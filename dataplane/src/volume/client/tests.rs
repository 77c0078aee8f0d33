//! A volume client on a transport that the tests control.

use std::cell::RefCell;

use xsan_formats::ids::{BootId, Incarnation, Lineage, MapVersion, StoreId};
use xsan_formats::map::{Group, Limits, Member, Pool, Store};
use xsan_formats::units::{BLOCK_SIZE, PAGES_PER_BLOCK};

use super::*;
use crate::disk::driver::Driver;
use crate::disk::runtime::Runtime;
use crate::disk::runtime::spawn;
use crate::replication::Served;
use crate::testing::node_of_map;

mod flushes;
mod requests;
mod waits;

const NODE: NodeId = NodeId(1);
const OTHER_NODE: NodeId = NodeId(2);
const POOL: PoolId = PoolId(1);
const VOLUME: VolumeId = VolumeId(1);
const BLOCK: u64 = BLOCK_SIZE as u64;
/// Longer than any wait between two retries.
const LONG: Duration = Duration::from_millis(BACKOFF_MAX.as_millis() as u64 * 4);

/// A map with a single pool and one group for each of the nodes, which is its primary.
fn map(primaries: &[NodeId]) -> ClusterMap {
    let (incarnation, boot_id, shard) = (Incarnation(7), BootId(1), ShardIndex(0));
    let node = |node: &NodeId| {
        let store = Store {
            id: StoreId(node.0.into()),
            capacity_bytes: 1 << 30,
            shard,
            device: "".into(),
            media: "".into(),
            ..Store::default()
        };
        (*node, node_of_map(*node, incarnation, vec![store]))
    };
    let group = |(index, node): (usize, &NodeId)| {
        let (node, store, id) = (*node, StoreId(node.0.into()), GroupId::new(POOL, index as u16));
        let member = Member { node, store, incarnation, boot_id, learner: false, damaged: false };
        let (former, dropped) = (Vec::new(), Vec::new());
        (
            id,
            Group {
                id,
                epoch: Epoch(1),
                primary: Some(node),
                members: vec![member],
                former,
                dropped,
                lost_in: MapVersion(0),
                emptied_below: Lineage(0),
                keepers: Vec::new(),
            },
        )
    };
    let group_count = primaries.len() as u16;
    let volume = Volume {
        id: VOLUME,
        name: "disk".to_owned(),
        lineage: Lineage(1),
        handle: VolumeHandle::FIRST,
        size_bytes: 1 << 30,
        pool: POOL,
        durability: Durability::OnFlush,
        policy: String::new(),
        created_unix_ms: 0,
        attached_nodes: Vec::new(),
        limits: Limits::default(),
        ..Volume::default()
    };
    ClusterMap {
        nodes: primaries.iter().map(node).collect(),
        pools: [(POOL, Pool { id: POOL, replica_count: 1, min_replicas: 1, group_count, ..Pool::default() })]
            .into_iter()
            .collect(),
        groups: primaries.iter().enumerate().map(group).collect(),
        volumes: [(VOLUME, volume)].into_iter().collect(),
        ..ClusterMap::default()
    }
}

/// A transport whose clock stands still. It records each request, and the test answers.
struct FakeTransport {
    map: RefCell<Arc<ClusterMap>>,
    has_lease: Cell<bool>,
    sent: RefCell<Vec<u64>>,
    operations: RefCell<Vec<(Durability, GroupOperation)>>,
    /// The nodes that were asked to flush.
    flushes: RefCell<Vec<NodeId>>,
    now_ns: Cell<u64>,
    last_node: Cell<Option<NodeId>>,
}

impl Transport for FakeTransport {
    fn map(&self) -> ShardMap {
        Rc::new(self.map.borrow().clone())
    }

    fn send(&self, number: u64, to: Target, durability: Durability, operation: GroupOperation) {
        self.last_node.set(Some(to.node));
        self.sent.borrow_mut().push(number);
        self.operations.borrow_mut().push((durability, operation));
    }

    fn send_flush(&self, number: u64, node: NodeId, _: ShardIndex, _: PoolId) {
        self.sent.borrow_mut().push(number);
        self.flushes.borrow_mut().push(node);
    }

    fn node(&self) -> NodeId {
        NODE
    }

    fn open(&self, _: &str, _: Opener) -> Decision<Volume> {
        Box::pin(async { Err(Code::NotFound.into()) })
    }

    fn begin_writing(&self, _: VolumeId, _: Opener) -> Decision<()> {
        Box::pin(async { Ok(()) })
    }

    fn end_writing(&self, _: VolumeId, _: &str) {}

    fn admit_guest(&self, _: VolumeId, _: Opener) -> Decision<()> {
        Box::pin(async { Ok(()) })
    }

    fn close(&self, _: VolumeId) {}

    fn now_ns(&self) -> u64 {
        self.now_ns.get()
    }

    fn has_lease(&self) -> bool {
        self.has_lease.get()
    }

    fn observe(&self, _: VolumeId, _: Stage, _: u64, _: u64) {}

    fn observe_limited(&self, _: VolumeId, _: u64) {}

    fn observe_part(&self, _: VolumeId, _: &PartTimes) {}

    fn observe_failure(&self, _: VolumeId, _: Code) {}
}

/// A volume client with its transport, and the steps that tests take.
struct Rig {
    transport: Rc<FakeTransport>,
    pending: PendingRequests,
    client: VolumeClient,
    connection: Client,
    pool: &'static BufferPool,
}

/// The result of a request, once it has ended.
type Outcome = Rc<RefCell<Option<Result<BlockReply, Code>>>>;

impl Rig {
    fn new() -> Self {
        Self::with(map(&[NODE]))
    }

    fn with(map: ClusterMap) -> Self {
        let transport = Rc::new(FakeTransport {
            map: RefCell::new(Arc::new(map)),
            has_lease: Cell::new(true),
            sent: RefCell::default(),
            operations: RefCell::default(),
            flushes: RefCell::default(),
            now_ns: Cell::new(1),
            last_node: Cell::default(),
        });
        let (pending, pool) = (PendingRequests::default(), BufferPool::anonymous(16 << 20));
        let client = VolumeClient::new(
            transport.clone(),
            pending.clone(),
            pool,
            Arc::default(),
            Accounts::default(),
            Arc::default(),
        );
        Self { transport, pending, client, connection: Client::default(), pool }
    }

    /// Starts a write-zeroes.
    fn zero(&self, offset: u64, length: u64) -> Outcome {
        self.start(BlockOperation::WriteZeroes { fua: false, no_hole: false }, offset, length)
    }

    fn start(&self, operation: BlockOperation, offset: u64, length: u64) -> Outcome {
        let (client, outcome) = (self.client.clone(), Outcome::default());
        let cell = outcome.clone();
        let connection = self.connection.clone();
        let request = BlockRequest { volume: VOLUME, offset, length, operation, client: connection };
        spawn(async move {
            let ended = client.submit(request).await;
            *cell.borrow_mut() = Some(ended);
        });
        outcome
    }

    /// Gives the shard the next version of its map.
    fn change_map(&self, change: impl FnOnce(&mut ClusterMap)) {
        let mut map = ClusterMap::clone(&self.transport.map());
        map.version.0 += 1;
        change(&mut map);
        self.client.on_map(&map);
        self.transport.map.replace(Arc::new(map));
    }

    /// Runs a flush that the only group answers at once.
    async fn flush(&self) -> Result<(), Code> {
        let (index, result) = (self.sent(), self.start(BlockOperation::Flush, 0, 0));
        self.until_sent(index + 1).await;
        self.answer_flush(index, &[0]);
        monoio::time::sleep(LONG).await;
        result.take().expect("the flush has ended").map(drop)
    }

    fn sent(&self) -> usize {
        self.transport.sent.borrow().len()
    }

    async fn until_sent(&self, count: usize) {
        for _ in 0..1000 {
            if self.sent() >= count {
                return;
            }
            monoio::time::sleep(Duration::from_millis(1)).await;
        }
        panic!("{} parts were sent instead of {count}", self.sent());
    }

    /// Answers the request that was sent as number `index`.
    fn answer(&self, index: usize, result: Result<(), Code>) {
        let number = self.transport.sent.borrow()[index];
        self.pending.complete(number, result.map(|()| Answer::Reply(Reply::Done, Served::default())));
    }

    /// Answers a block status: `held` says for each page of the part whether it holds data.
    fn answer_status(&self, index: usize, held: Vec<bool>) {
        let number = self.transport.sent.borrow()[index];
        self.pending.complete(number, Ok(Answer::Reply(Reply::Status(held), Served::default())));
    }

    /// Answers a flush that covered these groups of the pool.
    fn answer_flush(&self, index: usize, covered: &[u16]) {
        let number = self.transport.sent.borrow()[index];
        let covered = covered.iter().map(|group| GroupId::new(POOL, *group)).collect();
        self.pending.complete(number, Ok(Answer::Flushed(covered)));
    }
}

fn run<F: Future>(work: F) -> F::Output {
    let mut runtime = Runtime::new(Driver::IoUring).unwrap();
    runtime.block_on(work)
}
