//! A host of Kubernetes without Kubernetes: xsan-csi, its two servers, and the calls that kubelet and the sidecars make.

use std::collections::HashMap;
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use xsan_csi::proto::controller_client::ControllerClient;
use xsan_csi::proto::node_client::NodeClient;
use xsan_csi::proto::volume_capability::Access;
use xsan_csi::proto::{self, AccessMode, CapacityRange, Mode, VolumeAtPath, VolumeCapability};
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::Running;
use xsan_tests::support::wait::{Look, until};

pub const MIB: i64 = 1 << 20;

pub fn raw(mode: Mode) -> VolumeCapability {
    let access_mode = Some(AccessMode { mode: mode.into() });
    VolumeCapability { access: Some(Access::Block(proto::Empty {})), access_mode }
}

pub fn mounted(fs_type: &str, mode: Mode) -> VolumeCapability {
    let mount = proto::MountAccess { fs_type: fs_type.into(), ..Default::default() };
    VolumeCapability { access: Some(Access::Mount(mount)), ..raw(mode) }
}

pub const fn at_least(required_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes, limit_bytes: 0 })
}

pub fn policy(name: &str) -> HashMap<String, String> {
    [("policy".to_owned(), name.to_owned())].into()
}

pub fn request(name: &str, size_bytes: i64, capability: &VolumeCapability) -> proto::CreateVolumeRequest {
    let (name, capabilities) = (name.to_owned(), vec![capability.clone()]);
    proto::CreateVolumeRequest {
        name,
        capacity_range: at_least(size_bytes),
        capabilities,
        ..Default::default()
    }
}

/// A volume, as a claim uses it.
#[derive(Clone, Debug)]
pub struct Claim {
    pub id: String,
    pub capability: VolumeCapability,
}

impl Claim {
    pub fn used_as(&self, capability: VolumeCapability) -> Self {
        Self { id: self.id.clone(), capability }
    }
}

pub struct Host {
    pub directory: PathBuf,
    cluster_directory: PathBuf,
    data_dir: PathBuf,
    runtime: Runtime,
    driver: Option<Running>,
    servers: Vec<Running>,
}

fn wait_for(what: &str, is_there: impl Fn() -> bool) {
    let look = || Ok(if is_there() { Look::Done(()) } else { Look::NotYet("it is missing".into()) });
    until(what, SETTLE_DEADLINE, look).unwrap();
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

impl Host {
    /// Starts only the driver. It asks the first node, because only that has a local socket.
    pub fn of_controller(cluster: &Cluster, index: usize) -> Self {
        let cluster_directory = cluster.directory().canonicalize().unwrap();
        let directory = cluster_directory.join(format!("csi-{index}"));
        fs::create_dir_all(directory.join("bin")).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let data_dir = cluster.node(index).data_dir.clone();
        let mut host =
            Self { directory, cluster_directory, data_dir, runtime, driver: None, servers: Vec::new() };
        host.restart_driver();
        host
    }

    pub fn start(cluster: &Cluster, index: usize) -> Self {
        let mut host = Self::of_controller(cluster, index);
        host.restart_servers();
        host
    }

    /// Programs in the host's `bin` hide those of the system.
    fn spawn(&self, mut command: Command, socket: &str) -> Running {
        let log = fs::File::options().create(true).append(true).open(self.directory.join("csi.log")).unwrap();
        command.env("XSAN_RUN_DIR", self.cluster_directory.join("run")).stderr(log);
        command.env("PATH", format!("{}/bin:/usr/sbin:/usr/bin:/sbin:/bin", self.directory.display()));
        let running = Running::start(&mut command).unwrap();
        wait_for(socket, || UnixStream::connect(self.directory.join(socket)).is_ok());
        running
    }

    pub fn restart_driver(&mut self) {
        self.driver.take().iter_mut().for_each(|driver| driver.kill().unwrap());
        let mut command = Command::new(program("xsan-csi"));
        command.args(["driver", "--node-id", "host", "--socket"]).arg(self.directory.join("csi.sock"));
        command.arg("--directory").arg(&self.directory).arg("--registry").arg(&self.directory);
        self.driver = Some(self.spawn(command, "xsan@csi.sock"));
    }

    /// Kills and starts xsan-pool and `xsan-csi mounts`.
    pub fn restart_servers(&mut self) {
        self.servers.drain(..).for_each(|mut server| server.kill().unwrap());
        let pools = self.directory.join("pools");
        let (mut pool, mut mounts) = (Command::new(program("xsan-pool")), Command::new(program("xsan-csi")));
        pool.arg("--data-dir").arg(&self.data_dir).arg("--directory").arg(&pools);
        mounts.args(["mounts", "--data-dir"]).arg(&self.data_dir).arg("--directory").arg(&self.directory);
        self.servers = vec![self.spawn(pool, "csi.sock"), self.spawn(mounts, "mounts.sock")];
        wait_for("the mount of xsan-pool", || self.mounts().contains(&pools) && fs::read_dir(&pools).is_ok());
    }

    /// Runs calls on a new connection. kubelet sends the socket's path as its authority.
    pub fn call<T>(
        &self,
        socket: &str,
        call: impl AsyncFnOnce(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        let path = text(&self.directory.join(socket));
        let mut endpoint = Endpoint::from_shared(format!("unix://{path}")).unwrap();
        if socket != "csi.sock" {
            endpoint = endpoint.origin(format!("http://{}", path.replace('/', "%2F")).parse().unwrap());
        }
        self.runtime
            .block_on(async { call(endpoint.connect().await.unwrap()).await.map(Response::into_inner) })
    }

    pub fn controller<T>(
        &self,
        call: impl AsyncFnOnce(ControllerClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.call("csi.sock", async |channel| call(ControllerClient::new(channel)).await)
    }

    fn node<T>(
        &self,
        call: impl AsyncFnOnce(NodeClient<Channel>) -> Result<Response<T>, Status>,
    ) -> Result<T, Status> {
        self.call("csi.sock", async |channel| call(NodeClient::new(channel)).await)
    }

    pub fn create(&self, request: proto::CreateVolumeRequest) -> Result<proto::Volume, Status> {
        self.controller(async |mut client| client.create_volume(request).await)
            .map(|reply| reply.volume.unwrap())
    }

    pub fn claim(&self, request: proto::CreateVolumeRequest) -> Claim {
        Claim { capability: request.capabilities[0].clone(), id: self.create(request).unwrap().volume_id }
    }

    pub fn delete(&self, id: &str) -> Result<(), Status> {
        let request = proto::DeleteVolumeRequest { volume_id: id.into() };
        self.controller(async |mut client| client.delete_volume(request).await).map(drop)
    }

    pub fn snapshot(&self, volume: &str, name: &str) -> Result<proto::Snapshot, Status> {
        let request = proto::CreateSnapshotRequest {
            source_volume_id: volume.into(),
            name: name.into(),
            ..Default::default()
        };
        self.controller(async |mut client| client.create_snapshot(request).await)
            .map(|reply| reply.snapshot.unwrap())
    }

    pub fn delete_snapshot(&self, id: &str) {
        let request = proto::DeleteSnapshotRequest { snapshot_id: id.into() };
        self.controller(async |mut client| client.delete_snapshot(request).await).unwrap();
    }

    /// Enlarges a volume that is published.
    pub fn expand(&self, claim: &Claim, size_bytes: i64) {
        let (volume_id, capacity_range) = (claim.id.clone(), at_least(size_bytes));
        let request = proto::ExpandRequest { volume_id: volume_id.clone(), capacity_range };
        let reply =
            self.controller(async |mut client| client.controller_expand_volume(request).await).unwrap();
        assert_eq!(reply.capacity_bytes, size_bytes);
        if reply.node_expansion_required {
            let request =
                proto::NodeExpandRequest { volume_id, path: text(&self.target(claim)), capacity_range };
            let reply = self.node(async |mut client| client.node_expand_volume(request).await).unwrap();
            assert_eq!(reply.capacity_bytes, size_bytes);
        }
    }

    fn staging(&self, claim: &Claim) -> PathBuf {
        self.directory.join(format!("staged {}", claim.id.replace('/', "-")))
    }

    /// The path at which a pod gets the volume.
    pub fn target(&self, claim: &Claim) -> PathBuf {
        self.directory.join(format!("pod {}", claim.id.replace('/', "-")))
    }

    pub fn stage(&self, claim: &Claim) -> Result<(), Status> {
        fs::DirBuilder::new().create(self.staging(claim)).ok();
        let request = proto::StageRequest {
            volume_id: claim.id.clone(),
            staging_path: text(&self.staging(claim)),
            capability: Some(claim.capability.clone()),
            ..Default::default()
        };
        self.node(async |mut client| client.node_stage_volume(request).await).map(drop)
    }

    pub fn publish(&self, claim: &Claim, target: &Path, readonly: bool) -> Result<(), Status> {
        let request = proto::PublishRequest {
            volume_id: claim.id.clone(),
            staging_path: text(&self.staging(claim)),
            target_path: text(target),
            capability: Some(claim.capability.clone()),
            readonly,
            ..Default::default()
        };
        self.node(async |mut client| client.node_publish_volume(request).await).map(drop)
    }

    pub fn unpublish(&self, claim: &Claim, target: &Path) {
        let request = VolumeAtPath { volume_id: claim.id.clone(), path: text(target) };
        self.node(async |mut client| client.node_unpublish_volume(request).await).unwrap();
        assert!(!target.exists());
    }

    pub fn unstage(&self, claim: &Claim) -> Result<(), Status> {
        let request = VolumeAtPath { volume_id: claim.id.clone(), path: text(&self.staging(claim)) };
        self.node(async |mut client| client.node_unstage_volume(request).await).map(drop)
    }

    /// Makes the calls for the start of a pod, each twice. Returns the pod's path.
    pub fn start_pod(&self, claim: &Claim) -> PathBuf {
        (0..2).for_each(|_| self.stage(claim).unwrap());
        (0..2).for_each(|_| self.publish(claim, &self.target(claim), false).unwrap());
        self.target(claim)
    }

    pub fn stop_pod(&self, claim: &Claim) {
        (0..2).for_each(|_| self.unpublish(claim, &self.target(claim)));
        (0..2).for_each(|_| self.unstage(claim).unwrap());
    }

    pub fn stats(&self, claim: &Claim) -> Result<proto::VolumeStats, Status> {
        let request = VolumeAtPath { volume_id: claim.id.clone(), path: text(&self.target(claim)) };
        self.node(async |mut client| client.node_get_volume_stats(request).await)
    }

    /// The mounts in the host's directory, oldest first.
    pub fn mounts(&self) -> Vec<PathBuf> {
        let table = fs::read_to_string("/proc/self/mounts").unwrap();
        let paths =
            table.lines().map(|line| PathBuf::from(line.split(' ').nth(1).unwrap().replace("\\040", " ")));
        paths.filter(|path| path.starts_with(&self.directory)).collect()
    }

    /// The loop devices of the host's files.
    pub fn devices(&self) -> Vec<PathBuf> {
        let is_ours = |device: &fs::DirEntry| {
            let file = fs::read_to_string(device.path().join("loop/backing_file"));
            file.is_ok_and(|file| Path::new(&file).starts_with(&self.directory))
        };
        let devices = fs::read_dir("/sys/block").unwrap().flatten().filter(is_ours);
        devices.map(|device| Path::new("/dev").join(device.file_name())).collect()
    }
}

/// Mounts and devices outlive all processes, so a failed test has to remove them.
impl Drop for Host {
    fn drop(&mut self) {
        // Without the servers, nothing below waits for a node.
        (self.driver, self.servers) = (None, Vec::new());
        for device in self.devices() {
            let _ = xsan_tests::support::tools::try_run("losetup", [Path::new("--detach"), &device]);
        }
        for path in self.mounts().iter().rev() {
            let _ = Command::new("umount").args(["--lazy", "--no-canonicalize"]).arg(path).status();
        }
    }
}
