//! The removal of a device: its cost, and the reasons to refuse it. Also the disks that should be replaced.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, DataStarted, GroupChange};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::cold::Keeper;
use xsan_protocol::error::Code;
use xsan_protocol::health::Check;
use xsan_protocol::ids::{ShardIndex, StoreId};
use xsan_protocol::map::{Group, Member, Node, Pool, Store};
use xsan_protocol::placement::Replica;
use xsan_protocol::proto;

use super::Context;
use super::forecast::{apply_settled, forecast};
use super::keepers::count_groups;
use super::plans::{add_forecast, at_rate};
use super::survey::Survey;

/// The disks that hang, announce their failure, or are too hot: each with its message and its remedy.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String, String)> {
    let mut found = Vec::new();
    for node in survey.state.map().nodes.values() {
        let data = survey.answers.get(&node.id).and_then(|answer| answer.status.data.as_ref());
        let hanging = data.iter().flat_map(|data| &data.stores).map(|store| &store.hanging_device);
        for device in BTreeSet::from_iter(hanging.filter(|device| !device.is_empty())) {
            let object = format!("device {device} of node {}", node.name);
            let (message, remedy) = ("it does not answer".to_owned(), Check::DeviceHangs.remedy().to_owned());
            found.push((Check::DeviceHangs, object, message, remedy));
        }
        for disk in survey.answers.get(&node.id).into_iter().flat_map(|answer| &answer.status.disks) {
            let object = || format!("device {} of node {}", disk.device, node.name);
            let label = format!("{}, serial {}", disk.model, disk.serial);
            if !disk.warnings.is_empty() {
                let remedy = Check::DiskFailing
                    .remedy()
                    .replace("NODE OLD", &format!("{} {}", node.name, disk.device));
                found.push((
                    Check::DiskFailing,
                    object(),
                    format!("{label}: {}", disk.warnings.join("; ")),
                    remedy,
                ));
            }
            if disk.is_too_hot {
                let now = disk.celsius.map(|celsius| format!(": {celsius} °C")).unwrap_or_default();
                found.push((Check::DiskHot, object(), label + &now, Check::DiskHot.remedy().to_owned()));
            }
        }
    }
    found
}

/// Adds an event for a disk of this node that announces its failure.
pub fn record_failing(context: &Context, disk: &proto::DiskReport) {
    let object =
        format!("device {} of node {}", disk.device, context.handle.state().node_name(context.handle.node()));
    let message =
        format!("{object}, serial {}, announces its failure: {}", disk.serial, disk.warnings.join("; "));
    context.leader.add_event("disk-failing", object, message);
}

/// Plans the removal of a device of `node`. The plan has a refusal if replicas or fragments would stay on its stores.
pub fn removal(
    survey: &Survey,
    node: &Node,
    device: &str,
    successor: Option<&proto::Store>,
) -> proto::NodePlan {
    let groups = || survey.state.groups().map(|(_, group)| group);
    let mut process = node.data.clone().expect("the node has the device");
    let stores = Vec::from_iter(process.stores.iter().filter(|store| store.device == device).cloned());
    let is_own = |id: StoreId| stores.iter().any(|store| store.id == id);
    let has_failed = |id: StoreId| stores.iter().any(|store| store.id == id && store.failed);
    let is_here = |group: &&Group| group.members.iter().any(|member| is_own(member.store));
    let mut plan = proto::NodePlan {
        name: node.name.clone(),
        node: node.id.0,
        groups: groups().filter(is_here).count() as u32,
        primary_groups: groups().filter(is_here).filter(|group| group.primary == Some(node.id)).count()
            as u32,
        keeper_groups: count_groups(&survey.state, |keeper| is_own(keeper.store)),
        ..at_rate(survey)
    };
    process.stores.iter_mut().filter(|other| is_own(other.id)).for_each(|other| other.leaving = true);
    let mut joined = None;
    if let Some(new) = successor.filter(|new| process.stores.iter().all(|known| known.id.0 != new.id)) {
        let id = StoreId(!stores[0].id.0);
        joined = Some((Replica { node: node.id, store: id }, new.capacity_bytes));
        process.stores.push(Store {
            id,
            capacity_bytes: new.capacity_bytes,
            shard: ShardIndex(0),
            device: new.device.clone(),
            media: new.media.clone(),
            encrypted: new.encrypted,
            failed: false,
            failed_before: false,
            leaving: false,
        });
    }
    let mut state = (*survey.state).clone();
    state.apply(&Command::DataStarted(DataStarted {
        node: node.id.0,
        process: Some((&process).into()),
        ..DataStarted::default()
    }));
    complete_copies(survey, &mut state);
    let after = forecast(survey, state, joined);
    add_forecast(&mut plan, survey, &after);
    plan.groups_at_risk = after.moves_within_nodes as u32;

    let only_failed = groups().filter(|group| {
        group.holders().any(|holder| has_failed(holder.store)) && group.holders().count() == 1
    });
    let working = stores.iter().filter(|store| !store.failed);
    let (only_failed, stranded) =
        (only_failed.count(), working.filter_map(|store| after.stranded.get(&store.id)).sum::<u64>());
    let down = survey
        .state
        .map()
        .nodes
        .values()
        .find(|other| !survey.serves(other.id) && !survey.out().contains(&other.id));
    let limit = survey.state.settings().fill_limit_percent;
    let undecodable = count_undecodable(survey, |keeper| has_failed(keeper.store));
    let held = if plan.keeper_groups == 0 { "replicas" } else { "replicas or sets of fragments" };
    let message = match down {
        _ if undecodable > 0 => format!(
            "has failed, and the cold data of {undecodable} groups needs its fragments; repair it and restart its node"
        ),
        _ if only_failed > 0 => format!(
            "has failed, and holds the only replica of {only_failed} groups; repair it and restart its node"
        ),
        _ if stranded == 0 => return plan,
        Some(down) => {
            format!("cannot be emptied while node {} is down; start or remove that node", down.name)
        }
        None => format!(
            "holds {stranded} {held} that no other store can take: each needs a failure domain of its own, room below \
             the fill limit of {limit} %, and encryption if its policy has that. It moves within its node only if its \
             group can serve without it. Add a device or a node first"
        ),
    };
    let object = format!("device {device} of node {}", node.name);
    let refusal = Refusal { code: Code::DeviceNeeded, message: format!("{object} {message}"), object };
    proto::NodePlan { refusal: Some((&refusal).into()), ..plan }
}

/// Counts the groups that have such a keeper, and too few keepers with working stores to decode their cold data.
fn count_undecodable(survey: &Survey, is_concerned: impl Fn(&Keeper) -> bool) -> usize {
    let groups = survey.state.groups().filter(|(pool, group)| {
        group.present_keepers().any(&is_concerned)
            && pool.code.is_some_and(|code| survey.state.working_keepers(group).count() < code.data.into())
    });
    groups.count()
}

/// Lets the learners on serving nodes act. The planner moves nothing while a group waits for one.
fn complete_copies(survey: &Survey, state: &mut ClusterState) {
    let completed = |(pool, group): (&Pool, &Group)| {
        let learners = group.learners().filter(|learner| survey.serves(learner.node));
        let mut members = Vec::from_iter(learners.map(|learner| Member { learner: false, ..*learner }));
        let primary = Some(members.first()?.node);
        members.extend(group.acting().take(usize::from(pool.replica_count).saturating_sub(members.len())));
        Some(GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false })
    };
    let changes = Vec::from_iter(state.groups().filter_map(completed));
    apply_settled(state, changes);
}

/// Refuses the removal of a device that the map lacks, while a store that it lacks has data that no other can rebuild.
pub fn refuse_unknown(survey: &Survey, node: &Node, device: &str) -> Option<Refusal> {
    let is_listed = |id| node.data.iter().flat_map(|data| &data.stores).any(|store| store.id == id);
    let groups = survey.state.groups().filter(|(_, group)| {
        group.holders().count() > 0
            && group.holders().all(|holder| holder.node == node.id && !is_listed(holder.store))
    });
    let (count, object) = (groups.count(), format!("device {device} of node {}", node.name));
    let held =
        match (count, count_undecodable(survey, |keeper| keeper.node == node.id && !is_listed(keeper.store)))
        {
            (0, 0) => return None,
            (0, count) => format!("fragments that the cold data of {count} groups needs"),
            (count, _) => format!("the only replica of {count} groups"),
        };
    let message = format!("{object} may hold {held}; bring it or its key back");
    Some(Refusal { code: Code::DeviceNeeded, message, object })
}
