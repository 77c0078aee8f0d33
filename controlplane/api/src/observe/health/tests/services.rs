//! Findings about what the cluster serves: volumes, guests, buckets, files, mirrors and their tasks.

use super::*;

/// The buckets and file systems of the samples have two replicas, as in earlier releases.
const TWO_REPLICAS: (&str, &str) = ("DEFAULTS_OUTDATED", "policy default");

#[test]
fn two_nodes_that_write_to_one_volume_are_reported() {
    let mut state = state(3, 3);
    for node in 1..=2 {
        let (node, incarnation) = (NodeId(node), Incarnation(u64::from(node)));
        let (volume, owner) = ("vm".to_owned(), String::new());
        state.apply(&Command::Open(Open {
            volume,
            node: node.0,
            incarnation: incarnation.0,
            owner,
            is_local: false,
        }));
        let end = Command::EndOpen(EndOpen { volume: 1, node: node.0, owner: String::new(), granted: true });
        state.apply(&end);
    }
    let written = |nodes: &[u32]| {
        let mut answers = answers(3, &[]);
        for node in nodes {
            let status = &mut answers.get_mut(&NodeId(*node)).expect("the node answers").status;
            status.data.as_mut().expect("data").written_volumes = vec![1];
        }
        answers
    };
    let found = |state: &ClusterState, answers| {
        let status = status::cluster(&sample::survey_of_image(state.image(), sample::roster(), answers));
        Vec::from_iter(status.findings.into_iter().map(|finding| (finding.code, finding.object)))
    };
    let outdated = ("DEFAULTS_OUTDATED", "volumes");
    assert_eq!(found(&state, written(&[2])), pairs(&[outdated]));
    assert_eq!(found(&state, written(&[1, 2])), pairs(&[("SEVERAL_WRITERS", "volume vm"), outdated]));
    state.apply(&Command::SetAccess(SetAccess { volume: 1, access: Access::Shared.to_message() }));
    assert_eq!(found(&state, written(&[1, 2])), []);
}

/// Raft could no longer write its log, and no earlier warning said that the space was running out.
#[test]
fn a_directory_is_reported_before_it_is_full() {
    let state = state(3, 3);
    let check = |free_mib: u64, logs_only, expected: &[&str]| {
        let mut answers = answers(3, &[]);
        let status = &mut answers.get_mut(&NodeId(2)).expect("the node answers").status;
        let path = "/var/lib/xsan".to_owned();
        status.directories = vec![proto::DirectorySpace { path, free_bytes: free_mib << 20, logs_only }];
        let expected: Vec<_> = expected.iter().map(|code| (*code, "node n2")).collect();
        assert_eq!(found(&state, answers), pairs(&expected));
    };
    check(512, false, &[]);
    check(511, false, &["DIRECTORY_NEARFULL"]);
    check(64, false, &["DIRECTORY_NEARFULL"]);
    check(63, false, &["DATA_DIR_FULL"]);
    check(0, true, &["DIRECTORY_NEARFULL"]);
}

/// The process tests `guests::` provoke these problems on a host.
#[test]
fn problems_of_guests_are_reported_for_their_host() {
    for code in ["GUEST_PAUSED", "DISK_DISCONNECTED", "POOL_SERVER_DOWN", "POOL_INACTIVE", "DISK_UNPROTECTED"]
    {
        let mut answers = answers(3, &[]);
        let reported = &mut answers.get_mut(&NodeId(2)).expect("the node answers").status.findings;
        for code in [code, "OF_A_LATER_RELEASE"] {
            reported.push(proto::HostFinding { code: code.into(), object: "x".into(), ..Default::default() });
        }
        assert_eq!(found(&state(3, 3), answers), pairs(&[(code, "x")]));
    }
    let mut state = state(3, 3);
    let hold = proto::Hold { guest: "web".into(), node: 2, run: 7, ..proto::Hold::default() };
    state.apply(&Command::TakeHold(proto::command::TakeHold {
        volume: 1,
        hold: Some(hold),
        ..Default::default()
    }));
    state.apply(&Command::ClaimHolds(proto::command::ClaimHolds { volume: 1, nodes: vec![2] }));
    assert_eq!(found(&state, answers(3, &[])), []);
    state.apply(&Command::EndLockClaim(EndLockClaim { volume: 1, nodes: vec![2], granted: true }));
    assert_eq!(found(&state, answers(3, &[])), pairs(&[("GUEST_REPLACED", "guest web")]));
}

#[test]
fn work_that_stands_still_is_reported() {
    let mut importing = state(3, 3);
    let begin = |state: &mut ClusterState, reported_unix_ms| {
        let kind = proto::TaskKind::Import.into();
        let task = Some(proto::Task { kind, volume: 1, reported_unix_ms, ..proto::Task::default() });
        state.apply(&Command::BeginTask(proto::command::BeginTask { task, ..Default::default() }));
    };
    let mut silent = importing.clone();
    begin(&mut importing, NOW_UNIX_MS - 1000);
    begin(&mut silent, NOW_UNIX_MS - 10_000);
    assert_eq!(found(&importing, answers(3, &[])), []);
    assert_eq!(found(&silent, answers(3, &[])), pairs(&[("VOLUME_INCOMPLETE", "volume vm")]));

    let mut truncating = state(3, 3);
    let shrink = proto::command::ResizeVolume { name: "vm".into(), size_bytes: 512, allow_shrink: true };
    truncating.apply(&Command::ResizeVolume(shrink));
    for (still_ms, expected) in [(1000, &[][..]), (60_000, &[("TASK_STALLED", "volume vm")])] {
        let mut answers = answers(3, &[]);
        let work = proto::WorkProgress { id: "erase-1".into(), percent: 0, still_ms };
        answers.get_mut(&NodeId(1)).expect("the leader answers").status.work.push(work);
        assert_eq!(found(&truncating, answers), pairs(expected));
    }
}

#[test]
fn a_store_without_a_service_and_a_node_without_a_gateway_are_reported() {
    let (mut state, mut answers) = (state(3, 3), answers(3, &[]));
    state.apply(&sample::add_bucket("photos", "", ""));
    let finding =
        proto::HostFinding { code: "GATEWAY_DOWN".into(), object: "xsan-meta".into(), ..Default::default() };
    answers.get_mut(&NodeId(2)).expect("it answers").status.findings.push(finding);
    let expected = [("SERVICE_ABSENT", "object store default"), ("GATEWAY_DOWN", "xsan-meta"), TWO_REPLICAS];
    assert_eq!(found(&state, answers), pairs(&expected));
}

#[test]
fn a_webhook_that_fails_is_reported() {
    let (state, mut answers) = (state(3, 3), answers(3, &[]));
    let (code, object) = ("WEBHOOK_FAILING", "object store default");
    let finding = proto::HostFinding { code: code.into(), object: object.into(), ..Default::default() };
    answers.get_mut(&NodeId(2)).expect("it answers").status.findings.push(finding);
    assert_eq!(Vec::from_iter(found(&state, answers).into_iter().map(|(code, _)| code)), [code]);
}

/// The process tests `s3::each_call_obeys_keys_tenants_and_policies` and `s3::backups_restore_buckets` provoke them.
#[test]
fn a_flawed_rule_and_an_unfinished_restore_of_a_bucket_are_reported() {
    for code in ["BUCKET_RULE_FLAWED", "RESTORE_UNFINISHED"] {
        let (state, mut answers, object) = (state(3, 3), answers(3, &[]), "bucket photos");
        let finding = proto::HostFinding { code: code.into(), object: object.into(), ..Default::default() };
        answers.get_mut(&NodeId(2)).expect("it answers").status.findings.push(finding);
        assert_eq!(found(&state, answers), pairs(&[(code, object)]));
    }
}

#[test]
fn a_store_that_has_lost_data_is_reported() {
    let mut state = state(3, 3);
    state.apply(&sample::add_file_system("home", ""));
    let mut image = state.image();
    image.catalog.as_mut().expect("it has a file system").stores[0].has_lost_data = true;
    let state = ClusterState::from_image(image).expect("a good image");
    let expected =
        [("STORE_DATA_LOST", "file system home"), ("SERVICE_ABSENT", "file system home"), TWO_REPLICAS];
    let (mut found, mut expected) = (found(&state, answers(3, &[])), pairs(&expected));
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
}

#[test]
fn the_reason_for_an_absent_service_decides_the_remedy() {
    let (mut state, mut answers) = (state(3, 3), answers(3, &[]));
    state.apply(&sample::add_file_system("home", ""));
    let (code, object) = ("SERVICE_ABSENT", "file system home");
    assert_eq!(found(&state, answers.clone()), pairs(&[(code, object), TWO_REPLICAS]));
    let finding =
        proto::HostFinding { code: code.into(), object: object.into(), message: "full".into(), error: 202 };
    answers.get_mut(&NodeId(2)).expect("it answers").status.findings.push(finding);
    let status = status::cluster(&survey(&state, answers));
    let absent = status.findings.iter().filter(|one| one.code == code);
    let found = Vec::from_iter(absent.map(|one| (one.message.as_str(), one.remedy.as_str())));
    assert_eq!(found, [("at n2: full", Code::StorageFull.remedy())]);
    assert_eq!((status.object_stores.len(), status.file_systems.len(), status.volume_count), (0, 1, 1));
}

#[test]
fn a_recovery_and_the_problems_of_own_tasks_are_reported() {
    use xsan_control_core::state::command::{Command, Recover};

    let (mut state, mut answers) = (state(3, 3), answers(3, &[2, 3]));
    state.apply(&Command::Recover(Recover { node: 1, log_end: Some(Default::default()), clusters: vec![7] }));
    let own = [
        ("SNAPSHOTS_FAILING", "schedule"),
        ("PAGE_DOWN", "web.port"),
        ("CLUSTER_SPLIT", "recovery"),
        ("FOUNDED_TWICE", "founder"),
        ("DATA_DIR_SLOW", "data directory"),
        ("PROGRAMS_REPLACED", "programs"),
    ];
    let finding = |(code, object): (&str, &str)| proto::HostFinding {
        code: code.into(),
        object: object.into(),
        ..Default::default()
    };
    answers.get_mut(&NodeId(1)).expect("it answers").status.findings.extend(own.map(finding));
    let all = found(&state, answers);
    for expected in pairs(&[&[("NODE_FENCED", "node n2"), ("MINIMUM_LOWERED", "groups")][..], &own].concat())
    {
        assert!(all.contains(&expected), "{expected:?} is not in {all:?}");
    }
}

#[test]
fn a_backup_of_the_state_is_missed_only_if_the_last_one_promised_it() {
    let after = |saves: &[(u64, bool)]| {
        let mut answers = answers(3, &[]);
        for (node, (minutes_ago, follows)) in (1..).zip(saves) {
            let saved = proto::StateSaved { unix_ms: NOW_UNIX_MS - minutes_ago * 60_000, follows: *follows };
            answers.get_mut(&NodeId(node)).expect("the node answers").status.state_saved = Some(saved);
        }
        found(&state(3, 3), answers)
    };
    assert_eq!(after(&[(16, true), (17, false)]), pairs(&[("STATE_BACKUP_STOPPED", "cluster c1")]));
    assert_eq!([after(&[(60, true), (5, true)]), after(&[(60, true), (30, false)])], [[], []]);
}

#[test]
fn an_exclusive_file_of_a_pool_is_reported() {
    let mut state = state(3, 3);
    state.apply(&Command::SetAccess(SetAccess { volume: 1, access: Access::Exclusive.to_message() }));
    assert_eq!(found(&state, answers(3, &[])), []);
    let mut image = state.image();
    image.volumes[0].volume.as_mut().expect("it is complete").name = "images/vm".into();
    let state = ClusterState::from_image(image).expect("a good image");
    assert_eq!(found(&state, answers(3, &[])), pairs(&[("POOL_FILE_EXCLUSIVE", "volume images/vm")]));
}

#[test]
fn a_volume_with_a_group_that_was_given_up_is_reported() {
    let mut state = state(12, 1);
    state.apply(&Command::Attach(Attach { volume: "vm".into(), node: 1, incarnation: 1 }));
    let volume = state.map().volume_named("vm").expect("the sample has it");
    let id = state.map().pools[&volume.pool].group_of(volume.lineage, BlockIndex(0));
    let lost = state.map().groups[&id].members[0].node;
    state.apply(&Command::LeaveNode(LeaveNode { node: lost.0, departure: Departure::Lost.to_message() }));
    let members = Vec::from_iter(state.map().groups.values().flat_map(|group| group.members.clone()));
    let heir = members.into_iter().find(|member| member.node != lost).expect("other nodes stay");
    let (expected, primary) = (state.map().groups[&id].epoch, Some(heir.node));
    let change = GroupChange { group: id, expected, primary, members: vec![heir], settle: false };
    state.apply(&Command::ReconfigureGroups([change].into_iter().collect()));
    let found = found(&state, answers(12, &[lost.0]));
    assert!(found.contains(&pairs(&[("DATA_LOST", "volume vm")])[0]), "{found:?}");
}

#[test]
fn nvme_hosts_without_enough_paths_and_closed_ports_are_reported() {
    let mut state = state(3, 3);
    let host = Some(proto::NvmeHost { name: "web".into(), nqn: "nqn.web".into(), ..Default::default() });
    state.apply(&Command::AddNvmeHost(AddNvmeHost { host, replaces: false, subsystem: "nqn.s".into() }));
    let export = ExportVolume { volume: 1, host: "web".into(), uuid: vec![1; 16], ..Default::default() };
    state.apply(&Command::ExportVolume(export));
    let mut troubled = answers(3, &[]);
    let data = troubled.get_mut(&NodeId(2)).and_then(|answer| answer.status.data.as_mut()).expect("it runs");
    (data.nvme_stranded, data.nvme_problem) = (vec![1], "the port is in use".into());
    let codes = |found: Vec<(String, String)>| {
        Vec::from_iter(found.into_iter().map(|(code, _)| code).filter(|code| code.starts_with("NVME")))
    };
    let mut both = codes(found(&state, troubled));
    both.sort();
    assert_eq!(both, ["NVME_NO_PATH", "NVME_PORT_CLOSED"]);

    let revision = state.nvme().hosts[0].revision;
    for (node, expected) in [(1, &[][..]), (2, &["NVME_ONE_PATH"]), (3, &[])] {
        let portal = state.map().nodes[&NodeId(node)].address.to_string();
        let path = Some(proto::NvmePath { node, portal, address: "192.0.2.1".into(), host_id: Vec::new() });
        let open = proto::nvme_report::Open { serial: 1, host: 1, revision, path, ..Default::default() };
        let open = (node != 2).then_some(open);
        let open = Vec::from_iter(open);
        let report = Some(proto::NvmeReport { port: 4420, last_serial: 1, open, ..Default::default() });
        let incarnation = state.registered(NodeId(node)).expect("it runs").0;
        state.apply(&Command::ReportNvme(ReportNvme { node, incarnation, report }));
        assert_eq!(codes(found(&state, answers(3, &[]))), expected, "node {node}");
    }

    for (address, expected) in [("192.0.2.1", &[][..]), ("192.0.2.2", &["NVME_TWINS"])] {
        let mut all = answers(3, &[]);
        let data = all.get_mut(&NodeId(2)).and_then(|answer| answer.status.data.as_mut()).expect("it runs");
        data.nvme_twins.push(proto::NvmeTwin { host: 1, address: address.into() });
        assert_eq!(codes(found(&state, all)), expected);
    }
    let path = proto::NvmePath {
        node: 2,
        portal: "192.0.2.9".into(),
        address: "192.0.2.1".into(),
        host_id: Vec::new(),
    };
    let open =
        proto::nvme_report::Open { serial: 2, host: 1, revision, path: Some(path), ..Default::default() };
    let report =
        Some(proto::NvmeReport { port: 4420, last_serial: 2, open: vec![open], ..Default::default() });
    let incarnation = state.registered(NodeId(2)).expect("it runs").0;
    state.apply(&Command::ReportNvme(ReportNvme { node: 2, incarnation, report }));
    state.apply(&Command::EndNvmePaths(proto::command::EndNvmePaths { nodes: vec![2] }));
    assert_eq!(codes(found(&state, answers(3, &[]))), ["NVME_PATH_LEFT"]);
}

#[test]
fn mirrors_and_schedules_that_need_an_operator_are_reported() {
    use proto::MirrorRole::{Demoted, Diverged, Primary};
    type Change = fn(&mut proto::Mirror);
    let with_mirror = |change: Change| {
        let content = Some(proto::PointContent { id: 1, created_unix_ms: NOW_UNIX_MS, ..Default::default() });
        let mut mirror = proto::Mirror {
            number: 1,
            name: "db".into(),
            settings: Some(proto::MirrorSettings { late_after_ms: DAY_MS, ..Default::default() }),
            created_unix_ms: NOW_UNIX_MS,
            members: vec![proto::MirrorMember { volumes: vec![1], ..Default::default() }],
            points: vec![proto::MirrorPoint {
                content,
                arrived_unix_ms: NOW_UNIX_MS,
                is_stable: true,
                ..Default::default()
            }],
            seen: Some(proto::MirrorSummary { role: Primary.into(), ..Default::default() }),
            ..Default::default()
        };
        change(&mut mirror);
        let image = proto::StateImage { mirrors: vec![mirror], ..state(3, 3).image() };
        found(&ClusterState::from_image(image).expect("its volume exists"), answers(3, &[]))
    };
    assert_eq!(with_mirror(|_| {}), []);
    let cases: [(&str, Change); 8] = [
        ("MIRROR_DIVERGED", |mirror| mirror.set_role(Diverged)),
        ("MIRROR_NO_PRIMARY", |mirror| mirror.set_role(Demoted)),
        ("MIRROR_LATE", |mirror| (mirror.points, mirror.created_unix_ms) = (Vec::new(), 1)),
        ("MIRROR_FAILING", |mirror| mirror.link_problem = "no answer".into()),
        ("MIRROR_DAMAGED", |mirror| mirror.points[0].is_damaged = true),
        ("MIRROR_PAUSED", |mirror| mirror.settings.get_or_insert_default().is_paused = true),
        ("MIRROR_LEFTOVERS", |mirror| mirror.members[0].has_left = true),
        ("COPY_INCOMPLETE", |mirror| {
            mirror.members[0].backing = Some(proto::Backing { path: "base".into(), file: "pool/base".into() })
        }),
    ];
    for (code, change) in cases {
        assert_eq!(with_mirror(change), pairs(&[(code, "mirror db")]));
    }

    let mut with_file = state(3, 3);
    with_file.apply(&Command::ServePool(ServePool { volume: 1, pool: "vms".into() }));
    with_file.apply(&Command::CreateVolume(
        NewVolume { size_bytes: 1 << 20, request: 99, ..sample::new_volume("vms/own", 3) }.into(),
    ));
    let own_files = vec![with_file.map().volume_named("vms/own").expect("it was created").id.0];
    let mut promoted = proto::Mirror {
        number: 1,
        name: "db".into(),
        settings: Some(proto::MirrorSettings { late_after_ms: DAY_MS, ..Default::default() }),
        created_unix_ms: NOW_UNIX_MS,
        promoted_unix_ms: NOW_UNIX_MS,
        pools: vec!["vms".into()],
        own_files,
        ..Default::default()
    };
    promoted.set_role(Primary);
    let image = proto::StateImage { mirrors: vec![promoted], ..with_file.image() };
    let all = found(&ClusterState::from_image(image).expect("its file exists"), answers(3, &[]));
    assert!(all.contains(&("MIRROR_OUTSIDERS".into(), "mirror db".into())), "{all:?}");

    let plan =
        Some(proto::BackupPlan { name: "nightly".into(), late_after_ms: DAY_MS, ..Default::default() });
    let mut image = state(3, 3).image();
    let schedule = proto::BackupSchedule { plan, problem: "no room".into(), ..Default::default() };
    image.catalog = Some(proto::Catalog { version: 1, backups: vec![schedule], ..Default::default() });
    let mut all = found(&ClusterState::from_image(image).expect("it refers to nothing"), answers(3, &[]));
    all.sort();
    assert_eq!(all, pairs(&["BACKUP_FAILED", "BACKUP_LATE"].map(|code| (code, "backup schedule nightly"))));
}

#[test]
fn a_stopped_erasure_and_a_node_that_waits_are_reported() {
    let mut answers = answers(3, &[]);
    let status = &mut answers.get_mut(&NodeId(2)).expect("it answers").status;
    let erasure =
        |problem: &str| proto::Erasure { device: "/dev/b".into(), percent: 7, problem: problem.into() };
    status.data.as_mut().expect("it runs").erasures = vec![erasure(""), erasure("/dev/b does not exist")];
    status.applicants = vec!["n4".into()];
    let wanted = [("DEVICE_NOT_ERASED", "node n2"), ("NODE_WAITS", "cluster")];
    assert_eq!(found(&state(3, 3), answers), pairs(&wanted));
}

#[test]
fn an_earlier_pool_is_reported_until_it_has_an_owner() {
    let mut state = state(3, 3);
    state.apply(&Command::ServePool(ServePool { volume: 1, pool: "vms".into() }));
    assert_eq!(found(&state, answers(3, &[])), []);
    state.apply(&Command::SetFileOwner(proto::SetFileOwnerRequest { volume: 1, owner: None }));
    assert_eq!(found(&state, answers(3, &[])), pairs(&[("DEFAULTS_OUTDATED", "libvirt pool vms")]));
}

#[test]
fn an_earlier_key_that_reaches_a_tenant_is_reported() {
    let mut state = state(3, 3);
    state.apply(&sample::add_bucket("web-photos", "", ""));
    let rights =
        proto::Rights { role: proto::Role::Tenant.into(), prefix: "web-".into(), ..Default::default() };
    let users = vec![proto::User { name: "web".into(), rights: Some(rights), ..Default::default() }];
    for (name, excludes_tenants) in [("old", None), ("typed", Some(false)), ("new", Some(true))] {
        let (name, access_key, buckets) = (name.to_owned(), name.to_owned(), vec!["*".into()]);
        let key = proto::AccessKey { name, access_key, buckets, excludes_tenants, ..Default::default() };
        state.apply(&Command::AddKey(key));
    }
    let survey = sample::survey_with(&state, proto::Roster { users, ..sample::roster() }, answers(3, &[]));
    let objects = status::cluster(&survey).findings.into_iter().map(|one| one.object);
    assert_eq!(Vec::from_iter(objects.filter(|object| object.starts_with("key "))), ["key old"]);
}

#[test]
fn full_quotas_and_the_warnings_of_disks_are_reported() {
    let (mut state, mut answers, prefix) = (state(3, 3), answers(3, &[]), "web-".to_owned());
    let set = proto::SetTenantQuotaRequest {
        prefix: prefix.clone(),
        used_bytes_max: Some(9),
        ..Default::default()
    };
    state.apply(&Command::SetQuota(set));
    state.apply(&Command::MarkQuota(proto::MarkQuota { prefix, used_bytes_max: 9, is_full: true }));
    let disk = |device: &str| proto::DiskReport {
        device: device.into(),
        media_errors: Some(3),
        ..Default::default()
    };
    answers.get_mut(&NodeId(2)).expect("it answers").status.disks = vec![
        disk("a"),
        proto::DiskReport { warnings: vec!["worn".into()], ..disk("b") },
        proto::DiskReport { is_too_hot: true, ..disk("c") },
    ];
    let mut all = found(&state, answers);
    all.sort();
    assert_eq!(
        all,
        pairs(&[
            ("DISK_FAILING", "device b of node n2"),
            ("DISK_HOT", "device c of node n2"),
            ("QUOTA_FULL", "quota web-")
        ])
    );
}
