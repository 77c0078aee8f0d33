//! The state that the parts of the object simulator share, and its view of the services.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use tokio::time::Instant;
use xsan_meta_core::proto::allocate::Purpose;
use xsan_meta_core::proto::request::Body;
use xsan_meta_core::proto::{Reply, Request};

use super::faults;
use super::history::History;
use super::operation::{Shape, Token, UNNAMED};
use super::plan::Plan;
use crate::Event;
use crate::world::{NODES, Observer, Step, Tag, World};

/// A service may grant less than a gateway asks for. With these limits, addresses are reused within a short run.
const SMALL_ALLOCATION_BYTES: u64 = 96 << 10;
const ZEROING_ALLOCATION_BYTES: u64 = 6 << 20;

pub struct Run {
    pub plan: Plan,
    pub history: RefCell<History>,
    /// The content of each put.
    pub shapes: RefCell<BTreeMap<Token, Shape>>,
    /// Of all services and gateways.
    pub steps: Cell<u64>,
    /// The time of each node's last operation.
    last_used: [Cell<Instant>; NODES],
}

impl Run {
    pub fn new(plan: Plan) -> Self {
        let last_used = [Instant::now(); NODES].map(Cell::new);
        Self { plan, history: RefCell::default(), shapes: RefCell::default(), steps: Cell::new(0), last_used }
    }

    pub fn on_used(&self, node: usize) {
        self.last_used[node].set(Instant::now());
    }

    pub fn is_idle(&self, node: usize) -> bool {
        self.last_used[node].get().elapsed() >= self.plan.idle_max
    }
}

impl Observer for Run {
    /// Only the change of a key gets a tag.
    fn on_request(&self, world: &World, request: &mut Request) -> Option<Tag> {
        let rule = match request.body.as_mut()? {
            Body::Put(put) => put.rule.as_mut()?,
            Body::CompleteUpload(complete) => complete.rule.as_mut()?,
            Body::Delete(delete) => delete.deletions.first_mut()?.rule.as_mut()?,
            Body::Allocate(wanted) => {
                wanted.bytes = match wanted.purpose() {
                    Purpose::Small | Purpose::Gaps => wanted.bytes.min(SMALL_ALLOCATION_BYTES),
                    Purpose::Zeroing => wanted.bytes.min(ZEROING_ALLOCATION_BYTES),
                    Purpose::Large => wanted.bytes,
                };
                return None;
            }
            _ => return None,
        };
        let token = rule.request & !UNNAMED;
        if rule.request != token {
            rule.request = 0;
        }
        world.trace(format_args!("change {token} arrives"));
        Some(self.history.borrow_mut().on_arrival(token))
    }

    fn on_kept(&self, tag: Tag) {
        self.history.borrow_mut().on_kept(tag);
    }

    fn on_answer(&self, world: &World, tag: Option<Tag>, reply: &Reply) {
        if reply.is_busy() {
            world.count(Event::Overloaded);
        }
        if let Some(tag) = tag {
            self.history.borrow_mut().on_answer(tag, reply);
        }
    }

    fn after_step(&self, world: &Rc<World>, step: Step) {
        self.steps.set(self.steps.get() + 1);
        faults::after_step(world, &self.plan, step);
    }
}
