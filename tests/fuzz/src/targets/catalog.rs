//! The catalog in the state of the targets in `cluster`, and the seeds of its commands.

use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{
    AddBucket, AddFileSystem, Appoint, Command, RemoveKey, RemoveObjectStore, SetStorePolicy,
};
use xsan_control_core::state::command::{KnownFileSnapshot, NewFileSnapshot};
use xsan_protocol::proto::change_roster::Change;
use xsan_protocol::proto::{self, Rights, Role};

const fn roster(change: Change) -> Command {
    Command::ChangeRoster(proto::ChangeRoster { change: Some(change) })
}

fn add_bucket(name: &str, store: &str) -> Command {
    let new = proto::CreateBucketRequest { name: name.into(), store: store.into(), ..Default::default() };
    Command::AddBucket(AddBucket {
        stores_max: 0,
        bucket: Some(new),
        created_unix_ms: 1,
        request: 78,
        default_replica_count: 3,
    })
}

fn add_file_system(name: &str) -> Command {
    let file_system = Some(proto::CreateFileSystemRequest {
        name: name.into(),
        policy: "default".into(),
        ..Default::default()
    });
    Command::AddFileSystem(AddFileSystem {
        file_system,
        created_unix_ms: 1,
        request: 79,
        default_replica_count: 3,
        stores_max: 0,
    })
}

/// Adds a bucket and a file system. Their volumes use an existing pool with three replicas.
pub fn fill(state: &mut ClusterState) {
    state.apply(&add_bucket("photos", ""));
    state.apply(&add_file_system("home"));
}

/// Each command of the catalog, for a state after `fill`.
pub fn commands(state: &ClusterState) -> Vec<Command> {
    let (bucket, store) = (state.catalog().buckets[0].id, state.catalog().buckets[0].store);
    let home = state.catalog().file_system("home").expect("`fill` has added it").id;
    let client = proto::VolumeClient {
        node: 1,
        token: 1,
        owner: "web".into(),
        pid: 7,
        run: 8,
        standing: 0,
        writer: 0,
    };
    let snapshots =
        Some(proto::SnapshotRules { rules: vec![proto::SnapshotRule { every_ms: 3_600_000, keep: 2 }] });
    let hourly = proto::PolicyChange { name: "default".into(), snapshots, ..Default::default() };
    vec![
        add_bucket("logs", "logs"),
        add_file_system("work"),
        Command::SetQuota(proto::SetTenantQuotaRequest {
            prefix: "v".into(),
            used_bytes_max: Some(7),
            names_max: Some(99),
            ..Default::default()
        }),
        Command::MarkQuota(proto::MarkQuota { prefix: "v".into(), used_bytes_max: 7, is_full: true }),
        Command::RemoveQuota(proto::DeleteTenantQuotaRequest { prefix: "v".into() }),
        Command::RemoveBucket(proto::RemoveBucketRequest { bucket, store: 0 }),
        Command::RemoveObjectStore(RemoveObjectStore { store }),
        Command::AddKey(proto::AccessKey {
            name: "backup".into(),
            access_key: "XSANKEY".into(),
            secret_key: "secret".into(),
            buckets: vec!["photos*".into()],
            created_unix_ms: 5,
            ..Default::default()
        }),
        Command::RemoveKey(RemoveKey { access_key: "XSANKEY".into() }),
        Command::SetMetaProcess(proto::MetaProcess {
            node: 2,
            run: 3,
            address: "10.0.0.2:9001".into(),
            s3_address: "10.0.0.2:9000".into(),
            s3_has_tls: false,
        }),
        Command::Appoint(Appoint { store, replaces: store, node: 2 }),
        Command::FenceGateway(proto::FenceGatewayRequest { store, node: 1 }),
        Command::RemoveFileSystem(proto::DeleteFileSystemRequest { store: home, ..Default::default() }),
        Command::BeginFileSnapshot(NewFileSnapshot {
            name: "home@a".into(),
            created_unix_ms: 5,
            request: 6,
            is_scheduled: false,
        }),
        Command::OpenFileSnapshot(NewFileSnapshot {
            name: "home@a".into(),
            created_unix_ms: 5,
            request: 7,
            is_scheduled: false,
        }),
        Command::CloseFileSnapshot(proto::ResignRequest { store: home, appointment: 9 }),
        Command::RemoveFileSnapshot(KnownFileSnapshot { store: home, data_snapshot: 7 }),
        Command::RollBackFileSystem(KnownFileSnapshot { store: home, data_snapshot: 7 }),
        Command::SetStorePolicy(SetStorePolicy { store, policy: "capacity".into(), related: true }),
        Command::AddClient(proto::command::ClientOfVolume { volume: 1, client: Some(client.clone()) }),
        Command::ForgetClient(proto::command::ClientOfVolume { volume: 1, client: Some(client) }),
        Command::Reschedule(Box::new(proto::command::Reschedule {
            command: Some(Box::new(Command::ChangePolicy(hourly).into())),
            unix_ms: 5,
            delete_snapshots: vec![2],
        })),
        Command::OnLiveNodes(Box::new(proto::command::OnLiveNodes {
            command: Some(Box::new(add_file_system("near").into())),
            down: vec![3],
        })),
        Command::BeyondQuota(Box::new(proto::command::BeyondQuota {
            command: Some(Box::new(add_file_system("beyond").into())),
        })),
        roster(Change::Begin(proto::SecureClusterRequest {
            networks: vec![proto::AllowedNetwork {
                network: "10.0.0.0/24".into(),
                rights: Some(Rights::of(Role::Viewer)),
            }],
            nodes: state.map().nodes.keys().map(|node| node.0).collect(),
            ..Default::default()
        })),
        roster(Change::Enrol(proto::NodeKey { node: 1, key: "a1".repeat(32), ..Default::default() })),
        roster(Change::AddUser(proto::User {
            name: "alice".into(),
            rights: Some(Rights::of(Role::Operator)),
            ..Default::default()
        })),
    ]
}
