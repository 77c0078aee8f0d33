//! One shard with real stores: leftovers of groups that moved away, buffers of reads, full members, and clean stops.

use std::collections::BTreeMap;
use std::sync::Arc;

use xsan_formats::error::Code;
use xsan_formats::ids::{
    BlockIndex, BlockKey, BootId, Epoch, GroupId, Incarnation, Layer, Lineage, MapVersion, NodeId, PoolId,
    Seq, ShardIndex, StoreId, Version,
};
use xsan_formats::map::{ClusterMap, Durability, Group, Member, Pool};
use xsan_formats::units::PageRange;
use xsan_formats::wire::header::{Opcode, flags};
use xsan_formats::wire::replication::PeerInfo;

use super::pool;
use crate::disk::buffers::{BufferMut, BufferPool};
use crate::io::DiskAction;
use crate::net::frame::Meta;
use crate::replication::reclaim::Worth;
use crate::replication::{
    Driver, GroupOperation, Origin, Output, Replication, Reply, Request, RequestId, Urgency, frames,
};
use crate::store::tests::rig::data;
use crate::store::{FormatParameters, Options, PageData, Store};
use crate::testing::{InvariantChecks, SimDevice, node_of_map};

const OWN: NodeId = NodeId(1);
const GROUP: GroupId = GroupId::new(PoolId(1), 0);
const STORES: [StoreId; 2] = [StoreId(1), StoreId(2)];
const TICK_NS: u64 = 20_000_000;
const PAGES: PageRange = PageRange::new(0, 64);

/// One shard with two devices.
struct Shard {
    devices: BTreeMap<StoreId, SimDevice>,
    driver: Driver,
    checks: InvariantChecks,
    incarnation: Incarnation,
    version: u64,
    now_ns: u64,
}

impl Shard {
    fn new() -> Self {
        let devices = STORES.map(|store| {
            let device = SimDevice::new(64 << 20);
            let parameters = FormatParameters {
                node: NodeId(1),
                store,
                journal_bytes: Some(8 << 20),
                ..FormatParameters::default()
            };
            Store::format(&device, None, &parameters, pool()).unwrap();
            (store, device)
        });
        Self::start(devices.into(), 1, 1)
    }

    fn start(devices: BTreeMap<StoreId, SimDevice>, incarnation: u64, now_ns: u64) -> Self {
        let incarnation = Incarnation(incarnation);
        let mut driver = Driver::new(Replication::new(OWN, incarnation, ShardIndex(0), pool()));
        for device in devices.values() {
            let (store, recovered) =
                Store::open(device, None, pool(), Options { now_ns, ..Options::default() }).unwrap();
            driver.add_store(store, recovered);
        }
        driver.replication.on_lease(u64::MAX);
        Self { devices, driver, checks: InvariantChecks::default(), incarnation, version: 0, now_ns }
    }

    fn restart(self) -> Self {
        Self::start(self.devices, self.incarnation.0 + 1, self.now_ns)
    }

    /// Completes all device operations, until no new one follows.
    fn finish_operations(&mut self, out: &mut Vec<Output>) {
        loop {
            let mut operations = Vec::new();
            self.driver.end_turn(self.now_ns, &mut operations, out);
            self.checks.after_turn(&self.driver);
            if operations.is_empty() {
                return;
            }
            for (store, action) in operations {
                let device = &self.devices[&store];
                let mark = if matches!(action, DiskAction::Flush { .. }) { device.mark() } else { 0 };
                self.driver.on_disk(store, device.carry_out(action, mark));
            }
        }
    }

    /// Lets enough time pass to destage all entries.
    fn wait_for_destage(&mut self) {
        for _ in 0..1500 {
            self.now_ns += TICK_NS;
            let mut out = Vec::new();
            self.driver.on_tick(self.now_ns, &mut out);
            self.finish_operations(&mut out);
        }
    }

    /// Publishes a map that places the group's only replica in `store`.
    /// `incarnation`: the data process that the map knows. It may be an earlier one.
    fn publish_map(&mut self, epoch: u32, store: StoreId, incarnation: Incarnation) {
        self.publish_groups(epoch, &[GROUP], &[(OWN, store)], incarnation);
    }

    fn publish_groups(
        &mut self,
        epoch: u32,
        groups: &[GroupId],
        replicas: &[(NodeId, StoreId)],
        incarnation: Incarnation,
    ) {
        self.version += 1;
        let (boot_id, node) = (BootId(1), node_of_map(OWN, incarnation, Vec::new()));
        let member =
            |&(node, store)| Member { node, store, incarnation, boot_id, learner: false, damaged: false };
        let group = |id| Group {
            id,
            epoch: Epoch(epoch),
            primary: Some(OWN),
            members: replicas.iter().map(member).collect(),
            former: Vec::new(),
            dropped: Vec::new(),
            lost_in: MapVersion(0),
            emptied_below: Lineage(0),
            keepers: Vec::new(),
        };
        let pool =
            Pool { id: GROUP.pool(), replica_count: 1, min_replicas: 1, group_count: 1, ..Pool::default() };
        let map = Arc::new(ClusterMap {
            version: MapVersion(self.version),
            lineage_end: Lineage(9),
            nodes: [(OWN, node)].into_iter().collect(),
            pools: [(pool.id, pool)].into_iter().collect(),
            groups: groups.iter().map(|id| (*id, group(*id))).collect(),
            ..ClusterMap::default()
        });
        let mut out = Vec::new();
        self.driver.call(self.now_ns, &mut out, |replication, stores, now_ns, out| {
            replication.on_map(&map, stores, now_ns, out);
        });
        self.finish_operations(&mut out);
    }

    fn write(&mut self, block: u32) {
        self.write_to_journal(block);
        self.wait_for_destage();
    }

    fn write_to_journal(&mut self, block: u32) {
        let mut buffer = pool().alloc(PAGES.bytes()).unwrap();
        buffer.fill(block as u8 + 1);
        let bytes = buffer.freeze();
        let checksums = xsan_formats::checksum::page_checksums(&bytes);
        let data = PageData { bytes, checksums };
        self.request(GroupOperation::Write { key: key(block), pages: PAGES, data, fua: false }, None);
    }

    /// Sends a client's request and returns all outputs until the shard is idle.
    fn request(&mut self, operation: GroupOperation, buffer: Option<BufferMut>) -> Vec<Output> {
        let request = Request {
            id: RequestId { origin: Origin::Connection(1), number: 1 },
            group: GROUP,
            epoch: Epoch(self.version as u32),
            durability: Durability::OnFlush,
            operation,
            urgency: Urgency::Normal,
            buffer,
        };
        let mut out = Vec::new();
        self.driver.call(self.now_ns, &mut out, |replication, stores, now_ns, out| {
            replication.on_request(request, stores, now_ns, out);
        });
        self.finish_operations(&mut out);
        out
    }

    fn used_bytes(&self) -> [u64; 2] {
        STORES.map(|store| self.driver.store(store).unwrap().status().used_bytes)
    }
}

const fn key(block: u32) -> BlockKey {
    BlockKey { lineage: Lineage(9), layer: Layer(0), index: BlockIndex(block) }
}

/// Regression test: an incomplete copy stayed until its group had all replicas.
/// Its store was the one that had no room for the rest of the group.
#[test]
fn an_incomplete_copy_is_emptied_once_the_map_drops_it() {
    let member = |node, learner| Member {
        node: NodeId(node),
        store: STORES[0],
        incarnation: Incarnation(1),
        boot_id: BootId(1),
        learner,
        damaged: false,
    };
    let worth = |members: &[Member], former: &[Member], is_unfinished| {
        let group = Group {
            id: GROUP,
            epoch: Epoch(5),
            primary: Some(NodeId(2)),
            members: members.to_vec(),
            former: former.to_vec(),
            dropped: Vec::new(),
            lost_in: MapVersion(0),
            emptied_below: Lineage(0),
            keepers: Vec::new(),
        };
        let pool =
            Pool { id: GROUP.pool(), replica_count: 3, min_replicas: 2, group_count: 1, ..Pool::default() };
        let (pools, groups) =
            ([(pool.id, pool)].into_iter().collect(), [(GROUP, group)].into_iter().collect());
        let map = ClusterMap { pools, groups, ..ClusterMap::default() };
        Worth::of(&map, GROUP, OWN, STORES[0], is_unfinished)
    };
    let with_learner = [member(2, false), member(3, false), member(4, true)];
    let complete_set = [member(2, false), member(3, false), member(4, false)];
    for (members, complete, unfinished) in [
        (&[member(2, false), member(3, false), member(1, true)][..], Worth::Needed, Worth::Needed),
        (&with_learner[..2], Worth::Needed, Worth::Unfinished),
        (&with_learner[..], Worth::Spare, Worth::Unfinished),
        (&complete_set[..], Worth::Surplus, Worth::Surplus),
    ] {
        assert_eq!((worth(members, &[], false), worth(members, &[], true)), (complete, unfinished));
        // Until the epoch is settled, no other node may have all acknowledged writes.
        assert_eq!(worth(members, &complete_set, true), Worth::Needed);
    }
}

/// Regression test: each group learned by a write of its own that a member was full. These writes exceeded the
/// member's capacity and stayed in its journal, so overwrites hung there and failed with EIO.
#[test]
fn all_groups_respect_a_full_member_that_one_of_them_knows() {
    let (mut shard, peer, other) = (Shard::new(), NodeId(2), GroupId::new(GROUP.pool(), 1));
    shard.publish_groups(1, &[GROUP, other], &[(OWN, STORES[0]), (peer, StoreId(9))], shard.incarnation);
    for (group, flags) in [(GROUP, 0), (other, flags::STORE_FULL)] {
        let mut frame = frames::frame(Opcode::PeerInfo, group, Epoch(1));
        frame.header.flags = flags;
        frame.meta = Meta::PeerInfo(PeerInfo { last: Version::ZERO, durable: Seq(0), acked: Seq(0) });
        shard.driver.call(shard.now_ns, &mut Vec::new(), |replication, stores, now_ns, out| {
            replication.on_frame(peer, frame, stores, now_ns, out);
        });
    }
    let out = shard.request(
        GroupOperation::Write { key: key(0), pages: PAGES, data: data(1, PAGES.count), fua: false },
        None,
    );
    assert!(matches!(out[..], [Output::Complete { result: Err(Code::StorageFull), .. }]), "{out:?}");
}

/// Regression test: replies to a slow client occupied buffers of the store's shard.
/// They must occupy buffers of the gateway's shard.
#[test]
fn a_read_uses_the_buffer_of_its_request() {
    let mut shard = Shard::new();
    shard.publish_map(1, STORES[0], shard.incarnation);
    shard.write(7);
    let gateway_pool = BufferPool::anonymous(8 << 20);
    let buffer = gateway_pool.alloc(PAGES.bytes());
    let out = shard.request(GroupOperation::Read { key: key(7), pages: PAGES }, buffer);
    let [Output::Complete { result: Ok(Reply::Data(Some(content))), .. }] = &out[..] else {
        panic!("{out:?}")
    };
    assert!(std::ptr::eq(content.bytes.pool(), gateway_pool));
    assert!(content.bytes.len() == PAGES.bytes() && content.bytes.iter().all(|byte| *byte == 8));
}

/// Regression test: a group returned to its node, in another store of the same shard.
/// Its old copy in the first store was never emptied.
#[test]
fn a_group_that_moves_within_its_shard_leaves_no_copy_behind() {
    for restarts in [false, true] {
        let mut shard = Shard::new();
        shard.publish_map(1, STORES[0], shard.incarnation);
        // There are more blocks than one tick empties.
        (0..40).for_each(|block| shard.write(block));
        let full = shard.used_bytes()[0];
        assert!(full >= 40 * PAGES.bytes() as u64, "{full}");
        if restarts {
            shard = shard.restart();
        }
        shard.publish_map(2, STORES[1], shard.incarnation);
        shard.version = 2;
        shard.write(0);
        shard.wait_for_destage();
        let used = shard.used_bytes();
        assert_eq!(used[0], 0, "the old copy is empty");
        assert!(used[1] >= PAGES.bytes() as u64, "the new copy has its data");
        assert_eq!(shard.driver.replication.busy_group(), None);
        assert_eq!(shard.driver.store(STORES[0]).unwrap().tail(GROUP).last.seq, Seq(0));
        // The group can return to the first store.
        shard.publish_map(3, STORES[0], shard.incarnation);
        shard.write(1);
        shard.wait_for_destage();
        let used = shard.used_bytes();
        assert!(used[0] >= PAGES.bytes() as u64, "{used:?}");
        assert_eq!(used[1], 0);
    }
}

/// Regression test: a node tried for ever to empty a copy on a failed store, which accepts no record.
#[test]
fn a_copy_on_a_failed_store_is_given_up() {
    let mut shard = Shard::new();
    shard.publish_map(1, STORES[0], shard.incarnation);
    shard.write(0);
    shard.publish_map(2, STORES[1], shard.incarnation);
    assert_eq!(shard.driver.replication.leftovers.len(), 1);
    shard.driver.replication.stop_using(STORES[0]);
    assert!(shard.driver.replication.leftovers.is_empty());
}

/// Regression test: a node restarted with an old map, from before it was given a group.
/// It emptied its copy of that group, which other nodes might soon need.
#[test]
fn a_map_from_before_the_restart_empties_no_copy() {
    let mut shard = Shard::new();
    shard.publish_map(1, STORES[0], shard.incarnation);
    shard.write(0);
    let full = shard.used_bytes()[0];
    let before = shard.incarnation;
    let mut shard = shard.restart();
    shard.publish_map(2, STORES[1], before);
    shard.wait_for_destage();
    assert_eq!(shard.used_bytes()[0], full);
    shard.publish_map(3, STORES[1], shard.incarnation);
    shard.wait_for_destage();
    assert_eq!(shard.used_bytes()[0], 0);
}

/// The shard records a failed store for the next process, so the report must come before the stop.
/// This includes a failure of the stop's own flush.
#[test]
fn a_store_reports_its_failure_before_it_stops() {
    #[derive(Debug, PartialEq)]
    enum Report {
        Failed(StoreId),
        Stopped(StoreId),
    }
    let reports = |out: &[Output]| -> Vec<Report> {
        let of_store = |output: &Output| match output {
            Output::StoreFailed(store) => Some(Report::Failed(*store)),
            Output::StoreStopped(store) => Some(Report::Stopped(*store)),
            _ => None,
        };
        out.iter().filter_map(of_store).collect()
    };
    let mut shard = Shard::new();
    shard.publish_map(1, STORES[0], shard.incarnation);
    shard.write_to_journal(1);
    shard.devices[&STORES[0]].fail_next_flush();
    let mut out = Vec::new();
    shard.driver.stop(&mut out);
    shard.finish_operations(&mut out);
    let order = reports(&out);
    let index_of =
        |report: Report| order.iter().position(|other| *other == report).expect("the store reports it");
    assert!(index_of(Report::Failed(STORES[0])) < index_of(Report::Stopped(STORES[0])), "{order:?}");
    assert_eq!((order.len(), order.contains(&Report::Stopped(STORES[1]))), (3, true), "{order:?}");
    let mut again = Vec::new();
    shard.driver.stop(&mut again);
    assert!(reports(&again).contains(&Report::Stopped(STORES[0])), "a failed store stops at once");
}
