//! Checks whether a new volume, clone, bucket or file system would serve all its I/O.
//!
//! The state knows no health, so it places groups on nodes that are down too. `api::placing` uses this before it proposes.

use std::collections::BTreeSet;

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Reply};
use xsan_control_core::state::error::Refusal;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{NodeId, StoreId, VolumeId};
use xsan_protocol::map::Volume;
use xsan_protocol::objects::describe_volume;

/// The result of a command, on a copy of the state.
pub struct Trial {
    after: ClusterState,
    /// The new volumes, or those of the store of a new bucket.
    volumes: Vec<VolumeId>,
    pub has_new_pool: bool,
}

impl Trial {
    /// Returns `None` if the command is refused, or creates nothing.
    pub fn of(before: &ClusterState, command: &Command) -> Option<Self> {
        let mut after = before.clone();
        let (reply, touched) = after.apply(command);
        let is_new =
            |id: &VolumeId| before.map().volumes.get(id).is_none() && after.map().volumes.get(id).is_some();
        let mut volumes = Vec::from_iter(touched.volumes.into_iter().filter(is_new));
        if let Command::AddBucket(add) = command {
            let bucket = add.bucket.as_ref().and_then(|bucket| after.catalog().bucket(&bucket.name));
            let store = bucket.and_then(|bucket| after.catalog().store(bucket.store));
            volumes.extend(store.map(|store| VolumeId(store.data_volume)));
        }
        let has_new_pool = !touched.pools.is_empty();
        (!matches!(reply, Reply::Refused(_)) && !volumes.is_empty()).then_some(Self {
            after,
            volumes,
            has_new_pool,
        })
    }

    /// Returns the refusal if a group has too few live replicas, or too few live keepers to read cold data.
    pub fn refusal(&self, serves: impl Fn(NodeId, StoreId) -> bool) -> Option<Refusal> {
        self.volumes.iter().find_map(|id| self.refusal_of(&self.after.map().volumes[id], &serves))
    }

    fn refusal_of(&self, volume: &Volume, serves: &impl Fn(NodeId, StoreId) -> bool) -> Option<Refusal> {
        let map = self.after.map();
        let (pool, mut stopped, mut nodes) = (&map.pools[&volume.pool], 0, BTreeSet::new());
        // A new volume may still grow into all groups. A clone may be the way to save the parts that answer.
        let own = volume.cloned_from.and_then(|_| map.groups_with_blocks(volume));
        for group in pool.groups().filter(|id| own.as_ref().is_none_or(|own| own.contains(id))) {
            let group = &map.groups[&group];
            let members = Vec::from_iter(group.acting().map(|member| (member.node, member.store)));
            let keepers = Vec::from_iter(group.present_keepers().map(|keeper| (keeper.node, keeper.store)));
            let needs = [(members, pool.min_replicas), (keepers, pool.code.map_or(0, |code| code.data))];
            let mut is_stopped = false;
            for (stores, needed) in needs {
                let down = Vec::from_iter(stores.iter().filter(|(node, store)| !serves(*node, *store)));
                if stores.len() - down.len() < usize::from(needed) {
                    nodes.extend(down.iter().map(|(node, _)| *node));
                    is_stopped = true;
                }
            }
            stopped += usize::from(is_stopped);
        }
        (stopped > 0).then(|| {
            let object = describe_volume(&volume.name);
            let nodes = Vec::from_iter(nodes.into_iter().map(|node| self.after.node_name(node))).join(", ");
            let message = format!(
                "{object} would serve no I/O in {stopped} of its groups, which need stores that are down on {nodes}; \
                 nothing was created"
            );
            Refusal { code: Code::GroupsDown, object, message }
        })
    }
}

#[cfg(test)]
mod tests {
    use xsan_control_core::state::command::{
        CloneSnapshot, EndSnapshot, NewSnapshots, NewVolume, OnLiveNodes,
    };

    use super::super::sample;
    use super::*;

    /// The message of the refusal, first as the command is, and then with the nodes to avoid.
    fn refusals(state: &ClusterState, command: Command, down: &[u32]) -> [Option<String>; 2] {
        let avoiding = OnLiveNodes { command: Some(Box::new(command.clone().into())), down: down.to_vec() };
        [command, Command::OnLiveNodes(Box::new(avoiding))].map(|command| {
            let trial = Trial::of(state, &command).expect("it creates something");
            trial.refusal(|node, _| !down.contains(&node.0)).map(|refusal| refusal.message)
        })
    }

    fn volume(replica_count: u8) -> Command {
        Command::CreateVolume(sample::new_volume("new", replica_count).into())
    }

    #[test]
    fn a_new_pool_avoids_nodes_that_are_down_if_enough_are_left() {
        let state = sample::state(3, 3);
        let [plain, avoiding] = refusals(&state, volume(1), &[3]);
        assert!(plain.is_some_and(|message| message.contains("volume new") && message.contains("on n3;")));
        assert_eq!(avoiding, None);
        assert_eq!(refusals(&state, volume(3), &[3]), [None, None], "it is only degraded");
        let five = sample::state(5, 1);
        assert!(matches!(refusals(&five, volume(3), &[4, 5]), [Some(_), None]));
        assert!(matches!(refusals(&five, volume(4), &[3, 4, 5]), [Some(_), Some(_)]));
        for store in [sample::add_bucket("photos", "", ""), sample::add_file_system("home", "")] {
            assert!(matches!(refusals(&five, store, &[4, 5]), [Some(_), None]));
        }
    }

    #[test]
    fn new_keepers_avoid_them_too() {
        let mut state = sample::state(6, 1);
        state.apply(&Command::CreatePolicy(sample::bulk(2, 1)));
        let new = NewVolume { policy: "bulk".into(), ..sample::new_volume("new", 4) };
        // Four replicas survive both nodes, but the fragments of 2+1 do not.
        assert!(matches!(refusals(&state, Command::CreateVolume(new.into()), &[5, 6]), [Some(_), None]));
    }

    #[test]
    fn an_existing_pool_with_stopped_groups_takes_nothing_new() {
        let mut state = sample::state(3, 1);
        let snapshots = vec![(VolumeId(1), "a".to_owned())];
        let new = NewSnapshots { snapshots, created_unix_ms: 1, request: 7, content_id: 0 };
        state.apply(&Command::BeginSnapshot(new.into()));
        state.apply(&Command::EndSnapshot(EndSnapshot { request: 7, taken: true }));
        let clone = CloneSnapshot { snapshot: 2, name: "copy".into(), created_unix_ms: 1, request: 8 };
        for command in [volume(1), Command::CloneSnapshot(clone)] {
            assert!(matches!(refusals(&state, command.clone(), &[3]), [Some(_), Some(_)]));
            assert_eq!(refusals(&state, command, &[]), [None, None]);
        }
        state.apply(&sample::add_bucket("photos", "", ""));
        let trial = Trial::of(&state, &sample::add_bucket("logs", "", "")).expect("it creates a bucket");
        assert!(!trial.has_new_pool && trial.refusal(|node, _| node == NodeId(1)).is_some());
    }
}
