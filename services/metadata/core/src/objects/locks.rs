//! Object lock: the retentions and legal holds of values.
//!
//! Invariants
//! - Only `values::delete_one` removes a value of a bucket with versioning, and it asks `check_unlocked` first.
//! - A retention ends by the clocks of most voters, never by that of this node. Until they have answered, none ends.

use xsan_formats::error::Code;

use super::Bucket;
use crate::error::Stop;
use crate::limits::DAY_MS;
use crate::proto::amend::Change;
use crate::proto::{Amend, Attributes, Refusal, Retention, Stored, Value};
use crate::tables::Transaction;

impl Bucket<'_> {
    /// The retention of these attributes, unless it has ended or is bypassed.
    fn binding(&self, attributes: &Attributes, bypasses_governance: bool) -> Option<Retention> {
        let now = self.origin.cluster.clocks.map_or(0, |clocks| clocks.reached_unix_ms);
        attributes
            .retention
            .filter(|one| one.until_unix_ms > now && (one.is_compliance || !bypasses_governance))
    }

    pub(super) fn check_unlocked(
        &self,
        key: &str,
        value: &Value,
        bypasses_governance: bool,
    ) -> Result<(), Stop> {
        let is_locked =
            |all: &Attributes| all.has_legal_hold || self.binding(all, bypasses_governance).is_some();
        if value.attributes.as_ref().is_some_and(is_locked) {
            Err(self.refuse(Code::ObjectLocked, key))
        } else {
            Ok(())
        }
    }

    /// Refuses a lock that the bucket would not keep.
    pub(super) fn check_lock(&self, key: &str, attributes: &Attributes) -> Result<(), Refusal> {
        if self.record.lock.is_none() && (attributes.has_legal_hold || attributes.retention.is_some()) {
            return Err(Refusal::because(
                Code::InvalidArgument,
                self.object_of(key),
                "its bucket has no object lock",
            ));
        }
        Ok(())
    }

    /// Gives a new value the default retention, unless it has its own.
    pub(super) fn retain(&self, value: &mut Value) {
        if let Some(lock) = self.record.lock.filter(|lock| lock.days > 0) {
            let now =
                self.origin.cluster.clocks.map_or(self.origin.unix_ms, |clocks| clocks.unpassed_unix_ms);
            let until_unix_ms = now + u64::from(lock.days) * DAY_MS;
            let default = Retention { until_unix_ms, is_compliance: lock.is_compliance };
            value.attributes.get_or_insert_default().retention.get_or_insert(default);
        }
    }

    pub(super) fn amend(&self, txn: &mut Transaction, amend: &Amend) -> Result<Stored, Stop> {
        self.change_attributes(txn, &amend.key, amend.version, |attributes| {
            match &amend.change {
                Some(Change::Acl(acl)) => attributes.acl.clone_from(acl),
                Some(Change::HasLegalHold(has_hold)) => attributes.has_legal_hold = *has_hold,
                Some(Change::Retention(new)) => {
                    let extends = |old: Retention| {
                        new.until_unix_ms >= old.until_unix_ms && new.is_compliance == old.is_compliance
                    };
                    if !self.binding(attributes, amend.bypasses_governance).is_none_or(extends) {
                        let reason = "its retention can only be extended, in the same mode";
                        return Err(Refusal::because(Code::ObjectLocked, self.object_of(&amend.key), reason));
                    }
                    attributes.retention = (new.until_unix_ms > 0).then_some(*new);
                }
                None => return Err(Refusal::new(Code::Unsupported, "request")),
            }
            Ok(())
        })
    }
}
