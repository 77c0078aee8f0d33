//! The status of mirrors, and the findings about them and about schedules of backups. All comes from the state.

use xsan_control_core::state::ClusterState;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::proto::{MemberStatus, Mirror, MirrorPoint, MirrorRole, MirrorStatus, PointStatus};

use super::survey::Survey;

pub fn point(state: &ClusterState, point: &MirrorPoint, unix_ms: u64) -> PointStatus {
    let content = point.content();
    PointStatus {
        name: content.name.clone(),
        term: content.term,
        sequence: content.sequence,
        created_unix_ms: point.unix_ms(),
        age_ms: unix_ms.saturating_sub(point.unix_ms()),
        sent_bytes: point.sent_bytes,
        is_last: content.is_last,
        is_diverged: point.is_diverged,
        is_intact: state.is_intact(point),
    }
}

/// The point that a failover would begin with.
fn newest<'a>(state: &'a ClusterState, mirror: &'a Mirror) -> Option<&'a MirrorPoint> {
    match mirror.role() {
        MirrorRole::Standby => state.usable_points(mirror).next_back(),
        // The peer may have lost it since.
        _ => {
            let is_kept = |point: &&MirrorPoint| {
                mirror.seen.as_ref().is_some_and(|seen| seen.points.contains(&point.id()))
            };
            mirror.history().rfind(is_kept)
        }
    }
}

fn problem(state: &ClusterState, mirror: &Mirror) -> String {
    let of_peer = mirror.seen.as_ref().map(|seen| &seen.problem).filter(|problem| !problem.is_empty());
    let of_peer = of_peer.map(|problem| format!("at {}: {problem}", mirror.peer));
    let own = [&mirror.link_problem, mirror.own_problem()].into_iter().find(|problem| !problem.is_empty());
    own.map(str::to_owned).or_else(|| state.standby_problem(mirror)).or(of_peer).unwrap_or_default()
}

pub fn status(state: &ClusterState, mirror: &Mirror, unix_ms: u64) -> MirrorStatus {
    let newest = newest(state, mirror).map(|newest| point(state, newest, unix_ms));
    let age_ms =
        newest.as_ref().map_or(unix_ms.saturating_sub(mirror.created_unix_ms), |newest| newest.age_ms);
    let at_peer = mirror.peer_in_term().filter(|seen| seen.is_busy).map(|seen| seen.percent);
    let worker = mirror.transfer.as_ref().and_then(|transfer| transfer.worker);
    let rehearsal = mirror.rehearsal.clone().unwrap_or_default();
    let describe = |id: &u32| {
        let volume = state.map().volumes.get(&VolumeId(*id))?;
        Some(
            state
                .store_of(volume.id)
                .map_or_else(|| format!("volume {}", volume.name), |store| store.describe()),
        )
    };
    let member = |member| MemberStatus {
        name: state.member_name(member).to_owned(),
        kind: member.kind,
        has_left: member.has_left,
        backing_path: member
            .backing
            .iter()
            .filter(|_| mirror.role() == MirrorRole::Standby)
            .map(|one| one.path.as_str())
            .collect(),
    };
    MirrorStatus {
        name: mirror.name.clone(),
        id: mirror.id,
        peer: mirror.peer.clone(),
        role: mirror.role,
        term: mirror.term,
        peer_role: mirror.seen.as_ref().map(|seen| seen.role),
        settings: mirror.settings,
        is_paused_by_peer: mirror.peer_in_term().is_some_and(|seen| seen.is_paused()),
        members: mirror.members.iter().map(member).collect(),
        pools: mirror.pools.clone(),
        patterns: mirror.patterns.clone(),
        exceptions: state.mirror_exceptions(mirror),
        guests: mirror.guests.iter().map(|guest| guest.name.clone()).collect(),
        points: mirror.points.iter().map(|one| point(state, one, unix_ms)).collect(),
        newest,
        age_ms,
        is_late: age_ms > mirror.settings().late_after_ms,
        percent: mirror.transfer.as_ref().map(|transfer| transfer.percent()).or(at_peer),
        problem: problem(state, mirror),
        is_due: mirror.is_due || mirror.taking.is_some(),
        wants_promotion: mirror.wants_promotion,
        rehearsal: rehearsal.volumes.iter().rev().filter_map(describe).collect(),
        rehearsal_point: rehearsal.point,
        verification: mirror.verification.clone(),
        is_verifying: mirror.transfer.as_ref().is_some_and(|transfer| transfer.is_verification),
        left_out: Vec::new(),
        worker: worker.map(|worker| state.node_name(NodeId(worker.node))).unwrap_or_default(),
    }
}

fn age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

fn some_of(names: &[String]) -> String {
    match names.split_at_checked(10) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

fn of_mirror(state: &ClusterState, mirror: &Mirror, unix_ms: u64) -> Vec<(Check, String)> {
    let (status, peer) = (status(state, mirror, unix_ms), &mirror.peer);
    let (role, peer_role) = (mirror.role(), mirror.seen.as_ref().map(|seen| seen.role()));
    let has_primary = role == MirrorRole::Primary || peer_role == Some(MirrorRole::Primary);
    let is_standby = role == MirrorRole::Standby;
    let left = status.members.iter().filter(|member| member.has_left && is_standby);
    let left = Vec::from_iter(left.map(|member| member.name.clone()));
    let is_damaged = is_standby && mirror.history().next_back().is_some_and(|point| !state.is_intact(point));
    let is_explained = is_damaged && state.standby_problem(mirror).as_ref() == Some(&status.problem);
    let (gaps, outsiders) = (state.mirror_gaps(mirror), state.mirror_outsiders(mirror));
    let late = match &status.newest {
        Some(point) => format!("its newest complete point, {}, is {} old", point.name, age(status.age_ms)),
        None => format!("it has no complete point after {}", age(status.age_ms)),
    };
    let pauser = if status.is_paused_by_peer { peer.as_str() } else { "this site" };
    let no_primary = format!(
        "this site is {}, and {peer} was last seen as {}{}",
        role.name(),
        peer_role.unwrap_or_default().name(),
        if mirror.link_problem.is_empty() {
            ""
        } else {
            "; it does not answer, and may serve by now, so look there first"
        }
    );
    let all = [
        (role == MirrorRole::Diverged, Check::MirrorDiverged, format!("{peer} has taken it over by force")),
        (
            !has_primary && role != MirrorRole::Diverged || role == MirrorRole::Demoted,
            Check::MirrorNoPrimary,
            no_primary,
        ),
        (status.is_late && role != MirrorRole::Diverged, Check::MirrorLate, late),
        (!status.problem.is_empty() && !is_explained, Check::MirrorFailing, status.problem.clone()),
        (
            status.problem.is_empty()
                && role == MirrorRole::Primary
                && peer_role.is_some_and(|role| role == MirrorRole::Diverged),
            Check::MirrorFailing,
            format!("{peer} has diverged, and gets no points until xsan-cli mirror rejoin is run there"),
        ),
        (is_damaged, Check::MirrorDamaged, "its newest point cannot be promoted".to_owned()),
        (!gaps.is_empty(), Check::CopyIncomplete, gaps[..gaps.len().min(3)].join(". ")),
        (!outsiders.is_empty(), Check::MirrorOutsiders, format!("it lacks {}", some_of(&outsiders))),
        (mirror.is_paused(), Check::MirrorPaused, format!("{pauser} has paused it")),
        (!left.is_empty(), Check::MirrorLeftovers, format!("newer points lack {}", some_of(&left))),
    ];
    all.into_iter().filter(|(is_found, ..)| *is_found).map(|(_, check, message)| (check, message)).collect()
}

/// Returns the check, the object and the message of each finding.
pub(super) fn findings(survey: &Survey) -> Vec<(Check, String, String)> {
    let (state, unix_ms, mut found) = (&survey.state, survey.unix_ms, Vec::new());
    for mirror in state.mirrors().iter() {
        let object = format!("mirror {}", mirror.name);
        found.extend(
            of_mirror(state, mirror, unix_ms).into_iter().map(|(check, text)| (check, object.clone(), text)),
        );
    }
    for schedule in &state.catalog().backups {
        let (object, age) = (format!("backup schedule {}", schedule.name()), age(schedule.age_ms(unix_ms)));
        if schedule.is_late(unix_ms) {
            let message = match schedule.point.as_str() {
                "" => format!("it has made no backup in {age}"),
                point => format!("its last good backup, {point}, is {age} old"),
            };
            found.push((Check::BackupLate, object.clone(), message));
        }
        if let names @ [_, ..] = &Vec::from_iter(state.unsaved_namesakes(schedule).take(10))[..] {
            let message = format!(
                "it does not save {}; its member of that name was renamed or deleted",
                names.join(", ")
            );
            let remedy = "to save it, name it in xsan-cli backup schedule create --replace";
            found.push((
                Check::CopyIncomplete,
                object.clone(),
                xsan_protocol::health::with_remedy(&message, remedy),
            ));
        }
        let problem = crate::backup_schedules::problem(state, schedule);
        if !problem.is_empty() {
            found.push((Check::BackupFailed, object, problem));
        }
    }
    found
}
