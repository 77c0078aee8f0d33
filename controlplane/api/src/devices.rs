//! Answers requests to add, remove, replace and rekey devices. The data process of the device's node carries them out.

use std::time::Duration;

use tokio::time::timeout;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_control_raft::peer::DeviceOrder;
use xsan_control_runtime::data_process::{LinkError, Question};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::map::{Node, Store};
use xsan_protocol::proto::change_device_request::Change;
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{self, ChangeDeviceReply, ChangeDeviceRequest, RemoveDevice, ReplaceDevice};
use xsan_rpc::Admission;

use super::error::ApiError;
use super::{Context, find_node};
use crate::dispatch::handlers;
use crate::observe::devices;
use crate::observe::survey::Survey;
use crate::observe::tasks::{drain_number, draining};

/// Longest wait for the data process. A format may write a whole journal, and the key command may take 20 s.
const CHANGE_WAIT: Duration = Duration::from_secs(120);
/// Longest wait until this node's map shows a change.
const MAP_WAIT: Duration = Duration::from_secs(5);

handlers! {
    ChangeDevice => |node, r, by| change(node, by, r).await;
}

/// # Errors
/// 212 `DeviceNeeded`, 213 `DeviceNotFound`, 215 `DevicesOutOfReach`, 106 `NodeNotFound`, and the errors of a device at a start.
pub async fn change(
    context: &Context,
    by: &Admission,
    request: ChangeDeviceRequest,
) -> Result<ChangeDeviceReply, ApiError> {
    let node = find_node(&context.handle.state(), &request.node)?.clone();
    let change = request
        .change
        .ok_or_else(|| ApiError::Invalid { field: "change", object: format!("node {}", node.name) })?;
    let is_on_host = node.id == context.handle.node()
        && by.peer.address.is_none_or(|from| from.is_loopback() || from == node.address);
    let ask = async |change| at_node(context, &node, change, is_on_host).await;
    let (reply, is_leaving) = match change {
        Change::Remove(_) | Change::Replace(_) => {
            let listed = ask(trial_of(&context.handle.state(), change.clone())?).await?;
            let survey = Survey::current(context).await;
            let known = survey.state.map().nodes.get(&node.id);
            let plan = known.and_then(|known| {
                store_of(known, &listed.path)?;
                Some(devices::removal(&survey, known, &listed.path, listed.successor.as_ref()))
            });
            // A divided device may have both stores that the map knows, and missing ones.
            let data = survey.answers.get(&node.id).and_then(|answer| answer.status.data.as_ref());
            let lacks_store =
                data.iter().flat_map(|data| &data.stores).any(|one| one.id == 0 && one.device == listed.path);
            if let Some(refusal) = known
                .filter(|_| plan.is_none() || lacks_store)
                .and_then(|known| devices::refuse_unknown(&survey, known, &listed.path))
            {
                return Err(ApiError::Refused(refusal));
            }
            if context.handle.is_trial() {
                return Ok(ChangeDeviceReply { plan, ..listed });
            }
            if let Some(detail) = plan.as_ref().and_then(|plan| plan.refusal.clone()) {
                return Err(refusal(detail.code, detail.object, detail.message));
            }
            (ChangeDeviceReply { plan, ..ask(change).await? }, true)
        }
        Change::Add(add) if !add.is_cache => (ask(Change::Add(add)).await?, false),
        Change::TryAdd(_) => {
            let what = "the addition of a device has a dry run";
            super::upgrade::check_level(&context.handle.state(), FeatureLevel::REPLACEMENTS, what)?;
            return ask(change).await;
        }
        other => return ask(other).await,
    };
    let is_shown = |state: &ClusterState| {
        let store = state.map().nodes.get(&node.id).and_then(|node| store_of(node, &reply.path));
        store.map_or(is_leaving, |store| store.leaving == is_leaving)
    };
    // Without a quorum, the node keeps the change until it can register it.
    drop(timeout(MAP_WAIT, context.handle.watch_state().wait_for(|state| is_shown(state))).await);
    Ok(reply)
}

/// The dry run of a removal or a replacement.
fn trial_of(state: &ClusterState, change: Change) -> Result<Change, ApiError> {
    Ok(match change {
        Change::Remove(remove) => Change::Remove(RemoveDevice { dry_run: true, ..remove }),
        Change::Replace(replace) => {
            super::upgrade::check_level(
                state,
                FeatureLevel::REPLACEMENTS,
                "devices can be replaced in one step",
            )?;
            Change::Replace(ReplaceDevice { dry_run: true, ..replace })
        }
        _ => unreachable!("no other change has a dry run"),
    })
}

/// Lets a leaving store stay. Returns whether it was still leaving.
pub async fn cancel_drain(context: &Context, number: u64) -> Result<bool, ApiError> {
    let state = context.handle.state();
    let Some((node, stores)) = draining(&state).find(|(_, stores)| drain_number(stores) == number) else {
        return Ok(false);
    };
    super::upgrade::check_level(
        &state,
        FeatureLevel::REPLACEMENTS,
        "a drain can be cancelled without device add",
    )?;
    at_node(context, node, Change::Keep(stores[0].device.clone()), false).await.map(|_| true)
}

fn store_of<'a>(node: &'a Node, path: &str) -> Option<&'a Store> {
    node.data.as_ref()?.stores.iter().find(|store| store.device == path)
}

fn refusal(number: u32, object: String, message: String) -> ApiError {
    let code = u16::try_from(number).ok().and_then(Code::from_number).unwrap_or(Code::Internal);
    ApiError::Refused(Refusal { code, object, message })
}

pub(super) async fn at_node(
    context: &Context,
    node: &Node,
    change: Change,
    is_on_host: bool,
) -> Result<ChangeDeviceReply, ApiError> {
    let order = match DeviceOrder::to_check(&change) {
        Some(order) => order,
        None => DeviceOrder::to_make(context.handle.for_real().await, change),
    };
    if node.id == context.handle.node() {
        return local(context, order, is_on_host).await;
    }
    let object = format!("node {}", node.name);
    let silent = || {
        let message =
            format!("{object} does not answer; xsan-cli device list shows whether its devices have changed");
        ApiError::Refused(Refusal { code: Code::DevicesOutOfReach, object: object.clone(), message })
    };
    match context.nodes.change_device(node, order, CHANGE_WAIT + MAP_WAIT).await {
        Ok(reply) => Ok(reply),
        Err(status) => match <proto::ErrorDetail as prost::Message>::decode(status.details()) {
            Ok(detail) if detail.code != 0 => Err(refusal(detail.code, detail.object, detail.message)),
            _ => Err(silent()),
        },
    }
}

/// Lets this node's data process make a change. `is_on_host`: the caller runs on this host.
pub async fn local(
    context: &Context,
    mut order: DeviceOrder,
    is_on_host: bool,
) -> Result<ChangeDeviceReply, ApiError> {
    let state = context.handle.state();
    let object = format!("node {}", state.node_name(context.handle.node()));
    let refused = |code: Code, message: &str| {
        refusal(code.number().into(), object.clone(), format!("{object}: {message}"))
    };
    // Anyone may call an open cluster, and could otherwise wipe disks and files that are not XSAN's.
    if matches!(order.change(), Change::Add(add) | Change::Replace(ReplaceDevice { new: Some(add), .. }) if add.force_format)
        && !is_on_host
        && !context.security.trust.view().roster.is_secure()
    {
        return Err(refused(
            Code::ClusterOpen,
            "in an open cluster, --force-format works only on the node's own host, with --address of that node",
        ));
    }
    // Until the upgrade is finished, the node may return to a release that cannot read a divided device.
    if let Some(add) = order.added().filter(|_| state.feature_level() < FeatureLevel::DIVIDED_DEVICES) {
        if add.stores > 1 {
            super::upgrade::check_level(
                &state,
                FeatureLevel::DIVIDED_DEVICES,
                "a device can have several stores",
            )?;
        }
        add.stores = 1;
    }
    match context.link.ask(Question::Devices(order), CHANGE_WAIT).await {
        Ok(Body::DeviceChanged(reply)) => Ok(reply),
        Ok(Body::Error(error)) => {
            Err(refusal(error.code, object.clone(), format!("{object}: {}", error.message)))
        }
        Ok(_) => Err(ApiError::Unexpected),
        Err(LinkError::Timeout) => {
            Err(refused(Code::DevicesOutOfReach, "the change goes on; xsan-cli device list shows its result"))
        }
        Err(_) => Err(refused(Code::DevicesOutOfReach, "its data process does not run")),
    }
}
