use std::time::Duration;

use xsan_formats::ids::{GroupId, MapVersion};
use xsan_formats::map::{Group, Member};
use xsan_formats::proto::{LinkFault, PortKind};

use super::contacts::{Contacts, Role, Standing};
use super::prober::{Outcome, Prober, Target};
use super::*;
use crate::leader::Term;
use crate::lease::Beat;
use crate::placement::{Proposal, ProposedChange};
use crate::sample;
use crate::state::command::{Command, DataStarted, GroupChange, SetMaintenance};
use crate::time::BootTime;
use crate::timing::{PROBE_WAIT, RaftTiming};

const fn at(ms: u64) -> BootTime {
    BootTime((100_000 + ms) * 1_000_000)
}

fn contacts(own: u32) -> Contacts {
    Contacts::new(NodeId(own), RaftTiming::new(Duration::from_secs(1)))
}

fn beat(state: &ClusterState, ms: u64, node: u32) -> Beat {
    let (node, map_version) = (NodeId(node), state.version());
    Beat {
        node,
        incarnation: state.registered(node),
        stopped: None,
        sent: at(ms),
        map_version,
        heard: at(ms),
    }
}

fn missing(plane: Plane, nodes: &[u32]) -> Report {
    Report { broken: nodes.iter().map(|node| (plane, NodeId(*node))).collect(), ..Report::default() }
}

#[test]
fn a_report_is_read_only_with_the_nodes_of_its_sender() {
    let state = sample::state(12, 3);
    let report = Report { large: [NodeId(12)].into(), reach: 9, ..missing(Plane::Data, &[2, 12]) };
    let message = report.to_message(&state);
    assert_eq!(Report::from_message(&message, &state), Some(report));
    assert_eq!(Report::from_message(&message, &sample::state(11, 3)), None);
}

/// A prober on node 1, whose probes fail a second after their start.
struct Probing {
    state: ClusterState,
    prober: Prober,
    ms: u64,
    failing: Vec<(Target, BootTime, Outcome)>,
    sent: usize,
}

impl Probing {
    fn new(state: ClusterState) -> Self {
        Self { state, prober: Prober::default(), ms: 0, failing: Vec::new(), sent: 0 }
    }

    /// Runs ticks in which probes of the data port of node 2 have these outcomes. Returns the faults at the end.
    fn run(&mut self, ticks: usize, mut outcome: impl FnMut() -> Outcome) -> Vec<LinkFault> {
        for _ in 0..ticks {
            self.ms += 250;
            let now = at(self.ms);
            for (target, begun, outcome) in self.failing.extract_if(.., |one| now.since(one.1) >= PROBE_WAIT)
            {
                self.prober.on_outcome(target, begun, outcome);
            }
            for target in self.prober.due(now, &self.state, NodeId(1)) {
                self.sent += 1;
                let is_meant = (target.node, target.kind) == (NodeId(2), PortKind::Data);
                match if is_meant { outcome() } else { Outcome::Passed } {
                    failed @ Outcome::Failed(_) => self.failing.push((target, now, failed)),
                    passed => self.prober.on_outcome(target, now, passed),
                }
            }
        }
        self.prober.broken().map(|(_, fault)| fault).collect()
    }
}

#[test]
fn a_port_is_broken_after_two_seconds_in_which_the_prober_ran() {
    let (mut rig, large) = (Probing::new(sample::state(3, 3)), || Outcome::Failed(LinkFault::Large));
    assert_eq!(rig.run(6, large), []);
    rig.ms += 60_000;
    assert_eq!(rig.run(2, large), [], "the prober was paused");
    assert_eq!(rig.run(1, large), [LinkFault::Large]);
    assert_eq!(rig.prober.report(), Report { large: [NodeId(2)].into(), ..missing(Plane::Data, &[2]) });
    assert_eq!(rig.run(200, large), [LinkFault::Large]);
    assert_eq!(rig.run(4, || Outcome::Passed), [], "an outage that has ended is no loss of packets");
}

#[test]
fn a_node_without_traffic_probes_rarely_until_it_has_traffic_or_a_probe_fails() {
    let mut rig = Probing::new(sample::state(3, 3));
    let sent_in_a_minute = |rig: &mut Probing| {
        rig.sent = 0;
        rig.run(240, || Outcome::Passed);
        rig.sent
    };
    rig.prober.set_unused(true);
    let usual = sent_in_a_minute(&mut rig);
    assert!((1..=usual / 15).contains(&sent_in_a_minute(&mut rig)));
    rig.prober.set_unused(false);
    assert_eq!(sent_in_a_minute(&mut rig), usual);
    rig.prober.set_unused(true);
    assert_eq!(rig.run(92, || Outcome::Failed(LinkFault::Silent)), [LinkFault::Silent]);
    assert!(sent_in_a_minute(&mut rig) >= usual);
}

#[test]
fn heavy_loss_is_a_fault_and_light_loss_is_none() {
    for (period, expected) in [(2, &[LinkFault::Lossy][..]), (4, &[])] {
        let (mut rig, mut count) = (Probing::new(sample::state(3, 3)), 0);
        let outcome = || {
            count += 1;
            if count % period == 0 { Outcome::Retransmitted } else { Outcome::Passed }
        };
        assert_eq!(rig.run(60, outcome), expected);
        assert_eq!(rig.run(30, || Outcome::Passed), []);
    }
}

/// The port was never probed again, so no node reported it.
#[test]
fn a_port_that_first_refuses_an_added_probe_becomes_broken() {
    let (mut rig, refused) = (Probing::new(sample::state(3, 3)), || Outcome::Failed(LinkFault::Refused));
    rig.run(4, || Outcome::Passed);
    let port = *Target::all_of(&rig.state, &rig.state.map().nodes[&NodeId(2)]).last().expect("a shard");
    rig.prober.on_outcome(port, at(rig.ms + 1), refused());
    assert_eq!(rig.run(10, refused), [LinkFault::Refused]);
}

#[test]
fn broken_ports_of_shards_leave_probes_for_the_control_port() {
    let mut rig = Probing::new(with_many_shards(2));
    rig.run(80, || Outcome::Passed);
    rig.run(40, || Outcome::Failed(LinkFault::Silent));
    let due = (1..40).flat_map(|tick| rig.prober.due(at(rig.ms + 250 * tick), &rig.state, NodeId(1)));
    assert!(Vec::from_iter(due).iter().any(|target| target.kind == PortKind::Control));
}

fn with_many_shards(node_count: u32) -> ClusterState {
    let mut state = sample::state(node_count, 2);
    for node in state.map().nodes.values().cloned().collect::<Vec<_>>() {
        let mut process = node.data.expect("it has one");
        let replaces = process.incarnation.0;
        (process.incarnation.0, process.shard_ports) = (replaces + 100, (9100..9164).collect());
        let process = Some((&process).into());
        state.apply(&Command::DataStarted(DataStarted {
            node: node.id.0,
            process,
            replaces,
            ..Default::default()
        }));
    }
    state
}

#[test]
fn idle_probes_are_bounded_whatever_the_nodes_and_shards() {
    let mut rig = Probing::new(with_many_shards(40));
    rig.run(40, || Outcome::Passed);
    assert_eq!(rig.sent, 10 * 8 * 7, "eight peers a second, with seven ports each");
    assert!(!rig.run(40, || Outcome::Failed(LinkFault::Silent)).is_empty());
    assert!(rig.prober.broken().count() <= 7, "a node that is down costs few sockets");
}

#[test]
fn reports_about_a_node_that_has_just_returned_do_not_count() {
    let (state, mut contacts) = (sample::state(3, 3), contacts(1));
    let mut failing_after = |times: std::ops::Range<u64>, nodes: &[u32]| {
        for ms in times.clone().step_by(250) {
            for node in nodes {
                let report = missing(Plane::Data, if *node == 1 { &[3] } else { &[] });
                contacts.on_beat(at(ms), &beat(&state, ms, *node), Some(report));
            }
        }
        contacts.failing(at(times.end), &state).len()
    };
    assert_eq!(failing_after(0..5000, &[1, 2]), 0);
    assert_eq!(failing_after(5000..7500, &[1, 2, 3]), 0);
    assert_eq!(failing_after(7500..8500, &[1, 2, 3]), 1);
}

#[test]
fn a_leader_resigns_for_a_voter_that_reaches_more_and_stands_again_if_none_is_elected() {
    let (state, mut contacts) = (sample::state(3, 3), contacts(1));
    let mut standing_after = |times: std::ops::Range<u64>, role| {
        let step = |ms: u64| {
            // From 9 s on, no leader answers.
            let beat = |node| beat(&state, ms.min(8750), node);
            contacts.on_beat(at(ms), &beat(1), Some(missing(Plane::Control, &[3])));
            contacts.on_beat(at(ms), &beat(2), Some(Report { reach: 3, ..Report::default() }));
            contacts.on_beat(at(ms), &beat(3), None);
            contacts.standing(at(ms), &state, role)
        };
        Vec::from_iter(times.step_by(250).map(step)).pop()
    };
    let leads = Role::Leads { is_cut_off: false };
    assert_eq!(standing_after(0..3000, leads), Some(Standing::Stands));
    assert_eq!(standing_after(3000..3250, leads), Some(Standing::Resigns));
    assert_eq!(standing_after(3250..4000, Role::LeadsAlone), Some(Standing::Resigns));
    assert_eq!(standing_after(4000..9000, Role::Follows), Some(Standing::Abstains));
    assert_eq!(standing_after(9000..12_000, Role::Waits), Some(Standing::Stands));
    assert_ne!(standing_after(12_000..30_000, leads), Some(Standing::Resigns), "it has just tried that");
}

#[test]
fn a_leader_that_often_lacks_a_quorum_resigns_if_the_others_can_elect() {
    let resigns_at = |heard: &[u32], has_quorum: fn(u64) -> bool| {
        let (state, mut contacts) = (sample::state(3, 3), contacts(1));
        (250..60_000).step_by(250).find(|&ms| {
            heard.iter().for_each(|node| contacts.on_beat(at(ms), &beat(&state, ms, *node), None));
            let role = if has_quorum(ms) { Role::Leads { is_cut_off: false } } else { Role::LeadsAlone };
            contacts.standing(at(ms), &state, role) == Standing::Resigns
        })
    };
    assert_eq!(resigns_at(&[1, 2, 3], |_| false), Some(3000));
    assert_eq!(resigns_at(&[1, 2, 3], |ms| ms % 1000 == 0), Some(4250), "rare answers do not help");
    assert_eq!(resigns_at(&[1, 2, 3], |ms| ms % 15_000 >= 2000), None, "short outages are forgotten");
    assert_eq!(resigns_at(&[1, 2], |_| false), None, "its silence would only delay the quorum");
}

/// The two ends of a broken link succeeded each other as leaders.
#[test]
fn a_voter_does_not_stand_while_a_leader_answers_the_others() {
    let (state, mut contacts) = (sample::state(3, 3), contacts(1));
    let mut standing_at = |ms: u64| {
        contacts.on_beat(at(ms), &beat(&state, ms.min(10_000), 2), None);
        contacts.standing(at(ms), &state, Role::Waits)
    };
    let abstains = (0..15_000).step_by(250).filter(|ms| standing_at(*ms) == Standing::Abstains);
    assert_eq!(Vec::from_iter(abstains), Vec::from_iter((500..11_000).step_by(250)));
}

/// Node 1 leads three nodes with clients on each, and commits its decisions.
struct Leading {
    state: ClusterState,
    term: Term,
    contacts: Contacts,
    ms: u64,
}

impl Leading {
    fn new() -> Self {
        Self::with_replicas(3)
    }

    fn with_replicas(replica_count: u8) -> Self {
        let mut state = sample::state(3, replica_count);
        (1..=3).for_each(|node| sample::open(&mut state, "vm", node));
        Self { state, term: Term::new(at(0), Duration::from_secs(2)), contacts: contacts(1), ms: 0 }
    }

    /// Lets time pass, while the data ports between these pairs of nodes are closed.
    fn run(&mut self, ms: u64, cut: &[[u32; 2]]) {
        for _ in 0..ms / 250 {
            self.ms += 250;
            for node in 1..=3 {
                let others =
                    cut.iter().filter(|pair| pair.contains(&node)).map(|pair| pair[0] + pair[1] - node);
                let (beat, report) =
                    (beat(&self.state, self.ms, node), missing(Plane::Data, &Vec::from_iter(others)));
                self.contacts.on_beat(at(self.ms), &beat, Some(report));
                self.term.on_beat(at(self.ms), &self.state, &beat, true);
            }
            for command in self.term.decide(at(self.ms), &self.state, &BTreeSet::new(), &self.contacts) {
                self.state.apply(&command);
            }
            self.term.on_committed();
        }
    }

    /// The nodes that lead some group, and those that act in some group.
    fn roles(&self) -> [Vec<u32>; 2] {
        let groups = || self.state.map().groups.values();
        let primaries = BTreeSet::from_iter(groups().filter_map(|group| group.primary));
        let acting = BTreeSet::from_iter(groups().flat_map(|group| group.acting()).map(|member| member.node));
        [primaries, acting].map(|nodes| nodes.into_iter().map(|node| node.0).collect())
    }
}

#[test]
fn a_third_node_takes_the_primaries_and_a_node_without_links_is_isolated() {
    let mut rig = Leading::new();
    rig.run(6000, &[[1, 2]]);
    assert_eq!(rig.roles(), [vec![3], vec![1, 2, 3]]);
    assert!(rig.state.distrust().isolated.is_empty());
    rig.run(3000, &[[1, 2], [2, 3]]);
    assert_eq!(rig.roles(), [vec![3], vec![1, 3]]);
    assert_eq!(rig.state.distrust().isolated, [NodeId(2)].into());
    let loaded = ClusterState::from_image(rig.state.image()).expect("the image is complete");
    assert_eq!(loaded.distrust(), rig.state.distrust());
}

/// The primary got the group back at once, although its disk stood still.
#[test]
fn a_primary_that_hands_over_is_not_chosen_again_for_its_links() {
    let mut rig = Leading::new();
    rig.run(6000, &[[1, 2]]);
    let group = rig.state.map().groups.values().next().expect("a group").clone();
    let (id, epoch, node) = (group.id, group.epoch, NodeId(3));
    rig.term.on_proposals([Proposal { group: id, epoch, node, change: ProposedChange::Demote }]);
    rig.run(3000, &[]);
    assert_ne!(rig.state.map().groups[&id].primary, Some(node));
}

/// Only the newcomer reached both other members, but it may not lead yet. The groups waited for good.
#[test]
fn a_node_is_isolated_if_a_broken_link_keeps_an_epoch_from_settling() {
    let mut rig = Leading::new();
    let set_third = |state: &mut ClusterState, learner, settle| {
        let change = |group: &Group| GroupChange {
            group: group.id,
            expected: group.epoch,
            primary: Some(NodeId(1)),
            members: Vec::from_iter(
                group.members.iter().map(|one| Member { learner: learner && one.node == NodeId(3), ..*one }),
            ),
            settle,
        };
        let changes = state.map().groups.values().map(change).collect();
        state.apply(&Command::ReconfigureGroups(changes));
    };
    for (learner, settle) in [(false, false), (true, false), (true, true), (false, false)] {
        set_third(&mut rig.state, learner, settle);
    }
    assert!(rig.state.map().groups.values().all(|group| group.newcomers().count() == 1));
    rig.run(6000, &[[1, 2]]);
    assert_eq!(rig.roles(), [vec![1], vec![1, 3]]);
}

/// Node 3 has the only copy of the returned group, and then loses both its links.
///
/// The pool has two replicas, so the group still serves. A stopped group would be equally bad with every choice.
fn with_only_copy_cut_off() -> (Leading, GroupId) {
    let mut rig = Leading::with_replicas(2);
    rig.run(4000, &[]);
    let mut groups = rig.state.map().groups.values();
    let group = groups.find(|group| group.member(NodeId(3)).is_some()).expect("a group").clone();
    let members =
        Vec::from_iter(group.members.iter().map(|one| Member { learner: one.node != NodeId(3), ..*one }));
    let change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(3)),
        members,
        settle: false,
    };
    rig.state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert_eq!(rig.state.map().groups[&group.id].acting().count(), 1);
    rig.run(6000, &[[1, 3], [2, 3]]);
    (rig, group.id)
}

/// One group with its only copy on the node that was cut off made the leader isolate all nodes.
#[test]
fn a_group_that_cannot_be_helped_isolates_no_further_node() {
    let (rig, _) = with_only_copy_cut_off();
    assert_eq!(rig.state.distrust().isolated, [NodeId(3)].into());
}

/// The learner was not promoted because of the distrusted link, so the group stayed on the isolated node.
#[test]
fn an_isolated_primary_gets_a_successor_across_a_distrusted_link() {
    let (mut rig, id) = with_only_copy_cut_off();
    let learner = rig.state.map().groups[&id].learners().next().expect("it has one").node;
    for (node, change) in [(NodeId(3), ProposedChange::Settle), (learner, ProposedChange::Promote)] {
        let epoch = rig.state.map().groups[&id].epoch;
        rig.term.on_proposals(vec![Proposal { group: id, epoch, node, change }]);
        rig.run(1000, &[]);
    }
    assert_eq!(rig.state.distrust().isolated, [NodeId(3)].into());
    assert!(rig.state.map().groups[&id].acting().any(|member| member.node == learner));
}

/// The learner was promoted for the maintenance, and demoted for its links, in turns.
#[test]
fn an_isolated_member_stays_while_another_one_is_in_maintenance() {
    let mut rig = Leading::new();
    rig.run(6000, &[[1, 3], [2, 3]]);
    rig.state.apply(&Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: true }));
    for (node, change) in [(None, ProposedChange::Settle), (Some(NodeId(3)), ProposedChange::Promote)] {
        let proposal = |group: &Group| {
            Some(Proposal { group: group.id, epoch: group.epoch, node: node.or(group.primary)?, change })
        };
        rig.term.on_proposals(Vec::from_iter(rig.state.map().groups.values().filter_map(proposal)));
        rig.run(2000, &[]);
    }
    assert_eq!(rig.roles()[1], [1, 2, 3]);
}

/// Outages of three seconds repeated for good, and each one stalled all clients.
#[test]
fn a_link_that_was_broken_only_for_a_moment_is_distrusted() {
    let mut rig = Leading::new();
    rig.run(5000, &[]);
    rig.run(250, &[[1, 2]]);
    rig.run(2000, &[]);
    assert_eq!(rig.roles()[0], [3]);
}

#[test]
fn each_relapse_doubles_the_time_until_a_link_is_trusted() {
    let mut rig = Leading::new();
    for seconds in [30, 60, 120] {
        rig.run(5000, &[[1, 2]]);
        rig.run(seconds * 1000 - 1000, &[]);
        assert!(!rig.state.distrust().is_empty(), "before {seconds} s");
        rig.run(2000, &[]);
        assert!(rig.state.distrust().is_empty(), "after {seconds} s");
    }
}

/// Its beats passed, so it kept a lease that it could not use. All groups with a replica on it stood still.
#[test]
fn a_node_that_confirms_no_map_gets_no_lease() {
    let Leading { state, mut term, .. } = Leading::new();
    let mut lease_at = |ms, map_version| {
        let answer = term.on_beat(at(ms), &state, &Beat { map_version, ..beat(&state, ms, 3) }, true);
        answer.grant.is_some_and(|grant| !grant.length.is_zero())
    };
    assert!((0..2000).step_by(250).all(|ms| lease_at(ms, MapVersion(1))));
    assert!(!lease_at(2000, MapVersion(1)));
    assert!(lease_at(2250, state.version()));
}
