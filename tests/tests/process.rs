//! Process tests: real nodes on loopback or behind a switch, third-party clients, and faults.
//!
//! `tools/test process` runs several tests at a time, so a test must not depend on the speed of the host.
//! A test that measures time belongs in a module `timed`, and then runs alone.
//! A failed test keeps its nodes' logs and prints their directory.

/// All tests of these files measure time.
#[path = "process"]
mod timed {
    mod mix;
    mod pauses;
    mod slow;
    mod stalls;
    mod why;
}

#[path = "process/addresses.rs"]
mod addresses;
#[path = "process/age.rs"]
mod age;
#[path = "process/backups.rs"]
mod backups;
#[path = "process/basics.rs"]
mod basics;
#[path = "process/bench.rs"]
mod bench;
#[path = "process/buckets.rs"]
mod buckets;
#[path = "process/cinder.rs"]
mod cinder;
#[path = "process/clients.rs"]
mod clients;
#[path = "process/cold.rs"]
mod cold;
#[path = "process/commands.rs"]
mod commands;
#[path = "process/configuration.rs"]
mod configuration;
#[path = "process/connections.rs"]
mod connections;
#[path = "process/copies.rs"]
mod copies;
#[path = "process/cores.rs"]
mod cores;
#[path = "process/corruption.rs"]
mod corruption;
#[path = "process/csi.rs"]
mod csi;
#[path = "process/defaults.rs"]
mod defaults;
#[path = "process/devices.rs"]
mod devices;
#[path = "process/disks.rs"]
mod disks;
#[path = "process/divided.rs"]
mod divided;
#[path = "process/durability.rs"]
mod durability;
#[path = "process/epoll.rs"]
mod epoll;
#[path = "process/errors.rs"]
mod errors;
#[path = "process/faults.rs"]
mod faults;
#[path = "process/file_commands.rs"]
mod file_commands;
#[path = "process/files.rs"]
mod files;
#[path = "process/first_process.rs"]
mod first_process;
#[path = "process/gateways.rs"]
mod gateways;
#[path = "process/group_counts.rs"]
mod group_counts;
#[path = "process/growth.rs"]
mod growth;
#[path = "process/guards.rs"]
mod guards;
#[path = "process/guest_backups.rs"]
mod guest_backups;
#[path = "process/guests.rs"]
mod guests;
#[path = "process/holds.rs"]
mod holds;
#[path = "process/homes.rs"]
mod homes;
#[path = "process/hostile.rs"]
mod hostile;
#[path = "process/identities.rs"]
mod identities;
#[path = "process/images.rs"]
mod images;
#[path = "process/leaving.rs"]
mod leaving;
#[path = "process/library.rs"]
mod library;
#[path = "process/limits.rs"]
mod limits;
#[path = "process/lineages.rs"]
mod lineages;
#[path = "process/links.rs"]
mod links;
#[path = "process/locks.rs"]
mod locks;
#[path = "process/losses.rs"]
mod losses;
#[path = "process/maintenance.rs"]
mod maintenance;
#[path = "process/managers.rs"]
mod managers;
#[path = "process/memory.rs"]
mod memory;
#[path = "process/metrics.rs"]
mod metrics;
#[path = "process/mirrors.rs"]
mod mirrors;
#[path = "process/moves.rs"]
mod moves;
#[path = "process/network.rs"]
mod network;
#[path = "process/nvme.rs"]
mod nvme;
#[path = "process/objects.rs"]
mod objects;
#[path = "process/page.rs"]
mod page;
#[path = "process/partial.rs"]
mod partial;
#[path = "process/policies.rs"]
mod policies;
#[path = "process/pools.rs"]
mod pools;
#[path = "process/power.rs"]
mod power;
#[path = "process/protection.rs"]
mod protection;
#[path = "process/proxmox.rs"]
mod proxmox;
#[path = "process/quick_start.rs"]
mod quick_start;
#[path = "process/quotas.rs"]
mod quotas;
#[path = "process/recovery.rs"]
mod recovery;
#[path = "process/releases.rs"]
mod releases;
#[path = "process/repositories.rs"]
mod repositories;
#[path = "process/restarts.rs"]
mod restarts;
#[path = "process/resync.rs"]
mod resync;
#[path = "process/rooms.rs"]
mod rooms;
#[path = "process/s3.rs"]
mod s3;
#[path = "process/scripts.rs"]
mod scripts;
#[path = "process/scrub.rs"]
mod scrub;
#[path = "process/security.rs"]
mod security;
#[path = "process/shards.rs"]
mod shards;
#[path = "process/sharing.rs"]
mod sharing;
#[path = "process/sizes.rs"]
mod sizes;
#[path = "process/snapshots.rs"]
mod snapshots;
#[path = "process/space.rs"]
mod space;
#[path = "process/start.rs"]
mod start;
#[path = "process/status.rs"]
mod status;
#[path = "process/tasks.rs"]
mod tasks;
#[path = "process/tools.rs"]
mod tools;
#[path = "process/usage.rs"]
mod usage;
#[path = "process/vhost.rs"]
mod vhost;
#[path = "process/votes.rs"]
mod votes;
#[path = "process/window.rs"]
mod window;
#[path = "process/writers.rs"]
mod writers;
