//! A process with the shipped gateway: an xsan-meta or a mount.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_local;
use tokio::time::{Instant, sleep};
use xsan_meta_core::limits::NAME_LEASE_MAX;
use xsan_meta_gateway::{CacheSettings, Gateway, Link, Place};
use xsan_protocol::proto::{Catalog, ObjectStore};

use super::World;
use super::port::{self, Port};
use crate::runtime::{self, Process};

/// The times for which mounts cache names.
const CACHE_LENGTHS: [Duration; 3] = [Duration::from_secs(1), Duration::from_secs(4), NAME_LEASE_MAX];

thread_local! {
    /// The start of this thread's run.
    static BEGAN: Cell<Option<Instant>> = const { Cell::new(None) };
}

fn clock() -> Duration {
    BEGAN.get().expect("a node has started").elapsed()
}

pub struct Node {
    pub index: usize,
    pub process: Process,
    pub gateway: Gateway,
    pub(super) is_mount: bool,
    link: Link,
}

impl Node {
    /// An empty `mount_point` makes it an xsan-meta.
    pub fn start(world: &Rc<World>, index: usize, mount_point: &str) -> Rc<Self> {
        BEGAN.set(Some(world.began));
        let is_mount = !mount_point.is_empty();
        let place = Place {
            cluster: 1,
            node: index as u32,
            run: 0,
            mount_point: mount_point.to_owned(),
            mounted_path: String::new(),
            cache: is_mount.then(|| CacheSettings { length: world.random.pick(&CACHE_LENGTHS), clock }),
        };
        let link = Link::new("/nonexistent".as_ref()).expect("it connects only when it is used");
        let (port, outbox) = Port::new();
        let gateway = Gateway::new(place, link.clone(), Some(Arc::new(port.clone())), Arc::new(port));
        let node = Rc::new(Self { index, process: Process::start(), gateway, is_mount, link });
        node.link.learn(node.catalog(world, world.appointment()));
        world.nodes.borrow_mut().push(Rc::clone(&node));
        // This task outlives the process. A dead gateway would repeat the requests that it dropped.
        spawn_local(port::forward(Rc::clone(world), Rc::clone(&node), outbox));
        node
    }

    /// Each gateway takes the service for a local one, and so never uses a socket.
    fn catalog(&self, world: &World, appointment: u64) -> Catalog {
        Catalog {
            version: appointment,
            stores: vec![ObjectStore { node: self.index as u32, ..world.record(appointment) }],
            buckets: world.settings.buckets.clone(),
            ..Catalog::default()
        }
    }

    pub(super) fn learn_later(&self, world: &World, appointment: u64, delay: Duration) {
        let (process, link, catalog) =
            (self.process.clone(), self.link.clone(), self.catalog(world, appointment));
        self.process.spawn(async move {
            sleep(delay).await;
            process.running().await;
            // See `port::forward`.
            runtime::until_idle().await;
            link.learn(catalog);
        });
    }
}
