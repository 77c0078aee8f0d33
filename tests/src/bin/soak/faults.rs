//! The faults of the soak: how to inject each one, and how much the clients may notice.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use xsan_protocol::proto::{ClusterStatusReply, NodeStatus};
use xsan_tests::cluster::node::{NodeOptions, Part};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::device::LoopDevice;
use xsan_tests::faults::flushes::SlowFlushes;
use xsan_tests::faults::garbage::Garbage;
use xsan_tests::faults::rot;
use xsan_tests::faults::switch::Link;
use xsan_tests::faults::throttle::SlowWrites;
use xsan_tests::load::crowd::{Crowd, Region, Summary};
use xsan_tests::load::stamp::{PAGE_SIZE, Stamp};
use xsan_tests::load::writer::PageStates;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

use crate::{MIB, NODES, REGION, VOLUME};

/// Volume that the garbage overwrites.
const GARBAGE_VOLUME: &str = "garbage";
/// Thin volume whose writes always go to unused places.
/// Its first half has stamped pages that will be damaged, its second half fills a pool.
const SCRATCH_VOLUME: &str = "scratch";
const SCRATCH_SIZE: &str = "128GiB";
const FILL_FIRST_BYTE: u64 = 64 << 30;
const DEVICE_BYTES: u64 = 4096 * MIB;
/// Index of the node whose device lies in memory, with a pool that can become full.
const THIN: usize = 2;
const POOL_BYTES: u64 = DEVICE_BYTES + 64 * MIB;
/// Number of written bytes after which a store must have noticed that its pool is full.
const FILL_BYTES_MAX: u64 = 512 * MIB;
/// Index of the only node whose bytes are changed, so that the other nodes have intact copies.
const ROTTEN: usize = 0;
/// Number of pages damaged at a time. Each lies in its own block, so they belong to many groups.
const ROTTEN_PAGES: u64 = 32;
const BLOCK_BYTES: u64 = 4 * MIB;
/// Time limit for a repair to appear in the node's counters.
const COUNTED_WITHIN: Duration = Duration::from_secs(3);
/// Number of answers that every client must receive before and after a fault.
const OPERATIONS: u64 = 100;
/// Longest allowed stall for clients of untouched gateways, as docs/testing/processes.md states.
const STALL_MAX: Duration = Duration::from_secs(4);
const ONE_WAY_STALL_MAX: Duration = Duration::from_secs(6);

const SLOW_LINK: Duration = Duration::from_millis(50);
const SLOW_WRITES_PER_SECOND: u32 = 20;
/// Longer than a Raft follower waits for its leader.
const SLOW_FLUSH: Duration = Duration::from_secs(2);
/// Primaries return to a node once its links are trusted again: after 30 s, and after repeated cuts up to 10 minutes.
const PRIMARIES_DEADLINE: Duration = Duration::from_secs(660);

/// Kinds of faults. Each affects one node unless its description says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Fault {
    KillData,
    KillControl,
    KillNode,
    PauseData,
    PauseControl,
    PauseNode,
    /// All links of the node are cut, in both directions.
    CutOff,
    /// The node receives nothing from the other nodes.
    Deaf,
    /// The other nodes receive nothing from the node.
    Mute,
    /// The links between two nodes are cut in both directions; the third node reaches both.
    CutPair,
    /// The link from the node to one other node is cut.
    CutPairOneWay,
    Lossy,
    Slow,
    LossySlow,
    /// The node's device is limited to a few writes per second.
    SlowDevice,
    /// Every flush of the node's control process is delayed.
    SlowControlDisk,
    /// The node's device becomes read-only; then it is repaired and the data process restarts.
    FailDevice,
    /// The pool of the node's device is full; then it is repaired and the data process restarts.
    FullPool,
    /// Random bytes overwrite pages on the node's device.
    ChangeBytes,
    /// Malformed input is sent to the node's ports.
    Garbage,
    /// The node and another one are killed together.
    KillTwo,
    KillAll,
    /// All nodes are killed while one of them is cut off.
    KillDuringCut,
}

pub const KILLS: &[Fault] = &[Fault::KillData, Fault::KillControl, Fault::KillNode];
pub const ALL: &[Fault] = &[
    Fault::KillData,
    Fault::KillControl,
    Fault::KillNode,
    Fault::PauseData,
    Fault::PauseControl,
    Fault::PauseNode,
    Fault::CutOff,
    Fault::Deaf,
    Fault::Mute,
    Fault::CutPair,
    Fault::CutPairOneWay,
    Fault::Lossy,
    Fault::Slow,
    Fault::LossySlow,
    Fault::SlowDevice,
    Fault::SlowControlDisk,
    Fault::FailDevice,
    Fault::FullPool,
    Fault::ChangeBytes,
    Fault::Garbage,
    Fault::KillTwo,
    Fault::KillAll,
    Fault::KillDuringCut,
];

impl Fault {
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no fault is hidden");
        value.get_name().to_owned()
    }

    /// Longest allowed stall for clients of other gateways.
    ///
    /// `None` if there are no such clients, if TCP or a slow device decides, or if two or more nodes die.
    const fn stall_max(self) -> Option<Duration> {
        match self {
            Self::Deaf | Self::Mute | Self::CutPairOneWay => Some(ONE_WAY_STALL_MAX),
            Self::Lossy | Self::Slow | Self::LossySlow | Self::SlowDevice => None,
            Self::KillTwo | Self::KillAll | Self::KillDuringCut => None,
            _ => Some(STALL_MAX),
        }
    }

    /// Whether the fault lasts for a random time.
    pub const fn is_held(self) -> bool {
        !matches!(self, Self::KillData | Self::KillControl | Self::KillAll | Self::ChangeBytes)
    }

    /// Whether the fault touches all nodes, so that no client is untouched.
    pub const fn is_everywhere(self) -> bool {
        matches!(self, Self::KillAll | Self::KillDuringCut)
    }

    /// Whether the fault ends the control process and the data process of the touched nodes.
    const fn ends(self) -> [bool; 2] {
        match self {
            Self::KillControl => [true, false],
            Self::KillData | Self::FailDevice | Self::FullPool => [false, true],
            Self::KillNode | Self::KillTwo | Self::KillAll | Self::KillDuringCut => [true, true],
            _ => [false, false],
        }
    }

    /// How many connections may break: those whose gateway's process dies.
    /// When several nodes die one after the other, a client may lose its next gateway too.
    const fn disconnects(self) -> RangeInclusive<u64> {
        match self {
            Self::KillData | Self::KillNode | Self::FailDevice | Self::FullPool => 1..=1,
            Self::KillTwo => 2..=4,
            Self::KillAll | Self::KillDuringCut => 3..=6,
            _ => 0..=0,
        }
    }
}

/// Starts a cluster that supports all faults in [`ALL`].
pub fn prepare(options: NodeOptions, seed: u64) -> Result<Cluster> {
    let mut cluster = Cluster::prepare_switched(NODES, options, seed)?;
    for node in 0..NODES {
        let device = match node {
            THIN => LoopDevice::over_memory(DEVICE_BYTES, POOL_BYTES)?,
            _ => LoopDevice::over_file(&device_file(&cluster, node), DEVICE_BYTES)?,
        };
        cluster.use_device(node, device);
    }
    cluster.add_nodes(NODES)?;
    cluster.create_volume(GARBAGE_VOLUME, "64MiB", NODES)?;
    cluster.create_volume(SCRATCH_VOLUME, SCRATCH_SIZE, NODES)?;
    Ok(cluster)
}

fn device_file(cluster: &Cluster, node: usize) -> PathBuf {
    cluster.directory().join(format!("device-{node}.img"))
}

/// Draws faults in an order that follows from the seed, and keeps the state that they need.
pub struct Faults<'a> {
    kinds: &'a [Fault],
    /// Kinds that are still to come in this cycle. Every kind occurs once before any is repeated.
    left: Vec<Fault>,
    seed: u64,
    random: Random,
    garbage: Garbage,
    rounds: u64,
    /// Number of blocks of the scratch volume that have stamped pages.
    rotten_blocks: u64,
    filled_bytes: u64,
    /// Process ids after the last fault, to detect a process that ended by itself.
    processes: Vec<u32>,
    /// Number of damaged pages that the cluster repaired.
    pub repaired: u64,
    /// Expected contents of all pages that clients wrote during all faults.
    pub written_pages: PageStates,
}

impl<'a> Faults<'a> {
    pub fn new(kinds: &'a [Fault], seed: u64) -> Self {
        Self {
            kinds,
            left: Vec::new(),
            seed,
            random: Random::new(seed),
            garbage: Garbage::new(GARBAGE_VOLUME, seed),
            rounds: 0,
            rotten_blocks: 0,
            filled_bytes: 0,
            processes: Vec::new(),
            repaired: 0,
            written_pages: PageStates::new(),
        }
    }

    /// Injects the next fault under load, ends it, and returns the clients' summary.
    ///
    /// # Errors
    /// A result violates docs/testing/processes.md.
    pub fn inject_next(&mut self, cluster: &mut Cluster) -> Result<(Fault, String, Summary)> {
        if self.left.is_empty() {
            self.left.extend(self.kinds);
        }
        let fault = self.left.swap_remove(self.random.index(self.left.len()));
        let (what, summary) = self.inject_with_clients(cluster, fault).with_context(|| fault.name())?;
        Ok((fault, what, summary))
    }

    /// Injects the given fault. Returns its description and the clients' summary.
    fn inject_with_clients(&mut self, cluster: &mut Cluster, fault: Fault) -> Result<(String, Summary)> {
        let crowd = Crowd::start(cluster, VOLUME, Region { round: self.rounds, ..REGION }, self.seed)?;
        self.rounds += 1;
        crowd.wait_operations(OPERATIONS, SETTLE_DEADLINE, &[])?;
        let before = cluster.processes()?;
        let known = self.processes.is_empty() || self.processes == before;
        ensure!(known, "a process ended by itself: {:?} became {before:?}", self.processes);
        let victim = match (fault, self.random.index(NODES)) {
            (Fault::FullPool, _) => THIN,
            (Fault::ChangeBytes, _) => ROTTEN,
            (_, victim) => victim,
        };
        // The range reaches from less than a lease to much more than one.
        let held = Duration::from_millis(self.random.within(200..6000));
        let touched = self.inject(cluster, fault, victim, held)?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        crowd.wait_operations(OPERATIONS, SETTLE_DEADLINE, &[])?;
        let summary = crowd.finish_keeping(cluster, &touched, &mut self.written_pages)?;
        self.processes = cluster.processes()?;
        check_replaced_processes(fault, &touched, &before, &self.processes)?;
        ensure!(
            fault.disconnects().contains(&summary.disconnects),
            "{} connections broke",
            summary.disconnects
        );
        if let Some(most) = fault.stall_max() {
            let stall = summary.stall_elsewhere;
            ensure!(stall < most, "a client of another gateway waited {stall:?}, more than {most:?}");
        }
        let target = if fault.is_everywhere() { "all nodes" } else { &cluster.node(victim).name };
        let time = if fault.is_held() { format!(", {} ms", held.as_millis()) } else { String::new() };
        Ok((format!("{target}: {}{time}", fault.name()), summary))
    }

    /// Starts the fault and ends it. Returns the nodes whose clients may notice it.
    fn inject(
        &mut self,
        cluster: &mut Cluster,
        fault: Fault,
        victim: usize,
        held: Duration,
    ) -> Result<Vec<usize>> {
        let others = [(victim + 1) % NODES, (victim + 2) % NODES];
        let to_victim = others.map(|other| (other, victim));
        let from_victim = others.map(|other| (victim, other));
        let both = [to_victim, from_victim].concat();
        let all: Vec<usize> = (0..NODES).collect();
        let hold = |cluster: &mut Cluster, cuts: &[(usize, usize)], link: Link| {
            let before = cluster.switch().counts().lost;
            cuts.iter().for_each(|(from, to)| cluster.switch().set(*from, *to, link));
            cluster.avoid(victim);
            thread::sleep(held);
            let lost = cluster.switch().counts().lost - before;
            ensure!(lost > 0 || !(link.cut || link.loss_percent > 0), "no packet was lost");
            Ok(())
        };
        match fault {
            Fault::KillData => {
                cluster.kill_data(victim)?;
            }
            Fault::KillControl => {
                cluster.kill_control(victim)?;
            }
            Fault::KillNode => {
                cluster.kill_node(victim)?;
                thread::sleep(held);
                cluster.restart(victim)?;
            }
            Fault::PauseData => pause(cluster, victim, Part::Data, held)?,
            Fault::PauseControl => pause(cluster, victim, Part::Control, held)?,
            Fault::PauseNode => pause(cluster, victim, Part::All, held)?,
            Fault::CutOff => hold(cluster, &both, Link::CUT)?,
            Fault::Deaf => hold(cluster, &to_victim, Link::CUT)?,
            Fault::Mute => hold(cluster, &from_victim, Link::CUT)?,
            Fault::CutPair => hold(cluster, &[to_victim[0], from_victim[0]], Link::CUT)?,
            Fault::CutPairOneWay => hold(cluster, &[from_victim[0]], Link::CUT)?,
            Fault::Lossy => hold(cluster, &both, Link::lossy(10))?,
            Fault::Slow => hold(cluster, &both, Link::slow(SLOW_LINK))?,
            Fault::LossySlow => hold(cluster, &both, Link { delay: SLOW_LINK, ..Link::lossy(10) })?,
            Fault::SlowDevice => {
                let data = cluster.node(victim).child("xsan-data")?;
                let device = cluster.device(victim).path();
                let _slow = SlowWrites::of(data.pid, device, SLOW_WRITES_PER_SECOND)?;
                thread::sleep(held);
            }
            Fault::SlowControlDisk => {
                let control = cluster.node(victim).child("xsan-control")?;
                let _slow = SlowFlushes::of(control.pid, SLOW_FLUSH)?;
                thread::sleep(held);
            }
            Fault::FailDevice => {
                cluster.device(victim).set_read_only(true)?;
                until("the store to fail", SETTLE_DEADLINE, || {
                    let failed = store_failed(cluster, victim)?;
                    Ok(if failed { Look::Done(()) } else { Look::NotYet("it has not".to_owned()) })
                })?;
                thread::sleep(held);
                cluster.device(victim).set_read_only(false)?;
                cluster.kill_data(victim)?;
            }
            Fault::FullPool => {
                self.fill_pool(cluster, victim)?;
                thread::sleep(held);
                cluster.device(victim).limit_pool(Some(POOL_BYTES))?;
                cluster.kill_data(victim)?;
            }
            Fault::ChangeBytes => self.change_bytes(cluster, victim)?,
            Fault::Garbage => {
                let (before, end) = (cluster.processes()?, Instant::now() + held);
                while Instant::now() < end {
                    self.garbage.send_to(cluster.node(victim))?;
                }
                ensure!(cluster.processes()? == before, "a process died");
            }
            Fault::KillTwo => {
                let pair = [victim, others[0]];
                cluster.kill_nodes(&pair)?;
                thread::sleep(held);
                cluster.start_again(&pair)?;
            }
            Fault::KillAll => {
                cluster.kill_all()?;
                cluster.start_again(&all)?;
            }
            Fault::KillDuringCut => {
                hold(cluster, &both, Link::CUT)?;
                cluster.kill_all()?;
                cluster.heal();
                cluster.start_again(&all)?;
            }
        }
        cluster.heal();
        Ok(match fault {
            Fault::KillAll | Fault::KillDuringCut => all,
            Fault::CutPair | Fault::CutPairOneWay | Fault::KillTwo => vec![victim, others[0]],
            _ => vec![victim],
        })
    }

    /// Makes the pool of the victim's device full, and writes until its store has noticed.
    fn fill_pool(&mut self, cluster: &Cluster, victim: usize) -> Result<()> {
        cluster.device(victim).limit_pool(None)?;
        let mut client = cluster.connect((victim + 1) % NODES, SCRATCH_VOLUME)?;
        let bytes = vec![0xa5; MIB as usize];
        let before = self.filled_bytes;
        while !store_failed(cluster, victim)? {
            let written = self.filled_bytes - before;
            ensure!(written < FILL_BYTES_MAX, "a full device accepted {written} bytes");
            client.write(FILL_FIRST_BYTE + self.filled_bytes, &bytes)?;
            self.filled_bytes += MIB;
        }
        Ok(())
    }

    /// Damages stamped pages on the victim's device and reads them through every gateway.
    /// New pages are mostly damaged in the journal, pages of the previous call in their final place.
    fn change_bytes(&mut self, cluster: &Cluster, victim: usize) -> Result<()> {
        let blocks = self.rotten_blocks..self.rotten_blocks + ROTTEN_PAGES;
        self.rotten_blocks = blocks.end;
        let changed_blocks = blocks.start.saturating_sub(ROTTEN_PAGES)..blocks.end;
        ensure!(blocks.end * BLOCK_BYTES <= FILL_FIRST_BYTE, "the scratch volume has no room left");
        // The seed differs from the other clients' seed, so that only these pages match.
        let seed = !self.seed;
        let mut client = cluster.connect((victim + 1) % NODES, SCRATCH_VOLUME)?;
        for page in blocks.clone() {
            client.write(page * BLOCK_BYTES, &Stamp { page, generation: 1, seed }.to_page())?;
        }
        client.flush()?;
        let wanted = |bytes: &[u8]| {
            Stamp::parse(bytes)
                .is_some_and(|stamp| stamp.seed == seed && changed_blocks.contains(&stamp.page))
        };
        // Only a primary is sure to read its pages. After a cut, the node may lead groups of other pools only.
        until("the node to lead one of the blocks", PRIMARIES_DEADLINE, || {
            let name = &cluster.node(victim).name;
            for block in blocks.clone() {
                let replicas = cluster.control().locate(SCRATCH_VOLUME, block)?.replicas;
                if replicas.iter().any(|one| one.role == "primary" && one.node_name == *name) {
                    return Ok(Look::Done(()));
                }
            }
            Ok(Look::NotYet("it leads none".to_owned()))
        })?;
        let before = repaired_pages(cluster, victim)?;
        // The number of pages varies from run to run, so this must not use the shared generator.
        let mut random = Random::new(seed ^ blocks.end);
        let changed = rot::overwrite(&device_file(cluster, victim), wanted, &mut random)?;
        ensure!(changed as u64 >= blocks.end - blocks.start, "only {changed} pages are on the device");
        for gateway in 0..NODES {
            let mut client = cluster.connect(gateway, SCRATCH_VOLUME)?;
            for page in changed_blocks.clone() {
                let mut bytes = [0; PAGE_SIZE];
                client.read(page * BLOCK_BYTES, &mut bytes)?;
                let found = Stamp::generation_of(&bytes, page, seed).map_err(|message| anyhow!(message))?;
                ensure!(found == 1, "page {page} of the scratch volume is missing");
            }
        }
        thread::sleep(COUNTED_WITHIN);
        let repaired = repaired_pages(cluster, victim)?.saturating_sub(before);
        ensure!(repaired > 0, "{changed} pages were changed, and none was repaired");
        self.repaired += repaired;
        Ok(())
    }
}

/// Checks that exactly the processes that the fault should end have been replaced.
fn check_replaced_processes(fault: Fault, touched: &[usize], before: &[u32], after: &[u32]) -> Result<()> {
    for (place, (old, new)) in before.iter().zip(after).enumerate() {
        let (node, kind) = (place / 2, place % 2);
        let wanted = touched.contains(&node) && fault.ends()[kind];
        let name = ["control", "data"][kind];
        ensure!(wanted == (old != new), "the {name} process of node {node} was {old} and is {new}");
    }
    Ok(())
}

fn node<'a>(status: &'a ClusterStatusReply, cluster: &Cluster, index: usize) -> Option<&'a NodeStatus> {
    let name = &cluster.node(index).name;
    status.nodes.iter().find(|found| found.node.as_ref().is_some_and(|node| node.name == *name))
}

fn store_failed(cluster: &Cluster, index: usize) -> Result<bool> {
    let status = cluster.status()?;
    Ok(node(&status, cluster, index).is_some_and(|node| node.stores.iter().any(|store| store.failed)))
}

/// Number of damaged pages of a node that were repaired from other replicas.
fn repaired_pages(cluster: &Cluster, index: usize) -> Result<u64> {
    until("the node to report its stores", SETTLE_DEADLINE, || {
        let status = cluster.status()?;
        let answers = node(&status, cluster, index).filter(|node| node.used_bytes.is_some());
        let repaired = answers.map(|node| node.stores.iter().map(|store| store.repaired_pages).sum());
        Ok(repaired.map_or_else(|| Look::NotYet("it does not".to_owned()), Look::Done))
    })
}

fn pause(cluster: &mut Cluster, victim: usize, part: Part, held: Duration) -> Result<()> {
    cluster.avoid(victim);
    let paused = cluster.pause(victim, part)?;
    thread::sleep(held);
    paused.resume();
    Ok(())
}
