//! Runs the real service under one appointment, as xsan-meta does.
//!
//! It opens the metadata volume once, which fences the predecessor. After a failed request it drops the service.

use std::rc::Rc;
use std::time::Duration;

use xsan_meta_core::limits::TAKEOVER_WAIT;
use xsan_meta_core::proto::Request;
use xsan_meta_core::{Action, Fault, Now, Service};

use crate::Event;
use crate::check::database;
use crate::check::history::Arrival;
use crate::metadata_volume::{Attachment, Database};
use crate::operation::Token;
use crate::plan::ms;
use crate::runtime::{self, Mailbox, OUTSIDE, sleep};
use crate::world::{Appointed, Caller, NODES, World};

/// The larger rings reach this limit, and the smaller ones their end.
const BUDGET_BYTES: u64 = 64 << 10;

/// An event for the service.
pub enum Input {
    /// The token is that of the change of a key, if the request makes one.
    Request(Box<Request>, Option<Token>, Caller),
    Logged,
    Probed,
    Committed(Database),
    Fenced(u64),
    Failed,
}

/// The clocks of one host.
struct Clock {
    boot: Duration,
    unix_ms: u64,
    /// Two hosts differ by up to 500 ppm.
    gain_ppm: u64,
}

impl Clock {
    fn now(&self) -> Now {
        let time = runtime::now();
        let gain = Duration::from_nanos(time.as_micros() as u64 * self.gain_ppm / 1000);
        Now { boot: self.boot + time + gain, unix_ms: self.unix_ms + time.as_millis() as u64 }
    }
}

struct Driver {
    world: Rc<World>,
    volume: Attachment,
    inbox: Mailbox<Input>,
    clock: Clock,
    service: Service<(Caller, Option<Arrival>)>,
    serves_from: Duration,
    /// The changes that the service has received, and may not have carried out yet.
    received: Vec<Arrival>,
}

pub async fn run(world: Rc<World>, appointment: u64, appointed: Appointed) {
    if let Err(fault) = serve(&world, appointment, &appointed).await {
        panic!("service {appointment} cannot go on: {fault}");
    }
    world.trace(format_args!("service {appointment} ends"));
    appointed.process.kill();
    world.replace(appointment, world.delay());
}

async fn serve(world: &Rc<World>, appointment: u64, appointed: &Appointed) -> Result<(), Fault> {
    let random = &world.random;
    let clock = Clock {
        boot: random.up_to(ms(1_000_000)),
        unix_ms: 1_800_000_000_000 + random.below(5000),
        gain_ppm: random.below(501),
    };
    sleep(world.delay()).await;
    if world.appointment() != appointment {
        return Ok(());
    }
    world.metadata.borrow_mut().owner = appointment;
    let volume = Attachment { world: Rc::clone(world), appointment, process: appointed.process };
    sleep(world.delay()).await;
    if !volume.is_owner() {
        return Ok(());
    }
    let service = {
        let stored = world.metadata.borrow();
        Service::recover(Box::new(stored.database.clone()), stored.ring, &stored.visible, clock.now())?
    };
    let (world, inbox) = (Rc::clone(world), appointed.inbox.clone());
    let serves_from = clock.now().boot + TAKEOVER_WAIT;
    Driver { world, volume, inbox, clock, service, serves_from, received: Vec::new() }.serve().await
}

impl Driver {
    async fn serve(mut self) -> Result<(), Fault> {
        // A deposed service without sessions never uses its volume. In the end, its node learns the catalog.
        while self.volume.is_owner() || !self.world.is_calm.get() {
            let now = self.clock.now();
            let actions = self.service.turn(now)?;
            self.received.iter().for_each(|arrival| self.world.history.borrow_mut().on_kept(*arrival));
            self.received.retain(|_| now.boot < self.serves_from);
            let actions: Vec<_> = actions.into_iter().map(|action| (self.prepare(&action), action)).collect();
            if !actions.is_empty() {
                // A fault may come between a decision and its effect.
                sleep(Duration::ZERO).await;
            }
            actions.into_iter().for_each(|(database, action)| self.carry_out(action, database));
            let wait = self.service.next_turn().saturating_sub(self.clock.now().boot);
            let mut input = self.inbox.receive_within(wait + Duration::from_micros(1)).await;
            let is_full = runtime::now() < self.world.full_until.get();
            self.service.set_budget(if is_full { 0 } else { BUDGET_BYTES });
            while let Some(next) = input {
                match next {
                    Input::Request(request, token, caller) => self.on_request(*request, token, caller)?,
                    Input::Logged => self.service.on_logged(),
                    Input::Probed => self.service.on_probed(),
                    Input::Committed(database) => self.service.on_checkpoint(Box::new(database)),
                    Input::Fenced(session) => self.service.on_fenced(session)?,
                    Input::Failed => return Ok(()),
                }
                input = self.inbox.pop();
            }
        }
        Ok(())
    }

    fn on_request(&mut self, request: Request, token: Option<Token>, caller: Caller) -> Result<(), Fault> {
        let Request { appointment, session, number, .. } = request;
        self.world
            .trace(format_args!("service {appointment}: request {number} of {session}, change {token:?}"));
        let arrival = token.map(|token| self.world.history.borrow_mut().on_arrival(token));
        self.received.extend(arrival);
        self.service.on_request(self.clock.now(), (caller, arrival), request)
    }

    /// Returns the database after a checkpoint. It is the present state of the store, so it is checked now.
    fn prepare(&self, action: &Action<(Caller, Option<Arrival>)>) -> Database {
        match action {
            Action::Checkpoint(changes) if self.volume.is_owner() => {
                let database = self.world.metadata.borrow().with(changes);
                database::check(&database, &self.world.data.borrow());
                database
            }
            _ => Database::new(),
        }
    }

    fn carry_out(&self, action: Action<(Caller, Option<Arrival>)>, database: Database) {
        let (world, volume, inbox) = (Rc::clone(&self.world), self.volume.clone(), self.inbox.clone());
        let report =
            move |has_succeeded, input| inbox.push(if has_succeeded { input } else { Input::Failed });
        match action {
            Action::Answer((caller, arrival), reply) => {
                if let Some(arrival) = arrival {
                    world.history.borrow_mut().on_answer(arrival, &reply);
                }
                world.transmit(move || caller.push(Some(reply)));
            }
            Action::Log(pieces) => {
                OUTSIDE.spawn(async move { report(volume.write(pieces).await, Input::Logged) })
            }
            Action::Probe => OUTSIDE.spawn(async move { report(volume.probe().await, Input::Probed) }),
            Action::Checkpoint(_) => {
                OUTSIDE
                    .spawn(async move { report(volume.commit(&database).await, Input::Committed(database)) });
            }
            Action::Fence(xsan_meta_core::Ending { session, node, .. }) => OUTSIDE.spawn(async move {
                sleep(world.delay()).await;
                world.data.borrow_mut().fence(node as usize);
                world.count(Event::SessionFenced);
                sleep(world.delay()).await;
                report(true, Input::Fenced(session));
            }),
            Action::Zero => world.gateway(volume.appointment as usize % NODES).zero(&world),
        }
    }
}
