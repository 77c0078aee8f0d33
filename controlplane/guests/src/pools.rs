//! Keeps the pools of this host usable: starts xsan-pool when a pool needs it, and pools that libvirt has deactivated.
//!
//! xsan-pool must outlive the node, because open files break when it ends.
//! So it gets a unit of its own under systemd, and a session of its own elsewhere.
//! The file `DATA_DIR/pool-directory` names its directory, because libvirtd starts after it.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use xsan_control_raft::trial::Real;
use xsan_protocol::health::Check;

use super::Guests;
use super::disks::mounted_roots;
use super::findings::Lasting;
use super::libvirt::{self, LibvirtError};
use super::messages::{LibvirtPool, Request};

const INTERVAL: Duration = Duration::from_secs(1);
/// Wait before a server or a pool is started again. An operator may be about to replace or remove it.
const RESTART_PAUSE: Duration = Duration::from_secs(5);
/// How long a new server may take to show a pool.
const START_WAIT: Duration = Duration::from_secs(10);
const START_POLL: Duration = Duration::from_millis(20);
const UNIT: &str = "xsan-pool.service";

impl Guests {
    /// The directory in which this host has its pools, if it has had any.
    pub fn pool_root(&self) -> Option<PathBuf> {
        let path = fs::read(self.data_dir.join("pool-directory")).ok()?;
        Some(OsString::from_vec(path).into()).filter(|path: &PathBuf| path.is_absolute())
    }

    fn remember_root(&self, root: &Path) -> io::Result<()> {
        if self.pool_root().as_deref() == Some(root) {
            return Ok(());
        }
        let (new, path) = (self.data_dir.join("pool-directory.new"), self.data_dir.join("pool-directory"));
        fs::write(&new, root.as_os_str().as_encoded_bytes())?;
        File::open(&new)?.sync_all()?;
        fs::rename(new, path)
    }

    /// Whether xsan-pool runs for this node. It locks this file.
    fn has_server(&self) -> bool {
        let file = File::open(self.data_dir.join("pool.lock"));
        file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// Defines and starts a pool at libvirt. Starts xsan-pool first, unless it runs. Returns whether nothing has changed.
    pub async fn define_pool(&self, _: Real, name: &str, directory: &Path) -> Result<bool, LibvirtError> {
        let not_served = |reason: String| LibvirtError::NotServed { directory: directory.to_owned(), reason };
        let root = directory.parent().filter(|_| directory.is_absolute() && directory.ends_with(name));
        let root =
            root.ok_or_else(|| not_served("the path must be absolute, and end with the pool's name".into()))?;
        // A host without libvirtd needs no server.
        libvirt::call::<Option<super::messages::Guest>>(Request::Describe {
            guest: name.into(),
            with_backing: false,
        })
        .await?;
        let (mut server, had_server) = (None, self.has_server());
        if !had_server {
            server = self.start_server(root).await.map_err(|error| not_served(error.to_string()))?;
        } else if !mounted_roots().is_empty() && !mounted_roots().iter().any(|mounted| mounted == root) {
            return Err(not_served(format!(
                "it serves {}; name that with --directory",
                mounted_roots()[0].display()
            )));
        }
        // libvirt would take an empty directory of the host for the pool.
        let is_served = async {
            while !mounted_roots().iter().any(|mounted| mounted == root)
                || tokio::fs::metadata(directory).await.is_err()
            {
                if let Some(status) = server.as_mut().and_then(|server| server.try_wait().ok()?) {
                    return Err(format!("it has ended with {status}; the log of the node has the reason"));
                }
                sleep(START_POLL).await;
            }
            Ok(())
        };
        let late = |_| not_served("it does not start; its log has the reason".to_owned());
        timeout(START_WAIT, is_served).await.map_err(late)?.map_err(not_served)?;
        self.remember_root(root)
            .map_err(|error| not_served(format!("{}: {error}", self.data_dir.display())))?;
        let request = Request::DefinePool { name: name.to_owned(), directory: directory.to_owned() };
        // The xsan-libvirt of release 0.4.0 answers with null.
        Ok(libvirt::call::<Option<bool>>(request).await? == Some(true) && had_server)
    }

    /// Starts xsan-pool. Returns its process, unless systemd has it.
    async fn start_server(&self, root: &Path) -> io::Result<Option<Child>> {
        tracing::info!(directory = %root.display(), "starting xsan-pool");
        let program = libvirt::program("xsan-pool").into_os_string();
        let data_dir = std::path::absolute(&self.data_dir)?;
        let line = [program, "--data-dir".into(), data_dir.into(), "--directory".into(), root.into()];
        // systemd kills all processes of a unit when it stops.
        if std::env::var_os("INVOCATION_ID").is_some() && Path::new("/run/systemd/system").exists() {
            let quiet = |command: &mut Command| command.stdin(Stdio::null()).stdout(Stdio::null()).status();
            if quiet(Command::new("systemctl").args(["start", "--no-block", UNIT]).stderr(Stdio::null()))
                .await?
                .success()
            {
                return Ok(None);
            }
            let properties =
                ["Type=notify", "OOMPolicy=continue", "Before=libvirtd.service libvirt-guests.service"];
            let mut command = Command::new("systemd-run");
            command.args(["--no-block", "--collect", "--unit", UNIT]);
            let status =
                quiet(command.args(properties.map(|one| format!("--property={one}"))).args(&line)).await?;
            return if status.success() {
                Ok(None)
            } else {
                Err(io::Error::other(format!("systemd-run: {status}")))
            };
        }
        let mut command = Command::new(&line[0]);
        command.args(&line[1..]).stdin(Stdio::null()).stdout(Stdio::null());
        // SAFETY: the code between fork and exec calls only setsid(2), which is async-signal-safe.
        unsafe { command.pre_exec(|| Ok(rustix::process::setsid().map(drop)?)) };
        command.spawn().map(Some)
    }

    pub(super) async fn keep_pools(self) {
        let (mut lasting, mut starting) = (Lasting::default(), HashMap::new());
        // After a boot, the server starts at once.
        let mut server_due = Instant::now();
        loop {
            let (state, report, mut problems) = (self.handle.state(), self.report(), Vec::new());
            let pools: Vec<&LibvirtPool> = report.iter().flat_map(|report| &report.host.pools).collect();
            let root = self.pool_root().or_else(|| self.adopt_root(&pools));
            let is_ours = |pool: &&LibvirtPool| {
                root.as_ref().is_some_and(|root| pool.directory == root.join(&pool.name))
                    && state.pool_parent(&pool.name).is_some()
            };
            let has_server = root.is_some() && self.has_server();
            if has_server {
                server_due = Instant::now() + RESTART_PAUSE;
            } else if let Some(root) = root.as_ref().filter(|_| state.pool_parents().next().is_some()) {
                let message = format!("xsan-pool does not serve {}", root.display());
                problems.push((
                    Check::PoolServerDown,
                    format!("node {}", state.node_name(self.handle.node())),
                    message,
                ));
                if Instant::now() >= server_due {
                    server_due = Instant::now() + RESTART_PAUSE;
                    if let Err(error) = self.start_server(root).await {
                        tracing::warn!(%error, "xsan-pool does not start");
                    }
                }
            }
            let inactive: Vec<&LibvirtPool> =
                pools.into_iter().filter(|pool| !pool.is_active).filter(is_ours).collect();
            starting.retain(|name: &String, task: &mut JoinHandle<()>| {
                let is_due =
                    has_server && inactive.iter().any(|pool| pool.name == *name && pool.has_autostart);
                if !is_due {
                    task.abort();
                }
                is_due && !task.is_finished()
            });
            for pool in inactive {
                problems.push((
                    Check::PoolInactive,
                    format!("libvirt pool {}", pool.name),
                    "it is inactive".into(),
                ));
                if has_server && pool.has_autostart {
                    starting
                        .entry(pool.name.clone())
                        .or_insert_with(|| tokio::spawn(start_pool(pool.name.clone())));
                }
            }
            lasting.update(&self.findings, problems, INTERVAL);
            sleep(INTERVAL).await;
        }
    }

    /// Finds the directory of a server that an operator has started for pools of an earlier release.
    fn adopt_root(&self, pools: &[&LibvirtPool]) -> Option<PathBuf> {
        if pools.is_empty() || !self.has_server() {
            return None;
        }
        let has_pool = |root: &PathBuf| pools.iter().any(|pool| pool.directory == root.join(&pool.name));
        mounted_roots().into_iter().find(has_pool).filter(|root| self.remember_root(root).is_ok())
    }
}

async fn start_pool(name: String) {
    sleep(RESTART_PAUSE).await;
    match libvirt::call::<()>(Request::StartPool { name: name.clone() }).await {
        Ok(()) => tracing::warn!(pool = name, "started a libvirt pool that was inactive"),
        Err(error) => tracing::warn!(pool = name, %error, "an inactive libvirt pool does not start"),
    }
}
