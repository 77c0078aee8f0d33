//! Tests that status, health and plans count fragments.

use xsan_control_core::sample::NOW_UNIX_MS;
use xsan_control_core::state::Departure;
use xsan_control_core::state::command::{
    Attach, Command, EndScrubs, GroupChange, LeaveNode, Reply, SetPolicy,
};
use xsan_control_core::state::scrub::ScrubEnd;
use xsan_control_core::timing::SCRUB_REPEAT;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{BlockIndex, NodeId};
use xsan_protocol::map::{Member, Volume, bytes_for_moves};

use super::super::footprint::Footprints;
use super::super::status::{self, Wanted};
use super::super::usage::{Stored, Usage};
use super::super::{devices, fit, missing, moves, plans, sample, stops};
use super::*;

const GIB: u64 = 1 << 30;

/// Each store has 100 GiB, and is empty.
fn survey(state: &ClusterState, down: &[u32]) -> Survey {
    let mut survey = sample::survey(state, sample::answers(state.map().nodes.len() as u32, down));
    for data in survey.answers.values_mut().flat_map(|answer| &mut answer.status.data) {
        (data.stores[0].capacity_bytes, data.stores[0].used_bytes) = (100 * GIB, 0);
    }
    survey
}

fn coded(nodes: u32, data: u32, parity: u32) -> ClusterState {
    let mut image = sample::coded(nodes, data, parity).image();
    for process in image.nodes.iter_mut().flat_map(|record| &mut record.node).flat_map(|node| &mut node.data)
    {
        process.stores[0].capacity_bytes = 100 * GIB;
    }
    ClusterState::from_image(image).expect("only the capacities are new")
}

fn vm(state: &ClusterState) -> &Volume {
    state.map().volume_named("vm").expect("the sample has it")
}

fn first_group(state: &ClusterState) -> &Group {
    &state.map().groups[&GroupId::new(vm(state).pool, 0)]
}

/// Lets the primary of the first group report these positions as incomplete.
fn with_missing(state: &ClusterState, positions: u32, lost_lineages: Vec<u64>) -> Survey {
    let (mut survey, group) = (survey(state, &[]), first_group(state));
    let answer = survey.answers.get_mut(&group.primary.expect("a primary")).expect("it answers");
    let (group, lost_units) = (group.id.0, lost_lineages.len() as u64);
    answer.status.data.as_mut().expect("it serves").missing_fragments =
        vec![proto::MissingFragments { group, positions, lost_units, lost_lineages }];
    survey
}

fn verdict(survey: &Survey) -> (String, Option<u32>) {
    let footprint = Footprints::new(survey, &Usage::default()).of(vm(&survey.state), None);
    (status::volumes(survey, Wanted::Prefix("vm")).remove(0).state, footprint.failures_survived)
}

/// Starts the move of `vm` to three replicas with this code.
fn moved(state: &ClusterState, data: u32, parity: u32) -> ClusterState {
    let (mut after, erasure) = (state.clone(), Some(proto::ErasureCode { data, parity }));
    let policy =
        proto::PolicyChange { name: "new".into(), replica_count: Some(3), erasure, ..Default::default() };
    after.apply(&Command::CreatePolicy(policy));
    let set = SetPolicy { volume: vm(state).id.0, policy: "new".into(), related: false, replica_count: 0 };
    let reply = after.apply(&Command::SetPolicy(set)).0;
    assert!(matches!(reply, Reply::Volume(_)), "{reply:?}");
    after
}

#[test]
fn keepers_that_are_down_count_in_groups_without_a_replica_there() {
    let state = coded(6, 4, 2);
    let counts = |down: &[u32]| {
        let status = status::cluster(&survey(&state, down));
        let is_reported = status.findings.iter().any(|finding| finding.code == "COLD_UNAVAILABLE");
        let groups = status.groups.expect("counts");
        (groups.healthy, groups.at_risk == 256, groups.cold_unavailable, is_reported)
    };
    assert_eq!(counts(&[]), (256, false, 0, false));
    assert_eq!(counts(&[6]), (0, false, 0, false));
    assert_eq!(counts(&[5, 6]), (0, true, 0, false));
    assert_eq!(counts(&[4, 5, 6]), (0, false, 256, true));
    let ranges = missing::ranges(&survey(&state, &[4, 5, 6]), vm(&state), 0).ranges;
    assert_eq!(ranges, [proto::ByteRange { offset: 0, length: vm(&state).size_bytes }]);
}

#[test]
fn the_report_of_the_primary_decides_the_state_of_a_volume() {
    let state = coded(6, 4, 2);
    assert_eq!(verdict(&survey(&state, &[])), ("healthy".into(), Some(2)));
    let one = with_missing(&state, 0b10, vec![]);
    assert_eq!(verdict(&one), ("degraded".into(), Some(1)));
    let listed = describe(&one, ErasureCode { data: 4, parity: 2 }, first_group(&state));
    assert_eq!([&listed[0].state, &listed[1].state], ["up", "incomplete"]);
    // Three keepers may lack different units.
    assert_eq!(verdict(&with_missing(&state, 0b111, vec![])), ("degraded".into(), Some(0)));
    let lost = with_missing(&state, 0b111, vec![vm(&state).lineage.0]);
    assert_eq!(verdict(&lost), ("damaged".into(), None));
    let worst = status::cluster(&lost).findings.remove(0);
    assert_eq!([worst.code, worst.object], ["COLD_DATA_LOST", "volume vm"]);
}

/// The state after a deep scrub of all groups, and a partial one that finds nothing. No primary remembers them.
fn scrubbed(findings: proto::ScrubFindings) -> ClusterState {
    let mut state = coded(3, 2, 1);
    for findings in [findings, proto::ScrubFindings { is_partial: true, ..Default::default() }] {
        let end = |group| ScrubEnd {
            group,
            deep: true,
            number: state.histories().scrubs(group).order_number(true),
            findings,
        };
        let scrubs = state.groups().map(|(_, group)| (&end(group.id)).into()).collect();
        state.apply(&Command::EndScrubs(EndScrubs { unix_ms: NOW_UNIX_MS + 1, scrubs }));
    }
    state
}

#[test]
fn losses_that_a_scrub_found_outlast_the_primary_and_spare_other_volumes() {
    let own = vm(&coded(3, 2, 1)).lineage.0;
    for (lineage, expected) in
        [(Some(own), ("damaged", 1)), (Some(own + 1), ("healthy", 0)), (None, ("damaged", 1))]
    {
        let lost_lineages = lineage.map(|first| proto::LineageRange { first, last: first });
        let state = scrubbed(proto::ScrubFindings {
            damaged_pages: 16,
            lost_pages: 16,
            lost_lineages,
            ..Default::default()
        });
        let survey = survey(&state, &[]);
        assert_eq!(
            (verdict(&survey).0.as_str(), missing::ranges(&survey, vm(&state), 0).ranges.len()),
            expected
        );
    }
}

#[test]
fn a_scrub_that_could_not_repair_is_reported_and_repeated() {
    for (mended_pages, expected, repeats) in [(8, ("degraded", 0), true), (16, ("healthy", 1), false)] {
        let state = scrubbed(proto::ScrubFindings { damaged_pages: 16, mended_pages, ..Default::default() });
        let findings = status::cluster(&survey(&state, &[])).findings;
        assert_eq!(findings.iter().any(|finding| finding.code == "SCRUB_UNREPAIRED"), repeats);
        assert_eq!(verdict(&survey(&state, &[])), (expected.0.into(), Some(expected.1)));
        let later = NOW_UNIX_MS + 2 + SCRUB_REPEAT.as_millis() as u64;
        let orders =
            (1..=3).flat_map(|node| xsan_control_runtime::scrub::orders(&state, NodeId(node), later).orders);
        assert_eq!(orders.filter(|order| order.deep).count() >= 256, repeats);
    }
}

#[test]
fn reads_may_fail_if_one_keeper_is_down_and_another_is_incomplete() {
    let may_fail = |live, complete| {
        Keepers { code: ErasureCode { data: 2, parity: 1 }, live, complete }.may_fail_reads()
    };
    assert_eq!([may_fail(2, 1), may_fail(2, 2), may_fail(3, 1)], [true, false, false]);
}

#[test]
fn maintenance_waits_for_incomplete_keepers() {
    let state = coded(6, 4, 2);
    let node = &state.map().nodes[&first_group(&state).keepers[5].node];
    let request = proto::SetMaintenanceRequest { on: true, ..Default::default() };
    let refusal =
        |positions| stops::maintenance(&with_missing(&state, positions, vec![]), node, &request).refusal;
    assert_eq!(refusal(0b10_0001), None);
    assert_eq!(refusal(0b11).map(|refusal| refusal.code), Some(Code::MaintenanceStopsIo));
}

#[test]
fn a_removal_moves_the_keepers_or_is_refused() {
    for (nodes, down, is_refused) in [(7, &[][..], false), (6, &[], true), (7, &[7], true)] {
        let state = coded(nodes, 4, 2);
        let (survey, node) = (survey(&state, down), &state.map().nodes[&NodeId(6)]);
        let planned = plans::removal(&survey, node, &proto::RemoveNodeRequest::default());
        let device = devices::removal(&survey, node, "/dev/x", None);
        assert_eq!([planned.plan.misplaced, device.misplaced], [0, 0]);
        assert_eq!(
            [planned.refusal.is_some(), device.refusal.is_some()],
            [is_refused; 2],
            "{planned:?} {device:?}"
        );
        for plan in [planned.plan, device] {
            assert!(
                plan.keeper_groups > 0 && (is_refused || plan.keeper_moves >= plan.keeper_groups),
                "{plan:?}"
            );
        }
    }
}

#[test]
fn a_forced_removal_names_the_cold_data_that_it_loses() {
    let mut state = coded(6, 4, 2);
    let remove = |state: &ClusterState, down: &[u32]| {
        let request =
            proto::RemoveNodeRequest { force: true, agreed: Some(Default::default()), ..Default::default() };
        plans::removal(&survey(state, down), &state.map().nodes[&NodeId(6)], &request)
    };
    assert_eq!(remove(&state, &[5, 6]).refusal, None);
    let plan = remove(&state, &[4, 5, 6]).plan;
    assert_eq!((plan.groups_lost.len(), plan.groups_in_doubt), (0, 256));
    for node in [4, 5] {
        state.apply(&Command::LeaveNode(LeaveNode { node, departure: Departure::Lost.to_message() }));
    }
    let plans::Planned { plan, refusal, .. } = remove(&state, &[4, 5, 6]);
    assert_eq!((plan.groups_lost.len(), plan.volumes_lost), (256, vec!["vm".to_owned()]));
    assert!(plan.cold_groups_lost > 0 && refusal.is_some());
}

#[test]
fn cold_data_must_fit_as_replicas_only_if_it_never_cools_again() {
    let state = coded(6, 4, 2);
    let fits = |after: &ClusterState, gib: u64| {
        let stored = |_| Stored::cold(gib * GIB);
        fit::refuse_too_large(&survey(&state, &[]), after, stored, stored).is_none()
    };
    let (plain, wider) = (moved(&state, 0, 0), moved(&state, 2, 2));
    assert_eq!([fits(&plain, 160), fits(&plain, 200)], [true, false]);
    assert_eq!([fits(&wider, 240), fits(&wider, 300)], [true, false]);
}

#[test]
fn a_dry_run_has_the_space_before_and_after_and_the_peak() {
    let state = coded(6, 4, 2);
    for (after, raw_bytes_after) in [(moved(&state, 0, 0), 1500), (moved(&state, 2, 2), 1000)] {
        let pools = [vm(&state).pool, after.destination(vm(&after))].map(|pool| &after.map().pools[&pool]);
        let stored = |_| Some(Stored { hot_bytes: 100, cold_bytes: 400 });
        let plan = moves::plan(&survey(&state, &[]), &after, pools.into(), &[vm(&state)], stored);
        assert_eq!(plan.from, "3 replicas on any devices, cold data as 4+2 fragments on any devices");
        assert_eq!(
            [plan.raw_bytes_before(), plan.raw_bytes_peak(), plan.raw_bytes_after(), plan.bytes_max],
            [900, 1500, raw_bytes_after, 1500]
        );
    }
}

#[test]
fn the_footprint_of_a_moving_volume_has_both_pools() {
    let state = moved(&coded(6, 4, 2), 2, 1);
    let (from, to) = (vm(&state).lineage.0, state.map().moves[&vm(&state).lineage].to.0);
    let (stored_bytes, cold_bytes) = ([(from, 400), (to, 300)].into(), [(from, 400), (to, 200)].into());
    let usage =
        Usage::sum([proto::UsageReply { stored_bytes, cold_bytes, ..Default::default() }].into_iter(), 0);
    let footprint = Footprints::new(&survey(&state, &[]), &usage).of(vm(&state), None);
    assert_eq!([footprint.hot_bytes(), footprint.cold_bytes(), footprint.raw_bytes()], [100, 600, 1200]);
    assert_eq!(footprint.failures_survived_max, 1);
}

#[test]
fn the_fullest_node_limits_a_code_that_needs_every_node() {
    let state = coded(6, 4, 2);
    let (mut survey, room) =
        (survey(&state, &[]), bytes_for_moves(100 * GIB, state.settings().fill_limit_percent));
    let answer = survey.answers.get_mut(&NodeId(2)).expect("it answers");
    answer.status.data.as_mut().expect("it serves").stores[0].used_bytes = room - GIB;
    let free = Vec::from_iter(fit::usable_space(&survey).iter().map(|usable| usable.free_bytes));
    assert_eq!(free, [(5 * room + GIB) / 3, 4 * GIB]);
}

fn with_stores(state: &ClusterState, change: impl Fn(u32, &mut Vec<proto::Store>)) -> ClusterState {
    let mut image = state.image();
    for node in image.nodes.iter_mut().flat_map(|record| &mut record.node) {
        change(node.id, &mut node.data.as_mut().expect("it has started").stores);
    }
    ClusterState::from_image(image).expect("only the stores are new")
}

fn with_second_stores(state: &ClusterState, nodes: &[u32], media: &str) -> ClusterState {
    with_stores(state, |node, stores| {
        stores[0].media = "ssd".into();
        let (id, device, media) = (9000 + u64::from(node), "second".into(), media.into());
        let second = proto::Store { id, device, media, ..stores[0].clone() };
        stores.extend(nodes.contains(&node).then_some(second));
    })
}

/// Regression: the slots of stubs were added to the units of fragments.
#[test]
fn cold_data_fits_on_an_equal_device() {
    const FRAGMENTS: u64 = 84 * GIB / 256;
    let state = with_second_stores(&coded(3, 2, 1), &[3], "ssd");
    let plan = |used_bytes: u64| {
        let mut survey = survey(&state, &[]);
        for (node, answer) in &mut survey.answers {
            let mut replicas = Vec::new();
            for (pool, group) in state.groups() {
                let keeper = group.keepers.iter().find(|keeper| keeper.node == *node).expect("all keep");
                let id = FragmentGroup::new(group.id, pool.code.expect("a code"), keeper.position).id();
                replicas.push(proto::ReplicaSpace { group: id.0, bytes: FRAGMENTS });
                replicas.push(proto::ReplicaSpace { group: group.id.0, bytes: FRAGMENTS / 4 });
            }
            let data = answer.status.data.as_mut().expect("it serves");
            data.stores[0].used_bytes = 83 * GIB;
            data.space.get_or_insert_default().stores = vec![proto::StoreSpace {
                store: data.stores[0].id,
                capacity_bytes: 100 * GIB,
                used_bytes,
                replicas,
                ..Default::default()
            }];
        }
        assert_eq!(fragment_bytes(&survey), 3 * 83 * GIB);
        let node = &state.map().nodes[&NodeId(3)];
        devices::removal(&survey, node, "/dev/x", None)
    };
    let cold = plan(84 * GIB);
    assert_eq!((cold.refusal, cold.bytes_to_move), (None, 84 * GIB));
    assert!(plan(95 * GIB).refusal.is_some(), "hot data counts");
}

/// Adds a policy with cold data on hard disks.
fn add_tier(state: &mut ClusterState, name: &str, erasure: Option<proto::ErasureCode>) {
    state.apply(&Command::CreatePolicy(proto::PolicyChange {
        name: name.into(),
        replica_count: Some(2),
        media: Some(proto::Media::Ssd.into()),
        cold_media: Some(proto::Media::Hdd.into()),
        erasure,
        ..Default::default()
    }));
}

/// Moves a new volume from two copies on hard disks to 2+1 there. Returns the states before and after, and its lineage.
fn tiered_move(nodes_with_disks: &[u32]) -> (ClusterState, ClusterState, Lineage) {
    let mut state = with_second_stores(&coded(3, 2, 1), nodes_with_disks, "hdd");
    add_tier(&mut state, "copies", None);
    add_tier(&mut state, "code", Some(proto::ErasureCode { data: 2, parity: 1 }));
    let mut new = xsan_control_core::sample::new_volume("old", 0);
    (new.policy, new.request) = ("copies".into(), 2);
    state.apply(&Command::CreateVolume(new.into()));
    let (mut after, volume) =
        (state.clone(), state.map().volume_named("old").expect("it is created").clone());
    after.apply(&Command::SetPolicy(SetPolicy {
        volume: volume.id.0,
        policy: "code".into(),
        related: false,
        replica_count: 0,
    }));
    (state, after, volume.lineage)
}

#[test]
fn fragments_may_use_what_their_move_frees_on_full_disks() {
    let (state, after, moving) = tiered_move(&[1, 2, 3]);
    let fits = |hot_gib: u64, ssd_gib: u64| {
        let mut survey = survey(&state, &[]);
        for (node, answer) in &mut survey.answers {
            let stores = &mut answer.status.data.as_mut().expect("it serves").stores;
            stores[0].used_bytes = ssd_gib * GIB;
            stores.push(proto::StoreStatus {
                id: 9000 + u64::from(node.0),
                used_bytes: 99 * GIB,
                ..stores[0].clone()
            });
        }
        let data = Stored { hot_bytes: hot_gib * GIB, cold_bytes: 30 * GIB };
        let stored = |lineage| if lineage == moving { data } else { Stored::default() };
        fit::refuse_too_large(&survey, &after, stored, stored).is_none()
    };
    assert_eq!([fits(3, 80), fits(20, 80), fits(3, 90)], [true, false, false]);
}

#[test]
fn free_space_is_not_offered_on_hard_disks_that_are_missing() {
    let (_, state, _) = tiered_move(&[]);
    let usable = fit::usable_space(&survey(&state, &[]));
    assert!(usable.iter().any(|one| one.layout == "2+1 fragments on any devices"), "{usable:?}");
}

#[test]
fn remedies_name_missing_devices_and_full_stores() {
    let remedy = |survey: &Survey, code: &str| {
        status::cluster(survey)
            .findings
            .into_iter()
            .find(|one| one.code == code)
            .expect("it is reported")
            .remedy
    };
    let state = coded(3, 2, 1);
    assert!(remedy(&survey(&state, &[2, 3]), "COLD_UNAVAILABLE").starts_with("start the nodes"));
    let failed = with_stores(&state, |node, stores| stores[0].failed = node > 1);
    assert!(remedy(&survey(&failed, &[]), "COLD_UNAVAILABLE").starts_with("bring back"));
    let one_failed = with_stores(&state, |node, stores| stores[0].failed = node == 3);
    assert!(remedy(&survey(&one_failed, &[]), "GROUPS_DEGRADED").starts_with("all nodes run"));
    let mut filling = with_missing(&state, 1, vec![]);
    assert_eq!(remedy(&filling, "RESYNC"), "wait");
    for data in filling.answers.values_mut().flat_map(|answer| &mut answer.status.data) {
        data.stores[0].used_bytes = 99 * GIB;
    }
    assert!(remedy(&filling, "RESYNC").contains("wait for space"));
}

/// Regression: the new pool got groups with replicas only on nodes that were down, and the move stopped the volume.
#[test]
fn no_move_begins_to_groups_that_cannot_serve() {
    let state = coded(6, 4, 2);
    let refusal = |down: &[u32]| fit::refuse_stopped_pool(&survey(&state, down), &moved(&state, 0, 0));
    assert_eq!(refusal(&[6]), None);
    assert_eq!(refusal(&[5, 6]).map(|refusal| refusal.code), Some(Code::MoveStopsIo));
}

/// Regression: the blocks read as zeroes, and no check reported them.
#[test]
fn the_blocks_of_an_emptied_group_with_a_code_stay_lost() {
    let mut state = coded(12, 2, 1);
    // A volume that was never opened has no blocks to lose.
    state.apply(&Command::Attach(Attach { volume: "vm".into(), node: 1, incarnation: 1 }));
    let id = state.map().pools[&vm(&state).pool].group_of(vm(&state).lineage, BlockIndex(0));
    let group = state.map().groups[&id].clone();
    for node in group.members.iter().map(|member| member.node.0) {
        state.apply(&Command::LeaveNode(LeaveNode { node, departure: Departure::Lost.to_message() }));
    }
    let members = Vec::from_iter(state.map().groups.values().flat_map(|other| other.members.clone()));
    let heir: Member =
        members.into_iter().find(|one| group.member(one.node).is_none()).expect("nine nodes stay");
    let (expected, primary) = (state.map().groups[&id].epoch, Some(heir.node));
    let change = GroupChange { group: id, expected, primary, members: vec![heir], settle: false };
    let (reply, _) = state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert!(vm(&state).has_lost_blocks && state.refuses_lost_blocks(vm(&state).lineage), "{reply:?}");
    assert_eq!(vm(&state).lost_groups, [id]);
    let back =
        SetPolicy { volume: vm(&state).id.0, policy: "default".into(), related: true, replica_count: 0 };
    let (reply, _) = state.apply(&Command::SetPolicy(back));
    assert!(matches!(&reply, Reply::Refused(refusal) if refusal.code == Code::BlocksLost), "{reply:?}");
}
