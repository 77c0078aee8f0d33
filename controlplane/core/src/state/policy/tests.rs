use xsan_formats::error::Code;
use xsan_formats::map::{Store, change_where};

use super::*;
use crate::sample;
use crate::state::command::{Command, DeletePolicy, DeleteVolume, LimitVolume, SetPolicy};

/// A cluster with volume `vm`, which has three replicas. The nodes of `hdd` have hard disks.
fn cluster(nodes: u32, hdd: impl Fn(u32) -> bool) -> ClusterState {
    let mut state = sample::state(nodes, 3);
    state.map.feature_level = FeatureLevel::POLICIES;
    change_where(
        &mut state.map.nodes,
        |node| hdd(node.id.0),
        |node| {
            let stores = &mut node.data.as_mut().expect("it runs").stores;
            stores.iter_mut().for_each(|store: &mut Store| store.media = "hdd".into());
        },
    );
    state
}

fn apply(state: &mut ClusterState, command: Command) -> Result<Reply, (Code, String)> {
    match state.apply(&command).0 {
        Reply::Refused(refusal) => Err((refusal.code, refusal.message)),
        reply => Ok(reply),
    }
}

fn create(state: &mut ClusterState, name: &str, policy: &str) -> Volume {
    create_with(state, name, policy, 0)
}

fn create_with(state: &mut ClusterState, name: &str, policy: &str, replica_count: u8) -> Volume {
    let new = NewVolume { policy: policy.into(), replica_count, ..sample::new_volume(name, 0) };
    let new = NewVolume { default_replica_count: 2, ..new };
    match apply(state, Command::CreateVolume(new.into())) {
        Ok(Reply::Volume(volume)) => *volume,
        reply => panic!("{reply:?}"),
    }
}

fn gold(limits: LimitsChange) -> PolicyChange {
    PolicyChange { name: "gold".into(), limits: Some(limits), ..PolicyChange::default() }
}

fn iops(max: u64) -> LimitsChange {
    LimitsChange { iops_max: Some(max), ..LimitsChange::default() }
}

#[test]
fn a_volume_gets_the_values_of_its_policy_and_follows_it() {
    let mut state = cluster(3, |_| false);
    let every_write = Some(Durability::EveryWrite.to_message());
    let new = PolicyChange { replica_count: Some(3), durability: every_write, ..gold(iops(5000)) };
    apply(&mut state, Command::CreatePolicy(new.clone())).expect("the name is free");
    assert_eq!(apply(&mut state, Command::CreatePolicy(new)).expect_err("it exists").0, Code::AlreadyExists);
    let follower = create(&mut state, "follower", "gold");
    assert_eq!((follower.durability, follower.limits.iops_max), (Durability::EveryWrite, 5000));
    assert_eq!(state.map.pools[&follower.pool].replica_count, 3);
    let other = create(&mut state, "other", "gold");
    let change = LimitsChange { iops_burst: Some(9000), ..iops(700) };
    apply(&mut state, Command::LimitVolume(LimitVolume { volume: other.id.0, change: Some(change) }))
        .expect("valid");

    apply(&mut state, Command::ChangePolicy(gold(iops(6000)))).expect("limits can change");
    let limits = |state: &ClusterState, volume: &Volume| state.map.volumes[&volume.id].limits;
    assert_eq!(limits(&state, &follower).iops_max, 6000);
    assert_eq!(limits(&state, &other), Limits { iops_max: 700, iops_burst: 9000, ..Limits::default() });
    apply(
        &mut state,
        Command::SetPolicy(SetPolicy {
            volume: other.id.0,
            policy: "gold".into(),
            related: false,
            replica_count: 0,
        }),
    )
    .expect("no data moves");
    assert_eq!(limits(&state, &other), Limits { iops_max: 6000, ..Limits::default() });

    let lone = PolicyChange { name: DEFAULT.into(), min_replicas: Some(1), ..PolicyChange::default() };
    let (code, message) = apply(&mut state, Command::ChangePolicy(lone)).expect_err("no replica count");
    assert!(code == Code::InvalidArgument && message.contains("needs replica-count"), "{message}");
    let fewer = PolicyChange { replica_count: Some(2), ..gold(LimitsChange::default()) };
    apply(&mut state, Command::ChangePolicy(fewer)).expect("the volumes can move");
    assert_eq!(state.map.moves.len(), 2);
    let delete = Command::DeletePolicy(DeletePolicy { name: "gold".into() });
    let (code, message) = apply(&mut state, delete.clone()).expect_err("volumes follow it");
    assert!(code == Code::PolicyInUse && message.contains("follower"), "{message}");
    for volume in [follower.id, other.id] {
        apply(&mut state, Command::DeleteVolume(DeleteVolume { volume: volume.0 })).expect("it is closed");
    }
    apply(&mut state, delete.clone()).expect("no volume follows it");
    assert_eq!(apply(&mut state, delete).expect_err("it is gone").0, Code::NotFound);
    let built_in = Command::DeletePolicy(DeletePolicy { name: "default".into() });
    assert_eq!(apply(&mut state, built_in).expect_err("built in").0, Code::InvalidArgument);
}

#[test]
fn only_a_change_of_placement_moves_data_and_own_values_stay() {
    let mut state = cluster(3, |_| false);
    apply(&mut state, Command::CreatePolicy(gold(iops(5000)))).expect("the name is free");
    let own = create_with(&mut state, "own", "gold", 3);
    let replicas = |state: &ClusterState| {
        let pool = state.map.moves.get(&own.lineage).map_or(own.pool, |one| one.pool);
        state.map.pools[&pool].replica_count
    };
    let two = PolicyChange { replica_count: Some(2), ..gold(iops(6000)) };
    apply(&mut state, Command::ChangePolicy(two)).expect("valid");
    assert_eq!((state.map.moves.len(), replicas(&state)), (0, 3));
    apply(&mut state, Command::ChangePolicy(gold(iops(7000)))).expect("valid");
    assert_eq!(state.map.moves.len(), 0);
    let disks = PolicyChange { media: Some(Media::Ssd.to_message()), ..gold(LimitsChange::default()) };
    apply(&mut state, Command::ChangePolicy(disks)).expect("valid");
    assert_eq!((state.map.moves.len(), replicas(&state)), (1, 3));
}

#[test]
fn a_minimum_of_the_policy_stays_below_a_volumes_own_maximum() {
    let mut state = cluster(3, |_| false);
    apply(&mut state, Command::CreatePolicy(gold(LimitsChange::default()))).expect("the name is free");
    let volume = create(&mut state, "follower", "gold").id;
    apply(&mut state, Command::LimitVolume(LimitVolume { volume: volume.0, change: Some(iops(70)) }))
        .expect("valid");
    let min = LimitsChange { iops_min: Some(200), ..LimitsChange::default() };
    apply(&mut state, Command::ChangePolicy(gold(min))).expect("valid");
    let limits = state.map.volumes[&volume].limits;
    assert_eq!((limits.iops_min, limits.iops_max), (70, 70));
}

/// Release 84ba24b accepted any name, and gave it no meaning.
#[test]
fn a_volume_with_an_unknown_policy_has_the_default_values_and_follows_none() {
    let mut state = cluster(3, |_| false);
    state.map.feature_level = FeatureLevel::SAFE_DEFAULTS;
    let misspelt = NewVolume { policy: "gold".into(), ..sample::new_volume("db", 2) };
    let refusal = apply(&mut state, Command::CreateVolume(misspelt.into())).expect_err("gold is unknown");
    assert_eq!(refusal.0, Code::NotFound);
    state.map.feature_level = FeatureLevel::POLICIES;
    let change = PolicyChange { name: DEFAULT.into(), limits: Some(iops(300)), ..PolicyChange::default() };
    apply(&mut state, Command::ChangePolicy(change)).expect("built-in policies can change");
    let unknown = create(&mut state, "unknown", "gold");
    assert_eq!((unknown.policy.as_str(), unknown.limits.iops_max), ("gold", 300));
    let plain = create(&mut state, "plain", "");
    assert_eq!((plain.policy.as_str(), state.map.pools[&plain.pool].replica_count), (DEFAULT, 2));
    apply(&mut state, Command::CreatePolicy(gold(iops(50)))).expect("the name is free");
    apply(&mut state, Command::ChangePolicy(gold(iops(60)))).expect("valid");
    assert_eq!(state.map.volumes[&unknown.id].limits.iops_max, 300);
    // Volume `vm` of the sample names no policy either.
    assert_eq!((state.followers("gold").count(), state.followers(DEFAULT).count()), (0, 2));
}

#[test]
fn a_policy_with_hard_disks_uses_them_if_there_are_enough() {
    for (disks, suited) in [(3, 3), (1, 0)] {
        let mut state = cluster(6, |node| node <= disks);
        let volume = create(&mut state, "archive", "capacity");
        let pool = &state.map.pools[&volume.pool];
        assert_eq!((pool.media, pool.replica_count), (Media::Hdd, 2));
        let groups = pool.groups().map(|group| &state.map.groups[&group]);
        let least = groups.map(|group| group.members.iter().filter(|m| m.node.0 <= disks).count()).min();
        assert_eq!(least, Some(suited.min(2)), "{disks} nodes with hard disks");
        let policy = "high-performance".to_owned();
        let moves =
            Command::SetPolicy(SetPolicy { volume: volume.id.0, policy, related: false, replica_count: 0 });
        apply(&mut state, moves).expect("the policy exists");
        let to = state.map.moves[&volume.lineage].pool;
        assert_eq!(state.map.pools[&to].media, Media::Ssd);
    }
}

#[test]
fn policies_survive_a_snapshot() {
    let mut state = cluster(3, |_| false);
    apply(&mut state, Command::CreatePolicy(gold(iops(5000)))).expect("valid");
    let volume = create(&mut state, "follower", "gold").id;
    apply(&mut state, Command::LimitVolume(LimitVolume { volume: volume.0, change: Some(iops(70)) }))
        .expect("valid");
    assert_eq!(ClusterState::from_image(state.image()).expect("a whole image"), state);
    let records = state.records(&state.all());
    let records: Vec<_> = records.iter().map(|(key, value)| (key.encode(), value.clone())).collect();
    let present = records.iter().filter_map(|(key, value)| Some((key.as_slice(), value.as_deref()?)));
    assert_eq!(ClusterState::load(present).expect("whole records"), state);
}
