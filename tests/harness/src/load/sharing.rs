//! Random system calls through two mounts in turns. A local directory gets the same calls, and must give the same results.
//!
//! No step looks at a file before it acts: a `stat` would refresh the kernel's caches, and hide their faults.
//! Names change their kind, because the kernel alone refuses a call if it knows the wrong one.

use std::collections::VecDeque;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use xsan_protocol::limits::IO_TIMEOUT;

use crate::cluster::node::Part;
use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::load::files::Mount;
use crate::load::objects::service_node;
use crate::support::process::{Handle, own_descriptors};
use crate::support::random::Random;
use crate::support::wait::{Look, until};

const LENGTHS: [u64; 6] = [0, 7, 3000, 5000, 200_000, 1_500_000];
const READ_BYTES: usize = 1 << 20;
/// Descriptors that each host keeps open.
const KEPT: usize = 2;
/// A file under a full quota. The local directory has `/dev/full` in its place.
const FULL: &str = "full/file";
/// Leases on directories end in this time, and a mount keeps its session.
const MOUNT_PAUSE: Duration = Duration::from_millis(1500);
const STEPS_SHOWN: usize = 40;
const STEP_DEADLINE: Duration = Duration::from_secs(120);

/// A write of this many bytes, all with the same value.
#[derive(Clone, Copy, Debug)]
struct Data(u64, u8);

#[derive(Debug)]
enum Step {
    Replace(PathBuf, Data),
    CreateNew(PathBuf, Data),
    Append(PathBuf, Data),
    Read(PathBuf),
    Truncate(PathBuf, u64),
    Rename(PathBuf, PathBuf),
    Link(PathBuf, PathBuf),
    Remove(PathBuf),
    MakeDirectory(PathBuf),
    RemoveDirectory(PathBuf),
    RemoveTree(PathBuf),
    /// Makes a symbolic link to a name beside it.
    Point(PathBuf, PathBuf),
    Kind(PathBuf),
    /// Points the link `current` to another directory.
    Switch(PathBuf),
    List(PathBuf),
    Keep(usize, PathBuf),
    /// Under a lock of a kept descriptor: reads its start, writes at an offset or cuts it there, and reads all.
    Locked(usize, u64, Option<Data>),
}

/// Mostly one with the `usual` letter.
fn name(random: &mut Random, [usual, rare]: [char; 2]) -> String {
    format!("{}{}", if random.index(8) == 0 { rare } else { usual }, random.index(2))
}

fn directory(random: &mut Random) -> PathBuf {
    (0..=random.index(3) / 2).map(|_| name(random, ['d', 'f'])).collect()
}

fn file(random: &mut Random) -> PathBuf {
    let parent = match random.index(4) {
        0 => PathBuf::new(),
        1 => "current".into(),
        _ => directory(random),
    };
    parent.join(name(random, ['f', 'd']))
}

impl Step {
    fn new(random: &mut Random) -> Self {
        let mut length = || LENGTHS[random.index(LENGTHS.len())];
        let (offset, data) = (length(), Data(length(), random.next() as u8 | 1));
        match random.index(33) {
            0..3 => Self::Replace(file(random), data),
            3 => Self::CreateNew(file(random), data),
            4 => Self::Append(file(random), Data(data.0.min(5000), data.1)),
            5..10 => Self::Read(file(random)),
            10 => Self::Truncate(file(random), offset),
            11..14 => Self::Rename(file(random), file(random)),
            14 => Self::Rename(directory(random), directory(random)),
            15 => Self::Link(file(random), file(random)),
            16 => Self::Remove(file(random)),
            17 => Self::MakeDirectory(directory(random)),
            18 => Self::RemoveDirectory(directory(random)),
            19 => Self::Switch(directory(random)),
            20 => Self::List(directory(random)),
            21 => Self::Keep(random.index(KEPT), file(random)),
            22 => Self::Replace(FULL.into(), data),
            kind @ 23..27 => Self::Locked(random.index(KEPT), offset, (kind > 23).then_some(data)),
            27 => Self::RemoveTree(file(random)),
            28 => Self::Point(file(random), name(random, ['f', 'd']).into()),
            29 => Self::Remove(directory(random)),
            30 => Self::MakeDirectory(directory(random)),
            _ => Self::Kind(file(random)),
        }
    }
}

impl Data {
    fn bytes(self) -> Vec<u8> {
        vec![self.1; self.0 as usize]
    }
}

/// Reads until the end, without asking for the size.
fn read_all(file: &File) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    loop {
        let start = bytes.len();
        bytes.resize(start + READ_BYTES, 0);
        let count = file.read_at(&mut bytes[start..], start as u64)?;
        bytes.truncate(start + count);
        if count == 0 {
            return Ok(bytes);
        }
    }
}

/// The programs of one host, in a mount or in the local directory.
struct Host {
    root: PathBuf,
    kept: [Option<File>; KEPT],
}

impl Host {
    fn new(root: &Path) -> Self {
        Self { root: root.to_owned(), kept: Default::default() }
    }

    fn write(&self, path: &Path, flags: i32, data: Data) -> io::Result<()> {
        let mut options = File::options();
        options.write(true).custom_flags(libc::O_CREAT | flags);
        options.open(self.root.join(path))?.write_all(&data.bytes())
    }

    /// Returns the bytes that the step has read.
    fn take(&mut self, step: &Step) -> io::Result<Vec<u8>> {
        let at = |path: &Path| self.root.join(path);
        match step {
            Step::Replace(path, data) => self.write(path, libc::O_TRUNC, *data)?,
            Step::CreateNew(path, data) => self.write(path, libc::O_EXCL, *data)?,
            Step::Append(path, data) => self.write(path, libc::O_APPEND, *data)?,
            Step::Read(path) => return read_all(&File::open(at(path))?),
            Step::Truncate(path, length) => {
                let path = CString::new(at(path).as_os_str().as_bytes())?;
                // SAFETY: the path ends with a zero byte and lives until the call returns.
                if unsafe { libc::truncate(path.as_ptr(), length.cast_signed()) } != 0 {
                    return Err(io::Error::last_os_error());
                }
            }
            Step::Rename(from, to) => fs::rename(at(from), at(to))?,
            Step::Link(from, to) => fs::hard_link(at(from), at(to))?,
            Step::Remove(path) => fs::remove_file(at(path))?,
            Step::MakeDirectory(path) => fs::create_dir(at(path))?,
            Step::RemoveDirectory(path) => fs::remove_dir(at(path))?,
            Step::RemoveTree(path) => fs::remove_dir_all(at(path))?,
            Step::Point(path, target) => symlink(target, at(path))?,
            Step::Kind(path) => return Ok(vec![(fs::symlink_metadata(at(path))?.mode() >> 12) as u8]),
            Step::Switch(target) => {
                symlink(target, self.root.join("next"))?;
                fs::rename(self.root.join("next"), self.root.join("current"))?;
            }
            Step::List(path) => {
                let names = fs::read_dir(at(path))?.map(|entry| Ok(entry?.file_name()));
                let mut names = names.collect::<io::Result<Vec<_>>>()?;
                names.sort();
                return Ok(names.join(" ".as_ref()).into_encoded_bytes());
            }
            Step::Keep(slot, path) => {
                self.kept[*slot] = Some(File::options().read(true).write(true).open(at(path))?)
            }
            Step::Locked(slot, offset, data) => {
                let Some(file) = &self.kept[*slot] else { return Ok(Vec::new()) };
                file.lock()?;
                file.read_at(&mut [0; 5000], 0)?;
                data.map_or_else(|| file.set_len(*offset), |data| file.write_all_at(&data.bytes(), *offset))?;
                return read_all(file).and_then(|bytes| file.unlock().map(|()| bytes));
            }
        }
        Ok(Vec::new())
    }
}

fn describe(result: &io::Result<Vec<u8>>) -> String {
    let runs = |bytes: &Vec<u8>| {
        Vec::from_iter(bytes.chunk_by(u8::eq).take(9).map(|run| Data(run.len() as u64, run[0])))
    };
    format!("{:?}", result.as_ref().map(runs))
}

fn run(mounts: &[PathBuf; 2], local: &Path, seed: u64, shared: &Shared) -> Result<()> {
    let (mut hosts, mut models) = (mounts.each_ref().map(|root| Host::new(root)), [local; 2].map(Host::new));
    let (mut random, mut history) = (Random::new(seed), VecDeque::new());
    while !shared.stops.load(Ordering::Relaxed) {
        let (host, step) = (random.index(2), Step::new(&mut random));
        let (found, wanted) = (hosts[host].take(&step), models[host].take(&step));
        history.push_back(format!("\nhost {host}: {step:?}: {}", describe(&found)));
        history.drain(..history.len().saturating_sub(STEPS_SHOWN));
        let is_same = match (&found, &wanted) {
            (Ok(found), Ok(wanted)) => found == wanted,
            // A call with two faults may fail for either.
            (Err(error), Err(_)) => ![Some(libc::ESTALE), Some(libc::EIO)].contains(&error.raw_os_error()),
            _ => false,
        };
        if !is_same {
            bail!("seed {seed}: the last step must give {}{}", describe(&wanted), String::from_iter(history));
        }
        shared.steps.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

#[derive(Debug, Default)]
struct Shared {
    stops: AtomicBool,
    steps: AtomicU64,
}

/// The model, which runs until `finish` or its first departure.
#[derive(Debug)]
pub struct Sharing {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<()>>>,
    servers: Vec<Handle>,
}

impl Sharing {
    /// The kinds of `inject`.
    pub const FAULTS: usize = 8;

    /// Starts it in a new directory of two mounts of the file system `home`.
    pub fn start(cluster: &Cluster, mounts: &[Mount; 2], seed: u64) -> Result<Self> {
        let servers =
            mounts.iter().map(|mount| Handle::open(mount.server.pid())).collect::<io::Result<_>>()?;
        let name = format!("sharing-{seed}");
        let (mounts, local) =
            (mounts.each_ref().map(|mount| mount.path(&name)), cluster.directory().join(&name));
        [&mounts[0], &local].iter().try_for_each(|root| fs::create_dir_all(root.join("full")))?;
        fs::write(mounts[0].join("full/ballast"), [1; 100_000])?;
        cluster.run(&format!("file quota home:/{name}/full --bytes 64KiB"))?;
        fs::write(mounts[0].join(FULL), []).and_then(|()| symlink("/dev/full", local.join(FULL)))?;
        let shared = Arc::new(Shared::default());
        let theirs = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            own_descriptors()?;
            run(&mounts, &local, seed, &theirs)
        });
        Ok(Self { shared, thread: Some(thread), servers })
    }

    /// Waits for further steps. Returns false if the model has ended.
    pub fn wait_steps(&self, more: u64) -> Result<bool> {
        let steps = || self.shared.steps.load(Ordering::Relaxed);
        let wanted = steps() + more;
        until("the steps of the model", STEP_DEADLINE, || {
            let runs = self.thread.as_ref().is_some_and(|thread| !thread.is_finished());
            Ok(if steps() >= wanted || !runs {
                Look::Done(runs)
            } else {
                Look::NotYet(format!("{} of {wanted}", steps()))
            })
        })
    }

    /// Kills or pauses a process of the service's node, kills nodes, or pauses the mounts. Returns when the cluster is healthy again.
    pub fn inject(&self, cluster: &mut Cluster, fault: usize) -> Result<()> {
        let (node, mut paused) = (service_node(cluster)?, None);
        match fault {
            0..3 => cluster.node(node).child(["xsan-meta", "xsan-data", "xsan-control"][fault])?.kill()?,
            3 => paused = Some(cluster.pause(node, Part::Meta)?),
            4 => cluster.kill_node(node).and_then(|()| cluster.start_again(&[node]))?,
            5 => cluster.kill_all().and_then(|()| cluster.start_again(&[0, 1, 2]))?,
            6 => {
                self.servers.iter().try_for_each(|server| server.signal(libc::SIGSTOP))?;
                std::thread::sleep(MOUNT_PAUSE);
                self.servers.iter().try_for_each(|server| server.signal(libc::SIGCONT))?;
            }
            _ => {
                cluster.kill_nodes(&[1, 2])?;
                std::thread::sleep(IO_TIMEOUT + IO_TIMEOUT / 2);
                cluster.start_again(&[1, 2])?;
            }
        }
        self.wait_steps(50)?;
        drop(paused);
        cluster.wait_healthy(RESYNC_DEADLINE).map(drop)
    }

    /// Returns the number of steps.
    pub fn finish(mut self) -> Result<u64> {
        self.shared.stops.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("only this takes it");
        thread.join().map_err(|_| anyhow!("the model has panicked"))??;
        Ok(self.shared.steps.load(Ordering::Relaxed))
    }
}

impl Drop for Sharing {
    fn drop(&mut self) {
        self.shared.stops.store(true, Ordering::Relaxed);
    }
}
