//! Runs `xsan-pool` for one node. It needs root, for the mount.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use tonic::transport::Channel;
use xsan_protocol::proto::cluster_client::ClusterClient;

use crate::cluster::Cluster;
use crate::cluster::node::program;
use crate::support::process::{Handle, Running, child_named};
use crate::support::wait::{Look, until};

const WAIT: Duration = Duration::from_secs(10);

/// Makes one call to the first node, without a command that would also set up libvirt.
pub fn call<T>(
    cluster: &Cluster,
    request: impl AsyncFnOnce(ClusterClient<Channel>) -> Result<T, tonic::Status>,
) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let endpoint =
            tonic::transport::Endpoint::from_shared(format!("http://{}", cluster.node(0).control))?;
        let client = ClusterClient::new(cluster.dialer().channel(&endpoint).await?);
        Ok(tokio::time::timeout(WAIT, request(client)).await??)
    })
}

/// The pools as one host sees them.
#[derive(Debug)]
pub struct Host {
    pub server: Running,
    pub directory: PathBuf,
}

impl Host {
    /// Starts the server, and waits until it reports to its service manager that it is ready.
    pub fn start(cluster: &Cluster, index: usize) -> Result<Self> {
        Self::start_program(cluster, index, &program("xsan-pool"))
    }

    /// Like `start`, with the xsan-pool of another build.
    pub fn start_program(cluster: &Cluster, index: usize, program: &Path) -> Result<Self> {
        let directory = cluster.directory().join(format!("pools-{index}"));
        let notified = cluster.directory().join(format!("notify-{index}"));
        // An earlier server of this host may have left it.
        let _ = fs::remove_file(&notified);
        let systemd = UnixDatagram::bind(&notified)?;
        systemd.set_read_timeout(Some(WAIT))?;
        let mut command = Command::new(program);
        command.arg("--data-dir").arg(&cluster.node(index).data_dir).arg("--directory").arg(&directory);
        command.env("NOTIFY_SOCKET", &notified);
        if let Some(namespace) = cluster.network().namespace(index) {
            namespace.confine(&mut command);
        }
        let server = Running::start(&mut command)?;
        let mut message = [0; 16];
        let length = systemd.recv(&mut message)?;
        ensure!(&message[..length] == b"READY=1", "xsan-pool reported {message:?}");
        Ok(Self { server, directory })
    }

    /// Waits until a process answers the kernel's requests, and returns it.
    pub fn worker(&self) -> Result<Handle> {
        until("the worker of xsan-pool", WAIT, || {
            let worker = child_named(self.server.pid(), "xsan-pool")?;
            Ok(worker.map_or_else(|| Look::NotYet("none runs".into()), Look::Done))
        })
    }

    /// Asks for a new worker, as after an upgrade, and waits until the present one has ended.
    pub fn replace_worker(&self) -> Result<()> {
        let worker = self.worker()?;
        Handle::open(self.server.pid())?.signal(libc::SIGUSR2)?;
        worker.wait_ended(WAIT)
    }

    /// The path of a file in the pool `images`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join("images").join(name)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Files may still be open, so it needs two signals.
        if matches!(self.server.exit_status(), Ok(None)) {
            let _ = Handle::open(self.server.pid()).and_then(|server| server.signal(libc::SIGINT));
        }
        if self.server.terminate(WAIT).is_err() {
            let _ = Command::new("umount").arg("--lazy").arg(&self.directory).status();
        }
    }
}
