//! The operators of both sites. They give any command at any time, and each can stop between two of its commits.

use std::collections::VecDeque;

use xsan_control_core::sample;
use xsan_control_core::state::command::{Command, NewVolume, RenameVolume};
use xsan_protocol::proto::mirror_command::{Add, Create, ForcePromotion, Step};
use xsan_protocol::proto::{MirrorRole, MirrorSelection, MirrorSettingsChange};

use super::site::NAMES;
use super::{Proposal, World};

/// A goal must be reached within this many actions once the faults have stopped.
const PATIENCE: u64 = 20_000;

fn selection(names: &[&str]) -> MirrorSelection {
    MirrorSelection {
        volumes: names.iter().map(|name| (*name).to_owned()).collect(),
        ..MirrorSelection::default()
    }
}

fn addition(names: &[&str]) -> Add {
    Add { selection: Some(selection(names)), ..Add::default() }
}

fn pause(is_paused: bool) -> Step {
    Step::Set(MirrorSettingsChange { is_paused: Some(is_paused), ..MirrorSettingsChange::default() })
}

impl World {
    fn create_volume(&mut self, site: usize, name: &str) {
        let new = NewVolume { request: self.random.below(u64::MAX), ..sample::new_volume(name, 1) };
        assert!(self.commit(site, &Command::CreateVolume(new.into())));
    }

    pub(super) fn create_mirror(&mut self) {
        let names = ["data", "log"];
        names.iter().for_each(|name| self.create_volume(0, name));
        let settings = Some(MirrorSettingsChange { every_ms: Some(1000), ..MirrorSettingsChange::default() });
        let new =
            Create { name: "db".into(), peer: NAMES[1].into(), settings, members: Some(addition(&names)) };
        assert!(self.commit_step(Proposal { site: 0, term: 0, step: Step::Create(new) }));
    }

    pub(super) fn command(&mut self, site: usize) {
        let Some(mirror) = self.sites[site].mirror().filter(|_| self.sites[site].is_up) else {
            return;
        };
        let any_point = (!mirror.points.is_empty()).then(|| self.random.pick(&mirror.points).id());
        let step = match self.random.below(16) {
            0..=4 => return self.hand_over(site),
            5 => return self.force(site, self.random.one_in(2)),
            6..=8 => return self.rejoin(site),
            9 => pause(self.random.one_in(4)),
            10 => {
                let (keep, keep_for_ms) =
                    (Some(self.random.pick(&[1, 3])), Some(self.random.pick(&[0, 20_000])));
                Step::Set(MirrorSettingsChange { keep, keep_for_ms, ..MirrorSettingsChange::default() })
            }
            11 if mirror.role() == MirrorRole::Primary && mirror.members.len() < 4 => {
                let name = format!("extra-{}", self.unix_ms);
                self.unix_ms += 1;
                self.create_volume(site, &name);
                Step::Add(addition(&[&name]))
            }
            12 if mirror.members.len() > 2 => {
                Step::Remove(selection(&[self.sites[site].state.member_name(&mirror.members[2])]))
            }
            13 => Step::Forget(any_point.unwrap_or_default()),
            14 => Step::Rehearse(any_point.unwrap_or_default()),
            _ => Step::EndRehearsal(true),
        };
        self.propose(site, step);
    }

    /// Returns the peer's term, if the site has heard the peer just now.
    fn hear_now(&mut self, site: usize) -> Option<u64> {
        let step = self.summary_for(site)?;
        self.commit_step(Proposal { site, term: 0, step }).then(|| self.sites[1 - site].term())
    }

    /// `mirror promote`.
    fn hand_over(&mut self, site: usize) {
        let Some(term) = self.hear_now(site).filter(|term| *term == self.sites[site].term()) else { return };
        let demote = Proposal { site: 1 - site, term, step: Step::Demote(false) };
        match self.role(site).zip(self.role(1 - site)) {
            Some((MirrorRole::Standby, MirrorRole::Primary | MirrorRole::Demoted)) => {
                self.callers.push([demote, Proposal { site, term, step: Step::AwaitPromotion(true) }].into());
            }
            Some((MirrorRole::Demoted, MirrorRole::Standby)) => self.callers.push([demote].into()),
            _ => {}
        }
    }

    /// `mirror promote --force`.
    fn force(&mut self, site: usize, may_be_old: bool) {
        let heard = self.hear_now(site);
        let own = &self.sites[site];
        let Some(mirror) = own.mirror().filter(|mirror| mirror.role() != MirrorRole::Primary) else { return };
        let points = Vec::from_iter(own.state.usable_points(mirror).map(|point| point.id()));
        let point = match points.last() {
            _ if mirror.role() != MirrorRole::Standby => 0,
            Some(_) if may_be_old => self.random.pick(&points),
            Some(newest) => *newest,
            None => return,
        };
        let step = Step::ForcePromotion(ForcePromotion { point, peer_term: heard.unwrap_or(0) });
        let mut caller = VecDeque::from_iter(heard.map(|term| Proposal {
            site: 1 - site,
            term,
            step: Step::Demote(true),
        }));
        caller.push_back(Proposal { site, term: mirror.term, step });
        self.callers.push(caller);
    }

    /// `mirror rejoin`.
    fn rejoin(&mut self, site: usize) {
        if self.hear_now(site).is_some() {
            self.propose(site, Step::Rejoin(true));
        }
    }

    /// Lets both sites act until the goal is reached. `help` is the operator, who looks now and then.
    fn wait_for(&mut self, goal: &str, is_reached: impl Fn(&Self) -> bool, help: impl Fn(&mut Self)) {
        for action in 0..PATIENCE {
            if self.callers.is_empty() && is_reached(self) {
                return;
            } else if action % 300 == 299 {
                help(self);
            }
            self.act(self.random.below(2) as usize);
        }
        panic!("the sites never {goal}: {:?}", self.sites.each_ref().map(|site| site.mirror()));
    }

    /// The primary, if the other site is its standby.
    pub(super) fn agreed_primary(&self) -> Option<usize> {
        let is_primary = |site: &usize| {
            (self.role(*site), self.role(1 - site)) == (Some(MirrorRole::Primary), Some(MirrorRole::Standby))
        };
        (0..2).find(is_primary).filter(|_| self.sites[0].term() == self.sites[1].term())
    }

    /// Follows the runbook. Force is used only after an earlier command with force.
    fn repair(&mut self) {
        let with = |role| (0..2).find(|site| self.role(*site) == Some(role));
        match (with(MirrorRole::Primary), with(MirrorRole::Diverged), with(MirrorRole::Demoted)) {
            (Some(_), Some(site), _) => self.rejoin(site),
            (None, Some(site), _) => self.force(site, false),
            (None, None, Some(site)) => self.hand_over(if self.random.one_in(2) { site } else { 1 - site }),
            _ => {}
        }
    }

    /// A forced failover can bring back a member that has left the other site, where its name is then taken.
    fn free_names(&mut self, site: usize) {
        let state = self.sites[site].state.clone();
        let ordinary = state.map().volumes.values().filter(|one| state.mirrors().of(one.id).is_none());
        for volume in ordinary.filter(|one| one.name.starts_with("extra") && one.snapshot_of.is_none()) {
            if !volume.attached_nodes.is_empty() {
                sample::close(&mut self.sites[site].state, &volume.name, 1);
            }
            let name = format!("former-{}", volume.id.0);
            self.commit(site, &Command::RenameVolume(RenameVolume { volume: volume.id.0, name }));
        }
    }

    pub(super) fn settle(&mut self) {
        self.wait_for("end their calls", |world| world.role(1).is_some(), |_| {});
        (0..2).for_each(|site| self.propose(site, pause(false)));
        self.wait_for("agree on a primary", |world| world.agreed_primary().is_some(), Self::repair);
        let primary = self.agreed_primary().expect("they agree");
        let (from, to) = (primary, 1 - primary);
        (0..10).for_each(|_| self.write(from));
        let is_copied = |world: &Self| {
            let (source, target) = (&world.sites[from], &world.sites[to]);
            let newest = target.mirror().and_then(|mirror| mirror.history().next_back());
            newest.is_some_and(|point| target.content_in(point) == source.content(&source.state))
        };
        self.wait_for("have the same content", is_copied, |world| world.free_names(to));
        self.wait_for("fail over", |world| world.agreed_primary() == Some(to), |world| world.hand_over(to));
    }
}
