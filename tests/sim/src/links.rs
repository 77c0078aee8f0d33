//! The probes between hosts, and the standing of voters. Both run the real decisions of the control plane.
//!
//! They draw no random numbers. A probe passes at once if its way is open, and fails after `PROBE_WAIT` if not.

use xsan_control_core::lease::Beat;
use xsan_control_core::links::contacts::{Contacts, Role, Standing};
use xsan_control_core::links::prober::{Outcome, Prober, Target};
use xsan_control_core::links::{Plane, Report};
use xsan_control_core::time::BootTime;
use xsan_control_core::timing::{BEAT_AGE_MAX, PROBE_TICK, PROBE_WAIT};
use xsan_formats::ids::NodeId;
use xsan_formats::proto::{LinkFault, PortKind};

use crate::control::timing;
use crate::world::{Event, World};

/// The knowledge of one control process about the links.
pub struct Links {
    prober: Prober,
    /// Probes that will fail, each with its start.
    failing: Vec<(Target, BootTime, LinkFault)>,
    pub contacts: Contacts,
    pub standing: Standing,
    /// When a leader last reached this host.
    led_at: u64,
}

impl Links {
    pub fn new(node: NodeId) -> Self {
        let (prober, failing) = Default::default();
        Self {
            prober,
            failing,
            contacts: Contacts::new(node, timing()),
            standing: Standing::Stands,
            led_at: 0,
        }
    }
}

pub const fn host_of(node: NodeId) -> usize {
    node.0 as usize - 1
}

impl World {
    /// The fault that a probe from `host` would find now.
    pub fn probe(&self, host: usize, to: usize, kind: PortKind) -> Option<LinkFault> {
        let (there, net) = (&self.hosts[to], &self.net);
        match kind {
            PortKind::Beats => {
                let passes = there.control_runs(self.now) && net.sends(host, to) && net.sends(to, host);
                (!passes).then_some(LinkFault::Silent)
            }
            _ if !there.powered || !net.connects(host, to, kind) => Some(LinkFault::Silent),
            PortKind::Control if !there.control.alive => Some(LinkFault::Refused),
            PortKind::Data if there.process.is_none() => Some(LinkFault::Refused),
            _ => net.is_narrow(host, to).then_some(LinkFault::Large),
        }
    }

    /// Whether the probes that precede the demotion of a member pass. The member probes back if it can.
    pub fn link_answers(&self, host: usize, member: usize) -> bool {
        let passes = |from, to, kind| self.probe(from, to, kind).is_none();
        passes(host, member, PortKind::Data)
            && (passes(member, host, PortKind::Data) || !passes(host, member, PortKind::Beats))
    }

    /// One tick of the probers and of the standing, on all hosts.
    pub fn tick_links(&mut self) {
        self.after(PROBE_TICK.as_nanos() as u64, Event::Links);
        for host in 0..self.hosts.len() {
            if self.hosts[host].control_runs(self.now) {
                self.send_probes(host);
                self.update_standing(host);
            }
        }
    }

    fn send_probes(&mut self, host: usize) {
        let this = &mut self.hosts[host];
        let (clock, node, Links { prober, failing, contacts, .. }) =
            (this.clock(self.now), this.node, &mut this.control.links);
        for (target, begun, fault) in
            failing.extract_if(.., |(_, begun, _)| clock.since(*begun) >= PROBE_WAIT)
        {
            prober.on_outcome(target, begun, Outcome::Failed(fault));
        }
        contacts
            .accused(clock)
            .into_iter()
            .for_each(|node| prober.suspect(node, |port| port.plane() == Plane::Control));
        for target in prober.due(clock, &this.control.known, node) {
            let fault = self.probe(host, host_of(target.node), target.kind);
            let links = &mut self.hosts[host].control.links;
            match fault {
                Some(fault) => links.failing.push((target, clock, fault)),
                None => links.prober.on_outcome(target, clock, Outcome::Passed),
            }
        }
    }

    fn update_standing(&mut self, host: usize) {
        let (clock, state) = (self.hosts[host].clock(self.now), self.hosts[host].control.known.clone());
        let leader = self.control.leader.as_ref().filter(|leader| self.has_quorum(leader));
        let role = match leader {
            Some(leader) if leader.host == host => {
                Role::Leads { is_cut_off: leader.decisions.leases().is_cut_off(clock, &state) }
            }
            _ if self.control.leader.as_ref().is_some_and(|leader| leader.host == host) => Role::LeadsAlone,
            Some(leader) if self.net.carries(leader.host, host, PortKind::Control) => {
                self.hosts[host].control.links.led_at = self.now;
                Role::Follows
            }
            _ if self.now < self.hosts[host].control.links.led_at + BEAT_AGE_MAX.as_nanos() as u64 => {
                Role::Follows
            }
            _ => Role::Waits,
        };
        let links = &mut self.hosts[host].control.links;
        let before = std::mem::replace(&mut links.standing, links.contacts.standing(clock, &state, role));
        if links.standing == Standing::Resigns && before != Standing::Resigns {
            self.log(|| format!("host {host} resigns"));
            self.count("leader resigned");
        }
    }

    /// Brings the part of a beat that describes the links to all voters.
    pub fn report_links(&mut self, host: usize, beat: &Beat) {
        let (this, state) = (&self.hosts[host], self.hosts[host].control.known.clone());
        if !this.control_runs(self.now) {
            return;
        }
        let links = &this.control.links;
        let report =
            Report { reach: links.contacts.reach(this.clock(self.now), &state), ..links.prober.report() };
        for voter in state.map().nodes.values().filter(|node| node.voter).map(|node| host_of(node.id)) {
            if self.net.sends(host, voter) && self.hosts[voter].control_runs(self.now) {
                let clock = self.hosts[voter].clock(self.now);
                self.hosts[voter].control.links.contacts.on_beat(clock, beat, Some(report.clone()));
            }
        }
    }
}
