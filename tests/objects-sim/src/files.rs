//! Simulates one file system with three mounts.
//!
//! `clients` has the work of the mounts on content, and `history` checks what they have seen. `names` does both for names.
//! The simulator of objects has the lost power, and the services that are paused or go on after they were replaced.

mod clients;
mod history;
mod names;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{Reply, Request, reply, request};
use xsan_protocol::proto::StoreKind;

use crate::random::{Random, ms};
use crate::world::{Delay, NODES, Observer, Settings, Step, Tag, World};
use crate::{Counts, Event};
use clients::Mount;
use history::History;

/// The kinds of events that a good set of seeds has.
pub const EVENTS: &[Event] = &[
    Event::Answered,
    Event::InDoubt,
    Event::ServiceKilled,
    Event::GatewayKilled,
    Event::GatewayPaused,
    Event::LogWriteCut,
    Event::LogWrapped,
    Event::DatabaseFull,
    Event::SessionFenced,
    Event::LateIoRefused,
    Event::MessageLost,
    Event::MessageDoubled,
    Event::NameCached,
    Event::LeaseRecalled,
];

const FAULTS: u32 = 12;
/// Longer than any pause with the end of its session.
const CALM_WAIT: Duration = Duration::from_secs(60);
/// Longest time without a service.
const ABSENCE_MAX: Duration = ms(2500);

/// Some delays are long enough for a session to end.
fn settings() -> Settings {
    Settings {
        kind: StoreKind::Files,
        buckets: Vec::new(),
        ring_pages: 256,
        budget_bytes: 512 << 10,
        message: Delay { usual: ms(3), stalls: vec![(300, ms(3000))] },
        data: Delay { usual: ms(3), stalls: vec![(400, ms(15_000)), (20, ms(3000))] },
        metadata: Delay { usual: ms(3), stalls: Vec::new() },
        fence: Delay { usual: ms(500), stalls: Vec::new() },
        checkpoint: ms(100),
        loss_one_in: 100,
        double_one_in: 100,
        double_delays: vec![ms(2000)],
        attempt_wait: None,
        io_wait: None,
    }
}

impl Observer for RefCell<History> {
    /// A request for an exclusive lock has its owner as its tag.
    fn on_request(&self, _: &World, request: &mut Request) -> Option<Tag> {
        let Some(request::Body::SetLock(set)) = &request.body else { return None };
        set.lock.filter(|lock| lock.kind() == Kind::Exclusive).map(|lock| lock.owner)
    }

    fn on_answer(&self, world: &World, tag: Option<Tag>, reply: &Reply) {
        if matches!(&reply.body, Some(reply::Body::Recalls(recalls)) if recalls.names.is_some()) {
            world.count(Event::LeaseRecalled);
        }
        if let (Some(owner), Some(reply::Body::Inode(_))) = (tag, &reply.body) {
            self.borrow_mut().on_granted(owner);
        }
    }

    /// A kill at a random time would rarely meet a write in flight.
    fn after_step(&self, world: &Rc<World>, step: Step) {
        if let Step::Service { appointment, has_sent_write: true, .. } = step
            && world.strikes(500)
        {
            world.kill_service(appointment, ABSENCE_MAX);
        }
    }
}

async fn start(world: &Rc<World>, history: &Rc<RefCell<History>>, node: usize) -> (Mount, JoinSet<()>) {
    let (mount, mut workers) = (Mount::new(world, history, node).await, JoinSet::new());
    for _ in 0..2 {
        workers.spawn_local(mount.clone().work());
    }
    workers.spawn_local(mount.clone().work_on_names());
    (mount, workers)
}

/// Panics at the first violation.
pub async fn run(seed: u64, is_traced: bool) -> Counts {
    let history = &Rc::new(RefCell::new(History::default()));
    let world = &World::start(Random::new(seed), settings(), Rc::clone(history) as _, is_traced);
    let first = Mount::new(world, history, 0).await;
    first.make_directories().await;
    first.files.leave().await;
    for (mount, workers) in run_load(world, history).await {
        timeout(2 * CALM_WAIT, workers.join_all()).await.expect("a client is stuck after the faults");
        mount.files.leave().await;
    }
    sleep(CALM_WAIT).await;
    timeout(CALM_WAIT, Mount::new(world, history, 0).await.read_and_remove_all())
        .await
        .expect("the last client is stuck");
    sleep(CALM_WAIT).await;
    history.borrow().check();
    let report = world.report.take();
    assert_eq!((report.inodes, report.pending_bytes), (0, 0), "inodes or space are left");
    assert_eq!(world.data.borrow().first_written(0..u64::MAX), None, "the data volume keeps data");
    world.counts.take()
}

/// Returns the mounts with their programs, when the faults end.
async fn run_load(world: &Rc<World>, history: &Rc<RefCell<History>>) -> Vec<(Mount, JoinSet<()>)> {
    world.is_calm.set(false);
    let (random, mut mounts) = (&world.random, Vec::new());
    for node in 0..NODES {
        mounts.push(start(world, history, node).await);
    }
    for _ in 0..FAULTS {
        sleep(random.up_to(ms(3000))).await;
        let node = random.below(NODES as u64) as usize;
        match random.below(8) {
            0 => world.kill_service(world.appointment(), ABSENCE_MAX),
            1 => {
                world.count(Event::GatewayKilled);
                let (mount, workers) = &mut mounts[node];
                mount.node.process.kill();
                workers.shutdown().await;
                mounts[node] = start(world, history, node).await;
            }
            2 | 3 => {
                world.count(Event::GatewayPaused);
                mounts[node].0.node.process.pause(random.up_to(ms(20_000)));
            }
            4 => world.data.borrow_mut().end_attachment(node),
            5 => world.fill(random.up_to(ms(1500))),
            // The locks of a dead mount stop all work on their files, so some time passes without a new fault.
            _ => sleep(random.up_to(ms(4000))).await,
        }
    }
    world.is_calm.set(true);
    mounts
}
