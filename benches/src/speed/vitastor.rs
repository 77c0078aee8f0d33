//! A cluster of Vitastor on loopback: etcd and three OSDs on files, from programs that the caller has built.
//!
//! It has no monitor. This module writes the placement groups (PGs) to etcd instead, and they never change.
//! Every process gets a configuration file of this cluster, so none reads that of the host.
//!
//! Source: Vitastor 3.2.3, `docs/config`, and the journal sizes that `vitastor-disk prepare` chooses for SSDs.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value, json};
use xsan_tests::cluster::Answer;
use xsan_tests::cluster::network::Network;
use xsan_tests::support::process::Running;
use xsan_tests::support::tools;
use xsan_tests::support::wait::{Look, until};

use crate::shared::peers::start_with_log;

const OSD: &str = "vitastor-osd";
const FIO_ENGINE: &str = "libfio_vitastor.so";
const OSD_COUNT: usize = 3;
pub const PG_COUNT: usize = 48;
/// Size of each OSD's file, as that of XSAN's stores. It holds the journal, the metadata and the data in this order.
const METADATA_BYTES: u64 = 64 << 20;
const START_DEADLINE: Duration = Duration::from_secs(60);

/// The settings of a cluster of Vitastor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Settings {
    /// OSDs flush their disks, also for each flush of a client: `immediate_commit` is "none".
    Defaults,
    /// The same, with rarer automatic flushes, and without zero-copy sends.
    Tuned,
    /// Disks are declared to have no volatile cache: `immediate_commit` is "all". Clients answer a flush themselves.
    NoCache,
}

/// Dropping it kills all its processes.
pub struct Vitastor {
    osds: Vec<Running>,
    etcd: Running,
    programs: PathBuf,
    directory: PathBuf,
    network: Network,
}

/// Names and versions of the programs.
///
/// # Errors
/// A program is missing.
pub fn versions(programs: &Path) -> Result<[(&'static str, String); 2]> {
    ensure!(programs.join(FIO_ENGINE).exists(), "{} holds no {FIO_ENGINE}", programs.display());
    let first_line = |command: &mut Command| {
        anyhow::Ok(Answer::of(command)?.stdout.lines().next().unwrap_or_default().to_owned())
    };
    let missing = "--vitastor needs etcd and etcdctl; Debian's packages are etcd-server and etcd-client";
    first_line(Command::new("etcdctl").arg("version")).context(missing)?;
    let etcd = first_line(Command::new("etcd").arg("--version")).context(missing)?;
    let osd = first_line(Command::new(programs.join(OSD)).arg("--help"))?;
    let version = |line: &str| {
        let mut words = line.split_whitespace();
        words
            .find(|word| word.starts_with(|first: char| first.is_ascii_digit()))
            .unwrap_or("unknown")
            .to_owned()
    };
    Ok([("Vitastor", version(&osd)), ("etcd", version(&etcd))])
}

impl Settings {
    const fn immediate_commit(self) -> &'static str {
        match self {
            Self::Defaults | Self::Tuned => "none",
            Self::NoCache => "all",
        }
    }

    const fn journal_bytes(self) -> u64 {
        match self {
            Self::Defaults | Self::Tuned => 128 << 20,
            Self::NoCache => 32 << 20,
        }
    }

    /// Options of an OSD, without its addresses and its file.
    fn osd_options(self) -> Vec<String> {
        let (metadata, data) = (self.journal_bytes(), self.journal_bytes() + METADATA_BYTES);
        // Without `meta_format` an OSD runs the old store.
        let common = format!(
            "--meta_format 3 --data_csum_type none --journal_offset 0 --meta_offset {metadata} --data_offset {data}"
        );
        let own = match self {
            Self::Defaults => "",
            // By default an OSD flushes after 128 writes. XSAN has no such limit, and a flush stops the disk.
            Self::Tuned => "--autosync_writes 8192",
            Self::NoCache => "--disable_data_fsync 1",
        };
        common.split(' ').chain(own.split_whitespace()).map(str::to_owned).collect()
    }
}

impl Vitastor {
    /// Starts a cluster in a new directory below `parent`. All PGs are active when this returns.
    pub fn start(programs: &Path, settings: Settings, parent: &Path, file_bytes: u64) -> Result<Self> {
        let directory =
            std::path::absolute(tempfile::Builder::new().prefix("vitastor-").tempdir_in(parent)?.keep())?;
        let network = Network::take()?;
        let etcd = start_etcd(&network, &directory)?;
        let mut cluster =
            Self { osds: Vec::new(), etcd, programs: programs.canonicalize()?, directory, network };
        cluster.wait("etcd to answer", |cluster| Ok(cluster.etcdctl(&["get", "/"]).is_ok()))?;
        cluster.configure(settings)?;
        for index in 0..OSD_COUNT {
            let osd = cluster.start_osd(index, settings, file_bytes)?;
            cluster.osds.push(osd);
        }
        cluster.wait("all PGs to be active", |cluster| {
            let states =
                cluster.etcdctl(&["get", "--prefix", "--print-value-only", "/vitastor/pg/state/"])?;
            let states = states.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            Ok(states.filter(|pg| pg["state"] == json!(["active"])).count() == PG_COUNT)
        })?;
        Ok(cluster)
    }

    /// Options with which fio uses an inode, as a client on the host of the OSD with this index.
    pub fn fio_options(&self, inode: u64, host: usize) -> Vec<String> {
        vec![
            format!("--ioengine={}", self.programs.join(FIO_ENGINE).display()),
            format!("--conf={}", self.config(host).display()),
            // Otherwise the client may acknowledge writes from its own memory.
            "--direct=1".to_owned(),
            "--pool=1".to_owned(),
            format!("--inode={inode}"),
        ]
    }

    /// Makes an inode a snapshot, as `vitastor-cli` does. Clients then write to the inode `child`.
    pub fn take_snapshot(&self, parent: u64, child: u64, bytes: u64) -> Result<()> {
        for (inode, value) in [
            (parent, json!({ "name": "bench@a", "size": bytes, "readonly": true })),
            (child, json!({ "name": "bench", "size": bytes, "parent_id": parent })),
        ] {
            self.etcdctl(&["put", &format!("/vitastor/config/inode/1/{inode}"), &value.to_string()])?;
        }
        Ok(())
    }

    pub fn osd_processes(&self) -> Vec<u32> {
        self.osds.iter().map(Running::pid).collect()
    }

    pub fn processes(&self) -> Vec<u32> {
        self.osds.iter().chain([&self.etcd]).map(Running::pid).collect()
    }

    /// Ends all processes and removes the files. A cluster that is only dropped keeps its logs.
    pub fn stop(mut self) -> Result<()> {
        self.check_running()?;
        self.osds.iter_mut().chain([&mut self.etcd]).try_for_each(Running::kill)?;
        Ok(fs::remove_dir_all(&self.directory)?)
    }

    /// Writes the configuration file of each host, one pool with three replicas, and its PGs.
    fn configure(&self, settings: Settings) -> Result<()> {
        let mut placement = Map::new();
        for index in 0..OSD_COUNT {
            let host = format!("host-{index}");
            let mut config = json!({
                "etcd_address": self.network.control(0).to_string(),
                "hostname": host,
                "immediate_commit": settings.immediate_commit(),
                "use_rdma": false,
            });
            if settings != Settings::Defaults {
                // On loopback the kernel copies the data anyway, so zero-copy sends only add costs.
                config["min_zerocopy_send_size"] = json!(-1);
                // In the mode "none" a client also flushes by itself, by default after 1,024 writes or 32 MiB.
                config["client_max_dirty_ops"] = json!(16_384);
                config["client_max_dirty_bytes"] = json!(256 << 20);
            }
            fs::write(self.config(index), config.to_string())?;
            placement.insert((index + 1).to_string(), json!({ "parent": host }));
            placement.insert(host, json!({ "level": "host" }));
        }
        let pool = json!({
            "name": "bench", "scheme": "replicated", "pg_size": OSD_COUNT, "pg_minsize": 2, "pg_count": PG_COUNT,
            "failure_domain": "host", "immediate_commit": settings.immediate_commit(), "local_reads": "nearest",
        });
        let pg = |index: usize| {
            let osds = Vec::from_iter((0..OSD_COUNT).map(|replica| (index + replica) % OSD_COUNT + 1));
            ((index + 1).to_string(), json!({ "primary": osds[0], "osd_set": osds }))
        };
        for (key, value) in [
            ("config/global", json!({ "immediate_commit": settings.immediate_commit() })),
            ("config/node_placement", placement.into()),
            ("config/pools", json!({ "1": pool })),
            ("pg/config", json!({ "items": { "1": Map::from_iter((0..PG_COUNT).map(pg)) } })),
        ] {
            self.etcdctl(&["put", &format!("/vitastor/{key}"), &value.to_string()])?;
        }
        Ok(())
    }

    fn start_osd(&self, index: usize, settings: Settings, file_bytes: u64) -> Result<Running> {
        let path = self.directory.join(format!("osd-{index}.img"));
        // As in XSAN's stores, the file is allocated and the journal is written once.
        let mut file = File::create(&path)?;
        io::copy(&mut io::repeat(0).take(settings.journal_bytes()), &mut file)?;
        tools::run("fallocate", ["--length".as_ref(), file_bytes.to_string().as_ref(), path.as_os_str()])?;
        file.sync_all()?;
        let address = self.network.data(index);
        let mut command = Command::new(self.programs.join(OSD));
        command.arg("--config_path").arg(self.config(index)).arg("--data_device").arg(&path);
        command.args(["--osd_num", &(index + 1).to_string()]).args(settings.osd_options());
        command.args([
            "--bind_address",
            &address.ip().to_string(),
            "--bind_port",
            &address.port().to_string(),
        ]);
        start_with_log(&mut command, &path.with_extension("log"))
    }

    fn config(&self, host: usize) -> PathBuf {
        self.directory.join(format!("host-{host}.conf"))
    }

    fn etcdctl(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new("etcdctl");
        command.arg(format!("--endpoints=http://{}", self.network.control(0))).args(arguments);
        Ok(Answer::of(&mut command)?.succeeded()?.stdout)
    }

    fn wait(&mut self, what: &str, holds: impl Fn(&Self) -> Result<bool>) -> Result<()> {
        let logs = format!("see the logs in {}", self.directory.display());
        until(what, START_DEADLINE, || {
            self.check_running()?;
            Ok(if holds(self)? { Look::Done(()) } else { Look::NotYet(logs.clone()) })
        })
    }

    fn check_running(&mut self) -> Result<()> {
        for process in self.osds.iter_mut().chain([&mut self.etcd]) {
            let is_running = process.exit_status()?.is_none();
            ensure!(is_running, "etcd or an OSD has ended; see the logs in {}", self.directory.display());
        }
        Ok(())
    }
}

/// Starts etcd on the first address of the network. It takes two ports that the network has checked.
fn start_etcd(network: &Network, directory: &Path) -> Result<Running> {
    let [client, peer] = [network.control(0), network.nbd(0)].map(|address| format!("http://{address}"));
    let mut command = Command::new("etcd");
    command.args(["--name", "bench", "--data-dir"]).arg(directory.join("etcd"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    command.args(["--initial-cluster", &format!("bench={peer}"), "--max-txn-ops", "100000"]);
    start_with_log(&mut command, &directory.join("etcd.log"))
}
