//! Answers requests about users. Their private keys never reach the cluster.

use std::time::SystemTime;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_raft::clock::unix_ms;
use xsan_control_runtime::security::address_of;
use xsan_protocol::error::Code;
use xsan_protocol::health::with_remedy;
use xsan_protocol::proto::change_roster::{AddUserKey, Change};
use xsan_protocol::proto::{self, Rights, Role, StoreKind, User, UserCertificate, UserKey};
use xsan_protocol::roster::prefixes_overlap;
use xsan_rpc::Admission;
use xsan_trust::{Caller, Proof, PublicKey, certificates, pass};

use super::Context;
use super::client_addresses::for_credentials;
use super::error::ApiError;
use super::security::{PROCESSES_WAIT, authority_key, change, secure_state, spread};
use crate::dispatch::handlers;
use crate::observe::plans::shortened;

handlers! {
    GetAuthority => |node, _| Ok(authority(node));
    GetPass => |node, r, by| pass(node, by, &r.public_key);
    CreateUser => |node, r| create(node, r).await;
    CertifyUser => |node, r, by| add_key(node, &by.caller, r).await;
    ListUsers => |node, _| list(node).await;
    DeleteUser => |node, r, by| delete(node, &by.caller, &r.name).await;
}

fn public_key(text: &str, user: &str) -> Result<PublicKey, ApiError> {
    PublicKey::from_hex(text)
        .ok_or_else(|| ApiError::Invalid { field: "public_key", object: format!("user {user}") })
}

fn find(state: &ClusterState, name: &str) -> Result<User, ApiError> {
    let missing = || ApiError::Refused(StateError::UserNotFound { name: name.to_owned() }.into());
    state.roster().user(name).cloned().ok_or_else(missing)
}

/// Signs a key, and commits the change that `add` makes of it.
async fn certify(
    context: &Context,
    state: &ClusterState,
    (name, key): (&str, &str),
    add: impl FnOnce(UserKey) -> Change,
) -> Result<UserCertificate, ApiError> {
    let (roster, key) = (state.roster(), public_key(key, name)?);
    let signer = authority_key(context, roster)?;
    let after =
        change(context, add(UserKey { key: key.fingerprint(), authority: signer.fingerprint() })).await?;
    spread(context).await;
    let authority = roster.authority.clone().unwrap_or_default();
    Ok(UserCertificate {
        user: Some(find(&after, name)?),
        certificate: certificates::user(name, &key, &signer, SystemTime::now()),
        authority: authority.certificate,
        bridges: authority.bridges,
        addresses: for_credentials(state),
    })
}

fn prefix_taken(prefix: &str, message: String) -> ApiError {
    ApiError::Refused(Refusal { code: Code::PrefixTaken, object: format!("prefix {prefix}"), message })
}

/// Refuses a new prefix by which one tenant would own names of another.
pub fn check_overlap<'a>(prefix: &str, others: impl Iterator<Item = &'a str>) -> Result<(), ApiError> {
    let others = Vec::from_iter(others);
    match others.iter().find(|other| prefixes_overlap(prefix, other)).filter(|_| !others.contains(&prefix)) {
        Some(other) => {
            let problem = format!(
                "the prefixes {prefix} and {other} overlap, so one tenant could use and delete the data of the other"
            );
            Err(prefix_taken(
                prefix,
                with_remedy(
                    &problem,
                    "choose a prefix that neither begins with that of a tenant, nor is its beginning",
                ),
            ))
        }
        None => Ok(()),
    }
}

/// Refuses a new tenant that would own existing names.
fn check_unused(state: &ClusterState, rights: &Rights) -> Result<(), ApiError> {
    let catalog = state.catalog();
    let volumes =
        state.map().volumes.with_prefix(rights.prefix.clone()).filter(|volume| volume.snapshot_of.is_none());
    let file_systems =
        catalog.stores.iter().filter(|store| store.kind() == StoreKind::Files && !store.is_snapshot());
    let all = (volumes.map(|volume| ("volume", &volume.name)))
        .chain(catalog.buckets.iter().map(|bucket| ("bucket", &bucket.name)))
        .chain(file_systems.map(|store| ("file system", &store.name)))
        .chain(catalog.keys.iter().map(|key| ("key", &key.name)))
        .chain(state.nvme().hosts.iter().map(|host| ("NVMe host", &host.name)));
    let owned = Vec::from_iter(
        all.filter(|(_, name)| rights.covers(name)).map(|(noun, name)| format!("{noun} {name}")),
    );
    if owned.is_empty() || rights.prefix.is_empty() {
        return Ok(());
    }
    let problem =
        format!("a tenant with the prefix {} could use and delete {}", rights.prefix, shortened(owned));
    Err(prefix_taken(&rights.prefix, with_remedy(&problem, "choose another prefix, or add --hand-over")))
}

pub async fn create(
    context: &Context,
    request: proto::CreateUserRequest,
) -> Result<UserCertificate, ApiError> {
    let (state, proto::CreateUserRequest { name, rights, public_key, hands_over }) =
        (secure_state(context).await?, request);
    if let Some(own) =
        rights.as_ref().filter(|rights| rights.role() == Role::Tenant && state.roster().user(&name).is_none())
    {
        check_overlap(&own.prefix, state.roster().tenant_prefixes())?;
        if !hands_over && !state.roster().tenant_prefixes().any(|other| other == own.prefix) {
            check_unused(&state, own)?;
        }
    }
    let add = |key| {
        Change::AddUser(User { name: name.clone(), rights, keys: vec![key], created_unix_ms: unix_ms() })
    };
    certify(context, &state, (&name, &public_key), add).await
}

pub async fn add_key(
    context: &Context,
    caller: &Caller,
    request: proto::CertifyUserRequest,
) -> Result<UserCertificate, ApiError> {
    let proto::CertifyUserRequest { name, public_key, replaces } = request;
    let is_own = caller.user.as_ref() == Some(&name);
    if !is_own && !matches!(caller.role(), Role::Operator | Role::Node) {
        return Err(ApiError::denied(caller, "export another user"));
    } else if is_own && replaces {
        // The reply would be lost with the connection, and the user with it.
        return Err(ApiError::denied(caller, "replace its own keys; ask another operator"));
    }
    let state = secure_state(context).await?;
    let user_created_unix_ms = find(&state, &name)?.created_unix_ms;
    let add = |key| {
        Change::AddUserKey(AddUserKey { user: name.clone(), user_created_unix_ms, key: Some(key), replaces })
    };
    let reply = certify(context, &state, (&name, &public_key), add).await?;
    if replaces {
        tokio::time::sleep(PROCESSES_WAIT).await;
    }
    Ok(reply)
}

pub async fn list(context: &Context) -> Result<proto::ListUsersReply, ApiError> {
    let state = secure_state(context).await?;
    let roster = state.roster();
    Ok(proto::ListUsersReply { users: roster.users.clone(), authority: roster.authority_key().to_owned() })
}

/// Returns once the nodes that answer have closed the user's connections.
pub async fn delete(
    context: &Context,
    caller: &Caller,
    name: &str,
) -> Result<proto::DeleteUserReply, ApiError> {
    if caller.user.as_deref() == Some(name) {
        return Err(ApiError::denied(caller, "delete itself; ask another operator"));
    }
    let state = secure_state(context).await?;
    let keys = state.catalog().keys.iter().filter(|key| key.user == name);
    let access_keys = keys.map(|key| key.name.clone()).collect();
    let nvme_hosts = state.hosts_ending_with(name);
    change(context, Change::RemoveUser(find(&state, name)?)).await?;
    let silent_nodes = spread(context).await;
    tokio::time::sleep(PROCESSES_WAIT).await;
    Ok(proto::DeleteUserReply { access_keys, silent_nodes, nvme_hosts })
}

/// Needs no other node, so operators can inspect a cluster without a quorum.
pub fn pass(context: &Context, admission: &Admission, key: &str) -> Result<proto::GetPassReply, ApiError> {
    let Proof::Local { name, .. } = &admission.peer.proof else {
        return Err(ApiError::denied(&admission.caller, "get a pass over the network"));
    };
    let view = context.security.trust.view();
    let Some(own) = view.key().filter(|_| view.roster.is_secure()) else {
        return Err(ApiError::Refused(StateError::NotSecure.into()));
    };
    let pass = pass::issue(own, &public_key(key, name)?, name, SystemTime::now());
    let mut addresses = for_credentials(&context.handle.state());
    addresses.extend(view.roster.nodes.iter().map(address_of));
    Ok(proto::GetPassReply { pass, addresses, authority: authority(context).certificate })
}

pub fn authority(context: &Context) -> proto::GetAuthorityReply {
    let view = context.security.trust.view();
    let authority = view.roster.authority.as_ref().filter(|_| view.roster.is_secure());
    proto::GetAuthorityReply { certificate: authority.map(|one| one.certificate.clone()).unwrap_or_default() }
}
