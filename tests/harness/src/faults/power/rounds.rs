//! Rounds of power failures under a load, for the soak and the process tests.
//!
//! In each round all clients run, the power fails, the nodes boot, and each client verifies its promises.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use super::Power;
use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::load::promises::{self, Promiser, Verdict};
use crate::support::process::Handle;
use crate::support::random::Random;
use crate::support::wait::{Look, until};

pub const NODES: usize = 3;
const ALL: [usize; NODES] = [0, 1, 2];
/// Before a failure, each client makes this many steps. The slowest has got a promise by then.
const STEPS_MIN: u64 = 4;
/// The longest time between two failures of `Failure::OneByOne`. The others can take over within it.
const GAP_MS_MAX: u64 = 2500;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    AllAtOnce,
    /// The nodes fail one after the other, until none runs.
    OneByOne,
    /// One node fails and boots, while the clients of the others continue.
    One(usize),
    /// Only one client works, and all nodes fail right after its last promise. So no other flush covers its writes.
    /// The clients take turns by this number.
    AfterPromise(usize),
}

/// A cluster with its clients.
pub struct Rounds {
    // Fields are dropped in order: the mounts must end before the cluster removes its directory.
    clients: Vec<Box<dyn Promiser>>,
    pub power: Power,
    pub cluster: Cluster,
    random: Random,
    is_lying: bool,
    /// Units that cooled under the load, and reads of cold data while it was verified.
    pub cooled_units: u64,
    pub cold_reads: u64,
}

/// The verdict of each client, by its name.
pub type Verdicts = BTreeMap<&'static str, Verdict>;

impl Rounds {
    pub fn start(seed: u64) -> Result<Self> {
        let mut cluster = Cluster::prepare(Power::options())?;
        let power = Power::start(&mut cluster, NODES, seed)?;
        let clients = promises::all(&cluster, seed).inspect_err(|_| cluster.keep_logs())?;
        let random = Random::new(!seed);
        Ok(Self { clients, power, cluster, random, is_lying: false, cooled_units: 0, cold_reads: 0 })
    }

    /// Makes this a control run: the disks ignore flushes from now on.
    ///
    /// They then forget every write, so that ext4 and the nodes can start and the checks can run.
    pub fn ignore_flushes(&mut self) {
        self.power.ignore_flushes();
        self.is_lying = true;
    }

    /// Runs one round. Broken promises are in the verdicts; all other problems are errors.
    pub fn run(&mut self, failure: Failure) -> Result<Verdicts> {
        let failed = match failure {
            Failure::AfterPromise(turn) => self.fail_after_promise(turn % self.clients.len()),
            _ => self.fail_under_load(failure),
        };
        let result = failed.and_then(|()| self.verify());
        if !self.is_lying && !result.as_ref().is_ok_and(|all| all.values().all(|one| one.broken.is_empty())) {
            self.cluster.keep_logs();
        }
        result
    }

    fn fail_after_promise(&mut self, index: usize) -> Result<()> {
        let Self { clients, power, cluster, random, .. } = self;
        let process = clients[index].connect(cluster, random.index(NODES))?;
        // The first writes of a connection get FUA, until the gateway has recorded its client.
        let end = Instant::now() + Duration::from_millis(random.within(500..1000));
        while Instant::now() < end {
            clients[index].step().with_context(|| clients[index].name())?;
        }
        power.cut(cluster, &ALL, &Vec::from_iter(process), 0)?;
        power.restore(cluster, &ALL)
    }

    fn fail_under_load(&mut self, failure: Failure) -> Result<()> {
        let Self { clients, power, cluster, random, is_lying, cooled_units, .. } = self;
        let (mut hosts, mut processes) = (Vec::new(), [(); NODES].map(|()| Vec::new()));
        for client in clients.iter_mut() {
            let node = random.index(NODES);
            let process =
                client.connect(cluster, node).with_context(|| format!("connecting {}", client.name()))?;
            processes[node].extend(process);
            hosts.push(node);
        }
        let mut order = if let Failure::One(node) = failure { vec![node] } else { ALL.to_vec() };
        let first = random.index(order.len());
        order.rotate_left(first);
        let kept_percent = if *is_lying { 0 } else { [0, 10, 50, 90][random.index(4)] };
        let cooled_before = cluster.control().counter("cooled_units")?;
        let (has_failed, stops) = (&AtomicBool::new(false), &AtomicBool::new(false));
        let steps = Vec::from_iter(clients.iter().map(|_| AtomicU64::new(0)));
        thread::scope(|scope| {
            let threads =
                Vec::from_iter(clients.iter_mut().zip(&steps).zip(hosts).map(|((client, steps), host)| {
                    let must_continue = matches!(failure, Failure::One(node) if node != host);
                    scope.spawn(move || {
                        while !stops.load(SeqCst) {
                            match client.step() {
                                Ok(()) => drop(steps.fetch_add(1, SeqCst)),
                                Err(_) if has_failed.load(SeqCst) && !must_continue => break,
                                Err(error) => {
                                    return Err(error.context(format!(
                                        "{} at node {}",
                                        client.name(),
                                        host + 1
                                    )));
                                }
                            }
                        }
                        Ok(())
                    })
                }));
            let mut inject = || -> Result<()> {
                *cooled_units += until("all clients to work, and data to cool", RESYNC_DEADLINE, || {
                    ensure!(threads.iter().all(|thread| !thread.is_finished()), "a client has ended");
                    let steps = Vec::from_iter(steps.iter().map(|steps| steps.load(SeqCst)));
                    let cooled = cluster.control().counter("cooled_units")?.saturating_sub(cooled_before);
                    let is_due = cooled > 0 && steps.iter().all(|steps| *steps >= STEPS_MIN);
                    Ok(if is_due {
                        Look::Done(cooled)
                    } else {
                        Look::NotYet(format!("steps {steps:?}, {cooled} units"))
                    })
                })?;
                thread::sleep(Duration::from_millis(random.within(0..500)));
                has_failed.store(true, SeqCst);
                let together = if failure == Failure::AllAtOnce { NODES } else { 1 };
                for (index, nodes) in order.chunks(together).enumerate() {
                    if index > 0 {
                        // Short gaps meet the elections, and long ones the epochs after them.
                        let gap_ms = random.within(0..GAP_MS_MAX) >> random.index(4);
                        thread::sleep(Duration::from_millis(gap_ms));
                    }
                    let others: Vec<Handle> =
                        nodes.iter().flat_map(|node| std::mem::take(&mut processes[*node])).collect();
                    power.cut(cluster, nodes, &others, kept_percent)?;
                }
                stops.store(order.len() == NODES, SeqCst);
                power.restore(cluster, &order)
            };
            let injected = inject();
            stops.store(true, SeqCst);
            let ended = threads
                .into_iter()
                .map(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?);
            Vec::from_iter(ended).into_iter().collect::<Result<()>>().and(injected)
        })
    }

    fn verify(&mut self) -> Result<Verdicts> {
        self.cluster.wait_healthy(RESYNC_DEADLINE)?;
        // The other replicas would hide it.
        for node in self.cluster.nodes().iter().filter(|_| !self.is_lying) {
            ensure!(
                !node.log_text()?.contains("damaged=true"),
                "a store of {} has opened as damaged",
                node.name
            );
        }
        let before = self.cluster.control().counter("cold_reads")?;
        let mut verdicts = Verdicts::new();
        for client in &mut self.clients {
            let verdict = client.verify(&self.cluster, self.random.index(NODES));
            verdicts.insert(client.name(), verdict.with_context(|| format!("verifying {}", client.name()))?);
        }
        self.cold_reads += self.cluster.control().counter("cold_reads")?.saturating_sub(before);
        until("health to exit with 0", RESYNC_DEADLINE, || {
            let health = self.cluster.cli(&["health"])?;
            Ok(if health.exit_code == Some(0) { Look::Done(()) } else { Look::NotYet(health.stdout) })
        })?;
        Ok(verdicts)
    }

    /// Checks that the rounds have tested something, and that no node has logged a panic or a loss.
    pub fn finish(&mut self) -> Result<()> {
        let check = || {
            ensure!(self.cold_reads > 0, "no verified data was cold");
            for node in self.cluster.nodes() {
                let log = node.log_text()?;
                ensure!(!log.contains("panicked"), "{} has panicked; see its log", node.name);
                ensure!(
                    !log.contains("may have lost unflushed"),
                    "{} has reported a loss to a new client",
                    node.name
                );
            }
            Ok(())
        };
        check().inspect_err(|_| self.cluster.keep_logs())
    }
}

/// Fails if a promise was broken.
pub fn ensure_kept(verdicts: &Verdicts) -> Result<()> {
    let broken = verdicts.iter().filter_map(|(name, verdict)| {
        let first = verdict.broken.first()?;
        Some(format!(
            "{name}: {} of {} promises are broken, first {first}",
            verdict.broken.len(),
            verdict.promised
        ))
    });
    let broken = Vec::from_iter(broken);
    ensure!(broken.is_empty(), "{}", broken.join("\n"));
    Ok(())
}
