mod groups;
mod maintenance;
mod records;

use std::collections::BTreeMap;
use std::time::Duration;

use super::command::{
    Attach, CloneSnapshot, CreateVolume, DataStarted, DeleteVolume, Detach, EndLockClaim, EndScrubs,
    EndSnapshot, Flatten, GroupChange, LeaveNode, LimitVolume, LockFile, NewNode, NewSnapshots, NewVolume,
    RaiseFeatureLevel, RemoveNode, RenameVolume, ResizeVolume, RollBack, ServePool, SetMaintenance,
    SetPoolServer, SettingsChange, StoreFailed, WishScrubs,
};
use super::locks::{Holder, Lock};
use super::scrub::ScrubEnd;
use super::settings::FILL_LIMIT_PERCENT;
use super::*;
use crate::sample;
use crate::timing::OUT_AFTER;
use xsan_formats::error::Code;
use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, FencingToken, Incarnation, StoreId};
use xsan_formats::limits::GROUPS_PER_POOL;
use xsan_formats::map::{DamagedStore, Durability};
use xsan_formats::proto;

fn new_node(name: &str, instance: u64) -> Command {
    Command::AddNode(
        NewNode {
            cluster_id: "c1".into(),
            name: name.into(),
            address: "127.0.0.1".parse().expect("an address"),
            control_port: 8080,
            failure_domain: "default".into(),
            instance,
            founder: instance == 1,
            feature_level: FeatureLevel::HIGHEST,
        }
        .into(),
    )
}

fn started(node: u32, incarnation: u64, is_damaged: bool) -> Command {
    // In these tests the first incarnation of a node is a multiple of 1000. Later ones count up.
    let replaces = (!incarnation.is_multiple_of(1000)).then(|| incarnation - 1);
    started_after(replaces, node, incarnation, is_damaged)
}

fn started_after(replaces: Option<u64>, node: u32, incarnation: u64, is_damaged: bool) -> Command {
    let process = sample::process(StoreId(u64::from(node) * 100), Incarnation(incarnation));
    let damaged = DamagedStore { store: process.stores[0].id, intact_groups: vec![GroupId(1 << 16 | 6)] };
    let damaged_stores = is_damaged.then_some(&damaged).into_iter().map(Into::into).collect();
    let replaces = replaces.map(Incarnation);
    Command::DataStarted(DataStarted {
        node,
        process: Some((&process).into()),
        damaged_stores,
        replaces: replaces.map_or(0, |run| run.0),
    })
}

fn attach(volume: &str, node: u32, incarnation: u64) -> Command {
    Command::Attach(Attach { volume: volume.into(), node, incarnation })
}

/// The first attachment of any volume.
const TOKEN: FencingToken = FencingToken(1);

/// Detaches the first volume.
fn detach(node: u32, incarnation: u64) -> Command {
    let incarnation = Incarnation(incarnation);
    Command::Detach(Detach { volume: 1, node, incarnation: incarnation.0, name: TOKEN.0, is_forced: false })
}

pub(super) fn new_volume(name: &str, request: u64) -> Command {
    Command::CreateVolume(
        NewVolume {
            name: name.into(),
            size_bytes: 1 << 30,
            replica_count: 3,
            policy: String::new(),
            durability: Durability::OnFlush,
            durability_is_given: false,
            access: Default::default(),
            default_replica_count: 0,
            created_unix_ms: 1,
            request,
            group_count: GROUPS_PER_POOL,
        }
        .into(),
    )
}

/// A cluster of three nodes with one store each.
pub(super) fn cluster() -> ClusterState {
    let mut state = ClusterState::default();
    for node in 1..=3 {
        state.apply(&new_node(&format!("node-{node}"), u64::from(node)));
        state.apply(&started(node, u64::from(node) * 1000, false));
    }
    state
}

/// Applies a command that must be refused. Returns the error code.
fn refused(state: &mut ClusterState, command: Command) -> Code {
    let before = state.clone();
    let (Reply::Refused(refusal), touched) = state.apply(&command) else { panic!("{command} was accepted") };
    assert!(touched.is_empty());
    assert_eq!(*state, before, "a refused command changes nothing");
    assert!(!refusal.object.is_empty() && !refusal.message.is_empty());
    refusal.code
}

fn any_group(state: &ClusterState) -> xsan_formats::map::Group {
    state.map.groups[&GroupId::new(PoolId(1), 5)].clone()
}

#[test]
fn nodes_join_once_and_the_first_names_the_cluster() {
    let mut state = ClusterState::default();
    // Regression: a node joined before the founder had registered itself.
    // The node took the id of the founder, and Raft had two nodes 1.
    assert_eq!(refused(&mut state, new_node("early", 2)), Code::NoQuorum);
    assert_eq!(state.apply(&new_node("a", 1)).0, Reply::Node(NodeId(1)));
    assert_eq!(state.map().cluster_id, "c1");
    let version = state.version();
    assert_eq!(state.apply(&new_node("a", 1)).0, Reply::Node(NodeId(1)), "the same node repeats its request");
    assert_eq!(state.version(), version, "nothing changed");
    assert_eq!(refused(&mut state, new_node("a", 2)), Code::NodeIdTaken);
    let Command::AddNode(mut other) = new_node("b", 3) else { unreachable!() };
    other.cluster_id = "c2".into();
    assert_eq!(refused(&mut state, Command::AddNode(other)), Code::ClusterIdMismatch);
    assert_eq!(refused(&mut state, new_node("no spaces", 4)), Code::InvalidArgument);
    assert_eq!(state.apply(&new_node("b", 3)).0, Reply::Node(NodeId(2)));
}

#[test]
fn the_feature_level_rises_only_with_the_nodes_that_were_asked() {
    let Command::AddNode(founder) = new_node("node-1", 1) else { unreachable!() };
    let founder = NewNode::try_from(&founder).expect("the node is valid");
    let old = |new: &NewNode| {
        Command::AddNode(NewNode { feature_level: FeatureLevel::FIRST, ..new.clone() }.into())
    };
    let mut state = ClusterState::default();
    state.apply(&old(&founder));
    assert_eq!(
        state.feature_level(),
        FeatureLevel::FIRST,
        "the first release founds a cluster of that level"
    );
    let raise = |nodes: &[u32]| {
        Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FeatureLevel::HIGHEST.to_message(),
            nodes: nodes.to_vec(),
        })
    };
    let late = NewNode { name: "node-2".into(), instance: 2, founder: false, ..founder };
    state.apply(&old(&late));
    // Node 2 joined after the others had answered.
    assert_eq!(refused(&mut state, raise(&[1])), Code::UpgradeUnfinished);
    let version = state.version();
    assert_eq!(state.apply(&raise(&[1, 2])).0, Reply::Done);
    assert!(state.feature_level() == FeatureLevel::HIGHEST && state.version() > version);
    let later = NewNode { name: "node-3".into(), instance: 3, ..late };
    assert_eq!(refused(&mut state, old(&later)), Code::ReleaseTooOld);
    assert_eq!(state.apply(&Command::AddNode(later.into())).0, Reply::Node(NodeId(3)));
}

#[test]
fn voters_are_shown_whether_raft_or_the_map_knows_them_first() {
    let mut state = ClusterState::default();
    assert!(state.set_voters([NodeId(1)].into()).is_empty());
    state.apply(&new_node("a", 1));
    state.apply(&new_node("b", 2));
    assert!(state.map().nodes[&NodeId(1)].voter && !state.map().nodes[&NodeId(2)].voter);
    let version = state.version();
    let touched = state.set_voters([NodeId(1), NodeId(2)].into());
    assert_eq!(touched.nodes, [NodeId(2)].into());
    assert!(state.version() > version);
}

#[test]
fn the_first_volume_of_a_replica_count_makes_its_pool() {
    let mut state = cluster();
    let (Reply::Volume(volume), touched) = state.apply(&new_volume("vm-1", 11)) else { panic!() };
    assert_eq!(touched.groups.len(), usize::from(GROUPS_PER_POOL));
    let pool = &state.map().pools[&volume.pool];
    assert_eq!((pool.replica_count, pool.min_replicas), (3, 2));
    let mut primaries = BTreeMap::<NodeId, u32>::new();
    for group in pool.groups().map(|id| &state.map().groups[&id]) {
        assert_eq!(group.acting().count(), 3);
        *primaries.entry(group.primary.expect("a primary")).or_default() += 1;
    }
    assert!(primaries.values().all(|count| (75..=90).contains(count)), "{primaries:?}");

    let (_, touched) = state.apply(&new_volume("vm-2", 12));
    assert!(touched.groups.is_empty(), "the pool exists already");
}

#[test]
fn a_repeated_request_makes_one_volume_and_ids_are_not_reused() {
    let mut state = cluster();
    let (Reply::Volume(first), _) = state.apply(&new_volume("vm-1", 11)) else { panic!() };
    let (again, touched) = state.apply(&new_volume("vm-1", 11));
    assert_eq!((again, touched.is_empty()), (Reply::Volume(first.clone()), true));
    assert_eq!(refused(&mut state, new_volume("vm-1", 12)), Code::VolumeExists);
    assert_eq!(state.apply(&Command::DeleteVolume(DeleteVolume { volume: 1 })).0, Reply::Done);
    let (Reply::Volume(second), _) = state.apply(&new_volume("vm-1", 13)) else { panic!() };
    assert!(second.id > first.id && second.lineage != first.lineage);
}

#[test]
fn commands_with_invalid_fields_are_refused() {
    use super::command as message;
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let Command::AddNode(node) = new_node("other", 9) else { unreachable!() };
    let Command::CreateVolume(new) = new_volume("other", 1) else { unreachable!() };
    let Command::DataStarted(mut start) = started(2, 2001, false) else { unreachable!() };
    start.process.as_mut().expect("it has a process").nbd_port = 1 << 16;
    let commands = [
        Command::AddNode(message::AddNode { address: "nowhere".into(), ..node.clone() }),
        Command::AddNode(message::AddNode { control_port: 1 << 16, ..node }),
        Command::DataStarted(message::DataStarted { process: None, ..start.clone() }),
        Command::DataStarted(start),
        Command::CreateVolume(CreateVolume { group_count: 3, ..new.clone() }),
        Command::CreateVolume(CreateVolume { replica_count: 257, ..new.clone() }),
        Command::CreateVolume(CreateVolume { durability: 99, ..new.clone() }),
        Command::CreateVolume(CreateVolume { access: 99, ..new }),
        Command::LockFile(message::LockFile { node: 1, request: None }),
        Command::LimitVolume(message::LimitVolume { volume: 1, change: None }),
        Command::AdvanceMove(message::AdvanceMove { lineage: 1, stage: 99, since: 0 }),
        Command::SetAccess(message::SetAccess { volume: 1, access: 99 }),
        Command::LeaveNode(message::LeaveNode { node: 1, departure: 99 }),
        Command::ChangeSettings(message::ChangeSettings {
            fill_limit_percent: 256 + 75,
            ..Default::default()
        }),
        Command::EndScrubs(message::EndScrubs { unix_ms: 1, scrubs: vec![Default::default()] }),
        Command::InTask(Box::default()),
    ];
    let before = state.clone();
    for command in commands {
        let (Reply::Refused(refusal), _) = state.apply(&command) else { panic!("{command} was accepted") };
        assert_eq!(refusal.code, Code::InvalidArgument, "{command}");
        assert!(refusal.message.starts_with("the command is invalid"), "{command}: {}", refusal.message);
        assert_eq!(state, before, "{command}");
    }
}

#[test]
fn invalid_volumes_are_refused() {
    let mut state = cluster();
    let with = |change: fn(&mut CreateVolume)| {
        let Command::CreateVolume(mut new) = new_volume("vm", 1) else { unreachable!() };
        change(&mut new);
        Command::CreateVolume(new)
    };
    assert_eq!(refused(&mut state, with(|v| v.size_bytes = 0)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, with(|v| v.size_bytes = 1000)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, with(|v| v.name = "../etc".into())), Code::InvalidArgument);
    // From feature level 8 on, the cluster chooses a missing count.
    let mut earlier = state.clone();
    earlier.map.feature_level = FeatureLevel::WHOLE_COPIES;
    assert_eq!(refused(&mut earlier, with(|v| v.replica_count = 0)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, with(|v| v.replica_count = 4)), Code::TooFewNodes);

    state.apply(&new_volume("vm", 1));
    let resize = |size_bytes, allow_shrink| {
        Command::ResizeVolume(ResizeVolume { name: "vm".into(), size_bytes, allow_shrink })
    };
    assert_eq!(refused(&mut state, resize(1 << 20, false)), Code::ShrinkLosesData);
    let (Reply::Volume(volume), _) = state.apply(&resize(1 << 20, true)) else { panic!() };
    assert_eq!(volume.size_bytes, 1 << 20);
    assert_eq!(refused(&mut state, Command::DeleteVolume(DeleteVolume { volume: 9 })), Code::VolumeNotFound);
}

#[test]
fn an_attached_volume_is_not_deleted_until_its_data_process_ends() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let attach = attach("vm", 2, 2000);
    state.apply(&attach);
    assert!(state.apply(&attach).1.is_empty(), "the volume is attached already");
    assert_eq!(refused(&mut state, Command::DeleteVolume(DeleteVolume { volume: 1 })), Code::VolumeAttached);
    state.apply(&started(2, 2001, false));
    assert_eq!(state.apply(&Command::DeleteVolume(DeleteVolume { volume: 1 })).0, Reply::Done);
}

/// Regression: a data process proposed a command, and its successor was registered before it was applied.
/// The late command undid changes of the successor.
#[test]
fn commands_of_an_earlier_incarnation_do_not_affect_the_present_one() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    state.apply(&started(2, 2001, false));
    assert_eq!(refused(&mut state, attach("vm", 2, 2000)), Code::LifeNotRegistered);
    assert!(!state.apply(&attach("vm", 2, 2001)).1.is_empty());
    assert!(state.apply(&started(2, 2001, false)).1.is_empty(), "the same incarnation again");
    assert!(state.apply(&detach(2, 2000)).1.is_empty());
    let late = started_after(None, 2, 2000, false);
    assert_eq!(refused(&mut state, late), Code::LifeNotRegistered);
    assert!(state.is_registered(NodeId(2), Incarnation(2001)));
    assert_eq!(state.map.volumes[&VolumeId(1)].attached_nodes, [NodeId(2)]);
    // The clock of a host may go back, and so may the incarnations that are taken from it.
    assert_eq!(state.apply(&started_after(Some(2001), 2, 1999, false)).0, Reply::Done);
}

/// Regression: a retried delete found another volume with the same name, and deleted that one too.
#[test]
fn a_retried_delete_spares_a_new_volume_of_the_same_name() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let delete = Command::DeleteVolume(DeleteVolume { volume: 1 });
    assert_eq!(state.apply(&delete).0, Reply::Done);
    state.apply(&new_volume("vm", 2));
    assert_eq!(refused(&mut state, delete), Code::VolumeNotFound);
    assert!(state.map.volume_named("vm").is_some());
}

/// Regression: the number of volumes had no limit.
/// A map too large for a frame would have failed an assertion on every node.
#[test]
fn a_map_with_the_largest_number_of_volumes_can_be_sent() {
    use prost::Message;
    use xsan_formats::limits::{
        API_MESSAGE_MAX, LINK_FRAME_MAX, MAP_PART_BYTES, NAME_BYTES_MAX, NODES_MAX, VOLUME_MESSAGE_MAX,
        VOLUMES_MAX, VOLUMES_MAX_FOURTH,
    };

    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let mut largest = state.map.volumes[&VolumeId(1)].clone();
    largest.name = "n".repeat(NAME_BYTES_MAX);
    largest.policy = "p".repeat(NAME_BYTES_MAX);
    (largest.size_bytes, largest.created_unix_ms) = (u64::MAX, u64::MAX);
    largest.attached_nodes = vec![NodeId(u32::MAX); NODES_MAX];
    largest.tokens = vec![FencingToken(u32::MAX); NODES_MAX];
    largest.owner = "o".repeat(NAME_BYTES_MAX);
    for number in 2..=VOLUMES_MAX_FOURTH {
        let id = VolumeId(number as u32);
        let lineage = xsan_formats::ids::Lineage(u64::MAX);
        state.map.volumes.insert(id, xsan_formats::map::Volume { id, lineage, ..largest.clone() });
    }
    let message = proto::ClusterMap::from(&state.map);
    let volumes = message.volumes.iter().map(|volume| volume.encoded_len() + 4);
    assert!(volumes.max() <= Some(VOLUME_MESSAGE_MAX));
    assert!(message.encoded_len() * (VOLUMES_MAX / VOLUMES_MAX_FOURTH) <= API_MESSAGE_MAX);
    let parts = state.map.changes_since(&xsan_formats::map::ClusterMap::default());
    assert!(
        parts
            .iter()
            .all(|part| part.encoded_len() <= 2 * MAP_PART_BYTES && part.encoded_len() <= LINK_FRAME_MAX)
    );
    for id in (VOLUMES_MAX_FOURTH + 1..=VOLUMES_MAX).map(|number| VolumeId(number as u32)) {
        state.map.volumes.insert(id, xsan_formats::map::Volume { id, ..Default::default() });
    }
    assert_eq!(refused(&mut state, new_volume("one-more", 2)), Code::ClusterFull);
    assert!(matches!(state.apply(&new_volume("vm", 1)).0, Reply::Volume(_)), "the volume exists already");
}

fn scrub_end(group: GroupId, number: u64) -> ScrubEnd {
    let findings = proto::ScrubFindings { damaged_pages: 2, mended_pages: 1, ..Default::default() };
    ScrubEnd { group, deep: true, number, findings }
}

fn maintenance(node: u32, on: bool) -> Command {
    Command::SetMaintenance(SetMaintenance { node, on, force: false })
}

fn leave(node: u32, departure: Departure) -> Command {
    Command::LeaveNode(LeaveNode { node, departure: departure.to_message() })
}
