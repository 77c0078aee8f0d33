//! Commands about the records of guests and their hosts. They begin at feature level `GUESTS`.
//!
//! A host reports its guests, and carries out the orders in their records (`xsan_control_guests`).
//! The leader restarts the protected guests of a dead host (`leader::guests`).
//!
//! Invariants
//! - A guest's host changes by an order, or with its holds. So a migration needs no report of its target.
//! - The command that restarts a guest also fences its old run.
//! - A restart never starts a guest whose holds show that its recorded disks may be outdated.
//! - Only the guest's own host ends its record, and only while no run of it holds a volume.

mod choice;
mod hosts;
mod table;

use std::collections::BTreeSet;

use xsan_formats::ids::{NodeId, VolumeId};
use xsan_formats::limits::{GUEST_DEFINITION_BYTES_MAX, GUESTS_MAX};
use xsan_formats::mutation::Mutation;
use xsan_formats::proto::guest_command::{Migrate, Report, Step};
use xsan_formats::proto::{
    GuestCommand, GuestImage, GuestMigration, GuestProtection, GuestRecord, GuestSeen, GuestState, Hold,
    HoldMode, HostPhase, StartFailure,
};

use super::command::{CommandError, Reply, RollBack};
use super::error::StateError;
use super::{ClusterState, Touched};
pub use choice::Choice;
pub use table::{GuestId, Guests};

type Result<T = ()> = std::result::Result<T, StateError>;

fn refuse<T>(guest: &GuestRecord, problem: impl Into<String>) -> Result<T> {
    Err(StateError::GuestRefused { name: guest.name().to_owned(), problem: problem.into() })
}

impl ClusterState {
    pub const fn guests(&self) -> &Guests {
        &self.guests
    }

    /// The valid holds of a guest, on all hosts.
    pub fn holds_of<'a>(&'a self, guest: &'a GuestRecord) -> impl Iterator<Item = &'a Hold> {
        guest.volumes().flat_map(|volume| self.holds.valid(volume)).filter(|hold| hold.uuid == guest.uuid)
    }

    /// The nodes on which a run of the guest holds a volume. Two: it migrates.
    pub fn runs_of(&self, guest: &GuestRecord) -> BTreeSet<NodeId> {
        self.holds_of(guest).filter(|hold| !hold.is_saved).map(|hold| NodeId(hold.node)).collect()
    }

    /// Returns a text such as `web-7 at node-001`.
    pub fn describe_guest(&self, guest: &GuestRecord) -> String {
        match self.map.nodes.get(&NodeId(guest.node)) {
            Some(node) => format!("{} at {}", guest.name(), node.name),
            None => guest.name().to_owned(),
        }
    }

    pub(super) fn change_guest(&mut self, command: &GuestCommand, touched: &mut Touched) -> Result<Reply> {
        let step = command.step.as_ref().ok_or(CommandError::Field { field: "step" })?;
        let node = NodeId(command.node);
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        let mut guest = match (self.guests.get(&command.uuid), step) {
            (Some(guest), _) if guest.turn == command.turn => guest.clone(),
            (Some(guest), _) => return refuse(guest, "it has just got another host or order; try again"),
            (None, Step::Report(_)) if self.guests.count() >= GUESTS_MAX => {
                return Err(StateError::CatalogFull { what: "guests", max: GUESTS_MAX });
            }
            (None, Step::Report(_)) => {
                let (uuid, turn) = (command.uuid.clone(), self.next_version().0);
                GuestRecord { uuid, node: node.0, turn, ..GuestRecord::default() }
            }
            (None, _) => return Err(StateError::GuestNotFound { name: command.uuid.clone() }),
        };
        let is_host = guest.node == node.0;
        match step {
            Step::Report(report) => self.on_report(&mut guest, node, report)?,
            Step::Forget(_) if is_host && self.runs_of(&guest).is_empty() => {
                self.guests.remove(&guest.uuid, touched);
                return Ok(Reply::Done);
            }
            Step::Protect(wanted) => self.protect(&mut guest, wanted)?,
            Step::Unprotect(_) if guest.node == 0 => {
                self.guests.remove(&guest.uuid, touched);
                return Ok(Reply::Done);
            }
            Step::Unprotect(_) => {
                (guest.protection, guest.is_wanted, guest.is_ordered) = (None, false, false);
                (guest.former_nodes, guest.failures) = (Vec::new(), Vec::new());
            }
            Step::Start(_) => self.start_guest(&mut guest, node)?,
            Step::Restart(_) => self.restart_guest(&mut guest, node, touched)?,
            Step::ForceStart(_) => {
                (guest.is_wanted, guest.failures) = (guest.is_protected(), Vec::new());
                self.restart_guest(&mut guest, node, touched)?;
            }
            Step::StartFailed(reason) if is_host && !guest.has_failed_here() => {
                guest.failures.push(StartFailure { node: node.0, reason: reason.clone() });
            }
            Step::Defined(_) if is_host => guest.is_defined = true,
            Step::Undefined(_) => guest.former_nodes.retain(|former| *former != node.0),
            Step::RollBack(all) => {
                for snapshot in all.snapshots.iter().copied() {
                    self.roll_back(&RollBack { snapshot }, touched)?;
                }
            }
            Step::Migrate(order) => self.migrate(&mut guest, node, order)?,
            Step::Prepared(_) => {
                guest
                    .migration
                    .iter_mut()
                    .filter(|one| one.to == node.0)
                    .for_each(|one| one.is_prepared = true);
            }
            Step::MigrationFailed(reason) => {
                guest.migration.iter_mut().for_each(|one| one.error.clone_from(reason));
            }
            Step::Forget(_) | Step::StartFailed(_) | Step::Defined(_) => {}
        }
        let is_valid = self.guests.put(guest, touched);
        if is_valid { Ok(Reply::Done) } else { Err(CommandError::Field { field: "uuid" }.into()) }
    }

    fn on_report(&self, guest: &mut GuestRecord, node: NodeId, report: &Report) -> Result {
        let mut seen = report.seen.clone().unwrap_or_default();
        seen.images.retain(|image| self.map.volumes.contains_key(&VolumeId(image.volume)));
        let runs_on_its_host = self.runs_of(guest).contains(&NodeId(guest.node));
        self.note_merges(guest, &seen);
        guest.seen = Some(seen);
        if guest.node != node.0 {
            // It has other volumes there, so its holds have not moved it.
            if runs_on_its_host || !self.runs_of(guest).contains(&node) {
                return refuse(
                    guest,
                    format!("its host is that of node {}", self.node_name(NodeId(guest.node))),
                );
            }
            self.rehost(guest, node);
        }
        if guest.is_active() {
            (guest.is_wanted, guest.unrecorded_files) = (guest.is_protected(), Vec::new());
            // A host that shuts down keeps the order for its next start.
            guest.is_ordered &= self.host_phase(node) != HostPhase::Up;
            guest.failures.retain(|failure| failure.node != node.0 && !report.is_steady);
        } else {
            guest.is_wanted &= guest.is_ordered || !report.was_stopped;
            for migration in guest.migration.iter_mut().filter(|one| one.error.is_empty()) {
                "the guest has stopped".clone_into(&mut migration.error);
            }
        }
        guest.is_defined &= !report.lacks_definition;
        if let Some((protection, changed)) = guest.protection.as_mut().zip(report.changed.as_ref())
            && changed.definition.len() <= GUEST_DEFINITION_BYTES_MAX
        {
            protection.definition.clone_from(&changed.definition);
            guest.is_defined = true;
        }
        Ok(())
    }

    /// A block job can make a backing file the disk again. Its snapshots since the overlay then lack the overlay's data.
    fn note_merges(&self, guest: &mut GuestRecord, seen: &GuestSeen) {
        let (mut partial, volume) =
            (std::mem::take(&mut guest.partial_snapshots), |id| self.map.volumes.get(&VolumeId(id)));
        partial.retain(|id| volume(*id).is_some());
        for chain in guest.seen().images.chunk_by(|one, next| one.target == next.target) {
            let is_top =
                |old: &GuestImage| seen.images.iter().any(|new| new.volume == old.volume && !new.is_backing);
            let Some(at) = chain.iter().position(is_top) else { continue };
            let overlays = chain[..at].iter().filter_map(|overlay| volume(overlay.volume));
            if let Some(since) = overlays.map(|overlay| overlay.created_unix_ms).min() {
                let later =
                    self.snapshots_of(VolumeId(chain[at].volume)).filter(|one| one.created_unix_ms >= since);
                partial.extend(later.map(|one| one.id.0));
            }
        }
        guest.partial_snapshots = partial;
    }

    fn protect(&self, guest: &mut GuestRecord, wanted: &GuestProtection) -> Result {
        let seen = guest.seen();
        let local = [&seen.local[..], &seen.lasting_local].concat();
        let movable = guest.movable_things().join(" and ");
        if !local.is_empty() {
            return refuse(guest, format!("no other host could start it, because of {}", local.join(", ")));
        } else if !movable.is_empty() && self.pool_parents().next().is_none() {
            return refuse(
                guest,
                format!("{movable} must move to a pool; make one with xsan-cli libvirt create-pool"),
            );
        } else if !movable.is_empty() && seen.state() != GuestState::Off {
            return refuse(
                guest,
                format!("{movable} must move to a pool; shut it down, and repeat this command"),
            );
        } else if wanted.apart_from.contains(&guest.uuid) {
            return refuse(guest, "it cannot be kept apart from itself");
        }
        let definition = guest.definition().unwrap_or_default().to_owned();
        guest.is_wanted |= guest.is_active();
        guest.protection = Some(GuestProtection { definition, ..wanted.clone() });
        Ok(())
    }

    fn start_guest(&self, guest: &mut GuestRecord, node: NodeId) -> Result {
        if guest.seen().has_snapshots && ![0, node.0].contains(&guest.node) {
            return refuse(guest, GuestRecord::SNAPSHOTS);
        }
        self.order_start(guest, node)?;
        if let Some(hold) = self.holds_of(guest).find(|hold| !hold.is_saved || hold.node != node.0) {
            let at = self.node_name(NodeId(hold.node));
            let problem = match hold.is_saved {
                true => format!(
                    "its saved memory is at {at}; start it there, or run virsh managedsave-remove there"
                ),
                false => format!("it runs at {at}"),
            };
            return refuse(guest, problem);
        }
        guest.failures.clear();
        Ok(())
    }

    fn order_start(&self, guest: &mut GuestRecord, node: NodeId) -> Result {
        if guest.node != node.0 {
            if guest.definition().is_none() {
                let at = self.node_name(NodeId(guest.node));
                return refuse(
                    guest,
                    format!("only {at} has its definition; xsan-cli vm protect lets the cluster keep it"),
                );
            } else if !guest.is_portable() {
                return refuse(
                    guest,
                    format!("it cannot leave its host, because of {}", guest.local_things().join(", ")),
                );
            }
            self.rehost(guest, node);
        } else {
            guest.unrecorded_files.clear();
        }
        // The new host only gets the definition, so that an operator can correct it.
        guest.is_ordered = guest.unrecorded_files.is_empty();
        (guest.is_wanted, guest.turn) = (guest.is_ordered && guest.is_protected(), self.next_version().0);
        guest.seen.get_or_insert_default().set_state(GuestState::Off);
        Ok(())
    }

    fn restart_guest(&mut self, guest: &mut GuestRecord, node: NodeId, touched: &mut Touched) -> Result {
        let old = NodeId(guest.node);
        if !guest.is_wanted || old == node || self.runs_of(guest).iter().any(|run| ![old, node].contains(run))
        {
            return refuse(guest, "it needs no restart");
        }
        self.note_unrecorded_files(guest);
        self.order_start(guest, node)?;
        let is_old = |hold: &Hold| (hold.node, &hold.uuid) == (old.0, &guest.uuid);
        let held = BTreeSet::from_iter(self.holds.at(old).filter(|(_, hold)| is_old(hold)).map(|(id, _)| id));
        for id in held.into_iter().filter(|_| !Mutation::RestartUnfenced.is_on()) {
            // Other guests of that host may still read a backing file.
            let writes = self.holds.valid(id).any(|hold| is_old(hold) && hold.mode() != HoldMode::Read);
            self.holds.lose(id, is_old, touched);
            if writes {
                self.fence_node(id, old, true, touched);
                self.locks.end_of(id, &[old], touched);
            }
        }
        Ok(())
    }

    /// libvirt has no event for an external snapshot. A start on the file below would corrupt the new one.
    fn note_unrecorded_files(&self, guest: &mut GuestRecord) {
        for (id, hold) in self.holds.at(NodeId(guest.node)) {
            let (seen, name) = (guest.seen(), &self.map.volumes[&id].name);
            let writes = hold.uuid == guest.uuid && hold.mode() != HoldMode::Read && !hold.has_left;
            let is_disk = seen.images.iter().any(|image| image.volume == id.0 && !image.is_backing);
            if writes && name.contains('/') && !is_disk && !seen.side_files.contains(&id.0) {
                guest.unrecorded_files.push(name.clone());
            }
        }
    }

    fn migrate(&self, guest: &mut GuestRecord, node: NodeId, order: &Migrate) -> Result {
        if let Some(migration) = guest.moving().filter(|migration| migration.to != node.0) {
            return refuse(guest, format!("it is moving to {}", self.node_name(NodeId(migration.to))));
        } else if guest.node == node.0 || !guest.is_active() {
            return refuse(
                guest,
                if guest.is_active() { "it runs there already" } else { "it does not run" },
            );
        }
        if guest.moving().is_none() {
            guest.migration =
                Some(GuestMigration { to: node.0, transport: order.transport, ..Default::default() });
        }
        // A guest that is evacuated twice returns to its first host.
        if order.is_evacuation && guest.evacuated_from == 0 {
            guest.evacuated_from = guest.node;
        }
        Ok(())
    }

    fn rehost(&self, guest: &mut GuestRecord, node: NodeId) {
        let old = std::mem::replace(&mut guest.node, node.0);
        guest.former_nodes.retain(|former| *former != node.0);
        guest.former_nodes.extend((guest.protection.is_some() && old != 0).then_some(old));
        guest.seen.get_or_insert_default().has_snapshots = false;
        (guest.is_defined, guest.migration, guest.turn) = (false, None, self.next_version().0);
        if guest.evacuated_from == node.0 {
            guest.evacuated_from = 0;
        }
    }

    /// Gives a guest the host of its only run. Called after a change of its holds.
    pub(super) fn follow_run(&mut self, uuid: &str, touched: &mut Touched) {
        let Some(guest) = self.guests.get(uuid) else { return };
        let runs = self.runs_of(guest);
        if let Some(node) = runs.first().filter(|_| !runs.contains(&NodeId(guest.node))) {
            let mut guest = guest.clone();
            self.rehost(&mut guest, *node);
            self.guests.put(guest, touched);
        }
    }

    /// Removes a deleted volume from the records.
    pub(super) fn forget_image(&mut self, volume: VolumeId, touched: &mut Touched) {
        for mut guest in Vec::from_iter(self.guests.of(volume).cloned()) {
            guest.seen.get_or_insert_default().images.retain(|image| image.volume != volume.0);
            self.guests.put(guest, touched);
        }
    }

    /// Forgets a node that leaves the cluster. Its protected guests stay, without a host.
    pub(super) fn forget_host(&mut self, node: NodeId, touched: &mut Touched) {
        for mut guest in Vec::from_iter(self.guests.iter().cloned()) {
            if guest.node == node.0 && !guest.is_portable() {
                self.guests.remove(&guest.uuid, touched);
                continue;
            } else if guest.node == node.0 {
                self.note_unrecorded_files(&mut guest);
                (guest.node, guest.migration, guest.turn) = (0, None, self.next_version().0);
                guest.seen.get_or_insert_default().set_state(GuestState::Off);
            }
            guest.former_nodes.retain(|former| *former != node.0);
            guest.failures.retain(|failure| failure.node != node.0);
            guest.migration.take_if(|migration| migration.to == node.0);
            guest.evacuated_from *= u32::from(guest.evacuated_from != node.0);
            self.guests.put(guest, touched);
        }
        self.guests.set_host(node, None, touched);
    }
}

#[cfg(test)]
mod tests;
