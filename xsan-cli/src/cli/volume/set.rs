//! `xsan-cli volume set --policy` and `volume flatten --copy`: their dry runs, the question about snapshots, and the change.

use xsan_client::view::json;
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::volume::{InfoView, PlanView};
use xsan_client::{ControlClient, once_closed};
use xsan_common::logging::output::note;
use xsan_protocol::proto::{SeparateVolumeRequest, SetVolumePolicyRequest};

use super::{describe_changed, show};
use crate::cli::dry_run;
use crate::cli::properties::Access;
use crate::cli::schedule::{ScheduleOptions, with_snapshots};
use crate::failure::{About, Failure};

/// Shows what the change would do.
pub async fn plan(
    client: &ControlClient,
    request: SetVolumePolicyRequest,
    schedule: ScheduleOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let name = &request.name.clone();
    let before = client.get_volume(name).await.about("volume", name)?;
    let reply = client.set_volume_policy(request).await.about("volume", name)?;
    note_files(&reply, "would get");
    let (volume, snapshots) = (reply.volume.unwrap_or_default(), schedule.planned(reply.snapshots));
    if as_json {
        return Ok(json(RescheduledView::of(PlanView::of(&volume, reply.moves.as_ref()), &snapshots)));
    }
    let facts = [&show::with_marked_label(&before), &volume].map(show::volume_facts);
    Ok(with_snapshots(
        dry_run::describe(&format!("volume {name}"), facts, reply.moves.as_slice()),
        &snapshots,
    ))
}

/// Names the effect on the files of a pool, if the volume is its parent.
fn note_files(reply: &xsan_protocol::proto::SetVolumePolicyReply, verb: &str) {
    if !reply.files.is_empty() {
        note(format_args!("note: these files {verb} the change too: {}", reply.files.join(", ")));
    }
    if !reply.other_files.is_empty() {
        let files = reply.other_files.join(", ");
        note(format_args!(
            "warning: these files keep another policy or replica count until you change each: {files}"
        ));
    }
}

/// Gives a volume a policy, and `access` if that is given.
pub async fn change(
    client: &ControlClient,
    mut request: SetVolumePolicyRequest,
    access: Option<Access>,
    schedule: ScheduleOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let name = &request.name.clone();
    let policies = client.list_policies().await.about("volume", name)?;
    let mut policies = policies.iter().filter_map(|status| status.policy.as_ref());
    let has_schedule = policies.any(|policy| policy.name == request.policy && !policy.snapshots.is_empty());
    // A policy that is refused must not leave a changed access behind.
    if has_schedule || access.is_some() {
        let trial = SetVolumePolicyRequest { dry_run: true, ..request.clone() };
        let plan = client.set_volume_policy(trial).await.about("volume", name)?;
        request.delete_snapshots = schedule.decide(&plan.snapshots)?;
    }
    if let Some(access) = access {
        once_closed(|| client.set_volume_access(name, access.number())).await.about("volume", name)?;
    }
    let reply = client.set_volume_policy(request).await.about("volume", name)?;
    note_files(&reply, "got");
    let volume = reply.volume.unwrap_or_default();
    if !as_json {
        return Ok(with_snapshots(
            describe_changed(client, &volume, false, "changed").await,
            &reply.snapshots,
        ));
    }
    let state =
        async { Ok::<_, Failure>((client.get_volume(name).await?, client.get_map_of_nodes().await?)) }.await;
    let view = match &state {
        Ok((status, map)) => InfoView::of(status, map),
        Err(failure) => {
            note(format_args!("note: volume {name} is changed, but its state cannot be shown: {failure}"));
            InfoView::of_changed(&volume)
        }
    };
    Ok(json(RescheduledView::of(view, &reply.snapshots)))
}

/// Copies a clone out of its family, or shows what that would do.
pub async fn separate(
    client: &ControlClient,
    request: SeparateVolumeRequest,
    as_json: bool,
) -> Result<String, Failure> {
    let (name, is_dry_run) = (&request.name.clone(), request.dry_run);
    let reply = client.separate_volume(request).await.about("volume", name)?;
    let volume = reply.volume.unwrap_or_default();
    if !is_dry_run {
        let done = if volume.is_leaving { "is being copied out of its family" } else { "has no family" };
        return Ok(describe_changed(client, &volume, as_json, done).await);
    }
    if as_json {
        return Ok(json(PlanView::of(&volume, reply.moves.as_ref())));
    }
    let before = client.get_volume(name).await.about("volume", name)?;
    let facts = [&show::with_marked_label(&before), &volume].map(show::volume_facts);
    Ok(dry_run::describe(&format!("volume {name}"), facts, reply.moves.as_slice()))
}
