//! Views of peers, mirrors and schedules of backups.

use serde::Serialize;
use xsan_protocol::proto::{BackupSchedule, MemberStatus, MirrorRole, MirrorStatus, PeerStatus, PointStatus};

use super::{id, unless_empty};

/// Another cluster.
#[derive(Clone, Debug, Serialize)]
pub struct PeerView<'a> {
    pub name: &'a str,
    /// The name of this cluster there, if it has answered.
    pub own_name: Option<&'a str>,
    pub addresses: Vec<String>,
    pub policy: Option<&'a str>,
    pub mirror_count: u32,
    pub answer_us: Option<u64>,
    pub problem: Option<&'a str>,
}

impl<'a> PeerView<'a> {
    /// Creates the view.
    pub fn of(status: &'a PeerStatus) -> Self {
        let (name, policy, nodes) =
            status.site.as_ref().map_or(("", "", &[][..]), |one| (&one.name, &one.policy, &one.nodes));
        let addresses = nodes.iter().flat_map(|node| node.endpoints(node.control_port));
        Self {
            name,
            own_name: unless_empty(&status.own_name),
            addresses: addresses.map(|address| address.to_string()).collect(),
            policy: unless_empty(policy),
            mirror_count: status.mirror_count,
            answer_us: Some(status.answer_us).filter(|us| *us != 0),
            problem: unless_empty(&status.problem),
        }
    }
}

/// One moment of all members of a mirror.
#[derive(Clone, Debug, Serialize)]
pub struct PointView<'a> {
    pub name: &'a str,
    pub term: u64,
    pub created_unix_ms: u64,
    pub age_ms: u64,
    /// The bytes that crossed the link for it. Only the site that has received it knows them.
    pub sent_bytes: Option<u64>,
    /// `ok`, `last` of a planned failover, `diverged` or `damaged`.
    pub state: &'static str,
}

impl<'a> PointView<'a> {
    /// Creates the view.
    pub fn of(point: &'a PointStatus) -> Self {
        let states =
            [(!point.is_intact, "damaged"), (point.is_diverged, "diverged"), (point.is_last, "last")];
        Self {
            name: &point.name,
            term: point.term,
            created_unix_ms: point.created_unix_ms,
            age_ms: point.age_ms,
            sent_bytes: Some(point.sent_bytes).filter(|bytes| *bytes != 0),
            state: first_word(&states).unwrap_or("ok"),
        }
    }
}

fn first_word(states: &[(bool, &'static str)]) -> Option<&'static str> {
    states.iter().find(|(holds, _)| *holds).map(|(_, word)| *word)
}

/// A volume, file system or object store of a mirror.
#[derive(Clone, Debug, Serialize)]
pub struct MemberView<'a> {
    pub name: &'a str,
    pub kind: &'static str,
    /// Whether newer points lack it.
    pub has_left: bool,
    /// The backing file of an overlay at the standby.
    pub backing_path: Option<&'a str>,
}

/// A mirror, as this site knows it.
#[derive(Clone, Debug, Serialize)]
pub struct MirrorView<'a> {
    pub name: &'a str,
    pub id: String,
    pub peer: &'a str,
    pub role: &'static str,
    pub peer_role: Option<&'static str>,
    pub term: u64,
    /// `ok`, `starting`, `paused`, `late`, `failing`, `failover` or `diverged`.
    pub state: &'static str,
    pub problem: Option<&'a str>,
    /// The newest complete point of the standby.
    pub newest: Option<PointView<'a>>,
    /// The age of that point, or else of the mirror.
    pub age_ms: u64,
    /// Of the transfer in progress.
    pub percent: Option<u32>,
    /// At the standby: the node that runs it.
    pub worker: Option<&'a str>,
    pub every_ms: u64,
    pub late_after_ms: u64,
    pub bytes_per_second: Option<u64>,
    pub keep: u32,
    pub keep_for_ms: u64,
    pub keep_daily: u32,
    pub keep_weekly: u32,
    pub keep_monthly: u32,
    pub members: Vec<MemberView<'a>>,
    pub pools: &'a [String],
    pub prefixes: &'a [String],
    pub all: bool,
    /// The pools or prefixes match these, but they are no members.
    pub exceptions: &'a [String],
    pub guests: &'a [String],
    pub points: Vec<PointView<'a>>,
    pub rehearsal_point: Option<&'a str>,
    pub rehearsal: &'a [String],
}

impl<'a> MirrorView<'a> {
    /// Creates the view.
    pub fn of(status: &'a MirrorStatus) -> Self {
        let (settings, role) = (status.settings.unwrap_or_default(), status.role());
        let peer_role = status.peer_role.map(|_| status.peer_role());
        let states = [
            (role == MirrorRole::Diverged, "diverged"),
            (!status.problem.is_empty(), "failing"),
            (role != MirrorRole::Primary && peer_role != Some(MirrorRole::Primary), "failover"),
            (peer_role == Some(MirrorRole::Diverged), "diverged"),
            (settings.is_paused || status.is_paused_by_peer, "paused"),
            (status.is_late, "late"),
            (status.newest.is_none(), "starting"),
        ];
        let member = |one: &'a MemberStatus| MemberView {
            name: &one.name,
            kind: one.kind().noun(),
            has_left: one.has_left,
            backing_path: unless_empty(&one.backing_path),
        };
        Self {
            name: &status.name,
            id: id(status.id),
            peer: &status.peer,
            role: role.name(),
            peer_role: peer_role.map(MirrorRole::name),
            term: status.term,
            state: first_word(&states).unwrap_or("ok"),
            problem: unless_empty(&status.problem),
            newest: status.newest.as_ref().map(PointView::of),
            age_ms: status.age_ms,
            percent: status.percent,
            worker: Some(status.worker.as_str()).filter(|name| !name.is_empty()),
            every_ms: settings.every_ms,
            late_after_ms: settings.late_after_ms,
            bytes_per_second: Some(settings.bytes_per_second).filter(|rate| *rate != 0),
            keep: settings.keep,
            keep_for_ms: settings.keep_for_ms,
            keep_daily: settings.keep_daily,
            keep_weekly: settings.keep_weekly,
            keep_monthly: settings.keep_monthly,
            members: status.members.iter().map(member).collect(),
            pools: &status.pools,
            prefixes: status.patterns.as_ref().map_or(&[], |patterns| &patterns.prefixes),
            all: status.patterns.as_ref().is_some_and(|patterns| patterns.all),
            exceptions: &status.exceptions,
            guests: &status.guests,
            points: status.points.iter().map(PointView::of).collect(),
            rehearsal_point: unless_empty(&status.rehearsal_point),
            rehearsal: &status.rehearsal,
        }
    }
}

/// A schedule of backups.
#[derive(Clone, Debug, Serialize)]
pub struct ScheduleView {
    pub name: String,
    pub volumes: Vec<String>,
    pub guests: Vec<String>,
    pub pools: Vec<String>,
    pub prefixes: Vec<String>,
    pub all: bool,
    pub repository: String,
    pub node: Option<String>,
    pub every_ms: u64,
    pub late_after_ms: u64,
    pub keep: Option<u32>,
    pub keep_daily: u32,
    pub keep_weekly: u32,
    pub keep_monthly: u32,
    pub is_encrypted: bool,
    /// `ok`, `starting`, `running`, `late` or `failing`.
    pub state: &'static str,
    /// That of the last good backup.
    pub point: Option<String>,
    /// The age of that backup, or else of the schedule.
    pub age_ms: u64,
    pub problem: Option<String>,
}

impl ScheduleView {
    /// Its sources in one word, such as `db,vms/*`.
    pub fn saves(&self) -> String {
        let patterns = self.pools.iter().map(|pool| format!("{pool}/*"));
        let patterns = patterns.chain(self.prefixes.iter().map(|prefix| format!("{prefix}*")));
        let all = self.volumes.iter().cloned().chain(patterns).chain(self.all.then(|| "*".to_owned()));
        Vec::from_iter(all.chain(self.guests.iter().map(|guest| format!("guest:{guest}")))).join(",")
    }

    /// Creates the view at this time of the cluster.
    pub fn of(schedule: &BackupSchedule, unix_ms: u64) -> Self {
        let (plan, owned) =
            (schedule.plan.clone().unwrap_or_default(), |text| unless_empty(text).map(str::to_owned));
        let states = [
            (!schedule.problem.is_empty(), "failing"),
            (schedule.is_late(unix_ms), "late"),
            (schedule.worker.is_some(), "running"),
            (schedule.point.is_empty(), "starting"),
        ];
        Self {
            node: owned(&plan.node),
            name: plan.name.clone(),
            volumes: plan.volumes.clone(),
            guests: plan.guests.clone(),
            pools: plan.pools.clone(),
            prefixes: plan.prefixes.clone(),
            all: plan.all,
            keep_daily: plan.keep_daily,
            keep_weekly: plan.keep_weekly,
            keep_monthly: plan.keep_monthly,
            repository: plan.repository.clone(),
            every_ms: plan.every_ms,
            late_after_ms: plan.late_after_ms,
            keep: Some(plan.keep).filter(|keep| *keep != 0),
            is_encrypted: schedule.is_encrypted,
            state: first_word(&states).unwrap_or("ok"),
            point: owned(&schedule.point),
            age_ms: schedule.age_ms(unix_ms),
            problem: owned(&schedule.problem),
        }
    }
}
