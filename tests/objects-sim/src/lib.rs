//! Simulates one object store under faults, with the shipped service and the shipped gateways.
//! A seed always gives the same run.
//!
//! - `objects` and `files` are the two simulators. Each has its clients, its faults and the check of its results.
//! - `world` has the parts that they share: the network, both volumes, the control plane and the driver of the service.
//! - `mirrors` is a third one, for the decisions of both sites of a mirror.
//! - `runtime` runs the tasks in virtual time, and pauses or kills their processes.
//!
//! A violation is a panic, so an assertion of the service or of a gateway is one too.

mod files;
mod mirrors;
mod objects;
mod pattern;
mod random;
mod runtime;
mod world;

use std::collections::BTreeMap;

use xsan_protocol::mutation::Mutation;

/// A kind of fault, or another event that a good set of seeds must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A client has received the result of an operation.
    Answered,
    /// A client does not know whether its change was made.
    InDoubt,
    /// A client has repeated a change through another gateway.
    Repeated,
    /// The process of a service was killed.
    ServiceKilled,
    /// The process of a service was stopped for a while.
    ServicePaused,
    /// A running service was replaced.
    ServiceDeposed,
    /// The process of a gateway was killed.
    GatewayKilled,
    /// The process of a gateway was stopped for a while.
    GatewayPaused,
    /// The metadata volume has lost its unflushed sectors.
    PowerLost,
    /// A write to the log has ended without its flush.
    LogWriteCut,
    /// The log has reached the end of its ring.
    LogWrapped,
    /// The service had too many transactions that waited for the log.
    Overloaded,
    /// The database could not grow for a while.
    DatabaseFull,
    /// The service has fenced a silent session.
    SessionFenced,
    /// The data volume has refused a request of an attachment that has ended.
    LateIoRefused,
    /// The network has dropped a request or reply.
    MessageLost,
    /// The network has delivered a request twice.
    MessageDoubled,
    /// A mount has answered a lookup from its cache.
    NameCached,
    /// The service has recalled a lease on a directory.
    LeaseRecalled,
    /// A standby has committed a point.
    PointReceived,
    /// A worker has gone on from the place that its predecessor had reached.
    TransferResumed,
    /// A standby was promoted with the last point.
    PlannedFailover,
    /// A demoted site has become the primary again.
    FailoverUndone,
    /// A standby was promoted with force during a transfer.
    ForcedInTransfer,
    /// Both sites have accepted writes, after a promotion with force.
    BothWritable,
    /// A diverged site has become the standby.
    Rejoined,
    /// The search for an order of one key's operations has given up. That key is unchecked.
    Undecided,
}

/// The number of times that each event has occurred.
pub type Counts = BTreeMap<Event, u64>;

/// A run that has broken a promise.
#[derive(Debug)]
pub struct Violation {
    /// The finding of the checker.
    pub message: String,
    /// The command that repeats the run.
    pub replay: String,
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}\nreplay: {}", self.message, self.replay)
    }
}

/// The simulated part of XSAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Subject {
    /// Buckets.
    Objects,
    /// A file system.
    Files,
    /// Two sites with a mirror.
    Mirrors,
}

impl Subject {
    /// The kinds of events that must occur.
    pub const fn events(self) -> &'static [Event] {
        match self {
            Self::Objects => objects::EVENTS,
            Self::Files => files::EVENTS,
            Self::Mirrors => mirrors::EVENTS,
        }
    }

    /// The bugs that this simulator must find.
    pub fn mutations(self) -> impl Iterator<Item = Mutation> {
        Mutation::ALL.iter().copied().filter(move |mutation| match self {
            Self::Objects => mutation.is_of_services() && !mutation.is_of_files(),
            Self::Files => mutation.is_of_files() || *mutation == Mutation::SessionUnfenced,
            Self::Mirrors => mutation.is_of_mirrors(),
        })
    }

    /// Runs one seed, with a bug injected if one is given. `is_traced` prints each event.
    pub fn run(self, seed: u64, mutation: Option<Mutation>, is_traced: bool) -> Result<Counts, Violation> {
        Mutation::inject(mutation);
        let result = match self {
            Self::Objects => runtime::run(objects::run(seed, is_traced)),
            Self::Files => runtime::run(files::run(seed, is_traced)),
            Self::Mirrors => runtime::run(async move { mirrors::run(seed, is_traced) }),
        };
        Mutation::inject(None);
        result.map_err(|message| {
            let mutation = mutation.map(|mutation| format!(" --mutation {mutation:?}")).unwrap_or_default();
            let subject = format!("{self:?}").to_lowercase();
            Violation { message, replay: format!("tools/sim {subject} --seed {seed}{mutation}") }
        })
    }
}
