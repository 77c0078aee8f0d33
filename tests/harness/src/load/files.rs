//! Mounts of a file system, and clients that change files through them and verify each change through another mount.
//!
//! The mounts need root.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};

use crate::cluster::node::binary_directory;
use crate::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use crate::support::process::{Running, own_descriptors};
use crate::support::random::Random;
use crate::support::wait::{Look, until};

/// Sizes of files: in the database, in small extents, and in large ones.
const SIZES: [usize; 8] = [1, 100, 4096, 4097, 20_000, 65_536, 300_000, 1_100_000];
const CHANGE: &[u8] = b"changed";
/// Each client keeps this many files.
const FILES_MAX: u64 = 8;
/// The log and the reserve of a file system, and its database after some work. Of one replica.
const METADATA_BYTES: u64 = 60 << 20;
const OPERATION_DEADLINE: Duration = Duration::from_secs(120);

/// A file system on one node. It is unmounted when this is dropped.
#[derive(Debug)]
pub struct Mount {
    pub server: Running,
    pub directory: PathBuf,
    name: String,
}

fn start_in_pid_namespace(command: &mut Command) -> Result<Running> {
    let check = |result| if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) };
    let own = File::open("/proc/thread-self/ns/pid")?;
    // SAFETY: it changes only the namespace of this thread's next children.
    check(unsafe { libc::unshare(libc::CLONE_NEWPID) })?;
    let running = Running::start(command);
    // SAFETY: the same, and the descriptor is open.
    check(unsafe { libc::setns(own.as_raw_fd(), libc::CLONE_NEWPID) })?;
    running
}

impl Mount {
    /// Mounts a file system below the cluster's directory.
    pub fn start(cluster: &Cluster, index: usize, name: &str) -> Result<Self> {
        Self::start_from(&binary_directory(), cluster, index, name)
    }

    /// The same in a new pid namespace. The mount then gets no pid with the requests of any program.
    pub fn start_apart(cluster: &Cluster, index: usize, name: &str) -> Result<Self> {
        Self::start_by(start_in_pid_namespace, &binary_directory(), cluster, index, name)
    }

    /// Like `start`, with the xsan-mount in the directory `programs`.
    pub fn start_from(programs: &Path, cluster: &Cluster, index: usize, name: &str) -> Result<Self> {
        Self::start_by(Running::start, programs, cluster, index, name)
    }

    fn start_by(
        start: fn(&mut Command) -> Result<Running>,
        programs: &Path,
        cluster: &Cluster,
        index: usize,
        name: &str,
    ) -> Result<Self> {
        let directory = tempfile::Builder::new()
            .prefix(&format!("{name}-{index}-"))
            .tempdir_in(cluster.directory())?
            .keep();
        let log = File::options().append(true).create(true).open(directory.with_extension("log"))?;
        let mut command = Command::new(programs.join("xsan-mount"));
        command
            .args([name, "--foreground"])
            .arg(&directory)
            .arg("--data-dir")
            .arg(&cluster.node(index).data_dir);
        cluster.node(index).confine(&mut command);
        let below = fs::metadata(&directory)?.dev();
        let mut mount = Self { server: start(command.stderr(log))?, directory, name: name.to_owned() };
        until("the mount", SETTLE_DEADLINE, || {
            ensure!(mount.server.exit_status()?.is_none(), "xsan-mount has ended");
            let is_mounted = fs::metadata(&mount.directory)?.dev() != below;
            Ok(if is_mounted { Look::Done(()) } else { Look::NotYet(String::new()) })
        })?;
        Ok(mount)
    }

    /// The path of a file.
    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        if self.server.terminate(Duration::from_secs(10)).is_err() {
            let _ = Command::new("umount").arg("--lazy").arg(&self.directory).status();
        }
    }
}

/// Checks a file system, removes all its files, and waits until their space has returned. Each node must have one replica.
pub fn empty(cluster: &Cluster, mount: &Mount) -> Result<()> {
    cluster.debug(&["fs-check", &mount.name])?.succeeded()?;
    Answer::of(Command::new("find").arg(&mount.directory).args(["-mindepth", "1", "-delete"]))?
        .succeeded()?;
    until("the space of the files to return", RESYNC_DEADLINE, || {
        let (info, status) = (cluster.cli_json(&["fs", "info", &mount.name])?, cluster.status()?);
        let used = status.used_bytes / status.nodes.len() as u64;
        let is_empty = info["file_count"] == 0 && info["used_bytes"] == 0 && used < METADATA_BYTES;
        Ok(if is_empty { Look::Done(()) } else { Look::NotYet(format!("{used} bytes on each node; {info}")) })
    })
}

#[derive(Debug, Default)]
struct Shared {
    stops: AtomicBool,
    stall_us: AtomicU64,
}

/// Clients that run until `finish`. Any error of a system call ends its client.
#[derive(Debug)]
pub struct FileCrowd {
    shared: Arc<Shared>,
    clients: Vec<(JoinHandle<Result<()>>, Arc<AtomicU64>)>,
    /// The file to which all clients append a line in each round.
    journal: PathBuf,
}

struct Client {
    number: usize,
    /// Its directory, through the mount that changes it and through the one that verifies it.
    own: PathBuf,
    other: PathBuf,
    shared: Arc<Shared>,
}

/// The file of one round: its first bytes, its size after a cut, and the offset of a later write.
struct Content {
    bytes: Vec<u8>,
    kept: usize,
    at: usize,
}

impl Content {
    fn new(random: &mut Random) -> Self {
        let mut bytes = vec![0; SIZES[random.index(SIZES.len())]];
        random.fill(&mut bytes);
        Self { kept: random.index(bytes.len()), at: random.index(bytes.len()), bytes }
    }

    fn changed(self) -> Vec<u8> {
        let Self { mut bytes, kept, at } = self;
        bytes.truncate(kept);
        bytes.resize(kept.max(at + CHANGE.len()), 0);
        bytes[at..at + CHANGE.len()].copy_from_slice(CHANGE);
        bytes
    }
}

impl Client {
    fn timed<T>(&self, what: &str, work: impl FnOnce() -> std::io::Result<T>) -> Result<T> {
        let began = Instant::now();
        let result = work().with_context(|| format!("client {} cannot {what}", self.number));
        self.shared.stall_us.fetch_max(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        result
    }

    fn verify(&self, name: &str, content: &[u8]) -> Result<()> {
        let read = self.timed("read", || fs::read(self.other.join(name)))?;
        ensure!(read == content, "file {name} of client {} has {} other bytes", self.number, read.len());
        Ok(())
    }

    /// A change that acts twice fails, because its name exists or is missing.
    fn round(&self, round: u64, random: &mut Random) -> Result<()> {
        let (name, new) = (round.to_string(), self.own.join("new"));
        let content = Content::new(random);
        let mut file = self.timed("create", || File::create_new(&new))?;
        self.timed("write", || file.write_all(&content.bytes))?;
        self.timed("sync", || file.sync_all())?;
        self.timed("rename", || fs::rename(&new, self.own.join(&name)))?;
        self.verify(&name, &content.bytes)?;

        self.timed("truncate", || file.set_len(content.kept as u64))?;
        self.timed("overwrite", || {
            file.write_all_at(CHANGE, content.at as u64).and_then(|()| file.sync_all())
        })?;
        self.verify(&name, &content.changed())?;

        if let Some(old) = round.checked_sub(FILES_MAX) {
            self.timed("remove", || fs::remove_file(self.own.join(old.to_string())))?;
        }
        self.timed("append", || {
            let mut journal = File::options().append(true).open(self.own.with_file_name("journal"))?;
            journal.write_all(format!("{} {round}\n", self.number).as_bytes())?;
            journal.sync_all()
        })
    }
}

impl FileCrowd {
    /// Starts clients in the new directory `load`. Each changes files through one mount, and reads them through the next.
    pub fn start(mounts: &[&Path], count: usize) -> Result<Self> {
        let (shared, journal) = (Arc::new(Shared::default()), mounts[0].join("load/journal"));
        fs::create_dir(mounts[0].join("load"))?;
        File::create_new(&journal)?;
        let start = |number: usize| {
            let directory = |index: usize| mounts[index % mounts.len()].join(format!("load/{number}"));
            let client = Client {
                number,
                own: directory(number),
                other: directory(number + 1),
                shared: Arc::clone(&shared),
            };
            fs::create_dir(&client.own)?;
            let rounds = Arc::new(AtomicU64::new(0));
            let done = Arc::clone(&rounds);
            let thread = std::thread::spawn(move || {
                own_descriptors()?;
                let mut random = Random::new(number as u64);
                while !client.shared.stops.load(Ordering::Relaxed) {
                    client.round(done.load(Ordering::Relaxed), &mut random)?;
                    done.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            });
            Ok((thread, rounds))
        };
        let clients = (0..count).map(start).collect::<Result<_>>()?;
        Ok(Self { shared, clients, journal })
    }

    /// Waits until each client has made further rounds, or has failed.
    pub fn wait_rounds(&self, more: u64) -> Result<()> {
        let wanted: Vec<u64> =
            self.clients.iter().map(|(_, rounds)| rounds.load(Ordering::Relaxed) + more).collect();
        until("clients of files to go on", OPERATION_DEADLINE, || {
            let is_late = |((thread, rounds), wanted): &(&(JoinHandle<_>, Arc<AtomicU64>), &u64)| {
                rounds.load(Ordering::Relaxed) < **wanted && !thread.is_finished()
            };
            let late = self.clients.iter().zip(&wanted).filter(is_late).count();
            Ok(if late == 0 { Look::Done(()) } else { Look::NotYet(format!("{late} clients are late")) })
        })
    }

    /// The rounds that each client has completed.
    pub fn rounds(&self) -> Vec<u64> {
        self.clients.iter().map(|(_, rounds)| rounds.load(Ordering::Relaxed)).collect()
    }

    /// Checks a state that a snapshot has kept, after the clients had made these rounds.
    ///
    /// It must have those rounds at least, and the exact content of each client's last file in its journal.
    pub fn check_past(mount: &Path, rounds: &[u64]) -> Result<()> {
        let seen = journaled_rounds(&mount.join("load/journal"), rounds.len())?;
        for (number, (seen, least)) in seen.into_iter().zip(rounds).enumerate() {
            ensure!(seen >= *least, "client {number} has {seen} of its {least} rounds in the snapshot");
            let mut random = Random::new(number as u64);
            let last =
                (0..seen).map(|_| Content::new(&mut random).changed()).last().context("it has no round")?;
            let found = fs::read(mount.join(format!("load/{number}/{}", seen - 1)))?;
            ensure!(found == last, "the last file of client {number} has other bytes in the snapshot");
        }
        Ok(())
    }

    /// The longest system call since the last call.
    pub fn take_stall(&self) -> Duration {
        Duration::from_micros(self.shared.stall_us.swap(0, Ordering::Relaxed))
    }

    /// Stops the clients, and checks that the journal has each of their lines once. Returns the number of rounds.
    pub fn finish(mut self) -> Result<u64> {
        self.shared.stops.store(true, Ordering::Relaxed);
        let mut rounds = Vec::new();
        for (thread, done) in std::mem::take(&mut self.clients) {
            thread.join().map_err(|_| anyhow!("a client has panicked"))??;
            rounds.push(done.load(Ordering::Relaxed));
        }
        let seen = journaled_rounds(&self.journal, rounds.len())?;
        ensure!(seen == rounds, "the journal has {seen:?} lines of {rounds:?}");
        Ok(rounds.iter().sum())
    }
}

/// Returns the rounds of each client. Fails unless the journal has each of their lines once, and in order.
fn journaled_rounds(journal: &Path, clients: usize) -> Result<Vec<u64>> {
    let mut seen = vec![0; clients];
    for line in fs::read_to_string(journal)?.lines() {
        let (number, round) = line.split_once(' ').with_context(|| format!("the journal has {line:?}"))?;
        let next = seen.get_mut(number.parse::<usize>()?).context("the journal names no client")?;
        ensure!(round.parse() == Ok(*next), "the journal has {line:?} instead of round {next}");
        *next += 1;
    }
    Ok(seen)
}

impl Drop for FileCrowd {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
    }
}
