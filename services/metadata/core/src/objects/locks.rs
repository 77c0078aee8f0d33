//! Object lock: the retentions and legal holds of values.
//!
//! Invariants
//! - Only `values::delete_one` removes a value of a bucket with versioning, and it asks `check_unlocked` first.
//! - A retention ends by the clocks of most voters, never by that of this node. Until they have answered, none ends.

use xsan_formats::error::Code;

use super::{Bucket, times};
use crate::error::{Fault, Stop};
use crate::limits::DAY_MS;
use crate::proto::amend::Change;
use crate::proto::{Amend, Attributes, Refusal, Retention, Stored, Value};
use crate::tables::Transaction;

impl Bucket<'_> {
    /// The retention of the value with this id, with its true end, unless it has ended or is bypassed.
    fn binding(
        &self,
        txn: &Transaction,
        (id, attributes): (u64, &Attributes),
        bypasses_governance: bool,
    ) -> Result<Option<Retention>, Fault> {
        let Some(mut one) = attributes.retention.filter(|one| one.is_compliance || !bypasses_governance)
        else {
            return Ok(None);
        };
        if one.unconfirmed_days > 0 {
            let length_ms = u64::from(one.unconfirmed_days) * DAY_MS;
            let end = times::earliest_unix_ms(txn, id)?.map_or(u64::MAX, |start| start + length_ms);
            one.until_unix_ms = one.until_unix_ms.max(end);
        }
        Ok(Some(one).filter(|one| !self.origin.cluster.has_reached(one.until_unix_ms)))
    }

    pub(super) fn check_unlocked(
        &self,
        txn: &Transaction,
        key: &str,
        value: &Value,
        bypasses_governance: bool,
    ) -> Result<(), Stop> {
        let Some(all) = &value.attributes else { return Ok(()) };
        if all.has_legal_hold || self.binding(txn, (value.id, all), bypasses_governance)?.is_some() {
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
            let unconfirmed_days = if self.origin.cluster.is_unconfirmed() { lock.days } else { 0 };
            let default = Retention { until_unix_ms, is_compliance: lock.is_compliance, unconfirmed_days };
            value.attributes.get_or_insert_default().retention.get_or_insert(default);
        }
    }

    pub(super) fn amend(&self, txn: &mut Transaction, amend: &Amend) -> Result<Stored, Stop> {
        self.change_attributes(txn, &amend.key, amend.version, |txn, id, attributes| {
            match &amend.change {
                Some(Change::Acl(acl)) => attributes.acl.clone_from(acl),
                Some(Change::HasLegalHold(has_hold)) => attributes.has_legal_hold = *has_hold,
                Some(Change::Retention(new)) => {
                    let extends = |old: Retention| {
                        new.until_unix_ms >= old.until_unix_ms && new.is_compliance == old.is_compliance
                    };
                    if !self.binding(txn, (id, attributes), amend.bypasses_governance)?.is_none_or(extends) {
                        let reason = "its retention can only be extended, in the same mode";
                        return Err(
                            Refusal::because(Code::ObjectLocked, self.object_of(&amend.key), reason).into()
                        );
                    }
                    attributes.retention = (new.until_unix_ms > 0).then_some(*new);
                }
                None => return Err(Refusal::new(Code::Unsupported, "request").into()),
            }
            Ok(())
        })
    }
}
