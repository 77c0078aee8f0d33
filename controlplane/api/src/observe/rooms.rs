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
mod tests {
    use xsan_control_core::state::ClusterState;
    use xsan_control_core::state::command::Command;
    use xsan_protocol::ids::NodeId;
    use xsan_protocol::proto::Distrust;

    use super::super::margin::Margin;
    use super::super::{sample, stops};
    use super::*;

    fn voting(domains: &[&str], voters: u32) -> ClusterState {
        let mut state = sample::rooms(domains);
        state.set_voters((1..=voters).map(NodeId).collect());
        state
    }

    #[test]
    fn a_room_without_replicas_and_a_missing_witness_are_named() {
        let state = voting(&["a", "a", "b", "b", "witness"], 5);
        let objects = |down| {
            let found = findings(&sample::survey(&state, sample::answers(5, down)));
            Vec::from_iter(found.into_iter().map(|(_, object, _)| object))
        };
        assert_eq!(objects(&[2, 3, 5]), [""; 0]);
        assert_eq!(objects(&[3, 4]), ["room b"]);
        assert_eq!(Margin::of(&sample::survey(&state, sample::answers(5, &[]))).needed_domain(), None);
        let alone = sample::survey(&voting(&["a", "a", "b", "b"], 3), sample::answers(4, &[]));
        assert_eq!(Margin::of(&alone).needed_domain(), Some("a"));
    }

    #[test]
    fn the_witness_is_not_safe_to_stop_while_a_room_is_set_aside() {
        let mut state = voting(&["a", "a", "b", "b", "witness"], 5);
        let is_safe = |state: &ClusterState| {
            let survey = sample::survey(state, sample::answers(5, &[]));
            stops::stop(&survey, &state.map().nodes[&NodeId(5)]).refusal.is_none()
        };
        assert!(is_safe(&state));
        state.apply(&Command::SetDistrust(Distrust { isolated: vec![3, 4], ..Distrust::default() }));
        assert!(!is_safe(&state));
    }
}
