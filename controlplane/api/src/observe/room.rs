//! The findings about room that only the data processes see: refused writes, stopped copies and cooling, and scarce slots.

use std::collections::{BTreeMap, BTreeSet};

use xsan_protocol::health::{Check, fill_check};
use xsan_protocol::ids::{Lineage, VolumeId};
use xsan_protocol::objects::describe_volume;

use super::survey::Survey;

/// Returns the check, the object and the message of each finding.
pub fn findings(survey: &Survey) -> Vec<(Check, String, String)> {
    let limit = survey.state.settings().fill_limit_percent;
    let (mut found, mut merges) = (Vec::new(), BTreeSet::new());
    for (node, answer) in &survey.answers {
        let Some(data) = &answer.status.data else { continue };
        merges.extend(data.waiting_merges.iter().copied().map(Lineage));
        for space in data.space.iter().flat_map(|report| &report.stores) {
            let Some(store) = data.stores.iter().find(|store| store.id == space.store && !store.failed)
            else {
                continue;
            };
            let object = format!("store {:016x} of node {}", store.id, survey.state.node_name(*node));
            let mut add =
                |check, message| found.push((check, object.clone(), format!("{} {message}", store.device)));
            if let count @ 1.. = space.waiting_groups.len() {
                add(
                    Check::SpaceMissing,
                    format!("has no room for the copies of {count} groups; the fill limit is {limit} %"),
                );
            }
            if space.stops_cooling {
                add(
                    Check::SpaceMissing,
                    "has no room for more fragments, so cold data stays in its replicas".to_owned(),
                );
            }
            // The used space includes their share, so it does not show that they are the cause.
            if let Some(check) = fill_check(space.slots_percent.into(), 100) {
                let cause = "each snapshot takes one for each block that has changed, however little";
                add(check, format!("has used {} % of its slots for blocks; {cause}", space.slots_percent));
            }
            if let Some(check) = fill_check(space.memory_percent.into(), 100) {
                let remedy = "give the node more memory, or lower dataplane.checksum_cache, and restart it";
                add(
                    check,
                    format!(
                        "is on a node that has used {} % of the memory for indexes; {remedy}",
                        space.memory_percent
                    ),
                );
            }
        }
    }
    let mut refused = BTreeMap::new();
    let reports = survey.answers.values().filter_map(|answer| answer.status.data.as_ref());
    for (volume, seconds) in reports.flat_map(|data| &data.refused_seconds_ago) {
        let least = refused.entry(VolumeId(*volume)).or_insert(*seconds);
        *least = (*least).min(*seconds);
    }
    for (volume, seconds) in refused {
        let Some(volume) = survey.state.map().volumes.get(&volume) else { continue };
        let message = format!("a write failed for lack of space {seconds} s ago");
        found.push((Check::WritesRefused, describe_volume(&volume.name), message));
    }
    for lineage in merges {
        let Some(volume) = survey.state.volumes_of(lineage).find(|one| one.snapshot_of.is_none()) else {
            continue;
        };
        let message =
            format!("the merge of its deleted snapshots waits for room; the fill limit is {limit} %");
        found.push((Check::SpaceMissing, describe_volume(&volume.name), message));
    }
    found
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::{DataStatus, StoreSpace};

    use super::super::sample;
    use super::*;

    /// The findings of a cluster with one volume, after a change of the first node's reports.
    fn found(change: impl Fn(&mut DataStatus, &mut StoreSpace, Lineage)) -> Vec<(Check, String)> {
        let (state, mut answers) = (sample::state(3, 3), sample::answers(3, &[]));
        let data =
            answers.values_mut().next().and_then(|answer| answer.status.data.as_mut()).expect("it serves");
        let mut space = StoreSpace { store: data.stores[0].id, ..StoreSpace::default() };
        change(data, &mut space, state.map().volumes.values().next().expect("there is one").lineage);
        data.space.get_or_insert_default().stores = vec![space];
        findings(&sample::survey(&state, answers))
            .into_iter()
            .map(|(check, _, message)| (check, message))
            .collect()
    }

    #[test]
    fn work_that_waits_for_room_and_scarce_slots_are_reported() {
        let is_only = |found: Vec<(Check, String)>, check, text| {
            assert!(matches!(&found[..], [one] if one.0 == check && one.1.contains(text)), "{found:?}");
        };
        assert_eq!(found(|_, space, _| space.slots_percent = 85), []);
        is_only(found(|_, space, _| space.slots_percent = 86), Check::StoreNearfull, "86 % of its slots");
        is_only(found(|_, space, _| space.slots_percent = 99), Check::StoreFull, "99 % of its slots");
        is_only(found(|_, space, _| space.memory_percent = 90), Check::StoreNearfull, "90 % of the memory");
        is_only(found(|_, space, _| space.waiting_groups = vec![1, 2]), Check::SpaceMissing, "2 groups");
        is_only(found(|_, space, _| space.stops_cooling = true), Check::SpaceMissing, "cold data stays");
        is_only(
            found(|data, _, lineage| data.waiting_merges = vec![lineage.0]),
            Check::SpaceMissing,
            "merge",
        );
    }
}
