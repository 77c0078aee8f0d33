//! Makes and deletes every kind of object again and again. No client reads statistics, and no size may grow.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::support::wait::{Look, until};

use super::{DEADLINE, PAGE};

/// The first measurement follows this many rounds, and the second one ten times as many.
const ROUNDS: usize = 50;
const THREADS: usize = 5;
const GROWTH_PERCENT_MAX: u64 = 10;

type Sizes = BTreeMap<String, u64>;

/// Each round has its own names, and uses the next node as its gateway.
fn round(cluster: &Cluster, number: usize) -> Result<()> {
    let file = cluster.directory().join("page");
    let run = |lines: &str| {
        let lines = lines.replace('#', &number.to_string()).replace("FILE", &file.to_string_lossy());
        lines.lines().try_for_each(|line| cluster.run_in_the_end(line.trim()).map(drop))
    };
    let write = |volume: &str| cluster.fill(number % 3, &format!("{volume}{number}"), 32 * PAGE, 1).map(drop);
    run("policy create p# --iops-min 10
        quota set t# --used 1GiB
        volume create --name v# --size 64MiB --policy p#")?;
    write("v")?;
    run("snapshot create v#@a
        volume clone v#@a c#")?;
    write("v")?;
    write("c")?;
    run("nvme host add h# --nqn nqn.2026-01.test.xsan:h#
        nvme export c# --host h#
        nvme unexport c# --host h#
        nvme host delete h#
        volume delete --yes c#
        snapshot delete --yes v#@a
        volume delete --yes v#
        quota delete t#
        policy delete p#
        key create k#
        webhook set w# http://127.0.0.1:1/events
        bucket create bucket#
        object put bucket#/a FILE
        object delete bucket#/a
        bucket delete --yes bucket#
        webhook delete w#
        key delete k#
        fs create f#
        file put FILE f#:/
        fs snapshot create f#@a
        fs snapshot delete --yes f#@a
        fs delete --yes --force f#")
}

/// A round mostly waits, so several run at once.
fn run_rounds(cluster: &Cluster, numbers: Range<usize>) {
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let own = numbers.clone().skip(thread).step_by(THREADS);
            scope.spawn(|| own.for_each(|number| round(cluster, number).unwrap()));
        }
    });
}

fn entries(directory: &Path) -> Result<u64> {
    fs::read_dir(directory)?.try_fold(0, |count, entry| {
        let entry = entry?;
        Ok(count + 1 + if entry.file_type()?.is_dir() { entries(&entry.path())? } else { 0 })
    })
}

/// The sums of all nodes. Memory and descriptors count for each program.
fn sizes(cluster: &Cluster) -> Result<Sizes> {
    let (map, mut sizes) = (cluster.control().map()?, Sizes::new());
    let mut add = |name: String, size| *sizes.entry(name).or_default() += size;
    add("records of the map".into(), (map.volumes.len() + map.layers.len() + map.groups.len()) as u64);
    add("used bytes".into(), cluster.status()?.used_bytes);
    for node in cluster.nodes() {
        add("directory entries".into(), entries(&node.data_dir)?);
        for process in node.processes()? {
            let path = Path::new("/proc").join(process.pid.to_string());
            let status = fs::read_to_string(path.join("status"))?;
            let field =
                |name| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
            let (program, kib) = field("Name:").zip(field("RssAnon:")).context("the status is short")?;
            add(format!("KiB of {program}"), kib.parse()?);
            add(format!("descriptors of {program}"), fs::read_dir(path.join("fd"))?.count() as u64);
        }
    }
    Ok(sizes)
}

#[test]
fn ten_times_the_deleted_objects_leave_no_more_behind() {
    let options = NodeOptions { file_size: "2GiB".to_owned(), ..NodeOptions::small() };
    let cluster = Cluster::start_with(3, options).unwrap();
    fs::write(cluster.directory().join("page"), [7; PAGE]).unwrap();
    run_rounds(&cluster, 0..ROUNDS);
    super::wait_for_layers(&cluster, 0);
    // Only the log and the reserve of the object store stay.
    super::wait_until_used(&cluster, 3 * (48 << 20));
    let before = sizes(&cluster).unwrap();
    run_rounds(&cluster, ROUNDS..10 * ROUNDS);
    let after = until("sizes as after a tenth of the rounds", DEADLINE, || {
        let after = sizes(&cluster)?;
        let has_grown =
            |(name, size): &(&String, &u64)| **size * 100 > before[*name] * (100 + GROWTH_PERCENT_MAX);
        let grown =
            Vec::from_iter(after.iter().filter(has_grown).map(|(name, size)| (name, before[name], size)));
        Ok(if grown.is_empty() { Look::Done(after) } else { Look::NotYet(format!("{grown:?}")) })
    });
    after.unwrap().iter().for_each(|(name, size)| println!("{name}: {} and {size}", before[name]));
}
