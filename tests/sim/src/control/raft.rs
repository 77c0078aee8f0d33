//! Simulated Raft: one order of committed commands, and one leader at a time.
//!
//! - When the leader changes, any prefix of the old leader's uncommitted commands may be committed.
//! - A deposed leader does not notice that at once. It grants leases for as long as its last quorum allows.
//! - A new leader may be elected at any time after that quorum.
//!   This is the worst case that `timing` tolerates.

use std::collections::BTreeSet;
use std::sync::Arc;

use xsan_control_core::leader::Term;
use xsan_control_core::links::contacts::Standing;
use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{Command, RemoveNode};
use xsan_control_core::voters::{self, Members};
use xsan_formats::ids::{GroupId, NodeId, Seq, VolumeId};
use xsan_formats::proto::PortKind;

use super::{Leader, RAFT_BEAT, timing};
use crate::plan::{MS, US};
use crate::world::{Event, World};

impl World {
    /// Whether this host is a voter and reaches a majority of the voters.
    fn reaches_quorum(&self, host: usize) -> bool {
        let voters = self.voters();
        voters.contains(&self.hosts[host].node) && self.reaches_majority(host, &voters)
    }

    pub fn has_quorum(&self, leader: &Leader) -> bool {
        let control = &self.hosts[leader.host].control;
        control.generation == leader.generation
            && control.links.standing != Standing::Resigns
            && self.reaches_quorum(leader.host)
    }

    fn may_win(&self, host: usize) -> bool {
        self.hosts[host].control.links.standing == Standing::Stands && self.reaches_quorum(host)
    }

    fn reaches_majority(&self, host: usize, voters: &BTreeSet<NodeId>) -> bool {
        let reached = voters.iter().filter(|voter| self.is_reached(host, voter.0 as usize - 1));
        reached.count() * 2 > voters.len()
    }

    /// Whether the control processes of these two hosts run and can exchange messages.
    fn is_reached(&self, host: usize, other: usize) -> bool {
        let runs = |host: usize| self.hosts[host].control_runs(self.now);
        runs(host) && runs(other) && (host == other || self.net.carries(host, other, PortKind::Control))
    }

    fn voters(&self) -> BTreeSet<NodeId> {
        self.control.state.map().nodes.values().filter(|node| node.voter).map(|node| node.id).collect()
    }

    /// Takes the next step towards the wanted set of voters, as the leader's `voters::reconcile` does.
    /// Once the voters are right, removes nodes that were asked to leave and hold no data any more.
    /// Unlike in the real code, a change of the voters commits at once.
    pub fn reconcile_voters(&mut self, leader: usize) {
        let ids = |nodes: &BTreeSet<NodeId>| nodes.iter().map(|node| u64::from(node.0)).collect();
        let (voters, retiring) = (self.voters(), voters::retiring(&self.control.state));
        let caught_up = self.present().filter(|host| self.is_reached(leader, *host));
        let caught_up = caught_up.map(|host| self.hosts[host].node).collect();
        let members = Members { voters: ids(&voters), caught_up: ids(&caught_up), ..Members::default() };
        let own = u64::from(self.hosts[leader].node.0);
        let wanted = voters::choose(&members, own, &self.control.state, &BTreeSet::new());
        let wanted: BTreeSet<NodeId> = wanted.into_iter().map(|id| NodeId(id as u32)).collect();
        if wanted != voters {
            if self.reaches_majority(leader, &wanted) {
                self.log(|| format!("new voters: {wanted:?}"));
                self.set_voters(wanted);
            }
            return;
        }
        for node in retiring.difference(&voters).copied() {
            let is_removal =
                |(_, command): &(u64, Command)| *command == Command::RemoveNode(RemoveNode { node: node.0 });
            // An operator moves the guests away from a node before it is removed.
            if !self.gateways.uses(node.0 as usize - 1) && !self.control.uncommitted.iter().any(is_removal) {
                let term = self.control.term;
                self.on_propose(term, Command::RemoveNode(RemoveNode { node: node.0 }));
            }
        }
    }

    pub fn set_voters(&mut self, voters: BTreeSet<NodeId>) {
        let mut state = (*self.control.state).clone();
        let touched = state.set_voters(voters);
        if let Err(violation) = state.check_change_from(&self.control.state, &touched) {
            panic!("after a change of the voters: {violation}");
        }
        self.control.state = Arc::new(state);
    }

    /// Stops removed nodes for good once the leader reaches them and can report the removal.
    fn stop_removed_hosts(&mut self, leader: usize) {
        for host in 0..self.hosts.len() {
            let removed = !self.hosts[host].retired && self.control.state.was_removed(self.hosts[host].node);
            if removed && self.is_reached(leader, host) {
                self.log(|| format!("host {host} is removed"));
                self.count("node removed");
                self.hosts[host].retired = true;
                self.kill_control(host);
                self.kill_data(host);
            }
        }
    }

    /// Runs the periodic work of Raft: the leader confirms its quorum, or the voters elect a new leader.
    pub fn raft_beat(&mut self) {
        self.after(RAFT_BEAT, Event::RaftBeat);
        let has_quorum = self.control.leader.as_ref().is_some_and(|leader| self.has_quorum(leader));
        if has_quorum {
            let leader = self.control.leader.as_mut().expect("only a leader has a quorum");
            leader.quorum_at = self.now;
            let host = leader.host;
            self.reconcile_voters(host);
            self.stop_removed_hosts(host);
            self.spread_state();
        } else if self.random.one_in(4) {
            // An election ends at a random time, if some host can win it.
            let candidates: Vec<usize> = (0..self.hosts.len()).filter(|host| self.may_win(*host)).collect();
            if let Some(&host) = self.random.pick(&candidates) {
                self.elect(host);
            }
        }
        // The leader may also change without a fault.
        if has_quorum
            && self.plan.lasting.is_none()
            && self.random.one_in(300)
            && self.no_faults_until <= self.now
        {
            let candidates: Vec<usize> = (0..self.hosts.len()).filter(|host| self.may_win(*host)).collect();
            if let Some(&host) = self.random.pick(&candidates) {
                self.elect(host);
            }
        }
    }

    /// Makes a host the leader of a new term.
    pub fn elect(&mut self, host: usize) {
        if let Some(old) = self.control.leader.take() {
            // The new leader's log may contain any prefix of the old leader's uncommitted commands.
            let uncommitted = std::mem::take(&mut self.control.uncommitted);
            let kept = self.random.index(uncommitted.len() + 1);
            for (_, command) in uncommitted.into_iter().take(kept) {
                self.apply(&command);
            }
            self.control.deposed.push(old);
            if self.control.deposed.len() > 3 {
                self.control.deposed.remove(0);
            }
        }
        self.control.term += 1;
        let (term, state) = (self.control.term, self.control.state.clone());
        let clock = self.hosts[host].clock(self.now);
        self.log(|| format!("host {host} is elected in term {term}"));
        self.hosts[host].control.known = state.clone();
        self.control.leader = Some(Leader {
            host,
            generation: self.hosts[host].control.generation,
            term,
            decisions: Term::new(clock, timing().leader_grace()),
            quorum_at: self.now,
            committing: None,
            replaced: Default::default(),
            known: state,
        });
        self.spread_state();
    }

    /// Whether other nodes lead all groups that `host` led before.
    /// With `decided`, an uncommitted change of one group's primary also counts.
    pub fn is_replaced(&self, host: usize, decided: bool) -> bool {
        let node = self.hosts[host].node;
        let groups = &self.control.state.map().groups;
        let leads = |group: &GroupId| groups.get(group).is_some_and(|group| group.primary == Some(node));
        let replaces_primary = |command: &Command| match command {
            Command::ReconfigureGroups(batch) => batch
                .changes
                .iter()
                .any(|change| !change.settle && change.primary != node.0 && leads(&GroupId(change.group))),
            _ => false,
        };
        let is_decided =
            decided && self.control.uncommitted.iter().any(|(_, command)| replaces_primary(command));
        is_decided || !groups.keys().any(leads)
    }

    /// Sends a command from the control process of `host` to the leader.
    /// The command is lost if the leader is unreachable.
    pub fn propose(&mut self, host: usize, command: Command) {
        let Some((leader, term)) = self.control.leader.as_ref().map(|leader| (leader.host, leader.term))
        else {
            return;
        };
        if !self.net.connects(host, leader, PortKind::Control) {
            return;
        }
        let latency = self.latency();
        self.log(|| format!("host {host} proposes: {command}"));
        self.after(latency, Event::Propose { term, command: Box::new(command) });
    }

    /// The leader appends a command to its log. It commits after a random delay, once a quorum is reachable.
    pub fn on_propose(&mut self, term: u64, command: Command) {
        let Some(leader) = self.control.leader.as_ref().filter(|leader| leader.term == term) else { return };
        if !self.hosts[leader.host].control_runs(self.now) {
            return;
        }
        self.control.next_proposal += 1;
        let number = self.control.next_proposal;
        self.control.uncommitted.push((number, command));
        self.commit_later(term, number);
    }

    /// Schedules the commit of proposal `number`.
    pub fn commit_later(&mut self, term: u64, number: u64) {
        let wait = 200 * US + self.random.below(4 * MS);
        let wait = if self.random.one_in(30) { wait + self.random.below(300 * MS) } else { wait };
        let slow =
            if self.plan.commit_delay_ns > 0 { self.random.below(self.plan.commit_delay_ns) } else { 0 };
        self.after(wait + slow, Event::Commit { term, number });
    }

    pub fn on_commit(&mut self, term: u64, number: u64) {
        let Some(leader) = self.control.leader.as_ref().filter(|leader| leader.term == term) else { return };
        let host = leader.host;
        if !self.reaches_quorum(host) {
            return self.after(50 * MS, Event::Commit { term, number });
        }
        // A log commits in order, so all earlier commands commit too.
        let before = self.control.uncommitted.iter().take_while(|(other, _)| *other <= number).count();
        let committed: Vec<_> = self.control.uncommitted.drain(..before).collect();
        for (other, command) in committed {
            self.log(|| format!("committed: {command}"));
            self.apply(&command);
            if let Some(leader) = &mut self.control.leader
                && leader.committing == Some(other)
            {
                leader.decisions.on_committed();
                leader.committing = None;
                leader.replaced.clear();
            }
        }
        self.hosts[host].control.known = self.control.state.clone();
        self.spread_state();
        self.after(1, Event::PlanNow);
    }

    /// Applies a committed command and checks or counts its effects.
    fn apply(&mut self, command: &Command) {
        let before = self.control.state.clone();
        self.control.apply(command);
        let now = self.control.state.clone();
        self.note_snapshots(&before, command);
        self.note_moves(&before, command);
        self.note_keepers(before.map());
        let claim = before.claims().iter().find(|claim| match command {
            Command::EndOpen(end) => {
                (claim.volume, claim.node, &claim.owner)
                    == (VolumeId(end.volume), Some(NodeId(end.node)), &end.owner)
            }
            _ => false,
        });
        self.note_attachments(claim.map(|claim| claim.since), command);
        match command {
            Command::ReconfigureGroups(batch) => {
                let settles = batch.changes.iter().filter(|change| change.settle);
                settles.for_each(|change| self.check_settled(GroupId(change.group)));
            }
            Command::SetMaintenance(set)
                if before.nodes().is_in_maintenance(NodeId(set.node))
                    && !now.nodes().is_in_maintenance(NodeId(set.node)) =>
            {
                self.count("maintenance ended");
            }
            Command::LeaveNode(leave)
                if Departure::from_number(leave.departure) == Some(Departure::Stays)
                    && before.nodes().departure(NodeId(leave.node))
                        != now.nodes().departure(NodeId(leave.node)) =>
            {
                self.count("removal cancelled");
            }
            _ => {}
        }
    }

    /// Checks that every acting member of a settled epoch has all acknowledged writes in its journal.
    fn check_settled(&mut self, id: GroupId) {
        let Some(group) = self.control.state.map().groups.get(&id).filter(|group| group.is_settled()) else {
            return;
        };
        let acknowledged = self.acknowledged.get(&id).copied().unwrap_or_default();
        let lacks = group.acting().find_map(|member| {
            let process = self.hosts[member.node.0 as usize - 1].process.as_ref()?;
            let durable = process.driver.replication.journal(id).map_or(Seq(0), |(_, durable)| durable);
            let same = process.incarnation == member.incarnation;
            (same && durable < acknowledged).then_some((member.node, durable))
        });
        if let Some((node, durable)) = lacks {
            let epoch = group.epoch;
            self.ledger.violation.get_or_insert_with(|| {
                format!(
                    "epoch {epoch} of group {id} is settled and acknowledged up to {acknowledged}, \
                     but node {node} only has writes up to {durable}"
                )
            });
        }
    }

    /// Sends the committed state to every host that lacks it and is reachable from the leader.
    pub fn spread_state(&mut self) {
        let Some(leader) = self.control.leader.as_ref().map(|leader| leader.host) else { return };
        for host in 0..self.hosts.len() {
            let latency = self.datagram_latency();
            let lacks = self.hosts[host].control.known.version() < self.control.state.version();
            if (lacks || host == leader) && self.net.carries(leader, host, PortKind::Control) {
                let state = self.control.state.clone();
                self.after(latency, Event::StateArrives { host, state });
            }
        }
    }
}
