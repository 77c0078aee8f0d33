//! The values of a key: puts, deletions, lookups and tags, with siblings and versions.
//!
//! The entry of a key has its current values. Earlier versions and all delete markers are in a second table.
//! So a listing of objects never steps over deleted keys.
//!
//! Invariants
//! - A key without an entry has no versions, or its newest one is a delete marker.
//! - A key has at most one null version, and a key with siblings has no versions.

use prost::Message;
use xsan_formats::error::Code;
use xsan_formats::limits::SIBLINGS_MAX;

use super::{Bucket, expiry};
use crate::error::{Fault, Stop};
use crate::keys::{self, Key, Named};
use crate::limits::{ATTRIBUTES_BYTES_MAX, DELETIONS_MAX, INLINE_BYTES_MAX};
use crate::proto::deleted::Outcome;
use crate::proto::{
    Attributes, Delete, Deleted, Deletion, Dot, Entry, Found, GetPart, LookUp, Part, PartIndex, Put, Refusal,
    Rule, SetTags, Share, Stored, Value, Versioning,
};
use crate::tables::Transaction;
use crate::{contents, sessions, space};

impl Value {
    /// The value without its headers and tags, for replies that name many values.
    pub(super) fn brief(mut self) -> Self {
        self.attributes =
            self.attributes.map(|all| Attributes { client_id: all.client_id, ..Attributes::default() });
        self
    }

    /// The id by which S3 names the value. 0: it is the null version.
    pub const fn version(&self) -> u64 {
        if self.is_null { 0 } else { self.id }
    }
}

impl Entry {
    pub(super) fn brief(self) -> Self {
        Self { siblings: self.siblings.into_iter().map(Value::brief).collect(), ..self }
    }
}

impl Bucket<'_> {
    pub(super) fn entry(&self, txn: &Transaction, key: &str) -> Result<Entry, Fault> {
        Ok(txn.get(&Named::Entries.of(self.id(), key))?.unwrap_or_default())
    }

    fn save(&self, txn: &mut Transaction, key: &str, entry: &Entry) {
        let place = Named::Entries.of(self.id(), key);
        if entry.siblings.is_empty() { txn.delete(place) } else { txn.put(place, entry) }
    }

    fn place_of_version(&self, key: &str, id: u64) -> Key {
        keys::with(&Named::Versions.of(self.id(), key), !id)
    }

    /// The newest earlier version or delete marker whose id is below `id`.
    pub(super) fn version_below(
        &self,
        txn: &Transaction,
        key: &str,
        id: u64,
    ) -> Result<Option<Value>, Fault> {
        if self.record.versioning() == Versioning::Off {
            return Ok(None);
        }
        let from = keys::behind(&self.place_of_version(key, id));
        Ok(txn.first(&Named::Versions.of(self.id(), key), &from)?.map(|(_, value)| value))
    }

    /// Finds a version, or the latest value or delete marker.
    pub(super) fn find(
        &self,
        txn: &Transaction,
        key: &str,
        entry: &Entry,
        version: Option<u64>,
    ) -> Result<Option<Value>, Fault> {
        let current = entry.siblings.first().filter(|value| version.is_none_or(|id| id == value.version()));
        match (current, version) {
            (Some(value), _) => Ok(Some(value.clone())),
            (None, None) => self.version_below(txn, key, u64::MAX),
            (None, Some(version)) => {
                let id = if version == 0 {
                    txn.number(&Named::NullVersions.of(self.id(), key))?
                } else {
                    Some(version)
                };
                let found = id.map(|id| txn.get::<Value>(&self.place_of_version(key, id))).transpose()?;
                Ok(found.flatten().filter(|value| value.version() == version))
            }
        }
    }

    /// Adds a value to the count of earlier versions, or removes it.
    pub(super) fn count_as_earlier(
        &self,
        txn: &mut Transaction,
        value: &mut Value,
        is_earlier: bool,
    ) -> Result<(), Fault> {
        if value.is_delete_marker || std::mem::replace(&mut value.is_earlier, is_earlier) == is_earlier {
            return Ok(());
        }
        let change = |sum: u64, amount: u64| if is_earlier { sum + amount } else { sum - amount };
        self.count(txn, |counts| {
            counts.earlier_values = change(counts.earlier_values, 1);
            counts.earlier_bytes = change(counts.earlier_bytes, value.size_bytes);
        })
    }

    fn archive(&self, txn: &mut Transaction, key: &str, value: &mut Value) -> Result<(), Fault> {
        self.count_as_earlier(txn, value, self.counts_all())?;
        txn.put(self.place_of_version(key, value.id), value);
        if value.is_null {
            txn.put_number(Named::NullVersions.of(self.id(), key), value.id);
        }
        Ok(())
    }

    fn unarchive(&self, txn: &mut Transaction, key: &str, value: &mut Value) -> Result<(), Fault> {
        txn.delete(self.place_of_version(key, value.id));
        if value.is_null {
            txn.delete(Named::NullVersions.of(self.id(), key));
        }
        self.count_as_earlier(txn, value, false)
    }

    /// Frees a value that no table has any more.
    fn destroy(&self, txn: &mut Transaction, value: &Value) -> Result<(), Fault> {
        contents::delete(txn, value)?;
        self.count(txn, |counts| {
            counts.values -= u64::from(!value.is_delete_marker);
            counts.bytes -= value.size_bytes;
        })
    }

    /// Removes the current values that a write replaces. With versioning they become earlier versions.
    fn replace(
        &self,
        txn: &mut Transaction,
        key: &str,
        entry: &mut Entry,
        rule: &Rule,
    ) -> Result<Vec<Value>, Stop> {
        let counters = self.counts(txn)?.counters;
        let is_future = |dot: &Dot| counters.get(&dot.node).is_none_or(|last| dot.counter > *last);
        if let Some(seen) = rule.seen.as_ref().filter(|seen| seen.all_dots().any(|dot| is_future(&dot))) {
            let reason = format!("version {seen} names a write that the bucket never had");
            return Err(Refusal::because(Code::InvalidArgument, self.object_of(key), reason).into());
        }
        let seen = rule.seen.as_ref().filter(|_| self.name.keeps_siblings);
        let mut replaced: Vec<Value> =
            entry.siblings.extract_if(.., |old| seen.is_none_or(|seen| seen.covers(old))).collect();
        let versioning = self.record.versioning();
        if versioning == Versioning::Suspended
            && let Some(mut null) = self.find(txn, key, &Entry::default(), Some(0))?
        {
            self.unarchive(txn, key, &mut null)?;
            self.destroy(txn, &null)?;
        }
        for old in &mut replaced {
            if old.is_null && versioning != Versioning::Enabled {
                self.destroy(txn, old)?;
            } else {
                self.archive(txn, key, old)?;
            }
        }
        Ok(replaced)
    }

    /// Lets a restore add each saved value once, and never above one of a client, however many restores run.
    fn check_order(&self, key: &str, latest: Option<&Value>, rule: &Rule) -> Result<(), Stop> {
        let Some(saved) = rule.restored else { return Ok(()) };
        self.record.check_restore_runs(|| self.object())?;
        match Some(saved.previous_id).filter(|id| *id != 0) == latest.map(|latest| latest.restored_id) {
            true => Ok(()),
            false => Err(self.refuse(Code::ConditionFailed, key)),
        }
    }

    /// Gives a new value or delete marker its id and time. No value is older than one that it follows.
    fn stamp(
        &self,
        txn: &mut Transaction,
        latest: Option<&Value>,
        rule: &Rule,
        value: Value,
    ) -> Result<Value, Fault> {
        self.origin.cluster.on_stamped(txn)?;
        let unix_ms = rule.restored.map_or(self.origin.unix_ms, |saved| saved.unix_ms);
        Ok(Value {
            id: txn.new_value_id(),
            restored_id: rule.restored.map_or(0, |saved| saved.id),
            is_null: self.record.versioning() != Versioning::Enabled
                || rule.restored.is_some_and(|saved| saved.is_null),
            modified_unix_ms: unix_ms.max(latest.map_or(0, |latest| latest.modified_unix_ms)),
            ..value
        })
    }

    /// Makes `value` the newest of its key. `event` names the call in notifications.
    pub(super) fn store(
        &self,
        txn: &mut Transaction,
        key: &str,
        value: Value,
        rule: &Rule,
        event: &str,
    ) -> Result<Stored, Stop> {
        let event = format!("ObjectCreated:{event}");
        self.check_queues(txn, key, &event)?;
        let mut entry = self.entry(txn, key)?;
        if let Some(condition) = &rule.condition {
            condition.check(entry.siblings.first()).map_err(|code| self.refuse(code, key))?;
        }
        let latest = self.find(txn, key, &entry, None)?;
        self.check_order(key, latest.as_ref(), rule)?;
        let mut value = self.stamp(txn, latest.as_ref(), rule, value)?;
        self.retain(&mut value);
        self.replace(txn, key, &mut entry, rule)?;
        if entry.siblings.len() >= SIBLINGS_MAX {
            return Err(self.refuse(Code::TooManySiblings, key));
        }
        let node = self.origin.node;
        let counter = self.count(txn, |counts| {
            (counts.values, counts.bytes) = (counts.values + 1, counts.bytes + value.size_bytes);
            *counts.counters.entry(node).and_modify(|last| *last += 1).or_insert(1)
        })?;
        value.dot = Some(Dot { node, counter });
        entry.clock.insert(node, counter);
        entry.siblings.insert(0, value.clone());
        self.save(txn, key, &entry);
        self.notify(txn, (key, &event), &value, value.attributes.as_ref().map_or("", |all| &all.client_id))?;
        Ok(self.stored(key, value, entry))
    }

    pub(super) fn stored(&self, key: &str, value: Value, entry: Entry) -> Stored {
        let rules = self.record.rules.iter().filter(|rule| expiry::selects(rule, key, &value));
        let timed = rules.filter_map(|rule| Some((expiry::expires_unix_ms(rule, &value)?, rule)));
        let expiry = timed.min_by_key(|(unix_ms, _)| *unix_ms).map(|(_, rule)| rule.clone());
        Stored { value: Some(value), entry: Some(entry.brief()), versioning: self.record.versioning, expiry }
    }

    pub(super) fn check_attributes(&self, key: &str, attributes: Option<&Attributes>) -> Result<(), Refusal> {
        self.check_key(key)?;
        if attributes.is_some_and(|attributes| attributes.encoded_len() > ATTRIBUTES_BYTES_MAX) {
            let reason = "its headers and tags take more than 24 KiB";
            return Err(Refusal::because(Code::InvalidArgument, self.object_of(key), reason));
        }
        attributes.map_or(Ok(()), |attributes| self.check_lock(key, attributes))
    }

    pub(super) fn put(&self, txn: &mut Transaction, put: &Put) -> Result<Stored, Stop> {
        self.check_attributes(&put.key, put.attributes.as_ref())?;
        let rule = put.rule.clone().unwrap_or_default();
        let part = Part { number: 1, ..put.content.clone().unwrap_or_default() };
        if part.size_bytes <= INLINE_BYTES_MAX as u64 && part.inline.len() as u64 != part.size_bytes {
            return Err(
                Refusal::because(Code::Internal, self.object_of(&put.key), "its data is not inline").into()
            );
        }
        let (stored, is_new) = sessions::once(txn, rule.request, self.origin.unix_ms, |txn| {
            let content = if part.size_bytes > 0 { txn.new_id() } else { 0 };
            if content != 0 {
                contents::put_part(txn, self.origin.session, content, &part)?;
            }
            let (etag, checksum, attributes) =
                (part.etag.clone(), part.checksum.clone(), put.attributes.clone());
            let value = Value {
                size_bytes: part.size_bytes,
                content,
                etag,
                checksum,
                attributes,
                ..Value::default()
            };
            self.store(txn, &put.key, value, &rule, if rule.event.is_empty() { "Put" } else { &rule.event })
        })?;
        if !is_new {
            space::take(txn, self.origin.session, &part.extents)?;
            part.extents.iter().try_for_each(|extent| space::discard(txn, *extent))?;
        }
        Ok(stored)
    }

    pub(super) fn share(&self, txn: &mut Transaction, share: &Share) -> Result<Stored, Stop> {
        let Value { size_bytes, etag, checksum, attributes, content, part_count, .. } =
            share.value.clone().unwrap_or_default();
        self.check_attributes(&share.key, attributes.as_ref())?;
        // The data of a small put ends with its value, at once.
        if size_bytes <= INLINE_BYTES_MAX as u64 || !contents::share(txn, content)? {
            return Err(self.refuse(Code::VersionNotFound, &share.key));
        }
        let value = Value { size_bytes, etag, checksum, attributes, content, part_count, ..Value::default() };
        self.store(txn, &share.key, value, &share.rule.clone().unwrap_or_default(), "Copy")
    }

    pub(super) fn delete(&self, txn: &mut Transaction, delete: &Delete) -> Result<Deleted, Stop> {
        if delete.deletions.len() > DELETIONS_MAX {
            return Err(
                Refusal::because(Code::Internal, self.object(), "a request has too many deletions").into()
            );
        }
        let mut outcomes = Vec::new();
        for deletion in &delete.deletions {
            let request = deletion.rule.as_ref().map_or(0, |rule| rule.request);
            // A deletion is refused before its first change, so the others can stay.
            outcomes.push(
                match sessions::once(txn, request, self.origin.unix_ms, |txn| {
                    self.delete_one(txn, deletion, "ObjectRemoved")
                }) {
                    Ok((outcome, _)) => outcome,
                    Err(Stop::Refused(refusal)) => Outcome { refusal: Some(refusal), ..Outcome::default() },
                    Err(failed) => return Err(failed),
                },
            );
        }
        Ok(Deleted { outcomes, versioning: self.record.versioning })
    }

    /// `cause` begins the name of its event in notifications.
    pub(super) fn delete_one(
        &self,
        txn: &mut Transaction,
        deletion: &Deletion,
        cause: &str,
    ) -> Result<Outcome, Stop> {
        let (key, rule) = (deletion.key.as_str(), deletion.rule.clone().unwrap_or_default());
        self.check_key(key)?;
        let mut entry = self.entry(txn, key)?;
        let named = self.find(txn, key, &entry, deletion.version)?;
        if let Some(condition) = &rule.condition {
            // A missing value counts as deleted already, so it gets no delete marker.
            let Some(named) = &named else {
                return Ok(Outcome { entry: Some(entry.brief()), ..Outcome::default() });
            };
            condition.check_against(named).map_err(|code| self.refuse(code, key))?;
        }
        self.check_order(key, named.as_ref(), &rule)?;
        let adds_marker = deletion.version.is_none() && self.record.versioning() != Versioning::Off;
        let event = format!("{cause}:{}", if adds_marker { "DeleteMarkerCreated" } else { "Delete" });
        if let Some(named) = named.as_ref().filter(|_| !adds_marker) {
            self.check_unlocked(txn, key, named, rule.bypasses_governance)?;
        }
        self.check_queues(txn, key, &event)?;
        let mut outcome = Outcome::default();
        if deletion.version.is_none() || self.record.versioning() == Versioning::Off && named.is_some() {
            outcome.removed = self.replace(txn, key, &mut entry, &rule)?.into_iter().next();
            if self.record.versioning() != Versioning::Off {
                let marker = self.stamp(
                    txn,
                    named.as_ref(),
                    &rule,
                    Value { is_delete_marker: true, ..Value::default() },
                )?;
                self.archive(txn, key, outcome.marker.insert(marker))?;
            }
        } else if let Some(mut value) = named {
            if entry.siblings.pop_if(|current| current.id == value.id).is_none() {
                self.unarchive(txn, key, &mut value)?;
            }
            self.destroy(txn, outcome.removed.insert(value))?;
            let newest = self.version_below(txn, key, u64::MAX)?;
            if let Some(mut newest) =
                newest.filter(|newest| entry.siblings.is_empty() && !newest.is_delete_marker)
            {
                self.unarchive(txn, key, &mut newest)?;
                let dot = newest.dot.unwrap_or_default();
                entry.clock.entry(dot.node).or_insert(dot.counter);
                entry.siblings.push(newest);
            }
        }
        if outcome.removed.is_some() {
            self.save(txn, key, &entry);
        }
        if let Some(value) = outcome.marker.as_ref().or(outcome.removed.as_ref()) {
            self.notify(txn, (key, &event), value, &rule.client_id)?;
        }
        Ok(Outcome { removed: outcome.removed.map(Value::brief), entry: Some(entry.brief()), ..outcome })
    }

    fn missing(&self, key: &str, is_named: bool) -> Stop {
        self.refuse(if is_named { Code::VersionNotFound } else { Code::ObjectNotFound }, key)
    }

    pub(super) fn look_up(&self, txn: &Transaction, wanted: &LookUp) -> Result<Found, Stop> {
        let key = wanted.key.as_str();
        self.check_key(key)?;
        let entry = self.entry(txn, key)?;
        let value = match &wanted.sibling {
            Some(seen) => entry.siblings.iter().find(|value| seen.covers(value)).cloned(),
            None => self.find(txn, key, &entry, wanted.version)?,
        };
        let value =
            value.ok_or_else(|| self.missing(key, wanted.version.is_some() || wanted.sibling.is_some()))?;
        let mut found = Found { versioning: self.record.versioning, entry: Some(entry), ..Found::default() };
        if value.part_count > 0 {
            found.parts = txn.get::<PartIndex>(&keys::index(value.content))?.unwrap_or_default().parts;
        } else if wanted.with_content && value.content != 0 {
            found.content = Some(contents::get_part(txn, &GetPart { content: value.content, number: 1 })?);
        }
        found.rules =
            self.record.rules.iter().filter(|rule| expiry::selects(rule, key, &value)).cloned().collect();
        Ok(Found { value: Some(value), ..found })
    }

    pub(super) fn set_tags(&self, txn: &mut Transaction, set: &SetTags) -> Result<Stored, Stop> {
        self.change_attributes(txn, &set.key, set.version, |_, _, attributes| {
            attributes.tags.clone_from(&set.tags);
            Ok(())
        })
    }

    /// `change` also gets the id of the value.
    pub(super) fn change_attributes(
        &self,
        txn: &mut Transaction,
        key: &str,
        version: Option<u64>,
        change: impl FnOnce(&Transaction, u64, &mut Attributes) -> Result<(), Stop>,
    ) -> Result<Stored, Stop> {
        self.check_key(key)?;
        let mut entry = self.entry(txn, key)?;
        let found = self.find(txn, key, &entry, version)?.filter(|value| !value.is_delete_marker);
        let mut value = found.ok_or_else(|| self.missing(key, version.is_some()))?;
        change(txn, value.id, value.attributes.get_or_insert_default())?;
        self.check_attributes(key, value.attributes.as_ref())?;
        if let Some(current) = entry.siblings.first_mut().filter(|current| current.id == value.id) {
            current.clone_from(&value);
            self.save(txn, key, &entry);
        } else {
            txn.put(self.place_of_version(key, value.id), &value);
        }
        Ok(self.stored(key, value, entry))
    }
}
