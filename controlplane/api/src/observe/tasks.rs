//! Lists all long work with its progress, and finds the work that stands still.
//!
//! Commands report their progress to the cluster state. The leader measures that of the cluster's own work.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use xsan_control_core::state::command::milliseconds;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_control_core::timing::TASK_DOUBT_AFTER;
use xsan_protocol::ids::{Lineage, StoreId, VolumeId};
use xsan_protocol::map::{Group, Move, MoveStage, Node, Pool, Store};
use xsan_protocol::objects::describe_volume;
use xsan_protocol::proto::{Task, TaskKind, TaskState, TaskStatus, WorkProgress};

use super::keepers::count_groups;
use super::moves::{first_moving, moving_to};
use super::survey::Survey;
use super::usage::Usage;
use super::{Context, fan_out};

/// How often the leader measures the progress.
const INTERVAL: Duration = Duration::from_secs(2);
/// A move or a truncation without progress for this long is stalled. A failover takes much less.
const STALLED_AFTER: Duration = Duration::from_secs(20);
/// In the progress of a drain, each group counts like this much data, because an empty one takes time too.
const GROUP_BYTES: u64 = 64 << 10;

/// The progress of the cluster's own work, by task id. Empty unless this node leads.
#[derive(Clone, Default)]
pub struct Progress(Arc<Mutex<BTreeMap<String, Measured>>>);

#[derive(Clone, Copy)]
struct Measured {
    /// Changes when the work starts a new stage.
    stage: u64,
    /// The least work that was left so far in this stage, and the work that is done.
    left: u64,
    done: u64,
    percent: u32,
    changed: Instant,
}

/// A move has the same id in both directions: the number of the newer lineage.
fn move_id(from: Lineage, one: &Move) -> String {
    TaskKind::Move.id(from.max(one.to).0)
}

/// The stores of each device that leaves its node.
pub fn draining(state: &ClusterState) -> impl Iterator<Item = (&Node, Vec<&Store>)> {
    state.map().nodes.values().flat_map(|node| {
        let mut devices = BTreeMap::<_, Vec<_>>::new();
        for store in node.data.iter().flat_map(|data| &data.stores).filter(|store| store.leaving) {
            devices.entry(&store.device).or_default().push(store);
        }
        devices.into_values().map(move |stores| (node, stores))
    })
}

/// Asks the nodes that have leaving stores for their used space. The map drops the replicas of a node that is down.
async fn used_bytes(context: &Context, state: &ClusterState) -> BTreeMap<StoreId, u64> {
    let nodes = BTreeMap::from_iter(draining(state).map(|(node, _)| (node.id, node)));
    let answers = join_all(nodes.into_values().map(|node| fan_out::status(context, node))).await;
    let stores = answers.into_iter().filter_map(|answer| answer?.data).flat_map(|data| data.stores);
    stores.filter(|store| !store.failed).map(|store| (StoreId(store.id), store.used_bytes)).collect()
}

/// The ids of stores are random, so half of one is enough to tell the leaving ones apart.
pub fn drain_number(stores: &[&Store]) -> u64 {
    stores.iter().map(|store| u64::from(store.id.0 as u32)).min().expect("a device has a store")
}

impl Progress {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Measured>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last measurements.
    pub fn report(&self) -> Vec<WorkProgress> {
        let one = |(id, work): (&String, &Measured)| WorkProgress {
            id: id.clone(),
            percent: work.percent,
            still_ms: milliseconds(work.changed.elapsed()),
        };
        self.lock().iter().map(one).collect()
    }

    /// Measures while this node leads. Never returns.
    pub async fn watch(context: Context) {
        let mut role = context.handle.watch_role();
        loop {
            if !role.leads() {
                context.progress.lock().clear();
                context.handle.wait_until_leader(&mut role).await;
            }
            tokio::time::sleep(INTERVAL).await;
            let state = context.handle.state();
            let is_truncating = state.map().volumes.writable().any(|volume| volume.erasing_since.is_some());
            let has_data_work = is_truncating || !state.map().moves.is_empty();
            let usage = if has_data_work { Usage::count(&context).await } else { Usage::default() };
            context.progress.measure(&state, &usage, &used_bytes(&context, &state).await);
        }
    }

    fn measure(&self, state: &ClusterState, usage: &Usage, used_bytes: &BTreeMap<StoreId, u64>) {
        let (map, mut all) = (state.map(), self.lock());
        let mut before = std::mem::take(&mut *all);
        // `done`: `None` if only the decrease of `left` shows it. Without `left`, the work stands still.
        let mut add = |id: String, stage: u64, left: Option<u64>, done: Option<u64>| {
            let fresh = Measured { stage, left: u64::MAX, done: 0, percent: 0, changed: Instant::now() };
            let mut work = before.remove(&id).filter(|work| work.stage == stage).unwrap_or(fresh);
            if let Some(left) = left.filter(|left| *left < work.left) {
                let decrease = if work.left == u64::MAX { 0 } else { work.left - left };
                (work.done, work.left, work.changed) =
                    (done.unwrap_or(work.done + decrease), left, Instant::now());
                work.percent =
                    (u128::from(work.done) * 100 / u128::from(work.done + left).max(1)).min(99) as u32;
            }
            all.insert(id, work);
        };
        for (from, one) in map.moves.iter() {
            let left =
                one.marks.map_or_else(|| usage.stored_bytes(*from), |marks| usage.held_bytes(*from, marks));
            // A primary that does not know this stage yet counts nothing as left.
            let left = left.filter(|_| one.marks.is_none() || usage.stored_bytes(one.to) != Some(0));
            add(move_id(*from, one), one.since.0, left, usage.stored_bytes(one.to));
        }
        for (volume, since) in
            map.volumes.writable().filter_map(|volume| Some((volume, volume.erasing_since?)))
        {
            let behind = usage.used_bytes(volume);
            add(TaskKind::Erase.id(volume.id.0), since.0, behind, None);
        }
        for node in map.nodes.keys().filter(|node| state.nodes().departure(**node) != Departure::Stays) {
            // The map drops the replicas of a node that is down, long before they are rebuilt.
            let is_left = |(pool, group): &(&Pool, &Group)| {
                group.member(*node).is_some() || group.acting().count() < pool.replica_count.into()
            };
            let replicas = state.groups().filter(is_left).count();
            let kept = count_groups(state, |keeper| keeper.node == *node);
            add(TaskKind::Removal.id(node.0), 0, Some(replicas as u64 + u64::from(kept)), None);
        }
        for (_, stores) in draining(state) {
            let is_own = |id: StoreId| stores.iter().any(|store| store.id == id);
            let members = map.groups.values().flat_map(|group| &group.members);
            let replicas = members.filter(|member| is_own(member.store)).count() as u64;
            let groups = replicas + u64::from(count_groups(state, |keeper| is_own(keeper.store)));
            let used =
                stores.iter().filter_map(|store| used_bytes.get(&store.id).copied()).reduce(|a, b| a + b);
            add(
                TaskKind::Drain.id(drain_number(&stores)),
                0,
                used.map(|used| used + groups * GROUP_BYTES),
                None,
            );
        }
        // A group moves the blocks of lower lineages first. So a move that waits for its turn is not stalled.
        let mut latest = BTreeMap::new();
        for (from, one) in map.moves.iter() {
            if let Some((volume, work)) =
                state.volumes_of(*from).next().zip(all.get_mut(&move_id(*from, one)))
            {
                let earlier = latest.entry(volume.pool).or_insert(work.changed);
                work.changed = work.changed.max(*earlier);
                *earlier = work.changed;
            }
        }
    }
}

/// Whether the command of a running task has not reported for a while.
pub fn is_silent(task: &Task, unix_ms: u64) -> bool {
    unix_ms.saturating_sub(task.reported_unix_ms) >= milliseconds(TASK_DOUBT_AFTER)
}

/// Returns all long work: that of commands first.
pub fn list(survey: &Survey) -> Vec<TaskStatus> {
    let (state, map) = (&*survey.state, survey.state.map());
    let of_command = state.tasks().all().iter().map(|task| {
        let state = match task.is_interrupted {
            true => TaskState::Interrupted,
            false if is_silent(task, survey.unix_ms) => TaskState::Stalled,
            false => TaskState::Running,
        };
        TaskStatus {
            id: task.id(),
            kind: task.kind,
            state: state.into(),
            object: format!("volume {}", map.volumes[&VolumeId(task.volume)].name),
            percent: Some(task.percent),
            detail: task.detail.clone(),
        }
    });
    let measured = survey.answers.get(&survey.leader).map_or(&[][..], |answer| &answer.status.work);
    let measured: BTreeMap<&str, &WorkProgress> =
        measured.iter().map(|work| (work.id.as_str(), work)).collect();
    // A removal has findings of its own, and the other states change no count of bytes.
    let own = |kind: TaskKind, id: String, (state, can_stall), object, detail| {
        let work = measured.get(id.as_str());
        let is_stalled = can_stall && work.is_some_and(|work| work.still_ms >= milliseconds(STALLED_AFTER));
        let state: TaskState = if is_stalled { TaskState::Stalled } else { state };
        TaskStatus {
            id,
            kind: kind.into(),
            state: state.into(),
            object,
            percent: work.map(|work| work.percent),
            detail,
        }
    };
    let moves = map.moves.iter().filter_map(|(from, one)| {
        let volume = first_moving(state, *from)?;
        let shown = match one.stage {
            MoveStage::Announced => TaskState::Waiting,
            _ if one.is_returning() => TaskState::Reversing,
            _ => TaskState::Running,
        };
        let (object, detail) = (describe_volume(&volume.name), format!("to {}", moving_to(state, volume)));
        Some(own(
            TaskKind::Move,
            move_id(*from, one),
            (shown, one.stage == MoveStage::Copying),
            object,
            detail,
        ))
    });
    let truncations = map.volumes.writable().filter(|volume| volume.erasing_since.is_some()).map(|volume| {
        let (object, detail) = (format!("volume {}", volume.name), "the data behind its end".to_owned());
        let status =
            own(TaskKind::Erase, TaskKind::Erase.id(volume.id.0), (TaskState::Running, true), object, detail);
        // The amount of data behind the end is not known.
        TaskStatus { percent: None, ..status }
    });
    let removals =
        map.nodes.values().filter(|node| state.nodes().departure(node.id) != Departure::Stays).map(|node| {
            let (object, detail) =
                (format!("node {}", node.name), "its replicas go to other nodes".to_owned());
            own(
                TaskKind::Removal,
                TaskKind::Removal.id(node.id.0),
                (TaskState::Running, false),
                object,
                detail,
            )
        });
    let drains = draining(state).map(|(node, stores)| {
        let object = format!("device {} of node {}", stores[0].device, node.name);
        let (state, detail) = match survey.serves(node.id) {
            true => (TaskState::Running, "its replicas go to other devices"),
            false => (TaskState::Waiting, "its node is down; leave the device in place"),
        };
        let id = TaskKind::Drain.id(drain_number(&stores));
        let status = own(TaskKind::Drain, id, (state, false), object, detail.to_owned());
        // The leader has not measured a drain that has just begun.
        let is_new = survey.answers.contains_key(&survey.leader);
        TaskStatus { percent: status.percent.or(is_new.then_some(0)), ..status }
    });
    of_command.chain(moves).chain(truncations).chain(removals).chain(drains).collect()
}

#[cfg(test)]
mod tests {
    use xsan_control_core::state::command::{Command, DataStarted, GroupChange, LeaveNode};
    use xsan_protocol::ids::NodeId;
    use xsan_protocol::proto::PolicyChange;

    use super::super::sample;
    use super::*;

    #[test]
    fn the_death_of_a_leaving_node_is_no_progress() {
        let (mut state, progress) = (sample::state(4, 3), Progress::default());
        let mut process = state.map().nodes[&NodeId(1)].data.clone().unwrap();
        process.stores[0].leaving = true;
        state.apply(&Command::DataStarted(DataStarted {
            node: 1,
            process: Some((&process).into()),
            ..Default::default()
        }));
        state.apply(&Command::LeaveNode(LeaveNode { node: 1, departure: Departure::Leaving.to_message() }));
        progress.measure(&state, &Usage::default(), &[(process.stores[0].id, 1 << 30)].into());
        let without_it = |group: &Group| {
            let members =
                Vec::from_iter(group.members.iter().filter(|member| member.node != NodeId(1)).copied());
            GroupChange {
                group: group.id,
                expected: group.epoch,
                primary: Some(members[0].node),
                members,
                settle: false,
            }
        };
        state.apply(&Command::ReconfigureGroups(state.map().groups.values().map(without_it).collect()));
        assert!(state.map().groups.values().all(|group| group.member(NodeId(1)).is_none()));
        progress.measure(&state, &Usage::default(), &BTreeMap::new());
        assert_eq!(Vec::from_iter(progress.report().iter().map(|work| work.percent)), [0, 0]);
    }

    #[test]
    fn a_move_is_stalled_only_if_the_moves_before_it_are() {
        let mut state = sample::state(3, 2);
        state.apply(&Command::CreateVolume(sample::new_volume("second", 2).into()));
        let spread = Some(xsan_protocol::policy::Spread::Nodes.to_message());
        state.apply(&Command::ChangePolicy(PolicyChange {
            name: "default".into(),
            spread,
            ..Default::default()
        }));
        let stalled_after = |still: [bool; 2]| {
            let progress = Progress::default();
            progress.measure(&state, &Usage::default(), &BTreeMap::new());
            for (work, _) in progress.lock().values_mut().zip(still).filter(|(_, is_still)| *is_still) {
                (work.left, work.changed) = (0, work.changed - STALLED_AFTER);
            }
            progress.measure(&state, &Usage::default(), &BTreeMap::new());
            Vec::from_iter(progress.report().iter().map(|work| work.still_ms >= milliseconds(STALLED_AFTER)))
        };
        assert_eq!(stalled_after([false, true]), [false, false]);
        assert_eq!(stalled_after([true, false]), [true, false]);
        assert_eq!(stalled_after([true, true]), [true, true]);
    }
}
