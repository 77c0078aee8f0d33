//! Deletes expired values and uploads by the rules of their bucket, and the uploads of deleted buckets.
//!
//! A sweep visits all buckets in small steps, each in one transaction. Its place is not logged: a successor starts again.
//! Nothing expires by the clock of this node: `times` has the rules.

use xsan_formats::error::Code;

use super::{Bucket, Origin, times};
use crate::error::{Fault, Stop};
use crate::keys::{self, BUCKETS, Key, Named};
use crate::limits::DAY_MS;
use crate::proto::list::Kind;
use crate::proto::{BucketName, BucketRecord, Deletion, ExpiryRule, Upload, Value};
use crate::tables::Transaction;

/// One step visits about this many records. Each may become one deletion.
const VISITS: usize = 100;

/// Whether the filter of a rule selects a value.
pub(super) fn selects(rule: &ExpiryRule, key: &str, value: &Value) -> bool {
    let tags = value.attributes.as_ref().map_or(&[][..], |attributes| &attributes.tags);
    key.starts_with(&rule.prefix)
        && rule.tags.iter().all(|tag| tags.contains(tag))
        && rule.larger_than.is_none_or(|bytes| value.size_bytes > bytes)
        && rule.smaller_than.is_none_or(|bytes| value.size_bytes < bytes)
}

fn end_of_days(since_unix_ms: u64, days: u32) -> u64 {
    (since_unix_ms + u64::from(days) * DAY_MS).next_multiple_of(DAY_MS)
}

/// The time at which a rule that selects a current value deletes it.
pub fn expires_unix_ms(rule: &ExpiryRule, value: &Value) -> Option<u64> {
    rule.at_unix_ms.or(rule.days.map(|days| end_of_days(value.modified_unix_ms, days)))
}

/// The place of a sweep.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    bucket: u64,
    place: Place,
}

#[derive(Clone, Debug)]
enum Place {
    /// From this record on.
    Uploads(Key),
    /// The current value of the first key from here on.
    Keys(Vec<u8>),
    /// The versions of `key` behind the one with this id and time, which has `newer` earlier versions before it.
    Versions { key: String, id: u64, unix_ms: u64, newer: u32 },
}

impl Default for Place {
    fn default() -> Self {
        Self::Uploads(Key::new())
    }
}

impl Sweep {
    /// Makes one step. Returns `None` behind the last bucket.
    pub fn step(mut self, txn: &mut Transaction, origin: Origin) -> Result<Option<Self>, Stop> {
        let mut visits = 0;
        while let Some((key, record)) =
            txn.first::<BucketRecord>(BUCKETS, &keys::with(BUCKETS, self.bucket))?
        {
            let name = BucketName { id: keys::last_number(&key), ..BucketName::default() };
            let has_work = record.is_closed || !record.rules.is_empty();
            let bucket = Bucket { name: &name, record, origin };
            let mut place =
                has_work.then(|| if name.id == self.bucket { self.place } else { Place::default() });
            while let Some(here) = place {
                if visits >= VISITS {
                    return Ok(Some(Self { bucket: name.id, place: here }));
                }
                (place, visits) = (bucket.visit(txn, here)?, visits + 1);
            }
            (self, visits) = (Self { bucket: name.id + 1, place: Place::default() }, visits + 1);
            if visits >= VISITS {
                return Ok(Some(self));
            }
        }
        Ok(None)
    }
}

impl Bucket<'_> {
    /// Whether so many days have ended since the value or upload with this id and time was made.
    fn has_aged(
        &self,
        txn: &Transaction,
        (id, unix_ms): (u64, u64),
        days: Option<u32>,
    ) -> Result<bool, Fault> {
        let has_ended =
            |since| days.is_some_and(|days| self.origin.cluster.has_reached(end_of_days(since, days)));
        Ok(has_ended(unix_ms) && times::earliest_unix_ms(txn, id)?.is_some_and(has_ended))
    }

    /// Visits one record, and returns the next place.
    fn visit(&self, txn: &mut Transaction, place: Place) -> Result<Option<Place>, Stop> {
        match place {
            Place::Uploads(from) => {
                let Some((place, upload)) =
                    txn.first::<Upload>(&Named::Uploads.beginning(self.id(), &[]), &from)?
                else {
                    return Ok(Some(Place::Keys(Vec::new())));
                };
                let key = Named::name(&place);
                let rules = self.record.rules.iter().filter(|rule| key.starts_with(&rule.prefix));
                let days = rules.filter_map(|rule| rule.upload_days).min();
                if self.record.is_closed || self.has_aged(txn, (upload.id, upload.begun_unix_ms), days)? {
                    self.abort_upload(txn, &key, upload.id)?;
                }
                Ok(Some(Place::Uploads(keys::behind(&place))))
            }
            Place::Keys(from) => {
                let Some(key) = self.next_key(txn, Kind::Versions, "", &from)? else { return Ok(None) };
                let latest = self.find(txn, &key, &self.entry(txn, &key)?, None)?.unwrap_or_default();
                if self.has_expired(txn, &key, &latest)? {
                    let version = latest.is_delete_marker.then(|| latest.version());
                    self.expire(txn, &key, version)?;
                }
                Ok(Some(Place::Versions { key, id: latest.id, unix_ms: latest.modified_unix_ms, newer: 0 }))
            }
            Place::Versions { key, id, unix_ms, newer } => {
                // A client may have deleted all newer versions since the last step.
                let latest = self.find(txn, &key, &self.entry(txn, &key)?, None)?.map(|latest| latest.id);
                let Some(value) = self.version_below(txn, &key, id)?.filter(|value| Some(value.id) != latest)
                else {
                    return Ok(Some(Place::Keys(keys::behind(key.as_bytes()))));
                };
                let rules = self.record.rules.iter().filter(|rule| selects(rule, &key, &value));
                let days = rules
                    .filter(|rule| newer >= rule.earlier_kept)
                    .filter_map(|rule| rule.earlier_days)
                    .min();
                if self.has_aged(txn, (id, unix_ms), days)? {
                    self.expire(txn, &key, Some(value.version()))?;
                }
                Ok(Some(Place::Versions {
                    key,
                    id: value.id,
                    unix_ms: value.modified_unix_ms,
                    newer: newer + 1,
                }))
            }
        }
    }

    /// A locked value stays until a later sweep, and so does one whose notice has no room.
    fn expire(&self, txn: &mut Transaction, key: &str, version: Option<u64>) -> Result<(), Stop> {
        match self.delete_one(
            txn,
            &Deletion { key: key.to_owned(), version, rule: None },
            "LifecycleExpiration",
        ) {
            Err(Stop::Refused(refusal))
                if matches!(refusal.reason(), Code::ObjectLocked | Code::WebhookBehind) =>
            {
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Whether the latest value of a key has expired. A delete marker expires only without earlier versions.
    fn has_expired(&self, txn: &Transaction, key: &str, latest: &Value) -> Result<bool, Fault> {
        if latest.is_delete_marker && self.version_below(txn, key, latest.id)?.is_some() {
            return Ok(false);
        }
        for rule in self.record.rules.iter().filter(|rule| selects(rule, key, latest)) {
            let is_old = match rule.at_unix_ms {
                Some(unix_ms) => self.origin.cluster.has_reached(unix_ms),
                None => self.has_aged(txn, (latest.id, latest.modified_unix_ms), rule.days)?,
            };
            if is_old || latest.is_delete_marker && rule.removes_lone_markers {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
