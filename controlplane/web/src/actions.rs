//! The table of the changes that the page makes. Each is one call of the API, and returns the view of the CLI's.
//!
//! `fields` reads the request, and `identities` checks its names. The other files have the handlers.
//!
//! Invariant: a request with `dry_run` changes nothing. Its whole action runs as a `Trial`.

mod backups;
mod fields;
mod guests;
mod identities;
mod mirrors;
mod nodes;
mod nvme;
mod objects;
mod policies;
mod stores;
mod users;
mod volumes;

use axum::Json;
use axum::extract::rejection::JsonRejection;
use serde_json::{Map, Value};
use xsan_control_api::observe::fan_out;
use xsan_control_raft::trial::{Real, Trial};
use xsan_protocol::calls::Rule;
use xsan_protocol::error::Code;
use xsan_trust::audit::Begun;

use super::caller::{Caller, Failure};
use fields::Fields;

type Outcome = Result<Value, Failure>;

/// A request whose role is checked.
struct Action {
    caller: Caller,
    rule: &'static Rule,
    fields: Fields,
}

impl Action {
    /// Reads a name that a tenant must own.
    fn own(&mut self, field: &str, noun: &str) -> Result<String, Failure> {
        let name = self.fields.text(field)?;
        self.caller.admit_name(self.rule, noun, &name)?;
        Ok(name)
    }

    fn is_trial(&self) -> bool {
        self.caller.context.handle.is_trial()
    }

    /// Records the user of a change that xsan-meta makes. That sees only this node.
    async fn audit(&self, call: &str, request: String) -> Begun {
        self.caller.context.security.audit.begin(&self.caller.identify(), call, &request).await
    }

    /// Ends the reading of the fields, and a dry run. For changes that are no calls of `Cluster`.
    async fn for_real(&self) -> Result<Real, Failure> {
        self.fields.finish()?;
        Ok(self.caller.context.handle.for_real().await)
    }
}

/// Ends the reading of the fields, and makes a call of the API.
macro_rules! change {
    ($action:ident, $call:ident, $message:expr) => {{
        let message = $message;
        $action.fields.finish()?;
        super::super::caller::call!($action.caller, $call, message)
    }};
}
use change;

/// Each row has the name of an action, the call whose role it needs, and its handler.
macro_rules! actions {
    ($( $name:ident: $service:ident $call:ident => $handler:path; )+) => {
        const ACTIONS: &[(&str, &str, &str)] = &[$((stringify!($name), stringify!($service), stringify!($call))),+];

        fn dispatch(name: &str, action: Action) -> futures::future::BoxFuture<'static, Outcome> {
            match name {
                $(stringify!($name) => Box::pin($handler(action)),)+
                _ => unreachable!("`run` has found the name in the same table"),
            }
        }
    };
}

actions! {
    create_volume: Cluster CreateVolume => volumes::create;
    grow_volume: Cluster ResizeVolume => volumes::grow;
    rename_volume: Cluster RenameVolume => volumes::rename;
    limit_volume: Cluster LimitVolume => volumes::limit;
    set_policy: Cluster SetVolumePolicy => volumes::set_policy;
    delete_volume: Cluster DeleteVolume => volumes::delete;
    create_snapshot: Cluster CreateSnapshots => volumes::create_snapshot;
    delete_snapshot: Cluster DeleteSnapshot => volumes::delete_snapshot;
    clone_snapshot: Cluster CloneSnapshot => volumes::clone_snapshot;
    roll_back_volume: Cluster RollBackVolume => volumes::roll_back;
    flatten_volume: Cluster FlattenVolume => volumes::flatten;
    protect_guest: Cluster ProtectGuest => guests::protect;
    unprotect_guest: Cluster ProtectGuest => guests::unprotect;
    start_guest: Cluster StartGuest => guests::start;
    move_guest: Cluster MoveGuests => guests::move_one;
    evacuate_node: Cluster MoveGuests => guests::evacuate;
    snapshot_guest: Cluster SnapshotGuest => guests::snapshot;
    roll_back_guest: Cluster RollBackGuest => guests::roll_back;
    shut_down_cluster: Cluster ShutDown => guests::shut_down;
    create_policy: Cluster CreatePolicy => policies::create;
    change_policy: Cluster ApplyPolicyChange => policies::set;
    delete_policy: Cluster DeletePolicy => policies::delete;
    set_maintenance: Cluster SetMaintenance => nodes::set_maintenance;
    remove_node: Cluster RemoveNode => nodes::remove;
    create_token: Cluster CreateToken => nodes::create_token;
    add_device: Cluster ChangeDevice => nodes::add_device;
    remove_device: Cluster ChangeDevice => nodes::remove_device;
    replace_device: Cluster ChangeDevice => nodes::replace_device;
    cancel_task: Cluster CancelTask => nodes::cancel_task;
    create_bucket: Cluster CreateBucket => stores::create_bucket;
    change_bucket: Objects ChangeBucket => objects::change_bucket;
    delete_bucket: Objects DeleteBucket => objects::delete_bucket;
    download_object: Objects GetObject => objects::download;
    share_object: Objects GetObject => objects::share;
    delete_object: Objects DeleteObject => objects::delete;
    undelete_object: Objects UndeleteObject => objects::undelete;
    set_store_policy: Cluster SetStorePolicy => stores::set_policy;
    create_file_system: Cluster CreateFileSystem => stores::create_file_system;
    delete_file_system: Cluster DeleteFileSystem => stores::delete_file_system;
    create_file_snapshot: Cluster CreateFileSnapshot => stores::create_snapshot;
    delete_file_snapshot: Cluster DeleteFileSnapshot => stores::delete_snapshot;
    roll_back_file_system: Cluster RollBackFileSystem => stores::roll_back;
    create_user: Cluster CreateUser => users::create;
    delete_user: Cluster DeleteUser => users::delete;
    create_key: Cluster CreateKey => users::create_key;
    delete_key: Cluster DeleteKey => users::delete_key;
    set_quota: Cluster SetTenantQuota => users::set_quota;
    delete_quota: Cluster DeleteTenantQuota => users::delete_quota;
    add_nvme_host: Cluster AddNvmeHost => nvme::add_host;
    show_nvme_host: Cluster GetNvmeHost => nvme::show_host;
    delete_nvme_host: Cluster DeleteNvmeHost => nvme::delete_host;
    export_volume: Cluster ExportVolume => nvme::export;
    unexport_volume: Cluster UnexportVolume => nvme::unexport;
    create_backup_schedule: Cluster SetBackupSchedule => backups::create_schedule;
    change_backup_schedule: Cluster SetBackupSchedule => backups::change_schedule;
    restore_point: Cluster SetBackupSchedule => backups::restore;
    run_backup_schedule: Cluster RunBackupSchedule => backups::run_schedule;
    delete_backup_schedule: Cluster DeleteBackupSchedule => backups::delete_schedule;
    create_peer_token: Cluster CreatePeerToken => mirrors::create_peer_token;
    add_peer: Cluster AddPeer => mirrors::add_peer;
    delete_peer: Cluster DeletePeer => mirrors::delete_peer;
    create_mirror: Cluster CreateMirror => mirrors::create_mirror;
    change_mirror: Cluster ChangeMirror => mirrors::change_mirror;
    sync_mirror: Cluster ChangeMirror => mirrors::sync_mirror;
    promote_mirror: Cluster PromoteMirror => mirrors::promote_mirror;
    delete_mirror: Cluster DeleteMirror => mirrors::delete_mirror;
}

fn rules() -> impl Iterator<Item = (&'static str, &'static Rule)> {
    ACTIONS.iter().map(|(name, service, call)| (*name, super::caller::rule(service, call)))
}

/// Names the actions that the caller's role allows. The page shows only their buttons.
pub fn allowed(caller: &Caller) -> Vec<&'static str> {
    let (who, may_change) = (caller.identify(), caller.may_change());
    rules().filter(|(_, rule)| may_change && xsan_rpc::allows(rule, &who)).map(|(name, _)| name).collect()
}

pub async fn run(
    caller: Caller,
    body: Result<Json<Map<String, Value>>, JsonRejection>,
) -> Result<Json<Value>, Failure> {
    caller.check_ticket().await?;
    let Json(body) = body.map_err(|rejection| Failure::new(Code::InvalidArgument, rejection.body_text()))?;
    let mut fields = Fields::new(body);
    let (wanted, dry_run) = (fields.text("action")?, fields.flag("dry_run")?);
    let unknown = || Failure::new(Code::InvalidArgument, format!("action {wanted:?} is unknown"));
    let (name, rule) = rules().find(|(name, _)| *name == wanted).ok_or_else(unknown)?;
    caller.admit_to(rule)?;
    let identities = identities::check(&caller, &mut fields).await?;
    if !dry_run {
        return Ok(Json(dispatch(name, Action { caller, rule, fields }).await?));
    }
    let trial = Trial::default();
    let is_current = fan_out::catch_up(&caller.context).await.is_some();
    let caller = Caller { context: caller.context.for_trial(&trial), ..caller };
    let plan = trial.run(dispatch(name, Action { caller, rule, fields })).await.transpose()?;
    // Plans and the services of buckets need no leader.
    if plan.is_none() && !is_current && rule.service == "Cluster" {
        return Err(Failure::new(Code::NoQuorum, Code::NoQuorum.what()));
    }
    let mut answer = plan.unwrap_or_else(|| Map::new().into());
    answer["dry_run"] = true.into();
    answer["identities"] = serde_json::json!(identities);
    Ok(Json(answer))
}

#[cfg(test)]
mod tests {
    use xsan_protocol::calls::Need;

    #[test]
    fn no_action_is_open_to_viewers() {
        for (name, rule) in super::rules() {
            assert!(matches!(rule.need, Need::Tenant | Need::Operator), "{name}");
        }
    }
}
