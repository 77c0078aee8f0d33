//! The NVMe driver of Linux in a guest, with nvme-cli, `volume map` and the driver for Kubernetes.
//!
//! `guests::nvme` has the long form, with every fault on every gateway.

use std::collections::HashMap;

use tonic::transport::Endpoint;
use xsan_csi::proto::controller_client::ControllerClient;
use xsan_csi::proto::node_client::NodeClient;
use xsan_csi::proto::volume_capability::Access;
use xsan_csi::proto::{self, AccessMode, CapacityRange, Mode, VolumeAtPath, VolumeCapability};
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::ext4::DEVICE;
use xsan_tests::guests::host::{FORWARDED_PORT, Host};
use xsan_tests::load::nvme::{Controller, Identity, command, gateway, status, status_of};
use xsan_tests::support::wait::{Look, until};

pub const NQN: &str = "nqn.2014-08.org.nvmexpress:uuid:00000000-0000-4000-8000-000000000007";

/// Returns the cluster with the volume `vm`, the guest as host `web`, and the command that connects it.
pub fn start() -> (Cluster, Host, String) {
    // The switch has room for a successor.
    let mut cluster = Cluster::prepare_switched(4, NodeOptions::small(), 1).unwrap();
    cluster.add_nodes(3).unwrap();
    let mut guest = Host::start(&cluster).unwrap();
    guest
        .run(&format!(
            "mkdir -p /etc/nvme; echo {NQN} > /etc/nvme/hostnqn; echo {} > /etc/nvme/hostid",
            &NQN[32..]
        ))
        .unwrap();
    cluster.create_volume("vm", "48MiB", 3).unwrap();
    let added = cluster.cli_json(&["nvme", "host", "add", "web", "--nqn", NQN, "--mutual"]).unwrap();
    cluster.run("nvme export vm --host web").unwrap();
    (cluster, guest, added["command"].as_str().unwrap().to_owned())
}

/// Waits until the guest has three paths, and returns the node of the active one.
pub fn active_node(cluster: &Cluster) -> usize {
    until("three paths", 4 * SETTLE_DEADLINE, || {
        let host = cluster.cli_json(&["nvme", "host", "show", "web"])?;
        let active = cluster.nodes().iter().position(|node| host["active"] == node.name.as_str());
        Ok(active
            .filter(|_| host["standby"][1].is_string())
            .map_or_else(|| Look::NotYet(host.to_string()), Look::Done))
    })
    .unwrap()
}

pub fn grow(cluster: &Cluster, guest: &mut Host) {
    cluster.run("volume resize vm --size 64MiB").unwrap();
    guest.wait(&format!("[ $(blockdev --getsize64 {DEVICE}) = {} ]", 64 << 20)).unwrap();
    guest.run(&format!("resize2fs {DEVICE}")).unwrap();
}

#[test]
fn linux_goes_on_through_a_failover_and_has_reservations_maps_and_claims() {
    let (cluster, mut guest, connect) = start();
    let wrong =
        format!("{} -S $(nvme gen-dhchap-key -n {NQN})", connect.split(" --dhchap-secret ").next().unwrap());
    guest.run(&format!("{wrong}; ! ls /sys/class/nvme/*/subsysnqn")).unwrap();
    assert!(
        cluster.node(0).log_text().unwrap().contains("host web is not authenticated: its secret is wrong")
    );
    guest.run(&connect).unwrap();
    guest.begin_load().unwrap();
    assert_eq!(guest.run(&format!("blockdev --getss --getpbsz {DEVICE}")).unwrap(), "512\n4096");
    cluster.kill_data(active_node(&cluster)).unwrap();
    guest.wait_for_writes().unwrap();
    grow(&cluster, &mut guest);
    guest.end_load().unwrap();
    preempt(&cluster, &mut guest);

    guest.run("xsan-cli volume unmap vm && ! ls /sys/class/nvme/*/subsysnqn").unwrap();
    assert!(guest.try_run("xsan-cli volume map vm").unwrap().1.contains("under the name web"));
    guest.run("echo web > /proc/sys/kernel/hostname").unwrap();
    guest.run("mount $(xsan-cli volume map vm) /mnt && test -s /mnt/a && xsan-cli volume map vm").unwrap();
    for change in ["unmap vm", "map vm --read-only"] {
        assert!(guest.try_run(&format!("xsan-cli volume {change}")).unwrap().1.contains("is in use"));
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/systemd/nvme-host");
    guest
        .run(&format!("echo last > /mnt/b && {script} disconnect && ! ls /sys/class/nvme/*/subsysnqn"))
        .unwrap();
    guest.run("mkdir -p /etc/xsan; echo 'xsan-cli volume map vm' > /etc/xsan/nvme-connect").unwrap();
    guest
        .run(&format!("! findmnt /mnt && {script} connect && mount {DEVICE} /mnt && grep last /mnt/b"))
        .unwrap();
    let refusal = guest.try_run(&format!("umount /mnt && xsan-cli volume unmap vm 7<>{DEVICE}")).unwrap().1;
    assert!(refusal.contains("is in use by process"), "{refusal}");
    guest
        .run(
            "xsan-cli nvme unexport vm --host web && xsan-cli nvme host delete web && xsan-cli volume map vm",
        )
        .unwrap();
    // An installation of nvme-cli makes a new NQN.
    guest
        .run("[ $(cat /sys/class/nvme/*/state | grep -c live) = 3 ] && echo nqn.new > /etc/nvme/hostnqn")
        .unwrap();
    assert!(guest.try_run("xsan-cli volume map vm --host second").unwrap().1.contains("has it already"));
    guest.run("xsan-cli volume map vm && xsan-cli volume unmap vm | grep 'vm unmapped'").unwrap();
    guest.run(&format!("! ls /sys/class/nvme/*/subsysnqn && echo {NQN} > /etc/nvme/hostnqn")).unwrap();
    stage(&cluster, &mut guest);
}

/// The guest takes the reservation of another host, which then takes it back.
fn preempt(cluster: &Cluster, guest: &mut Host) {
    cluster.run("volume set vm --access shared").unwrap();
    let other = Identity::add(cluster, "other").unwrap();
    let id = other.export(cluster, "vm").unwrap();
    let mut other = Controller::active(gateway(cluster, 0), &other).unwrap();
    let mut reserve = |opcode, action: u32, keys: [u64; 2]| {
        other
            .io
            .call(command(opcode, id, &[action | 1 << 8]), keys.map(u64::to_le_bytes).as_flattened(), 0)
            .unwrap();
    };
    let write = format!("dd if=/dev/zero of={DEVICE} bs=512 count=1 oflag=direct");
    reserve(0x0d, 0, [0, 1]);
    reserve(0x11, 0, [1, 0]);
    guest.run(&format!("! {write} && nvme resv-register {DEVICE} --nrkey 2")).unwrap();
    guest
        .run(&format!("nvme resv-acquire {DEVICE} --crkey 2 --prkey 1 --racqa 1 --rtype 1 && {write}"))
        .unwrap();
    assert_eq!(status_of(other.io.write(id, 0, &[1; 512])), Some(status::CONFLICT));
    guest.run(&format!("nvme resv-report {DEVICE} --eds --numd 63 | grep 'rkey *: 2'")).unwrap();
    cluster.run("nvme unexport vm --host other").unwrap();
}

/// A claim of a class with `transport: nvme`. The guest has no node, no xsan-pool and no `xsan-csi mounts`.
fn stage(cluster: &Cluster, guest: &mut Host) {
    let control = cluster.node(0).control;
    guest
        .run(&format!(
            "mkdir -p /run/xsan /run/staged; socat UNIX-LISTEN:/run/xsan/control.sock,fork TCP:{control} &
        xsan-csi driver --node-id web --socket /run/csi.sock 2>/run/csi.log &
        socat TCP-LISTEN:{FORWARDED_PORT},fork UNIX:/run/csi.sock &"
        ))
        .and_then(|_| guest.wait("test -S /run/csi.sock"))
        .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let channel = runtime
        .block_on(Endpoint::from_shared(format!("http://{}", guest.forwarded)).unwrap().connect())
        .unwrap();
    let (mut controller, mut node) = (ControllerClient::new(channel.clone()), NodeClient::new(channel));
    let capability = VolumeCapability {
        access: Some(Access::Mount(proto::MountAccess::default())),
        access_mode: Some(AccessMode { mode: Mode::SingleNodeWriter.into() }),
    };
    let size = |required_bytes| Some(CapacityRange { required_bytes, limit_bytes: 0 });
    let create = proto::CreateVolumeRequest {
        name: "claim".into(),
        capacity_range: size(16 << 20),
        capabilities: vec![capability.clone()],
        parameters: HashMap::from([("transport".into(), "nvme".into())]),
        ..Default::default()
    };
    let proto::Volume { volume_id, context, .. } =
        runtime.block_on(controller.create_volume(create)).unwrap().into_inner().volume.unwrap();
    let (staging_path, capability) = ("/run/staged".to_owned(), Some(capability));
    let stage = proto::StageRequest {
        volume_id: volume_id.clone(),
        staging_path: staging_path.clone(),
        capability: capability.clone(),
        context: context.clone(),
    };
    let publish = proto::PublishRequest {
        volume_id: volume_id.clone(),
        staging_path,
        target_path: "/run/pod".into(),
        capability,
        readonly: false,
        context,
    };
    let at = |path: &str| VolumeAtPath { volume_id: volume_id.clone(), path: path.into() };

    // A connected host keeps the volume. An absent one is fenced.
    let rival = Identity::add(cluster, "rival").unwrap();
    rival.export(cluster, &volume_id).unwrap();
    let connected = Controller::active(gateway(cluster, 0), &rival).unwrap();
    let refusal = runtime.block_on(node.node_stage_volume(stage.clone())).unwrap_err();
    assert!(refusal.message().contains("is in use on rival"), "{refusal}");
    drop(connected);
    guest.wait("xsan-cli nvme host show rival | grep -q 'not connected'").unwrap();
    for check in ["echo kept > /run/pod/file", "grep kept /run/pod/file"] {
        (0..2).for_each(|_| drop(runtime.block_on(node.node_stage_volume(stage.clone())).unwrap()));
        runtime.block_on(node.node_publish_volume(publish.clone())).unwrap();
        guest.run(&format!("findmnt /run/pod | grep /dev/nvme && {check}")).unwrap();
        let (volume_id, capacity_range) = (volume_id.clone(), size(32 << 20));
        runtime
            .block_on(controller.controller_expand_volume(proto::ExpandRequest {
                volume_id: volume_id.clone(),
                capacity_range,
            }))
            .unwrap();
        runtime
            .block_on(node.node_expand_volume(proto::NodeExpandRequest {
                volume_id,
                path: "/run/pod".into(),
                capacity_range,
            }))
            .unwrap();
        runtime.block_on(node.node_unpublish_volume(at("/run/pod"))).unwrap();
        (0..2).for_each(|_| drop(runtime.block_on(node.node_unstage_volume(at("/run/staged"))).unwrap()));
    }

    // The guest of a virtual machine on an absent host must not write beside the next one.
    rival.export(cluster, &volume_id).unwrap();
    let shared = VolumeCapability {
        access: Some(Access::Block(proto::Empty {})),
        access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() }),
    };
    runtime
        .block_on(node.node_stage_volume(proto::StageRequest { capability: Some(shared), ..stage }))
        .unwrap();
    assert!(!cluster.run("nvme list").unwrap().contains("rival"));
    // A boot removes the device and its link.
    guest.run("nvme disconnect-all && find /run -lname 'nvme:*' -delete").unwrap();
    runtime.block_on(node.node_unstage_volume(at("/run/staged"))).unwrap();
    guest.run("rmdir /run/staged").unwrap();
    assert_eq!(cluster.run("nvme list").unwrap().trim(), "no exports");
    let snapshot = proto::CreateSnapshotRequest {
        source_volume_id: volume_id.clone(),
        name: "s".into(),
        ..Default::default()
    };
    let snapshot_id = runtime
        .block_on(controller.create_snapshot(snapshot))
        .unwrap()
        .into_inner()
        .snapshot
        .unwrap()
        .snapshot_id;
    rival.export(cluster, &snapshot_id).unwrap();
    runtime.block_on(controller.delete_snapshot(proto::DeleteSnapshotRequest { snapshot_id })).unwrap();
    runtime.block_on(controller.delete_volume(proto::DeleteVolumeRequest { volume_id })).unwrap();
}
