//! One node: its configuration, its processes and its log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};
use xsan_protocol::ids::ClusterId;

use crate::cluster::Answer;
use crate::cluster::network::Network;
use crate::faults::namespace::Namespace;
use crate::faults::seccomp;
use crate::guests::libvirt;
use crate::load::nbd::Gateway;
use crate::support::process::{self, Handle, Running, Usage};
use crate::support::tools;
use crate::support::wait::{Look, until};

/// Time limit for a node's start, including the replay of its journal.
pub const READY_DEADLINE: Duration = Duration::from_secs(30);
/// Time limit for a clean stop, which drains requests and flushes the store.
const STOP_DEADLINE: Duration = Duration::from_secs(20);
const WEB_PORT: u16 = 9080;
const LOG_TAIL_LINES: usize = 25;

/// Settings of a node that a test may choose.
#[derive(Clone, Debug)]
pub struct NodeOptions {
    /// Size of each file-backed device. Allocating these files takes most of a node's start.
    pub file_size: String,
    /// Number of file-backed devices. Each has its own store.
    pub stores: usize,
    /// Index of a node that has no store.
    pub without_stores: Option<usize>,
    pub memory: String,
    /// Values of `dataplane.cores`. Node n uses entry n, modulo the number of entries.
    pub cores: Vec<String>,
    pub log_level: String,
    /// Block devices by node index. Such a node has no file-backed device.
    pub devices: BTreeMap<usize, Vec<PathBuf>>,
    /// Directory of XSAN's programs; `None` uses those of this build.
    pub programs: Option<PathBuf>,
    /// Domain for host-style requests of S3.
    pub s3_domain: Option<String>,
    /// Declares that the devices have no volatile cache.
    pub is_write_through: bool,
    pub security: Security,
    /// `storage.default_replica_count`. Most tests count the space and the failures of two replicas.
    pub default_replica_count: Option<u8>,
    /// Whether the node with an index must not use io_uring. With `XSAN_NO_IO_URING` set, none may by default.
    pub forbids_io_uring: fn(usize) -> bool,
    /// Changes the configuration of a node. It gets the path of the node's data directory, which does not exist yet.
    pub configure: fn(&mut Value, &Path),
}

/// The options with which the first node founds its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Security {
    Open,
    TrustedNetwork,
    Secure,
}

impl Default for NodeOptions {
    fn default() -> Self {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        let core = |index: usize| (index % core_count).to_string();
        // The third node has two shards but one store, so one of its shards has no store.
        let two = if core_count > 1 { format!("{},{}", core(2), core(3)) } else { core(0) };
        Self {
            file_size: "1GiB".to_owned(),
            stores: 1,
            without_stores: None,
            memory: "64MiB".to_owned(),
            cores: vec![core(0), core(1), two],
            log_level: "info".to_owned(),
            devices: BTreeMap::new(),
            programs: None,
            s3_domain: None,
            is_write_through: false,
            security: Security::Open,
            default_replica_count: Some(2),
            forbids_io_uring: |_| std::env::var_os("XSAN_NO_IO_URING").is_some(),
            configure: |_, _| {},
        }
    }
}

impl NodeOptions {
    /// For tests that keep less than 100 MiB on a node.
    pub fn small() -> Self {
        Self { file_size: "256MiB".to_owned(), ..Self::default() }
    }

    /// One shard for each node, on different cores as far as possible. Measurements use it.
    pub fn one_shard() -> Self {
        let core_count = std::thread::available_parallelism().map_or(1, usize::from);
        Self { cores: (0..core_count).map(|core| core.to_string()).collect(), ..Self::default() }
    }

    /// One shard, and this many sparse devices of 128 MiB.
    pub fn many_stores<const COUNT: usize>() -> Self {
        let configure = |config: &mut Value, data_dir: &Path| {
            let device = |index| {
                let path = data_dir.with_extension(format!("disk-{index}"));
                File::create(&path).and_then(|file| file.set_len(128 << 20)).expect("the directory has room");
                json!({ "path": path })
            };
            config["storage"]["devices"] = (0..COUNT).map(device).collect();
        };
        Self { configure, ..Self::one_shard() }
    }

    /// For every node, `SHARDS` shards that share its cores, and one device of `MIB` with a store for each.
    /// A node with a block device divides that instead.
    pub fn divided<const SHARDS: usize, const MIB: u64>() -> Self {
        let configure = |config: &mut Value, data_dir: &Path| {
            if config["storage"]["devices"][0].is_null() {
                let path = data_dir.with_extension("disk");
                File::create(&path).and_then(|file| file.set_len(MIB << 20)).expect("the directory has room");
                config["storage"]["devices"] = json!([{ "path": path }]);
            }
            config["storage"]["devices"][0]["stores"] = SHARDS.into();
            let cores = config["dataplane"]["cores"].as_str().expect("it is a list").split(',').count();
            config["dataplane"]["shards_per_core"] = (SHARDS / cores).into();
        };
        Self { configure, memory: format!("{}MiB", 32 * SHARDS), ..Self::two_shards() }
    }

    /// Two shards and two stores for every node.
    pub fn two_shards() -> Self {
        let cores =
            if std::thread::available_parallelism().is_ok_and(|count| count.get() > 1) { "0,1" } else { "0" };
        Self { cores: vec![cores.to_owned()], stores: 2, ..Self::default() }
    }
}

#[derive(Debug)]
pub struct Node {
    pub index: usize,
    pub name: String,
    pub data_dir: PathBuf,
    pub control: SocketAddr,
    pub nbd: SocketAddr,
    pub data: SocketAddr,
    programs: PathBuf,
    config: PathBuf,
    log: PathBuf,
    namespace: Option<Namespace>,
    forbids_io_uring: bool,
    security: Security,
    running: Option<Running>,
}

impl Drop for Node {
    /// Also ends the xsan-pool that the node may have started, which outlives it.
    fn drop(&mut self) {
        let _ = self.kill();
        let Ok(lock) = File::open(self.data_dir.join("pool.lock")) else { return };
        let pid = std::io::read_to_string(&lock).ok().and_then(|pid| pid.trim().parse().ok());
        // The number belongs to the server as long as the file is locked.
        if let Some(server) =
            pid.and_then(|pid| Handle::open(pid).ok()).filter(|_| lock.try_lock_shared().is_err())
        {
            let _ = server.signal(libc::SIGTERM);
            let _ = server.wait_ended(STOP_DEADLINE).or_else(|_| server.kill());
        }
    }
}

/// The processes of a node that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Data,
    Control,
    Meta,
    All,
}

/// Whether a node's first start founds a cluster or joins one.
#[derive(Clone, Copy, Debug)]
pub enum FirstStart {
    Init,
    Join(SocketAddr),
    /// Without an address. The node listens for its cluster, unless the test adds `--peers`.
    Discover,
}

impl Node {
    /// Creates the node's directory and configuration file. Starts nothing.
    pub fn prepare(directory: &Path, network: &Network, index: usize, options: &NodeOptions) -> Result<Self> {
        let name = node_name(index);
        let ports = network.ports();
        let device = |path: &PathBuf| json!({ "path": path, "type": "ssd", "role": "capacity" });
        let devices: Vec<_> = options.devices.get(&index).into_iter().flatten().map(device).collect();
        let mut config = json!({
            "cluster": { "bind_port": ports.control },
            "dataplane": {
                "cores": options.cores[index % options.cores.len()],
                "memory": options.memory,
                "port": ports.data,
                "nbd_port": ports.nbd,
                "file_size": options.file_size,
                "stores": if options.without_stores == Some(index) { 0 } else { options.stores },
            },
            "storage": { "devices": devices },
            "logging": { "level": options.log_level },
        });
        if let Some(count) = options.default_replica_count {
            config["storage"]["default_replica_count"] = count.into();
        }
        // Earlier releases do not know these fields.
        if options.is_write_through {
            config["storage"]["write_cache"] = "none".into();
        }
        if let Some(domain) = &options.s3_domain {
            config["metadata"]["s3_domains"] = json!([domain]);
        }
        (options.configure)(&mut config, &directory.join(&name));
        let path = directory.join(format!("{name}.conf"));
        fs::write(&path, serde_json::to_string_pretty(&config)?)?;
        Ok(Self {
            index,
            data_dir: directory.join(&name),
            control: network.control(index),
            nbd: network.nbd(index),
            data: network.data(index),
            programs: options.programs.clone().unwrap_or_else(binary_directory),
            config: path,
            log: directory.join(format!("{name}.log")),
            namespace: network.namespace(index),
            forbids_io_uring: (options.forbids_io_uring)(index),
            security: options.security,
            running: None,
            name,
        })
    }

    /// The cluster's identity, as nodes send it to each other.
    ///
    /// # Errors
    /// The node was never started.
    pub fn cluster_id(&self) -> Result<ClusterId> {
        let known: Value = serde_json::from_slice(&fs::read(self.data_dir.join("node.json"))?)?;
        let text = |value: &Value| value.as_str().map(str::to_owned).context("node.json names no cluster");
        let founding = u64::from_str_radix(&text(&known["founding"])?, 16)?;
        Ok(ClusterId { name: text(&known["cluster"]["cluster_id"])?, founding })
    }

    /// Command of the node's first start, for tests that change it before running it.
    pub fn first_command(&self, cluster_id: &str, how: FirstStart) -> Command {
        let mut command = self.command();
        match how {
            FirstStart::Init => command.arg("--init-cluster"),
            FirstStart::Discover => command.arg("--join-cluster"),
            FirstStart::Join(address) => {
                command.args(["--join-cluster", "--join-address"]).arg(address.to_string())
            }
        };
        // Releases before 0.6.0 are open without an option.
        let is_secure_by_default =
            || Answer::of(self.command().arg("--help")).is_ok_and(|help| help.stdout.contains("--open"));
        match (self.security, how) {
            (Security::Open, _) => command.args(is_secure_by_default().then_some("--open")),
            (Security::Secure, FirstStart::Init) => {
                command.args((!is_secure_by_default()).then_some("--secure"))
            }
            (Security::TrustedNetwork, FirstStart::Init) => command.args(["--secure", "--trusted-network"]),
            _ => &mut command,
        };
        command.args(["--cluster-id", cluster_id, "--node-id", &self.name]);
        command.arg("--bind-ip").arg(self.control.ip().to_string());
        command.arg("--data-dir").arg(&self.data_dir).arg("--config").arg(&self.config);
        command
    }

    /// The node of a test uses neither the libvirtd of the host nor its directory of sockets.
    fn command(&self) -> Command {
        let directory = self.log.parent().expect("the log is in the cluster's directory");
        let mut command = Command::new(self.programs.join("xsan-node"));
        command.env("LIBVIRT_DEFAULT_URI", libvirt::uri(directory, self.index));
        command.env("XSAN_RUN_DIR", directory.join("run"));
        command
    }

    /// Lets a command run in the network of this node's host.
    pub fn confine(&self, command: &mut Command) {
        if let Some(namespace) = &self.namespace {
            namespace.confine(command);
        }
    }

    /// Makes later starts use the programs in `directory`.
    pub fn use_programs(&mut self, directory: PathBuf) {
        self.programs = directory;
    }

    pub fn start_first(&mut self, cluster_id: &str, how: FirstStart) -> Result<()> {
        self.start(self.first_command(cluster_id, how))
    }

    /// Starts the node again. It needs only its data directory.
    pub fn start_again(&mut self) -> Result<()> {
        self.start(self.later_command(&[]))
    }

    /// Starts the node again as if its host had booted: it sees another boot id. Needs root.
    pub fn start_after_boot(&mut self) -> Result<()> {
        let boot_id = self.data_dir.with_extension("boot-id");
        fs::write(&boot_id, fs::read("/proc/sys/kernel/random/uuid")?)?;
        let (node, mut command) = (self.later_command(&[]), Command::new("unshare"));
        command.args([
            "--mount",
            "--propagation=slave",
            "sh",
            "-c",
            r#"mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@""#,
        ]);
        command.arg(boot_id).arg(node.get_program()).args(node.get_args());
        command.envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
        self.start(command)
    }

    /// Starts the node again with a wall clock that is so many days ahead. Needs libfaketime.
    pub fn start_ahead(&mut self, days: u32) -> Result<()> {
        let library = tools::run("faketime", ["-m", "now", "printenv", "LD_PRELOAD"])?;
        let mut command = self.later_command(&[]);
        command.env("LD_PRELOAD", library.stdout.trim()).env("FAKETIME", format!("+{days}d"));
        command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        self.start(command)
    }

    /// Command of a later start, with further options.
    pub fn later_command(&self, options: &[&str]) -> Command {
        let mut command = self.command();
        command.arg("--data-dir").arg(&self.data_dir).args(options);
        command
    }

    /// Command that makes the data directory again from a file of `xsan-cli cluster backup`.
    pub fn restore_command(&self, backup: &Path) -> Command {
        let mut command = self.later_command(&["--yes", "--node-id", &self.name]);
        command.arg("--restore").arg(backup).arg("--config").arg(&self.config);
        command
    }

    /// Deletes the data directory and the log of a node that does not run.
    pub fn wipe(&self) -> Result<()> {
        fs::remove_dir_all(&self.data_dir)?;
        Ok(fs::remove_file(&self.log)?)
    }

    /// The address of the web page and of the metrics.
    pub const fn web(&self) -> SocketAddr {
        SocketAddr::new(self.control.ip(), WEB_PORT)
    }

    /// Starts the node again at another address. It looks for the other nodes at `peers`.
    pub fn start_at(&mut self, address: IpAddr, peers: &[IpAddr]) -> Result<()> {
        for own in [&mut self.control, &mut self.nbd, &mut self.data] {
            own.set_ip(address);
        }
        let mut command = self.command();
        command.arg("--data-dir").arg(&self.data_dir).arg(format!("--bind-ip={address}"));
        command.args(peers.iter().map(|peer| format!("--peers={peer}")));
        self.start(command)
    }

    /// Starts the node with a changed `first_command`.
    pub fn start(&mut self, mut command: Command) -> Result<()> {
        assert!(self.running.is_none(), "{} runs already", self.name);
        let log = File::options().create(true).append(true).open(&self.log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        self.confine(&mut command);
        if self.forbids_io_uring {
            seccomp::forbid_io_uring(&mut command);
        }
        self.running = Some(Running::start(&mut command)?);
        Ok(())
    }

    /// Waits until the log has reported `starts` times that the node serves: once for each start.
    pub fn wait_ready(&mut self, starts: usize) -> Result<()> {
        let line = format!("node {} serves", self.name);
        let (name, log) = (self.name.clone(), self.log.clone());
        let running = self.running.as_mut().with_context(|| format!("{name} was not started"))?;
        until(&format!("{name} to serve"), READY_DEADLINE, || {
            if let Some(status) = running.exit_status()? {
                bail!("{name} ended with {status}; its log ends:\n{}", tail(&log));
            }
            let ready = fs::read_to_string(&log)?.matches(&line).count();
            Ok(if ready >= starts { Look::Done(()) } else { Look::NotYet(format!("log:\n{}", tail(&log))) })
        })
    }

    /// Number of starts after which the log reported that the node serves.
    pub fn ready_count(&self) -> Result<usize> {
        let text = if self.log.exists() { fs::read_to_string(&self.log)? } else { String::new() };
        Ok(text.matches(&format!("node {} serves", self.name)).count())
    }

    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Kills the data process. The node's supervisor starts a new one.
    pub fn kill_data(&self) -> Result<u32> {
        self.kill_child("xsan-data")
    }

    /// Kills the control process. The node's supervisor starts a new one.
    pub fn kill_control(&self) -> Result<u32> {
        self.kill_child("xsan-control")
    }

    fn kill_child(&self, name: &str) -> Result<u32> {
        let child = self.child(name)?;
        child.kill()?;
        Ok(child.pid)
    }

    /// A process of the node. Waits while its supervisor starts it.
    pub fn child(&self, name: &str) -> Result<Handle> {
        let parent = self.running()?.pid();
        until(&format!("{name} of {}", self.name), READY_DEADLINE, || {
            Ok(match process::child_named(parent, name)? {
                Some(child) => Look::Done(child),
                None => Look::NotYet("it does not run yet".to_owned()),
            })
        })
    }

    /// The supervisor, and then its children.
    pub fn processes(&self) -> Result<Vec<Handle>> {
        let parent = self.running()?.pid();
        let all = [parent].into_iter().chain(process::children(parent)?);
        Ok(all.filter_map(|pid| Handle::open(pid).ok()).collect())
    }

    /// Pauses processes with SIGSTOP, the supervisor first.
    /// They continue when `Paused` is resumed or dropped.
    pub fn pause(&self, part: Part) -> Result<Paused> {
        let mut handles = Vec::new();
        if part == Part::All {
            handles.push(Handle::open(self.running()?.pid())?);
        }
        for (child, name) in [(Part::Control, "xsan-control"), (Part::Data, "xsan-data")] {
            if part == child || part == Part::All {
                handles.push(self.child(name)?);
            }
        }
        match part {
            Part::Meta => handles.push(self.child("xsan-meta")?),
            // It runs only in a cluster with objects.
            Part::All => handles.extend(process::child_named(self.running()?.pid(), "xsan-meta")?),
            Part::Control | Part::Data => {}
        }
        let paused = Paused { handles };
        paused.handles.iter().try_for_each(|handle| handle.signal(libc::SIGSTOP))?;
        paused.handles.iter().try_for_each(|handle| handle.wait_stopped(STOP_DEADLINE))?;
        Ok(paused)
    }

    /// Sends SIGKILL to all processes of the node. The supervisor is first, so that it restarts nothing.
    pub fn kill(&mut self) -> Result<()> {
        let Some(mut running) = self.running.take() else { return Ok(()) };
        let children: Vec<Handle> =
            process::children(running.pid())?.into_iter().filter_map(|pid| Handle::open(pid).ok()).collect();
        running.kill()?;
        for child in &children {
            child.signal(libc::SIGKILL)?;
        }
        children.iter().try_for_each(|child| child.wait_ended(STOP_DEADLINE))
    }

    /// Stops the node with SIGTERM, like a service manager. Its child processes must have ended as well.
    pub fn stop(&mut self) -> Result<()> {
        let Some(mut running) = self.running.take() else { return Ok(()) };
        let children: Vec<Handle> =
            process::children(running.pid())?.into_iter().filter_map(|pid| Handle::open(pid).ok()).collect();
        let log = &self.log;
        running.terminate(STOP_DEADLINE).with_context(|| format!("the log ends:\n{}", tail(log)))?;
        for child in &children {
            if !child.has_ended()? {
                bail!("process {} of {} outlived it", child.pid, self.name);
            }
        }
        Ok(())
    }

    /// CPU time and memory of all processes of the node.
    pub fn usage(&self) -> Result<Usage> {
        let parent = self.running()?.pid();
        let children = process::children(parent)?;
        children
            .into_iter()
            .chain([parent])
            .try_fold(Usage::default(), |sum, pid| Ok(sum + process::usage(pid)?))
    }

    pub fn log_text(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }

    /// The Unix socket of the node's NBD server.
    pub fn socket(&self) -> Gateway {
        Gateway::Socket(self.data_dir.join("nbd.sock"))
    }

    /// Backing file of the node's first store.
    pub fn device_file(&self) -> PathBuf {
        self.data_dir.join("data/store-0.img")
    }

    fn running(&self) -> Result<&Running> {
        self.running.as_ref().with_context(|| format!("{} does not run", self.name))
    }
}

/// Paused processes. They continue when this is dropped.
#[derive(Debug)]
pub struct Paused {
    handles: Vec<Handle>,
}

impl Paused {
    pub fn resume(self) {
        drop(self);
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        for handle in self.handles.iter().rev() {
            if let Err(error) = handle.signal(libc::SIGCONT) {
                eprintln!("process {} cannot be resumed: {error}", handle.pid);
            }
        }
    }
}

pub fn node_name(index: usize) -> String {
    format!("node-{:03}", index + 1)
}

/// Path of an XSAN program: in `XSAN_BIN_DIR`, or beside the running program.
pub fn program(name: &str) -> PathBuf {
    binary_directory().join(name)
}

pub fn binary_directory() -> PathBuf {
    if let Some(directory) = std::env::var_os("XSAN_BIN_DIR") {
        return directory.into();
    }
    let mut directory = std::env::current_exe().expect("a running program has a path");
    directory.pop();
    // Cargo keeps a test in `build/PACKAGE/HASH/out`.
    if directory.ends_with("out")
        && let Some(profile) = directory.ancestors().nth(4)
    {
        directory = profile.to_owned();
    }
    directory
}

fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
}
