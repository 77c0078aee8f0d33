//! The right of this session to map one file for writing, and the handles that use it. The service gives it to one session.
//!
//! Invariants
//! - The session has the right while `users` has a handle.
//! - It publishes its writes before it releases the right, and reads the present version when it takes it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use xsan_meta_core::limits::PARKED_MAX;
use xsan_meta_core::proto::{KeepMapping, ReleaseMapping, TakeMapping};
use xsan_protocol::error::Code;

use super::open::{Open, decide};
use crate::{Result, lock};

/// After the close of a descriptor, another host waits this long for the end of its handle.
const RELEASE_WAIT: Duration = PARKED_MAX.saturating_sub(Duration::from_millis(100));

#[derive(Default)]
pub struct Mapping {
    /// By the number of the handle: the time until which its end may be imminent.
    users: Mutex<BTreeMap<u64, Instant>>,
    /// Held while the right comes or goes.
    turn: tokio::sync::Mutex<()>,
}

impl Mapping {
    pub fn add(&self, handle: u64) {
        lock(&self.users).insert(handle, Instant::now());
    }

    pub fn is_used_by(&self, handle: u64) -> bool {
        lock(&self.users).contains_key(&handle)
    }

    pub fn on_closing(&self, handle: u64) {
        lock(&self.users).entry(handle).and_modify(|end| *end = Instant::now() + RELEASE_WAIT);
    }
}

impl Open {
    /// Returns whether no other session has the right. With a `handle`, this one has it then.
    pub async fn take_mapping(&self, handle: Option<u64>) -> Result<bool> {
        let _turn = self.mapping.turn.lock().await;
        if lock(&self.mapping.users).is_empty() {
            let take = TakeMapping { inode: self.inode, only_asks: handle.is_none() };
            match decide(&self.session, take).await {
                Ok(inode) if [0, self.session.id].contains(&inode.mapper) => self.adopt(&inode),
                Err(refusal) if refusal.reason() != Code::RangeLocked => return Err(refusal),
                _ => return Ok(false),
            }
        }
        handle.into_iter().for_each(|handle| self.mapping.add(handle));
        Ok(true)
    }

    /// Ends the use by a handle. The last one releases the right.
    pub async fn release_mapping(&self, handle: u64) {
        let _turn = self.mapping.turn.lock().await;
        let was_last = {
            let mut users = lock(&self.mapping.users);
            users.remove(&handle).is_some() && users.is_empty()
        };
        if was_last {
            self.publish().await;
            // Only the end of the session makes it fail, and that ends the right too.
            let _ = decide(&self.session, ReleaseMapping { inode: self.inode }).await;
        }
    }

    /// Tells another session that the right stays here, unless its last handle is about to end.
    pub async fn on_mapping_wanted(&self) {
        let Some(end) = lock(&self.mapping.users).values().min().copied() else { return };
        sleep_until(end).await;
        if !lock(&self.mapping.users).is_empty() {
            // Without this answer, the other session comes to the same result, only later.
            let _ = self.session.call(None, KeepMapping { inode: self.inode }).await;
        }
    }
}
