//! Membership changes: nodes join, leave, are lost for good, or go into maintenance.

use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{Command, LeaveNode, SetMaintenance};

use super::OPERATOR_RETRY;
use crate::world::{Event, World};

/// Number of hosts that may join during a run.
const NODES_ADDED_MAX: usize = 1;
/// Number of hosts that may leave or be lost during a run.
const NODES_REMOVED_MAX: usize = 1;

impl World {
    pub fn fault_add_node(&mut self, _: usize, _: usize) {
        if self.hosts.len() >= self.plan.nodes + NODES_ADDED_MAX || self.control.leader.is_none() {
            return;
        }
        let host = self.add_host();
        self.hosts[host].booted_at = self.now;
        self.log(|| format!("host {host} joins"));
        self.count("node joined");
        self.add_to_cluster(host);
        self.format(host);
        self.start_control(host);
        self.start_data(host);
    }

    /// An operator removes a node, or cancels a removal in progress.
    pub fn fault_remove_node(&mut self, host: usize, other: usize) {
        let leaving = self.present().find(|host| self.is_leaving(*host));
        let (host, departure) = match leaving {
            Some(host) if self.random.one_in(2) => (host, Departure::Stays),
            None if self.may_remove_another() => (host, Departure::Leaving),
            _ => return,
        };
        let node = self.hosts[host].node;
        self.propose(
            other,
            Command::LeaveNode(LeaveNode { node: node.0, departure: departure.to_message() }),
        );
    }

    fn may_remove_another(&self) -> bool {
        self.present().count() + NODES_REMOVED_MAX > self.hosts.len()
    }

    /// Whether an operator has asked this node to leave the cluster.
    pub fn is_leaving(&self, host: usize) -> bool {
        self.control.state.nodes().departure(self.hosts[host].node) != Departure::Stays
    }

    /// Loses a host and its data for good. Once its lease has ended, an operator removes the node by force.
    pub fn fault_lose_host(&mut self, host: usize, _: usize) {
        let survives = if self.plan.cold.is_some() { self.can_destroy(&[host]) } else { self.can_lose(host) };
        if self.may_remove_another() && !self.is_leaving(host) && survives {
            self.log(|| format!("host {host} is lost for good"));
            self.power_off(host);
            self.hosts[host].retired = true;
            self.hosts[host].is_lost = true;
            self.after(OPERATOR_RETRY, Event::RemoveLostHost { host });
        }
    }

    /// The operator repeats the forced removal until it is committed.
    pub fn remove_lost_host(&mut self, host: usize) {
        let node = self.hosts[host].node;
        if self.control.state.was_removed(node) {
            self.log(|| format!("lost host {host} is removed"));
            return self.count("lost node removed");
        }
        self.after(OPERATOR_RETRY, Event::RemoveLostHost { host });
        let proposer = self.random_host();
        if self.lease_has_ended(node) && !self.is_leaving(host) {
            self.propose(
                proposer,
                Command::LeaveNode(LeaveNode { node: node.0, departure: Departure::Lost.to_message() }),
            );
        }
    }

    /// An operator starts or ends the maintenance of a node. The host may restart during maintenance.
    pub fn fault_maintenance(&mut self, host: usize, other: usize) {
        let node = self.hosts[host].node;
        let on = !self.control.state.nodes().is_in_maintenance(node);
        let force = self.random.one_in(4);
        self.propose(other, Command::SetMaintenance(SetMaintenance { node: node.0, on, force }));
        if on && self.random.one_in(2) {
            self.fault_kill_host(host, other);
        }
    }

    /// Ends the maintenance of all nodes after the last fault.
    /// This event repeats itself, because an earlier request for maintenance may still arrive late.
    pub fn end_maintenance(&mut self) {
        if self.faults_end == u64::MAX {
            return;
        }
        self.after(OPERATOR_RETRY, Event::EndMaintenance);
        let state = self.control.state.clone();
        let mut nodes = state.map().nodes.keys().filter(|node| state.nodes().is_in_maintenance(**node));
        if let Some(&node) = nodes.next() {
            let proposer = self.random_host();
            self.propose(
                proposer,
                Command::SetMaintenance(SetMaintenance { node: node.0, on: false, force: false }),
            );
        }
    }
}
