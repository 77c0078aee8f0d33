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

/// Defines `put NUMBER` in the shell of a guest: that write of `place`, with a flush.
pub const PUT: &str = r#"put() { head -c 4096 /dev/zero | tr '\000' "\\$(printf %03o $(($1 % 255 + 1)))" >/tmp/page &&
    dd if=/tmp/page of=/dev/vda bs=4k seek=$(($1 * 4)) oflag=direct conv=fsync 2>/dev/null; }"#;

/// `qemu-io`, or a guest with its console.
pub struct Qemu {
    /// The line for the write with this number. Two lines answer it.
    write: fn(u64) -> String,
    process: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Qemu {
    fn open(path: &Path) -> Result<Self> {
        let mut command = Command::new("qemu-io");
        command.args(["-f", "qcow2", "-t", "none"]).arg(path);
        Self::start(command, |number| format!("write -f {}\n", place(number)))
    }

    pub fn boot(path: &Path) -> Result<Self> {
        let (image, mut command) = (std::env::var("XSAN_GUEST")?, Command::new("qemu-system-x86_64"));
        command.args(
            "-accel tcg -m 384 -no-reboot -display none -monitor none -nodefaults -serial stdio".split(' '),
        );
        command.args(["-kernel", &format!("{image}/vmlinuz"), "-initrd", &format!("{image}/initrd")]);
        command.args(["-append", "console=ttyS0 loglevel=1 panic=-1", "-drive"]);
        command.arg(format!("if=virtio,format=qcow2,cache=none,aio=native,file={}", path.display()));
        let mut qemu =
            Self::start(command, |number| format!("put {number} && echo wrote 4096/4096; echo\n"))?;
        ensure!((&mut qemu.output).lines().map_while(Result::ok).any(|line| line.contains("guest is ready")));
        writeln!(qemu.input, "{PUT}")?;
        Ok(qemu)
    }

    fn start(mut command: Command, write: fn(u64) -> String) -> Result<Self> {
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let (input, output) = (process.stdin.take().unwrap(), BufReader::new(process.stdout.take().unwrap()));
        Ok(Self { write, process, input, output })
    }

    /// Makes flushed writes, and counts those that were answered.
    fn write_until(&mut self, stops: &AtomicBool, count: &AtomicU64) -> Result<()> {
        while !stops.load(SeqCst) {
            self.input.write_all((self.write)(count.load(SeqCst)).as_bytes())?;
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

pub fn create_image(path: &Path) -> Result<()> {
    let path = path.display().to_string();
    run("qemu-img", ["create", "-f", "qcow2", "-o", "cluster_size=16k", &path, "1G"]).map(drop)
}

fn await_writes(count: &AtomicU64, more: u64) -> Result<()> {
    let wanted = count.load(SeqCst) + more;
    until("further writes", SETTLE_DEADLINE, || {
        Ok(if count.load(SeqCst) >= wanted { Look::Done(()) } else { Look::NotYet(format!("{count:?}")) })
    })
}

/// Checks the image, and its first `count` writes.
pub fn verify(path: &Path, count: u64) -> Result<()> {
    crate::pools::expect(true, || path.exists());
    let path = path.display().to_string();
    // With 3, clusters have leaked, which QEMU allows after a crash.
    let check = try_run("qemu-img", ["check", "-U", "-f", "qcow2", &path])?;
    ensure!(matches!(check.exit_code, Some(0 | 3)), "{path}: {}{}", check.stdout, check.stderr);
    let reads = (0..count).flat_map(|number| ["-c".to_owned(), format!("read -q {}", place(number))]);
    run("qemu-io", ["-r", "-U", "-f", "qcow2", &path].map(str::to_owned).into_iter().chain(reads)).map(drop)
}

#[test]
fn a_growing_image_loses_no_request_through_kills_and_snapshots() -> Result<()> {
    let cluster = Cluster::start_small(3)?;
    create_file(&cluster, "images/other", "1MiB");
    let (here, there) = (Host::start(&cluster, 0)?, Host::start(&cluster, 1)?);
    create_image(&here.path("disk.qcow2"))?;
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
    verify(&there.path("disk.qcow2"), count.into_inner())?;
    for (round, count) in saved.into_iter().enumerate() {
        cluster.run(&format!("volume clone images/disk.qcow2@{round} images/{round}.qcow2"))?;
        verify(&there.path(&format!("{round}.qcow2")), count)?;
    }
    Ok(())
}

/// All hosts lose power while QEMU writes. A random host then reads the image.
pub fn fail_power(rounds: u64, open: fn(&Path) -> Result<Qemu>) -> Result<()> {
    let (mut cluster, mut random) = (Cluster::prepare(Power::options())?, Random::new(rounds));
    let mut power = Power::start(&mut cluster, ALL.len(), rounds)?;
    create_file(&cluster, "images/other", "1MiB");
    let mut host = Host::start(&cluster, 0)?;
    for round in 0..rounds {
        let name = format!("{round}.qcow2");
        create_image(&host.path(&name))?;
        let (mut qemu, stops, count) = (open(&host.path(&name))?, AtomicBool::new(false), AtomicU64::new(0));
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
        verify(&host.path(&name), count.into_inner())?;
    }
    Ok(())
}

#[test]
fn a_growing_image_keeps_its_flushed_writes_through_a_power_failure() -> Result<()> {
    fail_power(1, Qemu::open)
}
