//! A model of the network between gateways and services. It loses, delays and doubles messages.

use std::rc::Rc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use xsan_meta_core::proto::{Reply, Request, reply};
use xsan_protocol::error::Code;

use super::World;
use super::driver::Input;
use crate::{Event, runtime};

const GRANT_DELAY_MAX: Duration = Duration::from_secs(2);

/// Sends a request to the service of its appointment. `None`: the attempt has failed.
pub async fn attempt(world: &Rc<World>, request: Box<Request>) -> Option<Reply> {
    let is_doubled = world.strikes(world.settings.double_one_in);
    if is_doubled {
        world.count(Event::MessageDoubled);
        let longest = world.random.pick(&world.settings.double_delays);
        drop(send(world, request.clone(), world.random.up_to(longest)));
    }
    let answer = (!is_lost(world)).then(|| send(world, request, world.delay()));
    let exchange = async {
        let reply = answer?.await.ok().filter(|_| !is_lost(world))?;
        // A recall would rarely overtake the grant of its lease.
        let is_late = reply.caching.as_ref().is_some_and(|caching| caching.is_leased) && world.strikes(8);
        sleep(if is_late { world.random.up_to(GRANT_DELAY_MAX) } else { world.delay() }).await;
        Some(reply)
    };
    let reply = match world.settings.attempt_wait {
        Some(wait) => timeout(wait, or_silence(exchange)).await.ok()?,
        None => exchange.await?,
    };
    // Outside of this model, only the gateway doubles a request. It must know that the other copy may have acted.
    (!(is_doubled && is_refusal(&reply, Code::SessionEnded))).then_some(reply)
}

/// Panics if a service blames a gateway for its request.
pub fn check_reply(reply: &Reply) {
    assert!(!is_refusal(reply, Code::Internal), "the service refuses a gateway: {:?}", reply.body);
}

fn is_refusal(reply: &Reply, code: Code) -> bool {
    matches!(&reply.body, Some(reply::Body::Refusal(refusal)) if refusal.reason() == code)
}

async fn or_silence(exchange: impl Future<Output = Option<Reply>>) -> Reply {
    match exchange.await {
        Some(reply) => reply,
        None => std::future::pending().await,
    }
}

fn is_lost(world: &World) -> bool {
    let is_lost = world.strikes(world.settings.loss_one_in);
    if is_lost {
        world.count(Event::MessageLost);
    }
    is_lost
}

/// The request arrives even if its sender has given up or died.
fn send(world: &World, request: Box<Request>, delay: Duration) -> oneshot::Receiver<Reply> {
    let inbox = world.services.borrow()[request.appointment as usize - 1].inbox.clone();
    let (caller, answer) = oneshot::channel();
    // The service may have ended.
    runtime::after(delay, move || drop(inbox.send(Input::Request(request, caller))));
    answer
}
