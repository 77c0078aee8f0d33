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
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{BootId, FencingToken, Incarnation, StoreId};
use xsan_protocol::limits::GROUPS_PER_POOL;
use xsan_protocol::map::{DamagedStore, Durability};
use xsan_protocol::proto;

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
    Command::Detach(Detach { volume: 1, node, incarnation: incarnation.0, name: TOKEN.0 })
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

fn any_group(state: &ClusterState) -> xsan_protocol::map::Group {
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
    assert_eq!(refused(&mut state, with(|v| v.replica_count = 0)), Code::InvalidArgument);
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
    use xsan_protocol::limits::{
        API_MESSAGE_MAX, LINK_FRAME_MAX, MAP_PART_BYTES, NAME_BYTES_MAX, NODES_MAX, VOLUME_MESSAGE_MAX,
        VOLUMES_MAX,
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
    for number in 2..=VOLUMES_MAX {
        let id = VolumeId(number as u32);
        let lineage = xsan_protocol::ids::Lineage(u64::MAX);
        state.map.volumes.insert(id, xsan_protocol::map::Volume { id, lineage, ..largest.clone() });
    }
    let message = proto::ClusterMap::from(&state.map);
    let volumes = message.volumes.iter().map(|volume| volume.encoded_len() + 4);
    assert!(volumes.max() <= Some(VOLUME_MESSAGE_MAX));
    assert!(message.encoded_len() <= API_MESSAGE_MAX);
    let parts = state.map.changes_since(&xsan_protocol::map::ClusterMap::default());
    assert!(
        parts
            .iter()
            .all(|part| part.encoded_len() <= 2 * MAP_PART_BYTES && part.encoded_len() <= LINK_FRAME_MAX)
    );
    assert_eq!(refused(&mut state, new_volume("one-more", 2)), Code::ClusterFull);
    assert!(matches!(state.apply(&new_volume("vm", 1)).0, Reply::Volume(_)), "the volume exists already");
}

#[test]
fn a_group_changes_by_compare_and_set_on_its_epoch() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let since = state.primary_since(group.id);
    let other = group.acting().find(|m| Some(m.node) != group.primary).expect("three members").node;
    let change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(other),
        members: group.members.clone(),
        settle: false,
    };
    let batch = Command::ReconfigureGroups([change.clone(), change].into_iter().collect());
    assert_eq!(state.apply(&batch).0, Reply::Groups { changed: 1, refused: 1 });
    let changed = any_group(&state);
    assert_eq!((changed.epoch, changed.primary), (group.epoch.next(), Some(other)));
    assert!(state.primary_since(group.id) > since);
    assert_eq!(state.primary_since(group.id), state.version());
    let version = state.version();
    assert_eq!(state.apply(&batch).0, Reply::Groups { changed: 0, refused: 2 });
    assert_eq!(state.version(), version, "without an effect, the version stays");
}

#[test]
fn invalid_group_changes_are_refused() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let valid = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: group.primary,
        members: group.members.clone(),
        settle: false,
    };
    let broken: [fn(&mut GroupChange); 5] = [
        |c| c.primary = None,
        |c| c.members.clear(),
        |c| c.members[1].node = c.members[0].node,
        |c| c.members[0].node = NodeId(99),
        |c| c.group = GroupId::new(PoolId(9), 0),
    ];
    for break_it in broken {
        let mut change = valid.clone();
        break_it(&mut change);
        let reply = state.apply(&Command::ReconfigureGroups([change].into_iter().collect())).0;
        assert_eq!(reply, Reply::Groups { changed: 0, refused: 1 });
    }
}

#[test]
fn a_group_stays_damaged_until_its_learner_is_promoted() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    state.apply(&started(2, 2001, true));
    assert!(state.is_damaged(NodeId(2), group.id));
    assert!(!state.is_damaged(NodeId(2), GroupId::new(PoolId(1), 6)), "this group is intact in the store");
    let mut change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(1)),
        members: group.members.clone(),
        settle: false,
    };
    for member in change.members.iter_mut().filter(|m| m.node == NodeId(2)) {
        (member.learner, member.damaged, member.incarnation) = (true, true, Incarnation(2001));
    }
    state.apply(&Command::ReconfigureGroups([change.clone()].into_iter().collect()));
    assert!(state.is_damaged(NodeId(2), group.id));
    // The store may have recovered the groups that it still listed, and now report no damage.
    state.apply(&started(2, 2002, false));
    assert!(state.is_damaged(NodeId(2), group.id), "the node has not been a learner since");
    change.expected = group.epoch.next();
    for member in change.members.iter_mut().filter(|m| m.node == NodeId(2)) {
        (member.learner, member.damaged, member.incarnation) = (false, false, Incarnation(2002));
    }
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert!(!state.is_damaged(NodeId(2), group.id));
}

/// Regression: a promotion cleared new damage.
/// The learner's process had died and restarted with damage between the plan and its commit.
#[test]
fn a_promotion_clears_the_damage_of_the_promoted_incarnation_only() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let group = any_group(&state);
    let mut change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: Some(NodeId(1)),
        members: group.members.clone(),
        settle: false,
    };
    change.members.iter_mut().filter(|m| m.node == NodeId(2)).for_each(|member| member.learner = true);
    state.apply(&Command::ReconfigureGroups([change.clone()].into_iter().collect()));
    state.apply(&started(2, 2001, true));
    assert!(state.is_damaged(NodeId(2), group.id));
    change.expected = group.epoch.next();
    change.members.iter_mut().for_each(|member| member.learner = false);
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    assert!(state.is_damaged(NodeId(2), group.id));
}

#[test]
fn a_failed_store_of_an_earlier_incarnation_is_ignored() {
    let mut state = cluster();
    let failed = |incarnation| Command::StoreFailed(StoreFailed { node: 2, incarnation, store: 200 });
    assert!(state.apply(&failed(1)).1.is_empty());
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 3);
    assert!(!state.apply(&failed(2000)).1.is_empty());
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 2);
}

#[test]
fn a_store_that_failed_before_a_restart_may_lack_writes() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let members = |state: &ClusterState, node: u32| -> Vec<BootId> {
        let members = state.map().groups.values().flat_map(|group| &group.members);
        members.filter(|member| member.node == NodeId(node)).map(|member| member.boot_id).collect()
    };
    assert!(members(&state, 2).contains(&BootId(7)));
    let group = any_group(&state);
    let mut again = started(2, 2001, false);
    let Command::DataStarted(start) = &mut again else { unreachable!("the command starts a process") };
    start.process.as_mut().expect("it has a process").stores[0].failed_before = true;
    state.apply(&again);
    assert!(members(&state, 2).iter().all(|boot| *boot == BootId(0)));
    assert!(members(&state, 3).iter().all(|boot| *boot == BootId(7)));
    // A change planned before the failure was known must not clear the mark.
    let change = GroupChange {
        group: group.id,
        expected: group.epoch,
        primary: group.primary,
        members: group.members,
        settle: false,
    };
    assert_eq!(
        state.apply(&Command::ReconfigureGroups([change].into_iter().collect())).0,
        Reply::Groups { changed: 1, refused: 0 }
    );
    assert!(members(&state, 2).iter().all(|boot| *boot == BootId(0)));
}

fn scrub_end(group: GroupId, number: u64) -> ScrubEnd {
    let findings = proto::ScrubFindings { damaged_pages: 2, mended_pages: 1, ..Default::default() };
    ScrubEnd { group, deep: true, number, findings }
}

#[test]
fn records_and_images_restore_the_same_state() {
    let mut state = cluster();
    state.set_voters([NodeId(1), NodeId(3)].into());
    state.apply(&new_volume("vm", 1));
    state.apply(&started(2, 2001, true));
    state.apply(&maintenance(3, true));
    state.apply(&leave(2, Departure::Lost));
    state.apply(&Command::ChangeSettings(
        SettingsChange { down_out_interval: Some(Duration::from_secs(60)), ..Default::default() }.into(),
    ));
    state.apply(&Command::ChangeSettings(
        SettingsChange {
            scrub_interval: Some(Duration::ZERO),
            scrub_bytes_per_second: Some(1 << 20),
            demote_slow_nodes: Some(true),
            fill_limit_percent: Some(80),
            rebuild_weight: Some(8),
            scrub_weight: Some(2),
            ..Default::default()
        }
        .into(),
    ));
    let group = any_group(&state).id;
    let scrub = proto::ScrubWish { deep: true, unix_ms: 6 };
    state.apply(&Command::WishScrubs(WishScrubs { groups: vec![group.0, group.0 + 1], wish: Some(scrub) }));
    state.apply(&Command::EndScrubs(EndScrubs { unix_ms: 8, scrubs: vec![(&scrub_end(group, 6)).into()] }));
    assert_eq!(ClusterState::from_image(state.image()).expect("a good image"), state);
    let records: Vec<_> = state.records(&state.all()).into_iter().map(|(k, v)| (k.encode(), v)).collect();
    let pairs = records.iter().map(|(k, v)| (k.as_slice(), v.as_deref().expect("all exist")));
    assert_eq!(ClusterState::load(pairs).expect("good records"), state);
}

#[test]
fn records_without_maintenance_and_settings_are_read() {
    let state = cluster();
    let mut image = state.image();
    image.head.as_mut().expect("a head").down_out_interval_ms = 0;
    assert_eq!(ClusterState::from_image(image.clone()).expect("an older image"), state);
    assert_eq!(state.settings().down_out_interval, OUT_AFTER);
    image.head.as_mut().expect("a head").down_out_interval_ms = 1;
    ClusterState::from_image(image.clone()).expect_err("out of bounds");
    image.head.as_mut().expect("a head").down_out_interval_ms = 60_000;
    image.nodes[0].departure = 77;
    ClusterState::from_image(image).expect_err("a newer release wrote it");
}

/// Regression: a requested light scrub silently replaced a pending deep one.
#[test]
fn a_requested_light_scrub_keeps_a_pending_deep_one() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    let groups = [any_group(&state).id];
    let [deep, light, later] =
        [(true, 6), (false, 7), (true, 8)].map(|(deep, unix_ms)| proto::ScrubWish { deep, unix_ms });
    let ask = |state: &mut ClusterState, request| {
        state
            .apply(&Command::WishScrubs(WishScrubs {
                groups: groups.iter().map(|group| group.0).collect(),
                wish: request,
            }))
            .0
    };
    let changed = Reply::Groups { changed: 1, refused: 0 };
    for (asked, kept) in [
        (Some(light), Some(light)),
        (Some(deep), Some(deep)),
        (Some(light), Some(deep)),
        (Some(later), Some(later)),
        (None, None),
    ] {
        assert_eq!(ask(&mut state, asked), changed);
        assert_eq!(state.scrubs(groups[0]).request, kept);
    }
}

#[test]
fn commands_and_replies_survive_their_encoding() {
    let state = {
        let mut state = cluster();
        state.apply(&new_volume("vm", 1));
        state
    };
    let group = any_group(&state);
    let scrub = proto::ScrubWish { deep: true, unix_ms: 6 };
    let commands = [
        new_node("a", 1),
        started(1, 2, true),
        new_volume("v", 3),
        Command::StoreFailed(StoreFailed { node: 1, incarnation: 2, store: 3 }),
        Command::ReconfigureGroups(
            [GroupChange {
                group: group.id,
                expected: group.epoch,
                primary: group.primary,
                members: group.members,
                settle: false,
            }]
            .into_iter()
            .collect(),
        ),
        Command::ResizeVolume(ResizeVolume { name: "v".into(), size_bytes: 5, allow_shrink: true }),
        Command::DeleteVolume(DeleteVolume { volume: 1 }),
        Command::RenameVolume(RenameVolume { volume: 1, name: "w".into() }),
        Command::ServePool(ServePool { volume: 1, pool: "p".into() }),
        Command::LockFile(LockFile {
            node: 2,
            request: Some(proto::LockFileRequest {
                server: 3,
                volume: 1,
                owner: 4,
                start: 5,
                end: 6,
                action: 1,
            }),
        }),
        Command::EndLockClaim(EndLockClaim { volume: 1, nodes: vec![2, 3], granted: true }),
        Command::SetPoolServer(SetPoolServer { node: 2, server: 3, replaces: 4 }),
        Command::LimitVolume(LimitVolume {
            volume: 1,
            change: Some(proto::LimitsChange { iops_max: Some(0), rate_max: Some(7), ..Default::default() }),
        }),
        Command::BeginSnapshot(
            NewSnapshots {
                snapshots: vec![(VolumeId(1), "a".into()), (VolumeId(2), "a".into())],
                created_unix_ms: 5,
                request: 6,
                content_id: 7,
            }
            .into(),
        ),
        Command::EndSnapshot(EndSnapshot { request: 6, taken: true }),
        Command::CloneSnapshot(CloneSnapshot {
            snapshot: 2,
            name: "web".into(),
            created_unix_ms: 5,
            request: 7,
        }),
        Command::RollBack(RollBack { snapshot: 2 }),
        Command::Flatten(Flatten { volume: 3 }),
        attach("v", 1, 1000),
        detach(1, 1000),
        maintenance(3, true),
        leave(3, Departure::Leaving),
        leave(3, Departure::Lost),
        leave(3, Departure::Stays),
        Command::RemoveNode(RemoveNode { node: 3 }),
        Command::ChangeSettings(
            SettingsChange { down_out_interval: Some(Duration::from_secs(60)), ..Default::default() }.into(),
        ),
        Command::ChangeSettings(SettingsChange::default().into()),
        Command::ChangeSettings(
            SettingsChange {
                scrub_bytes_per_second: Some(1 << 20),
                scrub_interval: Some(Duration::ZERO),
                deep_scrub_interval: Some(Duration::from_secs(60)),
                demote_slow_nodes: Some(true),
                fill_limit_percent: Some(80),
                rebuild_weight: Some(8),
                scrub_weight: Some(2),
                ..Default::default()
            }
            .into(),
        ),
        Command::WishScrubs(WishScrubs { groups: vec![7], wish: Some(scrub) }),
        Command::WishScrubs(WishScrubs { groups: vec![], wish: None }),
        Command::EndScrubs(EndScrubs { unix_ms: 8, scrubs: vec![(&scrub_end(GroupId(7), 6)).into()] }),
    ];
    for command in commands {
        assert_eq!(Command::from_bytes(&command.to_bytes()), Ok(command.clone()));
        let json = serde_json::to_string(&command).expect("commands are JSON strings");
        assert_eq!(serde_json::from_str::<Command>(&json).expect("the JSON is a command"), command);
    }
    let volume = state.map().volumes.values().next().expect("one volume").clone();
    let refusal = StateError::ClusterFull.into();
    for reply in [
        Reply::Done,
        Reply::Node(NodeId(4)),
        Reply::Volume(Box::new(volume)),
        Reply::Groups { changed: 1, refused: 2 },
        Reply::Locks(vec![Lock {
            holder: Holder { node: NodeId(1), owner: 2 },
            start: 3,
            end: u64::MAX,
            is_exclusive: true,
        }]),
        Reply::Refused(refusal),
    ] {
        assert_eq!(Reply::decode(&reply.encode()), Ok(reply));
    }
}

fn maintenance(node: u32, on: bool) -> Command {
    Command::SetMaintenance(SetMaintenance { node, on, force: false })
}

fn leave(node: u32, departure: Departure) -> Command {
    Command::LeaveNode(LeaveNode { node, departure: departure.to_message() })
}

/// Moves all replicas of `node` to the other nodes.
fn evacuate(state: &mut ClusterState, node: u32) {
    let changes = state.map.groups.values().map(|group| {
        let members: Vec<_> = group.members.iter().filter(|m| m.node != NodeId(node)).copied().collect();
        let primary = members.first().map(|member| member.node);
        GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false }
    });
    let changes: Vec<_> = changes.collect();
    let settle = |change: &GroupChange| GroupChange {
        expected: change.expected.next(),
        settle: true,
        ..change.clone()
    };
    let settled = changes.iter().map(settle).collect();
    state.apply(&Command::ReconfigureGroups(changes.into_iter().collect()));
    assert!(state.has_replicas(NodeId(node)), "a former member counts until the epoch is settled");
    state.apply(&Command::ReconfigureGroups(settled));
}

#[test]
fn maintenance_that_would_stop_groups_is_refused_unless_forced() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    assert_eq!(state.apply(&maintenance(1, true)).0, Reply::Done);
    assert!(state.is_in_maintenance(NodeId(1)) && state.avoids(NodeId(1)));
    assert!(state.apply(&maintenance(1, true)).1.is_empty(), "maintenance is on already");
    // Two of three replicas are needed, so a second node in maintenance would stop the groups.
    assert_eq!(refused(&mut state, maintenance(2, true)), Code::MaintenanceStopsIo);
    let forced = Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: true });
    assert_eq!(state.apply(&forced).0, Reply::Done);
    assert_eq!(state.apply(&maintenance(1, false)).0, Reply::Done);
    assert!(!state.avoids(NodeId(1)));
    assert_eq!(refused(&mut state, maintenance(9, true)), Code::NodeNotFound);
}

#[test]
fn a_node_can_leave_if_the_others_can_hold_its_replicas() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    assert_eq!(refused(&mut state, leave(3, Departure::Leaving)), Code::NodeNeeded);
    state.apply(&new_node("node-4", 4));
    assert_eq!(
        refused(&mut state, leave(3, Departure::Leaving)),
        Code::NodeNeeded,
        "node 4 has no store yet"
    );
    state.apply(&started(4, 4000, false));
    assert_eq!(refused(&mut state, Command::RemoveNode(RemoveNode { node: 3 })), Code::InvalidArgument);
    assert_eq!(state.apply(&leave(3, Departure::Leaving)).0, Reply::Done);
    let candidates: Vec<_> = state.candidates(&BTreeSet::new()).iter().map(|c| c.node.0).collect();
    assert_eq!(candidates, [1, 2, 4]);
    assert_eq!(
        refused(&mut state, leave(4, Departure::Leaving)),
        Code::NodeNeeded,
        "another node is leaving"
    );
    assert_eq!(refused(&mut state, Command::RemoveNode(RemoveNode { node: 3 })), Code::NodeBusy);
    assert_eq!(state.apply(&leave(3, Departure::Stays)).0, Reply::Done);
    assert_eq!(state.candidates(&BTreeSet::new()).len(), 4);
}

#[test]
fn a_node_is_removed_once_it_has_no_replica_vote_or_volume() {
    let mut state = cluster();
    state.apply(&new_node("node-4", 4));
    state.apply(&started(4, 4000, false));
    state.apply(&new_volume("vm", 1));
    state.set_voters([NodeId(1), NodeId(3)].into());
    state.apply(&attach("vm", 3, 3000));
    state.apply(&leave(3, Departure::Leaving));
    let remove = Command::RemoveNode(RemoveNode { node: 3 });
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "the node has replicas");
    evacuate(&mut state, 3);
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "the node votes");
    state.set_voters([NodeId(1)].into());
    assert_eq!(refused(&mut state, remove.clone()), Code::NodeBusy, "a volume is attached there");
    state.apply(&detach(3, 3000));
    assert!(!state.was_removed(NodeId(3)));
    let (reply, touched) = state.apply(&remove);
    assert_eq!((reply, touched.nodes), (Reply::Done, [NodeId(3)].into()));
    assert!(state.was_removed(NodeId(3)));
    assert!(!state.was_removed(NodeId(0)) && !state.was_removed(NodeId(5)));
    assert!(state.apply(&remove).1.is_empty(), "the command may be repeated");
    let (_, record) = state.records(&Touched { nodes: [NodeId(3)].into(), ..Touched::default() }).remove(1);
    assert_eq!(record, None);
    assert_eq!(ClusterState::from_image(state.image()).expect("a good image"), state);
    // The name can be used again. The id cannot.
    assert_eq!(state.apply(&new_node("node-3", 33)).0, Reply::Node(NodeId(5)));
}

#[test]
fn a_lost_node_is_detached_and_the_last_node_stays() {
    let mut state = cluster();
    state.apply(&new_volume("vm", 1));
    state.apply(&attach("vm", 3, 3000));
    assert_eq!(state.apply(&leave(3, Departure::Lost)).0, Reply::Done);
    evacuate(&mut state, 3);
    assert_eq!(state.apply(&Command::RemoveNode(RemoveNode { node: 3 })).0, Reply::Done);
    assert!(state.map.volumes[&VolumeId(1)].attached_nodes.is_empty());
    state.apply(&leave(2, Departure::Lost));
    assert_eq!(refused(&mut state, leave(1, Departure::Lost)), Code::LastNode);
    assert_eq!(refused(&mut state, leave(1, Departure::Leaving)), Code::LastNode);
}

#[test]
fn settings_are_kept_within_bounds() {
    let mut state = cluster();
    let set = |seconds| {
        Command::ChangeSettings(
            SettingsChange { down_out_interval: Some(Duration::from_secs(seconds)), ..Default::default() }
                .into(),
        )
    };
    let version = state.version();
    assert_eq!(state.apply(&set(60)).0, Reply::Done);
    assert!(state.version() > version, "every node gets the new settings");
    assert!(state.apply(&set(60)).1.is_empty());
    assert_eq!(refused(&mut state, set(4)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, set(31 * 24 * 3600)), Code::InvalidArgument);
    assert_eq!(state.settings().down_out_interval, Duration::from_secs(60));
}

/// The first release silently ignores this setting.
/// A cluster that still runs it must reach the same state on all nodes.
#[test]
fn the_fill_limit_is_ignored_below_its_feature_level() {
    let mut state = cluster();
    let set = |percent| {
        Command::ChangeSettings(
            SettingsChange { fill_limit_percent: Some(percent), ..Default::default() }.into(),
        )
    };
    assert_eq!(state.settings().fill_limit_percent, FILL_LIMIT_PERCENT);
    assert_eq!(refused(&mut state, set(96)), Code::InvalidArgument);
    assert_eq!(state.apply(&set(75)).0, Reply::Done);
    assert_eq!(state.settings().fill_limit_percent, 75);
    let mut first = cluster();
    first.map.feature_level = FeatureLevel::FIRST;
    for percent in [75, 96] {
        let (reply, touched) = first.apply(&set(percent));
        assert_eq!((reply, touched.is_empty()), (Reply::Done, true));
    }
    assert_eq!(first.settings().fill_limit_percent, FILL_LIMIT_PERCENT);
}

#[test]
fn weights_have_bounds_and_a_feature_level() {
    let mut state = cluster();
    let set = |rebuild_weight, scrub_weight| {
        Command::ChangeSettings(SettingsChange { rebuild_weight, scrub_weight, ..Default::default() }.into())
    };
    assert_eq!(state.apply(&set(Some(8), None)).0, Reply::Done);
    assert_eq!(refused(&mut state, set(Some(0), None)), Code::InvalidArgument);
    assert_eq!(refused(&mut state, set(Some(2), Some(101))), Code::InvalidArgument);
    assert_eq!((state.settings().rebuild_weight, state.settings().scrub_weight), (8, 1));
    state.map.feature_level = FeatureLevel::FIRST;
    assert!(state.apply(&set(Some(2), Some(2))).1.is_empty());
}
