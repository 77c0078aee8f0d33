//! Measures files: the speed of XSAN and of any other directory, takeovers under load, and a file system with many files.
//!
//! Started by `benches/files`, which describes the cases.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use xsan_benches::rounds::{Figure, in_turns};
use xsan_benches::takeovers::{STALL_MAX, Stalls};
use xsan_meta_core::files::{DIRECTORY, REGULAR, ROOT};
use xsan_meta_core::proto::MakeName;
use xsan_meta_gateway::{Gateway, Link, NbdSocket, Place};
use xsan_nodekit::config::NodeConfig;
use xsan_nodekit::sockets::META_SOCKET;
use xsan_tests::cluster::node::{Node, NodeOptions};
use xsan_tests::cluster::{Answer, Cluster};
use xsan_tests::load::files::{FileCrowd, Mount, empty};
use xsan_tests::load::fio::Job;
use xsan_tests::load::objects::service_node;
use xsan_tests::support::process::{self, Running};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const NAME: &str = "bench";
const CLIENTS: u64 = 16;
const CLIENT_DEADLINE: Duration = Duration::from_secs(24 * 3600);
/// Files in each directory of the case many, and creates in flight there.
const DIRECTORY_FILES: u64 = 1_000_000;
const FILL_DEPTH: usize = 1024;
const LISTED: u64 = 3000;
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

#[derive(Clone, Copy, ValueEnum)]
enum Work {
    Create,
    Stat,
    Delete,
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
    /// The programs of another release, for a second cluster in the case speed
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "alone")]
    old: Option<PathBuf>,
    /// Measure the speed of that directory only
    #[arg(long, requires = "directory")]
    alone: bool,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Number of files in each round of the case speed
    #[arg(long, default_value_t = 16_000, value_parser = clap::value_parser!(u64).range(1..))]
    names: u64,
    /// Number of faults in the case takeovers
    #[arg(long, default_value_t = 60)]
    faults: u32,
    /// Number of files in the case many
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(CLIENTS..))]
    files: u64,
    /// This process is a client, for so many names in the directory
    #[arg(long, hide = true, requires = "directory")]
    client: Option<Work>,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some((work, directory)) = arguments.client.zip(arguments.directory.as_ref()) {
        return be_client(directory, arguments.names, work);
    }
    for case in &arguments.cases {
        match case {
            Case::Speed => measure_speed(&arguments)?,
            Case::Takeovers => measure_takeovers(arguments.faults)?,
            Case::Many => measure_many(arguments.files)?,
        }
    }
    Ok(())
}

fn options(file_size: &str) -> NodeOptions {
    NodeOptions { file_size: file_size.to_owned(), ..NodeOptions::one_shard() }
}

fn start(file_size: &str) -> Result<Cluster> {
    with_file_system(Cluster::start_with(3, options(file_size))?)
}

fn with_file_system(cluster: Cluster) -> Result<Cluster> {
    cluster.cli(&["policy", "create", "three", "--replica-count", "3"])?.succeeded()?;
    cluster.cli(&["fs", "create", NAME, "--policy", "three"])?.succeeded()?;
    Ok(cluster)
}

fn run(command: &mut Command) -> Result<()> {
    Answer::of(command)?.succeeded().map(drop)
}

fn be_client(directory: &Path, count: u64, work: Work) -> Result<()> {
    fs::create_dir_all(directory)?;
    for path in (0..count).map(|file| directory.join(format!("file-{file}"))) {
        match work {
            Work::Create => drop(File::create_new(path)?),
            Work::Stat => fs::metadata(path).map(|_| ())?,
            Work::Delete => fs::remove_file(path)?,
        }
    }
    Ok(())
}

/// Does something to `count` files. Each client has a process and a directory. Returns the rate.
fn each_file(directory: &Path, count: u64, work: Work) -> Result<f64> {
    let (share, began) = (count.div_ceil(CLIENTS), Instant::now());
    let work = work.to_possible_value().context("each work has a name")?;
    let start = |number: u64| {
        let mut client = Command::new(std::env::current_exe()?);
        client.args(["--client", work.get_name(), "--names", &share.to_string(), "--directory"]);
        Running::start(client.arg(directory.join(number.to_string())))
    };
    for mut client in (0..CLIENTS).map(start).collect::<Result<Vec<_>>>()? {
        ensure!(client.wait(CLIENT_DEADLINE)?.success(), "a client has failed");
    }
    Ok((share * CLIENTS) as f64 / began.elapsed().as_secs_f64())
}

fn names(directory: &Path, count: u64) -> Result<[f64; 3]> {
    let creates = each_file(directory, count, Work::Create)?;
    thread::sleep(CACHE_AGE);
    let stats = each_file(directory, count, Work::Stat)?;
    Ok([creates, stats, each_file(directory, count, Work::Delete)?])
}

fn fill_directory(parent: &Path) -> Result<tempfile::TempDir> {
    let directory = tempfile::tempdir_in(parent)?;
    be_client(directory.path(), LISTED, Work::Create).map(|()| directory)
}

/// Returns the runs a minute of both commands, each with attributes that have expired.
fn list(directory: &Path) -> Result<[f64; 2]> {
    let rate = |line: [&str; 2]| {
        thread::sleep(CACHE_AGE);
        let began = Instant::now();
        run(Command::new(line[0]).arg(line[1]).arg(directory)).map(|()| 60.0 / began.elapsed().as_secs_f64())
    };
    Ok([rate(["ls", "-l"])?, rate(["du", "-s"])?])
}

/// Returns the number of times a minute that the archive can be unpacked.
fn unpack(directory: &Path, archive: &Path) -> Result<[f64; 1]> {
    let (tree, began) = (tempfile::tempdir_in(directory)?, Instant::now());
    run(Command::new("tar").arg("-xf").arg(archive).current_dir(&tree))?;
    Ok([60.0 / began.elapsed().as_secs_f64()])
}

/// Returns the MiB a second of a write with its sync, and of a read that finds nothing in this host's cache.
fn stream_file(directory: &Path) -> Result<[f64; 2]> {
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

/// Like `stream_file`, for a new volume through NBD.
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
    let start_old = |(first, programs): (&Cluster, PathBuf)| {
        with_file_system(first.start_beside(3, NodeOptions { programs: Some(programs), ..options("3GiB") })?)
    };
    let old_cluster = cluster.as_ref().zip(arguments.old.clone()).map(start_old).transpose()?;
    let old = old_cluster.as_ref().zip(arguments.old.as_ref());
    let old = old.map(|(cluster, programs)| Mount::start_from(programs, cluster, 1, NAME)).transpose()?;
    let mount = cluster.as_ref().map(|cluster| Mount::start(cluster, 1, NAME)).transpose()?;
    let subjects = other.iter().map(|other| ("other directory", other.path()));
    let subjects = subjects.chain(old.iter().map(|mount| ("XSAN, the other release", &*mount.directory)));
    let (titles, paths): (Vec<&str>, Vec<&Path>) =
        subjects.chain(mount.iter().map(|mount| ("XSAN", &*mount.directory))).unzip();
    println!("empty files, {CLIENTS} clients: creates, stats and deletes a second");
    Figure::print(titles.clone(), &in_turns(arguments.rounds, &paths, |path| names(path, arguments.names))?);

    println!("a directory with {LISTED} files: `ls -l` and `du` a minute");
    let listed = paths.iter().map(|path| fill_directory(path)).collect::<Result<Vec<_>>>()?;
    Figure::print(titles.clone(), &in_turns(arguments.rounds, &listed, |directory| list(directory.path()))?);
    drop(listed);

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
        (Some(path), _) => stream_file(path),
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

/// Creates empty files as a client of the service. Through a mount, that would take several times as long.
async fn fill(node: &Node, count: u64) -> Result<()> {
    let config = NodeConfig::load(&node.data_dir)?;
    let link = Link::new(&node.data_dir.join(META_SOCKET))?;
    let (cluster, mount_point) = (config.cluster_id().digest(), String::new());
    let place =
        Place { cluster, node: config.numeric_id.0, run: 0, mount_point, mounted_path: String::new() };
    let gateway = Gateway::new(place, link.clone(), None, Arc::new(NbdSocket(config.cluster.nbd_socket())));
    tokio::spawn(async move { while link.report(None, Vec::new()).await.is_ok() {} });
    let files = gateway.file_system(NAME).await?;
    let make = |directory, name: String, mode| {
        files.inode(MakeName { directory, name: name.into(), mode, ..MakeName::default() })
    };
    for (number, first) in (0..count).step_by(DIRECTORY_FILES as usize).enumerate() {
        let directory = make(ROOT, number.to_string(), DIRECTORY | 0o755).await?.id;
        let names = stream::iter(first..count.min(first + DIRECTORY_FILES)).map(Ok);
        names
            .try_for_each_concurrent(FILL_DEPTH, |file| {
                make(directory, format!("file-{file}"), REGULAR | 0o644).map_ok(drop)
            })
            .await?;
    }
    gateway.close().await;
    Ok(())
}

fn measure_many(count: u64) -> Result<()> {
    let cluster = start(&format!("{}MiB", 1024 + count / 1200))?;
    let node = service_node(&cluster)?;
    let began = Instant::now();
    tokio::runtime::Runtime::new()?.block_on(fill(cluster.node(node), count))?;
    let rate = count as f64 / began.elapsed().as_secs_f64();
    let mount = Mount::start(&cluster, (node + 1) % 3, NAME)?;
    let listed = fs::read_dir(mount.path("0"))?.count();
    ensure!(listed as u64 == count.min(DIRECTORY_FILES), "the first directory lists {listed} names");
    let service = cluster.node(node).child("xsan-meta")?;
    let [memory, client] = [process::usage(service.pid)?, process::usage(mount.server.pid())?]
        .map(|usage| usage.resident_bytes >> 20);
    println!("{count} files at {rate:.0} a second; the service's process has {memory} MiB");
    println!("a mount that has listed a directory of {listed} names has {client} MiB");
    let began = Instant::now();
    service.kill()?;
    File::create_new(mount.path("0/next"))?;
    println!("first create after the death of the service: {:.2?}", began.elapsed());
    ensure!(began.elapsed() < STALL_MAX, "the takeover is longer than {STALL_MAX:?}");
    Ok(())
}
