//! `xsan-data`: the data plane of one node. `xsan-node` starts it with the data directory and open sockets.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use prost::Message;
use xsan_common::config::NodeConfig;
use xsan_common::logging;
use xsan_common::net::sockets::InheritedSocket;
use xsan_common::process::{exit, open_files};
use xsan_formats::proto::CorePlan;

use crate::disk::os;
use crate::shard::boot::Process;
use crate::shard::cores::Cores;
use crate::shard::sockets::Inherited;
use crate::shard::{cores, devices, examine, inventory};

/// The data plane of one XSAN node.
#[derive(Debug, Parser)]
#[command(name = "xsan-data", version)]
struct Arguments {
    /// The node's data directory, prepared by xsan-node.
    #[arg(long)]
    data_dir: PathBuf,
    /// A listening socket that xsan-node has opened. Without this option, the process binds its own sockets.
    #[arg(long = "socket", value_name = "NAME=DESCRIPTOR")]
    sockets: Vec<InheritedSocket>,
    /// For xsan-cli doctor: read a node.json from standard input, and print findings about the host as JSON.
    #[arg(long)]
    examine: bool,
    /// With --examine: the node runs, and has its devices.
    #[arg(long, requires = "examine")]
    running: bool,
    /// For xsan-cli tune: like --examine, but print the best plan of the cores, as a protocol buffer.
    #[arg(long, conflicts_with = "examine")]
    plan: bool,
    /// With --plan: keep the configured cores.
    #[arg(long, requires = "plan")]
    keep_cores: bool,
    /// With --plan: plan for the host of this file of lstopo, and read no input.
    #[arg(long, requires = "plan")]
    topology: Option<PathBuf>,
    /// With --topology: a capacity device.
    #[arg(long, requires = "topology")]
    device: Vec<String>,
    /// With --topology: the network card.
    #[arg(long, requires = "topology")]
    card: Option<String>,
    /// For xsan-node --restore: only list the content of the stores, in a file of the data directory.
    #[arg(long, value_name = "BACKUP")]
    inventory: Option<PathBuf>,
    /// For xsan-node: only erase all devices, if the node has left its cluster.
    #[arg(long)]
    erase: bool,
}

/// Answers `--examine` and `--plan`.
fn answer(arguments: &Arguments) -> ExitCode {
    let encoded = |plan: CorePlan| plan.encode_to_vec();
    let answer = if let Some(file) = &arguments.topology {
        Cores::foreign(file, &arguments.device, arguments.card.as_deref()).map(encoded)
    } else {
        // An input that cannot be read is refused like an empty one.
        let text = std::io::read_to_string(std::io::stdin()).unwrap_or_default();
        match NodeConfig::decode_node(&arguments.data_dir, text.as_bytes()) {
            Ok(config) if arguments.plan => Cores::tuned(&config, arguments.keep_cores).map(encoded),
            Ok(config) => {
                Ok(format!("{}\n", examine::host(&config, arguments.running).to_json()).into_bytes())
            }
            Err(error) => return exit::daemon_fails(error.code(), &error),
        }
    };
    let mut output = std::io::stdout();
    match answer.map(|bytes| output.write_all(&bytes).and_then(|()| output.flush())) {
        Ok(written) => written.map_or(exit::NOT_SHOWN.into(), |()| ExitCode::SUCCESS),
        Err(error) => exit::daemon_fails(error.code(), &error),
    }
}

pub fn main() -> ExitCode {
    os::remove_variables(&cores::host::FOREIGN_TOPOLOGIES);
    let arguments = Arguments::parse();
    if arguments.examine || arguments.plan {
        return answer(&arguments);
    }
    let inherited = match Inherited::take(&arguments.sockets) {
        Ok(inherited) => inherited,
        Err(error) => return exit::daemon_fails(error.code(), &error),
    };
    // Signals must be blocked before other threads exist, because those threads would receive them.
    let signals = os::block_signals();
    let config = match NodeConfig::load(&arguments.data_dir) {
        Ok(config) => config,
        Err(error) => return exit::daemon_fails(exit::code_of_config(&error), &error),
    };
    let _log = match logging::init(&config.logging, logging::Process::Data) {
        Ok(guard) => guard,
        Err(error) => return exit::daemon_fails(error.code(), &error),
    };
    open_files::raise_limit();
    xsan_common::process::writeback::serve();
    if let Some(backup) = &arguments.inventory {
        return inventory::write(&config, backup)
            .map_or_else(|error| exit::daemon_fails(error.code(), &error), |()| ExitCode::SUCCESS);
    }
    if arguments.erase {
        return devices::erase_all(&config)
            .map_or_else(|error| exit::daemon_fails(error.code(), &error), |()| ExitCode::SUCCESS);
    }
    // A broken invariant ends the process in every build profile. The other replicas continue.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    match Process::start(config, inherited) {
        Ok(process) => {
            tracing::info!("serving");
            let signal = loop {
                match signals.wait() {
                    libc::SIGHUP => logging::reopen(),
                    signal => break signal,
                }
            };
            tracing::info!(signal, "stopping");
            process.stop();
            logging::flush();
            // The process exits without a return from `main`, because shard threads still run.
            // Dropping their buffers while the kernel uses them would be unsafe.
            std::process::exit(0)
        }
        Err(error) => exit::daemon_fails(error.code(), &error),
    }
}
