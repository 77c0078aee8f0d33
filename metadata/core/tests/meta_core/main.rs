//! Tests of the service through its public interface, for the cases that tests/objects-sim leaves out.

#![expect(clippy::unwrap_used, reason = "a test's unwrap is its assertion")]

mod buckets;
mod expiry;
mod harness;
mod limits;
mod listings;
mod sessions;
mod uploads;
mod versions;
