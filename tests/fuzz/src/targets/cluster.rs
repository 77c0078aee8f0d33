//! Targets for the cluster's state and its messages: map, commands, replies, images and records.
//!
//! The encoding of a decoded message may differ from the input.
//! Protocol buffers allow fields in any order, repeated fields and unknown fields.
//! But a decoded message must stay the same when it is encoded and decoded again.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use prost::Message;
use xsan_control_core::sample::{self, bulk};
use xsan_control_core::state::command::{
    Attach, Command, DataStarted, DeleteVolume, Detach, EndLockClaim, EndScrubs, GroupChange, KeeperChange,
    LeaveNode, LimitVolume, LockFile, NewNode, NewVolume, RaiseFeatureLevel, RemoveNode, RenameVolume, Reply,
    ResizeVolume, SetMaintenance, SetPoolServer, SettingsChange, StoreFailed, WishScrubs,
};
use xsan_control_core::state::error::Refusal;
use xsan_control_core::state::image::Key;
use xsan_control_core::state::scrub::ScrubEnd;
use xsan_control_core::state::{ClusterState, Departure};
use xsan_control_runtime::event_file;
use xsan_control_runtime::events::{EVENTS_MAX, EventLog};
use xsan_protocol::checksum::crc64;
use xsan_protocol::cold::Keeper;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{
    BlockIndex, BootId, GroupId, Incarnation, NodeId, PoolId, ShardIndex, StoreId, VolumeId,
};
use xsan_protocol::map::{ClusterMap, DamagedStore, DataProcess, Durability, Group, Member, Store};
use xsan_protocol::proto::{self, LockAction};

use super::catalog;
use crate::measure::Bound;
use crate::target::{Form, Target, Verdict, no_checksum};

pub const TARGETS: &[Target] = &[
    Target { name: "map", description: "the cluster map", seeds: map_seeds, check: check_map, ..MESSAGE },
    Target {
        name: "command",
        description: "a command of Raft's log, which is then applied to a cluster's state",
        seeds: || commands().iter().map(Command::to_bytes).collect(),
        check: check_command,
        ..MESSAGE
    },
    Target {
        name: "command-reply",
        description: "the reply to a command",
        seeds: || replies().iter().map(Reply::encode).collect(),
        check: check_reply,
        ..MESSAGE
    },
    Target {
        name: "state-image",
        description: "a snapshot of the state",
        seeds: image_seeds,
        check: check_image,
        ..MESSAGE
    },
    Target {
        name: "events",
        description: "the file of a node's events, with a repaired checksum",
        seeds: || vec![event_file()[8..].to_vec()],
        check: check_events,
        ..MESSAGE
    },
    Target {
        name: "state-records",
        description: "the state's records in their database",
        form: Form::Bytes,
        seeds: record_seeds,
        check: check_records,
        ..MESSAGE
    },
];

pub const MESSAGE: Target = Target {
    name: "",
    description: "",
    form: Form::Message,
    bytes_max: 32 * 1024,
    test_inputs: 2_000,
    seeds: Vec::new,
    fix: no_checksum,
    check: |_| Ok(Verdict::Refused),
    known_panics: &[],
};

/// An empty message in a list takes 2 bytes on the wire and about 200 in memory.
/// A growing list and the conversion to the final type each need that memory again.
pub const MESSAGE_BOUND: Bound = Bound::new(1_000, 16 * 1024);
/// The limit for a state is higher, because loading also converts the whole map twice to check it.
const IMAGE_BOUND: Bound = Bound::new(3_000, 64 * 1024);

pub fn process(node: u32) -> DataProcess {
    let store = |shard: u16| Store {
        id: StoreId(u64::from(node) * 100 + u64::from(shard)),
        capacity_bytes: 1 << 40,
        shard: ShardIndex(shard),
        device: "/dev/x".to_owned(),
        media: "ssd".to_owned(),
        ..Store::default()
    };
    DataProcess {
        incarnation: Incarnation(u64::from(node) * 1000),
        boot_id: BootId(7),
        shard_ports: vec![9100, 9101],
        nbd_port: 10809,
        opens_stores: false,
        stores: vec![store(0), store(1)],
    }
}

fn new_node(node: u32) -> Command {
    let address = if node == 3 { "fd00::3" } else { "10.0.0.1" };
    Command::AddNode(
        NewNode {
            cluster_id: "c1".to_owned(),
            name: format!("node-{node}"),
            address: address.parse().expect("the address is valid"),
            control_port: 8080,
            failure_domain: if node == 2 { "rack-2".to_owned() } else { String::new() },
            instance: u64::from(node),
            founder: node == 1,
            feature_level: FeatureLevel::HIGHEST,
        }
        .into(),
    )
}

fn new_volume(name: &str, replica_count: u8) -> Command {
    Command::CreateVolume(
        NewVolume {
            name: name.to_owned(),
            size_bytes: 1 << 30,
            replica_count,
            policy: "default".to_owned(),
            durability: Durability::EveryWrite,
            durability_is_given: false,
            access: Default::default(),
            default_replica_count: 0,
            created_unix_ms: 1,
            request: 77,
            group_count: 4,
        }
        .into(),
    )
}

fn damaged_stores() -> Vec<DamagedStore> {
    vec![DamagedStore { store: StoreId(300), intact_groups: vec![GroupId::new(PoolId(1), 2)] }]
}

/// A state with three nodes, three volumes in small pools, and a catalog. One volume is attached, and one has a code.
pub fn state() -> ClusterState {
    let mut state = ClusterState::default();
    for node in 1..=3 {
        state.apply(&new_node(node));
        let damaged_stores = if node == 3 { damaged_stores() } else { Vec::new() };
        let process = process(node);
        state.apply(&Command::DataStarted(DataStarted {
            node,
            process: Some((&process).into()),
            damaged_stores: damaged_stores.iter().map(Into::into).collect(),
            replaces: 0,
        }));
    }
    state.set_voters([NodeId(1), NodeId(2)].into());
    state.apply(&new_volume("vm-1", 3));
    state.apply(&new_volume("vm-2", 2));
    state.apply(&Command::Attach(Attach {
        volume: "vm-1".to_owned(),
        node: 1,
        incarnation: process(1).incarnation.0,
    }));
    state.apply(&Command::SetPoolServer(SetPoolServer { node: 1, server: 5, replaces: 0 }));
    state.apply(&lock(LockAction::Shared));
    catalog::fill(&mut state);
    state.apply(&Command::CreatePolicy(bulk(2, 1)));
    let cold = NewVolume { policy: "bulk".to_owned(), group_count: 2, ..sample::new_volume("cold", 2) };
    state.apply(&Command::CreateVolume(cold.into()));
    state
}

fn lock(action: LockAction) -> Command {
    let (server, owner, action) = (5, 6, action as i32);
    let request = proto::LockFileRequest { server, volume: 1, owner, start: 100, end: 103, action };
    Command::LockFile(LockFile { node: 1, request: Some(request) })
}

pub fn commands() -> Vec<Command> {
    let state = state();
    let mut groups: Vec<_> = state.map().groups.values().collect();
    groups.sort_unstable_by_key(|group| group.id);
    let change = |group: &&Group| {
        let mut members: Vec<Member> = group.members.clone();
        members.rotate_left(1);
        let primary = members.first().map(|member| member.node);
        GroupChange { group: group.id, expected: group.epoch, primary, members, settle: false }
    };
    let add_keeper = |group: &&Group| {
        let (mut change, old) = (KeeperChange::of(group), *group.keepers.last()?);
        change.keepers.push(Keeper { is_incoming: true, store: StoreId(old.store.0 ^ 1), ..old });
        Some(change)
    };
    let (media, cold_media) = (Some(proto::Media::Ssd.into()), Some(proto::Media::Hdd.into()));
    let commands = vec![
        new_node(1),
        new_node(4),
        Command::DataStarted(DataStarted {
            node: 2,
            process: Some((&process(4)).into()),
            damaged_stores: damaged_stores().iter().map(Into::into).collect(),
            replaces: process(2).incarnation.0,
        }),
        Command::DataFlushed(proto::command::DataFlushed { node: 1, incarnation: 1000 }),
        Command::StoreFailed(StoreFailed { node: 1, incarnation: 1000, store: 100 }),
        Command::ReconfigureGroups(groups.iter().take(3).map(change).collect()),
        Command::ChangeKeepers(groups.iter().filter_map(add_keeper).collect()),
        Command::ChangePolicy(proto::PolicyChange {
            media,
            cold_media,
            cold_after_ms: Some(2000),
            ..bulk(2, 1)
        }),
        new_volume("vm-3", 1),
        new_volume("vm-1", 3),
        Command::ResizeVolume(ResizeVolume {
            name: "vm-2".to_owned(),
            size_bytes: 2 << 30,
            allow_shrink: false,
        }),
        Command::SetNeededFiles(proto::command::SetNeededFiles {
            volume: 2,
            files: vec!["pool/base".to_owned()],
            unread_since: 0,
        }),
        Command::MarkHeaderUnread(proto::command::MarkHeaderUnread { volume: 2 }),
        Command::RetireVolume(proto::command::RetireVolume { volume: 2, unix_ms: 2 }),
        Command::DeleteVolume(DeleteVolume { volume: 2 }),
        Command::RenameVolume(RenameVolume { volume: 2, name: "db-2".to_owned() }),
        lock(LockAction::Exclusive),
        lock(LockAction::Unlock),
        Command::EndLockClaim(EndLockClaim { volume: 1, nodes: vec![1], granted: true }),
        Command::SetPoolServer(SetPoolServer { node: 1, server: 7, replaces: 5 }),
        Command::LimitVolume(LimitVolume {
            volume: 1,
            change: Some(proto::LimitsChange { iops_max: Some(5000), ..Default::default() }),
        }),
        Command::Attach(Attach { volume: "vm-2".to_owned(), node: 3, incarnation: process(3).incarnation.0 }),
        Command::Detach(Detach {
            volume: 1,
            node: 1,
            incarnation: process(1).incarnation.0,
            name: 3,
            is_forced: false,
        }),
        Command::SetMaintenance(SetMaintenance { node: 2, on: true, force: false }),
        Command::LeaveNode(LeaveNode { node: 3, departure: Departure::Lost.to_message() }),
        Command::RemoveNode(RemoveNode { node: 3 }),
        Command::SetVoting(proto::command::SetVoting { node: 1, voting: 2 }),
        Command::Recover(proto::command::Recover {
            node: 1,
            log_end: Some(Default::default()),
            clusters: vec![7],
        }),
        Command::Rejoin(proto::RejoinRequest {
            node: 2,
            instance: 2,
            log_end: Some(Default::default()),
            founding: 7,
        }),
        Command::RestoreMinimum(proto::command::RestoreMinimum { pool: 1 }),
        Command::SetAddress(proto::command::SetAddress {
            node: 1,
            address: "10.0.0.9".into(),
            control_port: 81,
        }),
        Command::LeaveFamily(proto::command::LeaveFamily { volume: 3, policy: String::new() }),
        Command::DropLayers(proto::command::DropLayers {
            layers: vec![proto::Layer { lineage: 1, layer: 2, parent: None }],
        }),
        Command::MoveHome(proto::command::MoveHome { lineage: 1, home: 1 }),
        Command::ChangeGroupCount(proto::command::ChangeGroupCount { pool: 1, group_count: 8 }),
        Command::MoveToSuccessors(proto::command::MoveToSuccessors { lineages: vec![1] }),
        Command::ChangeSettings(
            SettingsChange { down_out_interval: Some(Duration::from_secs(60)), ..Default::default() }.into(),
        ),
        Command::ChangeSettings(
            SettingsChange {
                scrub_bytes_per_second: Some(1 << 20),
                scrub_interval: Some(Duration::ZERO),
                deep_scrub_interval: Some(Duration::from_secs(60)),
                demote_slow_nodes: Some(true),
                ..Default::default()
            }
            .into(),
        ),
        Command::SetDistrust(proto::Distrust {
            links: vec![proto::DistrustedLinks { from: 1, control: vec![2], data: vec![2, 3], meta: vec![] }],
            isolated: vec![1],
        }),
        Command::SetWrittenCount(proto::command::SetWrittenCount { node: 1, replica_count: 3 }),
        Command::GrowVolume(proto::command::GrowVolume { volume: 1 }),
        Command::SetClientAddresses(proto::command::SetClientAddresses {
            node: 1,
            addresses: vec!["10.1.0.1".into()],
        }),
        Command::AcceptLoss(proto::command::AcceptLoss { volumes: vec![1], groups: vec![7] }),
        Command::RecordDamage(proto::command::RecordDamage {
            groups: vec![proto::GroupDamage { group: 1 << 16, blocks: vec![proto::LostPages::default()] }],
        }),
        Command::WishScrubs(WishScrubs {
            groups: groups.iter().take(2).map(|group| group.id.0).collect(),
            wish: Some(proto::ScrubWish { deep: true, unix_ms: 9 }),
        }),
        Command::RaiseFeatureLevel(RaiseFeatureLevel {
            level: FeatureLevel::HIGHEST.to_message(),
            nodes: vec![1, 2, 3],
        }),
        Command::EndScrubs(EndScrubs {
            unix_ms: 10,
            scrubs: vec![
                (&ScrubEnd {
                    group: groups[0].id,
                    deep: true,
                    number: 9,
                    findings: proto::ScrubFindings { bytes: 77, lost_pages: 1, ..Default::default() },
                })
                    .into(),
            ],
        }),
    ];
    [commands, catalog::commands(&state)].concat()
}

fn replies() -> Vec<Reply> {
    let volume = state().map().volumes[&VolumeId(1)].clone();
    let refusal = Refusal {
        code: Code::VolumeExists,
        object: "volume vm-1".to_owned(),
        message: "it exists".to_owned(),
    };
    vec![
        Reply::Done,
        Reply::Node(NodeId(3)),
        Reply::Volume(Box::new(volume)),
        Reply::Groups { changed: 3, refused: 1 },
        Reply::Locks(state().locks().of(VolumeId(1)).to_vec()),
        Reply::Refused(refusal),
    ]
}

fn map_seeds() -> Vec<Vec<u8>> {
    let one = {
        let mut state = ClusterState::default();
        state.apply(&new_node(1));
        state
    };
    [ClusterState::default(), one, state()]
        .map(|state| proto::ClusterMap::from(state.map()).encode_to_vec())
        .to_vec()
}

fn check_map(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let Ok(message) = MESSAGE_BOUND.enforce(bytes.len(), || proto::ClusterMap::decode(bytes))? else {
        return Ok(Verdict::Refused);
    };
    let decoded = MESSAGE_BOUND.enforce(bytes.len(), || ClusterMap::try_from(message))?;
    if let Ok(map) = &decoded {
        check_routes(map)?;
        let encoded = proto::ClusterMap::from(map).encode_to_vec();
        let again = ClusterMap::try_from(proto::ClusterMap::decode(&encoded[..])?)?;
        ensure!(again == *map, "a map changes when it is encoded and decoded");
        ensure!(proto::ClusterMap::from(&again).encode_to_vec() == encoded, "a map has two encodings");
    }
    Ok(Verdict::of(&decoded))
}

/// Checks that a map has a route to every group and volume, because every shard looks these up.
fn check_routes(map: &ClusterMap) -> anyhow::Result<()> {
    for pool in map.pools.values() {
        for group in pool.groups() {
            let members = &map.groups.get(&group).context("a group of a pool is missing")?.members;
            ensure!(
                members.iter().all(|member| map.nodes.contains_key(&member.node)),
                "a member is not a node of the cluster"
            );
            map.route(group);
        }
    }
    for volume in map.volumes.values() {
        let pool = map.pools.get(&volume.pool).context("the pool of a volume is missing")?;
        let group = pool.group_of(volume.lineage, BlockIndex(1));
        ensure!(map.groups.contains_key(&group), "the group of a block is missing");
    }
    Ok(())
}

fn check_command(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let decoded = MESSAGE_BOUND.enforce(bytes.len(), || Command::from_bytes(bytes))?;
    if let Ok(command) = &decoded {
        ensure!(
            Command::from_bytes(&command.to_bytes()).as_ref() == Ok(command),
            "a command changes when it is encoded and decoded"
        );
        let json = serde_json::to_vec(command)?;
        ensure!(
            serde_json::from_slice::<Command>(&json)? == *command,
            "a command changes when it is converted to JSON and back"
        );
        // Every node applies the same log. A command that crashes one node crashes the whole cluster.
        let mut state = state();
        let (reply, _) = state.apply(command);
        ensure!(
            Reply::decode(&reply.encode()).as_ref() == Ok(&reply),
            "{reply:?} changes when it is encoded and decoded"
        );
        check_round_trip(&state).with_context(|| format!("after {command:?}"))?;
        command.to_string();
    }
    Ok(Verdict::of(&decoded))
}

fn check_reply(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let decoded = MESSAGE_BOUND.enforce(bytes.len(), || Reply::decode(bytes))?;
    if let Ok(reply) = &decoded {
        ensure!(
            Reply::decode(&reply.encode()).as_ref() == Ok(reply),
            "a reply changes when it is encoded and decoded"
        );
    }
    Ok(Verdict::of(&decoded))
}

fn image_seeds() -> Vec<Vec<u8>> {
    [ClusterState::default(), state()].map(|state| state.image().encode_to_vec()).to_vec()
}

/// Checks that a state stays the same when it is saved and loaded, as an image and as records.
fn check_round_trip(state: &ClusterState) -> anyhow::Result<()> {
    ensure!(
        ClusterState::from_image(state.image())? == *state,
        "a state changes when it is saved as an image and loaded"
    );
    let records: Vec<(Vec<u8>, Vec<u8>)> = records(state);
    let loaded = ClusterState::load(records.iter().map(|(key, value)| (&key[..], &value[..])))?;
    ensure!(loaded == *state, "a state changes when it is saved as records and loaded");
    Ok(())
}

fn records(state: &ClusterState) -> Vec<(Vec<u8>, Vec<u8>)> {
    let records = state.records(&state.all()).into_iter();
    records.filter_map(|(key, value): (Key, _)| Some((key.encode(), value?))).collect()
}

fn check_image(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let Ok(image) = MESSAGE_BOUND.enforce(bytes.len(), || proto::StateImage::decode(bytes))? else {
        return Ok(Verdict::Refused);
    };
    let decoded = IMAGE_BOUND.enforce(bytes.len(), || ClusterState::from_image(image))?;
    if let Ok(state) = &decoded {
        check_round_trip(state)?;
        check_routes(state.map())?;
    }
    Ok(Verdict::of(&decoded))
}

/// A file of events. The inputs of the target are such files without the 8 bytes of the checksum.
fn event_file() -> Vec<u8> {
    let event = |unix_ms, kind: &str| proto::Event {
        unix_ms,
        kind: kind.to_owned(),
        object: "node node-003".to_owned(),
        message: "node node-003 is down: it has no lease".to_owned(),
        seen_by: String::new(),
    };
    event_file::encode(vec![event(1_795_235_400_000, "node-down"), event(u64::MAX, "node-up")])
}

fn check_events(bytes: &[u8]) -> anyhow::Result<Verdict> {
    // The raw input almost never has a valid checksum, so this call only checks for panics.
    event_file::decode(bytes).ok();
    let content = [&crc64(bytes).to_le_bytes()[..], bytes].concat();
    let decoded = MESSAGE_BOUND.enforce(bytes.len(), || event_file::decode(&content))?;
    if let Ok(found) = &decoded {
        let again = event_file::decode(&event_file::encode(found.clone()))?;
        ensure!(again == *found, "events change when they are encoded and decoded");
        let kept = EventLog::after(found.clone()).list();
        ensure!(
            kept.len() == found.len().min(EVENTS_MAX),
            "the event log keeps {} of {} events",
            kept.len(),
            found.len()
        );
    }
    Ok(Verdict::of(&decoded))
}

/// Encodes the records of a state as one input.
/// Format of a record: key length in 1 byte, key, value length in 2 bytes, value.
fn record_seeds() -> Vec<Vec<u8>> {
    let records = records(&state());
    let mut bytes = Vec::new();
    for (key, value) in &records {
        bytes.push(key.len() as u8);
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(&(value.len() as u16).to_le_bytes());
        bytes.extend_from_slice(value);
    }
    vec![bytes]
}

/// Splits an input into records.
fn split_records(mut bytes: &[u8]) -> Vec<(&[u8], &[u8])> {
    let mut records = Vec::new();
    while let Some((length, rest)) = bytes.split_first() {
        let (key, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        let Some((length, rest)) = rest.split_first_chunk() else { break };
        let (value, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        records.push((key, value));
        bytes = rest;
    }
    records
}

fn check_records(bytes: &[u8]) -> anyhow::Result<Verdict> {
    let records = split_records(bytes);
    let decoded = IMAGE_BOUND.enforce(bytes.len(), || ClusterState::load(records.into_iter()))?;
    if let Ok(state) = &decoded {
        check_round_trip(state)?;
    }
    Ok(Verdict::of(&decoded))
}
