//! Two sites with the shipped cluster state and a mirror, under random commands of all features.
//!
//! Each seed draws from a random subset of the kinds of commands. `rules` is checked after each command.
//! It has no data: `tools/sim mirrors` checks the content of points.
//!
//! Source: Groce et al., "Swarm Testing", ISSTA '12.

mod operator;
mod others;
mod rules;

use std::collections::{BTreeSet, HashSet};
use std::mem::{Discriminant, discriminant};

use xsan_control_core::sample;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, EndOpen, EndSnapshot, Reply};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::command::EndErasure;
use xsan_protocol::proto::mirror_command::{Hear, Step};
use xsan_protocol::proto::{Mirror, MirrorCommand, MirrorRole, TransferPlace, TransferReport};

use crate::history::commands::History;
use rules::Model;
pub use rules::Rule;

const MIRROR: u64 = 7;
const NAMES: [&str; 2] = ["a", "b"];
const ACTIONS: u32 = 120;

struct World {
    sites: [History; 2],
    unix_ms: u64,
    model: Model,
}

/// The result of one seed.
#[derive(Debug, Default)]
pub struct Report {
    pub broken: BTreeSet<Rule>,
    /// The rules that a command has put to the test.
    pub tried: BTreeSet<Rule>,
    /// The kinds of commands that a site has got.
    drawn: HashSet<Discriminant<Command>>,
    /// The commands that have changed each site, and their number when the first rule broke.
    commands: Vec<(usize, Command)>,
    broken_after: Option<usize>,
}

impl Report {
    /// The last commands up to the one that broke a rule.
    pub fn story(&self) -> String {
        let end = self.broken_after.unwrap_or(0);
        let last = self.commands[end.saturating_sub(40)..end].iter();
        Vec::from_iter(
            last.map(|(site, command)| format!("{}: {:.250}", NAMES[*site], format!("{command:?}"))),
        )
        .join("\n")
    }
}

/// Runs one seed with each site at its feature level.
///
/// # Panics
/// The commands break an invariant of the state.
pub fn run(seed: u64, levels: [FeatureLevel; 2]) -> Report {
    let sites = [0, 1].map(|site| operator::found(2 * seed + site as u64, NAMES[1 - site], levels[site]));
    let mut world = World { sites, unix_ms: sample::NOW_UNIX_MS, model: Model::default() };
    world.create_mirror();
    let all = 0..History::KINDS + operator::KINDS + others::KINDS;
    let kinds = Vec::from_iter(all.filter(|_| world.sites[0].coin()));
    for _ in 0..ACTIONS {
        let site = world.sites[0].below(2) as usize;
        match world.sites[site].pick(&kinds) {
            Some(kind @ ..History::KINDS) => {
                if let Some(command) = world.sites[site].draw_kind(kind) {
                    world.commit(site, &command);
                }
            }
            Some(kind) if kind < History::KINDS + operator::KINDS => {
                world.operate(site, kind - History::KINDS)
            }
            Some(kind) => {
                if let Some(command) =
                    others::draw(&mut world.sites[site], kind - History::KINDS - operator::KINDS)
                {
                    world.commit(site, &command);
                }
            }
            None => break,
        }
        if world.sites[0].below(3) == 0 {
            world.lead(site, true);
        }
    }
    for site in &world.sites {
        let loaded = ClusterState::from_image(site.state.image());
        assert!(loaded.as_ref().ok() == Some(&site.state), "seed {seed}: a state does not survive a restart");
    }
    world.model.report
}

impl World {
    fn state(&self, site: usize) -> &ClusterState {
        &self.sites[site].state
    }

    fn mirror(&self, site: usize) -> Option<&Mirror> {
        self.state(site).mirrors().with_id(MIRROR)
    }

    fn role(&self, site: usize) -> MirrorRole {
        self.mirror(site).map_or(MirrorRole::Standby, Mirror::role)
    }

    /// Returns whether the command was accepted.
    fn commit(&mut self, site: usize, command: &Command) -> bool {
        let before = self.state(site).clone();
        let (reply, touched) = self.sites[site].state.apply(command);
        self.model.report.drawn.insert(discriminant(command));
        if !touched.is_empty() {
            if let Err(violation) = self.state(site).check_invariants() {
                panic!("after {command}: {violation}");
            }
            self.model.report.commands.push((site, command.clone()));
            self.model.check(site, (&before, &self.sites[site].state), command);
        }
        if let Reply::Refused(refusal) = &reply {
            self.model.on_refusal(&before, command, &refusal.message);
        }
        !matches!(reply, Reply::Refused(_))
    }

    fn step(&mut self, site: usize, step: Step) -> bool {
        self.unix_ms += 1;
        let command = MirrorCommand {
            id: MIRROR,
            term: self.mirror(site).map_or(0, |mirror| mirror.term),
            unix_ms: self.unix_ms,
            request: self.sites[site].random(),
            default_replica_count: 2,
            step: Some(step),
        };
        self.commit(site, &Command::ChangeMirror(Box::new(command)))
    }

    /// One round of a site's leader and of its worker.
    fn lead(&mut self, site: usize, is_linked: bool) {
        if let Some(theirs) = self.mirror(1 - site).filter(|_| is_linked) {
            let summary = Some(self.state(1 - site).summary(theirs));
            self.step(site, Step::Hear(Hear { peer: NAMES[1 - site].into(), summary }));
        }
        if let Some(step) =
            self.mirror(site).and_then(|own| self.state(site).due_step(own, self.unix_ms, &[1]))
        {
            self.step(site, step);
        }
        if let Some(order) =
            self.mirror(site).and_then(|own| self.state(site).transfer_order(own)).filter(|_| is_linked)
        {
            let place = Some(TransferPlace { index: order.volumes.len() as u32, offset: 0 });
            self.step(
                site,
                Step::Report(TransferReport { appointment: order.appointment, place, ..Default::default() }),
            );
        }
        let state = self.state(site).clone();
        for freeze in state.freezes() {
            self.commit(
                site,
                &Command::EndSnapshot(EndSnapshot { request: freeze.new.request, taken: true }),
            );
        }
        for claim in state.claims() {
            let (volume, node) = (claim.volume.0, claim.node.map_or(0, |node| node.0));
            self.commit(
                site,
                &Command::EndOpen(EndOpen { volume, node, owner: claim.owner.clone(), granted: true }),
            );
        }
        for (volume, since) in
            state.map().volumes.values().filter_map(|one| Some((one.id.0, one.erasing_since?.0)))
        {
            self.commit(site, &Command::EndErasure(EndErasure { volume, since }));
        }
    }

    fn settle(&mut self) {
        [1, 0].repeat(9).into_iter().for_each(|site| self.lead(site, true));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `XSAN_SEEDS` gives a campaign more of them.
    fn reports(levels: [FeatureLevel; 2]) -> impl Iterator<Item = (u64, Report)> {
        let count = std::env::var("XSAN_SEEDS").map_or(150, |text| text.parse().unwrap());
        (0..count).map(move |seed| (seed, run(seed, levels)))
    }

    /// The empty command with this number in `state.proto`.
    fn with_number(number: u32) -> Option<Command> {
        let mut bytes = Vec::new();
        prost::encoding::bytes::encode(number, &Vec::new(), &mut bytes);
        <xsan_protocol::proto::Command as prost::Message>::decode(&bytes[..]).ok()?.body
    }

    #[test]
    fn no_seed_breaks_a_rule() {
        let (mut tried, mut failed, mut story) = (BTreeSet::new(), Vec::new(), String::new());
        let mut missing = Vec::from_iter((1..1000).filter_map(with_number));
        assert!(missing.len() > 100);
        for (seed, report) in reports([FeatureLevel::HIGHEST; 2]) {
            missing.retain(|command| !report.drawn.contains(&discriminant(command)));
            tried.extend(report.tried.iter().copied());
            if !report.broken.is_empty() {
                story = report.story();
                failed.push((seed, report.broken));
            }
        }
        assert!(failed.is_empty(), "{story}\nthese were the commands of the last of these seeds: {failed:?}");
        assert_eq!(Vec::from_iter(tried), Rule::ALL);
        assert_eq!(missing, [], "no seed has drawn these");
    }

    /// At its feature level, the state has none of the fixes.
    #[test]
    fn each_rule_finds_its_fault_in_the_previous_release() {
        let mut broken = BTreeSet::new();
        for (_, report) in reports([FeatureLevel::GUARDS; 2]) {
            broken.extend(report.broken);
            if broken.len() == Rule::ALL.len() {
                break;
            }
        }
        assert_eq!(Vec::from_iter(broken), Rule::ALL);
    }
}
