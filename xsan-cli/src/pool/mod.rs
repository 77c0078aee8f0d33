//! xsan-pool: serves libvirt pools as directories, in which each file is a volume.
//!
//! It runs beside the node and not below it, because open files break when its main process ends.
//! So that process only keeps the mount. A worker answers the requests, and is replaced if it ends.
//! Names come from the node's control process over gRPC, and data over the node's NBD socket.
//! While one of them restarts, requests wait.
//!
//! - `mount`, `worker`, `records`: the two processes, and the state that a worker leaves to the next
//! - `names`: volumes as files, with their attributes
//! - `file`: the content of one open file
//! - `locks`, `server`, `signals`: locks of byte ranges, which hold on all hosts
//! - `handles`: all open files
//! - `fs`: the kernel's requests

use std::fs::File;
use std::io;
use std::os::fd::RawFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use xsan_nodekit::config::{ConfigError, NodeConfig};
use xsan_nodekit::logging::{self, LoggingError};
use xsan_nodekit::{exit, open_files, random};
use xsan_protocol::error::Code;

mod file;
mod fs;
mod handles;
mod locks;
mod mount;
mod names;
mod records;
mod server;
mod signals;
mod worker;

/// Where the pools of a host are, unless the operator chooses another directory.
pub const DEFAULT_DIRECTORY: &str = "/run/xsan/pools";
/// In the data directory of the node.
const LOCK_FILE: &str = "pool.lock";

const EXAMPLES: &str = "\
Example:
  xsan-pool --data-dir /var/lib/xsan

Each pool is a directory in /run/xsan/pools. xsan-cli libvirt create-pool makes one, and tells libvirt of it.";

/// Serves the libvirt pools of the cluster on this host, as directories.
///
/// Each file is a volume. The program runs beside xsan-node, and must not stop while guests use the files.
/// After an upgrade, SIGUSR2 starts the new program without breaking them.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-pool", version, after_help = EXAMPLES)]
pub struct Args {
    /// Data directory of this host's node
    #[arg(long, value_name = "DIR", default_value = "/var/lib/xsan")]
    data_dir: PathBuf,
    /// Directory that gets a subdirectory for each pool. It is created if it is missing
    #[arg(long, value_name = "DIR", default_value = DEFAULT_DIRECTORY)]
    directory: PathBuf,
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

/// Serves the pools until a signal ends the process.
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
    let server = server::Server::new(config, random::number());
    let workers = worker::Supervisor::new(&args.data_dir, server.number)?;
    let unusable = |source| Failure::Mount { directory: args.directory.clone(), source };
    let mount = mount::Mount::new(&args.directory).map_err(unusable)?;
    // libvirtd starts its pools only once, so it has to wait until the node answers.
    let report_ready = async {
        server.wait_ready().await;
        tracing::info!(directory = %args.directory.display(), "the pools are ready");
        notify_systemd();
        std::future::pending::<std::convert::Infallible>().await
    };
    tokio::select! {
        never = report_ready => match never {},
        () = workers.run(&mount) => return Err(Failure::Unmounted(args.directory.clone())),
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    tracing::info!("stopping; files that are still open break");
    mount.unmount(&args.directory).map_err(unusable)?;
    server.end().await;
    Ok(())
}

/// Locks a file as long as this process runs. A second one would end the locks of the first.
fn lock(path: &Path) -> Result<File, Failure> {
    let fails = |source| Failure::Running { path: path.to_owned(), source };
    let file = File::create(path).map_err(fails)?;
    file.try_lock().map_err(|error| fails(error.into()))?;
    Ok(file)
}

/// Tells systemd that the start is over, if it asked for that.
fn notify_systemd() {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let sent = UnixDatagram::unbound().and_then(|own| own.send_to(b"READY=1", Path::new(&socket)));
    if let Err(error) = sent {
        tracing::warn!(%error, "systemd cannot be told that the pools are ready");
    }
}
