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

/// A failed part of a write-zeroes once ended the whole request while other parts were still retried.
///
/// The late parts zeroed data that the client had written since, up to 30 s later.
#[test]
fn a_failed_request_ends_only_after_its_last_part() {
    run(async {
        let rig = Rig::new();
        // The request has a head of some sectors, and one part in each of eight blocks.
        let result = rig.zero(512, 8 * BLOCK - 512);
        rig.until_sent(9).await;
        rig.answer(2, Err(Code::JournalFull));
        rig.answer(0, Err(Code::StorageFull));
        (3..9).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "part 1 can still land");
        rig.answer(1, Err(Code::JournalFull));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        assert_eq!(rig.sent(), 9, "no part is sent again after the first failure");
        assert_eq!(rig.pending.count(), 0);
    });
}

#[test]
fn no_further_parts_are_sent_after_a_failure() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.answer(5, Err(Code::StorageFull));
        (0..PARTS_MAX).filter(|part| *part != 5).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        assert_eq!(rig.sent(), PARTS_MAX);
    });
}

#[test]
fn all_parts_are_retried_until_they_succeed() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * BLOCK);
        rig.until_sent(2).await;
        rig.answer(0, Err(Code::JournalFull));
        rig.answer(1, Ok(()));
        rig.until_sent(3).await;
        rig.answer(2, Ok(()));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

/// The time limit was checked only before each wait, so a part could be sent after its request had timed out.
#[test]
fn nothing_is_sent_after_the_time_limit() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, BLOCK);
        rig.until_sent(1).await;
        rig.answer(0, Err(Code::JournalFull));
        // The part checks the clock and waits. The limit passes during the wait.
        monoio::time::sleep(Duration::ZERO).await;
        rig.transport.now_ns.set(1 + IO_TIMEOUT.as_nanos() as u64);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::Timeout))), "{result:?}");
        assert_eq!(rig.sent(), 1);
    });
}

/// Requests of a killed client were retried for up to 30 s, while the restarted client already wrote.
///
/// Further parts of a long write-zeroes were sent too.
#[test]
fn nothing_is_sent_for_a_cancelled_client() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.connection.cancel();
        rig.answer(0, Err(Code::JournalFull));
        (1..PARTS_MAX - 1).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "the last part can still land");
        rig.answer(PARTS_MAX - 1, Ok(()));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Err(Code::ClientGone))), "{result:?}");
        assert_eq!(rig.sent(), PARTS_MAX, "no part is retried, and no further part is sent");
    });
}

/// Each write-zeroes took an uncounted buffer, so one client could take all buffers of the pool.
///
/// The wait for this buffer could deadlock with operations that needed buffers themselves.
#[test]
fn zeroing_needs_no_buffer() {
    run(async {
        let rig = Rig::new();
        let held: Vec<_> = std::iter::from_fn(|| rig.pool.alloc(1)).collect();
        let result = rig.zero(512, BLOCK);
        rig.until_sent(3).await;
        (0..3).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
        drop(held);
    });
}

/// The flag "no hole" was accepted, but the space was freed.
#[test]
fn zeroes_without_a_hole_are_written() {
    run(async {
        let rig = Rig::new();
        let (begin, length) = (BLOCK - 512, 3 * ZEROES_BYTES as u64);
        let result = rig.start(BlockOperation::WriteZeroes { fua: true, no_hole: true }, begin, length);
        // The parts are sectors, twice the largest range of pages, a shorter range, and sectors again.
        rig.until_sent(ZEROES_PARTS_MAX).await;
        monoio::time::sleep(LONG).await;
        assert_eq!(rig.sent(), ZEROES_PARTS_MAX, "the number of parts in flight is limited");
        rig.answer(0, Ok(()));
        rig.until_sent(5).await;
        let mut next = begin;
        for (_, operation) in rig.transport.operations.borrow().iter() {
            let (key, offset, bytes, fua) = match operation {
                GroupOperation::Write { key, pages, data, fua } => {
                    assert_eq!(&*data.checksums, &*page_checksums(&data.bytes));
                    assert_eq!(data.bytes.len(), pages.bytes());
                    (key, pages.byte_offset(), &data.bytes, fua)
                }
                GroupOperation::WriteSectors { key, offset, bytes, fua } => (key, *offset, bytes, fua),
                other => panic!("{other:?} writes nothing"),
            };
            assert_eq!(u64::from(key.index.0) * BLOCK + u64::from(offset), next);
            assert!(bytes.iter().all(|byte| *byte == 0) && *fua);
            next += bytes.len() as u64;
        }
        assert_eq!(next, begin + length);
        (1..5).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

/// A long request with many parts must not time out while its parts are answered in time.
#[test]
fn each_part_has_the_time_limit_of_a_request() {
    run(async {
        let rig = Rig::new();
        let result = rig.zero(0, 2 * PARTS_MAX as u64 * BLOCK);
        rig.until_sent(PARTS_MAX).await;
        rig.transport.now_ns.set(2 * IO_TIMEOUT.as_nanos() as u64);
        (0..PARTS_MAX).for_each(|part| rig.answer(part, Ok(())));
        rig.until_sent(2 * PARTS_MAX).await;
        rig.answer(PARTS_MAX, Err(Code::JournalFull));
        rig.until_sent(2 * PARTS_MAX + 1).await;
        (PARTS_MAX + 1..2 * PARTS_MAX + 1).for_each(|part| rig.answer(part, Ok(())));
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

#[test]
fn extents_are_joined_and_bounded() {
    run(async {
        let rig = Rig::new();
        let extents = |extents_max| {
            let first = rig.sent();
            let result = rig.start(
                BlockOperation::BlockStatus { extents_max, since: None },
                BLOCK - 4096 - 512,
                4096 + 512 + 8192,
            );
            (result, first)
        };
        for (extents_max, expected) in
            [(9, vec![(4608, true), (4096, false), (4096, true)]), (2, vec![(4608, true), (4096, false)])]
        {
            let (result, first) = extents(extents_max);
            for (part, held) in [(first, vec![true, true]), (first + 1, vec![false, true])] {
                rig.until_sent(part + 1).await;
                rig.answer_status(part, held);
            }
            monoio::time::sleep(LONG).await;
            let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
            assert_eq!(extents, expected);
        }
    });
}

/// QEMU asks for one extent at a time, and each request queried all 64 blocks of the range.
#[test]
fn block_status_queries_few_blocks_beyond_its_answer() {
    const BLOCKS: usize = 64;
    /// Number of queries and the extents returned for a volume whose data ends at `data_bytes`.
    async fn ask(extents_max: usize, data_bytes: u64) -> (usize, Vec<(u64, bool)>) {
        let rig = Rig::new();
        let result =
            rig.start(BlockOperation::BlockStatus { extents_max, since: None }, 0, BLOCKS as u64 * BLOCK);
        let mut answered = 0;
        while result.borrow().is_none() {
            // The sleep lets the request run until it waits for answers or has ended.
            monoio::time::sleep(Duration::from_millis(1)).await;
            for part in answered..rig.sent() {
                let GroupOperation::BlockStatus { key, .. } = rig.transport.operations.borrow()[part].1
                else {
                    panic!("the operation is not a block status")
                };
                let first_page = u64::from(key.index.0) * PAGES_PER_BLOCK as u64;
                let pages = first_page..first_page + PAGES_PER_BLOCK as u64;
                rig.answer_status(part, pages.map(|page| page * 4096 < data_bytes).collect());
            }
            answered = rig.sent();
        }
        let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
        (answered, extents)
    }
    run(async {
        assert_eq!(ask(1, 4096).await, (1, vec![(4096, true)]), "the extent ends in the first block");
        assert_eq!(ask(1, 5 * BLOCK).await, (8, vec![(5 * BLOCK, true)]));
        assert_eq!(ask(1, u64::MAX).await, (BLOCKS, vec![(BLOCKS as u64 * BLOCK, true)]));
        let two = vec![(4096, true), (BLOCKS as u64 * BLOCK - 4096, false)];
        assert_eq!(ask(4096, 4096).await, (BLOCKS, two));
    });
}

/// Only these two flags mark a write that must reach stable media before its reply.
///
/// No other test would notice a flag that is lost on the way to the group.
#[test]
fn fua_and_durability_reach_every_part() {
    // The range has some sectors and a page on each side of a block boundary.
    let (begin, length) = (BLOCK - 4096 - 512, 2 * (4096 + 512));
    for (durability, fua) in [
        (Durability::OnFlush, false),
        (Durability::OnFlush, true),
        (Durability::EveryWrite, false),
        (Durability::EveryWrite, true),
    ] {
        run(async {
            let mut map = map(&[NODE]);
            map.volumes.get_mut(&VOLUME).unwrap().durability = durability;
            let rig = Rig::with(map);
            let placed = rig.pool.alloc(8192 + 4096 + 512).unwrap().freeze();
            let data = placed.slice(4096 - 512..4096 - 512 + length as usize);
            let mut results = Vec::new();
            for (operation, count) in [
                (BlockOperation::Write { data, fua }, 4),
                (BlockOperation::WriteZeroes { fua, no_hole: true }, 4),
                (BlockOperation::WriteZeroes { fua, no_hole: false }, 4),
                (BlockOperation::Trim { fua }, 2),
            ] {
                let first = rig.sent();
                results.push(rig.start(operation, begin, length));
                rig.until_sent(first + count).await;
                (first..first + count).for_each(|part| rig.answer(part, Ok(())));
            }
            monoio::time::sleep(LONG).await;
            assert_eq!(rig.sent(), 4 + 4 + 4 + 2);
            let done = |result: &Outcome| matches!(*result.borrow(), Some(Ok(BlockReply::Done)));
            assert!(results.iter().all(done), "{results:?}");
            for (sent_with, operation) in rig.transport.operations.borrow().iter() {
                let (GroupOperation::Write { fua: sent, .. }
                | GroupOperation::WriteSectors { fua: sent, .. }
                | GroupOperation::Zero { fua: sent, .. }) = operation
                else {
                    panic!("{operation:?} is not a write");
                };
                assert_eq!((*sent_with, *sent), (durability, fua), "{operation:?}");
            }
        });
    }
}

#[test]
fn a_flush_ends_when_every_primary_has_covered_its_groups() {
    run(async {
        let rig = Rig::with(map(&[NODE, OTHER_NODE]));
        let result = rig.start(BlockOperation::Flush, 0, 0);
        rig.until_sent(2).await;
        assert_eq!(*rig.transport.flushes.borrow(), [NODE, OTHER_NODE]);
        rig.answer_flush(0, &[0]);
        // Each of these answers leaves the group uncovered, so its writes may not be on stable media.
        rig.answer(1, Err(Code::StoreFailed));
        rig.until_sent(3).await;
        rig.answer(2, Err(Code::GroupInactive));
        rig.until_sent(4).await;
        rig.answer_flush(3, &[]);
        rig.until_sent(5).await;
        monoio::time::sleep(LONG).await;
        assert!(result.borrow().is_none(), "{result:?}");
        assert_eq!(rig.transport.flushes.borrow()[2..], [OTHER_NODE; 3], "only the missing group is retried");
        rig.answer_flush(4, &[1]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
        assert_eq!(rig.sent(), 5);
    });
}

/// All members of a group once lost power, and the next flush of a client on another host succeeded.
#[test]
fn the_flushes_of_each_connection_fail_after_unflushed_writes_may_be_lost() {
    fn lose(map: &mut ClusterMap) {
        map.groups[&GroupId::new(POOL, 0)].lost_in = map.version;
    }
    run(async {
        let mut rig = Rig::new();
        rig.change_map(|map| map.volumes[&VOLUME].attached_nodes = vec![NODE]);
        let write = async |rig: &Rig, before_the_answer_is_read: fn(&mut ClusterMap)| {
            let (index, _result) = (rig.sent(), rig.zero(0, 4096));
            rig.until_sent(index + 1).await;
            rig.answer(index, Ok(()));
            rig.change_map(before_the_answer_is_read);
            monoio::time::sleep(LONG).await;
        };
        write(&rig, |_| {}).await;
        assert_eq!(rig.flush().await, Ok(()));
        rig.change_map(lose);
        write(&rig, |_| {}).await;
        assert_eq!(rig.flush().await, Ok(()), "one write was flushed before the loss, and one came after it");

        let first = std::mem::take(&mut rig.connection);
        write(&rig, |_| {}).await;
        rig.change_map(lose);
        assert_eq!([rig.flush().await, rig.flush().await], [Err(Code::WritesUnflushed); 2]);
        std::mem::replace(&mut rig.connection, first).on_close();
        assert_eq!([rig.flush().await, rig.flush().await], [Err(Code::WritesUnflushed); 2]);
        rig.connection = Client::default();
        assert_eq!(rig.flush().await, Err(Code::WritesUnflushed), "the last connection has only broken");
        std::mem::take(&mut rig.connection).on_close();
        assert_eq!(rig.flush().await, Ok(()), "the client has seen the loss, and has closed the volume");

        write(&rig, lose).await;
        assert_eq!(rig.flush().await, Err(Code::WritesUnflushed));
    });
}

#[test]
fn a_flush_does_not_count_on_an_old_map() {
    run(async {
        let rig = Rig::new();
        rig.change_map(|map| {
            map.volumes[&VOLUME].attached_nodes = vec![NODE, OTHER_NODE];
            map.groups[&GroupId::new(POOL, 0)].members[0].incarnation.0 -= 1;
        });
        rig.transport.has_lease.set(false);
        let result = rig.start(BlockOperation::Flush, 0, 0);
        monoio::time::sleep(LONG).await;
        assert_eq!(rig.sent(), 0, "the other node may have written to a pool that the map lacks");
        rig.transport.has_lease.set(true);
        rig.until_sent(1).await;
        rig.answer_flush(0, &[0]);
        rig.until_sent(2).await;
        assert!(result.borrow().is_none(), "the map may lack a loss from the member's restart");
        rig.change_map(|map| map.groups[&GroupId::new(POOL, 0)].members[0].incarnation.0 += 1);
        rig.answer_flush(1, &[0]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(*result.borrow(), Some(Ok(BlockReply::Done))), "{result:?}");
    });
}

#[test]
fn a_flush_fails_if_one_primary_never_completes_it() {
    for (code, ends_with) in [(Code::GroupInactive, Code::Timeout), (Code::Internal, Code::Internal)] {
        run(async {
            let rig = Rig::with(map(&[NODE, OTHER_NODE]));
            let result = rig.start(BlockOperation::Flush, 0, 0);
            rig.until_sent(2).await;
            rig.transport.now_ns.set(1 + IO_TIMEOUT.as_nanos() as u64);
            rig.answer_flush(0, &[0]);
            rig.answer(1, Err(code));
            monoio::time::sleep(LONG).await;
            let Some(Err(ended_with)) = result.take() else { panic!("the flush did not fail") };
            assert_eq!(ended_with, ends_with);
        });
    }
}

/// A node of release 0.2.0 would refuse the frame, and a group of a moving volume has only some of its blocks.
#[test]
fn groups_list_blocks_only_from_feature_level_five_on_and_not_during_a_move() {
    use crate::volume::request::BlockContent::{Unknown, Zero};
    run(async {
        for (feature_level, answer, expected) in [
            (FeatureLevel::POLICIES, None, vec![(256, Unknown)]),
            (FeatureLevel::BLOCK_LISTS, Some(Err(Code::Moved)), vec![(256, Unknown)]),
            (FeatureLevel::BLOCK_LISTS, Some(Ok(6)), vec![(6, Zero), (1, Unknown), (249, Zero)]),
        ] {
            let rig = Rig::with(ClusterMap { feature_level, ..map(&[NODE]) });
            let result = rig.start(BlockOperation::ListBlocks { since: None }, 0, 512);
            if let Some(answer) = answer {
                rig.until_sent(1).await;
                let number = rig.transport.sent.borrow()[0];
                let list = |index| Reply::Blocks(vec![xsan_formats::ids::BlockIndex(index)]);
                rig.pending
                    .complete(number, answer.map(|index| Answer::Reply(list(index), Served::default())));
            }
            monoio::time::sleep(LONG).await;
            let Some(Ok(BlockReply::Blocks(runs))) = result.take() else { panic!("no blocks") };
            assert_eq!((runs, rig.sent()), (expected, usize::from(answer.is_some())));
        }
    });
}

/// A discard of 100 GiB of holes wrote 25,600 entries to each journal, and block status asked for each block.
#[test]
fn discards_and_block_status_skip_the_blocks_that_no_group_lists() {
    const BLOCK: u64 = BLOCK_SIZE as u64;
    run(async {
        let rig = Rig::with(ClusterMap { feature_level: FeatureLevel::BLOCK_LISTS, ..map(&[NODE]) });
        let list = |index: usize| {
            let blocks = Reply::Blocks(vec![xsan_formats::ids::BlockIndex(100)]);
            let number = rig.transport.sent.borrow()[index];
            rig.pending.complete(number, Ok(Answer::Reply(blocks, Served::default())));
        };
        let result = rig.start(BlockOperation::Trim { fua: true }, 0, 256 * BLOCK);
        rig.until_sent(1).await;
        list(0);
        rig.until_sent(2).await;
        rig.answer(1, Ok(()));
        rig.until_sent(3).await;
        assert!(result.borrow().is_none(), "the holes may come from a discard that is not flushed");
        rig.answer_flush(2, &[0]);
        monoio::time::sleep(LONG).await;
        assert!(matches!(result.take(), Some(Ok(BlockReply::Done))) && rig.sent() == 3);

        let result =
            rig.start(BlockOperation::BlockStatus { extents_max: 8192, since: None }, 0, 256 * BLOCK);
        rig.until_sent(3 + 8).await;
        (3..3 + 8).for_each(|index| rig.answer_status(index, vec![false; 1024]));
        rig.until_sent(12).await;
        list(11);
        rig.until_sent(13).await;
        rig.answer_status(12, vec![true; 1024]);
        monoio::time::sleep(LONG).await;
        let Some(Ok(BlockReply::Extents(extents))) = result.take() else { panic!("no extents") };
        assert_eq!(
            (extents, rig.sent()),
            (vec![(100 * BLOCK, false), (BLOCK, true), (155 * BLOCK, false)], 13)
        );
    });
}

/// A guest that only read waited for ever on a hung device of its own node, although the primary was well.
#[test]
fn a_slow_local_read_goes_to_the_primary_and_later_reads_do_so_at_once() {
    use super::members::{LOCAL_PAUSE_NS, READ_WAIT_MAX_NS};
    run(async {
        let mut map = map(&[OTHER_NODE, NODE]);
        let [first, second] = [0, 1].map(|index| GroupId::new(POOL, index));
        let own = map.groups[&second].members[0];
        map.groups[&first].members.push(own);
        (map.pools[&POOL].group_count, map.feature_level) = (1, FeatureLevel::BLOCK_LISTS);
        let rig = Rig::with(map);
        // Returns how many requests the reads in progress send again, when this much time has passed.
        let resent_after = async |ns: u64| {
            let before = rig.sent();
            rig.transport.now_ns.set(rig.transport.now_ns.get() + ns);
            rig.client.redirect_late_reads();
            monoio::time::sleep(LONG).await;
            rig.sent() - before
        };
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(1).await;
        assert_eq!(resent_after(READ_WAIT_MAX_NS - 1).await, 0);
        assert_eq!(resent_after(1).await, 1);
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(3).await;
        assert_eq!(
            resent_after(READ_WAIT_MAX_NS).await,
            2,
            "the primary is late too, so both try the member"
        );
        assert_eq!(resent_after(READ_WAIT_MAX_NS).await, 0, "each member is asked once");
        assert_eq!(resent_after(LOCAL_PAUSE_NS).await, 0, "both reads wait for the primary");
        rig.start(BlockOperation::Read, 0, 4096);
        rig.until_sent(6).await;
        let last_node = || rig.transport.last_node.get().unwrap();
        assert_eq!(last_node(), NODE, "the third read is local again");
        assert_eq!((resent_after(READ_WAIT_MAX_NS).await, last_node()), (1, OTHER_NODE));
    });
}

/// Two stores of 1 GiB, and a pool with one replica and a home.
fn map_with_home() -> ClusterMap {
    let mut map = ClusterMap { feature_level: FeatureLevel::AUTO_HOMES, ..map(&[NODE, OTHER_NODE]) };
    map.pools[&POOL].home = Some(NODE);
    map
}

fn add_learner(map: &mut ClusterMap) {
    let other = map.groups[&GroupId::new(POOL, 1)].members[0];
    map.groups[&GroupId::new(POOL, 0)].members.push(Member { learner: true, ..other });
    map.version.0 += 1;
}

#[test]
fn the_writer_of_a_crowded_home_slows_down_only_while_replicas_move() {
    const SECOND: u64 = 1_000_000_000;
    let bytes_in_an_hour = |map: &ClusterMap| {
        let (crowding, mut now_ns, mut bytes) = (Crowding::default(), 0, 0u64);
        while now_ns < 3600 * SECOND {
            now_ns +=
                crowding.delay_ns(map, (VOLUME, GroupId::new(POOL, 0)), 1 << 20, now_ns).max(SECOND / 100);
            bytes += 1 << 20;
        }
        bytes
    };
    let mut map = map_with_home();
    let (capacity, unlimited) = (4 << 40, 360_000 << 20);
    for node in [NODE, OTHER_NODE] {
        map.nodes[&node].data.as_mut().unwrap().stores[0].capacity_bytes = capacity;
    }
    assert_eq!(bytes_in_an_hour(&map), unlimited);
    add_learner(&mut map);
    assert!((capacity / 400..capacity / 100).contains(&bytes_in_an_hour(&map)));
}

/// A deleted home had left the common pool on two of four stores. A new volume then got ENOSPC at 56 %.
#[test]
fn a_write_to_a_full_common_pool_waits_only_if_replicas_move_or_should() {
    let (mut map, write) = (map_with_home(), (VOLUME, GroupId::new(POOL, 0)));
    map.pools[&POOL].home = None;
    assert!(!Crowding::default().expects_room(&map, write, 1));
    let mut uneven = map.clone();
    uneven.pools[&POOL].group_count = 16;
    for id in uneven.pools[&POOL].groups() {
        uneven.groups.insert(id, Group { id, ..map.groups[&write.1].clone() });
    }
    let crowding = Crowding::default();
    assert_eq!(
        [1, 11, 13].map(|second| crowding.expects_room(&uneven, write, second << 30)),
        [true, true, false]
    );
    add_learner(&mut map);
    assert!(Crowding::default().expects_room(&map, write, 1));
}

#[test]
fn a_write_to_a_full_home_waits_for_a_move_and_then_fails_for_lack_of_space() {
    run(async {
        for (moves, seconds) in [(false, 13), (true, 39)] {
            let rig = Rig::with(map_with_home());
            if moves {
                rig.change_map(add_learner);
            }
            let result = rig.zero(0, BLOCK);
            for (index, second) in (0..=seconds).step_by(13).enumerate() {
                rig.until_sent(index + 1).await;
                rig.transport.now_ns.set(1 + second * 1_000_000_000);
                rig.answer(index, Err(Code::StorageFull));
            }
            monoio::time::sleep(LONG).await;
            assert!(matches!(*result.borrow(), Some(Err(Code::StorageFull))), "{result:?}");
        }
    });
}
