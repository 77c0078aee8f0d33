//! xsan-node: creates or joins a node, and keeps its processes running.
//!
//! - `args` parses the command line.
//! - `prepare` checks everything and decides what to start. `entry` brings a new node into its cluster.
//! - `approvals` asks at the terminal of the founder about the nodes that wait.
//! - `peers` lets new nodes start in any order, and keeps a founder from founding twice.
//! - `discovery` announces the node, and finds a member for a join without an address.
//! - `recover` lets xsan-control prepare the data directory after the loss of the majority, or of all data directories.
//! - `identities` prepares the file by which the data process recognises its disks.
//! - `leave` erases the keys and the devices of a node that has left its cluster.
//! - `supervise` runs xsan-control and xsan-data, and xsan-meta once the cluster has objects.
//! - `sockets` keeps the NBD sockets open while the data process restarts.
//! - `ready` detects when the node serves, and `notify` reports that to systemd. `probes` answers over HTTP.
//!
//! Everything runs on the main thread. Only this thread may start the children, see `child::kill_with_parent`.

use std::ffi::OsString;
use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};
use xsan_common::config::NodeConfig;
use xsan_common::host;
use xsan_common::logging::{self, Process, output};
use xsan_common::process::exit::Report;
use xsan_common::process::notify;
use xsan_common::process::restart::Policy;
use xsan_trust::{Directory, Trust};

mod approvals;
mod args;
mod data_dir;
mod discovery;
mod entry;
mod error;
mod identities;
mod leave;
mod peers;
mod ports;
mod prepare;
mod probes;
mod ready;
mod recover;
mod sockets;
mod stop;
mod supervise;

pub use args::Args;
pub use error::NodeError;

use probes::Probes;
use sockets::Sockets;
use supervise::Program;

/// How long the start of the host waits for a node that does not serve, for example without a quorum.
const READY_WAIT: Duration = Duration::from_secs(120);

/// Runs a node until it stops.
pub fn main(args: &Args) -> ExitCode {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result = match runtime {
        Ok(runtime) if std::process::id() == 1 => {
            match runtime.block_on(xsan_common::process::init::run_again_and_reap()) {
                Ok(code) => return ExitCode::from(code),
                Err(error) => Err(NodeError::System(error)),
            }
        }
        Ok(runtime) => runtime.block_on(run(args)),
        Err(error) => Err(NodeError::System(error)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            if logging::is_to_file() {
                tracing::error!(code = error.number(), "{error}");
            }
            logging::flush();
            // The refused child has already written its own numbered error to our stderr.
            match &error {
                NodeError::ChildRefused { program, .. } => {
                    output::note(format_args!("xsan-node stops: {program} cannot run"));
                }
                error => output::notes(Report { code: error.code(), message: error }),
            }
            ExitCode::from(error.exit_code())
        }
    }
}

async fn run(args: &Args) -> Result<(), NodeError> {
    // The signal handlers come first, so that no signal interrupts the creation of the node.
    let mut signals = Signals::new().map_err(NodeError::System)?;
    let mut hangup = signal(SignalKind::hangup()).map_err(NodeError::System)?;
    let (control, data) = (program("xsan-control")?, program("xsan-data")?);
    let plan = prepare::plan(args, prepare::default_file())?;
    // Logging starts before any change. An invalid log filter stops the start here.
    let _log = logging::init(&plan.config.logging, Process::Node)?;
    // `supervise` forwards the signal to the children.
    tokio::spawn(async move {
        while hangup.recv().await.is_some() {
            logging::reopen();
        }
    });
    for warning in &plan.warnings {
        tracing::warn!("{warning}");
    }
    let probes = Probes::default();
    if let Some(address) = args.probe_address {
        probes.listen(address).await?;
    }
    let peers = plan.entry.peers.iter().flat_map(|peer| ["--peers".into(), OsString::from(peer)]);
    let peers: Vec<OsString> = peers.collect();
    let before = NodeConfig::load(&plan.config.cluster.data_dir).ok();
    let prepared = tokio::select! {
        prepared = prepare::carry_out(plan) => prepared?,
        () = signals.stop() => return Ok(()),
    };
    prepared.data_dir.protect();
    prepared.data_dir.protect_file_of(&prepared.config);
    let mut config = prepared.config;
    let programs = [control.path.clone(), data.path.clone()];
    if leave::has_left(&config.cluster.data_dir) {
        return signals.unless_stopped(leave::erase(&data.path, &config)).await;
    }
    if args.recover {
        config = tokio::select! {
            recovered = recover::run(&control.path, &config, args, &peers) => recovered?,
            () = signals.stop() => return Ok(()),
        };
    }
    let backup = args.restore.as_ref().filter(|_| !recover::has_log(&config.cluster.data_dir));
    if let Some(file) = backup {
        let restored = tokio::select! {
            restored = recover::restore([&control.path, &data.path], &config, file, args) => Some(restored),
            () = signals.stop() => None,
        };
        if !matches!(restored, Some(Ok(()))) {
            recover::undo_restore(&config, before.as_ref());
            return restored.unwrap_or(Ok(()));
        }
    }
    identities::prepare(&config, before.as_ref(), args, backup.is_some())?;
    recover::check_devices(&control.path, &config, before.as_ref(), args).await?;
    let cluster = &config.cluster;
    tracing::info!(
        node = %cluster.node_id, id = config.numeric_id.0, cluster = %cluster.cluster_id,
        data_dir = %cluster.data_dir.display(), "xsan-node {} starts", env!("CARGO_PKG_VERSION")
    );
    let arguments = [OsString::from("--data-dir"), cluster.data_dir.clone().into_os_string()];
    let (control, mut data) = (control.with(&[&arguments[..], &peers].concat()), data.with(&arguments));
    data.sockets = Some(Sockets::listen(&config)?);
    let wake = sockets::listen_for_wake(&cluster.data_dir)?;
    let meta = async {
        while wake.accept().await.is_err() {
            tokio::time::sleep(Policy::default().backoff_max).await;
        }
        drop(wake);
        // The start of a missing program fails, and is repeated until the program is installed.
        program("xsan-meta").unwrap_or_else(|_| Program::at("xsan-meta", "xsan-meta".into())).with(&arguments)
    };
    let trust = Directory::of(&cluster.data_dir)
        .mark_stale()
        .and_then(|()| Trust::load(&cluster.data_dir, Vec::new()));
    let trust = trust.map_err(|source| NodeError::DataDir {
        data_dir: Directory::of(&cluster.data_dir).path().into(),
        source,
    })?;
    let (stopping, own) = (config.clone(), trust.clone());
    let stop = supervise::run_on_demand(meta, Policy::default(), async {
        signals.stop().await;
        tokio::select! {
            () = stop::prepare(&stopping, own) => {}
            () = signals.stop() => {}
        }
    });
    let supervised = supervise::run(control, data, Policy::default(), stop);
    let end = tokio::select! {
        end = supervised => end.inspect_err(|error| keep_old_address(error, &config, before)),
        never = report_ready(config.clone(), trust, probes, args.init_cluster) => match never {},
    };
    if let Err(error) = end {
        return signals.unless_stopped(leave::on_end(&programs, &config, error)).await;
    }
    drop(prepared.data_dir);
    Ok(())
}

/// Saves the old address again if xsan-control has refused the new one. Otherwise no later start would work.
fn keep_old_address(error: &NodeError, config: &NodeConfig, before: Option<NodeConfig>) {
    let is_refused =
        matches!(error, NodeError::ChildRefused { message, .. } if message.contains(": cluster.bind_ip: "));
    let moved = before.filter(|before| before.cluster.control_address() != config.cluster.control_address());
    if let Some(Err(error)) = moved.filter(|_| is_refused).map(|before| before.save()) {
        tracing::warn!(code = error.code().number(), "{error}");
    }
}

/// Reports that the node serves, stores this fact in the data directory, and announces the node from then on.
async fn report_ready(mut config: NodeConfig, trust: Trust, probes: Probes, is_founder: bool) -> ! {
    let client = ready::client(&config, trust.clone());
    notify::when_ready(ready::wait(&config, &client), READY_WAIT).await;
    probes.on_serving(client, config.numeric_id.0);
    let line = ready::line(&config);
    tracing::info!("{line}");
    // A closed stdout must not stop the node.
    let mut stdout = std::io::stdout();
    let _ = writeln!(stdout, "{line}").and_then(|()| stdout.flush());
    // The data process has formatted these devices and cleared its list, so this list is cleared too.
    config.established = true;
    config.force_format.clear();
    if let Err(error) = config.save() {
        tracing::warn!(code = error.code().number(), "{error}");
    }
    if is_founder && trust.view().roster.is_secure() {
        let client = ready::client(&config, trust.clone());
        tokio::spawn(async move { approvals::ask(&client).await });
    }
    discovery::announce(&config, &trust).await
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    /// Waits for the error with which the node ends, unless the node is asked to stop before.
    async fn unless_stopped(&mut self, end: impl Future<Output = NodeError>) -> Result<(), NodeError> {
        tokio::select! {
            biased;
            error = end => Err(error),
            () = self.stop() => Ok(()),
        }
    }

    /// Waits until the node is asked to stop.
    async fn stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Finds a program in the directory of xsan-node, else in PATH.
fn program(name: &'static str) -> Result<Program, NodeError> {
    let path = host::find_program(name).ok_or(NodeError::ProgramMissing { name })?;
    Ok(Program::at(name, path))
}

impl Program {
    const fn at(name: &'static str, path: PathBuf) -> Self {
        Self { name, path, arguments: Vec::new(), sockets: None }
    }

    fn with(mut self, arguments: &[OsString]) -> Self {
        self.arguments = arguments.to_vec();
        self
    }
}
