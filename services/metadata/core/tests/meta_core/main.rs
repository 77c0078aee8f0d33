//! Tests of the service through its public interface, for the cases that tests/objects-sim leaves out.

#![expect(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod buckets;
mod check;
mod clocks;
mod expiry;
mod files;
mod harness;
mod leases;
mod limits;
mod listings;
mod locks;
mod rules;
mod sessions;
mod sharing;
mod uploads;
mod versions;
