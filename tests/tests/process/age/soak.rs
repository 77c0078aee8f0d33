//! Makes and deletes every kind of object again and again. No client reads statistics, and no size may grow.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::sites::Sites;
use xsan_tests::guests::pool::Host;
use xsan_tests::load::files::Mount;
use xsan_tests::support::wait::{Look, until};

use super::{DEADLINE, PAGE};

/// The first measurement follows this many rounds, and the second one ten times as many.
const ROUNDS: usize = 50;
const THREADS: usize = 5;
/// A cluster remembers this many deleted users and keys, for its audit.
const REMEMBERED: usize = 256;
const GROWTH_PERCENT_MAX: u64 = 10;

type Sizes = BTreeMap<String, u64>;

/// The clusters end last.
struct Subject {
    mount: Mount,
    hosts: [Host; 2],
    sites: Sites,
}

/// Each round has its own names, and uses the next node as its gateway.
fn round(Subject { sites, mount, hosts }: &Subject, number: usize) -> Result<()> {
    let [cluster, standby] = &sites.clusters;
    let run_at = |site: &Cluster, lines: &str| {
        let lines = lines.replace('#', &number.to_string());
        let lines = lines.replace("FILE", "DIR/page").replace("DIR", &cluster.directory().to_string_lossy());
        lines.lines().try_for_each(|line| site.run_in_the_end(line.trim()).map(drop))
    };
    let run = |lines: &str| run_at(cluster, lines);
    let write = |volume: &str| cluster.fill(number % 3, &format!("{volume}{number}"), 32 * PAGE, 1).map(drop);
    run("policy create p# --iops-min 10
        quota set t# --used 1GiB
        volume create --name v# --size 64MiB --policy p#")?;
    write("v")?;
    run("snapshot create v#@a
        volume clone v#@a c#")?;
    write("v")?;
    write("c")?;
    let repository = cluster.directory().join(format!("backups{number}"));
    fs::create_dir(&repository)?;
    run("backup schedule create b# c# --repository DIR/backups# --new-repository --node node-002 --every 1d
        backup schedule run b#
        backup schedule delete b#
        volume create --name d# --size 4MiB")?;
    // It is the base of the repository's next point.
    for base in
        cluster.cli_json(&["snapshot", "list", &format!("c{number}")])?.as_array().context("a list")?
    {
        run(&format!("snapshot delete --yes {}", base["name"].as_str().context("a name")?))?;
    }
    write("d")?;
    run("mirror create m# d# --to site-b --every 1h
        mirror sync m#
        mirror delete --yes m#
        volume delete --yes d#")?;
    run_at(standby, "mirror delete --yes --force m#\n volume delete --yes d#")?;
    fs::remove_dir_all(repository)?;

    let name = format!("file{number}");
    fs::write(mount.path(&name), [7; 2 * PAGE])?;
    fs::remove_file(mount.path(&name))?;
    // One host learns of the deletion only by a listing.
    let file = fs::File::create(hosts[0].path(&name))?;
    file.set_len(1 << 20)?;
    file.write_all_at(&[7; PAGE], 0)?;
    drop(file);
    fs::remove_file(hosts[1].path(&name))?;
    fs::read_dir(hosts[0].path(""))?.try_for_each(|entry| entry.map(drop))?;

    run("user create u# --role viewer --out DIR/user#
        user delete --yes u#
        nvme host add h# --nqn nqn.2026-01.test.xsan:h#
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
fn run_rounds(subject: &Subject, numbers: Range<usize>) {
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let own = numbers.clone().skip(thread).step_by(THREADS);
            scope.spawn(|| own.for_each(|number| round(subject, number).unwrap()));
        }
    });
}

/// Their growth ends at a bound, which the first rounds alone would not reach.
fn fill_bounded_lists(cluster: &Cluster) -> Result<()> {
    (0..REMEMBERED).try_for_each(|number| {
        let (name, directory) = (format!("early{number}"), cluster.directory().display());
        [
            format!("user create {name} --role viewer --out {directory}/{name}"),
            format!("user delete --yes {name}"),
            format!("key create {name}"),
            format!("key delete {name}"),
        ]
        .iter()
        .try_for_each(|line| cluster.run_in_the_end(line).map(drop))
    })
}

fn entries(directory: &Path) -> Result<u64> {
    fs::read_dir(directory)?.try_fold(0, |count, entry| {
        let entry = entry?;
        Ok(count + 1 + if entry.file_type()?.is_dir() { entries(&entry.path())? } else { 0 })
    })
}

/// The sums of all nodes of both sites. Memory and descriptors count for each program.
fn sizes(Subject { sites, mount, hosts }: &Subject) -> Result<Sizes> {
    let mut sizes = Sizes::new();
    let mut add = |name: String, size| *sizes.entry(name).or_default() += size;
    let mut pids = vec![mount.server.pid(), hosts[0].worker()?.pid, hosts[1].worker()?.pid];
    for cluster in &sites.clusters {
        let map = cluster.control().map()?;
        add("records of the map".into(), (map.volumes.len() + map.layers.len() + map.groups.len()) as u64);
        add("used bytes".into(), cluster.status()?.used_bytes);
        for node in cluster.nodes() {
            add("directory entries".into(), entries(&node.data_dir)?);
            pids.extend(node.processes()?.iter().map(|process| process.pid));
        }
    }
    for pid in pids {
        let path = Path::new("/proc").join(pid.to_string());
        let status = fs::read_to_string(path.join("status"))?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
        let (program, kib) = field("Name:").zip(field("RssAnon:")).context("the status is short")?;
        add(format!("KiB of {program}"), kib.parse()?);
        add(format!("descriptors of {program}"), fs::read_dir(path.join("fd"))?.count() as u64);
    }
    Ok(sizes)
}

#[test]
fn ten_times_the_deleted_objects_leave_no_more_behind() {
    let options = NodeOptions { file_size: "2GiB".to_owned(), ..NodeOptions::small() };
    let sites = Sites::start([3, 1], options, Duration::ZERO, 1 << 30).unwrap();
    let cluster = &sites.clusters[0];
    fs::write(cluster.directory().join("page"), [7; PAGE]).unwrap();
    cluster.run("fs create home").unwrap();
    crate::pools::create_file(cluster, "kept", "4MiB");
    let mount = Mount::start(cluster, 0, "home").unwrap();
    let subject = Subject { mount, hosts: [0, 1].map(|index| Host::start(cluster, index).unwrap()), sites };
    let cluster = &subject.sites.clusters[0];
    fill_bounded_lists(cluster).unwrap();
    run_rounds(&subject, 0..ROUNDS);
    super::wait_for_layers(cluster, 0);
    // Only the logs and the reserves of the object store and the file system stay.
    super::wait_until_used(cluster, 2 * 3 * (52 << 20));
    let before = sizes(&subject).unwrap();
    run_rounds(&subject, ROUNDS..10 * ROUNDS);
    let after = until("sizes as after a tenth of the rounds", DEADLINE, || {
        let after = sizes(&subject)?;
        let has_grown =
            |(name, size): &(&String, &u64)| **size * 100 > before[*name] * (100 + GROWTH_PERCENT_MAX);
        let grown =
            Vec::from_iter(after.iter().filter(has_grown).map(|(name, size)| (name, before[name], size)));
        Ok(if grown.is_empty() { Look::Done(after) } else { Look::NotYet(format!("{grown:?}")) })
    });
    after.unwrap().iter().for_each(|(name, size)| println!("{name}: {} and {size}", before[name]));
}
