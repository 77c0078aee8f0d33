//! Decides what a caller of S3 may do. Used by xsan-s3; does no I/O and reads no clock.
//!
//! - `decision` is the one function that answers every request.
//! - `policy` parses the policy of a bucket, and `condition` its conditions. `action` has the names of S3's actions.
//!
//! Invariant: a policy is accepted only if every element of it is evaluated.

mod action;
mod condition;
mod decision;
mod json;
mod pattern;
mod policy;

pub use action::Action;
pub use condition::Facts;
pub use decision::{Acl, Blocks, Caller, Denial, Question, Rules, Verdict, decide, may_allow};
pub use policy::{POLICY_BYTES_MAX, Policy, PolicyError, Principal};

#[cfg(test)]
mod tests;
