//! Runs the real service under one appointment, as xsan-meta does.
//!
//! It opens the metadata volume once, which fences the predecessor. After a failed request it drops the service.
//! It checks the service's invariants after every step, and all records after recovery and at every checkpoint.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_local;
use tokio::time::{Instant, sleep, timeout};
use xsan_meta_core::limits::TAKEOVER_WAIT;
use xsan_meta_core::proto::{Reply, Request, Time, request};
use xsan_meta_core::{Action, Ending, Fault, Now, Service};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{Clocks, StoreKind};

use super::metadata_volume::{Attachment, Snapshot};
use super::{NODES, OBJECT_STORE, Step, Tag, World};
use crate::Event;
use crate::random::ms;

/// The wall clock of each host begins between this time and `SKEW_MS_MAX` later.
const START_UNIX_MS: u64 = 1_800_000_000_000;
const SKEW_MS_MAX: u64 = 5000;

/// An event for the service.
pub enum Input {
    Request(Box<Request>, oneshot::Sender<Reply>),
    Logged,
    Probed,
    Committed(Snapshot),
    Fenced(u64),
    Failed,
}

type Inputs = mpsc::UnboundedReceiver<Input>;
type Caller = (oneshot::Sender<Reply>, Option<Tag>);

/// The clocks of one host.
struct Clock {
    began: Instant,
    boot: Duration,
    unix_ms: u64,
    /// Two hosts differ by up to 500 ppm.
    gain_ppm: u64,
}

impl Clock {
    fn now(&self) -> Now {
        let time = self.began.elapsed();
        let gain = Duration::from_nanos(time.as_micros() as u64 * self.gain_ppm / 1000);
        Now { boot: self.boot + time + gain, unix_ms: self.unix_ms + time.as_millis() as u64 }
    }
}

struct Driver {
    world: Rc<World>,
    volume: Attachment,
    inbox: mpsc::UnboundedSender<Input>,
    clock: Clock,
    service: Service<Caller>,
    serves_from: Duration,
    /// The requests that the service has received, and may not have carried out yet.
    received: Vec<Tag>,
}

pub async fn run(world: Rc<World>, appointment: u64, inputs: Inputs) {
    if let Err(fault) = serve(&world, appointment, inputs).await {
        panic!("service {appointment} cannot go on: {fault}");
    }
    world.trace(format_args!("service {appointment} ends"));
    world.services.borrow()[appointment as usize - 1].process.kill();
    world.replace(appointment, world.delay());
}

async fn serve(world: &Rc<World>, appointment: u64, inputs: Inputs) -> Result<(), Fault> {
    let (process, inbox) = {
        let appointed = &world.services.borrow()[appointment as usize - 1];
        (appointed.process.clone(), appointed.inbox.clone())
    };
    let volume = Attachment { world: Rc::clone(world), appointment, process };
    let clock = Clock {
        began: world.began,
        boot: world.random.up_to(ms(1_000_000)),
        unix_ms: START_UNIX_MS + world.random.below(SKEW_MS_MAX),
        gain_ppm: world.random.below(501),
    };
    end_step(&volume, false).await;
    volume.wait().await;
    if world.appointment() != appointment {
        return Ok(());
    }
    world.metadata.borrow_mut().owner = appointment;
    end_step(&volume, false).await;
    volume.wait().await;
    if !volume.is_owner() {
        return Ok(());
    }
    let mut service = {
        let stored = world.metadata.borrow();
        Service::recover(Box::new(stored.database.clone()), stored.ring, &stored.visible, clock.now())?
    };
    service.begin(&world.record(appointment))?;
    if world.settings.kind == StoreKind::Files {
        service.set_level(FeatureLevel::NAME_LEASES);
    }
    let reached_unix_ms = START_UNIX_MS + world.began.elapsed().as_millis() as u64;
    service
        .on_clocks(clock.now(), Clocks { reached_unix_ms, unpassed_unix_ms: reached_unix_ms + SKEW_MS_MAX });
    let (world, serves_from) = (Rc::clone(world), clock.now().boot + TAKEOVER_WAIT);
    let driver = Driver { world, volume, inbox, clock, service, serves_from, received: Vec::new() };
    driver.check_records()?;
    driver.serve(inputs).await
}

/// Lets a fault strike the service's process.
async fn end_step(Attachment { world, appointment, process }: &Attachment, has_sent_write: bool) {
    if process.is_alive() {
        world
            .observer
            .after_step(world, Step::Service { appointment: *appointment, process, has_sent_write });
    }
    process.running().await;
}

/// The times of the host would change the length of records, and so the run.
fn remove_times(request: &mut Request) {
    request.time = None;
    if let Some(request::Body::Publish(publish)) = &mut request.body {
        publish.modified = publish.modified.map(|_| Time::default());
    }
}

impl Driver {
    async fn serve(mut self, mut inputs: Inputs) -> Result<(), Fault> {
        // A deposed service without sessions never uses its volume. In the end, its node learns the catalog.
        while self.volume.is_owner() || !self.world.is_calm.get() {
            self.turn().await?;
            let wait = self.service.next_turn().saturating_sub(self.clock.now().boot).max(ms(1));
            let mut input = timeout(wait, inputs.recv()).await.ok().flatten();
            self.volume.process.running().await;
            self.service.set_budget(if self.world.is_full() { 0 } else { self.world.settings.budget_bytes });
            while let Some(next) = input {
                match next {
                    Input::Request(request, caller) => self.on_request(*request, caller)?,
                    Input::Logged => self.service.on_logged(),
                    Input::Probed => self.service.on_probed(),
                    Input::Committed(database) => self.service.on_checkpoint(Box::new(database)),
                    Input::Fenced(session) => self.service.on_fenced(session)?,
                    Input::Failed => return Ok(()),
                }
                self.check_invariants()?;
                input = inputs.try_recv().ok();
            }
        }
        Ok(())
    }

    async fn turn(&mut self) -> Result<(), Fault> {
        let now = self.clock.now();
        let actions = self.service.turn(now)?;
        self.check_invariants()?;
        self.received.iter().for_each(|tag| self.world.observer.on_kept(*tag));
        self.received.retain(|_| now.boot < self.serves_from);
        let mut checkpoint = self.check_checkpoint(&actions)?;
        let has_write = actions.iter().any(|action| matches!(action, Action::Log(_)));
        if !actions.is_empty() {
            // A fault may come between a decision and its effect.
            end_step(&self.volume, false).await;
        }
        actions.into_iter().for_each(|action| self.carry_out(action, &mut checkpoint));
        end_step(&self.volume, has_write).await;
        Ok(())
    }

    fn on_request(&mut self, mut request: Request, caller: oneshot::Sender<Reply>) -> Result<(), Fault> {
        remove_times(&mut request);
        let Request { appointment, session, number, .. } = request;
        self.world.trace(format_args!("service {appointment}: request {number} of {session}"));
        let tag = self.world.observer.on_request(&self.world, &mut request);
        self.received.extend(tag);
        self.service.on_request(self.clock.now(), (caller, tag), request)
    }

    fn check_invariants(&self) -> Result<(), Fault> {
        self.service.check_invariants(self.clock.now())
    }

    fn check_records(&self) -> Result<(), Fault> {
        let report = self.service.check_records()?;
        assert!(report.problems.is_empty(), "the records are inconsistent: {:?}", report.problems);
        self.world.report.replace(report);
        Ok(())
    }

    /// Checks the checkpoint of this turn, while it is the present state. Returns the database that it leads to.
    fn check_checkpoint(&self, actions: &[Action<Caller>]) -> Result<Option<Snapshot>, Fault> {
        for action in actions {
            if let Action::Checkpoint(changes) = action
                && self.volume.is_owner()
            {
                self.check_records()?;
                let database = self.world.metadata.borrow().database.with(changes);
                self.world.data.borrow().check_free(&database.0);
                return Ok(Some(database));
            }
        }
        Ok(None)
    }

    fn carry_out(&self, action: Action<Caller>, checkpoint: &mut Option<Snapshot>) {
        let (world, volume) = (&self.world, self.volume.clone());
        match action {
            Action::Answer((caller, tag), reply) => {
                world.observer.on_answer(world, tag, &reply);
                // The gateway may have moved on.
                drop(caller.send(reply));
            }
            Action::Log(pieces) => {
                self.spawn(async move { volume.write(pieces).await.then_some(Input::Logged) })
            }
            Action::Probe => self.spawn(async move { volume.probe().await.then_some(Input::Probed) }),
            Action::Checkpoint(_) => {
                // A service without a checked database has lost the volume for good, so its commit fails.
                let database = checkpoint.take().unwrap_or_default();
                self.spawn(
                    async move { volume.commit(&database).await.then_some(Input::Committed(database)) },
                );
            }
            Action::Fence(Ending { session, node, .. }) => self.spawn(async move {
                let world = volume.world;
                sleep(world.draw(&world.settings.fence)).await;
                world.data.borrow_mut().end_attachment(node as usize);
                world.count(Event::SessionFenced);
                sleep(world.delay()).await;
                Some(Input::Fenced(session))
            }),
            Action::Notify => unreachable!("no bucket has a webhook"),
            Action::Zero => world.meta(volume.appointment as usize % NODES).gateway.zero(OBJECT_STORE),
        }
    }

    /// Starts work that goes on if the service dies. `None`: it has failed.
    fn spawn(&self, work: impl Future<Output = Option<Input>> + 'static) {
        let inbox = self.inbox.clone();
        spawn_local(async move { drop(inbox.send(work.await.unwrap_or(Input::Failed))) });
    }
}
