//! `xsan-control`: the control process of a node. `xsan-node` starts and restarts it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};
use xsan_common::config::NodeConfig;
use xsan_common::logging;
use xsan_common::process::{exit, open_files};
use xsan_control_guests::pause;
use xsan_control_raft::state_machine;
use xsan_protocol::error::Code;

use crate::node::{ControlNode, NodeError, Settings};
use crate::recovery::{self, RecoveryError};

/// The control plane of one XSAN node.
#[derive(Debug, Parser)]
#[command(name = "xsan-control", version)]
struct Arguments {
    /// The node's data directory, prepared by xsan-node.
    #[arg(long)]
    data_dir: PathBuf,
    /// Where the other nodes may be, if their addresses have changed.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    peers: Vec<String>,
    /// Only prepare the data directory, as `xsan-node --recover` describes.
    #[arg(long)]
    recover: bool,
    #[arg(long, requires = "recover")]
    join_address: Option<SocketAddr>,
    /// Only prepare the data directory, as `xsan-node --restore` describes.
    #[arg(long, conflicts_with = "recover")]
    restore: Option<PathBuf>,
    #[arg(long, requires = "restore")]
    accept_missing_data: bool,
    #[arg(long)]
    yes: bool,
    /// Only check the stores that this start of xsan-node would give up.
    #[arg(long)]
    check_devices: bool,
    #[arg(long, requires = "check_devices")]
    lose_only_copy: bool,
    /// Only mark the data directory of this removed node, if it has left in good order.
    #[arg(long)]
    note_departure: bool,
    /// Only pause the protected guests, if the node has ended without a clean stop.
    #[arg(long)]
    pause_guests: bool,
    /// Only end the guests that are paused like that, because the host shuts down.
    #[arg(long, conflicts_with = "pause_guests")]
    end_paused_guests: bool,
}

/// Why the process ends without a signal.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Node(#[from] NodeError),
    #[error("the runtime or its signal handlers could not be created: {0}")]
    System(#[from] std::io::Error),
    #[error("Raft has stopped: its storage failed")]
    Raft,
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    #[error("the cluster has removed this node; the contents of {data_dir} are obsolete")]
    Removed { data_dir: PathBuf },
}

impl Failure {
    fn code(&self) -> Code {
        match self {
            Self::Node(error) => error.code(),
            Self::System(error) => exit::code_of(error, Code::HostShort),
            Self::Raft => Code::DataDirUnusable,
            Self::Recovery(error) => error.code(),
            Self::Removed { .. } => Code::NodeRemoved,
        }
    }
}

pub fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.pause_guests || arguments.end_paused_guests {
        let (count, effect) = match arguments.pause_guests {
            true => (pause::after_stop(&arguments.data_dir), "paused until the node has a lease"),
            false => (pause::end_paused(&arguments.data_dir), "ended, because they were paused"),
        };
        if count > 0 {
            logging::output::note(format_args!("{count} protected guests are {effect}"));
        }
        return ExitCode::SUCCESS;
    }
    let config = match NodeConfig::load(&arguments.data_dir) {
        Ok(config) => config,
        Err(error) => return exit::daemon_fails(exit::code_of_config(&error), &error),
    };
    let _log = match logging::init(&config.logging, logging::Process::Control) {
        Ok(guard) => guard,
        Err(error) => return exit::daemon_fails(error.code(), &error),
    };
    open_files::raise_limit();
    xsan_common::process::writeback::serve();
    xsan_common::process::memory::keep_small();
    suspect_state_after_panic(arguments.data_dir.join("control/state.sled"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let result =
        runtime.map_err(Failure::from).and_then(|runtime| match (&arguments.restore, arguments.recover) {
            _ if arguments.check_devices => Ok(recovery::devices::check(&config, arguments.lose_only_copy)?),
            _ if arguments.note_departure => Ok(recovery::devices::note_departure(&config)?),
            (Some(file), _) => {
                Ok(recovery::reseed::run(config, file, arguments.yes, arguments.accept_missing_data)?)
            }
            (_, true) => Ok(runtime.block_on(recovery::run(
                config,
                arguments.join_address,
                arguments.peers,
                arguments.yes,
            ))?),
            (_, false) => run(&runtime, Settings { peers: arguments.peers, ..Settings::new(config) }),
        });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => exit::daemon_fails(failure.code(), &failure),
    }
}

/// Marks the applied state as suspect when this process panics. The next start then rebuilds it.
/// sled panics over some damaged files. The mark is set after any panic.
fn suspect_state_after_panic(state: PathBuf) {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if let Err(error) = state_machine::suspect(&state) {
            xsan_common::logging::output::note(format_args!(
                "{} cannot be marked as suspect: {error}",
                state.display()
            ));
        }
        report(panic);
    }));
}

fn run(runtime: &tokio::runtime::Runtime, settings: Settings) -> Result<(), Failure> {
    let data_dir = settings.data_dir.clone();
    runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())?;
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut hangup = signal(SignalKind::hangup())?;
        tokio::spawn(async move {
            while hangup.recv().await.is_some() {
                logging::reopen();
            }
        });
        let node = tokio::select! {
            node = ControlNode::start(settings) => node?,
            _ = terminate.recv() => return Ok(()),
            _ = interrupt.recv() => return Ok(()),
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
            // `xsan-node` restarts the process.
            () = node.failed() => return Err(Failure::Raft),
            evidence = node.outdated() => {
                node.stop().await;
                return Err(NodeError::Outdated { path: data_dir, evidence }.into());
            }
            () = node.removed() => {
                node.stop().await;
                return Err(Failure::Removed { data_dir });
            }
        }
        tracing::info!("stopping");
        node.stop().await;
        Ok(())
    })
}
