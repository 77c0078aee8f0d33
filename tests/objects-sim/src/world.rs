//! The state of one run, with the models of the network and of the control plane.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use xsan_meta_core::proto::{Reply, Request};

use crate::check::history::History;
use crate::data_volume::DataVolume;
use crate::driver::{self, Input};
use crate::gateway::Gateway;
use crate::metadata_volume::MetadataVolume;
use crate::operation::{Shape, Token};
use crate::plan::{Plan, Random, ms};
use crate::runtime::{self, Mailbox, OUTSIDE, Process};
use crate::{Counts, Event};

/// Nodes count from 0.
pub const NODES: usize = 3;

/// Receives the reply to one attempt. `None`: the gateway has learned of another service.
pub type Caller = Mailbox<Option<Reply>>;

/// The process that runs the service under one appointment.
#[derive(Clone)]
pub struct Appointed {
    pub process: Process,
    pub inbox: Mailbox<Input>,
}

pub struct World {
    pub random: Random,
    pub plan: Plan,
    pub counts: RefCell<Counts>,
    /// No new fault begins.
    pub is_calm: Cell<bool>,
    /// The database cannot grow before this time.
    pub full_until: Cell<Duration>,
    /// The service of appointment `n` has index `n - 1`.
    pub services: RefCell<Vec<Appointed>>,
    /// The newest process of each node.
    pub gateways: RefCell<Vec<Rc<Gateway>>>,
    pub metadata: RefCell<MetadataVolume>,
    pub data: RefCell<DataVolume>,
    /// The content of each put.
    pub shapes: RefCell<BTreeMap<Token, Shape>>,
    pub history: RefCell<History>,
    /// Operations that gateways are carrying out.
    pub operations_open: Cell<u64>,
    is_traced: bool,
}

impl World {
    pub fn new(seed: u64, is_traced: bool) -> Self {
        let random = Random::new(seed);
        let plan = Plan::draw(&random);
        Self {
            metadata: RefCell::new(MetadataVolume::new(plan.ring_pages, random.below(u64::MAX))),
            random,
            plan,
            counts: RefCell::default(),
            is_calm: Cell::new(true),
            full_until: Cell::default(),
            services: RefCell::default(),
            gateways: RefCell::default(),
            data: RefCell::default(),
            shapes: RefCell::default(),
            history: RefCell::default(),
            operations_open: Cell::new(0),
            is_traced,
        }
    }

    pub fn trace(&self, line: fmt::Arguments) {
        if self.is_traced {
            println!("{:>11.6} {:>6}  {line}", runtime::now().as_secs_f64(), runtime::steps());
        }
    }

    pub fn count(&self, event: Event) {
        *self.counts.borrow_mut().entry(event).or_default() += 1;
        self.trace(format_args!("{event:?}"));
    }

    /// Whether a fault with these odds occurs now.
    pub fn strikes(&self, one_in: u64) -> bool {
        !self.is_calm.get() && self.random.one_in(one_in)
    }

    /// The time that a message or a request to a volume takes.
    pub fn delay(&self) -> Duration {
        self.random.up_to(if self.strikes(self.plan.stall_one_in) {
            self.plan.stall
        } else {
            self.plan.latency
        })
    }

    /// Sends a message, which may be lost.
    pub fn transmit(&self, arrive: impl FnOnce() + 'static) {
        if self.strikes(self.plan.loss_one_in) {
            self.count(Event::MessageLost);
        } else {
            OUTSIDE.after(self.delay(), arrive);
        }
    }

    /// Sends a request to the service of its appointment. Returns whether a second copy follows.
    pub fn send(&self, request: &Request, token: Option<Token>, caller: &Caller) -> bool {
        let inbox = self.services.borrow()[request.appointment as usize - 1].inbox.clone();
        let arrival = |caller| {
            let (inbox, input) = (inbox.clone(), Input::Request(Box::new(request.clone()), token, caller));
            move || inbox.push(input)
        };
        self.transmit(arrival(caller.clone()));
        let is_doubled = self.strikes(self.plan.double_one_in);
        if is_doubled {
            self.count(Event::MessageDoubled);
            let longest = self.random.pick(&[self.plan.latency, self.plan.stall]);
            OUTSIDE.after(self.random.up_to(longest), arrival(Caller::default()));
        }
        is_doubled
    }

    /// The newest appointment.
    pub fn appointment(&self) -> u64 {
        self.services.borrow().len() as u64
    }

    pub fn gateway(&self, node: usize) -> Rc<Gateway> {
        Rc::clone(&self.gateways.borrow()[node])
    }

    /// Starts a new service. The old one is not stopped, and each gateway learns of the change in its own time.
    pub fn appoint(self: &Rc<Self>) {
        let appointed = Appointed { process: Process::start(), inbox: Mailbox::default() };
        self.services.borrow_mut().push(appointed.clone());
        let appointment = self.appointment();
        self.trace(format_args!("appointment {appointment}"));
        appointed.process.spawn(driver::run(Rc::clone(self), appointment, appointed.clone()));
        for gateway in self.gateways.borrow().iter().cloned() {
            let delay = self.random.up_to(if self.strikes(3) { ms(1500) } else { self.plan.latency });
            gateway.process.after(delay, move || gateway.learn(appointment));
        }
    }

    /// Replaces a service after a delay, unless it has been replaced by then.
    pub fn replace(self: &Rc<Self>, appointment: u64, delay: Duration) {
        let world = Rc::clone(self);
        OUTSIDE.after(delay, move || {
            if world.appointment() == appointment {
                world.appoint();
            }
        });
    }
}
