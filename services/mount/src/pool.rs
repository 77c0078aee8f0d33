//! xsan-pool: serves libvirt pools as directories, in which each file is a volume.
//!
//! It runs beside the node and not below it, because open files break when its main process ends.
//! So that process only keeps the mount. A worker answers the requests, and is replaced if it ends.
//! Names come from the node's control process over gRPC, and data over the node's NBD socket.
//! While one of them restarts, requests wait.
//!
//! - `mount`, `worker`, `records`, `messages`: the two processes, and the state that a worker leaves to the next
//! - `calls`: calls to the control process, which wait for the node
//! - `names`: volumes as files, with their attributes
//! - `file`: the content of one open file
//! - `tpm`: a file with the state of a TPM, as a directory
//! - `locks`, `server`: locks of byte ranges, which hold on all hosts
//! - `holds`: the holds of guests outside libvirt
//! - `handles`, `scan`: all open files, and those that a program will open next
//! - `channel`, `loops`: the kernel's requests about content
//! - `fs`: its other requests

use std::fs::{File, TryLockError};
use std::io::{self, Write};
use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use xsan_common::config::{ConfigError, NodeConfig, POOL_DIRECTORY};
use xsan_common::host::random;
use xsan_common::logging::{self, LoggingError};
use xsan_common::process::{exit, notify, open_files};
use xsan_protocol::error::Code;

mod calls;
mod channel;
mod file;
mod fs;
mod handles;
mod holds;
mod locks;
mod loops;
mod messages;
mod mount;
mod names;
mod records;
mod scan;
mod server;
mod tpm;
mod worker;

/// In the data directory of the node. The main process locks it, and writes its process id there.
const LOCK_FILE: &str = "pool.lock";
/// In the data directory of the node. The control process writes there which directory its libvirt pools need.
const DIRECTORY_FILE: &str = "pool-directory";
/// How long a start waits for the lock. The control process takes it for a moment, to see whether a server runs.
const LOCK_WAIT: Duration = Duration::from_millis(200);
/// How long systemd waits for the node's answer. Programs wait in the directory after that.
const READY_WAIT: Duration = Duration::from_secs(30);

const EXAMPLES: &str = "\
Example:
  xsan-pool --data-dir /var/lib/xsan

Each pool is a directory in /run/xsan/pools. xsan-cli libvirt create-pool makes one, and tells libvirt of it.";

/// Serves the libvirt pools of the cluster on this host, as directories.
///
/// Each file is a volume. The program runs beside xsan-node.
/// After an upgrade or a new address of the node, SIGUSR2 starts the new program without breaking open files.
/// SIGTERM or SIGINT ends it once no file is open. A second one ends it at once, and breaks them.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-pool", version, after_help = EXAMPLES)]
pub struct Args {
    /// Data directory of this host's node
    #[arg(long, value_name = "DIR", default_value = "/var/lib/xsan")]
    data_dir: PathBuf,
    /// Directory that gets a subdirectory for each pool. It must be empty, and is created if it is missing
    /// [default: that of the last xsan-cli libvirt create-pool, else /run/xsan/pools]
    #[arg(long, value_name = "DIR")]
    directory: Option<PathBuf>,
    /// Run as the worker of the mount with this number
    #[arg(long, hide = true, requires = "records")]
    worker_of: Option<u64>,
    /// Inherited descriptor of the worker's records
    #[arg(long, hide = true, requires = "worker_of")]
    records: Option<RawFd>,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Logging(#[from] LoggingError),
    #[error("xsan-pool cannot create its threads, descriptors or signal handlers: {0}")]
    System(#[from] io::Error),
    #[error("the records of open files cannot be read: {0}; install the previous xsan-pool again")]
    Records(#[from] records::RecordsError),
    #[error("{}: another program has unmounted it; start xsan-pool again", .0.display())]
    Unmounted(PathBuf),
    #[error("{}: {source}; stop the other xsan-pool of this host first", path.display())]
    Running { path: PathBuf, source: io::Error },
    #[error("{}: cannot serve the pools there: {source}", directory.display())]
    Mount { directory: PathBuf, source: io::Error },
}

impl Failure {
    fn code(&self) -> Code {
        match self {
            Self::Config(error) => exit::code_of_config(error),
            Self::Logging(error) => error.code(),
            Self::System(error) => exit::code_of(error, Code::HostShort),
            Self::Running { .. } => Code::PoolServerReplaced,
            Self::Records(_) => Code::Internal,
            Self::Mount { .. } | Self::Unmounted(_) => Code::PoolDirUnusable,
        }
    }
}

/// Serves the libvirt pools until a signal ends the process.
pub fn main(args: &Args) -> ExitCode {
    match run(args) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => exit::daemon_fails(failure.code(), &failure),
    }
}

fn run(args: &Args) -> Result<(), Failure> {
    let config = NodeConfig::load(&args.data_dir)?;
    if let Some((server, records)) = args.worker_of.zip(args.records) {
        let _log = logging::init(&config.logging, logging::Process::Pool)?;
        xsan_common::process::writeback::serve();
        return worker::run(&config, server, records);
    }
    let _log = logging::init(&config.logging, logging::Process::Mount)?;
    let _alone = lock(&config.cluster.data_dir.join(LOCK_FILE))?;
    open_files::raise_limit();
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(keep_mounted(args, &config))
}

async fn keep_mounted(args: &Args, config: &NodeConfig) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let server = server::Server::new(config, random::number())?;
    let workers = worker::Supervisor::new(&args.data_dir, server.number)?;
    let directory = args.directory.clone().unwrap_or_else(|| remembered_directory(&config.cluster.data_dir));
    let unusable = |source| Failure::Mount { directory: directory.clone(), source };
    let mount = mount::Mount::new(&directory).map_err(unusable)?;
    let report_ready = async {
        notify::when_ready(server.wait_ready(), READY_WAIT).await;
        tracing::info!(directory = %directory.display(), "the pools are ready");
        std::future::pending::<!>().await
    };
    let (stop, stops) = watch::channel(false);
    let mut signalled = async || tokio::select! { _ = terminate.recv() => {} _ = interrupt.recv() => {} };
    let stopped_twice = async {
        signalled().await;
        tracing::info!("stopping once no file is open; a second signal breaks open files");
        stop.send_replace(true);
        signalled().await;
    };
    tokio::select! {
        never = report_ready => match never {},
        () = workers.run(&mount, stops) => {}
        () = stopped_twice => tracing::warn!("stopping now; files that are still open break"),
    }
    if !*stop.borrow() {
        return Err(Failure::Unmounted(directory));
    }
    mount.unmount(&directory).map_err(unusable)?;
    // The node may have another address by now.
    server::Server::new(&NodeConfig::load(&args.data_dir)?, server.number)?.end().await;
    Ok(())
}

fn remembered_directory(data_dir: &Path) -> PathBuf {
    let text = std::fs::read_to_string(data_dir.join(DIRECTORY_FILE)).unwrap_or_default();
    text.lines().next().unwrap_or(POOL_DIRECTORY).into()
}

/// Locks a file as long as this process runs. A second one would end the locks of the first.
fn lock(path: &Path) -> Result<File, Failure> {
    let fails = |source| Failure::Running { path: path.to_owned(), source };
    let mut file = File::options().append(true).create(true).open(path).map_err(fails)?;
    let started = Instant::now();
    while let Err(error) = file.try_lock() {
        if !matches!(error, TryLockError::WouldBlock) || started.elapsed() >= LOCK_WAIT {
            return Err(fails(error.into()));
        }
        std::thread::sleep(LOCK_WAIT / 10);
    }
    // Guests need their files even if the disk of the data directory is full.
    if let Err(error) =
        file.set_len(0).and_then(|()| file.write_all(format!("{}\n", std::process::id()).as_bytes()))
    {
        tracing::warn!(%error, "{} lacks the process id", path.display());
    }
    Ok(file)
}
