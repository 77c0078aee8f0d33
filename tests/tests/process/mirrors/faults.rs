//! Kills a site or cuts the cable after a commit of a transfer, of a failover or of a rejoin.
//!
//! Each test tries one random commit for each victim. With `XSAN_EVERY_STEP` set, it tries all commits in turn.

use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, SystemTime};

use xsan_tests::cluster::sites::Sites;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::load::nbd::{Client, Gateway, NbdError};
use xsan_tests::support::process::Running;
use xsan_tests::support::random::Random;

use super::{PAGE, accepts_clients, in_the_end, name, ok, start};

const VOLUMES: [&str; 2] = ["first", "second"];
/// The writes go round these pages, which lie in different units.
const PAGES: u64 = 32;
const PAGE_DISTANCE: u64 = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Operation {
    Transfer,
    Planned,
    Forced,
    Rejoin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Victim {
    Source,
    Target,
    Cable,
}

/// Returns the number of the last write. Write `n` goes to volume `n % 2`, after write `n - 1` was answered.
///
/// It panics unless both volumes have exactly the writes up to that one.
fn moment(cluster: &Cluster, ending: &str) -> u64 {
    let mut found = Vec::new();
    for (index, volume) in (0..).zip(VOLUMES) {
        let mut client = cluster.connect(0, &format!("{volume}{ending}")).unwrap();
        for page in 0..PAGES {
            let mut bytes = [0; PAGE];
            client.read(page * PAGE_DISTANCE, &mut bytes).unwrap();
            found.push((2 * page + index, u64::from_le_bytes(*bytes.first_chunk().unwrap())));
            assert!(bytes[8..] == bytes[..PAGE - 8], "page {page} of {volume}{ending} is torn");
        }
    }
    let last = found.iter().map(|(_, number)| *number).max().unwrap();
    for (place, number) in &found {
        let wanted = (0..=last).rev().find(|earlier| earlier % (2 * PAGES) == *place).unwrap_or(0);
        assert_eq!(*number, wanted, "{ending} is not the moment after write {last}");
    }
    last
}

/// Writes to one site whenever that accepts it.
struct Writer {
    is_stopped: Arc<AtomicBool>,
    thread: JoinHandle<u64>,
}

impl Writer {
    fn start(cluster: &Cluster) -> Self {
        let (gateway, mut answered, is_stopped) =
            (cluster.gateway(0), moment(cluster, ""), Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_stopped);
        let thread = thread::spawn(move || {
            while Self::write(&gateway, &mut answered, &stop).is_err() && !stop.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(50));
            }
            answered
        });
        Self { is_stopped, thread }
    }

    fn write(gateway: &Gateway, answered: &mut u64, stop: &AtomicBool) -> Result<(), NbdError> {
        let connect = |volume| Client::connect(gateway.clone(), volume, Duration::from_secs(40));
        let mut clients = [connect(VOLUMES[0])?, connect(VOLUMES[1])?];
        while !stop.load(Ordering::Relaxed) {
            let number = *answered + 1;
            let page = number.to_le_bytes().repeat(PAGE / 8);
            clients[number as usize % 2].write_fua(number / 2 % PAGES * PAGE_DISTANCE, &page)?;
            *answered = number;
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Returns the number of the last answered write.
    fn stop(self) -> u64 {
        self.is_stopped.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

struct Trial {
    sites: Sites,
    primary: usize,
}

impl Trial {
    fn start() -> Self {
        let sites = start([1, 1]);
        VOLUMES.iter().for_each(|volume| {
            drop(ok(&sites.clusters[0], &format!("volume create --name {volume} --size 8MiB")))
        });
        ok(&sites.clusters[0], "mirror create db first second --to site-b --every 1h");
        sites.sync(0, "db").unwrap();
        sites.clusters.iter().for_each(|cluster| drop(ok(cluster, "mirror set db --keep 5 --keep-for off")));
        Self { sites, primary: 0 }
    }

    fn commits(&self) -> u64 {
        self.sites.clusters.iter().map(|cluster| cluster.control().map().unwrap().version).sum()
    }

    /// Starts the commands, and strikes after this many commits of both sites. Returns their number if they end first.
    fn interrupt(&mut self, commands: &[(usize, &str)], step: u64, victim: Victim) -> Option<u64> {
        let before = self.commits();
        for (site, line) in commands {
            let mut command = self.sites.clusters[*site].root_command(&Vec::from_iter(line.split(' ')));
            let mut running = Running::start(command.stdout(Stdio::null()).stderr(Stdio::null())).unwrap();
            while running.exit_status().unwrap().is_none() {
                if self.commits() - before > step {
                    self.strike(victim);
                    return None;
                }
                thread::sleep(Duration::from_millis(2));
            }
        }
        Some(self.commits() - before)
    }

    fn strike(&mut self, victim: Victim) {
        if victim == Victim::Cable {
            // Longer than a site waits for an answer.
            self.sites.cut();
            thread::sleep(Duration::from_secs(6));
            return self.sites.link();
        }
        let cluster =
            &mut self.sites.clusters[if victim == Victim::Source { self.primary } else { 1 - self.primary }];
        cluster.node_mut(0).kill().unwrap();
        cluster.restart(0).unwrap();
        cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    }

    /// Returns the number of commits if the operation has ended before `step`.
    fn round(&mut self, operation: Operation, step: u64, victim: Victim) -> Option<u64> {
        println!("{operation:?}: {victim:?} after commit {step}");
        let (old, new) = (self.primary, 1 - self.primary);
        let (force, rejoin) = ((new, "mirror promote db --force --yes"), (old, "mirror rejoin db"));
        let writer = Writer::start(&self.sites.clusters[old]);
        thread::sleep(Duration::from_millis(300));
        let commands = match operation {
            Operation::Transfer => vec![(old, "mirror sync db")],
            Operation::Planned => vec![(new, "mirror promote db")],
            Operation::Forced => vec![force],
            Operation::Rejoin => {
                ok(&self.sites.clusters[new], force.1);
                self.write_a_while(new);
                self.sites.wait_mirror(old, "db", |status| status["peer_role"] == "primary").unwrap();
                vec![rejoin, (new, "mirror sync db")]
            }
        };
        let ended = self.interrupt(&commands, step, victim);
        commands.iter().for_each(|(site, line)| drop(in_the_end(&self.sites.clusters[*site], line)));
        if operation != Operation::Transfer {
            self.primary = new;
            self.sites.wait_mirror(old, "db", |status| status["peer_role"] == "primary").unwrap();
        }
        if operation == Operation::Forced {
            in_the_end(&self.sites.clusters[old], rejoin.1);
        }
        let answered = writer.stop();
        self.check(operation, answered);
        ended
    }

    fn write_a_while(&self, site: usize) {
        self.take_over(site);
        let writer = Writer::start(&self.sites.clusters[site]);
        thread::sleep(Duration::from_millis(300));
        writer.stop();
    }

    /// A site refuses the processes that it has fenced, and the test is one of them.
    fn take_over(&self, site: usize) {
        VOLUMES.iter().for_each(|volume| {
            drop(in_the_end(&self.sites.clusters[site], &format!("volume takeover {volume} --yes")))
        });
    }

    fn check(&self, operation: Operation, answered: u64) {
        let (primary, standby) = (&self.sites.clusters[self.primary], &self.sites.clusters[1 - self.primary]);
        self.take_over(self.primary);
        let present = moment(primary, "");
        let is_lossless = matches!(operation, Operation::Transfer | Operation::Planned);
        assert!(
            present >= answered || !is_lossless,
            "write {answered} was answered, and {present} is the last"
        );
        let newest = self.sites.sync(self.primary, "db").unwrap();
        assert_eq!(moment(standby, &format!("@{}", name(&newest))), present);
        assert!(!accepts_clients(standby, VOLUMES[0]));
        let status = standby.cli_json(&["mirror", "status", "db"]).unwrap();
        for point in status["points"].as_array().unwrap() {
            let saved = moment(standby, &format!("@{}", name(point)));
            if point["state"] == "diverged" {
                assert!(saved >= answered, "the rejoin has kept write {saved}, and {answered} was answered");
                in_the_end(standby, &format!("mirror forget db {} --yes", name(point)));
            }
        }
    }
}

fn try_steps(operation: Operation) {
    let mut trial = Trial::start();
    let steps = trial.round(operation, u64::MAX, Victim::Cable).expect("nothing has interrupted it");
    let mut random = Random::new(SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs());
    for victim in [Victim::Source, Victim::Target, Victim::Cable] {
        if std::env::var_os("XSAN_EVERY_STEP").is_some() {
            (0..).find_map(|step| trial.round(operation, step, victim));
        } else {
            trial.round(operation, random.within(0..steps), victim);
        }
    }
}

#[test]
fn a_transfer_outlasts_faults() {
    try_steps(Operation::Transfer);
}

#[test]
fn a_planned_failover_outlasts_faults() {
    try_steps(Operation::Planned);
}

#[test]
fn a_forced_failover_outlasts_faults() {
    try_steps(Operation::Forced);
}

#[test]
fn a_rejoin_outlasts_faults() {
    try_steps(Operation::Rejoin);
}
