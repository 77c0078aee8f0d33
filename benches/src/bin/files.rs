//! Measures files: the speed of XSAN and of any other directory, takeovers under load, and a file system with many files.
//!
//! Started by `benches/files`, which describes the cases.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use clap::{Parser, ValueEnum};
use xsan_benches::rounds::{Figure, in_turns};
use xsan_benches::takeovers::{STALL_MAX, Stalls};
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Answer, Cluster};
use xsan_tests::load::files::{FileCrowd, Mount, empty};
use xsan_tests::load::fio::Job;
use xsan_tests::load::objects::service_node;
use xsan_tests::support::process;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const NAME: &str = "bench";
const CLIENTS: u64 = 16;
const MIB: u64 = 1 << 20;
const STREAM_MIB: u64 = 512;
/// The kernel keeps names and attributes for a second.
const CACHE_AGE: Duration = Duration::from_millis(1100);

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Case {
    Speed,
    Takeovers,
    Many,
}

/// Measures files. benches/files describes the cases
#[derive(Parser)]
#[command(name = "xsan-files")]
struct Arguments {
    #[arg(long, value_delimiter = ',', default_value = "speed")]
    cases: Vec<Case>,
    /// A directory of another file system. It gets a new directory, which is removed at the end
    #[arg(long)]
    directory: Option<PathBuf>,
    /// Measure the speed of that directory only
    #[arg(long, requires = "directory")]
    alone: bool,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Number of files in each round of the case speed
    #[arg(long, default_value_t = 16_000, value_parser = clap::value_parser!(u64).range(CLIENTS..))]
    names: u64,
    /// Number of faults in the case takeovers
    #[arg(long, default_value_t = 60)]
    faults: u32,
    /// Number of files in the case many
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(CLIENTS..))]
    files: u64,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    for case in &arguments.cases {
        match case {
            Case::Speed => measure_speed(&arguments)?,
            Case::Takeovers => measure_takeovers(arguments.faults)?,
            Case::Many => measure_many(arguments.files)?,
        }
    }
    Ok(())
}

fn start(file_size: &str) -> Result<Cluster> {
    let cluster =
        Cluster::start_with(3, NodeOptions { file_size: file_size.to_owned(), ..NodeOptions::one_shard() })?;
    cluster.cli(&["policy", "create", "three", "--replica-count", "3"])?.succeeded()?;
    cluster.cli(&["fs", "create", NAME, "--policy", "three"])?.succeeded()?;
    Ok(cluster)
}

fn run(command: &mut Command) -> Result<()> {
    Answer::of(command)?.succeeded().map(drop)
}

/// Does something to `count` files. Each client has a thread and a directory. Returns the rate.
fn each_file(directory: &Path, count: u64, work: impl Fn(PathBuf) -> io::Result<()> + Sync) -> Result<f64> {
    let client = |number: u64| {
        let own = directory.join(number.to_string());
        fs::create_dir_all(&own)?;
        (0..count / CLIENTS).try_for_each(|file| work(own.join(format!("file-{file}"))))
    };
    let began = Instant::now();
    thread::scope(|scope| {
        let threads: Vec<_> = (0..CLIENTS).map(|number| scope.spawn(move || client(number))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| anyhow::Ok(thread.join().map_err(|_| anyhow!("a client has panicked"))??))
    })?;
    Ok((count / CLIENTS * CLIENTS) as f64 / began.elapsed().as_secs_f64())
}

fn names(directory: &Path, count: u64) -> Result<[f64; 3]> {
    let creates = each_file(directory, count, |path| File::create_new(path).map(drop))?;
    thread::sleep(CACHE_AGE);
    let stats = each_file(directory, count, |path| fs::metadata(path).map(drop))?;
    Ok([creates, stats, each_file(directory, count, fs::remove_file)?])
}

/// Returns the number of times a minute that the archive can be unpacked.
fn unpack(directory: &Path, archive: &Path) -> Result<[f64; 1]> {
    let (tree, began) = (tempfile::tempdir_in(directory)?, Instant::now());
    run(Command::new("tar").arg("-xf").arg(archive).current_dir(&tree))?;
    Ok([60.0 / began.elapsed().as_secs_f64()])
}

/// Returns the MiB a second of a write with its sync, and of a read that finds nothing in this host's cache.
fn stream(directory: &Path) -> Result<[f64; 2]> {
    let (path, mut chunk, mut back) =
        (directory.join("stream"), vec![0; MIB as usize], vec![0; MIB as usize]);
    Random::new(1).fill(&mut chunk);
    let (mut file, began) = (File::create_new(&path)?, Instant::now());
    (0..STREAM_MIB).try_for_each(|_| file.write_all(&chunk))?;
    file.sync_all()?;
    let written = began.elapsed();
    drop(file);
    run(Command::new("dd").args(["iflag=nocache", "count=0", "if=stream"]).current_dir(directory))?;
    let (mut file, began) = (File::open(&path)?, Instant::now());
    for _ in 0..STREAM_MIB {
        file.read_exact(&mut back)?;
        ensure!(back == chunk, "{} returns other bytes", path.display());
    }
    let rates = [written, began.elapsed()].map(|time| STREAM_MIB as f64 / time.as_secs_f64());
    fs::remove_file(path)?;
    Ok(rates)
}

/// Like `stream`, for a new volume through NBD.
fn stream_volume(cluster: &Cluster) -> Result<[f64; 2]> {
    cluster.create_volume(NAME, &format!("{STREAM_MIB}MiB"), 3)?;
    let (uri, output) = (cluster.uri(1, NAME), cluster.directory().join("fio.json"));
    let job = |pattern| Job { pattern, block_size: "1m", depth: 8, ..Job::plain(&uri, STREAM_MIB * MIB, 1) };
    let written = job("write").run_with(&["--end_fsync=1"], &output)?.write;
    let read = job("read").run(&output)?.read;
    until("the volume to be closed", STALL_MAX, || {
        let deleted = cluster.cli(&["volume", "delete", NAME, "--yes"])?.succeeded();
        Ok(deleted.map_or_else(|error| Look::NotYet(error.to_string()), |_| Look::Done(())))
    })?;
    Ok([written, read].map(|direction| direction.bytes_per_second / MIB as f64))
}

fn measure_speed(arguments: &Arguments) -> Result<()> {
    let other = arguments.directory.as_ref().map(tempfile::tempdir_in).transpose()?;
    let cluster = (!arguments.alone).then(|| start("3GiB")).transpose()?;
    let mount = cluster.as_ref().map(|cluster| Mount::start(cluster, 1, NAME)).transpose()?;
    let subjects = other.iter().map(|other| ("other directory", other.path()));
    let (titles, paths): (Vec<&str>, Vec<&Path>) =
        subjects.chain(mount.iter().map(|mount| ("XSAN", &*mount.directory))).unzip();
    println!("empty files, {CLIENTS} clients: creates, stats and deletes a second");
    Figure::print(titles.clone(), &in_turns(arguments.rounds, &paths, |path| names(path, arguments.names))?);

    let archive = tempfile::NamedTempFile::new()?;
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    run(Command::new("tar").arg("-cf").arg(archive.path()).args([
        "--exclude=./target",
        "--exclude=./.git",
        "-C",
        source,
        ".",
    ]))?;
    println!("XSAN's source tree: unpacked times a minute");
    Figure::print(titles.clone(), &in_turns(arguments.rounds, &paths, |path| unpack(path, archive.path()))?);

    println!("one file in requests of 1 MiB: MiB a second, written and read");
    let places: Vec<Option<&Path>> =
        paths.into_iter().map(Some).chain(cluster.iter().map(|_| None)).collect();
    let measure = |place: &Option<&Path>| match (place, &cluster) {
        (Some(path), _) => stream(path),
        (None, cluster) => stream_volume(cluster.as_ref().expect("only a cluster adds this place")),
    };
    Figure::print(
        titles.into_iter().chain(["a volume through NBD"]),
        &in_turns(arguments.rounds, &places, measure)?,
    );
    Ok(())
}

fn measure_takeovers(faults: u32) -> Result<()> {
    let mut cluster = start("2GiB")?;
    let mounts = [Mount::start(&cluster, 0, NAME)?, Mount::start(&cluster, 1, NAME)?];
    let crowd = FileCrowd::start(&[&mounts[0].directory, &mounts[1].directory], 4)?;
    crowd.wait_rounds(20)?;
    let stalls = Stalls::measure(&mut cluster, faults, || crowd.wait_rounds(2), || crowd.take_stall())?;
    println!("{faults} faults, {} rounds: no error, no lost or doubled change", crowd.finish()?);
    empty(&cluster, &mounts[0])?;
    println!("the check finds nothing, and all space has returned");
    stalls.report()
}

fn measure_many(count: u64) -> Result<()> {
    let cluster = start(&format!("{}MiB", 1024 + count / 1200))?;
    let node = service_node(&cluster)?;
    let mount = Mount::start(&cluster, (node + 1) % 3, NAME)?;
    let rate = each_file(&mount.directory, count, |path| File::create_new(path).map(drop))?;
    let service = cluster.node(node).child("xsan-meta")?;
    let [memory, client] = [process::usage(service.pid)?, process::usage(mount.server.pid())?]
        .map(|usage| usage.resident_bytes >> 20);
    println!(
        "{count} files at {rate:.0} a second; the service's process has {memory} MiB, and the mount's {client} MiB"
    );
    let began = Instant::now();
    service.kill()?;
    File::create_new(mount.path("0/next"))?;
    println!("first create after the death of the service: {:.2?}", began.elapsed());
    ensure!(began.elapsed() < STALL_MAX, "the takeover is longer than {STALL_MAX:?}");
    Ok(())
}
