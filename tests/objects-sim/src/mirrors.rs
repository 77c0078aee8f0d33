//! Simulates the two sites of a mirror. Each has the shipped cluster state, and takes the steps that it chooses.
//!
//! A seed decides the order of all actions. Proposals and summaries wait, get lost and come twice.
//! Sites lose their power, the link fails, and replaced workers go on writing.
//! At the end the faults stop. The sites must then agree, and a planned failover must succeed.
//!
//! - `site` has the state and the data of one site, and `worker` the copy of a point.
//! - `operator` has the commands of both sites' operators, and `checks` the promises.

mod checks;
mod operator;
mod site;
mod worker;

use std::collections::VecDeque;

use xsan_control_core::state::command::{Command, EndOpen, EndSnapshot};
use xsan_protocol::proto::mirror_command::{Hear, Step};
use xsan_protocol::proto::{MirrorCommand, MirrorRole};

use crate::random::Random;
use crate::{Counts, Event};
use checks::Record;
use site::{MIRROR, NODES, Site};
use worker::Worker;

pub const EVENTS: &[Event] = &[
    Event::PowerLost,
    Event::MessageLost,
    Event::MessageDoubled,
    Event::LateIoRefused,
    Event::PointReceived,
    Event::TransferResumed,
    Event::PlannedFailover,
    Event::FailoverUndone,
    Event::ForcedInTransfer,
    Event::BothWritable,
    Event::Rejoined,
];

const ACTIONS: u64 = 4000;

/// A step that was chosen in a term, and is committed later.
#[derive(Clone)]
struct Proposal {
    site: usize,
    term: u64,
    step: Step,
}

struct World {
    random: Random,
    is_traced: bool,
    counts: Counts,
    sites: [Site; 2],
    unix_ms: u64,
    is_linked: bool,
    /// One in so many proposals gets lost, and as many come twice.
    loss: u64,
    /// Each entry is one caller, who stops at the first refusal.
    callers: Vec<VecDeque<Proposal>>,
    workers: Vec<Worker>,
    record: Record,
}

pub fn run(seed: u64, is_traced: bool) -> Counts {
    let random = Random::new(seed);
    let mut world = World {
        loss: random.pick(&[0, 10, 40]),
        random,
        is_traced,
        counts: Counts::new(),
        sites: [Site::new(0), Site::new(1)],
        unix_ms: xsan_control_core::sample::NOW_UNIX_MS,
        is_linked: true,
        callers: Vec::new(),
        workers: Vec::new(),
        record: Record::default(),
    };
    world.create_mirror();
    let (faults, commands) = (world.random.pick(&[30, 100, 400]), world.random.pick(&[15, 60, 200]));
    for _ in 0..ACTIONS {
        let site = world.random.below(2) as usize;
        if world.random.one_in(faults) {
            world.fail(site);
        } else if world.random.one_in(commands) {
            world.command(site);
        } else if world.random.one_in(8) {
            world.write(site);
        } else {
            world.act(site);
        }
    }
    (world.loss, world.is_linked) = (0, true);
    world.sites.iter_mut().for_each(|site| site.is_up = true);
    world.settle();
    world.counts
}

impl World {
    fn count(&mut self, event: Event) {
        self.trace(|| format!("{event:?}"));
        *self.counts.entry(event).or_default() += 1;
    }

    fn trace(&self, line: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>7} ms  {:.300}", self.unix_ms - xsan_control_core::sample::NOW_UNIX_MS, line());
        }
    }

    fn reaches_peer(&self, site: usize) -> bool {
        self.is_linked && self.sites[1 - site].is_up
    }

    fn fail(&mut self, site: usize) {
        if !self.is_linked || !self.sites[site].is_up {
            (self.is_linked, self.sites[site].is_up) = (true, true);
        } else if self.random.one_in(3) {
            self.is_linked = false;
        } else if self.random.one_in(2) {
            self.count(Event::PowerLost);
            self.sites[site].lose_power(&self.random);
            self.workers.retain(|worker| worker.site != site);
        } else {
            // The leader misses a node for a moment, whose worker lives on.
            self.choose_step(site, &[self.random.pick(&NODES)]);
        }
    }

    fn write(&mut self, site: usize) {
        if self.sites[site].is_up {
            self.record.writes += 1;
            self.sites[site].write_as_client(self.record.writes, &self.random);
        }
    }

    /// One action of a site's leader, of a worker or of the network.
    fn act(&mut self, site: usize) {
        self.unix_ms += self.random.below(100);
        match self.random.below(10) {
            0..=3 => self.deliver(),
            _ if !self.sites[site].is_up => {}
            4 => self.hear(site),
            5 => self.choose_step(site, &NODES),
            6 => self.end_waits(site),
            _ => self.work(site),
        }
    }

    fn propose(&mut self, site: usize, step: Step) {
        self.callers.push([Proposal { site, term: self.sites[site].term(), step }].into());
    }

    fn choose_step(&mut self, site: usize, workers: &[u32]) {
        let own = &self.sites[site];
        if let Some(step) = own.mirror().and_then(|mirror| own.state.due_step(mirror, self.unix_ms, workers))
        {
            self.propose(site, step);
        }
    }

    /// The step with which a site learns its peer's present summary.
    fn summary_for(&self, site: usize) -> Option<Step> {
        let peer = &self.sites[1 - site];
        let summary =
            peer.mirror().filter(|_| self.reaches_peer(site)).map(|mirror| peer.state.summary(mirror));
        summary.is_some().then(|| Step::Hear(Hear { peer: site::NAMES[1 - site].into(), summary }))
    }

    fn hear(&mut self, site: usize) {
        let silence = || (!self.reaches_peer(site)).then(|| Step::SetLinkProblem("no answer".into()));
        if let Some(step) = self.summary_for(site).or_else(silence) {
            self.propose(site, step);
        }
    }

    /// Ends the oldest open and the oldest request for snapshots, as the leader does once all nodes know its map.
    fn end_waits(&mut self, site: usize) {
        if let Some(claim) = self.sites[site].state.claims().first() {
            let (volume, node) = (claim.volume.0, claim.node.map_or(0, |node| node.0));
            self.commit(
                site,
                &Command::EndOpen(EndOpen { volume, node, owner: claim.owner.clone(), granted: true }),
            );
        }
        if let Some(freeze) = self.sites[site].state.freezes().first() {
            let end = EndSnapshot { request: freeze.new.request, taken: !self.random.one_in(self.loss) };
            self.commit(site, &Command::EndSnapshot(end));
        }
    }

    /// Commits the next proposal of some caller. The oldest one may wait for very long.
    fn deliver(&mut self) {
        let waiting = self.callers.len() as u64;
        if waiting == 0 || waiting == 1 && self.loss > 0 && !self.random.one_in(8) {
            return;
        }
        let first = u64::from(waiting > 1 && self.loss > 0 && !self.random.one_in(60));
        let mut caller = self.callers.remove((first + self.random.below(waiting - first)) as usize);
        let proposal = caller.pop_front().expect("a caller has a proposal");
        if !self.sites[proposal.site].is_up || self.random.one_in(self.loss) {
            return self.count(Event::MessageLost);
        } else if self.random.one_in(self.loss) {
            self.count(Event::MessageDoubled);
            self.callers.push([proposal.clone()].into());
        }
        if self.commit_step(proposal) && !caller.is_empty() {
            self.callers.push(caller);
        }
    }

    fn commit_step(&mut self, Proposal { site, term, step }: Proposal) -> bool {
        let request = self.random.below(u64::MAX) + 1;
        let step = Some(step);
        let command = MirrorCommand {
            id: MIRROR,
            term,
            unix_ms: self.unix_ms,
            request,
            default_replica_count: 1,
            step,
        };
        self.commit(site, &Command::ChangeMirror(Box::new(command)))
    }

    /// Returns whether the command was accepted.
    fn commit(&mut self, site: usize, command: &Command) -> bool {
        let before = self.sites[site].state.clone();
        let result = self.sites[site].apply(command).map(drop);
        if self.sites[site].state.version() != before.version() || result.is_err() {
            self.trace(|| format!("{}: {result:?} {command:?}", self.sites[site].describe()));
            self.check(site, &before, command);
        }
        result.is_ok()
    }

    fn role(&self, site: usize) -> Option<MirrorRole> {
        self.sites[site].mirror().map(|mirror| mirror.role())
    }
}
