//! Simulates one file system under faults, with the shipped service and the shipped client.
//!
//! Both run on tokio, with one thread and a clock that only advances when all tasks wait.
//!
//! - `world` has the data volume, and the processes with their connections. `service` drives the service.
//! - `clients` has the work of the mounts, and `history` checks what they have seen.
//!
//! A paused process sends and receives nothing. For all others, that is the same as a stop after any step.

mod clients;
mod history;
mod service;
mod world;

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::{Counts, Event};
use clients::Mount;
use world::{NODES, World};

/// The kinds of events that a good set of seeds has.
pub const EVENTS: &[Event] = &[
    Event::Answered,
    Event::InDoubt,
    Event::ServiceKilled,
    Event::GatewayKilled,
    Event::GatewayPaused,
    Event::DatabaseFull,
    Event::SessionFenced,
    Event::LateIoRefused,
    Event::MessageLost,
    Event::MessageDoubled,
];

const FAULTS: u32 = 12;
/// Longer than any pause with the end of its session.
const CALM_WAIT: Duration = Duration::from_secs(60);

/// Panics at a violation.
pub fn run(seed: u64, is_traced: bool) -> Counts {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O needs nothing").block_on(async {
        let (world, inbox) = World::new(seed, is_traced);
        tokio::select! {
            biased;
            () = service::run(Arc::clone(&world), inbox) => {}
            () = scenario(&world) => {}
        }
        world.state().counts.clone()
    })
}

async fn start(world: &Arc<World>, node: usize) -> (Mount, JoinSet<()>) {
    let mount = Mount::new(world, node).await;
    let workers = (0..2).map(|_| mount.clone().work()).collect();
    (mount, workers)
}

async fn join(workers: &mut JoinSet<()>) {
    while let Some(ended) = workers.join_next().await {
        ended.unwrap_or_else(|error| assert!(error.is_cancelled(), "{error}"));
    }
}

async fn scenario(world: &Arc<World>) {
    let mut mounts = Vec::new();
    for node in 0..NODES {
        mounts.push(start(world, node).await);
    }
    for _ in 0..FAULTS {
        sleep(world.time_below(3000)).await;
        let node = world.below(NODES as u64) as usize;
        match world.below(8) {
            0 => world.kill_service(),
            1 => {
                let (mount, workers) = &mut mounts[node];
                mount.process.kill();
                workers.abort_all();
                join(workers).await;
                mounts[node] = start(world, node).await;
            }
            2 | 3 => mounts[node].0.process.pause(world.time_below(20_000)),
            4 => world.end_attachment(node),
            5 => world.fill(world.time_below(1500)),
            // The locks of a dead mount stop all work on their files, so some time passes without a new fault.
            _ => sleep(world.time_below(4000)).await,
        }
    }
    world.state().is_calm = true;
    for (mount, workers) in &mut mounts {
        timeout(2 * CALM_WAIT, join(workers)).await.expect("a client is stuck after the faults");
        mount.files.leave().await;
    }
    sleep(CALM_WAIT).await;
    timeout(CALM_WAIT, Mount::new(world, 0).await.read_and_remove_all())
        .await
        .expect("the last client is stuck");
    sleep(CALM_WAIT).await;
    let state = world.state();
    state.history.check();
    assert_eq!((state.report.inodes, state.report.pending_bytes), (0, 0), "inodes or space are left");
    assert_eq!(state.pages.keys().next(), None, "a page of the data volume has kept its data");
}
