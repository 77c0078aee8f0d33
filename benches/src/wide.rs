//! `wide`: the time of each feature beside that of its limit, the worst ratio first.

mod backups;
mod objects;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::{Args, ValueEnum};
use xsan_protocol::proto::SetOvercommitRequest;
use xsan_tests::cluster::sites::Sites;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::guests::pool::{Host, call};
use xsan_tests::load::files::Mount;
use xsan_tests::load::fio::{Job, Target};
use xsan_tests::support::random::Random;
use xsan_tests::support::tools;

use crate::shared::nodes::{self, fio_report};
use crate::shared::rounds::in_turns;
use crate::shared::{machine, table};

const MIB: usize = 1 << 20;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Case {
    Growth,
    Discards,
    Transfers,
    Mount,
    Objects,
    Backups,
    Removal,
    Mirror,
}

#[derive(Args)]
pub struct Arguments {
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "growth,discards,transfers,mount,objects,backups,removal,mirror"
    )]
    cases: Vec<Case>,
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    repeats: u8,
}

/// The median seconds of some work, and of its limit.
struct Row {
    names: [String; 2],
    seconds: [f64; 2],
}

struct Report {
    repeats: u8,
    rows: Vec<Row>,
}

impl Report {
    /// `measure` returns seconds. Its argument says whether the limit has its turn.
    fn compare(&mut self, names: [&str; 2], mut measure: impl FnMut(bool) -> Result<f64>) -> Result<()> {
        let figures = in_turns(self.repeats, &[false, true], |is_limit| Ok([measure(*is_limit)?]))?;
        self.rows
            .push(Row { names: names.map(str::to_owned), seconds: [0, 1].map(|at| figures[at][0].median) });
        Ok(())
    }

    fn print(mut self) {
        let ratio = |row: &Row| row.seconds[0] / row.seconds[1];
        self.rows.sort_by(|one, other| ratio(other).total_cmp(&ratio(one)));
        let mut rows = vec![["work", "ms", "limit", "ms", "ratio"].map(str::to_owned).to_vec()];
        for row in &self.rows {
            let ([work, limit], [own, least]) =
                (row.names.clone(), row.seconds.map(|one| format!("{:.0}", one * 1e3)));
            rows.push(vec![work, own, limit, least, format!("{:.2}", ratio(row))]);
        }
        let mut text = String::new();
        table::add(&mut text, &format!("Medians of {} runs in turns:", self.repeats), &rows);
        print!("{text}");
    }
}

fn timed<T>(work: impl FnOnce() -> Result<T>) -> Result<f64> {
    let started = Instant::now();
    work().map(|_| started.elapsed().as_secs_f64())
}

fn shell(script: &str, directory: &Path) -> Result<f64> {
    timed(|| {
        tools::run("sh", ["-ec".as_ref(), format!("cd \"$0\"; {script}").as_ref(), directory.as_os_str()])
    })
}

fn random_bytes(count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    Random::new(1).fill(&mut bytes);
    bytes
}

pub fn run(Arguments { cases, repeats }: Arguments) -> Result<()> {
    let (cluster, mut report) = (nodes::start("2GiB")?, Report { repeats, rows: Vec::new() });
    for (name, value) in machine::describe(cluster.directory())? {
        println!("{name}: {value}");
    }
    nodes::create_pool_file(&cluster, 64 << 20)?;
    let unlimited = SetOvercommitRequest { pool: "images".into(), percent: 0 };
    call(&cluster, async |mut client| client.set_overcommit(unlimited).await)?;
    let host = Host::start(&cluster, 0)?;
    for case in &cases {
        match case {
            Case::Growth => growth(&host, &mut report)?,
            Case::Discards => discards(&cluster, &host, &mut report)?,
            Case::Transfers => transfers(&cluster, &mut report)?,
            Case::Mount => mount(&cluster, &host, &mut report)?,
            Case::Objects => objects::measure(&cluster, &host, &mut report)?,
            Case::Backups => backups::measure(&cluster, &mut report)?,
            Case::Removal | Case::Mirror => {}
        }
    }
    drop(host);
    cluster.stop()?;
    if cases.contains(&Case::Removal) {
        removal(&mut report)?;
    }
    if cases.contains(&Case::Mirror) {
        mirror(&mut report)?;
    }
    report.print();
    Ok(())
}

fn growth(host: &Host, report: &mut Report) -> Result<()> {
    let bench = "qemu-img bench -w -f qcow2 -t none -i native --pattern 7 -c 1000 -d 16";
    for (work, first, script) in [
        ("1,000 first writes of 4 KiB to qcow2 in a pool", "qcow2", format!("{bench} -s 4k -S 64k new")),
        (
            "the same, with a flush after each 16",
            "qcow2",
            format!("{bench} -s 4k -S 64k --flush-interval 16 new"),
        ),
        ("1,000 first writes of 64 KiB to qcow2", "qcow2", format!("{bench} -s 64k new")),
        (
            "1,000 appends of 16 KiB",
            "raw",
            "yes | dd of=new bs=16k count=1000 iflag=fullblock conv=notrunc".into(),
        ),
    ] {
        report.compare([work, "a file that is long already"], |is_long| {
            let create = if first == "qcow2" { "qemu-img create -f qcow2 new 1G" } else { "touch new" };
            shell(
                &format!("{create}; {}", if is_long { "truncate -s 128M new" } else { "" }),
                &host.path(""),
            )?;
            let seconds = shell(&script, &host.path(""))?;
            fs::remove_file(host.path("new"))?;
            Ok(seconds)
        })?;
    }
    Ok(())
}

fn discards(cluster: &Cluster, host: &Host, report: &mut Report) -> Result<()> {
    cluster.create_volume("images/holes", "201GiB", 3)?;
    let (uri, data) = (cluster.node(0).socket().uri("images/holes"), random_bytes(64 * MIB));
    let qemu_io = |target: &str, commands: &mut dyn Iterator<Item = String>| {
        let options = ["-f", "raw", "-t", "none", "-d", "unmap", target].map(str::to_owned);
        let commands = commands.chain(["flush".to_owned()]).flat_map(|command| ["-c".to_owned(), command]);
        timed(|| tools::run("qemu-io", options.into_iter().chain(commands)))
    };
    let file = host.path("holes").display().to_string();
    for (name, target) in [("NBD", &uri), ("a pool", &file)] {
        report.compare(
            [&format!("discard of 200 GiB of holes, by {name}"), "a write of 64 MiB"],
            |is_write| {
                let write =
                    (0..64).map(|mib| format!("aio_write -q -P 7 {mib}M 1M")).chain(["aio_flush".to_owned()]);
                match is_write {
                    true => qemu_io(target, &mut write.into_iter()),
                    false => qemu_io(target, &mut (1..201).map(|gib| format!("discard -q {gib}G 1G"))),
                }
            },
        )?;
    }
    report.compare(["1,000 discards of 64 KiB in a pool", "the same by NBD"], |is_nbd| {
        let filled = File::options().write(true).open(&file)?;
        filled.write_all_at(&data, 0).and_then(|()| filled.sync_all())?;
        drop(filled);
        let mut commands = (0..1000).map(|unit| format!("discard -q {}k 64k", unit * 64));
        qemu_io(if is_nbd { &uri } else { &file }, &mut commands)
    })
}

fn transfers(cluster: &Cluster, report: &mut Report) -> Result<()> {
    let directory = cluster.directory();
    cluster.create_volume("thin", "1TiB", 3)?;
    let mut client = cluster.connect(0, "thin")?;
    [0, 1 << 39].into_iter().try_for_each(|offset| client.write(offset, &random_bytes(MIB)))?;
    client.flush()?;
    drop(client);
    cluster.control().take_snapshot("thin@a")?;
    let mut round = 0;
    report.compare(["export of 2 MiB in 1 TiB", "its backup"], |is_backup| {
        round += 1;
        let to = directory.join(format!("thin-{round}")).display().to_string();
        fs::create_dir(&to)?;
        timed(|| match is_backup {
            true => cluster.run(&format!("backup create thin --repository {to} --new-repository")),
            false => cluster.run(&format!("volume export thin@a {to}.qcow2")),
        })
    })?;
    let image = directory.join("small.raw");
    fs::write(&image, random_bytes(MIB))?;
    report.compare(["import of 1 MiB", "a local qemu-img convert"], |is_local| {
        round += 1;
        match is_local {
            true => shell("qemu-img convert -t writeback -f raw -O raw small.raw copy.raw", directory),
            false => timed(|| cluster.run(&format!("volume import small-{round} {}", image.display()))),
        }
    })
}

fn mount(cluster: &Cluster, host: &Host, report: &mut Report) -> Result<()> {
    nodes::create_replicated(cluster, "fs", "wide")?;
    let mounted = Mount::start(cluster, 0, "wide")?;
    let files = [mounted.directory.join("direct"), host.path("disk")];
    files.iter().try_for_each(|path| {
        let file = File::options().write(true).create(true).truncate(false).open(path)?;
        file.write_all_at(&random_bytes(64 * MIB), 0).and_then(|()| file.sync_all())
    })?;
    report.compare(
        ["4,096 direct writes at depth 32 in a mount", "stable writes to a pool's file"],
        |is_pool| {
            let job =
                Job { target: Target::File(&files[usize::from(is_pool)]), ..Job::plain("", 64 << 20, 1) };
            let options = ["--io_size=16m", if is_pool { "--sync=dsync" } else { "--sync=none" }];
            Ok(4096.0 / job.run_with(&options, &fio_report(cluster))?.write.operations_per_second)
        },
    )?;
    let tree = "mkdir tree; for d in $(seq 20); do mkdir tree/$d; for f in $(seq 25); do seq $((d * f * 4)) >tree/$d/$f; done; done";
    shell(&format!("{tree}; tar cf tree.tar tree; rm -r tree"), cluster.directory())?;
    let archive = cluster.directory().join("tree.tar");
    for (work, script) in [
        ("tar x of 500 files in a mount", format!("cd \"$(mktemp -dp .)\"; tar xf '{}'", archive.display())),
        ("grep -r in those files", "grep -rc 7 tmp.*/tree/1*".to_owned()),
    ] {
        report.compare([work, "a local directory"], |is_local| {
            shell(&script, if is_local { cluster.directory() } else { &mounted.directory })
        })?;
    }
    Ok(())
}

/// A fourth node gets all its data by a resync, and then passes it on.
fn removal(report: &mut Report) -> Result<()> {
    let measure = |(): &()| {
        let mut cluster = Cluster::start_with(4, nodes::options("2GiB"))?;
        cluster.create_volume("data", "512MiB", 3)?;
        cluster.run("node maintenance node-004 on")?;
        cluster.stop_node(3)?;
        cluster.fill(0, "data", 512 * MIB, 1)?;
        cluster.wait_destaged()?;
        cluster.restart(3)?;
        let resync = timed(|| cluster.wait_healthy(RESYNC_DEADLINE))?;
        cluster.run("node maintenance node-004 off")?;
        let removal = timed(|| {
            cluster.run("node remove node-004 --yes")?;
            cluster.wait_status("the node is gone", RESYNC_DEADLINE, |status| status.nodes.len() == 3)
        })?;
        // A removed node ends by itself. This call only reaps its process.
        cluster.kill_node(3)?;
        cluster.stop().map(|()| [removal, resync])
    };
    let seconds = in_turns(report.repeats, &[()], measure)?[0].map(|figure| figure.median);
    report
        .rows
        .push(Row { names: ["removal of a node with 384 MiB", "its resync"].map(str::to_owned), seconds });
    Ok(())
}

fn mirror(report: &mut Report) -> Result<()> {
    let sites = Sites::start([3, 1], nodes::options("2GiB"), Duration::from_millis(1), 1 << 30)?;
    let (source, mut round) = (&sites.clusters[0], 0);
    source.create_volume("vm", "1GiB", 3)?;
    source.fill(0, "vm", MIB, 1)?;
    source.run("mirror create vm vm --to site-b --every 1d")?;
    sites.sync(0, "vm")?;
    report.compare(["a mirror's point without changes", "a snapshot"], |is_snapshot| {
        round += 1;
        let line = if is_snapshot { format!("snapshot create vm@{round}") } else { "mirror sync vm".into() };
        timed(|| source.run(&line))
    })
}
