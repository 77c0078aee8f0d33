//! Runs the checks of `xsan_protocol::health` on a survey of the cluster.
//!
//! The findings name problems and their remedies. The checks read nothing but the survey.

use std::collections::BTreeSet;

use xsan_control_runtime::scrub::is_overdue;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::{Check, cores, fill_check};
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::limits::REBUILD_SECONDS;
use xsan_protocol::map::Access;
use xsan_protocol::objects::{describe_volume, is_internal, volume_label};
use xsan_protocol::policy::Media;
use xsan_protocol::proto::{self, Stage, StoreKind, TaskKind, TaskState};

use super::forecast::misplaced;
use super::losses::Losses;
use super::margin::Margin;
use super::survey::Survey;
use super::{clocks, levels, links, room, tasks};

/// Free space of a node's directories below which they count as nearly full, or full.
const SPACE_WARNING_BYTES: u64 = 512 << 20;
const SPACE_ERROR_BYTES: u64 = 64 << 20;
/// All users need new credentials before the authority expires, and guests need a restart for them.
const AUTHORITY_WARNING_DAYS: u64 = 365;
/// `cluster backup --follow` saves at least every 5 minutes.
const BACKUP_PAUSE_MS_MAX: u64 = 15 * 60_000;
const DAY_MS: u64 = 24 * 3600 * 1000;
/// The names of node states in a node's status.
const UP: &str = "up";
const DOWN: &str = "down";
const RESEED_REMEDY: &str = "run xsan-node --restore there, with the same file; if a node cannot return, continue without it with xsan-node --recover";
const STANDBY_REMEDY: &str = "wait for the mirror's next point, which has all data; the earlier points keep the damage until they expire, or until xsan-cli mirror forget";
const SAVE_REMEDY: &str =
    "its saved memory no longer fits the disk; run virsh managedsave-remove on that host";
const DOMAIN_REMEDY: &str = "give a node of another failure domain a vote, with xsan-cli node vote NODE prefer; start it first if it is down";
const WITNESS_REMEDY: &str =
    "join a witness at a third site, with a failure domain of its own; it needs no disks";
const STUCK_REMEDY: &str =
    "repair or thaw the file system of its data directory; until then, its vote does not count";
const SMALL_REMEDY: &str = "add nodes until there are three, of which the third needs no disks; a cluster for trials can stay as it is";
const ELECTION_REMEDY: &str = "wait for the election; if the finding stays, check the network between the voters, and start the nodes that are down";

/// Returns all findings, the worst first. `status` must come from the same survey.
pub fn findings(survey: &Survey, status: &proto::ClusterStatusReply) -> Vec<proto::Finding> {
    let mut found = Findings::default();
    check_cluster(survey, status, &mut found);
    check_roster(survey, &mut found);
    check_groups(survey, &status.groups.unwrap_or_default(), &mut found);
    check_reports(survey, &mut found);
    check_losses(survey, &mut found);
    check_space(survey, &mut found);
    check_devices(survey, &mut found);
    check_scrubs(survey, &mut found);
    check_writers(survey, &mut found);
    check_lost_writes(survey, &mut found);
    check_state_backup(survey, &mut found);
    super::labels::check(&survey.state, |check, object, message| found.add(check, object, message));
    check_tasks(survey, &mut found);
    for (object, message, remedy) in super::group_count::findings(survey) {
        found.add_with_remedy(Check::GroupCountChange, object, message, remedy);
    }
    for (object, message, remedy) in survey.state.counts().into_iter().filter_map(super::counts::finding) {
        found.add_with_remedy(Check::LimitNear, object, message, remedy);
    }
    if let Some(message) = super::counts::merges_behind(status) {
        found.add(Check::MergesBehind, "snapshots".to_owned(), message);
    }
    for node in &status.nodes {
        check_node(survey, node, &mut found);
        node.stores.iter().for_each(|store| check_store(node, store, &mut found));
        for cache in node.caches.iter().filter(|cache| !cache.problem.is_empty()) {
            found.add(Check::CacheUnused, format!("node {}", name(node)), cache.problem.clone());
        }
        for erasure in node.erasures.iter().filter(|erasure| !erasure.problem.is_empty()) {
            found.add(Check::DeviceNotErased, format!("node {}", name(node)), erasure.problem.clone());
        }
    }
    check_services(status, &mut found);
    for (check, object, message) in [
        clocks::findings(survey),
        links::findings(survey),
        super::rooms::findings(survey),
        super::guests::findings(survey),
        super::nvme::findings(survey),
        super::mirrors::findings(survey),
    ]
    .concat()
    {
        found.add(check, object, message);
    }
    for (check, object, message, remedy) in [
        super::devices::findings(survey),
        super::quotas::findings(&survey.state),
        super::defaults::findings(survey),
    ]
    .concat()
    {
        found.add_with_remedy(check, object, message, &remedy);
    }
    found.blame_links();
    if found.has(Check::ClockWrong) {
        found.precede(&[Check::ScrubOverdue], "first correct the clocks that CLOCK_WRONG names");
    }
    found.0.sort_by_key(|(check, _)| *check);
    found.0.into_iter().map(|(_, finding)| finding).collect()
}

#[derive(Default)]
struct Findings(Vec<(Check, proto::Finding)>);

impl Findings {
    fn add(&mut self, check: Check, object: String, message: String) {
        let (problem, advice) = xsan_protocol::health::split_advice(&message);
        let remedy = Vec::from_iter(advice.into_iter().chain([check.remedy()])).join("; ");
        self.add_with_remedy(check, object, problem.to_owned(), &remedy);
    }

    fn add_with_remedy(&mut self, check: Check, object: String, message: String, remedy: &str) {
        let finding = proto::Finding {
            code: check.code().to_owned(),
            severity: check.severity().name().to_owned(),
            object,
            message,
            remedy: remedy.to_owned(),
        };
        self.0.push((check, finding));
    }

    /// Nodes behind broken links run already, and no resync ends while the links stay broken.
    fn blame_links(&mut self) {
        let start = match (self.has(Check::LinkBroken), self.has(Check::NodeIsolated)) {
            (true, _) => "first repair the links that LINK_BROKEN names",
            (false, true) => "first wait until NODE_ISOLATED ends",
            (false, false) => return,
        };
        let effects = [
            Check::NoLeader,
            Check::StateUnknown,
            Check::GroupsUnavailable,
            Check::NodeDown,
            Check::DataDown,
            Check::NoQuorumMargin,
            Check::GroupsDegraded,
            Check::RoomMissing,
            Check::GroupsAtRisk,
            Check::SlowMember,
            Check::Resync,
        ];
        self.precede(&effects, start);
    }

    fn has(&self, wanted: Check) -> bool {
        self.0.iter().any(|(check, _)| *check == wanted)
    }

    /// Puts the remedy for a cause before the remedies for its effects.
    fn precede(&mut self, effects: &[Check], start: &str) {
        for (_, finding) in self.0.iter_mut().filter(|(check, _)| effects.contains(check)) {
            finding.remedy = format!("{start}; if this finding stays: {}", finding.remedy);
        }
    }
}

fn name(status: &proto::NodeStatus) -> String {
    status.node.as_ref().map(|node| node.name.clone()).unwrap_or_default()
}

fn check_cluster(survey: &Survey, status: &proto::ClusterStatusReply, found: &mut Findings) {
    let cluster = || format!("cluster {}", status.cluster_id);
    let margin = Margin::of(survey);
    let (voters, alive, quorum) = (&margin.voters, margin.votes_without(|_| false), margin.quorum());
    let message = || format!("{alive} of {} voters are up, {quorum} are needed", voters.len());
    for (node, ms) in
        survey.state.map().nodes.values().filter_map(|node| Some((node, margin.stuck_ms(node)?)))
    {
        let message = format!("a write to Raft's log has not ended after {} s", ms / 1000);
        found.add_with_remedy(Check::DataDirSlow, format!("node {}", node.name), message, STUCK_REMEDY);
    }
    if survey.health.is_empty() {
        let down = Vec::from_iter(status.nodes.iter().filter(|node| node.state == DOWN).map(name)).join(", ");
        if !down.is_empty() && survey.answers.values().any(|answer| answer.status.awaits_all_nodes) {
            let message = format!("a restored cluster needs all its nodes, and waits for {down}");
            found.add_with_remedy(Check::NoLeader, cluster(), message, RESEED_REMEDY);
        } else if alive >= quorum {
            let message = format!("{alive} of {} voters answer, but have elected no leader", voters.len());
            found.add_with_remedy(Check::NoLeader, cluster(), message, ELECTION_REMEDY);
        } else {
            found.add(Check::NoLeader, cluster(), format!("no leader has a quorum; {}", message()));
        }
    } else if alive <= quorum && status.nodes.len() < 3 && alive == voters.len() {
        found.add_with_remedy(Check::NoQuorumMargin, cluster(), message(), SMALL_REMEDY);
    } else if alive <= quorum {
        found.add(Check::NoQuorumMargin, cluster(), message());
    } else if let Some(domain) = margin.needed_domain() {
        let message = format!("the voters have no majority without failure domain {domain}");
        let domains = BTreeSet::from_iter(survey.state.map().nodes.values().map(|node| &node.failure_domain));
        let lacks_witness = domains.len() < 3 && !survey.state.room_pairs().is_empty();
        let remedy = if lacks_witness { WITNESS_REMEDY } else { DOMAIN_REMEDY };
        found.add_with_remedy(Check::NoQuorumMargin, cluster(), message, remedy);
    }
    let lowered = survey.state.map().pools.values().filter(|pool| pool.usual_min_replicas.is_some());
    if let groups @ 1.. = lowered.map(|pool| u32::from(pool.group_count)).sum::<u32>() {
        found.add(
            Check::MinimumLowered,
            "groups".to_owned(),
            format!("{groups} groups accept writes with one replica"),
        );
    }
    let releases: BTreeSet<&str> = status.nodes.iter().map(|node| node.release.as_str()).collect();
    let releases: Vec<&str> = releases.into_iter().filter(|release| !release.is_empty()).collect();
    if survey.state.feature_level() < levels::next_level(survey) && levels::lacking(survey).is_empty() {
        let (level, next) = (status.feature_level, status.feature_level_next);
        let message = format!("every node can follow feature level {next}, but the cluster uses {level}");
        found.add(Check::UpgradeUnfinished, cluster(), message);
    }
    if releases.len() > 1 {
        found.add(Check::ReleasesMixed, cluster(), format!("releases {}", releases.join(", ")));
    }
}

fn check_roster(survey: &Survey, found: &mut Findings) {
    let (roster, object) = (survey.state.roster(), format!("cluster {}", survey.state.map().cluster_id));
    let mut add = |check, message: &str| found.add(check, object.clone(), message.to_owned());
    match roster.stage() {
        // An earlier level has no remedy yet.
        Stage::Open if survey.state.feature_level() < FeatureLevel::SECURITY => return,
        Stage::Open => {
            return add(Check::ClusterOpen, "anyone who reaches a node can read and delete everything");
        }
        Stage::Enrolling | Stage::Switching => {
            return add(Check::SecuringUnfinished, "the cluster is still open");
        }
        Stage::Secure => {}
    }
    match roster.status().authority_expires_unix_ms.checked_sub(survey.unix_ms).map(|ms| ms / DAY_MS) {
        None => add(Check::AuthorityExpired, "the authority has expired"),
        Some(days @ ..AUTHORITY_WARNING_DAYS) => {
            add(Check::AuthorityExpiring, &format!("the authority expires in {days} days"))
        }
        Some(_) => {}
    }
    if roster.is_exposed {
        add(Check::AuthorityExposed, "a node was removed since the last rotation");
    }
    let is_outdated =
        |user: &&proto::User| user.keys.iter().any(|key| key.authority != roster.authority_key());
    let mut outdated = roster.users.iter().filter(is_outdated);
    if let Some(user) = outdated.next() {
        let message = match outdated.count() {
            0 => format!("user {} has credentials from before the last rotation", user.name),
            more => {
                format!("user {} and {more} more have credentials from before the last rotation", user.name)
            }
        };
        add(Check::CredentialsOutdated, &message);
    }
}

/// Reports the stores that have lost data. Also those without a service, unless a node has already reported the reason.
fn check_services(status: &proto::ClusterStatusReply, found: &mut Findings) {
    let stores = status.object_stores.iter().chain(&status.file_systems);
    for store in stores.clone().filter(|store| store.entry.as_ref().is_some_and(|entry| entry.has_lost_data))
    {
        let message = "the only copy of some of its data was on a node that was given up".to_owned();
        found.add(Check::StoreDataLost, store.describe(), message);
    }
    let is_standby =
        |store: &proto::ObjectStoreStatus| store.entry.as_ref().is_some_and(|entry| entry.is_standby);
    for store in stores.filter(|store| store.node.is_empty() && !is_standby(store)) {
        let (check, object) = (Check::ServiceAbsent, store.describe());
        let message = match store.kind() {
            StoreKind::Objects => format!("its {} buckets do not answer", store.bucket_count),
            StoreKind::Files => "its clients wait".to_owned(),
        };
        if !found.0.iter().any(|(known, finding)| *known == check && finding.object == object) {
            found.add(check, object, message);
        }
    }
}

/// The usual remedy, unless the groups may wait for a device or for space.
fn remedy_for_groups(survey: &Survey, check: Check) -> &'static str {
    let mut keepers = survey.state.groups().flat_map(|(_, group)| group.present_keepers());
    let mut holders = survey.state.groups().flat_map(|(_, group)| group.holders());
    let mut stores =
        survey.answers.values().flat_map(|answer| &answer.status.data).flat_map(|data| &data.stores);
    let limit = u64::from(survey.state.settings().fill_limit_percent);
    let lacks_device =
        keepers.any(|one| survey.serves(one.node) && !survey.serves_store(one.node, one.store));
    let lacks_space =
        stores.any(|one| one.used_bytes.saturating_mul(100) > one.capacity_bytes.saturating_mul(limit));
    let rests = survey
        .state
        .map()
        .nodes
        .keys()
        .any(|node| survey.state.nodes().is_in_maintenance(*node) && !survey.serves(*node));
    match check {
        Check::GroupsUnavailable
            if holders.any(|one| survey.serves(one.node) && !survey.serves_member(one)) =>
        {
            "bring back the missing or failed devices, which may have the only copy, and start the nodes that are down; if such a device is lost for good, stop its node and give it up with xsan-cli node remove --force"
        }
        Check::ColdUnavailable if lacks_device => {
            "bring back the missing or failed devices and restart their nodes; follow the other findings too"
        }
        Check::Resync if lacks_space => {
            "it may wait for space in a store above the fill limit; add devices or nodes, or delete or trim data"
        }
        Check::GroupsDegraded if rests => {
            "start the nodes that are down; the replicas of a node are not rebuilt elsewhere until its maintenance ends"
        }
        Check::GroupsDegraded if survey.state.map().nodes.keys().all(|node| survey.serves(*node)) => {
            "all nodes run, so wait while RESYNC shows; otherwise follow the other findings, or add devices until enough nodes have one"
        }
        _ => check.remedy(),
    }
}

fn check_groups(survey: &Survey, groups: &proto::GroupCounts, found: &mut Findings) {
    /// The lowest rate of one shard.
    const REBUILD_RATE_MIN: u64 = 4 << 20;
    let mut add = |check, count: u32, what: &str| {
        if count > 0 {
            let message = format!("{count} of {} groups {what}", groups.total);
            found.add_with_remedy(check, "groups".to_owned(), message, remedy_for_groups(survey, check));
        }
    };
    add(Check::GroupsUnavailable, groups.inactive, "have too few live replicas and serve no I/O");
    add(Check::ColdUnavailable, groups.cold_unavailable, "have too few live keepers to read all cold data");
    let lacking = if groups.lacking_fragments == 0 { "replicas" } else { "replicas or fragments" };
    add(Check::GroupsDegraded, groups.degraded, &format!("have fewer live {lacking} than wanted"));
    add(Check::GroupsAtRisk, groups.at_risk, "stop serving I/O after one more failure");
    let left = match groups.resync_bytes_left {
        0 => String::new(),
        bytes => format!(", {bytes} bytes are left"),
    };
    let what = if groups.lacking_fragments == 0 { "a replica" } else { "a replica or fragments" };
    add(Check::Resync, groups.resyncing, &format!("bring {what} up to date{left}"));
    // The first measurements of a rate are too low.
    let rate = groups.resync_bytes_per_second.max(REBUILD_RATE_MIN);
    let seconds = groups.resync_bytes_left / rate;
    if groups.resync_bytes_per_second > 0 && seconds > REBUILD_SECONDS {
        add(
            Check::RebuildLate,
            groups.degraded,
            &format!("need at least {} more hours to be whole", seconds / 3600),
        );
    }
}

/// Reports what the survey cannot vouch for.
fn check_reports(survey: &Survey, found: &mut Findings) {
    for (node, doubt) in survey.doubts() {
        let object = format!("node {}", survey.state.node_name(node));
        found.add(Check::StateUnknown, object, format!("it still has a lease, but {doubt}"));
    }
    if survey.lags() {
        let object = format!("cluster {}", survey.state.map().cluster_id);
        found.add(Check::StateUnknown, object, "the node that answers has an old map".to_owned());
    }
    // This takes milliseconds, so only a survey that has waited reports it.
    let has_finding = found.0.iter().any(|(check, _)| *check == Check::GroupsDegraded);
    if survey.awaited.0 != 0
        && !has_finding
        && let groups @ 1.. = survey.groups_settling()
    {
        let message = format!("{groups} groups have a new replica that may still lack the last writes");
        found.add(Check::GroupsDegraded, "groups".to_owned(), message);
    }
}

fn check_losses(survey: &Survey, found: &mut Findings) {
    let (map, losses) = (survey.state.map(), Losses::new(survey));
    for volume in map.volumes.writable() {
        let loss = losses.of(volume);
        let what = match (loss.lost_groups.len(), volume.has_lost_blocks) {
            _ if loss.is_empty() => continue,
            (0, _) if is_internal(&volume.name) => "it has data that nothing can repair".to_owned(),
            (0, _) => "it, its snapshots or its clones have data that nothing can repair".to_owned(),
            (groups, true) => format!(
                "all replicas of {groups} of its groups were given up or damaged, or were moving in a restored state"
            ),
            (groups, false) => {
                format!("{groups} of its groups were given up before feature level 6, and read as zeroes")
            }
        };
        let next = match is_internal(&volume.name) {
            true => "read all its objects or files to find those that fail",
            false => "xsan-cli volume missing lists the ranges",
        };
        let has_code = map.pools_with_data(volume).any(|(pool, _)| pool.code.is_some());
        let check = if has_code { Check::ColdDataLost } else { Check::DataLost };
        let scrub = if loss.lost_groups.is_empty() {
            "; once they are overwritten, a deep scrub ends this finding"
        } else {
            ""
        };
        let is_standby = survey.state.is_repaired_by_peer(volume.id);
        let remedy = if is_standby && loss.lost_groups.is_empty() { STANDBY_REMEDY } else { check.remedy() };
        found.add_with_remedy(check, describe_volume(&volume.name), format!("{what}; {next}{scrub}"), remedy);
    }
}

fn check_space(survey: &Survey, found: &mut Findings) {
    let waits = |status: &proto::LocalStatusReply| (status.replicas_without_room, status.bytes_without_room);
    let leader = survey.answers.get(&survey.leader).map(|answer| waits(&answer.status));
    if let Some((replicas, bytes)) = leader.filter(|(replicas, _)| *replicas > 0) {
        let limit = survey.state.settings().fill_limit_percent;
        let has_keepers = survey.state.map().pools.values().any(|pool| pool.code.is_some());
        let noun = if has_keepers { "replicas or keepers" } else { "replicas" };
        let message = format!(
            "{replicas} {noun} wait for {bytes} bytes of space in stores that are less than {limit} % full"
        );
        found.add(Check::SpaceMissing, "groups".to_owned(), message);
    }
    for (check, object, message) in room::findings(survey) {
        found.add(check, object, message);
    }
}

/// Reports replicas and keepers on other devices than their pool asks for, while a volume uses the pool.
fn check_devices(survey: &Survey, found: &mut Findings) {
    let map = survey.state.map();
    for pool in map.pools.values().filter(|pool| pool.media != Media::Any) {
        let [members, keepers] = misplaced(survey, &survey.state, pool);
        let policies: BTreeSet<&str> = map
            .volumes
            .writable()
            .filter(|volume| volume.pool == pool.id)
            .map(|volume| volume.policy.as_str())
            .collect();
        let policies = Vec::from_iter(policies).join(", ");
        let kinds = [(members, "replicas", pool.media), (keepers, "keepers", pool.keeper_media())];
        for (misplaced, noun, media) in kinds.into_iter().filter(|kind| kind.0 > 0 && !policies.is_empty()) {
            let message = format!("{misplaced} {noun} are not on {}", media.name());
            found.add(Check::DevicesMissing, format!("policy {policies}"), message);
        }
    }
}

/// Reports volumes that clients on several nodes write to, unless they are meant for that.
fn check_writers(survey: &Survey, found: &mut Findings) {
    let map = survey.state.map();
    let files = map.volumes.writable().filter(|volume| volume.name.contains('/'));
    let files = files.filter(|file| !survey.state.properties().is_retired(file.id));
    for file in files.filter(|file| file.access == Access::Exclusive && !is_internal(&file.name)) {
        found.add(
            Check::PoolFileExclusive,
            format!("volume {}", file.name),
            "its access is exclusive".to_owned(),
        );
    }
    for volume in map.volumes.writable().filter(|volume| volume.access == Access::Any) {
        let writes = |node: &&NodeId| {
            let data = survey.answers.get(node).and_then(|answer| answer.status.data.as_ref());
            data.is_some_and(|data| data.written_volumes.contains(&volume.id.0))
        };
        let writers = volume.attached_nodes.iter().filter(writes);
        let writers: Vec<&str> = writers.map(|node| map.nodes[node].name.as_str()).collect();
        if writers.len() > 1 {
            let message = format!("clients on {} write to it", writers.join(", "));
            found.add(Check::SeveralWriters, format!("volume {}", volume.name), message);
        }
    }
}

fn check_lost_writes(survey: &Survey, found: &mut Findings) {
    let map = survey.state.map();
    for node in map.nodes.values() {
        let data = survey.answers.get(&node.id).and_then(|answer| answer.status.data.as_ref());
        let failing = data.into_iter().flat_map(|data| &data.failing_volumes);
        for volume in failing.filter_map(|id| map.volumes.get(&VolumeId(*id))) {
            // `nvme::findings` names that host.
            if volume.exports().iter().any(|export| export.lost_in != 0 && export.node == node.id.0) {
                continue;
            }
            let message =
                format!("a client of {} may have lost unflushed writes, and its flushes fail", node.name);
            found.add(Check::WritesLost, format!("volume {}", volume.name), message);
        }
    }
}

fn check_state_backup(survey: &Survey, found: &mut Findings) {
    let saves = survey.answers.values().filter_map(|answer| answer.status.state_saved);
    let last = saves.max_by_key(|saved| saved.unix_ms).filter(|saved| saved.follows);
    let pause_ms = last.map_or(0, |last| survey.unix_ms.saturating_sub(last.unix_ms));
    if pause_ms > BACKUP_PAUSE_MS_MAX {
        let object = format!("cluster {}", survey.state.map().cluster_id);
        found.add(
            Check::StateBackupStopped,
            object,
            format!("its state was last saved {} minutes ago", pause_ms / 60_000),
        );
    }
}

/// Reports long work that has stopped.
fn check_tasks(survey: &Survey, found: &mut Findings) {
    for task in tasks::list(survey) {
        let (id, detail) = (&task.id, &task.detail);
        let (check, what) = match (task.kind(), task.state()) {
            (TaskKind::Import | TaskKind::Restore, TaskState::Interrupted) => {
                (Check::VolumeIncomplete, "was interrupted")
            }
            (TaskKind::Import | TaskKind::Restore, TaskState::Stalled) => {
                (Check::VolumeIncomplete, "does not report")
            }
            (TaskKind::Move | TaskKind::Erase, TaskState::Stalled) => {
                (Check::TaskStalled, "makes no progress")
            }
            _ => continue,
        };
        found.add(check, task.object.clone(), format!("task {id} ({detail}) {what}"));
    }
}

fn check_scrubs(survey: &Survey, found: &mut Findings) {
    let (settings, state) = (survey.state.settings(), &survey.state);
    let (mut total, mut overdue, mut repaired, mut unrepaired) = (0, 0, 0, 0);
    for (pool, group) in state.groups() {
        let scrubs = state.histories().scrubs(group.id);
        total += 1;
        overdue += u64::from(is_overdue(&settings, &scrubs, survey.unix_ms));
        let findings = scrubs.found();
        let is_unrepaired = pool.code.is_some() && scrubs.unrepaired_pages() > 0;
        unrepaired += u64::from(is_unrepaired);
        repaired += u64::from(findings.mended_pages > 0 && !is_unrepaired);
        let (lost, different) = (findings.lost_pages, findings.differences);
        if lost > 0 || different > 0 {
            let message =
                format!("{lost} pages cannot be repaired, {different} units differ between replicas");
            found.add(Check::ScrubErrors, format!("group {}", group.id), message);
        }
    }
    if total > 0 && settings.deep_scrub_interval.is_zero() {
        found.add(Check::ScrubsOff, "groups".to_owned(), "deep-scrub-interval is off".to_owned());
    }
    let mut add = |check, count: u64, what: &str| {
        if count > 0 {
            found.add(check, "groups".to_owned(), format!("{count} of {total} groups {what}"));
        }
    };
    add(Check::ScrubOverdue, overdue, "are overdue for a scrub");
    add(Check::ScrubUnrepaired, unrepaired, "had damaged fragments that could not be replaced");
    add(Check::ScrubRepaired, repaired, "had damaged pages, which were repaired");
}

fn check_node(survey: &Survey, status: &proto::NodeStatus, found: &mut Findings) {
    let object = || format!("node {}", name(status));
    match status.state.as_str() {
        _ if status.fenced && !status.lost => {
            found.add(Check::NodeFenced, object(), "the cluster was recovered without it".to_owned());
        }
        UP => {}
        DOWN => {
            // The age is unknown if the node has sent no heartbeat since this leader was elected.
            let age_ms = status.last_heartbeat_age_ms;
            let message = age_ms
                .map_or_else(|| "no heartbeat".to_owned(), |ms| format!("no heartbeat for {} s", ms / 1000));
            let remedy = if status.maintenance {
                "start the node, and then end its maintenance"
            } else {
                Check::NodeDown.remedy()
            };
            found.add_with_remedy(Check::NodeDown, object(), message, remedy);
        }
        _ if status.node.as_ref().is_some_and(|node| survey.state.opens_stores(NodeId(node.id))) => {
            found.add(Check::DataDown, object(), "its data process has not opened its stores".to_owned());
        }
        _ => found.add(Check::DataDown, object(), "its data process has no lease".to_owned()),
    }
    if status.maintenance {
        found.add(Check::NodeMaintenance, object(), "in maintenance".to_owned());
    }
    let id = NodeId(status.node.as_ref().map_or(0, |node| node.id));
    if status.leaving {
        let replicas = status.member_groups + status.learner_groups;
        let volumes = survey.state.map().volumes.values();
        let attached: Vec<String> = volumes
            .filter(|volume| {
                volume.attached_nodes.contains(&id)
                    || survey.state.holds().valid(volume.id).any(|hold| hold.node == id.0 && !hold.is_saved)
            })
            .map(|volume| volume_label(&volume.name))
            .collect();
        if status.keeper_groups > 0 {
            let message = format!("{replicas} replicas and {} keepers are still on it", status.keeper_groups);
            found.add(Check::NodeLeaving, object(), message);
        } else if replicas == 0 && !attached.is_empty() {
            found.add(Check::RemovalWaits, object(), format!("attached: {}", attached.join(", ")));
        } else {
            found.add(Check::NodeLeaving, object(), format!("{replicas} replicas are still on it"));
        }
    }
    let Some(answer) = survey.answers.get(&id) else { return };
    check_guests(survey, id, &answer.status.findings, found);
    if let Some(why) = answer.status.data.as_ref().and_then(|data| data.no_io_uring.as_ref()) {
        found.add(
            Check::NoIoUring,
            object(),
            format!("it uses epoll and threads instead of io_uring: {why}"),
        );
    }
    if let Some(why) = answer.status.data.as_ref().and_then(|data| data.unlocked_buffers.as_ref()) {
        found.add(Check::BuffersUnlocked, object(), format!("its buffers are not locked: {why}"));
    }
    for data in answer.status.data.iter().filter(|data| data.client_refusal.is_some()) {
        let check = match data.client_refusal() {
            proto::ClientRefusal::TooMany => Check::ConnectionsFull,
            proto::ClientRefusal::NoDescriptors => Check::DescriptorsFull,
        };
        found.add(check, object(), "it has refused a client in the last minute".to_owned());
    }
    for (check, message) in status.cores.iter().flat_map(cores::problems) {
        found.add(check, object(), message);
    }
    if let Some(keys) = answer.status.data.as_ref().and_then(|data| data.keys.as_ref()) {
        if !keys.problem.is_empty() {
            found.add(Check::KeyUnusable, object(), keys.problem.clone());
        } else if !keys.outdated.is_empty() {
            found.add(
                Check::KeyOutdated,
                object(),
                format!("the first key does not open {}", keys.outdated.join(", ")),
            );
        }
    }
    check_directories(&answer.status.directories, object, found);
    for data in answer.status.data.iter().filter(|data| !data.directory_problem.is_empty()) {
        found.add(Check::DataDirFailing, object(), data.directory_problem.clone());
    }
    for slow in answer.status.data.iter().flat_map(|data| &data.slow_members) {
        let nodes = &survey.state.map().nodes;
        let slow_node =
            nodes.get(&NodeId(slow.node)).map_or_else(|| slow.node.to_string(), |node| node.name.clone());
        let (own, peers, seen_by) = (slow.us_p99, slow.us_p99_peers, name(status));
        let data = survey.answers.get(&NodeId(slow.node)).and_then(|answer| answer.status.data.as_ref());
        let reason = slow_reason(data.map_or(&[], |data| &data.stores), own);
        let message = format!("p99 {own} µs, its peers {peers} µs, seen by node {seen_by}{reason}");
        found.add(Check::SlowMember, format!("node {slow_node}"), message);
    }
}

/// Reports the problems of the guests, of xsan-meta and of the node's own tasks on a host whose node answers.
fn check_guests(survey: &Survey, node: NodeId, findings: &[proto::HostFinding], found: &mut Findings) {
    let host = survey.state.node_name(node);
    for finding in findings {
        if let Some(check) = Check::ALL.iter().find(|check| check.code() == finding.code) {
            let remedy = Code::from_message(finding.error).map_or(check.remedy(), Code::remedy);
            let message = format!("at {host}: {}", finding.message);
            found.add_with_remedy(*check, finding.object.clone(), message, remedy);
        }
    }
    for (volume, hold) in survey.state.holds().at(node).filter(|(_, hold)| hold.is_lost && !hold.has_left) {
        let volume = survey.state.map().volumes.get(&volume).map_or("", |volume| &volume.name);
        let (object, message) =
            (format!("guest {}", hold.guest), format!("at {host}: it has lost volume {volume}"));
        let remedy = if hold.is_saved { SAVE_REMEDY } else { Check::GuestReplaced.remedy() };
        found.add_with_remedy(Check::GuestReplaced, object, message, remedy);
    }
}

fn check_directories(
    directories: &[proto::DirectorySpace],
    object: impl Fn() -> String,
    found: &mut Findings,
) {
    for directory in directories {
        let free_bytes = directory.free_bytes;
        let check = match free_bytes {
            ..SPACE_ERROR_BYTES if !directory.logs_only => Check::DataDirFull,
            ..SPACE_WARNING_BYTES => Check::DirectoryNearfull,
            _ => continue,
        };
        found.add(check, object(), format!("{} has {} MiB left", directory.path, free_bytes >> 20));
    }
}

/// Explains a slow write that takes `us_p99` from the primary to these stores and back.
/// A write is slow because of a device, or of something else such as the network.
fn slow_reason(stores: &[proto::StoreStatus], us_p99: u64) -> String {
    let timed = stores.iter().filter_map(|store| {
        let journal = if store.cache_device.is_empty() { &store.device } else { &store.cache_device };
        Some((store.write_us_p99?, journal))
    });
    match timed.max() {
        Some((us, device)) if us > us_p99 / 2 => format!("; its device {device} takes {us} µs for a write"),
        Some((us, _)) => {
            format!(
                "; its devices take at most {us} µs for a write: its network is slow, or its host is busy"
            )
        }
        None => String::new(),
    }
}

fn check_store(node: &proto::NodeStatus, store: &proto::StoreStatus, found: &mut Findings) {
    let object = || match store.id {
        0 => format!("device {} of node {}", store.device, name(node)),
        id => format!("store {id:016x} of node {}", name(node)),
    };
    if store.failed {
        let problem = if store.problem.is_empty() { "failed" } else { &store.problem };
        return found.add(Check::StoreFailed, object(), format!("{} {problem}", store.device));
    }
    let percent = xsan_protocol::devices::fill_percent(store);
    if let Some(check) = fill_check(percent, 100) {
        let which = if store.further_ids.is_empty() { "" } else { "a store of " };
        found.add(check, object(), format!("{which}{} is {percent} % full", store.device));
    }
    if store.write_cache() == proto::WriteCache::NoneDeclared {
        let message = format!("{} is declared to have no volatile cache", store.device);
        found.add(Check::WriteCacheDeclared, object(), message);
    }
    if !store.read_cache_device.is_empty() && store.read_cache_bytes == 0 {
        let message = format!("{} has lost its read cache on {}", store.device, store.read_cache_device);
        found.add(Check::CacheUnused, object(), message);
    }
    if !store.underuse.is_empty() {
        found.add(
            Check::DeviceUnderused,
            object(),
            format!("{} {}", store.device, store.underuse.join("; it ")),
        );
    }
    if store.checksum_errors > 0 {
        let (bad, good) = (store.checksum_errors, store.repaired_pages);
        let message =
            format!("{} returned {bad} bad pages; repairs have rewritten {good} pages", store.device);
        found.add(Check::ChecksumErrors, object(), message);
    }
}

#[cfg(test)]
mod tests;
