//! The clients that write to a volume through this node, and which of them must learn of a loss.
//!
//! `dirty` reports the losses, and `recorder` passes the writers on to the next data process.
//!
//! A loss fails the flushes of the present connections. A writer that connects again inherits it, until it closes a
//! connection that has reported it.
//! NBD does not say whether a client continues or starts. So a writer is its process where the node can see that.
//! Otherwise it is a host. A host has a new client if it reads the first page before it writes or flushes.
//! Firmware, QEMU and partition scans all do that.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use xsan_common::host::process::{Program, parent_of, run_of};
use xsan_formats::ids::NodeId;
use xsan_formats::map::ClusterMap;

use super::request::Peer;

/// A writer stays in the record for this many ticks without a write. Its writes are flushed after the first.
const IDLE_TICKS_MAX: u32 = 2;

/// The identity of a client across its connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Writer {
    /// A process of this host. `run` differs after a boot.
    Process { pid: u32, run: u64 },
    /// Any client on a host. `None`: this host. `boot` is 0 unless the host is a node.
    Host { address: Option<IpAddr>, boot: u64 },
    /// A service on its hidden volume. It replays its log for each connection, so it inherits nothing.
    /// An NVMe host counts as one too, because the cluster state passes its losses on.
    Service,
}

impl Writer {
    pub fn of(peer: Peer, map: &ClusterMap, node: NodeId) -> Self {
        // The open files of xsan-pool outlive its worker, and end with its main process.
        let lasting = |pid| if Program::of(pid) == Program::PoolServer { parent_of(pid) } else { Some(pid) };
        if let Some(pid) = Some(peer.pid).filter(|pid| *pid != 0).and_then(lasting)
            && let Ok(Some(run)) = run_of(pid)
        {
            return Self::Process { pid, run };
        }
        let address = peer.address.map(|address| address.to_canonical()).filter(|one| !one.is_loopback());
        Self::Host { address, boot: boot_of(address, map, node) }
    }

    pub fn has_process_ended(self) -> bool {
        matches!(self, Self::Process { pid, run } if run_of(pid).is_ok_and(|now| now != Some(run)))
    }

    pub fn has_host_booted(self, map: &ClusterMap, node: NodeId) -> bool {
        matches!(self, Self::Host { address, boot } if boot != 0 && boot != boot_of(address, map, node))
    }
}

fn boot_of(address: Option<IpAddr>, map: &ClusterMap, own: NodeId) -> u64 {
    let node = map.nodes.values().find(|node| address.map_or(node.id == own, |one| node.address == one));
    node.and_then(|node| node.data.as_ref()).map_or(0, |data| data.boot_id.0)
}

/// The part of a writer's state that each write uses, without a lock.
#[derive(Debug, Default)]
pub struct Mark {
    /// It has written without FUA since the last tick.
    pub is_active: AtomicBool,
    /// The record on stable media names it. Only `recorder` changes this.
    pub is_recorded: AtomicBool,
}

/// The reason why the record names a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Risk {
    Unflushed,
    Lost,
}

#[derive(Debug, Default)]
struct Entry {
    mark: Arc<Mark>,
    /// It belongs into the record.
    is_listed: bool,
    idle_ticks: u32,
    /// It wrote before the last restart, or before the volume was last closed here.
    is_earlier: bool,
    /// No flush has reported its last loss.
    is_unreported: bool,
}

#[derive(Debug)]
struct Connection {
    writer: Writer,
    fails: bool,
    has_read_start: bool,
    /// It is known whether a new client has opened it.
    is_known: bool,
    /// A new client of its host has come since.
    is_superseded: bool,
}

/// The writers of one volume, and their connections.
#[derive(Debug, Default)]
pub struct Writers {
    entries: BTreeMap<Writer, Entry>,
    connections: BTreeMap<u64, Connection>,
    next_number: u64,
    /// A flush has reported a loss since the last status.
    has_news: bool,
}

impl Writers {
    /// Adds a writer of the earlier data process.
    pub fn restore(&mut self, writer: Writer, risk: Risk) {
        let (is_listed, is_unreported) = (risk == Risk::Unflushed, risk == Risk::Lost);
        self.entries.insert(writer, Entry { is_listed, is_unreported, is_earlier: true, ..Entry::default() });
    }

    /// Adds a connection. Returns its number, and the mark of its writer.
    pub fn connect(&mut self, writer: Writer) -> (u64, Arc<Mark>) {
        let entry = self.entries.entry(writer).or_default();
        let is_known = !matches!(writer, Writer::Host { .. });
        self.next_number += 1;
        // The client may know that its connection is broken before this node does.
        let fails = entry.is_unreported
            || writer != Writer::Service
                && self
                    .connections
                    .values()
                    .any(|one| one.writer == writer && one.fails && !one.is_superseded);
        let connection = Connection { writer, fails, has_read_start: false, is_known, is_superseded: false };
        self.connections.insert(self.next_number, connection);
        (self.next_number, Arc::clone(&entry.mark))
    }

    /// The client has said that it closes the volume. So it has seen the errors of its flushes.
    pub fn on_close(&mut self, number: u64) {
        self.connection(number).fails = false;
    }

    /// Returns whether it was the last connection.
    pub fn disconnect(&mut self, number: u64) -> bool {
        // After a broken connection, QEMU repeats its flush on another one.
        let broken = self
            .connections
            .remove(&number)
            .filter(|one| one.fails && !one.is_superseded && one.writer != Writer::Service);
        if let Some(entry) = broken.and_then(|one| self.entries.get_mut(&one.writer)) {
            entry.is_unreported = true;
        }
        if self.connections.is_empty() {
            self.entries.values_mut().for_each(|entry| entry.is_earlier = true);
        }
        self.connections.is_empty()
    }

    fn connection(&mut self, number: u64) -> &mut Connection {
        self.connections.get_mut(&number).expect("a connection is listed until it is dropped")
    }

    pub fn on_start_read(&mut self, number: u64) {
        self.connection(number).has_read_start = true;
    }

    /// A connection writes or flushes for the first time. That decides about all new connections of its writer.
    pub fn on_first_change(&mut self, number: u64) {
        let Connection { writer, is_known: false, .. } = *self.connection(number) else { return };
        let open = self.connections.values_mut().filter(|one| one.writer == writer && !one.is_known);
        let open = Vec::from_iter(open);
        let is_new = open.iter().any(|one| one.has_read_start);
        for one in open {
            (one.is_known, one.fails) = (true, one.fails && !is_new);
        }
        if let Some(entry) = self.entries.get_mut(&writer).filter(|_| is_new) {
            (entry.is_earlier, entry.is_unreported) = (false, false);
            let own = self.connections.values_mut().filter(|one| one.writer == writer);
            own.for_each(|one| one.is_superseded = one.fails);
        }
    }

    /// Unflushed writes may be lost. `is_earlier`: all of them are older than the present connections.
    pub fn on_loss(&mut self, is_earlier: bool) {
        for (writer, entry) in &mut self.entries {
            let is_hit = (entry.is_listed || entry.mark.is_active.load(SeqCst))
                && (entry.is_earlier || !is_earlier)
                && *writer != Writer::Service;
            entry.is_unreported |= is_hit;
            let own = self.connections.values_mut().filter(|one| one.writer == *writer);
            own.for_each(|one| one.fails |= is_hit || !is_earlier);
        }
    }

    /// A flush of a connection ends. `Some`: it must fail, and whether it is the first to report the loss.
    pub fn on_flush(&mut self, number: u64) -> Option<bool> {
        let Connection { writer, fails: true, .. } = *self.connection(number) else { return None };
        let is_first =
            self.entries.get_mut(&writer).is_some_and(|one| std::mem::take(&mut one.is_unreported));
        self.has_news |= is_first;
        Some(is_first)
    }

    /// Whether the flushes of a client fail, or one has failed since the last call.
    pub fn take_failing(&mut self) -> bool {
        let fails = |one: &Connection| one.fails && one.is_known && one.writer != Writer::Service;
        std::mem::take(&mut self.has_news) || self.connections.values().any(fails)
    }

    /// Whether no writer has written during the last tick.
    pub fn are_idle(&self) -> bool {
        self.entries.values().all(|entry| entry.idle_ticks > 0)
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Forgets the writers without a connection that will not come back.
    pub fn forget(&mut self, has_ended: impl Fn(Writer) -> bool) {
        let is_connected = |writer: &Writer| self.connections.values().any(|one| one.writer == *writer);
        self.entries.retain(|writer, entry| {
            let is_needed = entry.is_listed || entry.is_unreported || entry.mark.is_active.load(SeqCst);
            is_connected(writer) || is_needed && !has_ended(*writer)
        });
    }

    /// Lists the writers that have written. A tick also takes idle ones off the list, if the volume `is_flushed`.
    pub fn review(&mut self, is_tick: bool, is_flushed: impl Fn() -> bool) {
        for (writer, entry) in &mut self.entries {
            let is_active = &entry.mark.is_active;
            if if is_tick { is_active.swap(false, SeqCst) } else { is_active.load(SeqCst) } {
                (entry.is_listed, entry.idle_ticks) = (*writer != Writer::Service, 0);
            } else if is_tick {
                entry.idle_ticks = entry.idle_ticks.saturating_add(1);
            }
            if entry.is_listed && entry.idle_ticks >= IDLE_TICKS_MAX {
                // A write is noted before it looks at the mark. So it sees this store, or `is_flushed` sees the write.
                entry.mark.is_recorded.store(false, SeqCst);
                entry.is_listed = !is_flushed();
            }
        }
    }

    /// The writers that the record must name. Each has its mark if it may write without FUA.
    pub fn at_risk(&self) -> impl Iterator<Item = (Writer, Risk, Option<Arc<Mark>>)> {
        let clients = self.entries.iter().filter(|(writer, _)| **writer != Writer::Service);
        clients.filter_map(|(writer, entry)| {
            let fails = self.connections.values().any(|one| one.writer == *writer && one.fails);
            let risk = if entry.is_unreported || fails { Risk::Lost } else { Risk::Unflushed };
            let mark = entry.is_listed.then(|| Arc::clone(&entry.mark));
            (mark.is_some() || risk == Risk::Lost).then_some((*writer, risk, mark))
        })
    }
}

#[cfg(test)]
mod tests;
