//! The command line of xsan-csi, and the sockets of its services.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use tonic::transport::server::Router;
use xsan_client::{Address, ControlClient, Options};
use xsan_common::config::NodeConfig;
use xsan_common::logging::{self, LoggingError};
use xsan_common::net::sockets;
use xsan_common::process::exit;
use xsan_protocol::error::Code;

use crate::controller::Controller;
use crate::identity::{Identity, Registration};
use crate::mounts::{self, Mounts};
use crate::node::{Host, Node};
use crate::proto::Empty;
use crate::proto::controller_server::ControllerServer;
use crate::proto::identity_client::IdentityClient;
use crate::proto::identity_server::IdentityServer;
use crate::proto::mounts::mounts_server::MountsServer;
use crate::proto::node_server::NodeServer;
use crate::proto::registration::registration_server::RegistrationServer;
use crate::proto::snapshot_metadata_server::SnapshotMetadataServer;

const DIRECTORY: &str = "/run/xsan-csi";
/// kubelet sends this path as the authority of HTTP/2, with `%2F` for each slash. That is valid only before an `@`.
const REGISTRATION_SOCKET: &str = "xsan@csi.sock";

/// Gives Kubernetes the volumes and file systems of an XSAN cluster.
///
/// The Helm chart runs these commands, on hosts with a node.
#[derive(Debug, Parser)]
#[command(name = "xsan-csi", version)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serve the Container Storage Interface. This process may end at any time without harm to pods
    Driver(Driver),
    /// Run xsan-mount for the driver. File systems of pods break when this process is killed
    Mounts {
        /// Directory of the driver
        #[arg(long, value_name = "DIR", default_value = DIRECTORY)]
        directory: PathBuf,
        /// Data directory of this host's node
        #[arg(long, value_name = "DIR", default_value = "/var/lib/xsan")]
        data_dir: PathBuf,
    },
    /// Exit with 0 if a driver is ready
    Probe {
        /// Socket of the driver
        #[arg(long, value_name = "PATH")]
        socket: PathBuf,
    },
}

#[derive(Debug, clap::Args)]
struct Driver {
    /// Socket on which the driver listens
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Pool of new volumes, which is created if it is missing. The names of new file systems begin with it too
    #[arg(long, value_name = "NAME", default_value = "kubernetes", value_parser = crate::ids::pool)]
    pool: String,
    /// Name of this host in Kubernetes. With it, the driver also mounts volumes, and needs root
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Directory that the driver shares with xsan-csi mounts. xsan-pool must serve its subdirectory "pools"
    #[arg(long, value_name = "DIR", default_value = DIRECTORY)]
    directory: PathBuf,
    /// Register with kubelet, in its directory plugins_registry. kubelet must see --socket at the same path
    #[arg(long, value_name = "DIR", requires = "node_id")]
    registry: Option<PathBuf>,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Logging(#[from] LoggingError),
    #[error("xsan-csi cannot create its threads or signal handlers: {0}")]
    System(#[from] io::Error),
    #[error("{}: {source}", path.display())]
    Socket { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Directory(#[from] crate::error::Error),
    #[error("{}: {reason}", socket.display())]
    NotReady { socket: PathBuf, reason: &'static str },
}

impl Failure {
    fn code(&self) -> Code {
        match self {
            Self::Logging(error) => error.code(),
            Self::System(error) => exit::code_of(error, Code::HostShort),
            Self::Socket { source, .. } if source.kind() == io::ErrorKind::AddrInUse => Code::AddressInUse,
            Self::Socket { .. } | Self::Directory(_) => Code::FileUnusable,
            Self::NotReady { .. } => Code::Unreachable,
        }
    }
}

/// Runs a command. A server runs until a signal ends it.
pub fn main(args: Args) -> ExitCode {
    match run(args.command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => exit::daemon_fails(failure.code(), &failure),
    }
}

fn run(command: Command) -> Result<(), Failure> {
    let _log = logging::init(&NodeConfig::default().logging, logging::Process::Node)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let result = runtime.block_on(async {
        match command {
            Command::Driver(driver) => run_driver(driver).await,
            Command::Probe { socket } => probe(socket).await,
            Command::Mounts { directory, data_dir } => {
                let mounts = Mounts::new(data_dir)?;
                let services = Server::builder().add_service(MountsServer::new(mounts.clone()));
                serve(services, &directory.join(mounts::SOCKET)).await?;
                mounts.stop().await;
                Ok(())
            }
        }
    });
    crate::node::finish_growing();
    // A call may wait in the kernel for a node that is away.
    // Its thread would panic if the timers of the runtime ended.
    std::mem::forget(runtime);
    result
}

async fn run_driver(driver: Driver) -> Result<(), Failure> {
    let local = sockets::local_api();
    let client =
        ControlClient::new(vec![Address::of_socket(&local)], Options::default()).with_local_node(local);
    let controller = Controller::new(client.clone(), driver.pool);
    let host = driver.node_id.map(|name| Host::new(name, client, &driver.directory)).transpose()?;
    let services = Server::builder()
        .add_service(IdentityServer::new(Identity(controller.clone())))
        .add_service(SnapshotMetadataServer::new(controller.clone()))
        .add_service(ControllerServer::new(controller))
        .add_optional_service(host.map(|host| NodeServer::new(Node::new(host))));
    let registration = async {
        let Some(registry) = &driver.registry else { return Ok(()) };
        let registration = Registration { endpoint: std::path::absolute(&driver.socket)? };
        let services = Server::builder().add_service(RegistrationServer::new(registration));
        serve(services, &registry.join(REGISTRATION_SOCKET)).await
    };
    // The driver listens before kubelet learns of it.
    tokio::try_join!(biased; serve(services, &driver.socket), registration).map(drop)
}

/// Listens on a socket for root only. Replaces the file that an earlier process has left.
fn listen(path: &Path) -> io::Result<UnixListener> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    if fs::symlink_metadata(path)
        .is_ok_and(|found| std::os::unix::fs::FileTypeExt::is_socket(&found.file_type()))
    {
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o600)).map(|()| listener)
}

/// Serves until SIGTERM or SIGINT, and removes the socket then.
async fn serve(services: Router, path: &Path) -> Result<(), Failure> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let unusable = |source| Failure::Socket { path: path.to_owned(), source };
    let connections = UnixListenerStream::new(listen(path).map_err(unusable)?);
    tracing::info!("listening on {}", path.display());
    tokio::select! {
        result = services.serve_with_incoming(connections) => result.map_err(io::Error::other).map_err(unusable)?,
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    fs::remove_file(path).map_err(unusable)
}

async fn probe(socket: PathBuf) -> Result<(), Failure> {
    let not_ready = |reason| Failure::NotReady { socket: socket.clone(), reason };
    let ask = async {
        let mut client = IdentityClient::connect(format!("unix://{}", socket.display())).await.ok()?;
        client.probe(Empty {}).await.ok()?.into_inner().ready
    };
    let ready = ask.await.ok_or_else(|| not_ready("no driver answers"))?;
    if ready.value { Ok(()) } else { Err(not_ready("the driver is not ready; its log has the reason")) }
}
