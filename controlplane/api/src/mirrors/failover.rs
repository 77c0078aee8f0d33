//! Promotes, demotes and rejoins the site of a mirror. `xsan_control_core::state::mirrors::roles` has the steps.
//!
//! Invariant: the peer is stopped only after a trial has shown that this site can take over.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::StateError;
use xsan_control_raft::clock::unix_ms;
use xsan_protocol::error::Code;
use xsan_protocol::proto::mirror_command::{ForcePromotion, Step};
use xsan_protocol::proto::{
    DemoteMirrorRequest, Mirror, MirrorPoint, MirrorRole, MirrorSummary, PromoteMirrorReply,
    PromoteMirrorRequest, RejoinMirrorReply, RejoinMirrorRequest,
};
use xsan_trust::Caller;

use super::driver::hear;
use super::{check_unmounted, command, commit, commit_when_idle, find_point, status_of, try_step};
use crate::Context;
use crate::error::ApiError;
use crate::observe::mirrors::point;
use crate::peers::link::PeerLink;

/// Longest wait until every data process refuses the fenced clients, or until the snapshots of a rejoin exist.
const FENCE_WAIT: Duration = Duration::from_secs(10);

fn refused(mirror: &Mirror, problem: String) -> ApiError {
    StateError::MirrorRefused { name: mirror.name.clone(), problem }.into()
}

fn volumes(mirror: &Mirror) -> Vec<u32> {
    mirror.members.iter().flat_map(|member| member.volumes.clone()).collect()
}

/// Returns the peer's present summary of a mirror, and a state that shows it.
async fn hear_about(
    context: &Context,
    link: &mut PeerLink,
    mirror: &Mirror,
) -> (Result<MirrorSummary, ApiError>, Arc<ClusterState>) {
    let mut state = context.handle.state();
    let summary = hear(context, link, &mirror.peer, &mut state).await.and_then(|reply| {
        let summary = reply.mirrors.into_iter().find(|one| one.id == mirror.id);
        summary.ok_or_else(|| refused(mirror, format!("peer {} does not have it", mirror.peer)))
    });
    (summary, state)
}

/// Stops this site for its peer. A forced demotion returns once no write of its clients is carried out.
pub async fn demote(
    context: &Context,
    caller: &Caller,
    request: DemoteMirrorRequest,
) -> Result<MirrorSummary, ApiError> {
    let DemoteMirrorRequest { id, term, force } = request;
    let missing = || StateError::MirrorNotFound { name: format!("{id:016x}") };
    let state = context.current().await?;
    let mirror = state
        .mirrors()
        .with_id(id)
        .filter(|mirror| Some(&mirror.peer) == caller.peer.as_ref())
        .ok_or_else(missing)?;
    if !force {
        // The demotion adds the file systems that a pattern selects.
        let demotion = command(context, (id, term), Step::Demote(false));
        let (after, _) = state.tried(&demotion).map_err(ApiError::Refused)?;
        check_unmounted(context, &state, volumes(after.mirrors().with_id(id).unwrap_or(mirror))).await?;
    }
    commit(context, (id, term), Step::Demote(force)).await?;
    let (mut states, volumes) = (context.handle.watch_state(), volumes(mirror));
    let is_fenced =
        |state: &ClusterState| state.claims().iter().all(|claim| !volumes.contains(&claim.volume.0));
    if force && timeout(FENCE_WAIT, states.wait_for(|state| is_fenced(state))).await.is_err() {
        return Err(refused(mirror, "it is stopped, but not all nodes have confirmed that".to_owned()));
    }
    let state = context.handle.state();
    Ok(state.summary(state.mirrors().with_id(id).ok_or_else(missing)?))
}

pub async fn promote(
    context: &Context,
    request: PromoteMirrorRequest,
) -> Result<PromoteMirrorReply, ApiError> {
    let (state, mut link) = (context.current().await?, PeerLink::new(context));
    let mirror = state.mirrors().named(&request.name)?;
    if !request.force && !request.point.is_empty() {
        return Err(refused(
            mirror,
            "a planned failover uses the last point; --point needs --force".to_owned(),
        ));
    }
    let (heard, state) = hear_about(context, &mut link, mirror).await;
    let mirror = state.mirrors().named(&request.name)?;
    let mut reply = PromoteMirrorReply::default();
    if mirror.role() == MirrorRole::Primary {
        let used = mirror.point(mirror.promoted_from).map(|point| point.content().name.as_str());
        if !request.point.is_empty() && used != request.point.rsplit('@').next() {
            return Err(refused(
                mirror,
                "this site is the primary already; roll its volumes back with xsan-cli snapshot rollback"
                    .into(),
            ));
        }
    } else if request.force {
        reply = force(context, &mut link, &state, mirror, heard, &request).await?;
    } else {
        hand_over(context, &mut link, &state, mirror, &heard?).await?;
    }
    reply.warnings = state.failover_warnings(mirror);
    let state = if context.handle.is_trial() { state } else { context.handle.state() };
    Ok(PromoteMirrorReply { mirror: Some(status_of(&state, &request.name)?), ..reply })
}

/// Begins a planned failover to this site, or ends one away from it.
async fn hand_over(
    context: &Context,
    link: &mut PeerLink,
    state: &ClusterState,
    mirror: &Mirror,
    seen: &MirrorSummary,
) -> Result<(), ApiError> {
    let peer = &mirror.peer;
    let problem = match (mirror.role(), seen.role()) {
        (MirrorRole::Diverged, _) => "this site has diverged; run xsan-cli mirror rejoin to follow the peer, or give --force to keep this site's content".to_owned(),
        _ if seen.term != mirror.term => {
            return Err(StateError::MirrorBusy { name: mirror.name.clone() }.into());
        }
        (MirrorRole::Demoted, MirrorRole::Standby) | (MirrorRole::Standby, MirrorRole::Demoted) => {
            String::new()
        }
        (MirrorRole::Standby, MirrorRole::Primary) if state.failover_problem(mirror).is_some() => {
            state.failover_problem(mirror).unwrap_or_default()
        }
        (MirrorRole::Standby, MirrorRole::Primary) if state.common_point(mirror).is_none() => {
            format!(
                "the sites have no point in common, so {peer} would be down for a whole copy; wait for the next point"
            )
        }
        (MirrorRole::Standby, MirrorRole::Primary) if !mirror.own_problem().is_empty() => {
            format!("the last point could not be stored: {}", mirror.own_problem())
        }
        (MirrorRole::Standby, MirrorRole::Primary) => {
            let site = state.peer(peer)?;
            link.check_data_ports(site, &site.nodes).await.err().map(|error| error.to_string()).unwrap_or_default()
        }
        (_, role) => format!("{peer} is {}, and sends no last point; give --force", role.name()),
    };
    if !problem.is_empty() {
        return Err(refused(mirror, problem));
    } else if context.handle.is_trial() {
        return Ok(());
    }
    let demote = DemoteMirrorRequest { id: mirror.id, term: mirror.term, force: false };
    link.demote(context.handle.for_real().await, state.peer(peer)?, demote).await?;
    if mirror.role() == MirrorRole::Standby {
        commit(context, (mirror.id, mirror.term), Step::AwaitPromotion(true)).await?;
    }
    // The leader hears the peer too.
    let _ = hear(context, link, peer, &mut context.handle.state()).await;
    Ok(())
}

async fn force(
    context: &Context,
    link: &mut PeerLink,
    state: &ClusterState,
    mirror: &Mirror,
    heard: Result<MirrorSummary, ApiError>,
    request: &PromoteMirrorRequest,
) -> Result<PromoteMirrorReply, ApiError> {
    let rolls_back = mirror.role() == MirrorRole::Standby || !request.point.is_empty();
    let chosen = rolls_back.then(|| find_point(state, mirror, &request.point)).transpose()?;
    let mut force = ForcePromotion { point: chosen.map_or(0, MirrorPoint::id), peer_term: 0 };
    match try_step(context, state, (mirror.id, mirror.term), Step::ForcePromotion(force)) {
        Err(error) if error.code() != Code::Busy => return Err(error),
        _ => {}
    }
    let stopped = match heard {
        Ok(seen) if !context.handle.is_trial() => {
            force.peer_term = seen.term;
            let demote = DemoteMirrorRequest { id: mirror.id, term: seen.term, force: true };
            link.demote(context.handle.for_real().await, state.peer(&mirror.peer)?, demote).await
        }
        heard => heard,
    };
    if !context.handle.is_trial() {
        // A standby that has yielded names the term in which this site may already serve again.
        let term = context.handle.state().mirrors().with_id(mirror.id).map_or(0, |now| now.term);
        commit_when_idle(context, (mirror.id, term), Step::ForcePromotion(force)).await?;
    }
    Ok(PromoteMirrorReply {
        point: chosen.map(|chosen| point(state, chosen, unix_ms())),
        peer_problem: stopped.err().map(|error| error.to_string()).unwrap_or_default(),
        ..PromoteMirrorReply::default()
    })
}

pub async fn rejoin(context: &Context, request: RejoinMirrorRequest) -> Result<RejoinMirrorReply, ApiError> {
    let (name, state) = (&request.name, context.current().await?);
    let (heard, state) = hear_about(context, &mut PeerLink::new(context), state.mirrors().named(name)?).await;
    heard?;
    let mirror = state.mirrors().named(name)?;
    let common = state.common_point(mirror).map(|common| point(&state, common, unix_ms()));
    let members = volumes(mirror);
    let locked =
        state.catalog().stores.iter().filter(|store| store.has_locks && members.contains(&store.data_volume));
    let locked_stores = Vec::from_iter(
        locked.filter(|_| mirror.role() == MirrorRole::Diverged).map(|store| store.name.clone()),
    );
    if context.handle.is_trial() {
        try_step(context, &state, (mirror.id, mirror.term), Step::Rejoin(true))?;
        return Ok(RejoinMirrorReply { mirror: Some(status_of(&state, name)?), common, locked_stores });
    }
    commit_when_idle(context, (mirror.id, mirror.term), Step::Rejoin(true)).await?;
    let mut states = context.handle.watch_state();
    let has_ended = |state: &ClusterState| {
        state
            .mirrors()
            .with_id(mirror.id)
            .is_none_or(|now| now.taking.is_none() || now.role() != MirrorRole::Diverged)
    };
    // The status below shows the outcome.
    let _ = timeout(FENCE_WAIT, states.wait_for(|state| has_ended(state))).await.map(drop);
    let status = status_of(&context.handle.state(), name)?;
    if status.role() == MirrorRole::Diverged {
        return Err(ApiError::SnapshotLate { name: format!("of mirror {name}") });
    }
    Ok(RejoinMirrorReply { mirror: Some(status), common, locked_stores })
}
