//! The questions before a volume loses data or clients. Each names what is lost. The cluster makes the checks.

use xsan_client::ControlClient;
use xsan_common::config::size::Size;
use xsan_common::logging::output::notes;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::Access;

use crate::cli::{has_user, require};
use crate::failure::{About, Failure};
use crate::text::{count, join};

pub async fn before_delete(client: &ControlClient, name: &str, now: bool, yes: bool) -> Result<(), Failure> {
    if yes {
        return Ok(());
    }
    // If this call fails, so does the deletion, or the cluster has no snapshots yet.
    let snapshots =
        if has_user(yes) { client.list_snapshots(Some(name)).await.unwrap_or_default() } else { Vec::new() };
    if has_user(yes)
        && let Some(status) = client.get_volume(name).await.ok().filter(|status| !status.uses.is_empty())
    {
        notes(format!("volume {name} is used by: {}", status.uses.join("; ")));
    }
    let scheduled =
        snapshots.into_iter().filter(|status| status.is_scheduled).filter_map(|status| status.snapshot);
    let names = Vec::from_iter(scheduled.map(|snapshot| snapshot.name));
    if names.is_empty() {
        return require(&format!("Delete volume {name} and all its data?"));
    }
    notes(names.join("\n"));
    if !now && client.require_level(FeatureLevel::SAFE_DEFAULTS, "").await.is_ok() {
        return require(&format!("Delete volume {name}? These scheduled snapshots stay for their period."));
    }
    require(&format!(
        "Delete volume {name}, all its data and {}?",
        count(names.len() as u64, "scheduled snapshot")
    ))
}

pub async fn before_shrink(client: &ControlClient, name: &str, size: Size, yes: bool) -> Result<(), Failure> {
    if !has_user(yes) {
        return Ok(());
    }
    let old_bytes =
        client.get_volume(name).await.about("volume", name)?.volume.unwrap_or_default().size_bytes;
    if size.0 >= old_bytes {
        return Ok(());
    }
    let (old, lost) = (Size(old_bytes), Size(old_bytes - size.0));
    require(&format!("Shrink volume {name} from {old} to {size}, and erase its last {lost}?"))
}

pub async fn before_takeover(
    client: &ControlClient,
    name: &str,
    owner: &str,
    yes: bool,
) -> Result<(), Failure> {
    if !has_user(yes) || name.contains('@') {
        return Ok(());
    }
    let status = client.get_volume(name).await.about("volume", name)?;
    let volume = status.volume.unwrap_or_default();
    let mut users = status.absent_clients;
    if volume.access() == Access::Exclusive && (owner.is_empty() || owner != volume.owner) {
        users.extend(status.attached.iter().map(|node| format!("{} at {node}", volume.owner)));
        let holds =
            status.holds.iter().filter_map(|status| status.hold.as_ref()).filter(|hold| !hold.is_lost);
        users.extend(holds.map(|hold| format!("guest {}", hold.guest)));
    }
    if users.is_empty() { Ok(()) } else { require(&format!("Take volume {name} away from {}?", join(users))) }
}
