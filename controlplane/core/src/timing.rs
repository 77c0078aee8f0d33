//! Time constants of leases, elections, placement and scrubs, with their reasons and relations.
//!
//! Used by `lease`, `leader` and `placement`, and by most modules of the control process.
//!
//! Why leases are safe
//! 1. A lease counts from the time at which the node *sent* the beat that the leader granted.
//! 2. A leader grants leases only while a quorum has acknowledged it within `QUORUM_ACK_AGE_MAX`.
//! 3. Let a new leader be elected at time E. One of its voters also belonged to that quorum.
//! 4. That voter acknowledged the old leader before it voted, so the acknowledged message was sent before E.
//! 5. So the old leader made its last grant before E + `QUORUM_ACK_AGE_MAX`, for an even earlier beat.
//! 6. So every lease of the old leader has ended at E + `QUORUM_ACK_AGE_MAX` + `LEASE`.
//!
//! A new leader waits for that time, plus some slack, before it treats a node as dead.
//! The argument does not depend on the leases of the Raft library.
//! The argument does not depend on election timeouts either, which may differ between nodes.
//!
//! The clock of the Raft library stops while a host sleeps.
//! So acknowledgements from before a sleep do not count (`clock::Sleep`).
//!
//! Source: Gray and Cheriton, "Leases", SOSP '89.

use std::time::Duration;

use xsan_formats::limits::{ELECTION_TIMEOUT_MS_MIN, HEARTBEAT_INTERVAL_MS_MAX};

/// How long a node may serve after it sent a beat that was granted.
/// A longer lease survives longer elections. A shorter lease makes fail-over from a dead host faster.
pub const LEASE: Duration = Duration::from_millis(1500);
/// The leader waits this much longer before it treats a lease as ended.
/// The slack covers clock drift during one lease: at most 500 ppm with CLOCK_BOOTTIME, so under 1 ms.
/// The slack also covers late timers on a loaded host.
pub const LEASE_SLACK: Duration = Duration::from_millis(50);
/// A leader grants no lease if no quorum has acknowledged it for this long.
/// The value is the same on every node, because a new leader relies on the value of the old one.
pub const QUORUM_ACK_AGE_MAX: Duration = Duration::from_millis(250);
/// Longest interval of Raft's heartbeats. With a longer one, a leader could rarely grant a lease.
pub const RAFT_HEARTBEAT_MAX: Duration = Duration::from_millis(100);
/// Default interval of beats. It gives six chances to renew a lease.
pub const BEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A data process without a status for this long counts as hanging. No lease is requested for it.
pub const STATUS_AGE_MAX: Duration = Duration::from_millis(1000);
/// A node is deaf if its beats arrive but no answer has reached it for this long.
/// A deaf node gets no lease, because it would not learn of it.
pub const DEAF_AFTER: Duration = Duration::from_millis(1000);
/// A control process without a beat for this long is shown as down.
pub const BEAT_AGE_MAX: Duration = Duration::from_millis(2000);
/// A voter that has not answered the leader for this long is replaced. A shorter down-out interval applies instead.
pub const VOTER_SILENT_MAX: Duration = Duration::from_secs(60);
/// Groups with fewer live members than `min_replicas` wait this long for the missing ones.
/// After this time, such groups continue with fewer members.
pub const REGROUP_AFTER: Duration = Duration::from_secs(10);
/// The same wait if other nodes can stand in. It lets the primary promote a learner that is up to date.
pub const STAND_IN_AFTER: Duration = Duration::from_millis(500);
/// Default time after which the groups of a node that is down are rebuilt on other nodes.
/// The time allows for a reboot, which costs less than a rebuild.
pub const OUT_AFTER: Duration = Duration::from_secs(600);
/// Shortest allowed setting. With less, an election or a busy host would start a rebuild.
pub const DOWN_OUT_MIN: Duration = Duration::from_secs(5);
/// Longest allowed setting. A node in maintenance is never left out of placement.
pub const DOWN_OUT_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// A task whose command has not reported for this long ends. Commands report every 2 s.
pub const TASK_SILENT_MAX: Duration = Duration::from_secs(30);
/// After this time without a report, a new command may replace the task, and `health` names it.
pub const TASK_DOUBT_AFTER: Duration = Duration::from_secs(6);
/// A pool without volumes is removed after this time. A volume that is created again meanwhile needs no new groups.
pub const POOL_UNUSED_MAX: Duration = Duration::from_secs(15);
/// Once half of the numbers for pools are taken, one unused home is removed in this time. The others serve the next
/// volumes of their nodes. So the second half lasts for 80 years.
pub const SCARCE_HOME_UNUSED_MAX: Duration = Duration::from_secs(24 * 3600);
/// Default time for which writers must stay elsewhere before their home follows. A move copies all data.
pub const HOME_DELAY: Duration = Duration::from_secs(3600);
/// Shortest and longest delay that an operator may set.
pub const HOME_DELAY_MIN: Duration = Duration::from_secs(1);
pub const HOME_DELAY_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Default time for which a pool must need another number of groups. Operators add devices one after the other.
/// The bounds are those of `HOME_DELAY`.
pub const GROUP_COUNT_DELAY: Duration = Duration::from_secs(3600);
/// An object store without buckets is removed after this time. A bucket that is created meanwhile is usable at once.
pub const OBJECT_STORE_UNUSED_MAX: Duration = Duration::from_secs(60);
/// Interval at which xsan-meta reports to its control process.
pub const META_REPORT_INTERVAL: Duration = Duration::from_millis(250);
/// An xsan-meta without a report for this long counts as hanging, and loses its services.
pub const META_SILENT_MAX: Duration = Duration::from_millis(1000);
/// A service moves for balance only if no node and no appointment has changed for this long. Its clients wait briefly.
pub const SERVICE_BALANCE_AFTER: Duration = Duration::from_secs(30);
/// Interval at which reports of slow nodes are sent to the leader.
pub const SLOW_REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// A report of a slow node counts for this long.
pub const SLOW_REPORT_AGE_MAX: Duration = Duration::from_secs(5);
/// Interval at which a node checks whether the leader has its newest space report.
/// So a new leader has the reports of all nodes within a second.
pub const SPACE_REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A node counts as slow for this long after the last sign of it. A slow node often becomes slow again.
pub const SLOW_HOLD: Duration = Duration::from_secs(30);
/// A group counts as short of members for this long after the last such report of its primary.
/// Slow replicas act in a group that is short of members.
/// The primary repeats the report twice a second, and needs some seconds after a change of the acting set.
pub const SHORT_FOR: Duration = Duration::from_secs(10);
/// Interval at which due scrubs are ordered and ended scrubs are committed.
pub const SCRUB_TICK: Duration = Duration::from_secs(1);
/// The interval of deep scrubs for a group with fragments that the last one could not replace.
pub const SCRUB_REPEAT: Duration = Duration::from_secs(6 * 3600);
/// Default intervals of light and deep scrubs of a group.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 3600);
pub const DEEP_SCRUB_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);
/// A scrub time further in the future than this came from a wrong clock.
/// The real time of that scrub is unknown.
pub const SCRUB_AHEAD_MAX: Duration = Duration::from_secs(60);
/// Shortest and longest scrub interval that an operator may set.
pub const SCRUB_INTERVAL_MIN: Duration = Duration::from_secs(10);
pub const SCRUB_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
/// Default scrub rate of a shard, in bytes per second. It scrubs one TiB in six hours.
pub const SCRUB_RATE: u64 = 50 << 20;
pub const SCRUB_RATE_MIN: u64 = 64 << 10;
pub const SCRUB_RATE_MAX: u64 = 100 << 30;
/// The cluster must have been healthy for this long before primaries are moved for balance.
pub const BALANCE_AFTER: Duration = Duration::from_secs(5);
/// Interval between two steps that move primaries or replicas for balance.
pub const BALANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Longest time for which the writes of a volume wait for a snapshot.
pub const FREEZE_MAX: Duration = Duration::from_millis(500);
/// How long a client waits for an exclusive volume that another owner has open.
/// The time allows for the end of a lease, and for a client that comes back after its data process died.
pub const CLAIM_MAX: Duration = Duration::from_secs(3);
/// A host counts as alive for this long after its last beat, so locks of its programs stay.
pub const HOST_HEARD: Duration = Duration::from_millis(1000);
/// The locks of a host that is silent or has no lease for this long end, if another client needs the file.
/// The time allows for a restart of the control process, while the guests of its host live on.
pub const HOST_SILENT: Duration = Duration::from_secs(5);
/// Default time without a lease after which the protected guests of a node restart elsewhere. It pauses them at half.
pub const GUEST_RESTART_DELAY: Duration = Duration::from_secs(30);
/// With less, a restart of a node or an election would pause its guests.
pub const GUEST_RESTART_DELAY_MIN: Duration = Duration::from_secs(10);
pub const GUEST_RESTART_DELAY_MAX: Duration = Duration::from_secs(3600);
/// After a start of the whole cluster, a host has this long to boot. Only then do its guests restart elsewhere.
pub const HOST_APPEARS_MAX: Duration = Duration::from_secs(300);
/// A node that has not confirmed a map for this long gets no lease. It could not use one, and would hold up its groups.
pub const MAP_WAIT_MAX: Duration = Duration::from_secs(2);
/// After a plan with many changes, the next one waits while a node is this late with its map.
pub const MAP_LAG_MAX: Duration = Duration::from_millis(500);
/// Interval of the probes to a port that is in doubt, and to one that is not.
pub const PROBE_TICK: Duration = Duration::from_millis(250);
pub const PROBE_IDLE_INTERVAL: Duration = Duration::from_millis(750);
/// The same interval on a node whose links carry no data, if no port was in doubt or new for `PROBE_CALM_AFTER`.
pub const PROBE_CALM_INTERVAL: Duration = Duration::from_secs(20);
pub const PROBE_CALM_AFTER: Duration = Duration::from_secs(60);
/// Longest wait of a probe for its connection, and then for its data. Retransmissions begin after 200 ms.
pub const PROBE_WAIT: Duration = Duration::from_secs(1);
/// A link is broken after this time without an answer to its probes.
pub const LINK_BAD_AFTER: Duration = Duration::from_secs(2);
/// Reports about a node count once it has run this long. By then each broken port was probed again.
pub const LINK_STEADY_AFTER: Duration = Duration::from_secs(3);
/// Default time for which a broken link must work before it is used again.
pub const LINK_TRUST_DELAY: Duration = Duration::from_secs(30);
pub const LINK_TRUST_DELAY_MIN: Duration = Duration::from_secs(2);
pub const LINK_TRUST_DELAY_MAX: Duration = Duration::from_secs(3600);
/// Relapses multiply that time by at most this: 10 minutes by default.
pub const LINK_TRUST_FACTOR_MAX: u32 = 20;
/// A leader resigns after another voter has reached more nodes for this long.
/// The time exceeds the gap between the verdicts of two voters on the same fault.
pub const OUTDONE_MAX: Duration = Duration::from_secs(3);
/// A leader resigns after this time if it misses most voters, or beats that another voter gets.
pub const CUT_OFF_MAX: Duration = Duration::from_secs(1);
/// A leader resigns after this much time without a quorum, while the other voters run.
/// The CheckQuorum of the Raft library would cause an election after each pause of 500 ms.
pub const UNANSWERED_MAX: Duration = Duration::from_secs(3);
/// A leader that has resigned does not stand for this long, and does not resign again.
pub const ABSTAIN_FOR: Duration = Duration::from_secs(30);
/// A voter that abstains stands after it has missed a leader for this long.
pub const LEADERLESS_MAX: Duration = Duration::from_secs(1);
/// Interval at which the controller checks deadlines. Changes wake it at once.
pub const CONTROLLER_TICK: Duration = Duration::from_millis(100);
/// How long an API request may search for a leader.
pub const LEADER_WAIT: Duration = Duration::from_secs(10);
/// How long the API waits for another node's part of an answer.
pub const GATHER_WAIT: Duration = Duration::from_millis(1500);
/// Longest wait for the flush of a new snapshot. It outlasts a failover, and ends before the SDK gives up.
pub const FLUSH_WAIT: Duration = Duration::from_secs(8);

const _: () = assert!(LEASE.as_millis() >= 4 * HEARTBEAT_INTERVAL_MS_MAX as u128);
const _: () = assert!(STATUS_AGE_MAX.as_millis() > 2 * HEARTBEAT_INTERVAL_MS_MAX as u128);
const _: () = assert!(2 * RAFT_HEARTBEAT_MAX.as_millis() < QUORUM_ACK_AGE_MAX.as_millis());
const _: () = assert!(LEASE.as_millis() >= 4 * BEAT_INTERVAL.as_millis());

const _: () = assert!(DOWN_OUT_MIN.as_millis() > 2 * LEASE.as_millis());
const _: () = assert!(DOWN_OUT_MIN.as_millis() <= OUT_AFTER.as_millis());
const _: () = assert!(OUT_AFTER.as_millis() <= DOWN_OUT_MAX.as_millis());
const _: () = assert!(2 * SLOW_REPORT_INTERVAL.as_millis() < SLOW_REPORT_AGE_MAX.as_millis());
const _: () = assert!(CLAIM_MAX.as_millis() > LEASE.as_millis() + LEASE_SLACK.as_millis());
const _: () = assert!(CLAIM_MAX.as_millis() < LEADER_WAIT.as_millis());
const _: () = assert!(HOST_HEARD.as_millis() >= 4 * BEAT_INTERVAL.as_millis());
const _: () = assert!(HOST_SILENT.as_millis() > 2 * (LEASE.as_millis() + LEASE_SLACK.as_millis()));
const _: () = assert!(HOST_SILENT.as_millis() + 2 * LEASE.as_millis() < LEADER_WAIT.as_millis());
const _: () = assert!(GUEST_RESTART_DELAY_MIN.as_millis() / 2 > 2 * LEASE.as_millis());
const _: () = assert!(MAP_WAIT_MAX.as_millis() > LEASE.as_millis());
const _: () = assert!(LINK_STEADY_AFTER.as_millis() > 2 * PROBE_IDLE_INTERVAL.as_millis());
const _: () = assert!(OUTDONE_MAX.as_millis() > LINK_BAD_AFTER.as_millis() + 2 * PROBE_TICK.as_millis());
const _: () = assert!(SCRUB_TICK.as_millis() < SCRUB_INTERVAL_MIN.as_millis());
const _: () = assert!(LEASE_SLACK.as_micros() > LEASE.as_micros() / 1000);
const _: () = assert!(STATUS_AGE_MAX.as_millis() < LEASE.as_millis());
const _: () = assert!(DEAF_AFTER.as_millis() >= 4 * BEAT_INTERVAL.as_millis());
const _: () = assert!(DEAF_AFTER.as_millis() < LEASE.as_millis());

/// Raft's timing, derived from the configured election timeout T: the longest time without a leader.
///
/// A follower starts an election after the Raft lease of the leader and a random delay.
/// The Raft lease ends T/2 after the last message. The delay is T/4 to T/2.
/// So an election starts 0.75 T to T after the last message, followed by two rounds of votes.
/// With T = 1,000 ms, a dead leader is replaced after 0.65 to 1.05 s.
/// Leases that were renewed 250 ms before its death are still valid then: they have 1,250 ms left.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaftTiming {
    pub heartbeat: Duration,
    pub election_min: Duration,
    /// Longest random delay of an election, and the length of the leader's Raft lease.
    pub election_max: Duration,
}

impl RaftTiming {
    /// Shortest election timeout. With less, a loaded host would lose its leader for no reason.
    pub const ELECTION_TIMEOUT_MIN: Duration = Duration::from_millis(ELECTION_TIMEOUT_MS_MIN);

    pub fn new(election_timeout: Duration) -> Self {
        let total = election_timeout.max(Self::ELECTION_TIMEOUT_MIN);
        let heartbeat = (total / 10).min(RAFT_HEARTBEAT_MAX);
        Self { heartbeat, election_min: total / 4, election_max: total / 2 }
    }

    /// A leader grants leases only if a quorum has acknowledged it within this time.
    pub fn quorum_ack_age_max(&self) -> Duration {
        self.election_min.min(QUORUM_ACK_AGE_MAX)
    }

    /// The deadline of a heartbeat. An answer after one interval is still young enough for a lease.
    pub fn heartbeat_wait(&self) -> Duration {
        2 * self.heartbeat
    }

    /// A leader that resigns continues if no other one has replaced it by then. That covers voters that abstain at first.
    pub fn resign_wait(&self) -> Duration {
        BEAT_AGE_MAX + LEADERLESS_MAX + 4 * self.election_max
    }

    /// How long a new leader treats every node as alive, see the argument in the header.
    /// The grace must not depend on the timing of this node: the old leader may have had a longer timeout.
    pub fn leader_grace(&self) -> Duration {
        LEASE + LEASE_SLACK + QUORUM_ACK_AGE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the grace period came from the election timeout of the new leader.
    /// The last grant depended on the election timeout of the old one.
    /// With 10 s there and 1 s here, a lease was valid 700 ms longer than the new leader assumed.
    #[test]
    fn the_grace_covers_every_lease_of_an_old_leader_with_any_timing() {
        let all = || (200..=10_000).step_by(100).map(|ms| RaftTiming::new(Duration::from_millis(ms)));
        for (old, new) in all().flat_map(|old| all().map(move |new| (old, new))) {
            let leases_end = old.quorum_ack_age_max() + LEASE;
            assert!(leases_end < new.leader_grace(), "{old:?} before {new:?}");
            assert!(old.heartbeat_wait() < old.quorum_ack_age_max(), "{old:?} can grant");
        }
    }

    #[test]
    fn the_default_election_timeout_gives_the_documented_times() {
        let timing = RaftTiming::new(Duration::from_secs(1));
        assert_eq!(timing.quorum_ack_age_max(), Duration::from_millis(250));
        assert_eq!(timing.heartbeat, Duration::from_millis(100));
        assert_eq!(timing.leader_grace(), Duration::from_millis(1800));
    }
}
