//! xsan-csi, called as kubelet and the sidecars of Kubernetes call it. The tests need root, for mounts and loop devices.
//!
//! `tools/kubernetes` runs the Helm chart with real kubelets.

#[path = "csi/host.rs"]
mod host;
#[path = "csi/metadata.rs"]
mod metadata;

use std::fmt::Debug;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use std::thread;

use tonic::{Code, Status};
use xsan_csi::proto::content_source::Kind;
use xsan_csi::proto::registration::InfoRequest;
use xsan_csi::proto::registration::registration_client::RegistrationClient;
use xsan_csi::proto::{self, CreateVolumeRequest, Mode, SourceId};
use xsan_tests::cluster::node::{NodeOptions, Part, Security};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::own_descriptors;
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

use host::{Claim, Host, MIB, mounted, policy, raw, request};

const WRITER: Mode = Mode::SingleNodeWriter;
const WRITERS: Mode = Mode::MultiNodeMultiWriter;
const READERS: Mode = Mode::MultiNodeReaderOnly;

#[track_caller]
fn assert_refused(result: Result<impl Debug, Status>, code: Code, words: &str) {
    let status = result.unwrap_err();
    assert!(status.code() == code && status.message().contains(words), "{status:?}");
}

fn from(kind: fn(SourceId) -> Kind, id: &str, request: CreateVolumeRequest) -> CreateVolumeRequest {
    let source = Some(proto::ContentSource { kind: Some(kind(SourceId { id: id.into() })) });
    CreateVolumeRequest { source, ..request }
}

fn volume_names(cluster: &Cluster) -> Vec<String> {
    let listed = cluster.cli_json(&["volume", "list"]).unwrap();
    listed.as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap().to_owned()).collect()
}

/// Writes the first page of a device or file to stable media.
fn write(path: &Path, byte: u8) -> std::io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    file.write_all_at(&[byte; 4096], 0)?;
    file.sync_all()
}

/// Returns the byte that fills the first page.
fn read(path: &Path) -> u8 {
    let mut page = [0; 4096];
    File::open(path).unwrap().read_exact_at(&mut page, 0).unwrap();
    assert_eq!(page, [page[0]; 4096]);
    page[0]
}

#[test]
fn calls_can_be_repeated_and_objects_deleted_in_any_order() {
    let options =
        NodeOptions { file_size: "256MiB".into(), security: Security::Secure, ..NodeOptions::default() };
    let cluster = Cluster::start_with(2, options).unwrap();
    let host = Host::of_controller(&cluster, 0);
    let ask = async |channel| RegistrationClient::new(channel).get_info(InfoRequest {}).await;
    assert_eq!(
        Path::new(&host.call("xsan@csi.sock", ask).unwrap().endpoint),
        host.directory.join("csi.sock")
    );

    cluster.cli(&["policy", "create", "gold", "--iops-max", "5000"]).unwrap().succeeded().unwrap();
    let policy_of = |id: &str| cluster.cli_json(&["volume", "info", id]).unwrap()["policy"].clone();
    let gold =
        |name: &str| CreateVolumeRequest { parameters: policy("gold"), ..request(name, MIB, &raw(WRITER)) };
    let volume = host.create(gold("a")).unwrap();
    assert_eq!((volume.volume_id.as_str(), volume.capacity_bytes), ("kubernetes/a", MIB));
    assert_eq!(host.create(gold("a")).unwrap(), volume);
    assert_eq!(policy_of("kubernetes/a"), "gold");
    assert_refused(host.create(request("a", 2 * MIB, &raw(WRITER))), Code::AlreadyExists, "1048576 bytes");
    assert_refused(
        host.create(request("a", MIB, &mounted("", WRITERS))),
        Code::AlreadyExists,
        "another type",
    );
    assert_refused(
        host.create(request("b", MIB, &mounted("ext4", WRITERS))),
        Code::InvalidArgument,
        "destroy",
    );
    let unknown = CreateVolumeRequest { parameters: policy("tin"), ..gold("b") };
    assert_refused(host.create(unknown), Code::InvalidArgument, "policy tin");
    let mistyped = CreateVolumeRequest { parameters: [("polcy".into(), "gold".into())].into(), ..gold("b") };
    assert_refused(host.create(mistyped), Code::InvalidArgument, "polcy");
    // A clone that cannot be completed leaves nothing.
    let capacity_range = Some(proto::CapacityRange { required_bytes: 0, limit_bytes: 4096 });
    let small = from(Kind::Volume, "kubernetes/a", CreateVolumeRequest { capacity_range, ..gold("b") });
    assert_refused(host.create(small), Code::OutOfRange, "4096");
    let mut mixed = request("b", MIB, &raw(WRITER));
    mixed.capabilities.push(raw(WRITERS));
    assert_refused(host.create(mixed), Code::InvalidArgument, "only one access mode");
    assert_eq!(volume_names(&cluster), ["kubernetes-pool", "kubernetes/a"]);
    let modify =
        proto::ModifyRequest { volume_id: "kubernetes/a".into(), mutable_parameters: policy("default") };
    host.controller(async |mut client| client.controller_modify_volume(modify).await).unwrap();
    assert_eq!(policy_of("kubernetes/a"), "default");

    // This is the state after a crash in the middle of a clone.
    cluster.cli(&["snapshot", "create", "kubernetes/a@csi-clone.b"]).unwrap().succeeded().unwrap();
    cluster
        .cli(&["volume", "clone", "kubernetes/a@csi-clone.b", "kubernetes/b"])
        .unwrap()
        .succeeded()
        .unwrap();
    let larger = CreateVolumeRequest { capacity_range: host::at_least(2 * MIB), ..gold("b") };
    assert_eq!(host.create(from(Kind::Volume, "kubernetes/a", larger)).unwrap().capacity_bytes, 2 * MIB);
    assert_eq!(policy_of("kubernetes/b"), "gold");
    let empty = host.claim(gold("empty"));
    for source in ["kubernetes/a", "kubernetes/absent"] {
        assert_refused(
            host.create(from(Kind::Volume, source, gold("empty"))),
            Code::AlreadyExists,
            "another source",
        );
    }
    host.delete(&empty.id).unwrap();

    let files = host.claim(request("shared files", 8 * MIB, &mounted("", WRITERS)));
    assert_eq!(host.claim(request("shared files", 8 * MIB, &files.capability)).id, files.id);
    let (first, second) =
        (host.snapshot(&files.id, "one").unwrap(), host.snapshot("kubernetes/a", "two").unwrap());
    assert_eq!(host.snapshot("kubernetes/a", "two").unwrap(), second);
    assert_refused(host.snapshot("kubernetes/b", "two"), Code::AlreadyExists, "kubernetes/a");
    assert_refused(host.snapshot("kubernetes/c", "three"), Code::NotFound, "error 304");
    assert_refused(host.delete(&files.id), Code::FailedPrecondition, "error 389");
    (0..2).for_each(|_| host.delete("kubernetes/a").unwrap());
    let mut starting_token = String::new();
    for wanted in [&first, &second] {
        let request = proto::ListSnapshotsRequest { max_entries: 1, starting_token, ..Default::default() };
        let page = host.controller(async |mut client| client.list_snapshots(request).await).unwrap();
        assert_eq!(page.entries, [proto::SnapshotEntry { snapshot: Some(wanted.clone()) }]);
        starting_token = page.next_token;
    }
    assert_eq!(starting_token, "");
    (0..2).for_each(|_| drop(host.claim(from(Kind::Snapshot, &second.snapshot_id, gold("c")))));
    for snapshot in [&first, &second, &first, &second] {
        host.delete_snapshot(&snapshot.snapshot_id);
    }
    assert_refused(host.create(from(Kind::Snapshot, &second.snapshot_id, gold("d"))), Code::NotFound, "two");
    for id in ["kubernetes/b", "kubernetes/c", &files.id, &files.id, "no id"] {
        host.delete(id).unwrap();
    }
    assert_eq!(volume_names(&cluster), ["kubernetes-pool"]);
    assert_eq!(cluster.cli_json(&["fs", "list"]).unwrap().as_array().unwrap().len(), 0);
}

#[test]
fn pods_keep_their_volumes_while_the_driver_and_the_node_restart() {
    let mut cluster = Cluster::start_small(2).unwrap();
    let (mut here, there) = (Host::start(&cluster, 1), Host::start(&cluster, 0));
    let device = here.claim(request("device", 8 * MIB, &raw(WRITER)));
    let ext4 = here.claim(request("ext4", 16 * MIB, &mounted("", WRITER)));
    let xfs = here.claim(request("xfs", MIB, &mounted("xfs", WRITER)));
    let files = here.claim(request("files", MIB, &mounted("", WRITERS)));
    let claims = [&device, &ext4, &xfs, &files];
    let data = |host: &Host, claim: &Claim| {
        let target = host.target(claim);
        if target.is_dir() { target.join("data") } else { target }
    };
    for claim in claims {
        here.start_pod(claim);
        write(&data(&here, claim), 1).unwrap();
    }
    assert_eq!(read(&there.start_pod(&files).join("data")), 1);
    let reader = here.directory.join("reader");
    here.publish(&ext4, &reader, true).unwrap();
    assert_eq!(write(&reader.join("data"), 9).unwrap_err().kind(), ErrorKind::ReadOnlyFilesystem);
    assert_refused(here.publish(&xfs, &reader, true), Code::AlreadyExists, "another volume");
    here.unpublish(&ext4, &reader);
    assert_refused(here.unstage(&device), Code::FailedPrecondition, "still mounted");
    let snapshot = here.snapshot(&ext4.id, "mounted").unwrap().snapshot_id;
    let earlier_files =
        Claim { id: here.snapshot(&files.id, "earlier").unwrap().snapshot_id, ..files.clone() };

    here.restart_driver();
    cluster.stop_node(1).unwrap();
    thread::scope(|scope| {
        let write_alone = |path: &Path| own_descriptors().and_then(|()| write(path, 2));
        let writers =
            claims.map(|claim| data(&here, claim)).map(|path| scope.spawn(move || write_alone(&path)));
        cluster.restart(1).unwrap();
        writers.into_iter().for_each(|writer| writer.join().unwrap().unwrap());
    });

    let total = |host: &Host, claim: &Claim| host.stats(claim).unwrap().usage[0].total;
    let mut full = File::create(here.target(&files).join("large")).unwrap();
    let filled = full.write_all(&vec![1; 2 << 20]).and_then(|()| full.sync_all());
    assert_eq!(filled.unwrap_err().kind(), ErrorKind::QuotaExceeded);
    drop(full);
    for (claim, size, usable) in [(&device, 12, 12), (&xfs, 400, 330), (&files, 4, 4)] {
        assert!(total(&here, claim) < usable * MIB);
        here.expand(claim, size * MIB);
        assert!(total(&here, claim) >= usable * MIB, "{:?}", here.stats(claim));
    }

    // Clones are mounted beside their origins. A reader needs the journal replayed, and a larger clone grows.
    let clones = [
        (here.claim(from(Kind::Snapshot, &snapshot, request("ro", 0, &mounted("", READERS)))), 1),
        (here.claim(from(Kind::Volume, &ext4.id, request("large", 64 * MIB, &ext4.capability))), 2),
        (here.claim(from(Kind::Volume, &xfs.id, request("twin", 0, &xfs.capability))), 2),
    ];
    for (clone, byte) in &clones {
        assert_eq!(read(&here.start_pod(clone).join("data")), *byte);
    }
    assert!(total(&here, &clones[1].0) > 48 * MIB);
    assert_eq!(read(&there.start_pod(&clones[0].0).join("data")), 1);
    there.stop_pod(&clones[0].0);
    clones.iter().for_each(|(clone, _)| here.stop_pod(clone));
    assert_eq!(read(&here.start_pod(&earlier_files).join("data")), 1);
    here.stop_pod(&earlier_files);
    here.delete_snapshot(&earlier_files.id);

    let shared = here.claim(request("shared", MIB, &raw(WRITERS)));
    let (first, second) = (here.start_pod(&shared), there.start_pod(&shared));
    write(&first, 5).unwrap();
    assert_eq!(read(&second), 5);
    [&here, &there].iter().for_each(|host| host.stop_pod(&shared));

    for claim in claims {
        here.stop_pod(claim);
        assert_refused(here.stats(claim), Code::NotFound, "not mounted");
        there.start_pod(claim);
        assert_eq!(read(&data(&there, claim)), 2);
        there.stop_pod(claim);
        there.delete(&claim.id).unwrap();
    }
    for host in [&here, &there] {
        assert_eq!((host.mounts(), host.devices()), (vec![host.directory.join("pools")], Vec::new()));
    }
}

/// This mkfs runs a command in the middle of its work.
fn stage_with_mkfs(host: &Host, claim: &Claim, command: &str) -> Result<(), Status> {
    let mkfs = host.directory.join("bin/mkfs.ext4");
    fs::write(&mkfs, format!("#!/bin/sh\nfor last; do :; done\necho half >\"$last\"\n{command}\n")).unwrap();
    fs::set_permissions(&mkfs, fs::Permissions::from_mode(0o755)).unwrap();
    let result = host.stage(claim);
    fs::remove_file(&mkfs).unwrap();
    result
}

/// The driver ends during mkfs. Another host must not take its output for data.
fn interrupt_mkfs(host: &mut Host, claim: &Claim) {
    stage_with_mkfs(host, claim, "kill -KILL $PPID").unwrap_err();
    host.restart_driver();
    host.unstage(claim).unwrap();
}

#[test]
fn only_an_empty_volume_is_formatted_and_a_failed_stage_is_replaced() {
    let cluster = Cluster::start_small(2).unwrap();
    let (mut here, there) = (Host::start(&cluster, 0), Host::start(&cluster, 1));
    let volume = here.claim(request("a", 16 * MIB, &mounted("ext4", WRITER)));
    assert_refused(here.stage(&volume.used_as(mounted("", READERS))), Code::FailedPrecondition, "nothing");

    interrupt_mkfs(&mut here, &volume);
    write(&there.start_pod(&volume).join("data"), 1).unwrap();
    there.stop_pod(&volume);
    assert_refused(
        here.stage(&volume.used_as(mounted("xfs", WRITER))),
        Code::FailedPrecondition,
        "holds ext4",
    );
    assert_eq!(read(&here.start_pod(&volume).join("data")), 1);

    // The data of a raw device has no signature, and follows an interrupted mkfs.
    let other = here.claim(request("b", 16 * MIB, &volume.capability));
    interrupt_mkfs(&mut here, &other);
    let device = other.used_as(raw(WRITER));
    write(&here.start_pod(&device), 7).unwrap();
    here.stop_pod(&device);
    assert_refused(there.stage(&other), Code::FailedPrecondition, "other data");
    assert_eq!(read(&there.start_pod(&device)), 7);

    // The next stage formatted an image that was restored after such a mkfs.
    let [restored, failed] = ["c", "d"].map(|name| here.claim(request(name, 16 * MIB, &volume.capability)));
    interrupt_mkfs(&mut here, &restored);
    let image = fs::read(there.directory.join("pools").join(&volume.id)).unwrap();
    let file = File::options().write(true).open(there.directory.join("pools").join(&restored.id)).unwrap();
    file.write_all_at(&image, 0).and_then(|()| file.sync_all()).unwrap();
    drop(file);
    assert_eq!(read(&there.start_pod(&restored).join("data")), 1);
    assert_refused(stage_with_mkfs(&here, &failed, "exit 1"), Code::Internal, "mkfs.ext4");
    there.start_pod(&there.claim(from(Kind::Volume, &failed.id, request("e", 16 * MIB, &volume.capability))));

    // A file system that had given up after an I/O error counted as healthy, and the next pod got it.
    for kind in ["ext4", "xfs"] {
        let claim = here.claim(request(kind, 16 * MIB, &mounted(kind, WRITER)));
        let target = here.start_pod(&claim);
        write(&target.join("data"), 3).unwrap();
        assert!(!here.stats(&claim).unwrap().condition.unwrap().abnormal);
        run("xfs_io", ["-x", "-c", "shutdown", target.to_str().unwrap()]).unwrap();
        assert!(here.stats(&claim).unwrap().condition.unwrap().abnormal, "{kind}");
        here.unpublish(&claim, &target);
        here.publish(&claim, &target, false).unwrap();
        assert_eq!(read(&target.join("data")), 3);
        write(&target.join("data"), 4).unwrap();

        // A driver that ends during a replay for a reader leaves such a stage. It kept other readers out for good.
        here.unpublish(&claim, &target);
        let reader = claim.used_as(mounted(kind, READERS));
        for host in [&here, &there] {
            assert_eq!(read(&host.start_pod(&reader).join("data")), 4);
        }
        [&here, &there].iter().for_each(|host| host.stop_pod(&reader));
    }

    // After the end of xsan-pool, the next pod gets a new device. The first one must have ended.
    here.restart_servers();
    assert!(here.stats(&volume).unwrap().condition.unwrap().abnormal);
    let next = here.directory.join("next");
    assert_refused(here.publish(&volume, &next, false), Code::FailedPrecondition, "delete the pods");
    here.unpublish(&volume, &here.target(&volume));
    here.publish(&volume, &next, false).unwrap();
    assert_eq!(read(&next.join("data")), 1);
}

#[test]
fn a_silent_host_is_fenced_before_another_one_gets_its_volume() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let (mut old, new) = (Host::start(&cluster, 1), Host::start(&cluster, 0));
    let volume = new.claim(request("a", 8 * MIB, &raw(WRITER)));
    let abandoned = new.claim(request("b", 8 * MIB, &raw(WRITER)));
    let path = old.start_pod(&volume);
    write(&path, 1).unwrap();
    write(&old.start_pod(&abandoned), 1).unwrap();
    // The lock needs no process of the driver, and a live host keeps it.
    old.restart_driver();
    assert_refused(new.stage(&volume), Code::FailedPrecondition, "error 306 VolumeAttached");
    assert_refused(new.delete(&volume.id), Code::FailedPrecondition, "node-002");

    cluster.avoid(1);
    let paused = cluster.pause(1, Part::All).unwrap();
    // This write waits until the host is back.
    let late = thread::spawn(move || write(&path, 3));
    let repeat = |what: &str, call: &dyn Fn() -> Result<(), Status>| {
        let look = || Ok(call().map_or_else(|status| Look::NotYet(status.to_string()), Look::Done));
        until(what, SETTLE_DEADLINE, look).unwrap();
    };
    repeat("the fence", &|| new.stage(&volume));
    assert_eq!(read(&new.start_pod(&volume)), 1);
    write(&new.target(&volume), 2).unwrap();
    repeat("the deletion of a dead host's volume", &|| new.delete(&abandoned.id));
    assert!(!late.is_finished());
    paused.resume();
    assert_eq!(late.join().unwrap().unwrap_err().raw_os_error(), Some(libc::EIO));
    assert!(old.stats(&volume).unwrap().condition.unwrap().abnormal);
    assert!(!new.stats(&volume).unwrap().condition.unwrap().abnormal);

    // The fence outlasts the new owner.
    new.stop_pod(&volume);
    write(&old.target(&volume), 4).unwrap_err();
    old.stop_pod(&volume);
    old.stop_pod(&abandoned);
    assert_eq!(read(&old.start_pod(&volume)), 2);
}

/// A cluster has at most 64 file systems, and had as many shared claims.
#[test]
fn claims_are_directories_of_one_file_system() {
    let cluster = Cluster::start_small(2).unwrap();
    let host = Host::start(&cluster, 0);
    let request = |name: &str| {
        let parameters = [("fileSystem".to_owned(), "claims".to_owned())].into();
        proto::CreateVolumeRequest {
            parameters,
            ..request(name, MIB, &mounted("", Mode::MultiNodeMultiWriter))
        }
    };
    let claims =
        Vec::from_iter((0..100).chain([0]).map(|number| host.claim(request(&format!("pvc-{number}")))));
    assert_eq!([&claims[0].id, &claims[100].id], ["fs:claims:/pvc-0"; 2]);
    let pods = [0, 1].map(|index| host.start_pod(&claims[index]));
    fs::create_dir(pods[0].join("in")).unwrap();
    std::os::unix::fs::symlink("/pvc-1", pods[0].join("in/link")).unwrap();
    fs::write(pods[1].join("kept"), "kept").unwrap();
    let write = || fs::write(pods[0].join("in/file"), vec![1; 2 << 20]);
    assert_eq!(write().unwrap_err().raw_os_error(), Some(libc::EDQUOT));
    host.expand(&claims[0], 4 * MIB);
    write().unwrap();
    assert_eq!(host.snapshot(&claims[0].id, "first").unwrap_err().code(), tonic::Code::InvalidArgument);
    assert_eq!(host.delete(&claims[0].id).unwrap_err().code(), Code::FailedPrecondition);
    claims[..2].iter().for_each(|claim| host.stop_pod(claim));
    (0..2).for_each(|_| host.delete(&claims[0].id).unwrap());
    assert_eq!(cluster.run("file ls claims:/").unwrap().lines().count(), 99);
    assert_eq!(cluster.run("file cat claims:/pvc-1/kept").unwrap(), "kept");
    drop(host);
    cluster.stop().unwrap();
}

/// Both calls succeeded, and both objects stayed for good.
#[test]
fn two_controllers_delete_a_claim_and_its_snapshot_at_once() {
    let cluster = Cluster::start_small(2).unwrap();
    let hosts = [0, 1].map(|index| Host::of_controller(&cluster, index));
    for round in 0..10 {
        let volume = hosts[0].claim(request(&format!("v{round}"), MIB, &raw(WRITER))).id;
        let snapshot = hosts[1].snapshot(&volume, &format!("s{round}")).unwrap().snapshot_id;
        thread::scope(|scope| {
            scope.spawn(|| hosts[0].delete(&volume).unwrap());
            thread::sleep(std::time::Duration::from_millis(round));
            hosts[1].delete_snapshot(&snapshot);
        });
        assert_eq!(volume_names(&cluster), ["kubernetes-pool"], "round {round}");
    }
}

/// The repetition of a call that had failed with error 329 found the snapshot, and called it ready.
#[test]
fn a_snapshot_is_ready_only_on_stable_media() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.run("policy create one --replica-count 1").unwrap();
    let host = Host::of_controller(&cluster, 0);
    let volume = host
        .claim(CreateVolumeRequest { parameters: policy("one"), ..request("a", 1024 * MIB, &raw(WRITER)) });
    cluster.run("snapshot create kubernetes/a@unanswered").unwrap();
    cluster.stop_node(2).unwrap();
    assert_refused(host.snapshot(&volume.id, "unanswered"), Code::Unavailable, "error 329");
    cluster.restart(2).unwrap();
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    assert!(host.snapshot(&volume.id, "unanswered").unwrap().ready_to_use);
}

/// kubelet changed every file of a shared file system, and `discard` kept that from being mounted.
#[test]
fn the_group_of_a_pod_gets_its_own_volume_and_only_a_new_shared_one() {
    let cluster = Cluster::start_small(2).unwrap();
    let host = Host::start(&cluster, 0);
    let outside = cluster.directory().join("outside");
    write(&outside, 1).unwrap();
    let owner = |path: &Path| fs::metadata(path).map(|found| (found.gid(), found.mode() & 0o7777)).unwrap();
    let untouched = owner(&outside);
    for (name, mode, wanted) in
        [("own", WRITER, [(6, 0o2775), (6, 0o660)]), ("shared", WRITERS, [(5, 0o2775), (5, 0o600)])]
    {
        let in_group = |group: &str| {
            let (volume_mount_group, mount_flags) = (group.to_owned(), vec!["discard".to_owned()]);
            let mount = proto::MountAccess { volume_mount_group, mount_flags, ..Default::default() };
            proto::VolumeCapability {
                access: Some(proto::volume_capability::Access::Mount(mount)),
                ..raw(mode)
            }
        };
        let claim = host.claim(request(name, 16 * MIB, &in_group("5")));
        let root = host.start_pod(&claim);
        fs::create_dir(root.join("in")).and_then(|()| write(&root.join("in/file"), 1)).unwrap();
        fs::set_permissions(root.join("in/file"), fs::Permissions::from_mode(0o600)).unwrap();
        std::os::unix::fs::symlink(&outside, root.join("link")).unwrap();
        if mode == WRITER {
            write(&root.join("immutable"), 1).unwrap();
            run("chattr", ["+i", &root.join("immutable").display().to_string()]).unwrap();
        }
        host.stop_pod(&claim);
        let root = host.start_pod(&claim.used_as(in_group("6")));
        assert_eq!([owner(&root), owner(&root.join("in/file"))], wanted);
        host.stop_pod(&claim);
    }
    assert_eq!(owner(&outside), untouched);
}

/// A guest that was started elsewhere got the late writes of its first host. A disk that it kept open was lost to pods.
#[test]
fn the_shared_disk_of_a_kubevirt_guest_migrates_and_is_fenced() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let (first, second) = (Host::start(&cluster, 0), Host::start(&cluster, 1));
    let disk = first.claim(request("vm", 8 * MIB, &raw(WRITERS)));
    let source = first.start_pod(&disk);
    let path = second.start_pod(&disk);
    write(&source, 1).unwrap();
    first.stop_pod(&disk);
    assert_eq!(read(&path), 1);

    let device = fs::read_link(second.directory.join("devices/kubernetes:vm")).unwrap();
    let guest = File::open(device).unwrap();
    second.unpublish(&disk, &path);
    assert_refused(second.unstage(&disk), Code::Internal, "still has it open");
    second.start_pod(&disk);
    drop(guest);
    write(&path, 2).unwrap();

    cluster.avoid(1);
    let paused = cluster.pause(1, Part::All).unwrap();
    let late = thread::spawn(move || write(&path, 4));
    let stage = || Ok(first.stage(&disk).map_or_else(|status| Look::NotYet(status.to_string()), Look::Done));
    until("the fence", SETTLE_DEADLINE, stage).unwrap();
    assert_eq!(read(&first.start_pod(&disk)), 2);
    write(&source, 3).unwrap();
    paused.resume();
    assert_eq!(late.join().unwrap().unwrap_err().raw_os_error(), Some(libc::EIO));
    first.stop_pod(&disk);
    assert_eq!(read(&first.start_pod(&disk)), 3);
}

#[test]
fn a_device_that_is_published_read_only_refuses_writes() {
    let cluster = Cluster::start_small(2).unwrap();
    let host = Host::start(&cluster, 0);
    let claim = host.claim(request("a", 8 * MIB, &raw(WRITER)));
    let (writer, reader) = (host.start_pod(&claim), host.directory.join("reader"));
    write(&writer, 1).unwrap();
    (0..2).for_each(|_| host.publish(&claim, &reader, true).unwrap());
    write(&reader, 2).unwrap_err();
    assert_eq!([read(&reader), read(&writer)], [1, 1]);
    host.expand(&claim, 16 * MIB);
    assert_eq!(fs::read(&reader).unwrap().len() as i64, 16 * MIB);
    host.unpublish(&claim, &writer);
    assert_refused(host.unstage(&claim), Code::FailedPrecondition, "reader");
    host.unpublish(&claim, &reader);
    host.unstage(&claim).unwrap();
    host.delete(&claim.id).unwrap();
}
