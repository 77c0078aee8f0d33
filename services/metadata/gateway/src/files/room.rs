//! The space and the quotas that a session has just seen free.
//!
//! Few programs check the result of `close`, so a write must not wait in memory for space that is missing.
//! It may wait only if a write with the same need has just succeeded, and its quotas have room for it.
//! Any other write is a trial: it is published before its answer.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use xsan_meta_core::proto::GetQuota;

use super::open::Open;
use crate::{Result, lock};

/// A success counts for this long. A steady writer has one each second.
const SUCCESS_VALID: Duration = Duration::from_secs(2);
const QUOTA_VALID: Duration = Duration::from_secs(1);
/// One store may be full while others are not. So after a refusal, all writes are trials for this long.
const REFUSAL_VALID: Duration = Duration::from_secs(10);

/// The kind of space that a write takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Its content is inline.
    Database,
    /// It overwrites pages. Those of a snapshot, or compressed ones, need space again.
    OldPages,
    NewPages,
}

#[derive(Default)]
struct Seen {
    /// The last success of each need.
    met: [Option<Instant>; 3],
    refused: Option<Instant>,
    /// By the directory of a quota: when it was asked for, and the bytes that it and those above it have left.
    quotas: BTreeMap<u64, (Instant, u64)>,
}

#[derive(Default)]
pub struct Room(Mutex<Seen>);

fn is_within(time: Option<Instant>, valid: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < valid)
}

impl Room {
    pub fn on_met(&self, need: Need) {
        lock(&self.0).met[need as usize] = Some(Instant::now());
    }

    /// The cluster had no space for a write.
    pub fn on_refused(&self) {
        lock(&self.0).refused = Some(Instant::now());
    }

    pub fn has_space(&self, need: Need) -> bool {
        let seen = lock(&self.0);
        is_within(seen.met[need as usize], SUCCESS_VALID) && !is_within(seen.refused, REFUSAL_VALID)
    }

    /// Counts bytes against the quotas of a file. Returns whether these have room for them.
    pub async fn take_quota(&self, file: &Open, bytes: u64) -> Result<bool> {
        if bytes == 0 {
            return Ok(true);
        }
        let directory = file.state().inode.quota;
        if !is_within(lock(&self.0).quotas.get(&directory).map(|(asked, _)| *asked), QUOTA_VALID) {
            let (asked, promised) = (Instant::now(), file.session.files.promised_bytes());
            let left = quota_left(file).await?.saturating_sub(promised);
            let quotas = &mut lock(&self.0).quotas;
            quotas.retain(|_, (asked, _)| asked.elapsed() < QUOTA_VALID);
            quotas.insert(directory, (asked, left));
        }
        let quotas = &mut lock(&self.0).quotas;
        let fits = quotas.get(&directory).is_some_and(|(_, left)| *left >= bytes);
        // Two quotas may have a common one above them.
        quotas.values_mut().for_each(|(_, left)| *left = left.saturating_sub(bytes));
        Ok(fits)
    }
}

async fn quota_left(file: &Open) -> Result<u64> {
    let (mut inode, mut left) = (file.inode, u64::MAX);
    while inode != 0 {
        let quota = file.session.call(None, GetQuota { inode }).await?;
        if quota.bytes_max != 0 {
            left = left.min(quota.bytes_max.saturating_sub(quota.used_bytes));
        }
        inode = quota.above;
    }
    Ok(left)
}
