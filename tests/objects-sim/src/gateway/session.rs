//! A model of a gateway's session: numbered changes, pins, beats, and I/O on the data volume.
//!
//! It follows `session.rs` and `session/data.rs` of metadata/gateway, which state the invariants.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use xsan_meta_core::Call;
use xsan_meta_core::proto::{Beat, Extent, Request};
use xsan_protocol::error::Code;

use super::space::Space;
use super::{Gateway, Result, output};
use crate::data_volume::{self, Io};
use crate::operation::{Bucket, Token};
use crate::runtime::{self, Lock, sleep};
use crate::world::World;

/// Far shorter than in the real gateway, so that a request can still be in flight when its session is fenced.
const IO_WAIT: Duration = Duration::from_secs(3);

pub struct Session {
    pub world: Rc<World>,
    pub gateway: Rc<Gateway>,
    pub has_ended: Cell<bool>,
    pub last_used: Cell<Duration>,
    pub space: Space,
    id: u64,
    last_number: Cell<u64>,
    unanswered: RefCell<BTreeSet<u64>>,
    /// The newest position that a reply has named.
    position: Cell<u64>,
    last_pin: Cell<u64>,
    pins: RefCell<BTreeMap<u64, Pinned>>,
    attachment: Cell<Option<u64>>,
    attaching: Lock,
}

#[derive(Clone, Copy)]
enum Pinned {
    Since(u64),
    Content(u64),
}

/// Keeps the data of a content from being reused.
pub struct Pin {
    pub session: Rc<Session>,
    number: u64,
}

impl Pin {
    pub fn narrow(&self, content: u64) {
        self.session.pins.borrow_mut().insert(self.number, Pinned::Content(content));
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.session.pins.borrow_mut().remove(&self.number);
    }
}

impl Session {
    pub fn new(world: &Rc<World>, gateway: &Rc<Gateway>, id: u64, position: u64) -> Self {
        Self {
            world: Rc::clone(world),
            gateway: Rc::clone(gateway),
            has_ended: Cell::new(false),
            last_used: Cell::new(runtime::now()),
            space: Space::default(),
            id,
            last_number: Cell::new(0),
            unanswered: RefCell::default(),
            position: Cell::new(position),
            last_pin: Cell::new(0),
            pins: RefCell::default(),
            attachment: Cell::new(None),
            attaching: Lock::default(),
        }
    }

    /// Pins any content that a lookup returns that is sent after this call.
    pub fn pin(self: Rc<Self>) -> Pin {
        let number = self.last_pin.get() + 1;
        self.last_pin.set(number);
        self.pins.borrow_mut().insert(number, Pinned::Since(self.position.get()));
        Pin { session: self, number }
    }

    pub async fn beat(&self) -> Result<()> {
        let mut beat = Beat { position: self.position.get(), ..Beat::default() };
        for pinned in self.pins.borrow().values() {
            match *pinned {
                Pinned::Since(position) => beat.position = beat.position.min(position),
                Pinned::Content(content) => beat.pinned.push(content),
            }
        }
        self.exchange(None, None, beat).await.map(drop)
    }

    /// `token` names the change of a key that the call makes.
    pub async fn exchange<C: Call>(
        &self,
        bucket: Option<Bucket>,
        token: Option<Token>,
        call: C,
    ) -> Result<C::Output> {
        if self.has_ended.get() {
            return Err(Code::SessionEnded);
        }
        let (bucket, body) = (bucket.map(Bucket::name), Some(call.into()));
        let mut request = Request { session: self.id, bucket, body, ..Request::default() };
        if C::NEEDS_NUMBER {
            request.number = self.last_number.get() + 1;
            self.last_number.set(request.number);
            self.unanswered.borrow_mut().insert(request.number);
            request.done_below = self.unanswered.borrow().first().copied().unwrap_or_default();
        }
        let number = request.number;
        let (reply, is_repeated) = self.gateway.send(&self.world, request, token).await;
        self.unanswered.borrow_mut().remove(&number);
        self.position.set(self.position.get().max(reply.position));
        output::<C>(reply).map_err(|code| {
            self.has_ended.set(self.has_ended.get() || code == Code::SessionEnded);
            if code == Code::SessionEnded && C::NEEDS_NUMBER && is_repeated { Code::Timeout } else { code }
        })
    }

    pub async fn io(&self, extent: Extent, io: Io) -> Result<Vec<u64>> {
        loop {
            let attachment = self.attach().await?;
            let done = data_volume::submit(&self.world, self.gateway.node, attachment, extent, io);
            match done.receive_within(IO_WAIT).await {
                Some(Some(pages)) => return Ok(pages),
                Some(None) => self.attachment.set(self.attachment.get().filter(|open| *open != attachment)),
                None => {
                    self.has_ended.set(self.has_ended.get() || !matches!(io, Io::Read));
                    return Err(Code::Timeout);
                }
            }
        }
    }

    async fn attach(&self) -> Result<u64> {
        let _attaching = self.attaching.acquire().await;
        if self.attachment.get().is_none() {
            sleep(self.world.delay()).await;
            let attachment = self.world.data.borrow().open(self.gateway.node);
            self.beat().await?;
            self.attachment.set(Some(attachment));
        }
        self.attachment.get().filter(|_| !self.has_ended.get()).ok_or(Code::SessionEnded)
    }
}
