//! Starts each system, lets `round` measure the cases on it, and stops it. Only one system runs at a time.

use std::fs::{self, File};
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::ValueEnum;
use xsan_tests::cluster::network::Network;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::guests::pool::Host;
use xsan_tests::load::fio::Target;
use xsan_tests::support::tools::raw_export;

use crate::shared::nodes::{self, children};
use crate::speed::cases::{Case, Setup};
use crate::speed::results::{Metric, Results};
use crate::speed::round::{Round, Storage, cpu};
use crate::speed::vitastor::{Settings, Vitastor};

/// Size of each region of three clients, and of the region on five nodes. Filling takes most of their time.
const SMALL_REGION_BYTES: u64 = 256 << 20;
/// A store of XSAN empties its journal only after half a second without writes.
const REST_WAIT_MIN: Duration = Duration::from_millis(800);
const HOME_POLICY: &str = "bench-home";

/// The measured systems, in the order of their columns in the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum System {
    /// The file of a pool in a secure cluster, with the default policy; also by vhost-user-blk
    XsanUsual,
    /// fio on a file, with io_uring and O_DIRECT
    Raw,
    /// The same, with flushes at intervals
    RawFlushed,
    /// The file behind NBD
    QemuNbd,
    /// The programs of this build
    Xsan,
    /// XSAN with the primaries of each volume on its client's node
    XsanHome,
    /// XSAN on stores that are declared to have no volatile cache
    XsanNoCache,
    /// Other programs of XSAN
    Other,
    /// Vitastor with its defaults. It flushes for its clients
    Vitastor,
    /// The same, with rarer automatic flushes
    VitastorTuned,
    /// Vitastor for disks without a volatile cache
    VitastorNoCache,
}

impl System {
    pub const fn name(self) -> &'static str {
        match self {
            Self::XsanUsual => "XSAN, usual",
            Self::Raw => "raw fio",
            Self::RawFlushed => "raw fio, flushed",
            Self::QemuNbd => "qemu-nbd",
            Self::Xsan => "XSAN",
            Self::XsanHome => "XSAN, home",
            Self::XsanNoCache => "XSAN, no cache",
            Self::Other => "other programs",
            Self::Vitastor => "Vitastor",
            Self::VitastorTuned => "Vitastor, tuned",
            Self::VitastorNoCache => "Vitastor, no cache",
        }
    }

    pub const fn is_xsan(self) -> bool {
        matches!(self, Self::XsanUsual | Self::Xsan | Self::XsanHome | Self::XsanNoCache | Self::Other)
    }

    pub const fn is_vitastor(self) -> bool {
        matches!(self, Self::Vitastor | Self::VitastorTuned | Self::VitastorNoCache)
    }

    /// Measures cases that the system supports.
    pub fn run(self, round: &Round<'_>, cases: &[Case], results: &mut Results) -> Result<()> {
        match self {
            Self::Raw | Self::RawFlushed | Self::QemuNbd => self.run_file(round, cases, results),
            Self::Vitastor => run_vitastor(Settings::Defaults, round, cases, results),
            Self::VitastorTuned => run_vitastor(Settings::Tuned, round, cases, results),
            Self::VitastorNoCache => run_vitastor(Settings::NoCache, round, cases, results),
            Self::XsanUsual | Self::Xsan | Self::XsanHome | Self::XsanNoCache | Self::Other => {
                let (five, three): (Vec<Case>, _) =
                    cases.iter().partition(|case| case.setup() == Setup::FiveNodes);
                self.run_xsan(3, round, &three, results)?;
                self.run_xsan(5, round, &five, results)
            }
        }
    }

    fn run_file(self, round: &Round<'_>, cases: &[Case], results: &mut Results) -> Result<()> {
        let path = round.directory.join("raw.img");
        File::create(&path)?.set_len(round.arguments.gib << 30)?;
        let network = Network::take()?;
        let server = (self == Self::QemuNbd).then(|| raw_export(network.nbd(0), &path)).transpose()?;
        let uri = format!("nbd://{}", network.nbd(0));
        let storage = Storage {
            targets: vec![if server.is_some() { Target::Nbd(&uri) } else { Target::File(&path) }],
            region_bytes: round.arguments.gib << 30,
            processes: server.iter().map(|server| server.pid()).collect(),
            is_flushed: self == Self::RawFlushed,
            ..Storage::default()
        };
        round.fill(&storage)?;
        round.measure(cases, &storage, results)?;
        drop(server);
        Ok(fs::remove_file(&path)?)
    }

    fn run_xsan(
        self,
        node_count: usize,
        round: &Round<'_>,
        cases: &[Case],
        results: &mut Results,
    ) -> Result<()> {
        if cases.is_empty() {
            return Ok(());
        }
        let device_bytes = if node_count == 3 { round.arguments.device_bytes() } else { 2 << 30 };
        let options = NodeOptions {
            memory: "128MiB".to_owned(),
            programs: round.arguments.programs.clone().filter(|_| self == Self::Other),
            is_write_through: self == Self::XsanNoCache,
            security: if self == Self::XsanUsual { Security::Secure } else { Security::Open },
            ..nodes::options(&format!("{}GiB", device_bytes >> 30))
        };
        let cluster = Cluster::start_with(node_count, options)?;
        if self == Self::XsanHome {
            let create = ["policy", "create", HOME_POLICY, "--replica-count", "3", "--locality", "home"];
            cluster.cli(&create)?.succeeded()?;
        }
        if self == Self::XsanUsual {
            run_pool(&cluster, cases, round, results)?;
        } else {
            for group in Group::all(cases, round.arguments.gib) {
                self.run_volumes(&cluster, &group, round, results)?;
            }
        }
        let directories: Vec<PathBuf> = cluster.nodes().iter().map(|node| node.data_dir.clone()).collect();
        cluster.stop()?;
        // A caller that keeps the directories would otherwise need space for the devices of all repeats.
        for directory in directories.iter().filter(|directory| directory.exists()) {
            fs::remove_dir_all(directory)?;
        }
        Ok(())
    }

    fn run_volumes(
        self,
        cluster: &Cluster,
        group: &Group,
        round: &Round<'_>,
        results: &mut Results,
    ) -> Result<()> {
        let volumes = Vec::from_iter(group.regions().map(|number| format!("bench-{number}")));
        for (node, volume) in volumes.iter().enumerate() {
            let size = group.region_bytes.to_string();
            let placement =
                if self == Self::XsanHome { ["--policy", HOME_POLICY] } else { ["--replica-count", "3"] };
            cluster
                .cli(&[&["volume", "create", "--name", volume, "--size", &size], &placement[..]].concat())?
                .succeeded()?;
            // The node of the first client becomes the volume's home. An answered read shows that a group has peered.
            cluster.connect(node, volume)?.read(0, &mut [0; 4096])?;
        }
        cluster.wait_healthy(SETTLE_DEADLINE)?;
        if let Some(case) = group.cases.iter().find(|case| case.work.is_none()) {
            observe_idle(case, cluster, round, results)?;
        }
        let uris = Vec::from_iter(volumes.iter().enumerate().map(|(node, volume)| cluster.uri(node, volume)));
        let socket = cluster.node(0).data_dir.join("nbd.sock");
        let socket = format!("nbd+unix:///{}?socket={}", volumes[0], socket.display());
        let has_vhost = group.cases.iter().any(|case| case.setup() == Setup::Vhost);
        let control = cluster.control();
        let take_snapshot = || control.take_snapshot(&format!("{}@s{}", volumes[0], control.map()?.version));
        let storage = Storage {
            take_snapshot: Some(&take_snapshot),
            after_snapshot: None,
            targets: uris.iter().map(|uri| Target::Nbd(uri)).collect(),
            region_bytes: group.region_bytes,
            socket: Some(&socket),
            vhost: has_vhost.then(|| open_vhost_socket(cluster, &volumes[0])).transpose()?,
            processes: cluster.processes()?,
            data_processes: children(cluster, "xsan-data")?,
            rest_wait_min: REST_WAIT_MIN,
            is_flushed: false,
            counts_system_calls: round.counts_system_calls
                && matches!(self, Self::Xsan | Self::XsanHome | Self::Other),
        };
        round.fill(&storage)?;
        cluster.wait_healthy(SETTLE_DEADLINE)?;
        round.measure(&group.cases, &storage, results)
    }
}

fn run_pool(cluster: &Cluster, cases: &[Case], round: &Round<'_>, results: &mut Results) -> Result<()> {
    let region_bytes = round.arguments.gib << 30;
    nodes::create_pool_file(cluster, region_bytes)?;
    let pool = Host::start(cluster, 0)?;
    let (path, control) = (pool.path("disk"), cluster.control());
    let take_snapshot =
        || control.take_snapshot(&format!("{}@s{}", nodes::POOL_FILE, control.map()?.version));
    let storage = Storage {
        take_snapshot: Some(&take_snapshot),
        targets: vec![Target::File(&path)],
        region_bytes,
        vhost: Some(open_vhost_socket(cluster, nodes::POOL_FILE)?),
        processes: [cluster.processes()?, vec![pool.worker()?.pid]].concat(),
        data_processes: children(cluster, "xsan-data")?,
        rest_wait_min: REST_WAIT_MIN,
        ..Storage::default()
    };
    round.fill(&storage)?;
    cluster.wait_healthy(SETTLE_DEADLINE)?;
    round.measure(cases, &storage, results)
}

/// Cases that use the same regions of one cluster.
struct Group {
    cases: Vec<Case>,
    client_count: u64,
    region_bytes: u64,
}

impl Group {
    fn all(cases: &[Case], gib: u64) -> impl Iterator<Item = Self> {
        let shape = |case: &Case| match case.setup() {
            Setup::OneClient | Setup::Socket | Setup::Vhost => (1, gib << 30),
            Setup::ThreeClients => (3, SMALL_REGION_BYTES),
            Setup::FiveNodes => (1, SMALL_REGION_BYTES),
        };
        let mut groups: Vec<Self> = Vec::new();
        for case in cases {
            let (client_count, region_bytes) = shape(case);
            match groups.iter_mut().find(|group| shape(&group.cases[0]) == shape(case)) {
                Some(group) => group.cases.push(*case),
                None => groups.push(Self { cases: vec![*case], client_count, region_bytes }),
            }
        }
        groups.into_iter()
    }

    /// The number of each client's region. Groups of one cluster share none.
    fn regions(&self) -> impl Iterator<Item = u64> {
        self.client_count..2 * self.client_count
    }
}

fn run_vitastor(settings: Settings, round: &Round<'_>, cases: &[Case], results: &mut Results) -> Result<()> {
    let programs = round.arguments.vitastor.as_ref().context("--vitastor is missing")?;
    let vitastor = Vitastor::start(programs, settings, round.directory, round.arguments.device_bytes())?;
    for group in Group::all(cases, round.arguments.gib) {
        let engines =
            Vec::from_iter(group.regions().zip(0..).map(|(inode, host)| vitastor.fio_options(inode, host)));
        let (parent, child) = (group.client_count, 100 + group.client_count);
        let child_engine = vitastor.fio_options(child, 0);
        let take_snapshot = || vitastor.take_snapshot(parent, child, group.region_bytes);
        let storage = Storage {
            take_snapshot: Some(&take_snapshot),
            after_snapshot: Some(Target::Engine(&child_engine)),
            targets: engines.iter().map(|options| Target::Engine(options)).collect(),
            region_bytes: group.region_bytes,
            processes: vitastor.processes(),
            data_processes: vitastor.osd_processes(),
            ..Storage::default()
        };
        round.fill(&storage)?;
        round.measure(&group.cases, &storage, results)?;
    }
    vitastor.stop()
}

/// Measures the CPU time of nodes without load, as the average of all nodes.
fn observe_idle(case: &Case, cluster: &Cluster, round: &Round<'_>, results: &mut Results) -> Result<()> {
    let (data, control) = (children(cluster, "xsan-data")?, children(cluster, "xsan-control")?);
    let (data_before, control_before) = (cpu(&data)?, cpu(&control)?);
    let duration = round.arguments.long_runtime();
    thread::sleep(duration);
    let total = duration.as_secs_f64() * data.len() as f64;
    results.add(
        case.name,
        Metric::DataProcess,
        cpu(&data)?.saturating_sub(data_before).as_secs_f64() / total,
    );
    results.add(
        case.name,
        Metric::ControlProcess,
        cpu(&control)?.saturating_sub(control_before).as_secs_f64() / total,
    );
    Ok(())
}

/// Opens the socket of a volume on the first node, and returns its path.
fn open_vhost_socket(cluster: &Cluster, volume: &str) -> Result<PathBuf> {
    let answer = cluster.cli_json(&["vm", "socket", volume])?;
    Ok(answer["path"].as_str().context("the answer has no path")?.into())
}
