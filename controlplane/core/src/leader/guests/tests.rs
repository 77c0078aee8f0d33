//! Simulates hosts with a protected guest under random faults, with the real leases, decisions and commands.
//!
//! `XSAN_SEEDS` gives a campaign more seeds.

use std::collections::VecDeque;
use std::time::Duration;

use xsan_formats::ids::VolumeId;
use xsan_formats::proto::{HostPhase, SetHostPhase};

use super::*;
use crate::leader::Term;
use crate::lease::Beat;
use crate::sample;
use crate::sample::guests::{UUID, add_guest, hold, report, step};
use crate::state::command::{EndHold, NewVolume, Reply, SettingsChange};
use crate::timing::{BEAT_INTERVAL, GUEST_RESTART_DELAY_MIN as DELAY, RaftTiming};

const NODES: u32 = 3;
const VM: VolumeId = VolumeId(1);
/// The delay, in steps of one beat.
const DELAY_STEPS: u64 = (DELAY.as_millis() / BEAT_INTERVAL.as_millis()) as u64;

struct Host {
    /// It may be old.
    state: ClusterState,
    /// The step at which its links work again.
    cut_until: u64,
    lease: BootTime,
    leased: BootTime,
    /// The run of its QEMU, and whether that is paused.
    qemu: Option<(u64, bool)>,
}

struct World {
    state: ClusterState,
    term: Term,
    contacts: Contacts,
    hosts: Vec<Host>,
    /// The commands of the last decision, and the step at which they commit.
    committing: Option<(u64, VecDeque<Command>)>,
    no_quorum_until: u64,
    step: u64,
    random: u64,
    restarts: usize,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut state = ClusterState::default();
        (1..=NODES).for_each(|node| sample::add_node(&mut state, node));
        state.apply(&Command::CreateVolume(
            NewVolume { group_count: 1, ..sample::new_volume("vm", 3) }.into(),
        ));
        state.apply(&Command::ChangeSettings(
            SettingsChange { guest_restart_delay: Some(DELAY), ..Default::default() }.into(),
        ));
        add_guest(&mut state, UUID, "vm", 1);
        let host = |node| Host {
            state: state.clone(),
            cut_until: 0,
            lease: BootTime(0),
            leased: BootTime(0),
            qemu: (node == 1).then_some((1, false)),
        };
        let timing = RaftTiming::new(Duration::from_secs(1));
        Self {
            hosts: (1..=NODES).map(host).collect(),
            state,
            term: Term::new(BootTime(0), timing.leader_grace()),
            contacts: Contacts::new(NodeId(1), timing),
            committing: None,
            no_quorum_until: 0,
            step: 0,
            random: seed,
            restarts: 0,
        }
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random =
            self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) % end
    }

    fn now(&self) -> BootTime {
        BootTime(0) + BEAT_INTERVAL * self.step as u32
    }

    fn guest(&self) -> &GuestRecord {
        self.state.guests().get(UUID).expect("it is never undefined")
    }

    /// Half of the cuts end about when the restart is due.
    fn inject(&mut self) {
        let node = if self.below(2) == 0 { self.guest().node } else { 1 + self.below(NODES.into()) as u32 };
        let length =
            if self.below(2) == 0 { DELAY_STEPS + self.below(16) } else { self.below(3 * DELAY_STEPS) };
        match self.below(300) {
            0..3 if self.hosts.iter().all(|host| host.cut_until <= self.step) => {
                let dies = self.below(3) == 0;
                let host = &mut self.hosts[node as usize - 1];
                host.cut_until = self.step + length;
                host.qemu.take_if(|_| dies);
            }
            3 => self.no_quorum_until = self.step + length,
            // A new leader commits the entries of its predecessor first, or never.
            4 => {
                for command in
                    self.committing.take().filter(|_| length % 2 == 0).into_iter().flat_map(|(_, all)| all)
                {
                    self.state.apply(&command);
                }
                self.term = Term::new(self.now(), RaftTiming::new(Duration::from_secs(1)).leader_grace());
            }
            _ => {}
        }
    }

    fn run_host(&mut self, node: u32) {
        let (now, id, has_quorum) = (self.now(), NodeId(node), self.step >= self.no_quorum_until);
        let host = &mut self.hosts[node as usize - 1];
        let is_linked = self.step >= host.cut_until;
        if is_linked {
            host.state = self.state.clone();
            let (incarnation, map_version) = (self.state.registered(id), self.state.version());
            let beat = Beat { node: id, incarnation, stopped: None, sent: now, map_version, heard: now };
            self.contacts.on_beat(now, &beat, None);
            if let Some(grant) = self.term.on_beat(now, &self.state, &beat, has_quorum).grant {
                host.lease = host.lease.max(now + grant.length);
            }
        }
        let record = host.state.guests().get(UUID).expect("it is never undefined").clone();
        let is_lost = |run| host.state.holds().of_run(VM, id, run).is_some_and(|hold| hold.is_lost);
        host.qemu.take_if(|(run, _)| is_lost(*run) && record.node != node);
        if now < host.lease {
            host.leased = now;
        }
        host.qemu
            .iter_mut()
            .for_each(|(_, is_paused)| *is_paused = must_pause(now, host.leased, &host.state));
        if !is_linked || !has_quorum || host.qemu.is_some() {
            return;
        }
        for run in Vec::from_iter(self.state.holds().at(id).map(|(_, hold)| hold.run)) {
            self.state.apply(&Command::EndHold(EndHold { volume: VM.0, node, run }));
        }
        if record.node == node
            && now < host.lease
            && self.state.apply(&hold(UUID, VM, node, self.step)).0 == Reply::Done
        {
            host.qemu = Some((self.step, false));
            self.state.apply(&report(&self.state, UUID, "vm", node));
        }
    }

    fn lead(&mut self) {
        if self.step < self.no_quorum_until {
            return;
        }
        if let Some((_, commands)) = self.committing.take_if(|(due, _)| *due <= self.step) {
            for command in commands {
                let is_done = self.state.apply(&command).0 == Reply::Done;
                self.restarts += usize::from(is_done && matches!(command, Command::ChangeGuest(_)));
            }
            self.term.on_committed();
        }
        if self.committing.is_none() {
            let commands = self.term.decide(self.now(), &self.state, &BTreeSet::new(), &self.contacts);
            match commands.is_empty() {
                true => self.term.on_committed(),
                false => self.committing = Some((self.step + self.below(8), commands.into())),
            }
        }
    }

    fn run(&mut self, steps: u64, has_faults: bool) -> Result<(), &'static str> {
        for _ in 0..steps {
            self.step += 1;
            if has_faults {
                self.inject();
            }
            (1..=NODES).for_each(|node| self.run_host(node));
            self.lead();
            let runs = (1..).zip(&self.hosts).filter_map(|(node, host)| Some((NodeId(node), host.qemu?)));
            for (node, (run, is_paused)) in runs.filter(|(node, _)| node.0 != self.guest().node) {
                if self.state.holds().of_run(VM, node, run).is_some_and(|hold| !hold.is_lost) {
                    return Err("a replaced run can write");
                } else if !is_paused {
                    return Err("a replaced run is on the network");
                }
            }
        }
        Ok(())
    }

    fn running(&self) -> Vec<u32> {
        (1..)
            .zip(&self.hosts)
            .filter(|(_, host)| matches!(host.qemu, Some((_, false))))
            .map(|(node, _)| node)
            .collect()
    }
}

/// Returns the number of restarts.
fn run(seed: u64) -> Result<usize, &'static str> {
    let mut world = World::new(seed);
    world.run(600, true)?;
    world.run(5 * DELAY_STEPS, false)?;
    (world.running() == [world.guest().node])
        .then_some(world.restarts)
        .ok_or("the guest does not run in the end")
}

#[test]
fn two_runs_never_meet_and_one_runs_in_the_end() {
    let seeds = std::env::var("XSAN_SEEDS").map_or(100, |text| text.parse().expect("a number"));
    let restarts: usize =
        (0..seeds).map(|seed| run(seed).unwrap_or_else(|why| panic!("seed {seed}: {why}"))).sum();
    assert!(restarts as u64 > seeds / 2, "only {restarts} restarts");
}

#[test]
fn the_simulation_finds_injected_bugs() {
    for bug in Mutation::ALL.iter().filter(|bug| bug.is_of_guests()) {
        Mutation::inject(Some(*bug));
        let found = (0..300).find(|seed| run(*seed).is_err());
        Mutation::inject(None);
        assert!(found.is_some(), "{bug:?}");
    }
}

#[test]
fn a_dead_host_loses_its_guest_after_the_delay_and_a_clean_stop_or_a_lost_quorum_does_not() {
    let host_after = |fault: fn(&mut World), steps| {
        let mut world = World::new(1);
        world.run(20, false).expect("nothing has failed");
        fault(&mut world);
        world.run(steps, false).expect("the runs do not meet");
        world.guest().node
    };
    let cut = |world: &mut World| world.hosts[0].cut_until = u64::MAX;
    assert_eq!([DELAY_STEPS, DELAY_STEPS + 16].map(|steps| host_after(cut, steps)), [1, 2]);
    let stop = |world: &mut World| {
        world
            .state
            .apply(&Command::SetHostPhase(SetHostPhase { nodes: vec![1], phase: HostPhase::Stopped.into() }));
        world.hosts[0].cut_until = u64::MAX;
    };
    assert_eq!(host_after(stop, 4 * DELAY_STEPS), 1);
    // The restart came between the node's registration and its first lease.
    let start = |world: &mut World| {
        let phase =
            |phase: HostPhase| Command::SetHostPhase(SetHostPhase { nodes: vec![1], phase: phase.into() });
        world.state.apply(&phase(HostPhase::Stopped));
        (world.hosts[0].cut_until, world.hosts[0].qemu) = (world.step + 2 * DELAY_STEPS + 8, None);
        world.run(2 * DELAY_STEPS, false).expect("nothing runs");
        world.state.apply(&phase(HostPhase::Up));
        assert!(!world.state.has_stopped(NodeId(1)));
    };
    assert_eq!(host_after(start, 2 * DELAY_STEPS), 1);
    // The host returns a little after the quorum.
    let outage = |world: &mut World| {
        (world.no_quorum_until, world.hosts[0].cut_until) = (3 * DELAY_STEPS, 3 * DELAY_STEPS + 30)
    };
    assert_eq!(host_after(outage, 5 * DELAY_STEPS), 1);
}

#[test]
fn after_a_start_of_the_cluster_a_host_has_minutes_to_appear() {
    let mut world = World::new(1);
    (world.hosts[0].cut_until, world.hosts[0].qemu) = (u64::MAX, None);
    let steps = (HOST_APPEARS_MAX.as_millis() / BEAT_INTERVAL.as_millis()) as u64;
    let running = [steps, 16].map(|steps| world.run(steps, false).map(|()| world.running()));
    assert_eq!(running, [Ok(vec![]), Ok(vec![2])]);
}

#[test]
fn a_guest_that_does_not_start_tries_each_host_once() {
    let mut world = World::new(1);
    world.run(20, false).expect("nothing has failed");
    world.state.apply(&Command::EndHold(EndHold { volume: VM.0, node: 1, run: 1 }));
    let hosts = [0; 4].map(|_| {
        let node = world.guest().node;
        world.state.apply(&step(&world.state, UUID, node, Step::StartFailed("no".to_owned())));
        for command in world.term.decide(world.now(), &world.state, &BTreeSet::new(), &world.contacts) {
            world.state.apply(&command);
        }
        node
    });
    assert_eq!(hosts, [1, 2, 3, 3]);
}
