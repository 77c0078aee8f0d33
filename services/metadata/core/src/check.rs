//! Walks over all records, and reports those that break an invariant.
//!
//! `xsan-debug fs-check` checks a checkpoint of a file system. The simulators check a running service.
//! The walk changes nothing, and shares no code with the requests besides the keys.
//!
//! - `files` and `objects` check the names and the counts, and collect the addresses that are in use.
//! - `sharing` checks the records that name a session.
//! - This file checks that each address of the data volume has exactly one use.

mod files;
mod objects;
mod sharing;

use std::fmt::Display;
use std::ops::Range;

use prost::Message;

use crate::error::Fault;
use crate::keys::{self, DIRTY, FREE_LARGE, FREE_SMALL, FREED, SPACE_END};
use crate::proto::{Freed, Number};
use crate::sessions::Sessions;
use crate::tables::{Base, Tables, Transaction};

/// A report lists this many problems, and counts the others.
const PROBLEMS_MAX: usize = 100;

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Without the root.
    pub inodes: u64,
    /// In all directories.
    pub names: u64,
    /// Of the files' extents.
    pub extent_bytes: u64,
    /// Reserved by clients, or on their way to being free.
    pub pending_bytes: u64,
    /// The first problems.
    pub problems: Vec<String>,
    /// All problems.
    pub problem_count: u64,
}

struct Walk<'a> {
    txn: &'a Transaction<'a>,
    report: Report,
    /// The ranges of the data volume that have a use so far.
    addresses: Vec<Range<u64>>,
}

/// Checks the database of a file system.
pub fn check(base: Box<dyn Base>) -> Result<Report, Fault> {
    let (tables, _) = Tables::open(base)?;
    let txn = &tables.begin();
    let mut walk = Walk::new(txn);
    files::check(&mut walk)?;
    walk.space()?;
    Ok(walk.report)
}

/// Checks all records of a running service.
pub fn check_service(txn: &Transaction, sessions: &Sessions) -> Result<Report, Fault> {
    let mut walk = Walk::new(txn);
    files::check(&mut walk)?;
    objects::check(&mut walk)?;
    sharing::check(&mut walk, sessions)?;
    walk.space()?;
    Ok(walk.report)
}

/// Visits the records whose keys begin with `table`.
fn scan<M: Message + Default>(
    txn: &Transaction,
    table: &[u8],
    mut visit: impl FnMut(&[u8], M) -> Result<(), Fault>,
) -> Result<(), Fault> {
    let mut from = Vec::new();
    while let Some((key, record)) = txn.first(table, &from)? {
        visit(&key, record)?;
        from = keys::behind(&key);
    }
    Ok(())
}

impl<'a> Walk<'a> {
    fn new(txn: &'a Transaction<'a>) -> Self {
        Self { txn, report: Report::default(), addresses: Vec::new() }
    }

    fn expect(&mut self, holds: bool, otherwise: impl Display) {
        if !holds {
            self.problem(otherwise);
        }
    }

    fn problem(&mut self, text: impl Display) {
        self.report.problem_count += 1;
        if self.report.problems.len() < PROBLEMS_MAX {
            self.report.problems.push(text.to_string());
        }
    }

    /// Each address up to the end must be in exactly one state.
    fn space(&mut self) -> Result<(), Fault> {
        for table in [FREE_SMALL, FREE_LARGE, DIRTY, keys::OWNED] {
            scan(self.txn, table, |key, start: Number| {
                let range = start.value..keys::last_number(key);
                if ![FREE_SMALL, FREE_LARGE].contains(&table) {
                    self.report.pending_bytes += range.end.saturating_sub(range.start);
                }
                self.addresses.push(range);
                Ok(())
            })?;
        }
        scan(self.txn, FREED, |key, freed: Freed| {
            self.report.pending_bytes += freed.length;
            self.addresses.push(keys::last_number(key)..keys::last_number(key).saturating_add(freed.length));
            Ok(())
        })?;
        let mut ranges = std::mem::take(&mut self.addresses);
        ranges.push(self.txn.number(SPACE_END)?.unwrap_or(0)..u64::MAX);
        ranges.sort_unstable_by_key(|range| range.start);
        let mut end = 0;
        for range in ranges {
            if range.start < end {
                self.problem(format_args!(
                    "the addresses {:?} have two uses",
                    range.start..end.min(range.end)
                ));
            } else if range.start > end {
                self.problem(format_args!("the addresses {:?} are neither used nor free", end..range.start));
            }
            end = end.max(range.end);
        }
        Ok(())
    }
}
