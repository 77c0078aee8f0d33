//! Everything outside of the service and the clients: chance, the data volume, and the connections of processes.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use xsan_client::DiskError;
use xsan_meta_core::files::Report;
use xsan_meta_core::limits::PAGE;
use xsan_meta_core::proto::{Extent, Reply, Request};
use xsan_meta_gateway::{DataVolume, DataVolumes, Gateway, Io, Link, LocalServices, Place};
use xsan_protocol::proto::{Catalog, ObjectStore, StoreKind};

use super::history::History;
use super::service::Input;
use crate::plan::Random;
use crate::{Counts, Event};

pub const NODES: usize = 3;
pub const STORE: u64 = 1;
pub const NAME: &str = "home";
const FOREIGN: u8 = 0xff;
const ENOSPC: u32 = 28;
const ESHUTDOWN: u32 = 108;

pub struct State {
    random: Random,
    pub counts: Counts,
    pub history: History,
    /// Of the last checkpoint.
    pub report: Report,
    /// The pages of the data volume that were written, and not zeroed since.
    pub pages: BTreeMap<u64, Bytes>,
    /// The present attachment of each node.
    attachments: [u64; NODES],
    pub full_until: Instant,
    /// No further faults occur.
    pub is_calm: bool,
}

pub struct World {
    state: Mutex<State>,
    pub service: mpsc::UnboundedSender<Input>,
    pub began: Instant,
    is_traced: bool,
}

impl World {
    pub fn new(seed: u64, is_traced: bool) -> (Arc<Self>, mpsc::UnboundedReceiver<Input>) {
        let ((service, inbox), began) = (mpsc::unbounded_channel(), Instant::now());
        let (counts, history, report, pages, attachments) = Default::default();
        let random = Random::new(seed);
        let state =
            State { random, counts, history, report, pages, attachments, full_until: began, is_calm: false };
        (Arc::new(Self { state: Mutex::new(state), service, began, is_traced }), inbox)
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn below(&self, end: u64) -> u64 {
        self.state().random.below(end)
    }

    pub fn time_below(&self, ms: u64) -> Duration {
        Duration::from_millis(self.below(ms))
    }

    pub fn has_fault(&self, one_in: u64) -> bool {
        self.below(one_in) == 0 && !self.state().is_calm
    }

    /// The time of one message. Now and then it is long enough for a session to end.
    pub fn delay(&self, is_data: bool) -> Duration {
        match () {
            () if is_data && self.has_fault(400) => self.time_below(15_000),
            () if self.has_fault(if is_data { 20 } else { 300 }) => self.time_below(3000),
            () => self.time_below(4),
        }
    }

    pub fn trace(&self, text: std::fmt::Arguments) {
        if self.is_traced {
            println!("{:>9.3} {text}", self.began.elapsed().as_secs_f64());
        }
    }

    pub fn count(&self, event: Event) {
        self.trace(format_args!("{event:?}"));
        *self.state().counts.entry(event).or_default() += 1;
    }

    pub fn kill_service(&self) {
        self.count(Event::ServiceKilled);
        self.service.send(Input::Killed).ok();
    }

    /// As after a fence, or a restart of the node's data process.
    pub fn end_attachment(&self, node: usize) {
        self.state().attachments[node] += 1;
    }

    /// Makes the cluster full for a while.
    pub fn fill(&self, length: Duration) {
        self.count(Event::DatabaseFull);
        self.state().full_until = Instant::now() + length;
    }

    fn carry_out(&self, extent: Extent, io: Io<'_>) -> Result<Bytes, DiskError> {
        let (is_refused, mut state) = (self.below(2) == 0, self.state());
        let (first, pages) = (extent.offset / PAGE, extent.offset / PAGE..extent.end().div_ceil(PAGE));
        match io {
            Io::Read => {
                // A file has only pages that it has written. Any other one might belong to another file by now.
                let mut bytes = vec![FOREIGN; ((pages.end - first) * PAGE) as usize];
                for (index, page) in state.pages.range(pages) {
                    bytes[((index - first) * PAGE) as usize..][..PAGE as usize].copy_from_slice(page);
                }
                return Ok(Bytes::from(bytes)
                    .slice((extent.offset % PAGE) as usize..)
                    .slice(..extent.length as usize));
            }
            Io::Write(_) if Instant::now() < state.full_until && is_refused => {
                return Err(DiskError::Request(ENOSPC));
            }
            Io::Write(data) => {
                state.pages.extend(pages.zip(data.chunks(PAGE as usize).map(Bytes::copy_from_slice)))
            }
            Io::Zero => state.pages.retain(|index, _| !pages.contains(index)),
        }
        Ok(Bytes::new())
    }
}

/// A process with a gateway. Clones are the same one.
#[derive(Clone)]
pub struct Process {
    pub world: Arc<World>,
    node: usize,
    /// `None`: it is dead.
    runs_from: Arc<Mutex<Option<Instant>>>,
    /// The attachment of this connection to the data volume.
    attachment: u64,
}

impl Process {
    /// An empty `mount_point` makes it an xsan-meta.
    pub fn start(world: &Arc<World>, node: usize, mount_point: &str) -> (Self, Gateway) {
        let runs_from = Arc::new(Mutex::new(Some(Instant::now())));
        let process = Self { world: Arc::clone(world), node, runs_from, attachment: 0 };
        // Each gateway takes the service for a local one, and so never uses a socket.
        let place = Place {
            cluster: 1,
            node: node as u32,
            run: 0,
            mount_point: mount_point.to_owned(),
            mounted_path: String::new(),
        };
        let kind = StoreKind::Files.into();
        let store = ObjectStore {
            id: STORE,
            name: NAME.to_owned(),
            node: place.node,
            kind,
            ..ObjectStore::default()
        };
        let link = Link::new("/nonexistent".as_ref()).expect("it connects only when it is used");
        link.learn(Catalog { version: 1, stores: vec![store], ..Catalog::default() });
        let gateway = Gateway::new(place, link, Some(Arc::new(process.clone())), Arc::new(process.clone()));
        (process, gateway)
    }

    fn runs_from(&self) -> MutexGuard<'_, Option<Instant>> {
        self.runs_from.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn kill(&self) {
        self.world.count(Event::GatewayKilled);
        *self.runs_from() = None;
    }

    pub fn pause(&self, length: Duration) {
        self.world.count(Event::GatewayPaused);
        *self.runs_from() = Some(Instant::now() + length);
    }

    pub async fn running(&self) {
        loop {
            let from = *self.runs_from();
            match from {
                Some(from) if from <= Instant::now() => return,
                Some(from) => sleep_until(from).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Sends one copy of a request.
    async fn exchange(&self, request: Request) -> Option<Reply> {
        let (world, (caller, reply)) = (&self.world, oneshot::channel());
        sleep(world.delay(false)).await;
        world.service.send(Input::Request(Box::new(request), caller)).ok()?;
        let reply = reply.await.ok()?;
        sleep(world.delay(false)).await;
        Some(reply)
    }
}

impl LocalServices for Process {
    fn submit(&self, request: Request) -> oneshot::Receiver<Reply> {
        let (this, (caller, receiver)) = (self.clone(), oneshot::channel());
        tokio::spawn(async move {
            this.running().await;
            if this.world.has_fault(100) {
                this.world.count(Event::MessageDoubled);
                let (copy, request) = (this.clone(), request.clone());
                tokio::spawn(
                    sleep(this.world.time_below(2000)).then(async move |()| copy.exchange(request).await),
                );
            }
            let reply = this.exchange(request).await;
            this.running().await;
            match reply {
                Some(_) if this.world.has_fault(100) => this.world.count(Event::MessageLost),
                Some(reply) => drop(caller.send(reply)),
                None => {}
            }
        });
        receiver
    }
}

impl DataVolumes for Process {
    fn open<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Arc<dyn DataVolume>, DiskError>> {
        Box::pin(async move {
            self.running().await;
            let attachment = self.world.state().attachments[self.node];
            Ok(Arc::new(Self { attachment, ..self.clone() }) as _)
        })
    }
}

impl DataVolume for Process {
    fn carry_out<'a>(&'a self, extent: Extent, io: Io<'a>) -> BoxFuture<'a, Result<Bytes, DiskError>> {
        Box::pin(async move {
            let world = &self.world;
            self.running().await;
            sleep(world.delay(true)).await;
            let result = if world.state().attachments[self.node] == self.attachment {
                world.carry_out(extent, io)
            } else {
                world.count(Event::LateIoRefused);
                Err(DiskError::Request(ESHUTDOWN))
            };
            sleep(world.delay(false)).await;
            self.running().await;
            result
        })
    }
}
