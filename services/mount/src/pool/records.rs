//! Records that outlive the worker: everything that the kernel expects its successor to know.
//!
//! They are in a file in memory that the main process keeps open, so they end with the mount.
//! A worker of the next release reads them after an upgrade: add tables and optional fields only.
//!
//! Invariant: a change is recorded before the kernel gets the answer that depends on it.

use std::collections::HashMap;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use redb::{Database, ReadableTable, TableDefinition};
use rustix::fs::{MemfdFlags, memfd_create};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xsan_common::logging;
use xsan_common::process::exit;
use xsan_protocol::error::Code;

#[derive(Debug, thiserror::Error)]
pub enum RecordsError {
    #[error(transparent)]
    Database(#[from] redb::Error),
    #[error(transparent)]
    Value(#[from] serde_json::Error),
}

/// Creates the file for the records of one mount.
pub fn create_file() -> io::Result<OwnedFd> {
    Ok(memfd_create(c"xsan-pool", MemfdFlags::CLOEXEC)?)
}

pub struct Records(Arc<Database>);

/// A map that records each change.
pub struct Table<V> {
    database: Arc<Database>,
    definition: TableDefinition<'static, u64, String>,
    values: Mutex<HashMap<u64, V>>,
}

impl Records {
    /// Opens the inherited result of [`create_file`].
    pub fn open(file: RawFd) -> Result<Self, RecordsError> {
        let database = Database::create(format!("/proc/self/fd/{file}")).map_err(redb::Error::from)?;
        Ok(Self(Arc::new(database)))
    }

    /// Loads a table as the previous worker left it.
    pub fn table<V: DeserializeOwned>(&self, name: &'static str) -> Result<Table<V>, RecordsError> {
        let definition = TableDefinition::<u64, String>::new(name);
        let read = || -> Result<Vec<_>, redb::Error> {
            // Only a transaction that writes can open a table that does not exist yet.
            let transaction = self.0.begin_write()?;
            let table = transaction.open_table(definition)?;
            let rows = table.iter()?.map(|row| row.map(|(key, text)| (key.value(), text.value())));
            Ok(rows.collect::<Result<_, _>>()?)
        };
        let mut values = HashMap::new();
        for (key, text) in read()? {
            values.insert(key, serde_json::from_str(&text)?);
        }
        Ok(Table { database: Arc::clone(&self.0), definition, values: Mutex::new(values) })
    }
}

impl<V: Clone + PartialEq + Serialize> Table<V> {
    fn values(&self) -> MutexGuard<'_, HashMap<u64, V>> {
        self.values.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn get(&self, key: u64) -> Option<V> {
        self.values().get(&key).cloned()
    }

    pub fn select(&self, is_wanted: impl Fn(&V) -> bool) -> Vec<(u64, V)> {
        let values = self.values();
        values
            .iter()
            .filter(|(_, value)| is_wanted(value))
            .map(|(key, value)| (*key, value.clone()))
            .collect()
    }

    pub fn insert(&self, key: u64, value: V) {
        self.insert_all([(key, value)]);
    }

    /// Records all changes in one transaction.
    pub fn insert_all(&self, entries: impl IntoIterator<Item = (u64, V)>) {
        let mut values = self.values();
        let mut changes = Vec::new();
        for (key, value) in entries {
            if values.get(&key) != Some(&value) {
                changes
                    .push((key, Some(serde_json::to_string(&value).expect("records are numbers and text"))));
                values.insert(key, value);
            }
        }
        if !changes.is_empty() {
            self.record(changes);
        }
    }

    pub fn remove(&self, key: u64) {
        self.remove_if(key, |_| true);
    }

    /// Returns whether it has removed a value.
    pub fn remove_if(&self, key: u64, is_meant: impl Fn(&V) -> bool) -> bool {
        let mut values = self.values();
        let is_meant = values.get(&key).is_some_and(is_meant);
        if is_meant {
            values.remove(&key);
            self.record(vec![(key, None)]);
        }
        is_meant
    }

    /// Ends the worker if memory is short. Its successor gets the request again.
    fn record(&self, changes: Vec<(u64, Option<String>)>) {
        let write = || -> Result<(), redb::Error> {
            let transaction = self.database.begin_write()?;
            let mut table = transaction.open_table(self.definition)?;
            for (key, text) in changes {
                match text {
                    Some(text) => table.insert(key, text)?,
                    None => table.remove(key)?,
                };
            }
            drop(table);
            Ok(transaction.commit()?)
        };
        if let Err(error) = write() {
            tracing::error!(code = Code::HostShort.number(), "cannot record the open files: {error}");
            logging::flush();
            std::process::exit(exit::of_daemon(Code::HostShort).into());
        }
    }
}
