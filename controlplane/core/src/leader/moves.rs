//! Decides when the next stage of a move between pools begins (see `state::moves`).
//!
//! - Every data process that may serve must know a stage before the next one begins.
//! - Copying ends once the present primary of each group has found no block that still has to move.
//! - Turning ends in the same way, once they have removed all remains.

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{Lineage, MapVersion, NodeId};
use xsan_formats::map::{MoveStage, Pool, bytes_for_moves};
use xsan_formats::mutation::Mutation;
use xsan_formats::policy::Media;

use super::merges::is_searched;
use crate::lease::{Health, LeaseTable};
use crate::placement::space::home_fill_percents;
use crate::placement::usage::Usage;
use crate::state::ClusterState;
use crate::state::command::{AdvanceMove, Command};
use crate::time::BootTime;

/// Lineages that are copied at the same time. Others wait, so that each move uses space in both pools only briefly.
const COPYING_MAX: usize = 64;

/// Returns the command that brings a move forward, if there is one now.
///
/// `searched` returns the newest map under which a node has searched a lineage in all groups that it leads.
pub fn decide(
    now: BootTime,
    state: &ClusterState,
    leases: &LeaseTable,
    searched: impl Fn(NodeId, Lineage) -> Option<MapVersion>,
) -> Option<Command> {
    let moves = &state.map().moves;
    let advancing = || moves.iter().filter(|(lineage, _)| !state.refuses_lost_blocks(**lineage));
    let can_copy = advancing().filter(|(_, one)| one.stage.is_split()).count() < COPYING_MAX;
    advancing().find_map(|(lineage, one)| {
        let is_over = match one.stage {
            MoveStage::Announced if !can_copy => false,
            MoveStage::Announced | MoveStage::Done => {
                is_known(now, state, leases, one.since) || Mutation::MoveUnconfirmed.is_on()
            }
            MoveStage::Copying | MoveStage::Turning => {
                let volume = state.map().volumes.of_lineage(*lineage).next()?;
                is_searched(state, volume, one.since, &searched)
            }
        };
        let since = if state.feature_level() >= FeatureLevel::MOVE_CONTROL { one.since.0 } else { 0 };
        is_over.then_some(Command::AdvanceMove(AdvanceMove {
            lineage: lineage.0,
            stage: one.stage as u32,
            since,
        }))
    })
}

/// Whether every data process that may serve acts on this map or a newer one.
pub fn is_known(now: BootTime, state: &ClusterState, leases: &LeaseTable, version: MapVersion) -> bool {
    let knows = |node: &NodeId| {
        let registered = state.registered(*node);
        let confirmed = registered.map(|incarnation| leases.confirmed(*node, incarnation));
        confirmed.is_some_and(|confirmed| confirmed >= version)
            || leases.health(now, *node, registered) == Health::Gone
    };
    state.map().nodes.keys().all(knows)
}

/// Whether all stores on the devices of a pool take data that moves, and its home takes replicas.
pub fn has_room(state: &ClusterState, usage: &Usage, pool: &Pool) -> bool {
    let limit = state.settings().fill_limit_percent;
    let suits = |node: &NodeId, id, media: Media| {
        let data = state.map().nodes.get(node).and_then(|node| node.data.as_ref());
        let mut stores = data.into_iter().flat_map(|data| &data.stores);
        stores.any(|store| store.id == id && pool.may_use(store) && media.includes(&store.media))
    };
    let stores = |media| usage.stores.iter().filter(move |((node, store), _)| suits(node, *store, media));
    let (takes_percent, _) = home_fill_percents(limit.into());
    let has_home = |home: NodeId| {
        let mut own = stores(pool.media).filter(|((node, _), _)| *node == home);
        own.any(|(_, space)| space.used_bytes <= space.capacity_bytes / 100 * takes_percent)
    };
    let mut used = stores(pool.media).chain(stores(pool.keeper_media()));
    used.all(|(_, space)| space.used_bytes <= bytes_for_moves(space.capacity_bytes, limit))
        && pool.home.is_none_or(has_home)
}
