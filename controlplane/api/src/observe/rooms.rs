//! The findings about the rooms of policies.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::health::Check;
use xsan_protocol::map::Member;

use super::links::Found;
use super::survey::Survey;

/// Names each room in which groups have no live replica.
pub fn findings(survey: &Survey) -> Vec<Found> {
    let (state, mut lacking) = (&*survey.state, BTreeMap::<&str, u32>::new());
    if survey.health.is_empty() {
        return Vec::new();
    }
    for (pool, group) in state.groups().filter(|(pool, _)| !pool.rooms.is_empty()) {
        let live = group.acting().filter(|member| survey.serves_member(member));
        let rooms =
            BTreeSet::from_iter(live.filter_map(|member: &Member| state.map().room_of(pool, member.node)));
        for room in pool.rooms.iter().filter(|room| !rooms.contains(room.as_str())) {
            *lacking.entry(room).or_default() += 1;
        }
    }
    let describe = |(room, groups)| {
        let cause = match state.is_set_aside(room) {
            true => {
                "; it is set aside, and its nodes get no lease while the link between the rooms is broken"
            }
            false => "",
        };
        (
            Check::RoomMissing,
            format!("room {room}"),
            format!("{groups} groups have no live replica in it{cause}"),
        )
    };
    lacking.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests;
