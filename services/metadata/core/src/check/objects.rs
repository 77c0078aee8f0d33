//! Checks the records of buckets: each part has an owner, each value has its data, and the counts are right.

use std::collections::{BTreeMap, BTreeSet};

use super::{Walk, scan};
use crate::error::Fault;
use crate::keys::{self, COUNTS, GARBAGE, INDEXES, Named, PARTS, USERS};
use crate::proto::{Counts, Entry, Number, Part, Upload, Value};

struct Check<'a, 'w> {
    walk: &'w mut Walk<'a>,
    /// The contents that have a part.
    stored: BTreeSet<u64>,
    /// The number of values and uploads that use each content.
    owned: BTreeMap<u64, u64>,
    /// By bucket, without the counters of nodes.
    sums: BTreeMap<u64, Counts>,
}

pub(super) fn check(walk: &mut Walk) -> Result<(), Fault> {
    let (stored, owned, sums) = Default::default();
    let mut check = Check { walk, stored, owned, sums };
    check.parts()?;
    check.values()?;
    check.uploads()?;
    check.users()?;
    check.strays()?;
    check.counts()
}

impl Check<'_, '_> {
    fn parts(&mut self) -> Result<(), Fault> {
        scan(self.walk.txn, PARTS, |key, part: Part| {
            self.stored.insert(keys::first_number(key));
            self.walk.addresses.extend(part.extents.iter().map(|extent| extent.offset..extent.end()));
            Ok(())
        })
    }

    fn values(&mut self) -> Result<(), Fault> {
        let txn = self.walk.txn;
        scan(txn, &[Named::Entries as u8], |key, entry: Entry| {
            entry.siblings.iter().for_each(|value| self.value(keys::first_number(key), value));
            Ok(())
        })?;
        scan(txn, &[Named::Versions as u8], |key, value: Value| {
            self.value(keys::first_number(key), &value);
            Ok(())
        })?;
        scan(txn, &[Named::NullVersions as u8], |key, Number { value: id }| {
            let versions = Named::Versions.of(keys::first_number(key), &Named::name(key));
            let is_found = txn.get::<Value>(&keys::with(&versions, !id))?.is_some_and(|value| value.is_null);
            self.walk.expect(is_found, format_args!("the null version {id} is missing"));
            Ok(())
        })
    }

    fn value(&mut self, bucket: u64, value: &Value) {
        if value.content != 0 {
            self.walk.expect(
                self.stored.contains(&value.content),
                format_args!("value {} has no parts", value.id),
            );
            self.own(value.content);
        }
        let sums = self.sums.entry(bucket).or_default();
        (sums.values, sums.bytes) =
            (sums.values + u64::from(!value.is_delete_marker), sums.bytes + value.size_bytes);
        if value.is_earlier {
            (sums.earlier_values, sums.earlier_bytes) =
                (sums.earlier_values + 1, sums.earlier_bytes + value.size_bytes);
        }
    }

    fn own(&mut self, content: u64) {
        *self.owned.entry(content).or_default() += 1;
    }

    fn users(&mut self) -> Result<(), Fault> {
        let mut counted = BTreeMap::from_iter(self.owned.keys().map(|content| (*content, 1)));
        scan(self.walk.txn, USERS, |key, Number { value }| {
            counted.insert(keys::first_number(key), value);
            Ok(())
        })?;
        for (content, users) in counted {
            let found = self.owned.get(&content).copied().unwrap_or(0);
            self.walk.expect(
                found == users,
                format_args!("content {content} has {found} owners, and counts {users}"),
            );
        }
        Ok(())
    }

    fn uploads(&mut self) -> Result<(), Fault> {
        scan(self.walk.txn, &[Named::Uploads as u8], |key, upload: Upload| {
            self.own(upload.id);
            let sums = self.sums.entry(keys::first_number(key)).or_default();
            (sums.uploads, sums.upload_bytes) = (sums.uploads + 1, sums.upload_bytes + upload.size_bytes());
            Ok(())
        })
    }

    /// Finds the parts and indexes that would never be freed.
    fn strays(&mut self) -> Result<(), Fault> {
        scan(self.walk.txn, GARBAGE, |key, ()| {
            self.owned.entry(keys::first_number(key)).or_default();
            Ok(())
        })?;
        scan(self.walk.txn, INDEXES, |key, ()| {
            self.stored.insert(keys::first_number(key));
            Ok(())
        })?;
        for content in self.stored.iter().filter(|content| !self.owned.contains_key(content)) {
            self.walk.problem(format_args!("content {content} belongs to no value, upload or garbage"));
        }
        Ok(())
    }

    fn counts(&mut self) -> Result<(), Fault> {
        scan(self.walk.txn, COUNTS, |key, counts: Counts| {
            let (bucket, counted) = (keys::first_number(key), Counts { counters: BTreeMap::new(), ..counts });
            let found = self.sums.remove(&bucket).unwrap_or_default();
            self.walk.expect(
                counted == found,
                format_args!("bucket {bucket} counts {counted:?}, and has {found:?}"),
            );
            Ok(())
        })?;
        // A bucket with delete markers only has never counted anything.
        for (bucket, _) in self.sums.iter().filter(|(_, sums)| **sums != Counts::default()) {
            self.walk.problem(format_args!("bucket {bucket} has no counts"));
        }
        Ok(())
    }
}
