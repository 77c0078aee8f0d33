use xsan_formats::error::Code;

use super::*;
use crate::sample;
use crate::state::command::{Attach, Command, Detach, LimitVolume, RenameVolume, ResizeVolume};
use xsan_formats::map::Limits;
use xsan_formats::proto::LimitsChange;

const SIZE: u64 = 1 << 30;

/// A volume `vm` of 1 GiB, attached to node `n2`.
fn attached(level: FeatureLevel) -> ClusterState {
    let mut state = sample::state(3, 3);
    state.map.feature_level = level;
    state.apply(&Command::Attach(Attach { volume: "vm".into(), node: 2, incarnation: 2 }));
    assert_eq!(state.map.volume_named("vm").expect("the volume exists").attached_nodes, [NodeId(2)]);
    state
}

fn resize(state: &mut ClusterState, size_bytes: u64, allow_shrink: bool) -> Result<u64, Code> {
    match state.apply(&Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes, allow_shrink })).0
    {
        Reply::Volume(volume) => Ok(volume.size_bytes),
        Reply::Refused(refusal) => Err(refusal.code),
        reply => panic!("{reply:?}"),
    }
}

/// Regression: the disk of a running guest lost its end.
#[test]
fn an_attached_volume_grows_and_does_not_shrink() {
    let mut state = attached(FeatureLevel::SPACE);
    for allow_shrink in [false, true] {
        assert_eq!(resize(&mut state, SIZE / 2, allow_shrink), Err(Code::VolumeAttached));
    }
    let refusal = state.check_shrink("vm", SIZE / 2).expect_err("the volume is attached").to_string();
    assert!(refusal.contains("vm") && refusal.contains("n2") && refusal.contains("close it"), "{refusal}");
    assert_eq!(resize(&mut state, SIZE, false), Ok(SIZE));
    assert_eq!(resize(&mut state, SIZE * 2, false), Ok(SIZE * 2));
    let volume = state.map.volume_named("vm").expect("the volume exists").id;
    let token = state.map.volumes[&volume].token_for(NodeId(2)).expect("it is attached");
    state.apply(&Command::Detach(Detach {
        volume: volume.0,
        node: 2,
        incarnation: 2,
        name: token.0,
        is_forced: false,
    }));
    assert_eq!(resize(&mut state, SIZE / 2, false), Err(Code::ShrinkLosesData));
    assert_eq!(resize(&mut state, SIZE / 2, true), Ok(SIZE / 2));
}

/// Nodes of the first release apply the same log and shrink the volume. All nodes must agree on its size.
#[test]
fn at_the_first_feature_level_only_the_api_refuses_to_shrink_an_attached_volume() {
    let mut state = attached(FeatureLevel::FIRST);
    state.check_shrink("vm", SIZE / 2).expect_err("the API checks this first");
    assert_eq!(resize(&mut state, SIZE / 2, false), Err(Code::ShrinkLosesData));
    assert_eq!(resize(&mut state, SIZE / 2, true), Ok(SIZE / 2));
}

fn volume_of(reply: Reply) -> Result<Volume, (Code, String)> {
    match reply {
        Reply::Volume(volume) => Ok(*volume),
        Reply::Refused(refusal) => Err((refusal.code, refusal.message)),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn a_volume_is_renamed_while_it_is_closed() {
    let mut state = attached(FeatureLevel::POLICIES);
    let volume = state.map.volume_named("vm").expect("the volume exists").id;
    let rename = |state: &mut ClusterState, name: &str| {
        volume_of(state.apply(&Command::RenameVolume(RenameVolume { volume: volume.0, name: name.into() })).0)
    };
    let (code, message) = rename(&mut state, "db").expect_err("it is attached");
    assert_eq!(code, Code::VolumeAttached);
    assert!(message.contains("volume vm") && message.contains("n2"), "{message}");
    let token = state.map.volumes[&volume].token_for(NodeId(2)).expect("it is attached");
    state.apply(&Command::Detach(Detach {
        volume: volume.0,
        node: 2,
        incarnation: 2,
        name: token.0,
        is_forced: false,
    }));
    assert_eq!(rename(&mut state, "d b").expect_err("a space").0, Code::InvalidArgument);
    let version = state.version();
    assert_eq!(rename(&mut state, "db").expect("it is closed").name, "db");
    assert!(state.map.volume_named("vm").is_none() && state.version() > version);
    assert_eq!(rename(&mut state, "db").expect("a repeated request").name, "db");
    let other = Command::CreateVolume(sample::new_volume("other", 3).into());
    volume_of(state.apply(&other).0).expect("the name is free");
    assert_eq!(rename(&mut state, "other").expect_err("the name is taken").0, Code::VolumeExists);
}

#[test]
fn limits_change_one_by_one() {
    let mut state = attached(FeatureLevel::POLICIES);
    let volume = state.map.volume_named("vm").expect("the volume exists").id;
    let mut limit = |change: LimitsChange| {
        volume_of(
            state.apply(&Command::LimitVolume(LimitVolume { volume: volume.0, change: Some(change) })).0,
        )
        .map(|volume| volume.limits)
    };
    let none = LimitsChange::default();
    let (iops_max, iops_burst) = (5000, 10_000);
    let iops = LimitsChange { iops_max: Some(iops_max), iops_burst: Some(iops_burst), ..none };
    assert_eq!(limit(iops), Ok(Limits { iops_max, iops_burst, ..Limits::default() }));
    let rate_max = 200_000_000;
    let both = Limits { iops_max, iops_burst, rate_max, ..Limits::default() };
    assert_eq!(limit(LimitsChange { rate_max: Some(rate_max), ..none }), Ok(both));
    let (code, message) = limit(LimitsChange { iops_max: Some(1), ..none }).expect_err("too low");
    assert!(code == Code::InvalidArgument && message.contains("iops-max"), "{message}");
    assert_eq!(limit(none), Ok(both), "a refused change has no effect");
    let without_iops = Limits { rate_max, ..Limits::default() };
    assert_eq!(limit(LimitsChange { iops_max: Some(0), ..none }), Ok(without_iops), "the burst ends too");
    let alone = limit(LimitsChange { iops_burst: Some(7), ..none }).expect_err("no limit");
    assert!(alone.1.contains("iops-burst needs iops-max"), "{}", alone.1);
}

#[test]
fn minimums_are_promised_only_as_far_as_the_devices_go() {
    let mut state = attached(FeatureLevel::POLICIES);
    let volume = state.map.volume_named("vm").expect("the volume exists").id;
    let mut limit = |iops_min, iops_max| {
        let change =
            LimitsChange { iops_min: Some(iops_min), iops_max: Some(iops_max), ..LimitsChange::default() };
        match state.apply(&Command::LimitVolume(LimitVolume { volume: volume.0, change: Some(change) })).0 {
            Reply::Refused(refusal) => Err(refusal.code),
            _ => Ok(()),
        }
    };
    assert_eq!(limit(500, 0), Ok(()));
    assert_eq!(limit(500, 400), Err(Code::InvalidArgument));
    assert_eq!(limit(1_000_000, 0), Err(Code::MinimumTooHigh));
    assert_eq!(limit(0, 400), Ok(()), "a refused change left nothing behind");
}

/// A fuzzer found that such an image failed an assertion.
#[test]
fn an_image_with_two_volumes_of_one_name_is_refused() {
    let mut state = crate::sample::state(3, 3);
    state.apply(&Command::CreateVolume(crate::sample::new_volume("other", 3).into()));
    let mut image = state.image();
    image.volumes[1].volume.as_mut().unwrap().name = "vm".into();
    for _ in 0..2 {
        assert!(ClusterState::from_image(image.clone()).is_err());
        image.volumes.reverse();
    }
}
