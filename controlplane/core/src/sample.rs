//! Small cluster states, for the tests of this crate and of the control process.

pub mod guests;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{BootId, Incarnation, NodeId, ShardIndex, StoreId};
use xsan_formats::map::{DataProcess, Durability, Store};
use xsan_formats::policy::Locality;
use xsan_formats::proto::change_roster::{AddPeer, Change, OfferAuthority};
use xsan_formats::proto::{
    Authority, ChangeRoster, ErasureCode, MetaProcess, NodeKey, PolicyChange, SecureClusterRequest, Site,
    SiteNode, Stage,
};

use crate::state::ClusterState;
use crate::state::command::{
    AddBucket, AddFileSystem, Command, DataStarted, Detach, EndOpen, NewNode, NewVolume, Open,
};

/// The time of surveys, and also when the volume was created.
pub const NOW_UNIX_MS: u64 = 1_795_000_000_000;
/// The capacity of each node's only store.
pub const CAPACITY: u64 = 1000;

/// A data process with one store, on the first boot of its host.
pub fn process(store: StoreId, incarnation: Incarnation) -> DataProcess {
    let store = Store {
        id: store,
        capacity_bytes: CAPACITY,
        shard: ShardIndex(0),
        device: "/dev/x".into(),
        media: "ssd".into(),
        ..Store::default()
    };
    DataProcess {
        incarnation,
        boot_id: BootId(7),
        shard_ports: vec![9100],
        nbd_port: 10809,
        opens_stores: false,
        stores: vec![store],
    }
}

/// A cluster with this number of nodes, of which the first three vote, and one volume.
pub fn state(node_count: u32, replica_count: u8) -> ClusterState {
    let mut state = racks(&vec!["default"; node_count as usize], replica_count);
    state.set_voters([NodeId(1), NodeId(2), NodeId(3)].into());
    state
}

/// The same cluster before an upgrade to the present release was finished.
pub fn at_level(state: &ClusterState, level: FeatureLevel) -> ClusterState {
    let mut image = state.image();
    image.head.as_mut().expect("an image has a head").feature_level = level.to_message();
    ClusterState::from_image(image).expect("the image is complete")
}

/// A cluster with one node in each of these failure domains, and one volume.
pub fn racks(failure_domains: &[&str], replica_count: u8) -> ClusterState {
    let mut state = ClusterState::default();
    for (node, failure_domain) in (1..).zip(failure_domains) {
        add_node_in(&mut state, node, failure_domain);
    }
    state.apply(&Command::CreateVolume(new_volume("vm", replica_count).into()));
    state
}

/// The change that makes the policy `metro`, with two replicas in each of two rooms.
pub fn metro() -> PolicyChange {
    PolicyChange { name: "metro".into(), replica_count: Some(4), per_domain: Some(2), ..Default::default() }
}

/// A cluster with one node in each of these failure domains. Its volume `vm` has the policy `metro`.
pub fn rooms(failure_domains: &[&str]) -> ClusterState {
    let mut state = ClusterState::default();
    (1..)
        .zip(failure_domains)
        .for_each(|(node, failure_domain)| add_node_in(&mut state, node, failure_domain));
    state.apply(&Command::CreatePolicy(metro()));
    let new = NewVolume { policy: "metro".into(), group_count: 16, ..new_volume("vm", 0) };
    state.apply(&Command::CreateVolume(new.into()));
    state
}

/// A cluster like `state`, whose volume has three replicas and the policy `bulk` with this code.
pub fn coded(node_count: u32, data: u32, parity: u32) -> ClusterState {
    let mut state = ClusterState::default();
    (1..=node_count).for_each(|node| add_node(&mut state, node));
    state.set_voters([NodeId(1), NodeId(2), NodeId(3)].into());
    state.apply(&Command::CreatePolicy(bulk(data, parity)));
    let new = NewVolume { policy: "bulk".into(), default_replica_count: 3, ..new_volume("vm", 0) };
    state.apply(&Command::CreateVolume(new.into()));
    state
}

/// A secure cluster of two nodes with xsan-meta, which has a peer with this name. Its volume `vm` has one replica.
pub fn site(peer: &str) -> ClusterState {
    let mut state = ClusterState::default();
    for node in [1, 2] {
        add_node(&mut state, node);
        let address = "127.0.0.1:9001".to_owned();
        state.apply(&Command::SetMetaProcess(MetaProcess { node, run: 1, address, ..Default::default() }));
    }
    state.apply(&Command::CreateVolume(NewVolume { group_count: 2, ..new_volume("vm", 1) }.into()));
    add_peer(&mut state, peer);
    state
}

/// Makes a cluster secure, and gives it a peer.
pub fn add_peer(state: &mut ClusterState, peer: &str) {
    let nodes = Vec::from_iter(state.map().nodes.keys().map(|node| node.0));
    let enrol =
        |node: &u32| Change::Enrol(NodeKey { node: *node, key: format!("{node:064}"), ..NodeKey::default() });
    let authority = Some(Authority { key: "a".into(), ..Authority::default() });
    let entrance =
        SiteNode { key: "f".repeat(64), addresses: vec!["127.0.0.2".into()], ..SiteNode::default() };
    let site = Some(Site { name: peer.into(), nodes: vec![entrance], ..Site::default() });
    let mut changes =
        vec![Change::Begin(SecureClusterRequest { nodes: nodes.clone(), ..Default::default() })];
    changes.extend(nodes.iter().map(enrol).chain([
        Change::Advance(Stage::Switching.into()),
        Change::OfferAuthority(OfferAuthority { authority, replaces: String::new() }),
        Change::AdoptAuthority("a".into()),
        Change::Advance(Stage::Secure.into()),
        Change::AddPeer(AddPeer { site, replaces: false }),
    ]));
    for change in changes {
        state.apply(&Command::ChangeRoster(ChangeRoster { change: Some(change) }));
    }
}

/// Gives the policy `bulk` this code.
pub fn bulk(data: u32, parity: u32) -> PolicyChange {
    PolicyChange { name: "bulk".into(), erasure: Some(ErasureCode { data, parity }), ..Default::default() }
}

pub fn new_volume(name: &str, replica_count: u8) -> NewVolume {
    NewVolume {
        name: name.into(),
        size_bytes: 1 << 30,
        replica_count,
        policy: String::new(),
        durability: Durability::OnFlush,
        durability_is_given: false,
        access: Default::default(),
        default_replica_count: 0,
        created_unix_ms: NOW_UNIX_MS,
        request: 1,
        group_count: 256,
    }
}

/// Adds a node with a running data process and no replicas.
pub fn add_node(state: &mut ClusterState, node: u32) {
    add_node_in(state, node, "default");
}

fn add_node_in(state: &mut ClusterState, node: u32, failure_domain: &str) {
    for command in joining(node, failure_domain) {
        state.apply(&command);
    }
}

/// The commands that add a node with one store.
pub fn joining(node: u32, failure_domain: &str) -> [Command; 2] {
    let add = Command::AddNode(
        NewNode {
            cluster_id: "c1".into(),
            name: format!("n{node}"),
            address: "127.0.0.1".parse().expect("an address"),
            control_port: 8080,
            failure_domain: failure_domain.into(),
            instance: u64::from(node),
            founder: node == 1,
            feature_level: FeatureLevel::HIGHEST,
        }
        .into(),
    );
    let process = process(StoreId(u64::from(node)), Incarnation(u64::from(node)));
    let started = DataStarted { node, process: Some((&process).into()), damaged_stores: vec![], replaces: 0 };
    [add, Command::DataStarted(started)]
}

/// Creates a volume with the policy `near`, which has the locality `home`. Its first volume creates the policy.
pub fn add_home_volume(state: &mut ClusterState, name: &str, replica_count: u8) {
    let locality = Some(Locality::Home.to_message());
    state.apply(&Command::CreatePolicy(PolicyChange { name: "near".into(), locality, ..Default::default() }));
    let new =
        NewVolume { policy: "near".into(), default_replica_count: replica_count, ..new_volume(name, 0) };
    state.apply(&Command::CreateVolume(new.into()));
}

/// Attaches a volume to a node, as if every data process confirmed each map at once.
pub fn open(state: &mut ClusterState, name: &str, node: u32) {
    open_as(state, name, node, false);
}

/// Like `open`. `is_local`: the client is a program on that node.
pub fn open_as(state: &mut ClusterState, name: &str, node: u32, is_local: bool) {
    let incarnation = state.registered(NodeId(node)).expect("the node has a data process").0;
    state.apply(&Command::Open(Open {
        volume: name.into(),
        node,
        incarnation,
        owner: String::new(),
        is_local,
    }));
    let volume = state.map().volume_named(name).expect("the volume exists").id.0;
    state.apply(&Command::EndOpen(EndOpen { volume, node, owner: String::new(), granted: true }));
}

/// Detaches a volume from a node.
pub fn close(state: &mut ClusterState, name: &str, node: u32) {
    let incarnation = state.registered(NodeId(node)).expect("the node has a data process").0;
    let volume = state.map().volume_named(name).expect("the volume exists");
    let token = volume.token_for(NodeId(node)).expect("the volume is attached");
    state.apply(&Command::Detach(Detach {
        volume: volume.id.0,
        node,
        incarnation,
        name: token.0,
        is_forced: false,
    }));
}

/// Creates a bucket. Equal arguments make the same request.
pub fn add_bucket(name: &str, policy: &str, store: &str) -> Command {
    let request = xsan_formats::checksum::crc64(format!("{name} {policy} {store}").as_bytes());
    let (name, policy, store) = (name.to_owned(), policy.to_owned(), store.to_owned());
    let bucket = Some(xsan_formats::proto::CreateBucketRequest { name, policy, store, ..Default::default() });
    Command::AddBucket(AddBucket {
        bucket,
        created_unix_ms: NOW_UNIX_MS,
        request,
        default_replica_count: 2,
        stores_max: 0,
    })
}

/// Creates a file system. Equal arguments make the same request.
pub fn add_file_system(name: &str, policy: &str) -> Command {
    let new = xsan_formats::proto::CreateFileSystemRequest {
        name: name.into(),
        policy: policy.into(),
        ..Default::default()
    };
    Command::AddFileSystem(AddFileSystem {
        file_system: Some(new),
        created_unix_ms: NOW_UNIX_MS,
        request: xsan_formats::checksum::crc64(format!("{name} {policy}").as_bytes()),
        default_replica_count: 2,
        stores_max: 0,
    })
}

/// Adds a node whose data process has this many stores of 1 TiB.
pub fn add_large_node(state: &mut ClusterState, node: u32, store_count: u64) {
    add_node(state, node);
    set_store_count(state, node, store_count);
}

/// Restarts the data process of a node with this many stores of 1 TiB.
pub fn set_store_count(state: &mut ClusterState, node: u32, store_count: u64) {
    let replaces = state.registered(NodeId(node)).expect("the node has a data process").0;
    let first = process(StoreId(0), Incarnation(replaces + 1));
    let store = |index| Store {
        id: StoreId(u64::from(node) << 16 | index),
        capacity_bytes: 1 << 40,
        ..first.stores[0].clone()
    };
    let process = DataProcess { stores: (0..store_count).map(store).collect(), ..first.clone() };
    let started = DataStarted { node, process: Some((&process).into()), damaged_stores: vec![], replaces };
    state.apply(&Command::DataStarted(started));
}

/// A cluster with this many nodes of 8 stores, and no volume.
pub fn large(node_count: u32) -> ClusterState {
    let mut state = ClusterState::default();
    (1..=node_count).for_each(|node| add_large_node(&mut state, node, 8));
    state
}
