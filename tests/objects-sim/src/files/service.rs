//! Drives one service after another on a metadata volume in memory, and checks each checkpoint.
//!
//! The simulator of objects has the faults of that volume, and services that go on after they were replaced.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use xsan_meta_core::files::check;
use xsan_meta_core::log::{Piece, Ring};
use xsan_meta_core::proto::lock::Kind;
use xsan_meta_core::proto::{Reply, Request, Time, reply, request};
use xsan_meta_core::{Action, Changes, Now, Service};
use xsan_meta_gateway::Gateway;

use super::world::{Process, STORE, World};
use crate::Event;

const RING: Ring = Ring { bytes: 1 << 20, salt: 7 };

pub enum Input {
    Request(Box<Request>, oneshot::Sender<Reply>),
    Killed,
}

/// Also has the owner of the exclusive lock that the request asks for.
type Caller = (oneshot::Sender<Reply>, Option<u64>);

enum Done {
    Logged,
    Probed,
    Committed(Arc<Changes>),
    Fenced(u64, u32),
}

struct Driver {
    world: Arc<World>,
    /// That of the service's node. It zeroes extents.
    gateway: Gateway,
    ring: Vec<u8>,
    /// The write to the ring in flight.
    writing: Vec<Piece>,
    database: BTreeMap<Vec<u8>, Bytes>,
}

/// Runs for good.
pub async fn run(world: Arc<World>, mut inbox: mpsc::UnboundedReceiver<Input>) {
    let (_, gateway) = Process::start(&world, 0, "");
    let (ring, database) = (vec![0; RING.bytes as usize], BTreeMap::new());
    let mut driver = Driver { world, gateway, ring, writing: Vec::new(), database };
    loop {
        driver.serve(&mut inbox).await;
        if driver.world.below(2) == 0 {
            driver.writing.clear();
        }
        driver.finish_write();
        sleep(driver.world.time_below(2500)).await;
        while inbox.try_recv().is_ok() {}
    }
}

/// The times of the host would change the length of records, and so the run.
fn without_times(mut request: Request) -> Request {
    request.time = None;
    if let Some(request::Body::Publish(publish)) = &mut request.body {
        publish.modified = publish.modified.map(|_| Time::default());
    }
    request
}

impl Driver {
    fn now(&self) -> Now {
        Now { boot: self.world.began.elapsed(), unix_ms: 0 }
    }

    fn finish_write(&mut self) {
        for (place, bytes) in self.writing.drain(..) {
            self.ring[place as usize..][..bytes.len()].copy_from_slice(&bytes);
        }
    }

    /// Returns when the service is killed.
    async fn serve(&mut self, inbox: &mut mpsc::UnboundedReceiver<Input>) {
        let recovered = Service::recover(Box::new(self.database.clone()), RING, &self.ring, self.now());
        let (mut service, mut work) = (recovered.expect("the volume is intact"), JoinSet::new());
        loop {
            for action in service.turn(self.now()).expect("the records are intact") {
                if let Some((done, delay)) = self.begin(action) {
                    // A kill at a random time would rarely meet a write in flight.
                    if matches!(done, Done::Logged) && self.world.has_fault(500) {
                        self.world.kill_service();
                    }
                    work.spawn(async move {
                        sleep(delay).await;
                        done
                    });
                }
            }
            tokio::select! {
                biased;
                Some(done) = work.join_next() => self.complete(&mut service, done.expect("it only sleeps")),
                Some(input) = inbox.recv() => match input {
                    Input::Request(request, caller) => self.submit(&mut service, without_times(*request), caller),
                    Input::Killed => return,
                },
                () = sleep_until(self.world.began + service.next_turn()) => {}
            }
        }
    }

    fn submit(&self, service: &mut Service<Caller>, request: Request, caller: oneshot::Sender<Reply>) {
        let lock = if let Some(request::Body::SetLock(set)) = &request.body { set.lock } else { None };
        let owner = lock.filter(|lock| lock.kind() == Kind::Exclusive).map(|lock| lock.owner);
        service.set_budget(if Instant::now() < self.world.state().full_until { 0 } else { RING.bytes / 2 });
        service.on_request(self.now(), (caller, owner), request).expect("the records are intact");
    }

    fn begin(&mut self, action: Action<Caller>) -> Option<(Done, Duration)> {
        let (done, ms) = match action {
            Action::Answer((caller, owner), reply) => {
                if let (Some(owner), Some(reply::Body::Inode(_))) = (owner, &reply.body) {
                    self.world.state().history.on_granted(owner);
                }
                // The client may have moved on.
                drop(caller.send(reply));
                return None;
            }
            Action::Zero => {
                self.gateway.zero(STORE);
                return None;
            }
            Action::Log(pieces) => {
                self.writing = pieces;
                (Done::Logged, 8)
            }
            Action::Probe => (Done::Probed, 3),
            Action::Checkpoint(changes) => (Done::Committed(changes), 100),
            Action::Fence(ending) => (Done::Fenced(ending.session, ending.node), 500),
        };
        Some((done, self.world.time_below(ms)))
    }

    fn complete(&mut self, service: &mut Service<Caller>, done: Done) {
        match done {
            Done::Logged => {
                self.finish_write();
                service.on_logged();
            }
            Done::Probed => service.on_probed(),
            Done::Committed(changes) => {
                for (key, value) in changes.iter() {
                    match value {
                        Some(value) => self.database.insert(key.to_vec(), value.clone()),
                        None => self.database.remove(key),
                    };
                }
                let report = check(Box::new(self.database.clone())).expect("the records are intact");
                assert!(report.problems.is_empty(), "a checkpoint is inconsistent: {:?}", report.problems);
                self.world.state().report = report;
                service.on_checkpoint(Box::new(self.database.clone()));
            }
            Done::Fenced(session, node) => {
                self.world.count(Event::SessionFenced);
                self.world.end_attachment(node as usize);
                service.on_fenced(session).expect("the records are intact");
            }
        }
    }
}
