//! A model of one node's gateway. It follows metadata/gateway: this file has `route.rs` and `Store` of `session.rs`.
//!
//! An operation is never dropped. It goes on after its client has given up, as a change does in the real gateway.

mod objects;
mod session;
mod space;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use xsan_meta_core::Call;
use xsan_meta_core::limits::BEAT_INTERVAL;
use xsan_meta_core::proto::{CloseSession, OpenSession, Reply, Request, reply};
use xsan_protocol::error::Code;

pub use objects::Answer;
use session::Session;

use crate::Event;
use crate::operation::{Bucket, Token};
use crate::plan::ms;
use crate::runtime::{self, Lock, Process, sleep};
use crate::world::{Caller, World};

/// `Timeout` means that a change may have been made. After all other errors, it was not.
pub type Result<T> = std::result::Result<T, Code>;

pub struct Gateway {
    pub process: Process,
    node: usize,
    /// The newest one that this process knows.
    appointment: Cell<u64>,
    /// The attempts that wait for a reply, by the step in which they were sent.
    attempts: RefCell<BTreeMap<u64, Caller>>,
    /// Its task `keep_alive` owns it. So the end of a process drops it.
    session: RefCell<std::rc::Weak<Session>>,
    opening: Lock,
    is_zeroing: Cell<bool>,
}

fn output<C: Call>(reply: Reply) -> Result<C::Output> {
    match reply.body.expect("a reply has a body") {
        reply::Body::Refusal(refusal) => {
            assert_ne!(refusal.reason(), Code::Internal, "the service refuses a gateway: {refusal}");
            Err(refusal.reason())
        }
        body => Ok(C::output(body).expect("the reply is of the request's kind")),
    }
}

impl Gateway {
    pub fn start(world: &World, node: usize) -> Rc<Self> {
        Rc::new(Self {
            process: Process::start(),
            node,
            appointment: Cell::new(world.appointment()),
            attempts: RefCell::default(),
            session: RefCell::default(),
            opening: Lock::default(),
            is_zeroing: Cell::new(false),
        })
    }

    /// Takes an appointment from the catalog. Waiting requests move on to the new service.
    pub fn learn(&self, appointment: u64) {
        if appointment > self.appointment.get() {
            self.appointment.set(appointment);
            self.attempts.borrow().values().for_each(|caller| caller.push(None));
        }
    }

    /// Repeats a request until a service has answered. Also returns whether another copy may have acted.
    async fn send(&self, world: &World, mut request: Request, token: Option<Token>) -> (Reply, bool) {
        let mut is_repeated = false;
        loop {
            request.appointment = self.appointment.get();
            let (caller, step) = (Caller::default(), runtime::steps());
            self.attempts.borrow_mut().insert(step, caller.clone());
            is_repeated |= world.send(&request, token, &caller);
            let reply = caller.receive_within(world.plan.attempt_wait).await.flatten();
            self.attempts.borrow_mut().remove(&step);
            match reply {
                Some(Reply { body: Some(reply::Body::Refusal(refusal)), .. })
                    if refusal.reason() == Code::Busy =>
                {
                    world.count(Event::Overloaded);
                    sleep(ms(50)).await;
                }
                Some(reply) => return (reply, is_repeated),
                None => {}
            }
            is_repeated = true;
        }
    }

    /// Returns the live session. Opens one if there is none.
    async fn session(self: &Rc<Self>, world: &Rc<World>) -> Rc<Session> {
        let _opening = self.opening.acquire().await;
        let current = self.session.borrow().upgrade();
        if let Some(session) = current.filter(|session| !session.has_ended.get()) {
            session.last_used.set(runtime::now());
            return session;
        }
        let body = Some(OpenSession { node: self.node as u32, ..OpenSession::default() }.into());
        let (reply, _) = self.send(world, Request { body, ..Request::default() }, None).await;
        let position = reply.position;
        let id = output::<OpenSession>(reply).expect("the service opens every session").session;
        world.trace(format_args!("node {}: session {id}", self.node));
        let session = Rc::new(Session::new(world, self, id, position));
        self.session.replace(Rc::downgrade(&session));
        self.process.spawn(Rc::clone(self).keep_alive(Rc::clone(&session)));
        session
    }

    async fn keep_alive(self: Rc<Self>, session: Rc<Session>) {
        while !session.has_ended.get() {
            if session.beat().await.is_ok() {
                session.give_back();
            }
            let is_idle = runtime::now() >= session.last_used.get() + session.world.plan.idle_max;
            if is_idle && Rc::strong_count(&session) == 1 && !session.has_ended.get() {
                self.session.take();
                session.give_back_all().await;
                // A session that is not closed falls silent.
                let _ = session.exchange(None, None, CloseSession {}).await;
                return;
            }
            sleep(BEAT_INTERVAL).await;
        }
    }

    /// Sends a call that moves no data. If the session has ended before it acts, sends it in a new one.
    pub async fn call<C: Call>(
        self: &Rc<Self>,
        world: &Rc<World>,
        bucket: Bucket,
        token: Option<Token>,
        call: C,
    ) -> Result<C::Output> {
        loop {
            match self.session(world).await.exchange(Some(bucket), token, call.clone()).await {
                Err(Code::SessionEnded) => {}
                result => return result,
            }
        }
    }

    /// Zeroes dirty extents in the background.
    pub fn zero(self: Rc<Self>, world: &Rc<World>) {
        if !self.is_zeroing.replace(true) {
            let (world, process) = (Rc::clone(world), self.process);
            process.spawn(async move {
                // After a failure the session has ended, and the service takes its extents.
                let _ = self.session(&world).await.zero_dirty().await;
                self.is_zeroing.set(false);
            });
        }
    }
}
