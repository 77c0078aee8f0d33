//! Faults of the cluster under test, and the controller that reacts to them.
//!
//! The controller is a small model of the control plane: it changes groups by the same rules.

use xsan_formats::ids::{BlockKey, BootId, GroupId, Incarnation, NodeId};
use xsan_formats::map::{Group, Member};

use super::{Cluster, GROUPS, MS, NODES, group_id, pair};
use crate::replication::Change;
use crate::store::StoreError;

impl Cluster {
    pub(super) fn break_link(&mut self, a: NodeId, b: NodeId) {
        if !self.down.insert(pair(a, b)) {
            return;
        }
        for (from, to) in [(a, b), (b, a)] {
            self.links.get_mut(&(from, to)).unwrap().clear();
            self.call(from, |replication, store, now_ns, out| {
                replication.on_peer_lost(to, &|_| true, store, now_ns, out)
            });
        }
    }

    pub(super) fn repair_link(&mut self, a: NodeId, b: NodeId) {
        let alive = self.node(a).replication.is_some() && self.node(b).replication.is_some();
        if !alive || !self.down.remove(&pair(a, b)) {
            return;
        }
        for (from, to) in [(a, b), (b, a)] {
            self.call(from, |replication, store, now_ns, out| replication.on_peer_up(to, store, now_ns, out));
        }
    }

    /// Ends the data process of a node. `power`: the whole host loses power.
    pub(super) fn kill(&mut self, id: NodeId, power: bool) {
        if self.node(id).replication.take().is_none() {
            return;
        }
        let requests: Vec<u64> = self
            .outstanding
            .iter()
            .filter(|(_, request)| request.node == id)
            .map(|(number, _)| *number)
            .collect();
        for number in requests {
            let outstanding = self.outstanding.remove(&number).unwrap();
            self.on_failed_request(outstanding);
        }
        for other in (1..=NODES).map(NodeId).filter(|other| *other != id) {
            self.break_link(id, other);
        }
        if power {
            self.node(id).boot.0 += 1000;
        }
        let random = self.random.next();
        for node in &mut self.nodes {
            node.store.repair_all();
        }
        let survivors = |count: usize| (random % (count as u64 + 1)) as usize;
        // The next start of the process recovers the same groups again.
        drop(self.node(id).store.restart(power, survivors));
    }

    pub(super) fn restart(&mut self, id: NodeId) {
        if self.node(id).replication.is_some() {
            return;
        }
        let node = self.node(id);
        node.incarnation.0 += 100;
        let recovered = node.store.restart(false, |count| count);
        self.start_process(id, recovered);
        for other in (1..=NODES).map(NodeId).filter(|other| *other != id) {
            self.repair_link(id, other);
        }
    }

    /// Whether every group keeps its acknowledged but unflushed writes if this node loses power.
    pub(super) fn can_lose_power(&self, id: NodeId) -> bool {
        let is_safe = |group: &Group| {
            group.member(id).is_none_or(|member| member.learner)
                || group.acting().filter(|member| member.node != id).any(|member| self.is_live(member))
        };
        self.groups_active() == usize::from(GROUPS) && self.map.groups.values().all(is_safe)
    }

    pub(super) fn groups_active(&self) -> usize {
        let alive = self.nodes.iter().filter_map(|node| node.replication.as_ref());
        alive.map(|replication| replication.status().groups_active).sum()
    }

    /// Whether the member's data process still runs, without a restart since the map named it.
    pub(super) fn is_live(&self, member: &Member) -> bool {
        let node = &self.nodes[member.node.0 as usize - 1];
        node.replication.is_some() && node.incarnation == member.incarnation
    }

    /// Publishes a map in which the group has a new epoch.
    pub(super) fn publish_group(&mut self, mut group: Group, primary: Option<NodeId>, members: Vec<Member>) {
        let before = group.primary;
        group.epoch = group.epoch.next();
        group.primary = primary;
        group.members = members;
        self.map.version.0 += 1;
        if let Some(before) = before.filter(|before| Some(*before) != primary) {
            self.unconfirmed.insert(group.id, (before, self.map.version));
        }
        self.map.groups.insert(group.id, group);
        // With fewer replicas, a damaged page may be the only copy. So no damage remains.
        for node in &mut self.nodes {
            node.store.repair_all();
        }
        self.publish();
    }

    /// Removes dead members from a group, and adds nodes that run again.
    pub(super) fn replace_dead_members(&mut self, id: GroupId) {
        let group = self.map.groups[&id].clone();
        let (acting, learners): (Vec<Member>, Vec<Member>) =
            group.members.iter().partition(|member| !member.learner);
        let live: Vec<Member> = acting.iter().copied().filter(|member| self.is_live(member)).collect();
        let with_new_process = |member: &Member, learner: bool| {
            let node = &self.nodes[member.node.0 as usize - 1];
            Member { incarnation: node.incarnation, boot_id: node.boot, learner, ..*member }
        };
        let runs = |member: &Member| self.nodes[member.node.0 as usize - 1].replication.is_some();
        let minimum = 2;
        if live.len() == acting.len() {
            let kept: Vec<Member> = learners.iter().copied().filter(|member| self.is_live(member)).collect();
            let mut members = live;
            members.extend(&kept);
            for node in &self.nodes {
                if node.replication.is_some() && !members.iter().any(|member| member.node == node.id) {
                    let store = node.store.id;
                    let new = Member {
                        node: node.id,
                        store,
                        incarnation: Incarnation(0),
                        boot_id: BootId(0),
                        learner: true,
                        damaged: false,
                    };
                    members.push(with_new_process(&new, true));
                }
            }
            if members.len() != group.members.len() || kept.len() != learners.len() {
                let primary = group.primary;
                self.publish_group(group, primary, members);
            }
            return;
        }
        let restarted: Vec<Member> =
            acting.iter().copied().filter(|member| !self.is_live(member) && runs(member)).collect();
        if live.len() >= minimum {
            let kept = group.primary.filter(|primary| live.iter().any(|member| member.node == *primary));
            let primary = kept.or_else(|| live.first().map(|member| member.node));
            let mut members = live;
            members.extend(restarted.iter().map(|member| with_new_process(member, true)));
            members.extend(learners.iter().copied().filter(|member| self.is_live(member)));
            return self.publish_group(group, primary, members);
        }
        let kept_power = |member: &Member| self.nodes[member.node.0 as usize - 1].boot == member.boot_id;
        // Some member must have all acknowledged writes, unless all members have restarted.
        let is_safe = !live.is_empty() || restarted.iter().any(kept_power) || restarted.len() == acting.len();
        if is_safe && live.len() + restarted.len() >= minimum.min(acting.len()) {
            let mut members = live.clone();
            members.extend(restarted.iter().map(|member| with_new_process(member, false)));
            let primary =
                group.primary.filter(|primary| members.iter().any(|member| member.node == *primary));
            let primary = primary.or_else(|| members.first().map(|member| member.node));
            members.extend(learners.iter().copied().filter(|member| self.is_live(member)));
            self.publish_group(group, primary, members);
        }
    }

    /// Carries out the proposals of primaries, by the rules of the control plane.
    pub(super) fn on_proposals(&mut self) {
        for proposal in std::mem::take(&mut self.proposals) {
            let group = self.map.groups[&proposal.group].clone();
            let Some(member) = group.member(proposal.node).copied() else { continue };
            if group.epoch != proposal.epoch || !self.is_live(&member) {
                continue;
            }
            let mut members = group.members.clone();
            let mut primary = group.primary;
            match proposal.change {
                Change::Promote if member.learner => {}
                Change::Renew if member.learner => {
                    self.publish_group(group, primary, members);
                    continue;
                }
                Change::Lead if !member.learner => {
                    let members = group.members.clone();
                    self.publish_group(group, Some(member.node), members);
                    continue;
                }
                Change::Demote | Change::Exclude if !member.learner => {
                    // A former primary must learn that it was replaced before the group continues without it.
                    if let Some((node, version)) = self.unconfirmed.get(&group.id).copied()
                        && node == member.node
                        && self.node(node).map_seen < version
                    {
                        continue;
                    }
                    if primary == Some(member.node) {
                        // Another member becomes primary first. It can propose the same demotion again.
                        let Some(next) = group.acting().find(|other| other.node != member.node) else {
                            continue;
                        };
                        primary = Some(next.node);
                        self.publish_group(group, primary, members);
                        continue;
                    }
                }
                _ => continue,
            }
            for changed in members.iter_mut().filter(|changed| changed.node == member.node) {
                changed.learner = proposal.change != Change::Promote;
            }
            self.publish_group(group, primary, members);
        }
    }

    pub(super) fn cause_fault(&mut self) {
        let a = NodeId(self.random.index(NODES as usize) as u32 + 1);
        let b = NodeId((a.0 + self.random.index(NODES as usize - 1) as u32) % NODES + 1);
        match self.random.index(13) {
            0 => {
                let alive = self.nodes.iter().filter(|node| node.replication.is_some()).count();
                if alive == NODES as usize || (alive > 0 && self.random.one_in(3)) {
                    self.kill(a, false);
                }
            }
            1 if self.random.one_in(2) && self.can_lose_power(a) => self.kill(a, true),
            2..5 => {
                for node in 1..=NODES {
                    if self.random.one_in(2) {
                        self.restart(NodeId(node));
                    }
                }
            }
            5 => self.break_link(a, b),
            6..8 => self.repair_link(a, b),
            8 => {
                let full = self.random.one_in(3).then_some(StoreError::JournalFull);
                self.node(a).store.refusing = full;
            }
            9 if self.is_complete() => {
                let group = group_id(self.random.index(usize::from(GROUPS)) as u16);
                let pages = self.random_pages();
                let keys: Vec<BlockKey> = self.node(a).store.blocks(group).into_keys().collect();
                if !keys.is_empty() {
                    let key = keys[self.random.index(keys.len())];
                    self.node(a).store.damage(group, key, pages.first);
                }
            }
            12 => {
                // Memory is short, and all learners are late.
                self.call(a, |replication, store, now_ns, out| {
                    replication.bound_retained(0, |learner, _| learner.is_running(), store, now_ns, out);
                    replication.bound_learned(0, now_ns + 1000 * MS, out);
                });
            }
            10 if self.random.one_in(2) => {
                // The primary moves to another member, as for balance. The old one continues to act.
                let id = group_id(self.random.index(usize::from(GROUPS)) as u16);
                let group = self.map.groups[&id].clone();
                let next = group
                    .acting()
                    .find(|member| member.node == a && self.is_live(member))
                    .map(|member| member.node);
                if let Some(next) = next.filter(|next| Some(*next) != group.primary) {
                    let members = group.members.clone();
                    self.publish_group(group, Some(next), members);
                }
            }
            _ => {}
        }
    }
}
