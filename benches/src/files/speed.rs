//! Rates of several file systems in turns: empty files, listings, a source tree, and one large file.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Answer, Cluster};
use xsan_tests::load::files::Mount;
use xsan_tests::load::fio::Job;
use xsan_tests::support::process::Running;
use xsan_tests::support::random::Random;

use crate::files::{Arguments, NAME, start, with_file_system};
use crate::shared::nodes::{fio_report, options};
use crate::shared::rounds::{Figure, in_turns};
use crate::shared::takeovers::STALL_MAX;
use crate::shared::{MIB, repository, until_ok};

pub const CLIENTS: u64 = 16;
const CLIENT_DEADLINE: Duration = Duration::from_secs(24 * 3600);
const LISTED: u64 = 3000;
const STREAM_MIB: u64 = 512;
/// A mount keeps names and attributes for a second.
const CACHE_AGE: Duration = Duration::from_millis(1100);

#[derive(Clone, Copy, ValueEnum)]
pub enum Work {
    Create,
    Stat,
    Delete,
}

fn run(command: &mut Command) -> Result<()> {
    Answer::of(command)?.succeeded().map(drop)
}

pub fn be_client(directory: &Path, count: u64, work: Work) -> Result<()> {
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
        client.args(["files", "--client", work.get_name(), "--names", &share.to_string(), "--directory"]);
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
    let (uri, output) = (cluster.uri(1, NAME), fio_report(cluster));
    let job = |pattern| Job { pattern, block_size: "1m", depth: 8, ..Job::plain(&uri, STREAM_MIB * MIB, 1) };
    let written = job("write").run_with(&["--end_fsync=1"], &output)?.write;
    let read = job("read").run(&output)?.read;
    until_ok("the volume to be closed", STALL_MAX, || cluster.run(&format!("volume delete {NAME} --yes")))?;
    Ok([written, read].map(|direction| direction.bytes_per_second / MIB as f64))
}

pub fn measure(arguments: &Arguments) -> Result<()> {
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
    let sources = ["--exclude=./target", "--exclude=./.git", "."];
    run(Command::new("tar").arg("-cf").arg(archive.path()).arg("-C").arg(repository()).args(sources))?;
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
