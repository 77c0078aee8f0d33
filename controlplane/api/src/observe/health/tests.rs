//! Findings about nodes, stores and groups.

mod services;

use std::collections::HashMap;

use xsan_control_core::state::command::{AddNvmeHost, ExportVolume, ReportNvme};
use xsan_control_core::state::command::{
    Attach, Command, EndLockClaim, EndOpen, EndScrubs, GroupChange, LeaveNode, NewVolume, Open, ServePool,
    SetAccess, SetMaintenance, SettingsChange,
};
use xsan_control_core::state::scrub::ScrubEnd;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_protocol::ids::{BlockIndex, Incarnation};

use super::super::sample::{self, NOW_UNIX_MS, answers, state, survey};
use super::super::status;
use super::super::survey::Answer;
use super::*;

fn found(state: &ClusterState, answers: HashMap<NodeId, Answer>) -> Vec<(String, String)> {
    status::cluster(&survey(state, answers))
        .findings
        .into_iter()
        .map(|finding| (finding.code, finding.object))
        .collect()
}

fn pairs(expected: &[(&str, &str)]) -> Vec<(String, String)> {
    expected.iter().map(|(code, object)| ((*code).to_owned(), (*object).to_owned())).collect()
}

#[test]
fn a_healthy_cluster_has_no_findings() {
    assert_eq!(found(&state(3, 3), answers(3, &[])), []);
}

#[test]
fn a_pool_that_needs_more_groups_is_reported_with_its_obstacle() {
    let mut state = sample::large(3);
    state.apply(&Command::CreateVolume(
        NewVolume { size_bytes: 1 << 40, ..sample::new_volume("vm", 3) }.into(),
    ));
    let message = |state: &ClusterState| {
        let findings = status::cluster(&survey(state, answers(4, &[1]))).findings;
        findings
            .into_iter()
            .find(|finding| finding.code == "GROUP_COUNT_CHANGE")
            .map(|finding| finding.message)
    };
    assert_eq!(message(&state), None);
    sample::add_large_node(&mut state, 4, 8);
    let expected = "the pool with 3 replicas on any devices needs 1024 groups in place of 256; it waits until all its groups have all replicas";
    assert_eq!(message(&state).as_deref(), Some(expected));
}

#[test]
fn the_volumes_are_reported_from_four_fifths_of_their_limit_on() {
    // This level allows 4,096 volumes.
    let mut state = sample::at_level(&state(3, 3), FeatureLevel::FIRST);
    let mut found_with = |count: usize| {
        for number in state.map().volumes.len()..count {
            let new = sample::new_volume(&format!("vm-{number}"), 3);
            state.apply(&Command::CreateVolume(NewVolume { request: number as u64 + 1000, ..new }.into()));
        }
        let findings = status::cluster(&survey(&state, answers(3, &[]))).findings;
        let near = findings.into_iter().filter(|finding| finding.code == "LIMIT_NEAR");
        Vec::from_iter(near.map(|finding| format!("{}: {}", finding.object, finding.message)))
    };
    assert_eq!(found_with(3276), [""; 0]);
    assert_eq!(
        found_with(3277),
        ["limit volumes: the cluster has used 3277 of its 4096 volumes and snapshots"]
    );
}

/// The guests of a dead host vanished, and no finding named them.
#[test]
fn guests_without_a_host_or_without_a_second_one_are_reported() {
    use xsan_control_core::sample::guests::{UUID, add_guest};
    let mut state = state(3, 3);
    add_guest(&mut state, UUID, "vm", 2);
    let messages = |state: &ClusterState, down: &[u32], code: &str| {
        let findings = status::cluster(&survey(state, answers(3, down))).findings;
        Vec::from_iter(findings.into_iter().filter(|one| one.code == code).map(|one| one.message))
    };
    assert_eq!(found(&state, answers(3, &[])), pairs(&[]));
    assert_eq!(
        messages(&state, &[2], "GUEST_DOWN"),
        ["its guests web restart on other hosts once it has been down for 30 s"]
    );
    let lacks = vec!["network lan".to_owned()];
    state.apply(&Command::SetGuestHost(proto::SetGuestHost { node: 1, memory_bytes: 8 << 30, lacks }));
    assert_eq!(
        messages(&state, &[3], "GUEST_UNPROTECTED"),
        ["it would not restart on another host: n1 lacks network lan"]
    );
}

#[test]
fn a_room_whose_guests_do_not_fit_into_the_other_is_reported() {
    use xsan_control_core::sample::guests::{UUID, add_guest};
    let mut state = sample::rooms(&["a", "a", "b", "b"]);
    add_guest(&mut state, UUID, "vm", 1);
    let messages = |state: &ClusterState| {
        let findings = status::cluster(&survey(state, answers(4, &[]))).findings.into_iter();
        let unprotected = findings.filter(|one| one.code == "GUEST_UNPROTECTED");
        Vec::from_iter(unprotected.map(|one| format!("{}: {}", one.object, one.message)))
    };
    for node in [3, 4] {
        assert_eq!(messages(&state), [""; 0]);
        state.apply(&Command::SetGuestHost(proto::SetGuestHost {
            node,
            memory_bytes: 1 << 20,
            lacks: Vec::new(),
        }));
    }
    let reasons = "n3 has too little free memory, n4 has too little free memory";
    assert_eq!(messages(&state), [format!("room a: its guests web would not restart outside it: {reasons}")]);
}

#[test]
fn merges_that_fall_behind_are_reported() {
    for (merge_backlog, wanted) in [(999, &[][..]), (1000, &[("MERGES_BEHIND", "snapshots")])] {
        let mut answers = answers(3, &[]);
        // The third node has an earlier release, which reports no backlog.
        for node in [1, 2] {
            let status = &mut answers.get_mut(&NodeId(node)).expect("it answers").status;
            status.feature_level = FeatureLevel::JOINT_MERGES.to_message();
            status.data.iter_mut().for_each(|data| data.merge_backlog = merge_backlog);
        }
        assert_eq!(found(&state(3, 3), answers), pairs(wanted));
    }
}

#[test]
fn an_open_cluster_and_a_weak_authority_are_reported() {
    let codes = |roster| {
        let status = status::cluster(&sample::survey_with(&state(3, 3), roster, answers(3, &[])));
        Vec::from_iter(status.findings.into_iter().map(|finding| finding.code))
    };
    let at = |stage: Stage| proto::Roster { stage: stage.into(), ..sample::roster() };
    assert_eq!(codes(at(Stage::Open)), ["CLUSTER_OPEN"]);
    assert_eq!(codes(at(Stage::Switching)), ["SECURING_UNFINISHED"]);
    let until = |expires_unix_ms| proto::Roster {
        authority: Some(proto::Authority { expires_unix_ms, ..Default::default() }),
        ..sample::roster()
    };
    assert_eq!(codes(until(NOW_UNIX_MS + DAY_MS)), ["AUTHORITY_EXPIRING"]);
    assert_eq!(codes(until(NOW_UNIX_MS - 1)), ["AUTHORITY_EXPIRED"]);
    assert_eq!(codes(proto::Roster { is_exposed: true, ..sample::roster() }), ["AUTHORITY_EXPOSED"]);
    let keys = vec![proto::UserKey { authority: "earlier".into(), ..Default::default() }];
    let users = vec![proto::User { keys, ..Default::default() }];
    assert_eq!(codes(proto::Roster { users, ..sample::roster() }), ["CREDENTIALS_OUTDATED"]);
}

#[test]
fn a_dead_node_is_reported_with_its_consequences() {
    let expected = [
        ("NODE_DOWN", "node n3"),
        ("NO_QUORUM_MARGIN", "cluster c1"),
        ("GROUPS_DEGRADED", "groups"),
        ("GROUPS_AT_RISK", "groups"),
    ];
    assert_eq!(found(&state(3, 3), answers(3, &[3])), pairs(&expected));
    let two = found(&state(3, 3), answers(3, &[2, 3]));
    assert_eq!(two[0], ("GROUPS_UNAVAILABLE".to_owned(), "groups".to_owned()));
}

#[test]
fn a_missing_leader_is_reported_first() {
    let mut answers = answers(3, &[]);
    answers.remove(&NodeId(1));
    assert_eq!(found(&state(3, 3), answers)[0].0, "NO_LEADER");
}

/// Reseeded nodes reported "2 of 3 voters are up, 2 are needed" while they waited for the third.
#[test]
fn a_majority_without_a_leader_is_not_reported_as_too_small() {
    let message = |awaits_all_nodes| {
        let mut answers = answers(3, &[]);
        answers.remove(&NodeId(1));
        answers.values_mut().for_each(|answer| answer.status.awaits_all_nodes = awaits_all_nodes);
        status::cluster(&survey(&state(3, 3), answers)).findings.remove(0).message
    };
    assert_eq!(message(true), "a restored cluster needs all its nodes, and waits for n1");
    assert_eq!(message(false), "2 of 3 voters answer, but have elected no leader");
}

#[test]
fn a_data_process_that_does_not_serve_differs_from_a_dead_node() {
    let mut answers = answers(3, &[]);
    let leader = answers.get_mut(&NodeId(1)).expect("the node answers");
    leader.status.health[1].up = false;
    let codes: Vec<_> = found(&state(3, 3), answers).into_iter().map(|(code, _)| code).collect();
    assert_eq!(codes, ["DATA_DOWN", "GROUPS_DEGRADED", "GROUPS_AT_RISK"]);
}

/// Regression: between the end of its lease and the age limit of beats, a host without power showed DATA_DOWN.
#[test]
fn a_host_that_has_just_died_is_down() {
    let mut answers = answers(3, &[2]);
    let health = &mut answers.get_mut(&NodeId(1)).expect("the node answers").status.health[1];
    (health.heard, health.heartbeat_age_ms) = (true, Some(1700));
    let codes: Vec<_> = found(&state(3, 3), answers).into_iter().map(|(code, _)| code).collect();
    assert!(codes.iter().any(|code| code == "NODE_DOWN"), "{codes:?}");
}

#[test]
fn full_failed_and_damaged_stores_are_reported() {
    let state = state(3, 3);
    let check = |change: &dyn Fn(&mut proto::StoreStatus), expected: &[&str]| {
        let mut answers = answers(3, &[]);
        let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
        change(&mut data.stores[0]);
        let object = "store 0000000000000002 of node n2";
        let expected: Vec<_> = expected.iter().map(|code| (*code, object)).collect();
        assert_eq!(found(&state, answers), pairs(&expected));
    };
    check(&|store| store.used_bytes = 850, &[]);
    check(&|store| store.used_bytes = 860, &["STORE_NEARFULL"]);
    check(&|store| store.used_bytes = 960, &["STORE_FULL"]);
    check(&|store| store.read_cache_device = "/dev/ssd".into(), &["CACHE_UNUSED"]);
    check(&|store| store.underuse = vec!["has unused space".into()], &["DEVICE_UNDERUSED"]);
    check(&|store| store.checksum_errors = 1, &["CHECKSUM_ERRORS"]);
    check(&|store| store.set_write_cache(proto::WriteCache::NoneReported), &[]);
    check(&|store| store.set_write_cache(proto::WriteCache::NoneDeclared), &["WRITE_CACHE_DECLARED"]);
    check(&|store| (store.capacity_bytes, store.used_bytes) = (0, 5), &[]);
}

#[test]
fn a_store_that_could_not_be_opened_is_reported_with_the_reason() {
    let mut answers = answers(3, &[]);
    let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
    data.stores[0].failed = true;
    // The map does not know the failure yet.
    let expected = [("STATE_UNKNOWN", "node n2"), ("STORE_FAILED", "store 0000000000000002 of node n2")];
    assert_eq!(found(&state(3, 3), answers.clone()), pairs(&expected));
    let message = |answers| status::cluster(&survey(&state(3, 3), answers)).findings.remove(1).message;
    assert_eq!(message(answers.clone()), "/dev/x failed");
    let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
    data.stores[0].problem = "can not be opened: neither checkpoint is valid".to_owned();
    assert_eq!(message(answers), "/dev/x can not be opened: neither checkpoint is valid");
}

#[test]
fn maintenance_removals_slow_members_clocks_and_releases_are_reported() {
    let mut state = state(3, 3);
    state.apply(&Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: true }));
    state.apply(&Command::LeaveNode(LeaveNode { node: 3, departure: Departure::Lost.to_message() }));
    let mut answers = answers(3, &[]);
    let first = answers.get_mut(&NodeId(1)).expect("the node answers");
    (first.skew_ms, first.status.unix_ms) = (5000, NOW_UNIX_MS + 5000);
    first.status.release = "0.2.0".into();
    let slow = proto::SlowMember { node: 2, us_p99: 9000, us_p99_peers: 100 };
    first.status.data.as_mut().expect("data").slow_members.push(slow);
    let expected = [
        ("SLOW_MEMBER", "node n2"),
        ("CLOCK_SKEW", "node n1"),
        ("NODE_MAINTENANCE", "node n2"),
        ("NODE_LEAVING", "node n3"),
        ("RELEASES_MIXED", "cluster c1"),
    ];
    assert_eq!(found(&state, answers), pairs(&expected));
}

/// A reason is given only if the slow node reports how long its devices take.
#[test]
fn a_slow_node_is_reported_with_the_part_that_is_slow() {
    let message = |us_p99: Option<u64>, cache: &str| {
        let mut answers = answers(3, &[]);
        let data = |answers: &mut HashMap<NodeId, Answer>, node, change: &dyn Fn(&mut proto::DataStatus)| {
            change(
                answers.get_mut(&NodeId(node)).expect("the node answers").status.data.as_mut().expect("data"),
            );
        };
        let slow = proto::SlowMember { node: 2, us_p99: 9000, us_p99_peers: 100 };
        data(&mut answers, 1, &|data| data.slow_members.push(slow));
        data(&mut answers, 2, &|data| data.stores[0].write_us_p99 = us_p99);
        data(&mut answers, 2, &|data| data.stores[0].cache_device = cache.into());
        let status = status::cluster(&survey(&state(3, 3), answers));
        status
            .findings
            .into_iter()
            .find(|finding| finding.code == "SLOW_MEMBER")
            .expect("the slow member is reported")
            .message
    };
    let numbers = "p99 9000 µs, its peers 100 µs, seen by node n1";
    assert_eq!(message(None, ""), numbers);
    assert_eq!(message(Some(8000), ""), format!("{numbers}; its device /dev/x takes 8000 µs for a write"));
    assert_eq!(
        message(Some(8000), "/dev/y"),
        format!("{numbers}; its device /dev/y takes 8000 µs for a write")
    );
    let elsewhere = "its devices take at most 90 µs for a write: its network is slow, or its host is busy";
    assert_eq!(message(Some(90), ""), format!("{numbers}; {elsewhere}"));
}

#[test]
fn the_removal_of_a_node_waits_for_attached_clients() {
    let mut state = state(3, 3);
    sample::add_node(&mut state, 4);
    state.apply(&Command::LeaveNode(LeaveNode { node: 4, departure: Departure::Leaving.to_message() }));
    assert_eq!(found(&state, answers(4, &[])), pairs(&[("NODE_LEAVING", "node n4")]));
    let incarnation = Incarnation(4);
    state.apply(&Command::Attach(Attach { volume: "vm".into(), node: 4, incarnation: incarnation.0 }));
    assert_eq!(found(&state, answers(4, &[])), pairs(&[("REMOVAL_WAITS", "node n4")]));
}

#[test]
fn replicas_that_are_behind_are_reported() {
    let mut state = state(3, 3);
    let group = state.groups().next().expect("a group").1.clone();
    let mut members = group.members.clone();
    let primary = group.primary;
    members.iter_mut().filter(|member| Some(member.node) != primary).for_each(|member| member.learner = true);
    let change = GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false };
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    let codes: Vec<_> = found(&state, answers(3, &[])).into_iter().map(|(code, _)| code).collect();
    assert_eq!(codes, ["GROUPS_UNAVAILABLE", "RESYNC"]);
}

#[test]
fn a_rebuild_that_needs_more_than_a_day_is_reported() {
    let mut state = state(3, 3);
    let group = state.groups().next().expect("a group").1.clone();
    let (mut members, primary) = (group.members.clone(), group.primary);
    members.iter_mut().find(|member| Some(member.node) != primary).expect("a follower").learner = true;
    let change = GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false };
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    for (left_gib, mib_per_second, is_late) in [(10_000, 100, true), (10_000, 200, false), (100, 1, false)] {
        let mut answers = answers(3, &[]);
        let status = &mut answers.get_mut(&NodeId(1)).expect("it answers").status;
        status.resync_bytes_per_second = mib_per_second << 20;
        status.data.as_mut().expect("it has data").resync_bytes_left = left_gib << 30;
        assert_eq!(
            found(&state, answers).iter().any(|(code, _)| code == "REBUILD_LATE"),
            is_late,
            "{left_gib}"
        );
    }
}

#[test]
fn shards_that_are_not_where_they_should_be_are_reported() {
    let shard = proto::ShardPlace {
        runs_on: Some("0".into()),
        guests: vec!["web".into()],
        far_memory_percent: Some(50),
        ..Default::default()
    };
    let mut answers = answers(3, &[]);
    let data =
        answers.get_mut(&NodeId(2)).and_then(|answer| answer.status.data.as_mut()).expect("it has data");
    data.cores = Some(proto::CoreReport { shards: vec![shard], ..Default::default() });
    let wanted = ["SHARD_UNPINNED", "SHARD_CORE_SHARED", "SHARD_FAR"].map(|code| (code, "node n2"));
    assert_eq!(found(&state(3, 3), answers), pairs(&wanted));
}

#[test]
fn overdue_scrubs_and_scrubs_with_findings_are_reported() {
    let mut state = state(3, 3);
    let groups: Vec<_> = state.groups().map(|(_, group)| group.id).collect();
    let end = |group, findings| ScrubEnd { group, deep: true, number: NOW_UNIX_MS, findings };
    let repaired = proto::ScrubFindings { damaged_pages: 2, mended_pages: 2, ..Default::default() };
    let lost = proto::ScrubFindings { damaged_pages: 1, lost_pages: 1, ..Default::default() };
    let ends = [end(groups[3], repaired), end(groups[4], lost)];
    state.apply(&Command::EndScrubs(EndScrubs {
        unix_ms: NOW_UNIX_MS + 1,
        scrubs: ends.iter().map(Into::into).collect(),
    }));
    let object = format!("group {}", groups[4]);
    let expected = [("SCRUB_ERRORS", object.as_str()), ("SCRUB_REPAIRED", "groups")];
    assert_eq!(found(&state, answers(3, &[])), pairs(&expected));
    let mut late = survey(&state, answers(3, &[]));
    late.unix_ms += 2 * 24 * 3_600_000 + 1;
    let codes: Vec<_> = status::cluster(&late).findings.into_iter().map(|finding| finding.code).collect();
    assert_eq!(codes, ["SCRUB_ERRORS", "SCRUB_OVERDUE", "SCRUB_REPAIRED"]);
}

/// A rebuild that did not fit filled the stores until clients' writes were refused.
/// A rebuild that does not fit now waits, and `health` reports it.
#[test]
fn replicas_that_wait_for_space_are_reported_with_the_missing_bytes() {
    let mut answers = answers(3, &[]);
    let leader = &mut answers.get_mut(&NodeId(1)).expect("the leader answers").status;
    (leader.replicas_without_room, leader.bytes_without_room) = (12, 50 << 20);
    let findings = status::cluster(&survey(&state(3, 3), answers)).findings;
    let [finding] = &findings[..] else { panic!("{findings:?}") };
    assert_eq!((finding.code.as_str(), finding.severity.as_str()), ("SPACE_MISSING", "warning"));
    assert!(finding.message.contains("12 replicas wait for 52428800 bytes"), "{}", finding.message);
}

/// A light scrub reads no pages.
/// A light scrub a day after a deep one cleared the lost pages that the deep one had found.
#[test]
fn a_light_scrub_does_not_clear_what_a_deep_one_found() {
    let mut state = state(3, 3);
    let group = state.groups().next().expect("a group").1.id;
    let lost = proto::ScrubFindings { damaged_pages: 1, lost_pages: 1, ..Default::default() };
    let mut scrub = |deep, findings| {
        let number = state.histories().scrubs(group).order_number(deep);
        let ends = [ScrubEnd { group, deep, number, findings }];
        state.apply(&Command::EndScrubs(EndScrubs {
            unix_ms: number + 1,
            scrubs: ends.iter().map(Into::into).collect(),
        }));
        (
            found(&state, answers(3, &[])),
            state.histories().scrubs(group).last().expect("the group was scrubbed").deep,
        )
    };
    let object = format!("group {group}");
    let errors = pairs(&[("SCRUB_ERRORS", &object)]);
    assert_eq!(scrub(true, lost), (errors.clone(), true));
    assert_eq!(scrub(false, proto::ScrubFindings::default()), (errors, false));
    assert_eq!(scrub(true, proto::ScrubFindings::default()), (vec![], true));
    let different = proto::ScrubFindings { differences: 1, ..Default::default() };
    assert_eq!(scrub(false, different).0, pairs(&[("SCRUB_ERRORS", &object)]));
    assert_eq!(scrub(false, proto::ScrubFindings::default()).0, []);
}

/// Raft alone does not tell a leader that it has lost its quorum.
/// A leader without a quorum reported that everything but the dead nodes was healthy.
#[test]
fn without_a_quorum_there_is_no_leader() {
    let mut answers = answers(3, &[2, 3]);
    answers.get_mut(&NodeId(1)).expect("the node answers").status.health.clear();
    let codes: Vec<_> = found(&state(3, 3), answers).into_iter().map(|(code, _)| code).collect();
    assert_eq!(codes[..2], ["NO_LEADER", "GROUPS_UNAVAILABLE"]);
    assert!(!codes.contains(&"NO_QUORUM_MARGIN".to_owned()), "{codes:?}");
}

#[test]
fn replicas_on_other_devices_than_the_policy_asks_for_are_reported() {
    let mut state = state(3, 3);
    let new = sample::new_volume("archive", 3);
    state.apply(&Command::CreateVolume(NewVolume { policy: "capacity".into(), ..new }.into()));
    let found = found(&state, answers(3, &[]));
    assert_eq!(found, pairs(&[("DEVICES_MISSING", "policy capacity")]));
}

#[test]
fn an_upgrade_that_can_be_finished_is_reported() {
    let mut image = state(3, 3).image();
    image.head.as_mut().expect("a state has a head").feature_level = 0;
    let founded_by_the_first_release =
        ClusterState::from_image(image).expect("the first release made such images");
    let mut answers = answers(3, &[]);
    answers.values_mut().for_each(|answer| answer.status.feature_level = 2);
    assert_eq!(
        found(&founded_by_the_first_release, answers.clone()),
        pairs(&[("UPGRADE_UNFINISHED", "cluster c1")])
    );
    answers.get_mut(&NodeId(2)).expect("the node answers").status.feature_level = 0;
    assert_eq!(found(&founded_by_the_first_release, answers), []);
}

#[test]
fn a_hanging_device_and_refused_clients_are_named() {
    let mut answers = answers(3, &[]);
    let mut change = |node, change: fn(&mut proto::DataStatus)| {
        change(answers.get_mut(&NodeId(node)).expect("the node answers").status.data.as_mut().expect("data"));
    };
    change(1, |data| data.stores[0].hanging_device = "/dev/sdb".into());
    change(2, |data| data.set_client_refusal(proto::ClientRefusal::TooMany));
    change(3, |data| data.set_client_refusal(proto::ClientRefusal::NoDescriptors));
    let expected = [
        ("DEVICE_HANGS", "device /dev/sdb of node n1"),
        ("CONNECTIONS_FULL", "node n2"),
        ("DESCRIPTORS_FULL", "node n3"),
    ];
    assert_eq!(found(&state(3, 3), answers), pairs(&expected));
}

#[test]
fn a_node_with_unlocked_buffers_is_named() {
    let mut answers = answers(3, &[]);
    let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
    data.unlocked_buffers = Some("the limit is low".into());
    assert_eq!(found(&state(3, 3), answers), pairs(&[("BUFFERS_UNLOCKED", "node n2")]));
}

#[test]
fn a_node_without_io_uring_is_named() {
    let mut answers = answers(3, &[]);
    let data = answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data");
    data.no_io_uring = Some("the kernel lacks it".into());
    assert_eq!(found(&state(3, 3), answers), pairs(&[("NO_IO_URING", "node n2")]));
}

#[test]
fn bad_keys_and_lost_writes_of_a_node_are_reported() {
    let check = |change: fn(&mut proto::DataStatus), expected| {
        let mut answers = answers(3, &[]);
        change(answers.get_mut(&NodeId(2)).expect("the node answers").status.data.as_mut().expect("data"));
        assert_eq!(found(&state(3, 3), answers), pairs(&[expected]));
    };
    check(|data| data.keys.get_or_insert_default().problem = "no key".into(), ("KEY_UNUSABLE", "node n2"));
    check(
        |data| data.keys.get_or_insert_default().outdated = vec!["/dev/x".into()],
        ("KEY_OUTDATED", "node n2"),
    );
    check(|data| data.failing_volumes = vec![1], ("WRITES_LOST", "volume vm"));
    check(|data| data.refused_seconds_ago = [(1, 7)].into(), ("WRITES_REFUSED", "volume vm"));
    check(
        |data| {
            data.waits = vec![xsan_protocol::proto::WaitingRequest {
                volume: 1,
                is_slowed: true,
                ..Default::default()
            }]
        },
        ("WRITES_SLOWED", "volume vm"),
    );
    check(|data| data.directory_problem = "no space".into(), ("DATA_DIR_FAILING", "node n2"));
}

#[test]
fn deep_scrubs_that_are_off_are_reported() {
    let mut state = state(3, 3);
    let off = SettingsChange { deep_scrub_interval: Some(std::time::Duration::ZERO), ..Default::default() };
    state.apply(&Command::ChangeSettings(off.into()));
    assert_eq!(found(&state, answers(3, &[])), pairs(&[("SCRUBS_OFF", "groups")]));
}

/// A finding that no test provokes might never be reported.
#[test]
fn every_finding_occurs_in_some_test() {
    let tests = concat!(
        include_str!("tests.rs"),
        include_str!("tests/services.rs"),
        include_str!("../keepers/tests.rs"),
        include_str!("../links/tests.rs"),
        include_str!("../rooms/tests.rs")
    );
    let (_, of_labels) = include_str!("../labels.rs").split_once("mod tests").expect("it has tests");
    for check in Check::ALL {
        let is_provoked = tests.contains(&format!("\"{}\"", check.code()))
            || of_labels.contains(&format!("Check::{check:?},"));
        assert!(is_provoked, "{}", check.code());
    }
}

/// `health` was silent about the authority, and said that I/O does not depend on the clock of the node.
#[test]
fn clocks_that_make_clients_fail_are_errors() {
    let (state, mut answers) = (state(3, 3), answers(3, &[]));
    for (node, answer) in &mut answers {
        answer.status.unix_ms = NOW_UNIX_MS + if node.0 == 2 { 3 * DAY_MS } else { 0 };
    }
    assert_eq!(found(&state, answers.clone()), pairs(&[("CLOCK_WRONG", "node n2")]));
    answers.values_mut().for_each(|answer| answer.status.unix_ms = NOW_UNIX_MS);
    let expires_unix_ms = NOW_UNIX_MS + (2 + 3653) * DAY_MS;
    let authority = Some(proto::Authority { expires_unix_ms, ..Default::default() });
    let survey = crate::observe::sample::survey_with(
        &state,
        proto::Roster { authority, ..crate::observe::sample::roster() },
        answers,
    );
    let [(check, _, message)] = &clocks::findings(&survey)[..] else { panic!("one finding") };
    assert!(*check == Check::ClockWrong && message.contains("for 24 more hours"), "{message}");
}
