//! Two hosts wrote one qcow2 volume and corrupted it. A second NVMe host got a writable export without a question.

use xsan_formats::error::Code;

use super::*;
use crate::sample;
use crate::state::command::{
    AddNvmeHost, ClientOfVolume, Command, ExportVolume, Fence, Open, Reply, SetAccess, TakeOver,
};

const VM: VolumeId = VolumeId(1);

fn code(state: &mut ClusterState, command: &Command) -> Option<Code> {
    let reply = state.apply(command).0;
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Some(refusal.code) } else { None }
}

fn set_access(state: &mut ClusterState, access: Access) -> Option<Code> {
    code(state, &Command::SetAccess(SetAccess { volume: VM.0, access: access.to_message() }))
}

/// The volume is open at nodes 1 and 2.
fn cluster() -> ClusterState {
    let mut state = sample::state(3, 3);
    assert_eq!(set_access(&mut state, Access::OneWriter), None);
    sample::open(&mut state, "vm", 1);
    sample::open(&mut state, "vm", 2);
    state
}

fn writer(state: &ClusterState, node: u32, owner: &str, writer: u64) -> ClientOfVolume {
    let token = state.map().volumes[&VM].token_for(NodeId(node)).expect("it is attached").0;
    ClientOfVolume {
        volume: VM.0,
        client: Some(VolumeClient { node, token, owner: owner.into(), writer, ..Default::default() }),
    }
}

fn write(state: &mut ClusterState, node: u32, owner: &str, number: u64) -> Option<Code> {
    code(state, &Command::AddClient(writer(state, node, owner, number)))
}

fn fence(state: &mut ClusterState, node: u32, token: u32) {
    state.apply(&Command::Fence(Fence { volume: VM.0, nodes: vec![node], names: vec![token] }));
}

fn export(state: &mut ClusterState, name: &str, read_only: bool, migrates: bool) -> Option<Code> {
    let host = NvmeHost { name: name.into(), nqn: format!("nqn.2026-01.test:{name}"), ..Default::default() };
    state.apply(&Command::AddNvmeHost(AddNvmeHost {
        host: Some(host),
        replaces: false,
        subsystem: "nqn.x".into(),
    }));
    code(
        state,
        &Command::ExportVolume(ExportVolume {
            volume: VM.0,
            host: name.into(),
            read_only,
            migrates,
            uuid: vec![1; 16],
        }),
    )
}

#[test]
fn one_host_writes_through_any_gateway_until_its_last_writer_ends() {
    let mut state = cluster();
    assert_eq!([write(&mut state, 1, "10.0.0.7", 5), write(&mut state, 2, "10.0.0.7", 5)], [None, None]);
    for node in [1, 2] {
        assert_eq!(write(&mut state, 1, "10.0.0.8", 6), Some(Code::VolumeAttached));
        state.apply(&Command::ForgetClient(writer(&state, node, "10.0.0.7", 5)));
    }
    assert_eq!(write(&mut state, 1, "10.0.0.8", 6), None);
    // The end of an earlier session may be committed late.
    state.apply(&Command::ForgetClient(writer(&state, 1, "10.0.0.8", 4)));
    assert_eq!(write(&mut state, 2, "10.0.0.7", 9), Some(Code::VolumeAttached));
    assert_eq!(set_access(&mut state, Access::Shared), None);
    assert_eq!(write(&mut state, 2, "10.0.0.7", 9), None);
}

#[test]
fn an_absent_writer_keeps_the_volume_until_a_takeover_and_is_then_outdated() {
    let mut state = cluster();
    let first = writer(&state, 1, "10.0.0.7", 5);
    state.apply(&Command::AddClient(first.clone()));
    fence(&mut state, 1, first.client.as_ref().unwrap().token);
    assert_eq!(write(&mut state, 2, "10.0.0.8", 6), Some(Code::VolumeAttached));
    state.apply(&Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() }));
    assert_eq!(write(&mut state, 2, "10.0.0.8", 6), None);
    assert!(state.check_not_outdated("vm", first.client.as_ref().unwrap()).is_err());
}

#[test]
fn the_claim_of_an_open_fences_the_absent_writer_of_a_dead_node() {
    let mut state = cluster();
    let first = writer(&state, 1, "10.0.0.7", 5);
    let token = first.client.as_ref().unwrap().token;
    state.apply(&Command::AddClient(first.clone()));
    fence(&mut state, 1, token);
    state.apply(&Command::Open(Open {
        volume: "vm".into(),
        node: 2,
        incarnation: 2,
        owner: String::new(),
        is_local: false,
    }));
    assert_eq!(state.claims().len(), 1);
    fence(&mut state, 1, token);
    assert_eq!(write(&mut state, 2, "10.0.0.8", 6), None);
    // Regression: it came back with its node, and wrote from its old caches over the data of its successor.
    assert!(state.check_not_outdated("vm", first.client.as_ref().unwrap()).is_err());
}

#[test]
fn a_second_writable_export_needs_a_migration_whose_first_write_fences_the_source() {
    let mut state = cluster();
    assert_eq!(export(&mut state, "a", false, false), None);
    assert_eq!(write(&mut state, 1, "10.0.0.7", 5), Some(Code::VolumeAttached));
    assert_eq!(export(&mut state, "b", false, false), Some(Code::VolumeAttached));
    assert_eq!(export(&mut state, "b", false, true), None);
    assert_eq!(
        [export(&mut state, "c", false, true), export(&mut state, "c", true, false)],
        [Some(Code::VolumeAttached), None]
    );
    let target = state.nvme_host("b").unwrap().id;
    state.end_migration(VM, target, &mut Touched::default());
    let exports =
        state.map().volumes[&VM].exports().iter().map(|export| (export.read_only, export.is_migrating));
    assert_eq!(Vec::from_iter(exports), [(true, false), (false, false), (true, false)]);
}

#[test]
fn the_rule_begins_with_its_feature_level_and_never_with_two_writable_exports() {
    let mut old = sample::at_level(&sample::state(3, 3), FeatureLevel::WHOLE_COPIES);
    assert_eq!(old.default_access(), Access::Any);
    assert!(set_access(&mut old, Access::OneWriter).is_some());
    let mut state = sample::state(3, 3);
    assert_eq!([export(&mut state, "a", false, false), export(&mut state, "b", false, false)], [None, None]);
    assert_eq!(set_access(&mut state, Access::OneWriter), Some(Code::VolumeAttached));
}
