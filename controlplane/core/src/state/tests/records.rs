//! The encoding of the state, of commands and of replies.

use super::*;
use crate::state::command::{Appoint, RemoveKey, RemoveObjectStore, SetStorePolicy};
use crate::state::command::{KnownFileSnapshot, NewFileSnapshot};

#[test]
fn records_and_images_give_the_same_state() {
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
            home_delay: Some(Duration::from_secs(90)),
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

#[test]
fn commands_and_replies_survive_their_encoding() {
    let state = {
        let mut state = cluster();
        state.apply(&new_volume("vm", 1));
        state
    };
    let group = any_group(&state);
    let scrub = proto::ScrubWish { deep: true, unix_ms: 6 };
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
    let commands = [
        new_node("a", 1),
        started(1, 2, true),
        new_volume("v", 3),
        Command::StoreFailed(StoreFailed { node: 1, incarnation: 2, store: 3 }),
        Command::DataFlushed(proto::command::DataFlushed { node: 1, incarnation: 2 }),
        Command::SetVoting(proto::command::SetVoting { node: 1, voting: 2 }),
        Command::Recover(proto::command::Recover {
            node: 1,
            log_end: Some(Default::default()),
            clusters: vec![7],
        }),
        Command::Rejoin(proto::RejoinRequest {
            node: 2,
            instance: 3,
            log_end: Some(Default::default()),
            founding: 7,
        }),
        Command::CreatePolicy(crate::sample::bulk(4, 2)),
        Command::ChangeKeepers(proto::command::ChangeKeepers {
            changes: vec![proto::command::KeeperChange {
                group: 1,
                expected_epoch: 2,
                keepers: vec![proto::Keeper { node: 3, store: 4, position: 5, incoming: true }],
            }],
        }),
        Command::RestoreMinimum(proto::command::RestoreMinimum { pool: 1 }),
        Command::SetAddress(proto::command::SetAddress {
            node: 1,
            address: "fd00::9".into(),
            control_port: 81,
        }),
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
        Command::RetireVolume(proto::command::RetireVolume { volume: 1, unix_ms: 2 }),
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
        Command::SetDistrust(proto::Distrust {
            links: vec![proto::DistrustedLinks { from: 1, control: vec![2], data: vec![2, 3], meta: vec![] }],
            isolated: vec![1],
        }),
        Command::SetWrittenCount(proto::command::SetWrittenCount { node: 1, replica_count: 3 }),
        Command::GrowVolume(proto::command::GrowVolume { volume: 1 }),
        Command::SetNeededFiles(proto::command::SetNeededFiles {
            volume: 1,
            files: vec!["p/base".into()],
            unread_since: 9,
        }),
        Command::MarkHeaderUnread(proto::command::MarkHeaderUnread { volume: 1 }),
        Command::SetClientAddresses(proto::command::SetClientAddresses {
            node: 1,
            addresses: vec!["10.1.0.1".into()],
        }),
        Command::AcceptLoss(proto::command::AcceptLoss { volumes: vec![3], groups: vec![7] }),
        Command::RecordDamage(proto::command::RecordDamage {
            groups: vec![proto::GroupDamage { group: 7, blocks: vec![proto::LostPages::default()] }],
        }),
        Command::AddClient(proto::command::ClientOfVolume { volume: 1, client: Some(client.clone()) }),
        Command::ForgetClient(proto::command::ClientOfVolume { volume: 1, client: Some(client) }),
        Command::Reschedule(Box::new(proto::command::Reschedule {
            command: Some(Box::new(Command::ChangePolicy(hourly).into())),
            unix_ms: 5,
            delete_snapshots: vec![2],
        })),
        Command::OnLiveNodes(Box::new(proto::command::OnLiveNodes {
            command: Some(Box::new(new_volume("v", 3).into())),
            down: vec![3],
        })),
        Command::BeyondQuota(Box::new(proto::command::BeyondQuota {
            command: Some(Box::new(new_volume("w", 3).into())),
        })),
        Command::LeaveFamily(proto::command::LeaveFamily { volume: 3, policy: "capacity".into() }),
        Command::DropLayers(proto::command::DropLayers {
            layers: vec![proto::Layer { lineage: 1, layer: 2, parent: None }],
        }),
        Command::MoveHome(proto::command::MoveHome { lineage: 1, home: 2 }),
        Command::ChangeGroupCount(proto::command::ChangeGroupCount { pool: 1, group_count: 1024 }),
        Command::MoveToSuccessors(proto::command::MoveToSuccessors { lineages: vec![1, 2] }),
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
        sample::add_bucket("photos", "gold", "cold"),
        sample::add_file_system("home", "gold"),
        Command::RemoveBucket(proto::RemoveBucketRequest { bucket: 7, store: 0 }),
        Command::MarkLocks(proto::MarkLocksRequest { store: 7 }),
        Command::SetQuota(proto::SetTenantQuotaRequest {
            prefix: "web-".into(),
            names_max: Some(0),
            ..Default::default()
        }),
        Command::MarkQuota(proto::MarkQuota { prefix: "web-".into(), used_bytes_max: 7, is_full: true }),
        Command::RemoveQuota(proto::DeleteTenantQuotaRequest { prefix: "web-".into() }),
        Command::RemoveObjectStore(RemoveObjectStore { store: 8 }),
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
        Command::Appoint(Appoint { store: 8, replaces: 8, node: 2 }),
        Command::FenceGateway(proto::FenceGatewayRequest { store: 8, node: 1 }),
        Command::RemoveFileSystem(proto::DeleteFileSystemRequest { store: 9, ..Default::default() }),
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
        Command::CloseFileSnapshot(proto::ResignRequest { store: 9, appointment: 9 }),
        Command::RemoveFileSnapshot(KnownFileSnapshot { store: 9, data_snapshot: 7 }),
        Command::RollBackFileSystem(KnownFileSnapshot { store: 9, data_snapshot: 7 }),
        Command::SetStorePolicy(SetStorePolicy { store: 8, policy: "capacity".into(), related: true }),
        Command::SetWebhook(proto::Webhook {
            name: "a".into(),
            url: "http://a.test".into(),
            token: "b".into(),
        }),
        Command::EndNvmePaths(proto::command::EndNvmePaths { nodes: vec![1] }),
        Command::ChangeMirror(Box::new(proto::MirrorCommand {
            id: 1,
            step: Some(proto::mirror_command::Step::TakePoint(2)),
            ..Default::default()
        })),
        Command::ConfirmNvme(proto::command::ConfirmNvme { version: 9 }),
        Command::RemoveWebhook(proto::DeleteWebhookRequest { name: "a".into() }),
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
