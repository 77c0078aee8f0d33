//! Reports the pools that get another number of groups, or wait for it.

use xsan_control_core::leader::group_count::{Change, Obstacle, WHOLE_FOR, changes};
use xsan_protocol::health::Check;

use super::forecast::usage;
use super::moves::describe;
use super::survey::Survey;

/// Returns object, message and remedy of each finding.
pub fn findings(survey: &Survey) -> Vec<(String, String, &'static str)> {
    let (state, delay) = (&*survey.state, survey.state.settings().group_count_delay);
    let finding = |change: &Change<'_>| {
        let Change { pool, group_count, successor, lineages } = change;
        let left = lineages.iter().flat_map(|lineage| state.volumes_of(*lineage)).count();
        let what = match successor {
            None => format!("needs {group_count} groups in place of {}", pool.group_count),
            Some(_) => {
                format!("changes from {} to {group_count} groups; volumes left: {left}", pool.group_count)
            }
        };
        let is_moving = lineages.iter().any(|lineage| state.map().moves.contains_key(lineage));
        let (why, remedy) = match change.obstacle(state, &usage(survey)) {
            _ if is_moving => (String::new(), Check::GroupCountChange.remedy()),
            _ if delay.is_zero() => (
                "; group-count-delay is off".to_owned(),
                "let the volumes move: xsan-cli cluster set group-count-delay 1h",
            ),
            Some(Obstacle::ReplicasMissing) => (
                "; it waits until all its groups have all replicas".to_owned(),
                "follow the other findings first",
            ),
            Some(Obstacle::StoreFull) => (
                "; it waits until each of its stores has room for a move, which is up to 256 MiB below the fill limit".to_owned(),
                "xsan-cli device list shows the fullest stores; add devices, delete data, or raise the limit with xsan-cli cluster set fill-limit",
            ),
            None if change.movable(state).next().is_none() => (
                "; they have lost data, or are being truncated".to_owned(),
                "follow the findings about these volumes, or wait until xsan-cli task list is empty",
            ),
            None => (
                format!("; the next step follows within {} s (group-count-delay)", (delay + WHOLE_FOR).as_secs()),
                Check::GroupCountChange.remedy(),
            ),
        };
        (format!("pool {}", pool.id), format!("the pool with {} {what}{why}", describe(state, pool)), remedy)
    };
    changes(state).iter().map(finding).collect()
}
