//! The phases of a run: load under faults, rest, the last reads, and the deletion of everything.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use xsan_meta_core::limits::REPEAT_WINDOW;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{CloseBucket, Configure, Delete, Deletion, List, Versioning};

use crate::check::database;
use crate::check::model::Step;
use crate::gateway::Gateway;
use crate::operation::{Bucket, KEYS, Operation, Work};
use crate::plan::ms;
use crate::runtime::{self, Mailbox, OUTSIDE, sleep};
use crate::workload::Workload;
use crate::world::{NODES, World};
use crate::{Event, faults};

/// Longest time of the load. Repetitions of clients stay well within `REPEAT_WINDOW`.
const LOAD_MAX: Duration = Duration::from_secs(120);
/// Retries cause further faults, so some plans make no progress until the faults end.
const LOAD_STEPS_MAX: u64 = 80_000;
/// Longest time of each later phase, besides the wait for `REPEAT_WINDOW`.
const PHASE_MAX: Duration = Duration::from_secs(120);

/// The name of the present phase, and the time by which it must end. `None`: the run has ended.
type Phase = Rc<Cell<Option<(&'static str, Duration)>>>;

/// Panics at the first violation.
pub fn run(world: &Rc<World>) {
    world.trace(format_args!("{:?}", world.plan));
    world.appoint();
    world.gateways.replace((0..NODES).map(|node| Gateway::start(world, node)).collect());
    let phase: Phase = Rc::new(Cell::new(Some(("the start", PHASE_MAX))));
    OUTSIDE.spawn(direct(Rc::clone(world), Rc::clone(&phase)));
    while let Some((name, deadline)) = phase.get() {
        assert!(runtime::now() <= deadline, "a request is stuck during {name}");
        faults::after_step(world, runtime::step().expect("a service always has a timer"));
    }
}

async fn direct(world: Rc<World>, phase: Phase) {
    let begin = |name, length| {
        world.trace(format_args!("{name} begins"));
        phase.set(Some((name, runtime::now() + length)));
    };
    let enable = Configure { versioning: Some(Versioning::Enabled.into()), ..Configure::default() };
    world.gateway(0).call(&world, Bucket::Versioned, None, enable).await.expect("no fault has begun");

    begin("the load", LOAD_MAX + PHASE_MAX);
    let workload = Rc::new(Workload::new(&world));
    run_load(&world, &workload).await;

    begin("the last reads", PHASE_MAX);
    read_all(&workload).await;
    (0..world.history.take().check()).for_each(|_| world.count(Event::Undecided));

    begin("the deletion of all objects", PHASE_MAX);
    for bucket in Bucket::ALL {
        delete_bucket(&world, bucket).await;
    }

    begin("the wait for the space", Duration::MAX / 2);
    let leftovers = || database::leftovers(&world.metadata.borrow().database);
    sleep(PHASE_MAX).await;
    assert!(
        leftovers().iter().all(|table| "qQ".contains(*table)),
        "the tables {:?} keep records",
        leftovers()
    );
    sleep(REPEAT_WINDOW).await;
    assert!(leftovers().is_empty(), "the tables {:?} keep records for good", leftovers());
    assert_eq!(world.data.borrow().first_written(0..u64::MAX), None, "the data volume keeps data");
    phase.set(None);
}

/// Returns when all faults and all operations have ended.
async fn run_load(world: &Rc<World>, workload: &Rc<Workload>) {
    world.is_calm.set(false);
    let (ended, end) = (Mailbox::default(), runtime::now() + LOAD_MAX);
    for _ in 0..world.plan.clients {
        let (workload, ended) = (Rc::clone(workload), ended.clone());
        OUTSIDE.spawn(async move {
            workload.run_client().await;
            ended.push(());
        });
    }
    while !workload.is_done() && runtime::now() < end && runtime::steps() < LOAD_STEPS_MAX {
        sleep(ms(200)).await;
    }
    world.is_calm.set(true);
    for _ in 0..world.plan.clients {
        ended.receive().await;
    }
    // A pause or a delay that has begun ends within this time. The slack covers the takeover that may follow.
    sleep(world.plan.stall * 2 + ms(5000)).await;
    while world.operations_open.get() > 0 {
        sleep(ms(200)).await;
    }
}

async fn read_all(workload: &Workload) {
    let versions = Work::List(List { kind: Kind::Versions.into(), limit: 1000, ..List::default() });
    let gets =
        Bucket::ALL.into_iter().flat_map(|bucket| KEYS.map(|key| (bucket, key, Work::Get, Step::Read)));
    for (bucket, key, work, step) in gets.chain([(Bucket::Versioned, "", versions, Step::ReadVersions)]) {
        while !workload.perform(Operation { bucket, key, work: work.clone() }, step.clone()).await {}
    }
}

/// Leaves the unfinished uploads to the service.
async fn delete_bucket(world: &Rc<World>, bucket: Bucket) {
    let (gateway, reason) = (world.gateway(0), "without faults, a call succeeds");
    loop {
        let list = List { kind: Kind::Versions.into(), limit: 10, ..List::default() };
        let items = gateway.call(world, bucket, None, list).await.expect(reason).items;
        if items.is_empty() {
            break;
        }
        let deletions = items.into_iter().map(|item| Deletion {
            version: item.value.map(|value| value.version()),
            key: item.key,
            rule: None,
        });
        gateway.call(world, bucket, None, Delete { deletions: deletions.collect() }).await.expect(reason);
    }
    gateway.call(world, bucket, None, CloseBucket {}).await.expect(reason);
}
