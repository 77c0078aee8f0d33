//! Each test breaks one relation in a sound primary, and expects the check to name it.

use xsan_formats::ids::{
    BootId, Epoch, GroupId, Incarnation, Lineage, MapVersion, NodeId, PoolId, Seq, ShardIndex, StoreId,
};
use xsan_formats::map::{self, Durability};
use xsan_formats::units::PageRange;

use crate::replication::context::{Context, Shared, Stores};
use crate::replication::follower::{Fence, Follower};
use crate::replication::primary::flush_queue::FlushWait;
use crate::replication::primary::push_locks::Push;
use crate::replication::primary::{Learner, Primary};
use crate::replication::replica::Replica;
use crate::replication::{Origin, RequestId};
use crate::store::tests::rig::{Rig, key, pool};
use crate::store::{GroupTail, StoreView};
use crate::testing::assert_breaks;

const OWN: NodeId = NodeId(1);
const STORE: StoreId = StoreId(1);
const GROUP: GroupId = GroupId::new(PoolId(1), 0);
const REQUEST: RequestId = RequestId { origin: Origin::Shard(ShardIndex(0)), number: 1 };

impl Stores for Rig {
    fn view(&self, _: StoreId) -> &dyn StoreView {
        &self.store
    }
}

fn shared() -> Shared {
    let mut shared = Shared::new(OWN, Incarnation(1), pool());
    shared.stores.insert(STORE, false);
    shared
}

fn replica() -> Replica {
    Replica::new(GROUP, STORE, GroupTail::default(), Vec::new())
}

/// The primary is the only member, and has one write in flight.
fn breaks(invariant: &str, damage: impl FnOnce(&mut Primary, &mut Shared)) {
    let (incarnation, boot_id) = (Incarnation(1), BootId(1));
    let group = map::Group {
        id: GROUP,
        epoch: Epoch(1),
        primary: Some(OWN),
        members: vec![map::Member {
            node: OWN,
            store: STORE,
            incarnation,
            boot_id,
            learner: false,
            damaged: false,
        }],
        former: Vec::new(),
        dropped: Vec::new(),
        lost_in: MapVersion(0),
        emptied_below: Lineage(0),
        keepers: Vec::new(),
    };
    let (mut shared, rig) = (shared(), Rig::new(1, false));
    let context = &mut Context { shared: &mut shared, stores: &rig, now_ns: 1, out: &mut Vec::new() };
    let mut primary = Primary::new(context, replica());
    primary.begin_epoch(context, &group, 1);
    primary.sequence(context, Some(REQUEST), key(0), PageRange::new(0, 1), None, false, Durability::OnFlush);
    primary.check_invariants(&shared);
    damage(&mut primary, &mut shared);
    assert_breaks(invariant, || primary.check_invariants(&shared));
}

#[test]
fn early_acknowledgements_are_found() {
    breaks("only the quorum acknowledges", |primary, _| primary.replica.acked = Seq(1));
    breaks("only durable entries are applied", |primary, _| primary.replica.applied = Seq(1));
    breaks("count as flushed", |primary, _| primary.flushes.on_flushed(Seq(1)));
    breaks("an active group has the answers", |primary, _| primary.quorum = None);
}

#[test]
fn wrong_members_and_learners_are_found() {
    let push = Push { learner: NodeId(2), key: key(0), unit: 0 };
    breaks("a synced member gets every entry", |primary, _| primary.members[0].sent = Seq(0));
    breaks("a node has one part", |primary, _| primary.learners.push(Learner::new(OWN, STORE)));
    breaks("belongs to a learner", |primary, _| primary.pushes.lock(push));
}

#[test]
fn requests_that_would_hang_or_end_twice_are_found() {
    let wait = FlushWait { request: REQUEST, through: Some(Seq(1)), started_ns: 1 };
    breaks("a request waits in one place", |primary, _| primary.flushes.push(wait));
    breaks("gets another call", |_, shared| shared.ticking.remove(&GROUP));
    breaks("counts each moving block", |_, shared| _ = shared.moving.insert(GROUP));
}

#[test]
fn a_follower_of_a_primary_that_it_must_refuse_is_found() {
    let (mut follower, shared) = (Follower::new(replica()), shared());
    follower.check_invariants(&shared);
    follower.fence = Some(Fence { epoch: Epoch(0), primary: NodeId(2) });
    assert_breaks("follows no primary", || follower.check_invariants(&shared));
}

#[test]
fn a_store_that_differs_from_its_replica_is_found() {
    let mut rig = Rig::new(1, false);
    replica().check_store(rig.store.tail(GROUP));
    rig.write(GROUP, key(0), PageRange::new(0, 1), 1);
    assert_breaks("the store has every entry", || replica().check_store(rig.store.tail(GROUP)));
}
