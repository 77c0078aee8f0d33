//! Takes and deletes the snapshots that policies ask for, while this node leads.
//!
//! `xsan_control_core::schedule` decides from the state alone, so a new leader continues where the last one stopped.
//!
//! Invariant: stamps and decisions have the time that most voters agree on. Without one, nothing is taken or deleted.

mod clock;

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use xsan_control_core::schedule;
use xsan_control_core::state::command::{Command, DeleteVolume};
use xsan_control_raft::blocking;
use xsan_protocol::error::Code;
use xsan_protocol::health::{Check, advise};
use xsan_protocol::ids::VolumeId;
use xsan_protocol::objects::describe_volume;
use xsan_protocol::proto;

use super::error::ApiError;
use super::{Context, file_snapshots, snapshot};
use crate::observe::fan_out;
pub use clock::Clock;

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a failure. Each attempt is an entry of Raft's log.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// A spared snapshot is deleted at most this long after its end.
const SPARED_CHECK_MS: u64 = 60_000;
/// Volumes of one request, unless a guest has more. Their writes wait together, and each needs a flush afterwards.
const BATCH: usize = 16;

/// Volumes whose newest snapshot may not be on stable media. They get no further one, and keep their older ones.
type Unflushed = BTreeSet<VolumeId>;

/// Never returns.
pub async fn run(context: Context) {
    let (mut role, mut states) = (context.handle.watch_role(), context.handle.watch_state());
    let report = |problem| context.problems.set(Check::SnapshotsFailing, "schedule", problem);
    let (mut seen, mut unflushed, mut known) = (None, Unflushed::new(), None);
    loop {
        let state = states.borrow_and_update().clone();
        let rules = Vec::from_iter(state.policies().all().into_iter().flat_map(|policy| policy.snapshots));
        if rules.is_empty() && state.properties().retired().next().is_none() || !role.leads() {
            report(None);
            tokio::select! {
                Ok(()) = states.changed() => {}
                () = context.handle.role_changed(&mut role) => {}
            }
            continue;
        }
        known = Clock::refresh(known, &context).await;
        let Some(clock) = known else {
            report(Some(advise(Code::NoQuorum, Clock::PROBLEM, Clock::REMEDY)));
            seen = None;
            sleep(INTERVAL).await;
            continue;
        };
        // The work depends only on the state, on the present periods, and on the ends of spared snapshots.
        let (state, now) = (context.handle.state(), clock.now());
        let periods = rules.iter().map(|rule| rule.every_ms.max(1)).chain([SPARED_CHECK_MS]);
        let input = Some((state.version(), Vec::from_iter(periods.map(|every_ms| now / every_ms))));
        let mut pause = INTERVAL;
        if seen != input && context.handle.leadership().is_some_and(|leadership| leadership.may_grant) {
            let (mut problem, earlier) = (None, Vec::from_iter(std::mem::take(&mut unflushed)));
            unflushed.extend(flush(&context, &earlier).await);
            let mut due = blocking(|| schedule::due(&state, now)).volumes;
            due.retain(|volume| !unflushed.contains(volume));
            // Each file system needs a request of its own.
            let (of_files, plain): (Vec<_>, Vec<_>) =
                due.into_iter().partition(|id| state.store_of(*id).is_some());
            let plain = blocking(|| schedule::batches(&state, &plain, BATCH));
            for volumes in plain.iter().map(Vec::as_slice).chain(of_files.chunks(1)) {
                match take(&context, volumes, clock.now()).await {
                    Ok(taken) => unflushed.extend(flush(&context, &taken).await),
                    Err(error) => {
                        problem = Some(advise(error.code(), &error.to_string(), error.code().remedy()))
                    }
                }
            }
            let first = unflushed.iter().find_map(|id| state.map().volumes.get(id));
            let problem = problem.or_else(|| {
                let problem = format!("{} cannot be flushed", describe_volume(&first?.name));
                Some(advise(Code::SnapshotUnflushed, &problem, "start the nodes that are down"))
            });
            let is_done = delete_expired(&context, &unflushed, clock.now()).await && problem.is_none();
            (seen, pause) = if is_done { (input, INTERVAL) } else { (None, RETRY_INTERVAL) };
            report(problem);
        }
        sleep(pause).await;
    }
}

/// Returns the volumes that exist and could not be flushed.
async fn flush(context: &Context, volumes: &[VolumeId]) -> Vec<VolumeId> {
    let flush = |volume: VolumeId| async move {
        let metadata = context.handle.state().store_of(volume).map(|store| VolumeId(store.metadata_volume));
        let both = metadata.into_iter().chain([volume]).map(|volume| fan_out::flush(context, volume));
        !join_all(both).await.contains(&false)
    };
    let flushed = join_all(Vec::from_iter(volumes.iter().copied().map(flush))).await;
    let failed = volumes.iter().zip(flushed).filter(|(_, is_flushed)| !is_flushed).map(|(volume, _)| *volume);
    failed.filter(|volume| context.handle.state().map().volumes.get(volume).is_some()).collect()
}

/// Returns the volumes that have a new snapshot.
async fn take(context: &Context, volumes: &[VolumeId], unix_ms: u64) -> Result<Vec<VolumeId>, ApiError> {
    let (state, name) = (context.handle.state(), schedule::name(unix_ms));
    if let Some(store) = volumes.first().and_then(|id| state.store_of(*id)) {
        file_snapshots::take(context, format!("{}@{name}", store.name), Some(unix_ms), snapshot::Taker::User)
            .await?;
        return Ok(volumes.to_vec());
    }
    let volumes = volumes.iter().filter_map(|id| state.map().volumes.get(id));
    // The other disks of its guest must wait too. The end of the freeze starts the next round.
    if volumes.clone().any(|volume| volume.frozen.is_some()) {
        return Ok(Vec::new());
    }
    let volumes = volumes.filter(|volume| state.is_worth_a_snapshot(volume));
    let names = Vec::from_iter(volumes.map(|volume| format!("{}@{name}", volume.name)));
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let taken = snapshot::take_any(
        context,
        proto::CreateSnapshotsRequest { names, content_id: 0 },
        snapshot::Taker::User,
        unix_ms,
    )
    .await?;
    Ok(taken.iter().filter_map(|status| Some(VolumeId(status.snapshot.as_ref()?.snapshot_of))).collect())
}

/// Returns whether no deletion has failed. A snapshot with clones or clients stays until those have ended.
async fn delete_expired(context: &Context, unflushed: &Unflushed, unix_ms: u64) -> bool {
    let (state, mut is_done) = (context.handle.state(), true);
    let may_go =
        |id: &VolumeId| state.map().volumes[id].snapshot_of.is_none_or(|of| !unflushed.contains(&of));
    for snapshot in blocking(|| schedule::due(&state, unix_ms)).expired.into_iter().filter(may_go) {
        let command = match state.file_snapshot_of(snapshot) {
            // Its service ends soon after its last client.
            Some(files) if state.catalog().file_system(&files.name).is_some() => continue,
            Some(files) => Command::RemoveFileSnapshot(files.known()),
            None => Command::DeleteVolume(DeleteVolume { volume: snapshot.0 }),
        };
        is_done &= state.tried(&command).is_err() || context.propose(command).await.is_ok();
    }
    is_done
}
