//! Commands about the hosts of guests: their room, and their way to a clean stop.
//!
//! Invariant: a phase belongs to one data process. So no command has to end it, and a node that starts is up.

use xsan_formats::ids::NodeId;
use xsan_formats::proto::{GuestHost, HostPhase, SetGuestHost, SetHostPhase};

use super::Result;
use crate::state::command::Reply;
use crate::state::error::StateError;
use crate::state::{ClusterState, Touched};

impl ClusterState {
    pub fn host_phase(&self, node: NodeId) -> HostPhase {
        let is_present =
            |host: &&GuestHost| self.registered(node).is_some_and(|one| one.0 == host.incarnation);
        self.guests.host(node).filter(is_present).map_or(HostPhase::Up, GuestHost::phase)
    }

    /// Whether the node has stopped cleanly, or is about to.
    pub fn has_stopped(&self, node: NodeId) -> bool {
        matches!(self.host_phase(node), HostPhase::Closed | HostPhase::Stopped)
    }

    fn guest_host(&self, node: NodeId) -> Result<GuestHost> {
        self.map.nodes.get(&node).ok_or(StateError::NodeNotFound { node })?;
        Ok(self.guests.host(node).cloned().unwrap_or_default())
    }

    pub(in crate::state) fn set_guest_host(
        &mut self,
        command: &SetGuestHost,
        touched: &mut Touched,
    ) -> Result<Reply> {
        let (node, lacks) = (NodeId(command.node), command.lacks.clone());
        let host = GuestHost { memory_bytes: command.memory_bytes, lacks, ..self.guest_host(node)? };
        self.guests.set_host(node, Some(host), touched);
        Ok(Reply::Done)
    }

    /// A shutdown orders the next start of the guests that it stops. So their wanted state stays.
    pub(in crate::state) fn set_host_phase(
        &mut self,
        command: &SetHostPhase,
        touched: &mut Touched,
    ) -> Result<Reply> {
        for node in command.nodes.iter().copied().map(NodeId) {
            let mut host = self.guest_host(node)?;
            let phase = match (self.host_phase(node), command.phase()) {
                (HostPhase::Up | HostPhase::Stopped, phase) => phase,
                (_, HostPhase::Stopped) => HostPhase::Closed,
                (phase, _) => phase,
            };
            for mut guest in Vec::from_iter(self.guests.at(node).cloned()) {
                guest.is_ordered |= match phase {
                    HostPhase::Ordered => guest.is_wanted || guest.is_active(),
                    HostPhase::Closing => guest.is_wanted,
                    _ => false,
                };
                self.guests.put(guest, touched);
            }
            (host.phase, host.incarnation) = (phase.into(), self.registered(node).unwrap_or_default().0);
            self.guests.set_host(node, Some(host), touched);
        }
        Ok(Reply::Done)
    }
}
