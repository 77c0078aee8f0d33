//! The simulator: runs whole clusters in one thread, from one seed.
//!
//! It runs the real code of `replication`, `store`, placement, planner, leases and link.
//! It simulates clocks, network, devices and processes.
//! It simulates Raft as one log of commands under a changing leader.
//! Time is virtual: an event queue sets it, and no code sleeps.
//! The same seed always gives the same run, byte for byte.
//!
//! Reading order:
//! - `plan`: cluster, load and faults of one run, drawn from its seed.
//! - `world`: the event queue and the phases of a run.
//! - `host`, `process`, `control`, `links`, `network`: the parts of the simulated cluster.
//! - `workload`: the clients. `gateway`: their operations in flight. `faults`: the injected faults.
//! - `quiescence`, `space`, `cold`, `check`: the conditions that every run must meet.
//! - `liveness`: the runs whose fault never ends.

mod check;
mod cold;
mod control;
mod faults;
mod flushes;
mod gateway;
mod host;
pub mod hunt;
mod links;
mod liveness;
mod memory;
mod moves;
mod network;
mod plan;
mod process;
mod quiescence;
mod space;
mod workload;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

pub use faults::{FAULTS, FAULTS_COLD, FAULTS_RARE};
pub use plan::{
    AGED_SEEDS, COLD_SEEDS, GROWING_SEEDS, HANGING_SEEDS, LASTING_SEEDS, LEAVING_SEEDS, PACKING_SEEDS,
    PATH_SEEDS, Plan, RETURN_SEEDS,
};

/// Counts of one run, or the sum of several.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Client operations that succeeded.
    pub answered: u64,
    /// Client operations that ended with an error or lost their gateway.
    pub failed: u64,
    /// Failed client operations by error.
    pub errors: BTreeMap<String, u64>,
    /// Faults that took effect, by kind.
    pub faults: BTreeMap<&'static str, u64>,
    /// The work of the data processes on cold data, by kind.
    pub cold_work: BTreeMap<&'static str, u64>,
    /// Events that the simulator processed.
    pub events: u64,
    pub virtual_ns: u64,
    /// Latency of the slowest client operation.
    pub longest_ns: u64,
}

impl Summary {
    pub fn add(&mut self, other: &Self) {
        self.answered += other.answered;
        self.failed += other.failed;
        for (error, count) in &other.errors {
            *self.errors.entry(error.clone()).or_default() += count;
        }
        for (fault, count) in &other.faults {
            *self.faults.entry(fault).or_default() += count;
        }
        for (work, count) in &other.cold_work {
            *self.cold_work.entry(work).or_default() += count;
        }
        self.events += other.events;
        self.virtual_ns += other.virtual_ns;
        self.longest_ns = self.longest_ns.max(other.longest_ns);
    }
}

/// A broken guarantee of XSAN, and the log of the events before it.
#[derive(Debug)]
pub struct Violation {
    pub message: String,
    pub log: Vec<String>,
}

/// Runs one seed.
///
/// # Errors
/// The run violated a guarantee. A panic of the code under test also counts as a violation.
pub fn run(plan: &Plan) -> Result<Summary, Violation> {
    let mut world = world::World::new(plan.clone());
    let result = catch_unwind(AssertUnwindSafe(|| world.run()));
    let message = match result {
        Ok(Ok(())) => return Ok(world.summary()),
        Ok(Err(message)) => message,
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            format!("panic: {}", text.unwrap_or_else(|| "without a message".to_owned()))
        }
    };
    world.log_state();
    Err(Violation { message, log: world.take_log() })
}
