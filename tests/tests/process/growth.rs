//! QEMU on a qcow2 file of a pool that grows ahead: no flushed write and no request is lost. Needs root.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;

use anyhow::{Result, ensure};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::power::Power;
use xsan_tests::guests::pool::Host;
use xsan_tests::support::process::Handle;
use xsan_tests::support::random::Random;
use xsan_tests::support::tools::{run, try_run};
use xsan_tests::support::wait::{Look, until};

use crate::pools::create_file;

const ALL: &[usize] = &[0, 1, 2];

/// Each write takes a new cluster of the image.
fn place(number: u64) -> String {
    format!("-P {} {}k 4k", number % 255 + 1, number * 16)
}

struct Qemu {
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Qemu {
    fn open(path: &Path) -> Result<Self> {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "qcow2", "-t", "none"]).arg(path).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn()?;
        let (input, output) = (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()));
        Ok(Self { process, input, output })
    }

    /// Makes flushed writes, and counts those that were answered.
    fn write_until(&mut self, stops: &AtomicBool, count: &AtomicU64) -> Result<()> {
        while !stops.load(SeqCst) {
            self.input.write_all(format!("write -f {}\n", place(count.load(SeqCst))).as_bytes())?;
            let mut answer = String::new();
            self.output.read_line(&mut answer)?;
            ensure!(answer.contains("wrote 4096/4096"), "write {count:?}: {answer}");
            count.fetch_add(1, SeqCst);
            self.output.read_line(&mut answer)?;
        }
        Ok(())
    }

    fn close(mut self) -> Result<()> {
        drop(self.input);
        Ok(self.process.wait().map(drop)?)
    }
}

fn create_image(host: &Host, name: &str) -> Result<()> {
    let path = host.path(name).display().to_string();
    run("qemu-img", ["create", "-f", "qcow2", "-o", "cluster_size=16k", &path, "1G"]).map(drop)
}

fn await_writes(count: &AtomicU64, more: u64) -> Result<()> {
    let wanted = count.load(SeqCst) + more;
    until("further writes", SETTLE_DEADLINE, || {
        Ok(if count.load(SeqCst) >= wanted { Look::Done(()) } else { Look::NotYet(format!("{count:?}")) })
    })
}

fn verify(host: &Host, name: &str, count: u64) -> Result<()> {
    let path = host.path(name).display().to_string();
    crate::pools::expect(true, || host.path(name).exists());
    // With 3, clusters have leaked, which QEMU allows after a crash.
    let check = try_run("qemu-img", ["check", "-U", "-f", "qcow2", &path])?;
    ensure!(matches!(check.exit_code, Some(0 | 3)), "{name}: {}{}", check.stdout, check.stderr);
    let reads = (0..count).flat_map(|number| ["-c".to_owned(), format!("read -q {}", place(number))]);
    run("qemu-io", ["-r", "-U", "-f", "qcow2", &path].map(str::to_owned).into_iter().chain(reads)).map(drop)
}

#[test]
fn a_growing_image_loses_no_request_through_kills_and_snapshots() -> Result<()> {
    let cluster = Cluster::start_small(3)?;
    create_file(&cluster, "images/other", "1MiB");
    let (here, there) = (Host::start(&cluster, 0)?, Host::start(&cluster, 1)?);
    create_image(&here, "disk.qcow2")?;
    let (mut qemu, stops, count) =
        (Qemu::open(&here.path("disk.qcow2"))?, AtomicBool::new(false), AtomicU64::new(0));
    let kills: [&dyn Fn() -> Result<()>; 5] = [
        &|| Ok(here.worker()?.signal(libc::SIGKILL)?),
        &|| cluster.kill_data(0).map(drop),
        &|| cluster.kill_control(0).map(drop),
        &|| cluster.kill_data(1).map(drop),
        &|| cluster.kill_control(cluster.leader()?).map(drop),
    ];
    let saved = thread::scope(|scope| {
        let writer = scope.spawn(|| qemu.write_until(&stops, &count));
        let inject = |(round, kill): (usize, &&dyn Fn() -> Result<()>)| {
            await_writes(&count, 20)?;
            kill()?;
            await_writes(&count, 20)?;
            let before = count.load(SeqCst);
            cluster.run_in_the_end(&format!("snapshot create images/disk.qcow2@{round}"))?;
            cluster.wait_healthy(RESYNC_DEADLINE)?;
            Ok(before)
        };
        let saved = kills.iter().enumerate().map(inject).collect::<Result<Vec<u64>>>();
        stops.store(true, SeqCst);
        writer.join().unwrap().and(saved)
    })?;
    qemu.close()?;
    verify(&there, "disk.qcow2", count.into_inner())?;
    for (round, count) in saved.into_iter().enumerate() {
        cluster.run(&format!("volume clone images/disk.qcow2@{round} images/{round}.qcow2"))?;
        verify(&there, &format!("{round}.qcow2"), count)?;
    }
    Ok(())
}

/// All hosts lose power while QEMU writes. A random host then reads the image.
fn fail_power(rounds: u64) -> Result<()> {
    let (mut cluster, mut random) = (Cluster::prepare(Power::options())?, Random::new(rounds));
    let mut power = Power::start(&mut cluster, ALL.len(), rounds)?;
    create_file(&cluster, "images/other", "1MiB");
    let mut host = Host::start(&cluster, 0)?;
    for round in 0..rounds {
        let name = format!("{round}.qcow2");
        create_image(&host, &name)?;
        let (mut qemu, stops, count) =
            (Qemu::open(&host.path(&name))?, AtomicBool::new(false), AtomicU64::new(0));
        let others = [Handle::open(qemu.process.id())?, Handle::open(host.server.pid())?, host.worker()?];
        thread::scope(|scope| {
            scope.spawn(|| qemu.write_until(&stops, &count));
            let waited = await_writes(&count, random.within(1..150));
            power.cut(&mut cluster, ALL, &others, [0, 10, 50, 90][random.index(4)]).and(waited)
        })?;
        qemu.close()?;
        drop(host);
        power.restore(&mut cluster, ALL)?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        host = Host::start(&cluster, random.index(ALL.len()))?;
        verify(&host, &name, count.into_inner())?;
    }
    Ok(())
}

#[test]
fn a_growing_image_keeps_its_flushed_writes_through_a_power_failure() -> Result<()> {
    fail_power(1)
}

#[test]
fn thirty_power_failures_lose_no_flushed_write_of_a_growing_image() -> Result<()> {
    fail_power(30)
}
