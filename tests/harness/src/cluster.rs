//! A cluster of real nodes, on loopback or behind a switch: start, faults, waiting, stop.
//!
//! Only one cluster runs at a time in a process, except with `start_beside`. cargo-nextest gives each test a process of its own.
//! A cluster removes its directory when it is dropped.
//! It keeps the directory and prints its path when nodes fail to start, a test panics or `XSAN_KEEP` is set.
//! `XSAN_KEEP=caller` leaves the directory to the calling script (`tools/lib.sh`).

pub mod cold;
pub mod control;
mod groups;
pub mod network;
pub mod node;
pub mod released;
mod rest;
pub mod secure;
pub mod sites;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tempfile::TempDir;
use xsan_protocol::error::Code;
use xsan_protocol::proto::ClusterStatusReply;
use xsan_rpc::Credentials;

use crate::cluster::control::Control;
use crate::cluster::network::Network;
use crate::cluster::node::{
    FirstStart, Node, NodeOptions, Part, Paused, Security, binary_directory, node_name, program,
};
use crate::faults::device::LoopDevice;
use crate::faults::switch::{Link, Switch};
use crate::load::nbd::Client;
use crate::support::process::Usage;
use crate::support::random::Random;
use crate::support::wait::{Look, until};

pub const CLUSTER_ID: &str = "xsan-test";
/// Deadline for a state that needs only messages between nodes.
pub const SETTLE_DEADLINE: Duration = Duration::from_secs(30);
/// Deadline for a state that needs data to be moved.
pub const RESYNC_DEADLINE: Duration = Duration::from_secs(180);
const REQUEST_BYTES: usize = 4 << 20;
const NBD_TIMEOUT: Duration = Duration::from_secs(40);
/// Longest path of a work directory in bytes; `tools/lib.sh` has the same limit.
/// A Unix socket's path has at most 107 bytes, and the file name of a bridge's socket takes 36 of them.
const WORK_PATH_MAX: usize = 70;
/// Value of `XSAN_KEEP` that leaves removing the directory to the caller.
const KEEP_FOR_CALLER: &str = "caller";

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
    network: Network,
    options: NodeOptions,
    /// Nodes that get no control requests: they would answer late, or with old state.
    avoided: BTreeSet<usize>,
    devices: Vec<(usize, LoopDevice)>,
    /// Incarnations of killed data processes, by node.
    /// The cluster shows a killed process as up until its lease ends, so `wait_healthy` checks this list.
    killed_data: Mutex<BTreeMap<usize, u64>>,
    /// The harness's own user, once the cluster is secure.
    admin: Option<Credentials>,
    // Fields are dropped in order: the directory must outlive the nodes.
    directory: WorkDirectory,
    /// `None`: it runs beside another cluster.
    _turn: Option<MutexGuard<'static, ()>>,
}

impl Cluster {
    pub fn start(node_count: usize) -> Result<Self> {
        Self::start_with(node_count, NodeOptions::default())
    }

    /// Like `start`, with `NodeOptions::small`.
    pub fn start_small(node_count: usize) -> Result<Self> {
        Self::start_with(node_count, NodeOptions::small())
    }

    /// Founds a cluster with node 0 and joins the others. All nodes serve when this returns.
    pub fn start_with(node_count: usize, options: NodeOptions) -> Result<Self> {
        let mut cluster = Self::prepare(options)?;
        cluster.add_nodes(node_count)?;
        Ok(cluster)
    }

    /// Starts a second cluster, for a measurement of both at the same time.
    pub fn start_beside(&self, node_count: usize, options: NodeOptions) -> Result<Self> {
        let mut cluster = Self::prepare_in_turn(None, Network::take, options)?;
        cluster.add_nodes(node_count)?;
        Ok(cluster)
    }

    /// Like `start_with`, with a network namespace for each node: see `switch`.
    pub fn start_switched(node_count: usize, options: NodeOptions, seed: u64) -> Result<Self> {
        let mut cluster = Self::prepare_switched(node_count, options, seed)?;
        cluster.add_nodes(node_count)?;
        Ok(cluster)
    }

    /// Like `prepare`, with a switch for `node_count` nodes. Such clusters mostly wait, so several may run at once.
    pub fn prepare_switched(node_count: usize, options: NodeOptions, seed: u64) -> Result<Self> {
        Self::prepare_in_turn(None, || Network::switched(node_count, seed), options)
    }

    /// A cluster without nodes, for tests of failed starts.
    pub fn prepare(options: NodeOptions) -> Result<Self> {
        Self::prepare_on(Network::take, options)
    }

    /// Like `prepare`, on the fixed network of recorded data directories: see `released`.
    pub fn prepare_recorded(options: NodeOptions) -> Result<Self> {
        Self::prepare_on(Network::recorded, options)
    }

    fn prepare_on(network: impl FnOnce() -> Result<Network>, options: NodeOptions) -> Result<Self> {
        let turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        Self::prepare_in_turn(Some(turn), network, options)
    }

    fn prepare_in_turn(
        turn: Option<MutexGuard<'static, ()>>,
        network: impl FnOnce() -> Result<Network>,
        options: NodeOptions,
    ) -> Result<Self> {
        let programs = options.programs.clone().unwrap_or_else(binary_directory);
        ensure!(
            programs.join("xsan-node").exists(),
            "{} holds no xsan-node; tools/test process builds it",
            programs.display()
        );
        let directory = WorkDirectory::create()?;
        let (nodes, avoided, devices) = (Vec::new(), BTreeSet::new(), Vec::new());
        let (network, killed_data) = (network()?, Mutex::default());
        Ok(Self {
            nodes,
            network,
            options,
            avoided,
            devices,
            killed_data,
            admin: None,
            directory,
            _turn: turn,
        })
    }

    /// Adds nodes, and waits until they are healthy and have their votes. Before that, the founder must not fail.
    pub fn add_nodes(&mut self, count: usize) -> Result<()> {
        let added = (0..count).try_for_each(|_| self.add_node().map(drop));
        let voting =
            added.and_then(|()| self.wait_status("the votes", SETTLE_DEADLINE, control::has_all_voters));
        let healthy = voting.and_then(|_| self.wait_healthy(SETTLE_DEADLINE).map(drop));
        // The caller drops the cluster on an error, before the test panics: mark it as failed here.
        self.directory.failed |= healthy.is_err();
        healthy
    }

    /// Keeps the logs after a failure that is no panic.
    pub const fn keep_logs(&mut self) {
        self.directory.failed = true;
    }

    /// Gives a node a block device instead of a file. Call it before the node is added, once for each device.
    pub fn use_device(&mut self, index: usize, device: LoopDevice) {
        assert!(index >= self.nodes.len(), "node {index} has its store already");
        self.options.devices.entry(index).or_default().push(device.path().to_owned());
        self.devices.push((index, device));
    }

    /// The first device that `use_device` gave to a node.
    pub fn device(&self, index: usize) -> &LoopDevice {
        let (_, device) = self.devices.iter().find(|(node, _)| *node == index).expect("it has a device");
        device
    }

    /// Adds a node and waits until it serves. The first node founds the cluster.
    pub fn add_node(&mut self) -> Result<usize> {
        let mut node = self.spare_node()?;
        let mut command = node.first_command(CLUSTER_ID, self.next_start());
        command.args(self.entry_options()?);
        node.start(command)?;
        self.adopt(node)
    }

    /// Adds a started `spare_node`, and waits until it serves.
    pub fn adopt(&mut self, mut node: Node) -> Result<usize> {
        node.wait_ready(1)?;
        self.nodes.push(node);
        if self.options.security != Security::Open && self.admin.is_none() {
            self.log_in()?;
        }
        Ok(self.nodes.len() - 1)
    }

    /// Adds a node from a data directory that an earlier release wrote: see `released`.
    pub fn add_released_node(&mut self, archive: &Path) -> Result<usize> {
        let mut node = self.spare_node()?;
        released::unpack(archive, &node)?;
        node.start_again()?;
        node.wait_ready(1)?;
        self.nodes.push(node);
        Ok(self.nodes.len() - 1)
    }

    /// Ends the last node, after the cluster has removed it.
    pub fn forget_last_node(&mut self) {
        self.nodes.pop();
    }

    /// Prepares the next node without starting it or adding it to the cluster.
    pub fn spare_node(&self) -> Result<Node> {
        Node::prepare(self.directory.path(), &self.network, self.nodes.len(), &self.options)
    }

    pub fn next_start(&self) -> FirstStart {
        self.nodes.first().map_or(FirstStart::Init, |first| FirstStart::Join(first.control))
    }

    pub fn node(&self, index: usize) -> &Node {
        &self.nodes[index]
    }

    pub fn node_mut(&mut self, index: usize) -> &mut Node {
        &mut self.nodes[index]
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The cluster's network, for other servers that a test starts.
    pub const fn network(&self) -> &Network {
        &self.network
    }

    /// The switch between the nodes of `start_switched`.
    pub fn switch(&self) -> &Switch {
        self.network.switch().expect("the cluster was started behind a switch")
    }

    // Methods that inject faults.

    /// Sets all links of a node, in both directions.
    /// A node that is cut off gets no control requests until `heal`.
    pub fn set_links(&mut self, index: usize, link: Link) {
        self.switch().set_all(index, link);
        if link.cut {
            self.avoid(index);
        }
    }

    /// Restores all links and sends control requests to every node again.
    pub fn heal(&mut self) {
        if let Some(switch) = self.network.switch() {
            switch.heal();
        }
        self.avoided.clear();
    }

    /// Sends no control requests to this node until `heal`, because it is cut off or paused.
    pub fn avoid(&mut self, index: usize) {
        self.avoided.insert(index);
    }

    /// Pauses processes of a node until the result is dropped.
    pub fn pause(&self, index: usize, part: Part) -> Result<Paused> {
        self.nodes[index].pause(part)
    }

    pub fn kill_data(&self, index: usize) -> Result<u32> {
        self.note_incarnations(index..index + 1)?;
        self.nodes[index].kill_data()
    }

    pub fn kill_control(&self, index: usize) -> Result<u32> {
        self.nodes[index].kill_control()
    }

    pub fn kill_node(&mut self, index: usize) -> Result<()> {
        self.kill_nodes(&[index])
    }

    /// Kills several nodes in quick succession.
    pub fn kill_nodes(&mut self, indexes: &[usize]) -> Result<()> {
        self.note_incarnations(indexes.iter().copied())?;
        indexes.iter().try_for_each(|index| self.nodes[*index].kill())
    }

    /// Kills all processes of all nodes. Unlike a power failure this loses no unflushed data.
    pub fn kill_all(&mut self) -> Result<()> {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.kill_nodes(&all)
    }

    fn killed_data(&self) -> MutexGuard<'_, BTreeMap<usize, u64>> {
        self.killed_data.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the incarnations of data processes that are about to be killed.
    fn note_incarnations(&self, indexes: impl Iterator<Item = usize>) -> Result<()> {
        let status = self.status().context("reading incarnations before a kill")?;
        let incarnation =
            |index: usize| Some((index, control::incarnation(&status, &self.nodes[index].name)?));
        self.killed_data().extend(indexes.filter_map(incarnation));
        Ok(())
    }

    /// The first node whose killed data process has no successor in `status` yet.
    fn first_not_restarted(&self, status: &ClusterStatusReply) -> Option<&Node> {
        let mut killed = self.killed_data();
        killed
            .retain(|index, killed| control::incarnation(status, &self.nodes[*index].name) == Some(*killed));
        killed.keys().next().map(|index| &self.nodes[*index])
    }

    pub fn stop_node(&mut self, index: usize) -> Result<()> {
        self.nodes[index].stop()
    }

    /// Makes later starts of a node use the programs in `directory`, such as those of another release.
    pub fn use_programs(&mut self, index: usize, directory: PathBuf) {
        self.nodes[index].use_programs(directory);
    }

    pub fn restart(&mut self, index: usize) -> Result<()> {
        self.start_again(&[index])
    }

    /// Deletes the data directory of a killed node and founds a new cluster of the same name there.
    pub fn delete_data_and_init(&mut self, index: usize) -> Result<()> {
        let node = &mut self.nodes[index];
        let starts = node.ready_count()? + 1;
        fs::remove_dir_all(&node.data_dir)?;
        Self::start_as_new(node, FirstStart::Init, starts)
    }

    /// Removes killed nodes by force, once the cluster knows that they are down.
    pub fn give_up(&self, indexes: &[usize]) -> Result<()> {
        self.wait_status("the killed nodes to be down", SETTLE_DEADLINE, |status| {
            status.nodes.iter().any(|node| node.leader && node.state == "up")
                && status.nodes.iter().filter(|node| node.state == "down").count() == indexes.len()
        })?;
        for index in indexes {
            self.run(&format!("node remove {} --force --yes", self.nodes[*index].name))?;
        }
        Ok(())
    }

    /// Deletes all data of a node after `give_up`, and joins it as a new node.
    pub fn wipe_and_join(&mut self, index: usize) -> Result<()> {
        self.wait_status("the end of the removal", RESYNC_DEADLINE, |status| {
            status.nodes.iter().flat_map(|node| &node.node).all(|node| node.name != self.nodes[index].name)
        })?;
        let how = FirstStart::Join(self.usable_nodes().next().context("no node runs")?.control);
        self.nodes[index].wipe()?;
        Self::start_as_new(&mut self.nodes[index], how, 1)
    }

    fn start_as_new(node: &mut Node, how: FirstStart, starts: usize) -> Result<()> {
        // The kernel frees the ports of a killed node only after ending its I/O.
        // A first start does not retry a busy port.
        until("the node's addresses to be free", SETTLE_DEADLINE, || {
            let mut addresses = [node.control, node.nbd, node.data].into_iter();
            let bound = addresses.try_for_each(|address| TcpListener::bind(address).map(drop));
            Ok(bound.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
        })?;
        node.start_first(CLUSTER_ID, how)?;
        node.wait_ready(starts)
    }

    /// Starts several nodes at once: the first one alone would wait for a quorum.
    pub fn start_again(&mut self, indexes: &[usize]) -> Result<()> {
        let mut starts = Vec::new();
        for &index in indexes {
            starts.push(self.nodes[index].ready_count()? + 1);
            self.nodes[index].start_again()?;
        }
        for (&index, starts) in indexes.iter().zip(starts) {
            self.nodes[index].wait_ready(starts)?;
        }
        Ok(())
    }

    /// Stops every node with SIGTERM. Each must exit cleanly.
    pub fn stop(mut self) -> Result<()> {
        self.nodes.iter_mut().try_for_each(Node::stop)
    }

    // Methods that read the cluster's state or wait for it.

    /// A client for the control API of all running nodes that are not avoided.
    pub fn control(&self) -> Control {
        Control::new(self.usable_nodes().map(|node| node.control).collect()).with_dialer(self.dialer())
    }

    fn usable_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running() && !self.avoided.contains(&node.index))
    }

    pub fn status(&self) -> Result<ClusterStatusReply> {
        self.control().status()
    }

    pub fn wait_status(
        &self,
        what: &str,
        deadline: Duration,
        mut holds: impl FnMut(&ClusterStatusReply) -> bool,
    ) -> Result<ClusterStatusReply> {
        until(what, deadline, || match self.status() {
            Ok(status) if holds(&status) => Ok(Look::Done(status)),
            Ok(status) => Ok(Look::NotYet(control::summary(&status))),
            Err(error) => Ok(Look::NotYet(format!("{error:#}"))),
        })
    }

    /// Waits for a leader, every node up, every replica acting, and a new data process for every killed one.
    /// All usable nodes must agree: a node that was away answers from an old map until it catches up.
    pub fn wait_healthy(&self, deadline: Duration) -> Result<ClusterStatusReply> {
        until("every replica to act", deadline, || {
            let mut last = None;
            for node in self.usable_nodes() {
                let status = match Control::new(vec![node.control]).with_dialer(self.dialer()).status() {
                    Ok(status) => status,
                    Err(error) => return Ok(Look::NotYet(format!("{}: {error:#}", node.name))),
                };
                if !control::is_healthy(&status, self.nodes.len()) {
                    return Ok(Look::NotYet(format!("{}: {}", node.name, control::summary(&status))));
                }
                if let Some(dead) = self.first_not_restarted(&status) {
                    return Ok(Look::NotYet(format!("{}: no new data process is known", dead.name)));
                }
                let version = status.map_version;
                if last.replace(status).is_some_and(|other| other.map_version != version) {
                    return Ok(Look::NotYet(format!("{} has another version of the map", node.name)));
                }
            }
            Ok(last.map_or_else(|| Look::NotYet("no node runs".to_owned()), Look::Done))
        })
    }

    /// Waits until the journals are nearly empty. Stores destage everything after some seconds without writes.
    pub fn wait_destaged(&self) -> Result<()> {
        self.wait_status("empty journals", RESYNC_DEADLINE, control::is_destaged).map(drop)
    }

    /// Sum of all groups' epochs. Every change of a group adds one.
    pub fn epochs(&self) -> Result<u64> {
        Ok(self.control().map()?.groups.iter().map(|group| u64::from(group.epoch)).sum())
    }

    /// Index of the node whose control process is the Raft leader.
    pub fn leader(&self) -> Result<usize> {
        let status = self.wait_status("a leader", SETTLE_DEADLINE, |status| {
            status.nodes.iter().any(|node| node.leader && node.state == "up")
        })?;
        let leader = status.nodes.iter().find(|node| node.leader).and_then(|node| node.node.as_ref());
        let name = &leader.context("the leader is not a node")?.name;
        self.nodes
            .iter()
            .position(|node| node.name == *name)
            .context("the leader is not a node of this cluster")
    }

    /// Process ids of the data and control processes of all nodes.
    pub fn processes(&self) -> Result<Vec<u32>> {
        let children = ["xsan-control", "xsan-data"];
        let nodes = self.nodes.iter();
        nodes.flat_map(|node| children.map(|name| Ok(node.child(name)?.pid))).collect()
    }

    /// CPU time and memory of all processes of all running nodes.
    pub fn usage(&self) -> Result<Usage> {
        let running = self.nodes.iter().filter(|node| node.is_running());
        running.into_iter().try_fold(Usage::default(), |sum, node| Ok(sum + node.usage()?))
    }

    // Methods that run commands and connect clients.

    /// Runs `xsan-cli` against a running node.
    pub fn cli(&self, arguments: &[&str]) -> Result<Answer> {
        self.command("xsan-cli", arguments)
    }

    /// Like `cli`, for a line whose words have no spaces. The command must succeed. Returns its output.
    pub fn run(&self, line: &str) -> Result<String> {
        Ok(self.cli(&Vec::from_iter(line.split(' ')))?.succeeded()?.stdout)
    }

    /// Repeats `run` until it succeeds.
    pub fn run_in_the_end(&self, line: &str) -> Result<String> {
        let look = || Ok(self.run(line).map_or_else(|error| Look::NotYet(error.to_string()), Look::Done));
        until(line, 4 * SETTLE_DEADLINE, look)
    }

    /// Like `cli`, with `--json`. The command must succeed.
    pub fn cli_json(&self, arguments: &[&str]) -> Result<Value> {
        let answer = self.cli(&[&["--json"], arguments].concat())?.succeeded()?;
        serde_json::from_str(&answer.stdout).with_context(|| format!("this is not JSON: {}", answer.stdout))
    }

    pub fn debug(&self, arguments: &[&str]) -> Result<Answer> {
        self.command("xsan-debug", arguments)
    }

    fn command(&self, name: &str, arguments: &[&str]) -> Result<Answer> {
        let node = self.usable_nodes().next().context("no node runs")?;
        self.command_at(node, name, arguments)
    }

    /// Waits until `health` has a finding of this code that contains `text`, or until it has none.
    pub fn wait_finding(&self, code: &str, text: &str, is_wanted: bool) -> Result<()> {
        until(&format!("{code} to be {is_wanted}"), RESYNC_DEADLINE, || {
            let findings = self.status()?.findings;
            let is_found = findings
                .iter()
                .any(|one| one.code == code && format!("{}: {}", one.object, one.message).contains(text));
            Ok(if is_found == is_wanted { Look::Done(()) } else { Look::NotYet(format!("{findings:?}")) })
        })
    }

    /// Runs `xsan-cli` against one node, as on its host. The command must succeed.
    pub fn cli_at(&self, index: usize, arguments: &[&str]) -> Result<Answer> {
        self.command_at(&self.nodes[index], "xsan-cli", arguments)?.succeeded()
    }

    fn command_at(&self, node: &Node, name: &str, arguments: &[&str]) -> Result<Answer> {
        let mut command = Command::new(program(name));
        command.envs(self.admin.iter().map(|admin| ("XSAN_CREDENTIALS", self.credentials_file(&admin.user))));
        command.arg("--address").arg(node.control.to_string()).args(arguments);
        Answer::of(&mut command)
    }

    pub fn create_volume(&self, name: &str, size: &str, replica_count: usize) -> Result<()> {
        let count = replica_count.to_string();
        self.cli(&["volume", "create", "--name", name, "--size", size, "--replica-count", &count])?
            .succeeded()?;
        // The first answered read shows that a group's primary has peered.
        self.connect(0, name)?.read(0, &mut [0; 4096])?;
        self.wait_healthy(SETTLE_DEADLINE)?;
        Ok(())
    }

    /// Scrubs all data at full speed, and compares all replicas. Returns the number of bytes that the primaries read.
    pub fn scrub_deeply(&self) -> Result<u64> {
        self.wait_healthy(RESYNC_DEADLINE)?;
        self.cli(&["cluster", "set", "scrub-rate", "1GiB"])?.succeeded()?;
        self.cli(&["scrub", "start", "--deep"])?.succeeded()?;
        let status = until("the scrub to end", RESYNC_DEADLINE, || {
            let status = self.cli_json(&["scrub", "status"])?;
            let left = &status["wished"];
            Ok(if *left == 0 { Look::Done(status) } else { Look::NotYet(format!("{left} groups are left")) })
        })?;
        let found = &status["found"];
        ensure!(found["lost_pages"] == 0 && found["differences"] == 0, "the scrub found {found}");
        let bytes = |group: &Value| group["last_deep"]["findings"]["bytes"].as_u64();
        Ok(status["groups"].as_array().into_iter().flatten().filter_map(bytes).sum())
    }

    /// Writes random bytes to the start of a volume, flushes them, and returns them.
    pub fn fill(&self, index: usize, volume: &str, length: usize, seed: u64) -> Result<Vec<u8>> {
        let (mut client, mut bytes) = (self.connect(index, volume)?, vec![0; length]);
        Random::new(seed).fill(&mut bytes);
        (0..)
            .step_by(REQUEST_BYTES)
            .zip(bytes.chunks(REQUEST_BYTES))
            .try_for_each(|(at, part)| client.write(at, part))?;
        client.flush()?;
        Ok(bytes)
    }

    /// Repeats a write until it stays unflushed. A gateway flushes the writes of a client until it has recorded it.
    pub fn write_until_cached(&self, mut write: impl FnMut()) -> Result<()> {
        const WRITES: u64 = 16;
        until("writes without flushes", SETTLE_DEADLINE, || {
            let before = self.control().counter("device_flushes")?;
            (0..WRITES).for_each(|_| write());
            let flushes = self.control().counter("device_flushes")?.saturating_sub(before);
            Ok(if flushes < WRITES { Look::Done(()) } else { Look::NotYet(format!("{flushes} flushes")) })
        })
    }

    /// Reads the start of a volume.
    pub fn content(&self, index: usize, volume: &str, length: usize) -> Result<Vec<u8>> {
        let (mut client, mut bytes) = (self.connect(index, volume)?, vec![0; length]);
        (0..)
            .step_by(REQUEST_BYTES)
            .zip(bytes.chunks_mut(REQUEST_BYTES))
            .try_for_each(|(at, part)| client.read(at, part))?;
        Ok(bytes)
    }

    pub fn uri(&self, index: usize, volume: &str) -> String {
        self.gateway(index).uri(volume)
    }

    /// Connects the harness's own NBD client through a node's gateway. Waits until the gateway accepts it.
    pub fn connect(&self, index: usize, volume: &str) -> Result<Client> {
        let address = self.gateway(index);
        until(&format!("{volume} at {address}"), SETTLE_DEADLINE, || {
            match Client::connect(address.clone(), volume, NBD_TIMEOUT) {
                Ok(client) => Ok(Look::Done(client)),
                Err(error) => Ok(Look::NotYet(error.to_string())),
            }
        })
    }
}

/// Output and exit code of a finished command.
#[derive(Clone, Debug)]
pub struct Answer {
    pub line: String,
    pub exit_code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
    pub took: Duration,
}

impl Answer {
    pub fn of(command: &mut Command) -> Result<Self> {
        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
        let started = Instant::now();
        let output =
            command.stdin(Stdio::null()).output().with_context(|| format!("{line} does not start"))?;
        let Output { status, stdout, stderr } = output;
        Ok(Self {
            line,
            exit_code: status.code(),
            stdout: String::from_utf8_lossy(&stdout).into_owned(),
            stderr: String::from_utf8_lossy(&stderr).into_owned(),
            took: started.elapsed(),
        })
    }

    pub fn succeeded(self) -> Result<Self> {
        ensure!(
            self.exit_code == Some(0),
            "{} ended with {:?}:\n{}{}",
            self.line,
            self.exit_code,
            self.stdout,
            self.stderr
        );
        Ok(self)
    }

    /// Checks that the command failed with one of `codes` and that standard error contains each of `words`.
    pub fn refused_with(&self, codes: &[Code], words: &[&str]) -> Result<()> {
        ensure!(self.exit_code.is_some_and(|code| code != 0), "{} did not fail: {self:?}", self.line);
        let labels: Vec<String> =
            codes.iter().map(|code| format!("error {} {}", code.number(), code.name())).collect();
        if !labels.iter().any(|label| self.stderr.contains(label)) {
            bail!(
                "{} should have said {}; it said:\n{}{}",
                self.line,
                labels.join(" or "),
                self.stdout,
                self.stderr
            );
        }
        for word in words {
            ensure!(
                self.stderr.contains(word),
                "{} does not name {word:?}; it said:\n{}",
                self.line,
                self.stderr
            );
        }
        Ok(())
    }
}

/// Directory for the files of one cluster, in `XSAN_WORK_DIR` or beside the binaries.
/// Its file system must support direct I/O; tmpfs does since Linux 6.6.
#[derive(Debug)]
struct WorkDirectory {
    directory: Option<TempDir>,
    /// Set after a failure that is no panic.
    failed: bool,
}

impl WorkDirectory {
    fn create() -> Result<Self> {
        let base = match std::env::var_os("XSAN_WORK_DIR") {
            Some(base) => PathBuf::from(base),
            None => binary_directory().join("xsan-work"),
        };
        fs::create_dir_all(&base).with_context(|| format!("{} cannot be created", base.display()))?;
        let directory = tempfile::Builder::new().prefix("c-").tempdir_in(base)?;
        let length = directory.path().as_os_str().len();
        ensure!(
            length <= WORK_PATH_MAX,
            "{} is too long for the Unix sockets in it; set XSAN_WORK_DIR to a shorter one",
            directory.path().display()
        );
        Ok(Self { directory: Some(directory), failed: false })
    }

    fn path(&self) -> &Path {
        self.directory.as_ref().expect("it is there until it is dropped").path()
    }
}

impl Drop for WorkDirectory {
    fn drop(&mut self) {
        let Some(directory) = self.directory.take() else { return };
        let keep = std::env::var_os("XSAN_KEEP");
        if keep.as_deref().is_some_and(|keep| keep == KEEP_FOR_CALLER) {
            let _ = directory.keep();
            return;
        }
        if !self.failed && !std::thread::panicking() && keep.is_none() {
            return;
        }
        // Device files are large and rarely needed: delete them unless `XSAN_KEEP` is set.
        let kept = directory.keep();
        for index in 0.. {
            let device = kept.join(node_name(index)).join("data/store-0.img");
            if !kept.join(format!("{}.conf", node_name(index))).exists() {
                break;
            }
            if keep.is_none() && device.exists() {
                let _ = fs::remove_file(device);
            }
        }
        eprintln!("logs and directories of the nodes are kept in {}", kept.display());
    }
}
