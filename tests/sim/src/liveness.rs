//! The liveness mode: a fault of the network stays, and the clients that the plan names must finish in time.
//!
//! Other runs end their faults before they check progress, so they cannot find a cluster that never adapts.

use std::collections::BTreeMap;

use xsan_formats::proto::PortKind;

use crate::network::SILENCE_MAX;
use crate::plan::lasting::{Excused, Lasting, Packets, Way};
use crate::plan::{MS, SECOND};
use crate::world::{Event, World};

/// The longest wait of a client, and the longest one if the leader changes.
const STALL_MAX: u64 = 10 * SECOND;
const STALL_WITH_ELECTION_MAX: u64 = 15 * SECOND;
const LOOK_INTERVAL: u64 = 250 * MS;

impl World {
    /// Runs the clients under the fault, and checks them.
    pub fn run_lasting(&mut self, lasting: Lasting) -> Result<(), String> {
        self.open_everywhere()?;
        self.start_clients();
        self.workload.running = true;
        let calm_until = self.now + 4 * SECOND + self.random.below(SECOND);
        self.run_for(calm_until)?;
        let (victim, peers) = self.choose_ends(lasting);
        self.log(|| format!("the fault begins at host {victim}, towards {peers:?}: {lasting:?}"));
        let (term, end) = (self.leader_term(), self.now + self.plan.part_ns);
        if self.plan.weights.snapshot > 0 {
            self.after(1, Event::Fault);
        }
        (self.no_faults_until, self.faults_end) = (0, u64::MAX);
        let (mut stalls, mut next_change, mut is_broken) = (BTreeMap::new(), self.now, false);
        while self.now < end {
            if self.now >= next_change {
                is_broken = !is_broken || lasting.packets != Packets::Flapping;
                next_change = self.now + self.set_fault(lasting, victim, &peers, is_broken);
            }
            if lasting.stops_victim && self.now + 12 * SECOND > end && self.hosts[victim].powered {
                self.power_off(victim);
            }
            self.run_for(self.now + LOOK_INTERVAL)?;
            for (host, stall) in self.gateways.take_stalls(self.now) {
                let longest = stalls.entry(host).or_insert(0);
                *longest = stall.max(*longest);
            }
        }
        let limit = if self.leader_term() == term { STALL_MAX } else { STALL_WITH_ELECTION_MAX };
        stalls.retain(|_, stall| *stall > limit);
        let is_excused = match lasting.excused(self.plan.replica_count) {
            Excused::None => stalls.is_empty(),
            Excused::Victim => stalls.keys().all(|host| *host == victim),
            Excused::OneEnd => [victim, peers[0]].iter().any(|end| stalls.keys().all(|host| host == end)),
        };
        if !is_excused {
            return Err(format!(
                "with host {victim} as the victim, clients wait too long (ns by host): {stalls:?}"
            ));
        }
        self.check_copies(lasting)?;
        self.power_on(victim);
        Ok(())
    }

    fn leader_term(&self) -> Option<u64> {
        self.control.leader.as_ref().map(|leader| leader.term)
    }

    fn choose_ends(&mut self, lasting: Lasting) -> (usize, Vec<usize>) {
        let leader = self.control.leader.as_ref().expect("a calm cluster has a leader").host;
        let mut others = Vec::from_iter((0..self.hosts.len()).filter(|host| *host != leader));
        let victim = if lasting.victim_leads { leader } else { others[self.random.index(others.len())] };
        others = Vec::from_iter((0..self.hosts.len()).filter(|host| *host != victim));
        (victim, if lasting.is_to_one { vec![others[self.random.index(others.len())]] } else { others })
    }

    /// Breaks or repairs the links. Returns the time until the next call.
    fn set_fault(&mut self, lasting: Lasting, victim: usize, peers: &[usize], is_broken: bool) -> u64 {
        for &peer in peers {
            let ways = [(peer, victim, Way::Out), (victim, peer, Way::In)];
            for (from, to, _) in ways.into_iter().filter(|(.., other)| *other != lasting.way) {
                match lasting.packets {
                    Packets::Port(kind) => self.close_port(from, to, kind),
                    Packets::Connections => {
                        [PortKind::Control, PortKind::Data]
                            .into_iter()
                            .for_each(|kind| self.close_port(from, to, kind));
                    }
                    Packets::Large => self.narrow(from, to),
                    Packets::All | Packets::Flapping if is_broken => self.block(from, to),
                    Packets::All | Packets::Flapping => self.unblock(from, to),
                }
            }
        }
        if lasting.packets == Packets::Flapping {
            SECOND + self.random.below(6 * SECOND)
        } else {
            SILENCE_MAX
        }
    }

    /// Checks that a broken link with a third node beside it has cost no copy.
    fn check_copies(&self, lasting: Lasting) -> Result<(), String> {
        let must_keep =
            lasting.excused(self.plan.replica_count) == Excused::None && lasting.packets != Packets::Flapping;
        match self
            .control
            .state
            .groups()
            .find(|(pool, group)| group.acting().count() < usize::from(pool.replica_count))
        {
            Some((_, group)) if must_keep => {
                Err(format!("a group has lost a copy to one broken link: {group:?}"))
            }
            _ => Ok(()),
        }
    }
}
