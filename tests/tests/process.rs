//! Process tests: real nodes on loopback or behind a switch, third-party clients, and faults.
//!
//! One cluster runs at a time. A failed test keeps its nodes' logs and prints their directory.

#![expect(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

#[path = "process/backups.rs"]
mod backups;
#[path = "process/basics.rs"]
mod basics;
#[path = "process/clients.rs"]
mod clients;
#[path = "process/configuration.rs"]
mod configuration;
#[path = "process/corruption.rs"]
mod corruption;
#[path = "process/devices.rs"]
mod devices;
#[path = "process/durability.rs"]
mod durability;
#[path = "process/errors.rs"]
mod errors;
#[path = "process/families.rs"]
mod families;
#[path = "process/faults.rs"]
mod faults;
#[path = "process/gateways.rs"]
mod gateways;
#[path = "process/guests.rs"]
mod guests;
#[path = "process/holds.rs"]
mod holds;
#[path = "process/hostile.rs"]
mod hostile;
#[path = "process/images.rs"]
mod images;
#[path = "process/limits.rs"]
mod limits;
#[path = "process/locks.rs"]
mod locks;
#[path = "process/maintenance.rs"]
mod maintenance;
#[path = "process/mix.rs"]
mod mix;
#[path = "process/moves.rs"]
mod moves;
#[path = "process/network.rs"]
mod network;
#[path = "process/pauses.rs"]
mod pauses;
#[path = "process/policies.rs"]
mod policies;
#[path = "process/pools.rs"]
mod pools;
#[path = "process/quick_start.rs"]
mod quick_start;
#[path = "process/releases.rs"]
mod releases;
#[path = "process/restarts.rs"]
mod restarts;
#[path = "process/resync.rs"]
mod resync;
#[path = "process/scrub.rs"]
mod scrub;
#[path = "process/shards.rs"]
mod shards;
#[path = "process/slow.rs"]
mod slow;
#[path = "process/snapshots.rs"]
mod snapshots;
#[path = "process/space.rs"]
mod space;
#[path = "process/stalls.rs"]
mod stalls;
#[path = "process/start.rs"]
mod start;
#[path = "process/status.rs"]
mod status;
#[path = "process/tools.rs"]
mod tools;
#[path = "process/usage.rs"]
mod usage;
#[path = "process/vhost.rs"]
mod vhost;
#[path = "process/why.rs"]
mod why;
#[path = "process/writers.rs"]
mod writers;
