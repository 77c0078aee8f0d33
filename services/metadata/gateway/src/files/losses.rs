//! Tells the operator that a mount has lost writes. Its programs get an error too, but few of them report that.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::sleep;
use xsan_meta_core::proto::Refusal;
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::proto::RecordEventRequest;

use crate::lock;
use crate::route::Router;

/// The other files of a mount find their loss within this time. It is also the pause while the node is down.
const GATHER: Duration = Duration::from_secs(2);
/// Least time between two events. A full cluster would otherwise displace all others.
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Default)]
struct State {
    /// The number of losses without an event, the inode of the first, and its reason.
    unreported: Option<(u64, u64, Refusal)>,
    is_reporting: bool,
}

#[derive(Default)]
pub struct Losses(Arc<Mutex<State>>);

impl Losses {
    pub fn add(&self, router: &Arc<Router>, object_store: u64, inode: u64, reason: &Refusal) {
        let mut state = lock(&self.0);
        state.unreported.get_or_insert_with(|| (0, inode, reason.clone())).0 += 1;
        if !std::mem::replace(&mut state.is_reporting, true) {
            tokio::spawn(report(Arc::clone(&self.0), Arc::clone(router), object_store));
        }
    }
}

async fn report(state: Arc<Mutex<State>>, router: Arc<Router>, object_store: u64) {
    loop {
        sleep(GATHER).await;
        let unreported = {
            let mut state = lock(&state);
            state.is_reporting = state.unreported.is_some();
            state.unreported.take()
        };
        let Some((count, inode, reason)) = unreported else { return };
        let more = if count > 1 { format!(", and {} more times", count - 1) } else { String::new() };
        let cause = match reason.reason() {
            Code::SessionEnded => "its session was ended",
            code => code.what(),
        };
        let event = RecordEventRequest {
            kind: "fs-writes-lost".to_owned(),
            object: router.describe(object_store),
            node: router.place.node,
            mount_point: router.place.mount_point.clone(),
            what: format!("has lost writes to inode {inode}{more}: error {}, {cause}", reason.code),
        };
        let may_repeat = |refusal: Refusal| refusal.reason().retry() != Retry::Never;
        while router.link.record_event(event.clone()).await.is_err_and(may_repeat) {
            sleep(GATHER).await;
        }
        sleep(INTERVAL).await;
    }
}
