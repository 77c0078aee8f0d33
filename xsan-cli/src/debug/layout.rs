//! Computes the groups and nodes of a volume's blocks from the cluster map, as every shard does.

use std::collections::BTreeSet;

use xsan_protocol::ids::{BlockIndex, GroupId, Lineage, PoolId};
use xsan_protocol::map;
use xsan_protocol::proto::{ClusterMap, Group, Keeper, Member, Node, NodeStatus, Pool, Volume};
use xsan_protocol::units::BLOCK_SIZE;

/// A group of the volume's pool, and the number of the volume's blocks in it.
#[derive(Clone, Debug)]
pub struct GroupBlocks {
    pub group: Group,
    pub blocks: u64,
}

pub struct Layout {
    pub volume: Volume,
    pub pool: Pool,
    pub blocks: u64,
    pub groups: Vec<GroupBlocks>,
    pub live_stores: LiveStores,
}

/// Working stores on nodes that are up. Each entry has the node's number, the incarnation and the store.
pub struct LiveStores(BTreeSet<(u32, u64, u64)>);

impl LiveStores {
    /// Collects the working stores from the status of the nodes.
    pub fn of(nodes: &[NodeStatus]) -> Self {
        let up = nodes.iter().filter(|status| status.state == "up").filter_map(|status| status.node.as_ref());
        let stores = up.filter_map(|node| Some((node.id, node.data.as_ref()?))).flat_map(|(node, data)| {
            let working = data.stores.iter().filter(|store| !store.failed);
            working.map(move |store| (node, data.incarnation, store.id))
        });
        Self(stores.collect())
    }

    fn has(&self, member: &Member) -> bool {
        self.0.contains(&(member.node, member.incarnation, member.store))
    }

    fn has_keeper(&self, keeper: &Keeper) -> bool {
        let mut stores = self.0.range((keeper.node, 0, 0)..=(keeper.node, u64::MAX, u64::MAX));
        stores.any(|(_, _, store)| *store == keeper.store)
    }
}

/// Returns one word for the state of a group.
///
/// The map alone is not enough. It stays unchanged if too few members are left to change it.
pub fn state(group: &Group, live_stores: &LiveStores, pool: &Pool) -> &'static str {
    let acts = |member: &&Member| !member.learner && live_stores.has(member);
    let acting = group.members.iter().filter(acts).count() as u32;
    let keepers = group.keepers.iter().filter(|keeper| !keeper.incoming && live_stores.has_keeper(keeper));
    let lacks_keepers = pool.code.is_some_and(|code| (keepers.count() as u32) < code.data + code.parity);
    if group.primary == 0 || acting < pool.min_replicas {
        "inactive"
    } else if acting < pool.replica_count || lacks_keepers {
        "degraded"
    } else if group.members.iter().any(|member| member.learner)
        || group.keepers.iter().any(|keeper| keeper.incoming)
    {
        "resyncing"
    } else {
        "healthy"
    }
}

/// Returns the state of a group, with the replica counts of its pool in the map.
pub fn state_in(map: &ClusterMap, group: &Group, live_stores: &LiveStores) -> &'static str {
    let id = u32::from(GroupId(group.id).pool().0);
    let pool = map.pools.iter().find(|pool| pool.id == id).cloned().unwrap_or_default();
    state(group, live_stores, &pool)
}

/// Counts the blocks of `volume` in each group of its pool.
pub fn of(volume: &Volume, map: &ClusterMap, nodes: &[NodeStatus]) -> Layout {
    let blocks = volume.size_bytes.div_ceil(BLOCK_SIZE as u64);
    let pool = map.pools.iter().find(|pool| pool.id == volume.pool).cloned().unwrap_or_default();
    let mut counts = vec![0; pool.group_count as usize];
    // If a newer cluster uses numbers that are too large for this release, no blocks are counted.
    if let (Ok(id), Ok(group_count)) = (u16::try_from(pool.id), u16::try_from(pool.group_count))
        && group_count > 0
    {
        let hash = map::Pool { id: PoolId(id), group_count, ..map::Pool::default() };
        for index in 0..u32::try_from(blocks).unwrap_or(u32::MAX) {
            let group = hash.group_of(Lineage(volume.lineage), BlockIndex(index));
            counts[usize::from(group.index())] += 1;
        }
    }
    let groups = map.groups.iter().filter(|group| u32::from(GroupId(group.id).pool().0) == pool.id);
    let groups = groups.map(|group| GroupBlocks {
        blocks: counts.get(usize::from(GroupId(group.id).index())).copied().unwrap_or_default(),
        group: group.clone(),
    });
    Layout {
        volume: volume.clone(),
        groups: groups.collect(),
        pool,
        blocks,
        live_stores: LiveStores::of(nodes),
    }
}

impl Layout {
    pub fn state(&self, group: &Group) -> &'static str {
        state(group, &self.live_stores, &self.pool)
    }

    /// Returns the number of groups in each state, the worst state first.
    pub fn states(&self) -> Vec<(&'static str, usize)> {
        ["inactive", "degraded", "resyncing", "healthy"]
            .into_iter()
            .map(|word| {
                let of_state = self.groups.iter().filter(|g| self.state(&g.group) == word);
                (word, of_state.count())
            })
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// Returns the number of blocks whose primary is `node`, and of blocks with a replica on `node`.
    pub fn blocks_of(&self, node: &Node) -> (u64, u64) {
        let primary = self.groups.iter().filter(|g| g.group.primary == node.id).map(|g| g.blocks).sum();
        let holds = |g: &&GroupBlocks| g.group.members.iter().any(|member| member.node == node.id);
        (primary, self.groups.iter().filter(holds).map(|g| g.blocks).sum())
    }
}

/// Returns the name of a node in the map.
pub fn name_of(map: &ClusterMap, id: u32) -> String {
    match map.nodes.iter().find(|node| node.id == id) {
        Some(node) => node.name.clone(),
        None if id == 0 => String::new(),
        None => format!("node {id}"),
    }
}
