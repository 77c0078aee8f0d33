//! The things that a cluster collects, each with its limit. `docs/operations/planning.md` has the same table.

use xsan_formats::limits::{
    ACCESS_KEYS_MAX, BACKUP_SCHEDULES_MAX, BUCKETS_MAX, EXPORTS_MAX, GUESTS_MAX, HOME_POOLS_MAX, LOCKS_MAX,
    MIRRORS_MAX, NODES_MAX, NVME_HOSTS_MAX, OBJECT_STORES_MAX, PEERS_MAX, POLICIES_MAX, POOLS_MAX,
    QUOTAS_MAX, TASKS_MAX, USERS_MAX, WEBHOOKS_MAX,
};

use super::ClusterState;
use super::homes::HOME_POOL_END;
use super::layers::SNAPSHOT_NUMBERS_END;
use super::volume::roles_per_store;

/// Something that the cluster refuses to make beyond `max`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Count {
    /// The name in findings and metrics.
    pub name: &'static str,
    pub used: usize,
    pub max: usize,
    /// The counted things, as a plural.
    pub what: &'static str,
    pub remedy: &'static str,
}

const DELETE: &str = "delete those that you no longer need, or plan a second cluster";
const KEEP_FEWER: &str = "delete snapshots, or volumes with --now, or let the schedules keep fewer";
const LET_MERGE: &str = "take snapshots and points of mirrors less often, until the merges have caught up";
const SLOW_DOWN: &str = "take snapshots and points of mirrors less often, and plan a move to a new cluster; numbers do not return";
const FEWER_KINDS: &str = "let policies agree in their replicas, devices and codes";
const NO_HOME: &str = "give fewer policies a home; at the limit, volumes use the common pools";
const END_TASKS: &str = "cancel interrupted tasks; xsan-cli task list shows them";
const UNLOCK: &str = "end programs that hold many locks on files of pools";

impl ClusterState {
    #[rustfmt::skip]
    pub fn counts(&self) -> Vec<Count> {
        let (map, catalog, roster) = (&self.map, &self.catalog, self.identities.roster());
        let pools = self.current_pools().map(roles_per_store).sum();
        let homes = map.pools.values().filter(|pool| pool.home.is_some()).count();
        let layer_numbers = map.layer_end.0 as usize;
        let table = [
            ("nodes", map.nodes.len(), NODES_MAX, "nodes", "add larger nodes, or plan a second cluster"),
            ("volumes", map.volumes.len(), self.volumes_max(), "volumes and snapshots", KEEP_FEWER),
            ("layers", map.layers.len(), self.layers_max(), "layers, with those that wait for a merge", LET_MERGE),
            ("guests", self.guests.count(), GUESTS_MAX, "guests", DELETE),
            ("policies", self.policies.count(), POLICIES_MAX, "policies", DELETE),
            ("pools", pools, POOLS_MAX, "common pools", FEWER_KINDS),
            ("homes", homes, HOME_POOLS_MAX, "pools with a home", NO_HOME),
            ("stores", catalog.stores.len(), OBJECT_STORES_MAX, "object stores and file systems", DELETE),
            ("buckets", catalog.buckets.len(), BUCKETS_MAX, "buckets", DELETE),
            ("access_keys", catalog.keys.len(), ACCESS_KEYS_MAX, "access keys", DELETE),
            ("webhooks", catalog.webhooks.len(), WEBHOOKS_MAX, "webhooks", DELETE),
            ("users", roster.users.len(), USERS_MAX, "users", DELETE),
            ("quotas", catalog.quotas.len(), QUOTAS_MAX, "quotas", DELETE),
            ("peers", roster.peers.len(), PEERS_MAX, "peers", DELETE),
            ("mirrors", self.mirrors.iter().count(), MIRRORS_MAX, "mirrors", DELETE),
            ("backup_schedules", catalog.backups.len(), BACKUP_SCHEDULES_MAX, "schedules of backups", DELETE),
            ("nvme_hosts", self.nvme.hosts.len(), NVME_HOSTS_MAX, "NVMe hosts", DELETE),
            ("nvme_exports", self.nvme.export_count(), EXPORTS_MAX, "exports to NVMe hosts", DELETE),
            ("tasks", self.tasks.all().len(), TASKS_MAX, "running or interrupted tasks", END_TASKS),
            ("locks", self.locks.count(), LOCKS_MAX, "locks on files of pools", UNLOCK),
            ("layer_numbers", layer_numbers, SNAPSHOT_NUMBERS_END as usize, "numbers for snapshots", SLOW_DOWN),
            ("volume_numbers", self.next.volume.0 as usize, u32::MAX as usize, "numbers for volumes", SLOW_DOWN),
            ("pool_numbers", self.next.pool.0.into(), HOME_POOL_END.0.into(), "numbers for pools", NO_HOME),
        ];
        table.map(|(name, used, max, what, remedy)| Count { name, used, max, what, remedy }).to_vec()
    }

    /// Whether half of the numbers for homes are taken.
    pub const fn are_pool_numbers_scarce(&self) -> bool {
        self.next.pool.0 >= HOME_POOL_END.0 / 2
    }
}
