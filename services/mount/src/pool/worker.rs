//! The worker: the child process that answers the kernel. It can end at any moment without breaking a file.
//!
//! Its standard input is its channel (`mount`). After an upgrade, the main process of the earlier release starts it,
//! so its arguments must not change.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt;
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::watch;
use xsan_common::config::NodeConfig;
use xsan_common::process::restart::{Policy, Restarts};
use xsan_common::process::{child, notify};
use xsan_common::{host, logging};

use super::Failure;
use super::fs::LibvirtPools;
use super::handles::Handles;
use super::messages;
use super::mount::{self, Mount};
use super::names::Names;
use super::records::{self, Records};
use super::server::Server;

/// Each core that the process may use gets a thread and a loop.
const THREADS_MIN: usize = 2;
const THREADS_MAX: usize = 16;

/// Set for a worker that must end once no file is open. A running one gets SIGUSR1 instead.
const STOPS_VARIABLE: &str = "XSAN_POOL_STOPS";
/// The inherited descriptor of `messages`. An argument would stop the worker of an earlier release.
const MESSAGES_VARIABLE: &str = "XSAN_POOL_MESSAGES";
const STOP_INTERVAL: Duration = Duration::from_millis(100);

/// Runs this process as the worker, until the directory is unmounted or the main process stops.
pub fn run(config: &NodeConfig, server: u64, records: RawFd) -> Result<(), Failure> {
    let threads = std::thread::available_parallelism().map_or(0, usize::from).clamp(THREADS_MIN, THREADS_MAX);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    let _inside = runtime.enter();
    let mut hangup = signal(SignalKind::hangup())?;
    runtime.spawn(async move {
        while hangup.recv().await.is_some() {
            logging::reopen();
        }
    });
    let mut stops = signal(SignalKind::user_defined1())?;
    let records = Records::open(records)?;
    let server = Arc::new(Server::new(config, server)?);
    let names = Names::load(server.client.clone(), config.cluster.node_id.clone(), &records)?;
    runtime.spawn(names.clone().publish_owners().boxed());
    let handles = Handles::load(names.clone(), server, config.cluster.nbd_socket(), &records)?;
    let watched = handles.clone();
    runtime.spawn(async move {
        if std::env::var_os(STOPS_VARIABLE).is_none() {
            stops.recv().await;
        }
        let mut reported = Vec::new();
        loop {
            let open = watched.open_names();
            if open.is_empty() {
                logging::flush();
                std::process::exit(0);
            } else if open != reported {
                tracing::warn!("the stop waits until these files are closed: {}", open.join(", "));
                reported = open;
            }
            tokio::time::sleep(STOP_INTERVAL).await;
        }
    });
    let served = LibvirtPools::new(names, handles.clone(), runtime.handle().clone());
    let messages = match std::env::var(MESSAGES_VARIABLE) {
        Ok(number) => File::options().read(true).write(true).open(format!("/proc/self/fd/{number}"))?,
        // The main process of 0.5.0 has none.
        Err(_) => messages::create_file()?.into(),
    };
    Ok(mount::serve(served, handles, messages, runtime.handle(), threads)?)
}

/// Starts one worker after another. Only the main thread may use it, see [`child::kill_with_parent`].
pub struct Supervisor {
    /// The path at the start. After an upgrade, the new program is there.
    program: PathBuf,
    data_dir: PathBuf,
    server: u64,
    records: OwnedFd,
    messages: OwnedFd,
    hangup: Signal,
    replace: Signal,
}

impl Supervisor {
    pub fn new(data_dir: &Path, server: u64) -> io::Result<Self> {
        Ok(Self {
            program: std::env::current_exe()?,
            data_dir: data_dir.to_owned(),
            server,
            records: records::create_file()?,
            messages: messages::create_file()?,
            hangup: signal(SignalKind::hangup())?,
            replace: signal(SignalKind::user_defined2())?,
        })
    }

    /// Returns when another program has unmounted the directory, or when `stops` is true and no file is open.
    ///
    /// A worker that cannot start is retried without a limit, because giving up would break the files.
    pub async fn run(mut self, mount: &Mount, mut stops: watch::Receiver<bool>) {
        let mut restarts = Restarts::new(Policy::default());
        loop {
            let started = Instant::now();
            match self.run_one(mount, &mut stops).await {
                Ok(None) => continue,
                Ok(Some(status)) if status.success() => return,
                Ok(Some(status)) => {
                    tracing::warn!("the worker ended ({status}); files wait for the next one")
                }
                Err(error) => {
                    tracing::error!("{} does not start: {error}; files wait for it", self.program.display());
                }
            }
            tokio::time::sleep(restarts.on_end(started.elapsed())).await;
        }
    }

    /// Returns how the worker ended, or `None` if the operator asked for a new one.
    async fn run_one(
        &mut self,
        mount: &Mount,
        stops: &mut watch::Receiver<bool>,
    ) -> io::Result<Option<ExitStatus>> {
        let (records, messages) = (self.records.as_raw_fd(), self.messages.as_raw_fd());
        // A package may have taken the place of an installation by hand.
        let program = Some(self.program.clone())
            .filter(|path| path.exists())
            .or_else(|| host::find_program("xsan-pool"));
        let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
        if *stops.borrow_and_update() {
            command.env(STOPS_VARIABLE, "1");
        }
        command.arg("--data-dir").arg(&self.data_dir).stdin(mount.channel()?).kill_on_drop(true);
        command.args([format!("--worker-of={}", self.server), format!("--records={records}")]);
        command.env_remove(notify::SOCKET_VARIABLE).env(MESSAGES_VARIABLE, messages.to_string());
        child::inherit(&mut command, vec![records, messages]);
        child::kill_with_parent(&mut command);
        child::ignore_hangup_at_start(&mut command);
        let mut worker = command.spawn()?;
        let pid = worker.id().expect("nothing has waited for the worker yet");
        tracing::info!(pid, "the worker started");
        let status = loop {
            tokio::select! {
                status = worker.wait() => break Some(status?),
                _ = self.replace.recv() => break worker.kill().await.map(|()| None)?,
                Ok(()) = stops.changed() => child::send(pid, rustix::process::Signal::USR1),
                _ = self.hangup.recv() => {
                    logging::reopen();
                    child::hang_up(pid);
                }
            }
        };
        mount.requeue();
        Ok(status)
    }
}
