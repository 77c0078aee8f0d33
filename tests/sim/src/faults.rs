//! The injected faults, and the random choice between them.
//!
//! Every fault ends by itself or with `end_faults`. A fault is counted when it takes effect.
//!
//! Invariants: faults stay within the limits that XSAN promises to tolerate.
//! - At most the data of one node is lost for good. Runs with cold data also wipe stores: see `keepers`.
//! - A single host loses power only while every group has another live member with all acknowledged writes.
//! - `World::blackout` takes all hosts down at once.
//! - Only one host of a run has damaged data, and never in a run with power loss.

mod attach;
mod devices;
mod keepers;
mod membership;
mod paths;
mod returns;
mod snapshots;

use xsan_dataplane::testing::SimDevice;
use xsan_formats::ids::{NodeId, Seq};
use xsan_formats::map::Group;

use crate::plan::{MS, OUT_MIN, SECOND, US};
use crate::world::{Event, World};

/// The names under which faults are counted. A run of 1,000 seeds must meet each of them.
pub const FAULTS: [&str; 52] = [
    "all hosts down at a checkpoint",
    "all hosts down during destage",
    "all hosts down right after a block has moved",
    "all hosts down right after a durable answer",
    "all hosts down while a new member acts alone",
    "all hosts killed",
    "bit flipped",
    "both processes of a host killed",
    "connection broken",
    "control process killed",
    "data process killed",
    "device failed",
    "device slow",
    "gateway fenced",
    "host back right after a takeover of its groups",
    "host cut off from one or all, both directions",
    "host cut off from one or all, one direction",
    "host excluded from placement",
    "host reported as slow",
    "lost node removed",
    "maintenance ended",
    "maps delayed",
    "member cut off from its primary, with late maps",
    "no space for replicas",
    "node joined",
    "node removed",
    "page unreadable",
    "power of a host lost",
    "power of a primary lost before a new member is settled",
    "power of all hosts lost",
    "processes paused",
    "removal cancelled",
    "scrub found damage",
    "single flush failed",
    "snapshot cloned",
    "snapshot deleted",
    "snapshot not taken",
    "snapshot taken",
    "snapshot thawed before its commit",
    "store failed",
    "store found damaged",
    "write lost by a device",
    "write misdirected by a device",
    "write stable without a flush",
    "volume moved to another pool",
    "move reversed",
    "home moved",
    "move stopped at the fill limit",
    "pool removed",
    "volume opened after others",
    "read served by a local replica",
    "flush left out clean groups",
];
/// Faults and kinds of runs with cold data. A run of 1,000 such seeds must meet each of them.
pub const FAULTS_COLD: [&str; 15] = [
    "run with cold data",
    "run with cold data that packs, encrypts and caches",
    "run with cold data in nearly full stores",
    "run with 2+1",
    "run with 2+2",
    "run with 4+1",
    "run with 4+2",
    "run with plain copies in a tier",
    "all data read without m keepers",
    "keeper replaced",
    "keepers unreachable",
    "requests to keepers late or repeated",
    "scrub under load",
    "store wiped",
    "two stores wiped at once",
];
/// Faults that may be missing in a run of 1,000 seeds.
pub const FAULTS_RARE: [&str; 14] = [
    "device hangs",
    "clone left its family",
    "volume left its family",
    "disk returned",
    "path replaced with operations in flight",
    "pool got a successor",
    "pool got more than 256 groups",
    "move to a successor began",
    "leader resigned",
    "copy in the read cache damaged",
    "store with packed units stopped",
    "store found damaged at the end",
    "store replaced",
    "store opened from its summary",
];

/// Injects a fault on the first host. Some faults also involve the second host.
type Kind = fn(&mut World, usize, usize);

/// Longest wait for a takeover, or for a new member.
const TAKEOVER_MAX: u64 = 6 * SECOND;
const TAKEOVER_POLL: u64 = 5 * MS;
const NEWCOMER_POLL: u64 = 100 * US;
/// Time after which an operator repeats a request that had no effect.
const OPERATOR_RETRY: u64 = SECOND;

impl World {
    pub fn next_fault(&mut self) {
        let mean = self.plan.fault_interval_ns;
        let wait = mean / 4 + self.random.below(mean * 3 / 2);
        self.after(wait, Event::Fault);
        if self.no_faults_until <= self.now {
            self.fault();
        }
    }

    fn fault(&mut self) {
        let present: Vec<usize> = self.present().collect();
        let place = self.random.index(present.len());
        let host = present[place];
        let other = present[(place + 1 + self.random.index(present.len() - 1)) % present.len()];
        let weights = self.plan.weights;
        let kinds: [(u64, Kind); 32] = [
            (weights.kill_data, Self::fault_kill_data),
            (weights.kill_control, Self::fault_kill_control),
            (weights.kill_host, Self::fault_kill_host),
            (weights.lose_power, Self::fault_lose_power),
            (weights.pause, Self::fault_pause),
            (weights.reset, Self::fault_reset),
            (weights.partition, Self::fault_partition),
            (weights.one_way, Self::fault_one_way),
            (weights.takeover, Self::fault_takeover),
            (weights.newcomer, Self::fault_newcomer),
            (weights.heal, Self::fault_heal),
            (weights.slow, Self::fault_slow),
            (weights.fail_device, Self::fault_fail_device),
            (weights.fail_flush, Self::fault_fail_flush),
            (weights.damage, Self::fault_damage),
            (weights.add_node, Self::fault_add_node),
            (weights.late_maps, Self::fault_late_maps),
            (weights.long_outage, Self::fault_long_outage),
            (weights.maintenance, Self::fault_maintenance),
            (weights.remove_node, Self::fault_remove_node),
            (weights.lose_host, Self::fault_lose_host),
            (weights.snapshot, Self::fault_snapshot),
            (weights.reopen, Self::fault_reopen),
            (weights.move_data, Self::fault_move),
            (weights.change_group_count, Self::fault_change_group_count),
            (weights.drop_member, Self::fault_drop_member),
            (weights.lull, Self::fault_lull),
            (weights.mute_keepers, Self::fault_mute_keepers),
            (weights.scrub, Self::fault_scrub),
            (weights.replace_keeper, Self::fault_replace_keeper),
            (weights.wipe, Self::fault_wipe),
            (weights.read_burst, Self::fault_read_burst),
        ];
        let mut choice = self.random.below(kinds.iter().map(|(weight, _)| weight).sum());
        for (weight, kind) in kinds {
            if choice < weight {
                return kind(self, host, other);
            }
            choice -= weight;
        }
    }

    /// A random time until the restart of a process or host: mostly short, sometimes long.
    fn down_time(&mut self) -> u64 {
        if self.random.one_in(5) {
            self.random.below(5 * SECOND)
        } else {
            10 * MS + self.random.below(400 * MS)
        }
    }

    fn fault_kill_data(&mut self, host: usize, _: usize) {
        if self.hosts[host].process.is_some() {
            self.count("data process killed");
        }
        self.kill_data(host);
        let wait = self.down_time();
        self.restart(host, wait);
    }

    fn fault_kill_control(&mut self, host: usize, _: usize) {
        if self.hosts[host].control.alive {
            self.count("control process killed");
        }
        self.kill_control(host);
        let wait = self.down_time();
        self.restart(host, wait);
    }

    fn fault_kill_host(&mut self, host: usize, _: usize) {
        if self.hosts[host].process.is_some() && self.hosts[host].control.alive {
            self.count("both processes of a host killed");
        }
        self.kill_control(host);
        self.kill_data(host);
        let wait = self.down_time();
        self.restart(host, wait);
    }

    /// Takes a host down for so long that its replicas are mostly rebuilt on other hosts.
    fn fault_long_outage(&mut self, host: usize, _: usize) {
        self.log(|| format!("host {host} is down for long"));
        self.kill_control(host);
        self.kill_data(host);
        let wait = OUT_MIN / 2 + self.random.below(2 * OUT_MIN);
        self.restart(host, wait);
        if self.random.one_in(2) {
            self.no_faults_until = self.now + wait;
        }
    }

    fn fault_lose_power(&mut self, host: usize, _: usize) {
        if !self.hosts[host].powered || !self.can_lose(host) {
            return;
        }
        self.count("power of a host lost");
        self.power_off(host);
        let wait = self.down_time();
        let boot = self.hosts[host].boot;
        self.after(wait, Event::PowerOn { host, boot });
    }

    /// Whether no acknowledged write is lost if host `lost` loses its unflushed data.
    /// Every group must be active and have a live acting member elsewhere with all acknowledged writes.
    fn can_lose(&self, lost: usize) -> bool {
        self.can_lose_all(&[lost])
    }

    fn can_lose_all(&self, lost: &[usize]) -> bool {
        let map = self.control.state.map();
        let safe = |group: &Group| {
            let acked = self.acknowledged(group);
            group.acting().any(|member| {
                let host = member.node.0 as usize - 1;
                let holds = self.hosts[host].process.as_ref().is_some_and(|process| {
                    let journal = process.driver.replication.journal(group.id);
                    process.incarnation == member.incarnation
                        && journal.is_some_and(|(_, durable)| durable >= acked)
                });
                !lost.contains(&host) && holds && !self.has_failed(host)
            })
        };
        let active: usize = self
            .hosts
            .iter()
            .filter_map(|host| host.process.as_ref())
            .map(|process| process.driver.replication.status().groups_active)
            .sum();
        active == map.groups.len() && map.groups.values().all(safe) && !self.awaits_wiped_member()
    }

    /// The highest seq that any member of the group knows as acknowledged.
    pub fn acknowledged(&self, group: &Group) -> Seq {
        let process = |node: NodeId| self.hosts[node.0 as usize - 1].process.as_ref();
        let processes = group.acting().filter_map(|member| process(member.node));
        let journals = processes.filter_map(|process| process.driver.replication.journal(group.id));
        journals.map(|(acked, _)| acked).max().unwrap_or(Seq(0))
    }

    /// Whether a store of this host has failed or is about to fail.
    fn has_failed(&self, host: usize) -> bool {
        let this = &self.hosts[host];
        let mut stores = this.process.iter().flat_map(|process| process.driver.stores());
        // The process may not have received the result of its failed flush yet.
        let flush_failed = this.flush_failed_in == Some(this.generation);
        flush_failed
            || this.process.is_some() && this.failed
            || this.devices().any(SimDevice::is_failing)
            || stores.any(|store| store.status().failed)
    }

    /// Pauses the data process, the control process or both with SIGSTOP.
    fn fault_pause(&mut self, host: usize, _: usize) {
        let time =
            if self.random.one_in(2) { self.random.below(4 * SECOND) } else { self.random.below(300 * MS) };
        let until = self.now + time;
        let which = self.random.below(3);
        let paused =
            ["data process pauses", "control process pauses", "both processes pause"][which as usize];
        self.log(|| format!("host {host}: {paused} for {} ms", time / MS));
        self.count("processes paused");
        if which != 1 {
            self.hosts[host].data_paused_until = until;
        }
        if which != 0 {
            self.hosts[host].control_paused_until = until;
        }
        self.maybe_pause_faults();
    }

    fn fault_reset(&mut self, host: usize, other: usize) {
        let between: Vec<_> = self
            .net
            .connections
            .iter()
            .filter(|(_, connection)| {
                let hosts = connection.ends.map(|end| end.host);
                hosts == [host, other] || hosts == [other, host]
            })
            .map(|(id, _)| *id)
            .collect();
        if let Some(&id) = self.random.pick(&between) {
            self.log(|| format!("a connection between hosts {host} and {other} breaks"));
            self.count("connection broken");
            self.break_connection(id);
        }
    }

    /// Cuts a host off from one other host or from all, in both directions.
    fn fault_partition(&mut self, host: usize, other: usize) {
        let others: Vec<usize> =
            if self.random.one_in(2) { vec![other] } else { (0..self.hosts.len()).collect() };
        self.log(|| format!("host {host} is cut off from {others:?}"));
        self.count("host cut off from one or all, both directions");
        for other in others {
            self.block(host, other);
            self.block(other, host);
        }
        self.maybe_pause_faults();
    }

    /// Sometimes injects no other fault until leases have ended and other hosts have taken over.
    fn maybe_pause_faults(&mut self) {
        if self.random.one_in(3) {
            self.no_faults_until = self.now + 1500 * MS + self.random.below(2500 * MS);
        }
    }

    /// Cuts a host off in one direction: to one other host, to all, or from all.
    fn fault_one_way(&mut self, host: usize, other: usize) {
        self.count("host cut off from one or all, one direction");
        let all = 0..self.hosts.len();
        let (what, pairs): (&str, Vec<_>) = match self.random.below(4) {
            0 => ("reaches no other host", all.map(|other| (host, other)).collect()),
            1 => ("receives from no other host", all.map(|other| (other, host)).collect()),
            _ => ("does not reach one host", vec![(host, other)]),
        };
        self.log(|| format!("host {host} {what}: {pairs:?}"));
        pairs.into_iter().for_each(|(from, to)| self.block(from, to));
        self.maybe_pause_faults();
    }

    /// Isolates a host exactly until other nodes take over its groups. It happens in one of two ways.
    ///
    /// - The host is cut off. Frames that it sent as primary arrive when its successors start.
    /// - The control process of the host is paused. It continues once the leader has decided the takeover.
    ///   The map with this decision then reaches the host late.
    fn fault_takeover(&mut self, host: usize, _: usize) {
        let cut = self.random.one_in(2);
        self.log(|| format!("host {host} is isolated until other nodes lead its groups (cut off: {cut})"));
        if cut {
            for other in 0..self.hosts.len() {
                self.block(host, other);
                self.block(other, host);
            }
        }
        let until = self.now + TAKEOVER_MAX;
        self.no_faults_until = until;
        self.await_takeover(host, cut, until);
    }

    /// Ends the isolation of a host once other nodes lead its groups.
    pub fn await_takeover(&mut self, host: usize, cut: bool, until: u64) {
        if self.no_faults_until != until {
            // The faults have ended in the meantime.
            return;
        }
        if !self.is_replaced(host, !cut) && self.now < until {
            if !cut {
                self.hosts[host].control_paused_until = self.now + TAKEOVER_POLL;
            }
            return self.after(TAKEOVER_POLL, Event::AwaitTakeover { host, cut, until });
        }
        self.no_faults_until = self.now;
        if self.is_replaced(host, !cut) {
            self.count("host back right after a takeover of its groups");
        }
        if cut {
            self.heal_network();
        } else {
            let late = self.now + self.random.below(1500 * MS);
            let maps_late_until = &mut self.hosts[host].maps_late_until;
            *maps_late_until = late.max(*maps_late_until);
        }
    }

    /// Tests the loss of a primary just after it accepted a new member.
    ///
    /// 1. The data process of `host` is killed and restarts.
    /// 2. A primary accepts it as a new member, but the epoch is not settled yet.
    /// 3. The host of that primary loses power.
    /// 4. The data process of `host` is killed again soon after.
    fn fault_newcomer(&mut self, host: usize, _: usize) {
        self.log(|| format!("host {host} restarts to become a new member"));
        self.kill_data(host);
        let wait = 5 * MS + self.random.below(100 * MS);
        self.restart(host, wait);
        let until = self.now + TAKEOVER_MAX;
        self.no_faults_until = until;
        self.await_newcomer(host, until);
    }

    /// Waits until a primary has accepted `host` as a new member, then takes the power from that primary.
    pub fn await_newcomer(&mut self, host: usize, until: u64) {
        if self.no_faults_until != until {
            return;
        }
        let primary = self.primary_beside(host).filter(|primary| self.can_lose(*primary));
        let Some(primary) = primary else {
            if self.now < until {
                return self.after(NEWCOMER_POLL, Event::AwaitNewcomer { host, until });
            }
            self.no_faults_until = self.now;
            return;
        };
        self.no_faults_until = self.now;
        self.count("power of a primary lost before a new member is settled");
        self.power_off(primary);
        let (wait, boot) = (self.down_time(), self.hosts[primary].boot);
        self.after(wait, Event::PowerOn { host: primary, boot });
        let most = if self.random.one_in(2) { 20 * MS } else { 2 * SECOND };
        let (wait, generation) = (self.random.below(most), self.hosts[host].generation);
        self.after(wait, Event::KillNewcomer { host, generation });
    }

    pub fn kill_newcomer(&mut self, host: usize, generation: u64) {
        if self.hosts[host].generation == generation && self.now < self.faults_end {
            self.fault_kill_data(host, host);
        }
    }

    /// The host of a primary that has `host` as a new member in an epoch that is not settled.
    fn primary_beside(&self, host: usize) -> Option<usize> {
        let (state, node) = (&self.control.state, self.hosts[host].node);
        let unsettled = state.map().groups.values().filter(|group| !group.is_settled());
        let mut primaries = unsettled
            .filter(|group| group.newcomers().any(|member| member.node == node && group.acts(member)))
            .filter_map(|group| group.primary.filter(|primary| *primary != node))
            .map(|primary| primary.0 as usize - 1);
        primaries.find(|primary| {
            let process = self.hosts[*primary].process.as_ref();
            process.is_some_and(|process| process.map.version == state.version())
        })
    }

    fn fault_heal(&mut self, _: usize, _: usize) {
        self.heal_network();
    }

    fn heal_network(&mut self) {
        let blocked: Vec<_> = self.net.blocked.iter().copied().collect();
        if !blocked.is_empty() {
            self.log(|| "the network works again".to_owned());
        }
        for (from, to) in blocked {
            self.unblock(from, to);
            // TCP streams back off between retransmissions, so maps may arrive later than heartbeats.
            if self.random.one_in(3) {
                let late = self.now + self.random.below(SECOND);
                let host = &mut self.hosts[to];
                host.maps_late_until = host.maps_late_until.max(late);
            }
        }
    }

    /// Delays the stream of maps from the leader to a host. Heartbeats are not delayed.
    fn fault_late_maps(&mut self, host: usize, _: usize) {
        let time = self.random.below(4 * SECOND);
        self.log(|| format!("host {host}: maps are delayed for {} ms", time / MS));
        self.count("maps delayed");
        self.hosts[host].maps_late_until = self.now + time;
    }

    /// Lets a primary drop a member that keeps its lease, and learns late that it was dropped.
    ///
    /// Such a member still serves local reads, so no write may be acknowledged without it yet.
    fn fault_drop_member(&mut self, host: usize, _: usize) {
        let primary = self.control.state.map().groups.values().find_map(|group| group.primary);
        let (Some(other), Some(leader)) = (primary.map(|node| node.0 as usize - 1), &self.control.leader)
        else {
            return;
        };
        // The member must still reach the leader.
        if leader.host == other {
            return self.fault_kill_control(other, other);
        } else if host == other || host == leader.host {
            return;
        }
        self.log(|| format!("host {host} is cut off from host {other}, and its maps are delayed"));
        self.count("member cut off from its primary, with late maps");
        self.heal_network();
        self.block(host, other);
        self.block(other, host);
        self.no_faults_until = self.now + TAKEOVER_MAX;
        self.hosts[host].maps_late_until = self.no_faults_until;
    }

    /// Ends all faults and restarts the processes that are down.
    /// Hosts without power restart when their power returns.
    pub fn end_faults(&mut self) {
        self.heal_network();
        self.open_ports();
        self.last_fragments.clear();
        self.after(1, Event::EndMaintenance);
        for host in 0..self.hosts.len() {
            let this = &mut self.hosts[host];
            this.data_paused_until = this.data_paused_until.min(self.now);
            this.control_paused_until = this.control_paused_until.min(self.now);
            (this.slow_until, this.reported_slow_until, this.keeper_muted_until) = (0, 0, 0);
            this.flush_to_fail = None;
            this.devices().for_each(SimDevice::end_failures);
            if self.has_failed(host) {
                self.kill_data(host);
            }
            self.restart(host, 20 * MS);
        }
    }
}
