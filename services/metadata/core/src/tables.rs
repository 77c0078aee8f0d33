//! The keys and values of an object store: the last checkpoint, and in memory the changes since then.
//!
//! Invariants
//! - A transaction takes effect completely or not at all.
//! - A transaction knows the newest position whose changes it has seen. Its answer waits until the log has that.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::error::Fault;
use crate::keys::{self, Key};
use crate::proto;

/// The database, as of its last checkpoint.
pub trait Base {
    /// Returns the value of a key.
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>>;

    /// Returns the first key from `from` on, with its value.
    fn first(&self, from: &[u8]) -> io::Result<Option<(Vec<u8>, Bytes)>>;
}

impl Base for BTreeMap<Vec<u8>, Bytes> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        Ok(Self::get(self, key).cloned())
    }

    fn first(&self, from: &[u8]) -> io::Result<Option<(Vec<u8>, Bytes)>> {
        Ok(first_in(self, from).map(|(key, value)| (key.clone(), value.clone())))
    }
}

fn first_in<'a, T>(map: &'a BTreeMap<Key, T>, from: &[u8]) -> Option<(&'a Key, &'a T)> {
    map.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next()
}

/// Changed keys, each with the position of its change.
#[derive(Clone, Debug, Default)]
pub struct Changes(BTreeMap<Key, (u64, Option<Bytes>)>);

impl Changes {
    /// The keys in ascending order, with their values. `None`: the key is deleted.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Option<&Bytes>)> {
        self.0.iter().map(|(key, (_, value))| (key.as_slice(), value.as_ref()))
    }
}

pub struct Tables {
    /// See `ObjectStore::branch`.
    pub branch: u32,
    base: Box<dyn Base>,
    /// The changes of the checkpoint that is being written.
    frozen: Option<Arc<Changes>>,
    recent: Changes,
    /// Of the last transaction.
    position: u64,
}

impl Tables {
    /// Returns the tables with the marker of their checkpoint.
    pub fn open(base: Box<dyn Base>) -> Result<(Self, proto::Checkpoint), Fault> {
        let mut tables = Self { branch: 0, base, frozen: None, recent: Changes::default(), position: 0 };
        let checkpoint: proto::Checkpoint = tables.begin().get(keys::CHECKPOINT)?.unwrap_or_default();
        tables.position = checkpoint.position;
        Ok((tables, checkpoint))
    }

    pub const fn position(&self) -> u64 {
        self.position
    }

    pub fn begin(&self) -> Transaction<'_> {
        Transaction { tables: self, own: Changes::default(), seen: Cell::new(0), ids: 0 }
    }

    pub fn apply(&mut self, transaction: &proto::Transaction) {
        assert_eq!(transaction.position, self.position + 1);
        self.position = transaction.position;
        for change in &transaction.changes {
            self.recent.0.insert(change.key.to_vec(), (self.position, change.value.clone()));
        }
    }

    /// The number of keys that the next checkpoint will change.
    pub fn recent_keys(&self) -> usize {
        self.recent.0.len()
    }

    /// Whether a checkpoint is being written.
    pub const fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Returns the changes for a checkpoint. All later transactions will be in the log from `log_offset` on.
    pub fn freeze(&mut self, log_offset: u64) -> Arc<Changes> {
        assert!(!self.is_frozen());
        let marker = proto::Checkpoint { position: self.position, log_offset }.encode_to_vec();
        self.recent.0.insert(keys::CHECKPOINT.to_vec(), (self.position, Some(marker.into())));
        Arc::clone(self.frozen.insert(Arc::new(std::mem::take(&mut self.recent))))
    }

    /// The newest transaction that the database has.
    pub fn stored_position(&self) -> Result<u64, Fault> {
        let marker = self.base.get(keys::CHECKPOINT).map_err(Fault::Database)?.unwrap_or_default();
        Ok(decode::<proto::Checkpoint>(keys::CHECKPOINT, marker)?.position)
    }

    /// `base` has the frozen changes.
    pub fn on_checkpoint(&mut self, base: Box<dyn Base>) {
        assert!(self.is_frozen(), "no checkpoint is being written");
        (self.base, self.frozen) = (base, None);
    }
}

/// A view of the tables with changes of its own.
pub struct Transaction<'a> {
    tables: &'a Tables,
    own: Changes,
    seen: Cell<u64>,
    ids: u64,
}

/// A transaction makes at most 2 to this power ids.
const ID_BITS: u32 = 10;
/// The highest bits of the id of a value are its branch.
const BRANCH_BITS: u32 = 10;
/// The tags and lengths of an encoded change.
const FRAMING_BYTES_MAX: usize = 16;

/// The position of the transaction that has made an id.
pub const fn position_of(id: u64) -> u64 {
    id << BRANCH_BITS >> (BRANCH_BITS + ID_BITS)
}

impl Transaction<'_> {
    /// The position that this transaction gets if it changes anything.
    pub const fn position(&self) -> u64 {
        self.tables.position + 1
    }

    /// A number above all earlier ones.
    pub fn new_id(&mut self) -> u64 {
        self.ids += 1;
        assert!(self.ids < 1 << ID_BITS);
        self.position() << ID_BITS | self.ids
    }

    /// Like `new_id`. It also differs from the ids that the other site of a mirror gave out before a forced failover.
    ///
    /// The branch wraps around, so that it always differs from the last ones.
    pub fn new_value_id(&mut self) -> u64 {
        u64::from(self.tables.branch) << (u64::BITS - BRANCH_BITS) | self.new_id()
    }

    /// The newest first.
    fn layers(&self) -> impl Iterator<Item = &Changes> {
        [&self.own, &self.tables.recent].into_iter().chain(self.tables.frozen.as_deref())
    }

    fn see(&self, (position, value): &(u64, Option<Bytes>)) -> Option<Bytes> {
        self.seen.set(self.seen.get().max(*position));
        value.clone()
    }

    pub fn get<M: Message + Default>(&self, key: &[u8]) -> Result<Option<M>, Fault> {
        let value = match self.layers().find_map(|layer| layer.0.get(key)) {
            Some(changed) => self.see(changed),
            None => self.tables.base.get(key).map_err(Fault::Database)?,
        };
        value.map(|value| decode(key, value)).transpose()
    }

    /// Returns the first record from `from` on whose key begins with `prefix`.
    pub fn first<M: Message + Default>(&self, prefix: &[u8], from: &[u8]) -> Result<Option<(Key, M)>, Fault> {
        let mut from = from.max(prefix).to_vec();
        let mut stored = self.tables.base.first(&from).map_err(Fault::Database)?;
        loop {
            // Of equal keys, the first one is the minimum: that of the newest layer.
            let changed =
                self.layers().filter_map(|layer| first_in(&layer.0, &from)).min_by_key(|(key, _)| *key);
            let changed = changed.filter(|(key, _)| {
                key.starts_with(prefix) && stored.as_ref().is_none_or(|(stored, _)| *key <= stored)
            });
            let Some((key, changed)) = changed else {
                let stored = stored.filter(|(key, _)| key.starts_with(prefix));
                return stored.map(|(key, value)| Ok((key.clone(), decode(&key, value)?))).transpose();
            };
            if let Some(value) = self.see(changed) {
                return Ok(Some((key.clone(), decode(key, value)?)));
            }
            from = keys::behind(key);
            if stored.as_ref().is_some_and(|(stored, _)| stored == key) {
                stored = self.tables.base.first(&from).map_err(Fault::Database)?;
            }
        }
    }

    /// Like `first`, without the record.
    pub fn first_key(&self, prefix: &[u8], from: &[u8]) -> Result<Option<Key>, Fault> {
        // The empty message skips all fields.
        Ok(self.first::<()>(prefix, from)?.map(|(key, ())| key))
    }

    pub fn put(&mut self, key: Key, record: &impl Message) {
        self.own.0.insert(key, (self.position(), Some(record.encode_to_vec().into())));
    }

    pub fn delete(&mut self, key: Key) {
        self.own.0.insert(key, (self.position(), None));
    }

    pub fn number(&self, key: &[u8]) -> Result<Option<u64>, Fault> {
        Ok(self.get::<proto::Number>(key)?.map(|number| number.value))
    }

    pub fn put_number(&mut self, key: Key, value: u64) {
        self.put(key, &proto::Number { value });
    }

    /// An upper bound for the encoded length of the changes so far.
    pub fn bytes(&self) -> usize {
        self.own.iter().map(|(key, value)| key.len() + value.map_or(0, Bytes::len) + FRAMING_BYTES_MAX).sum()
    }

    /// Drops the changes so far.
    pub fn roll_back(&mut self) {
        self.own.0.clear();
    }

    /// Returns the changes, if there are any, and the position that the log must have before the answer.
    pub fn finish(self) -> (Option<proto::Transaction>, u64) {
        let position = self.position();
        if self.own.0.is_empty() {
            return (None, self.seen.get().min(self.tables.position));
        }
        let changes =
            self.own.0.into_iter().map(|(key, (_, value))| proto::Change { key: key.into(), value });
        (Some(proto::Transaction { position, changes: changes.collect() }), position)
    }
}

fn decode<M: Message + Default>(key: &[u8], value: Bytes) -> Result<M, Fault> {
    M::decode(value).map_err(|_| Fault::Record { kind: key.first().copied().unwrap_or_default().into() })
}
