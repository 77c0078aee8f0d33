//! The requests that no service has answered for a while. The control process shows them in `health`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;
use xsan_protocol::proto::WaitingRequest;

use crate::lock;

/// By object store and by the node of its service: when each of the requests began.
type Table = BTreeMap<(u64, u32), Vec<Instant>>;

/// Clones share the table.
#[derive(Clone, Default)]
pub struct Waits(Arc<Mutex<Table>>);

/// A request stays in the table until this is dropped.
pub struct Wait<'a> {
    waits: &'a Waits,
    key: (u64, u32),
    since: Instant,
}

impl Waits {
    pub fn begin(&self, object_store: u64, node: u32, since: Instant) -> Wait<'_> {
        lock(&self.0).entry((object_store, node)).or_default().push(since);
        Wait { waits: self, key: (object_store, node), since }
    }

    pub fn report(&self) -> Vec<WaitingRequest> {
        let mut table = lock(&self.0);
        table.retain(|_, starts| !starts.is_empty());
        let message = |(&(object_store, node), starts): (_, &Vec<Instant>)| WaitingRequest {
            store: object_store,
            node,
            waited_ms: starts.iter().min().map_or(0, |since| since.elapsed().as_millis() as u64),
            count: starts.len() as u32,
            ..WaitingRequest::default()
        };
        table.iter().map(message).collect()
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if let Some(starts) = lock(&self.waits.0).get_mut(&self.key)
            && let Some(index) = starts.iter().position(|since| *since == self.since)
        {
            starts.swap_remove(index);
        }
    }
}
