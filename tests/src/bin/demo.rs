//! The demo: three nodes keep a real disk image, objects and files while two of them die, one after the other.
//!
//! Started by `tools/demo`, which installs tools, builds and cleans up.
//! The run measures every figure of its summary. Any unexpected result ends it with an error.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use xsan_tests::cluster::control;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::fio::{Job, Load};
use xsan_tests::load::image::Image;
use xsan_tests::load::objects::ObjectCrowd;
use xsan_tests::load::writer::{Report, Work, Writer};
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

const MIB: u64 = 1 << 20;
const VOLUME: &str = "vm-storage-001";
/// Size of the image, which fills the first half of the volume. fio and the writer use the second half.
const IMAGE_BYTES: u64 = 192 * MIB;
const IMAGE_CONTENT_BYTES: u64 = 48 * MIB;
const VOLUME_BYTES: u64 = 2 * IMAGE_BYTES;
const FIO_BYTES: u64 = 64 * MIB;
const FIO_TIME: Duration = Duration::from_secs(10);
const WRITER_FIRST_PAGE: u64 = (IMAGE_BYTES + FIO_BYTES) / 4096;
const WRITER_PAGES: u64 = 32 * MIB / 4096;
const WRITER_SEED: u64 = 1;
const BUCKET: &str = "backups";
const OBJECT: &str = "backups/image.qcow2";
/// The directory of the certificates for QEMU.
const KEYS: &str = "keys";

/// Index of the node whose gateway the clients use. It survives the whole demo.
const GATEWAY: usize = 0;
const FIRST_VICTIM: usize = 2;
const SECOND_VICTIM: usize = 1;

/// Shows that three nodes keep a disk image, objects and files while two of them die, one after the other
#[derive(Parser)]
#[command(name = "xsan-demo")]
struct Arguments {
    /// The directory whose files the demo stores
    #[arg(long, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs"))]
    tree: String,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mut demo = Demo { started: Instant::now(), verified_bytes: 0 };
    match demo.run(&arguments.tree) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("\nthe demo failed after {:.1} s: {error:#}", demo.started.elapsed().as_secs_f64());
            ExitCode::FAILURE
        }
    }
}

struct Demo {
    started: Instant,
    verified_bytes: u64,
}

impl Demo {
    fn say(&self, line: impl AsRef<str>) {
        println!("{:6.1} s  {}", self.started.elapsed().as_secs_f64(), line.as_ref());
    }

    fn run(&mut self, tree: &str) -> Result<()> {
        let tree =
            std::fs::canonicalize(tree).with_context(|| format!("directory {tree}"))?.display().to_string();
        self.say("three nodes found a secure cluster, each with a device of its own (a file of 1 GiB)");
        let options = NodeOptions {
            file_size: "1GiB".to_owned(),
            security: Security::Secure,
            default_replica_count: None,
            ..NodeOptions::default()
        };
        let mut cluster = Cluster::start_with(3, options)?;
        for node in cluster.nodes() {
            self.say(format!("  {} serves: control {}, NBD {}", node.name, node.control, node.nbd));
        }
        self.show(&cluster, &["volume", "create", "--name", VOLUME, "--size", "384MiB"])?;

        self.say("making an ext4 image of 192 MiB from files of this machine");
        let image = Image::make(cluster.directory(), IMAGE_BYTES, IMAGE_CONTENT_BYTES)?;
        self.say(format!("  {} files, {} MiB", image.file_count, image.content_bytes / MIB));
        let uri = cluster.uri(GATEWAY, VOLUME);
        self.say(format!("$ qemu-img convert -n -O raw image.qcow2 {uri}"));
        let qcow2 = image.qcow2.display().to_string();
        run("qemu-img", ["convert", "-n", "-O", "raw", &qcow2, &uri])?;

        self.say("a client of each node begins to put and get objects, and to verify them");
        let objects = ObjectCrowd::start(&cluster, BUCKET, 3)?;
        self.show(&cluster, &["object", "put", OBJECT, &qcow2])?;

        let keys = cluster.directory().join(KEYS).display().to_string();
        self.show(&cluster, &["user", "export", "admin", "--qemu", &keys])?;
        self.show(&cluster, &["fs", "create", "home"])?;
        self.show(&cluster, &["file", "put", "-r", &tree, "home:/before"])?;
        self.show(&cluster, &["fs", "snapshot", "create", "home@first"])?;

        let stall = self.kill_first_victim(&mut cluster, &image, &uri)?;
        self.show(&cluster, &["file", "put", "-r", &tree, "home:/meanwhile"])?;
        self.show(&cluster, &["file", "rm", "-r", "home:/before"])?;
        let resynced_bytes = self.restart_first_victim(&mut cluster)?;
        self.kill_second_victim(&mut cluster, &image)?;
        self.verify_objects(&cluster, objects, &qcow2)?;
        for place in ["home:/meanwhile", "home@first:/before"] {
            self.verify_tree(&cluster, place, &tree)?;
        }

        self.say("the remaining nodes stop (SIGTERM)");
        cluster.stop()?;
        println!();
        println!("nothing was lost");
        println!("  longest stall of a depth-1 writer when a node died   {} ms", stall.as_millis());
        println!("  bytes verified                                       {} MiB", self.verified_bytes / MIB);
        println!(
            "  bytes sent to the node that came back                {:.1} MiB of a volume of {} MiB",
            resynced_bytes as f64 / MIB as f64,
            VOLUME_BYTES / MIB
        );
        println!(
            "  time                                                 {:.0} s",
            self.started.elapsed().as_secs_f64()
        );
        Ok(())
    }

    /// Kills a node under load. Returns the writer's longest stall.
    fn kill_first_victim(&mut self, cluster: &mut Cluster, image: &Image, uri: &str) -> Result<Duration> {
        self.say("fio writes and verifies 4k-128k blocks at depth 32; a second client writes at depth 1");
        let job = Job { runtime: Some(FIO_TIME), ..Job::verified(uri, IMAGE_BYTES, FIO_BYTES, 1) };
        let load = Load::start(&job, &cluster.directory().join("fio.json"))?;
        let pages = WRITER_FIRST_PAGE..WRITER_FIRST_PAGE + WRITER_PAGES;
        let writer = Writer::start(Work::new(vec![cluster.gateway(GATEWAY)], VOLUME, pages, WRITER_SEED))?;
        // A busy host is slow, so the time limit is for each step of progress.
        let wait_for_writes = || (0..50).try_for_each(|_| writer.wait_operations(10, SETTLE_DEADLINE));
        wait_for_writes()?;

        let victim = cluster.node(FIRST_VICTIM).name.clone();
        self.say(format!("{victim} is killed: SIGKILL to all of its processes"));
        cluster.kill_node(FIRST_VICTIM)?;
        cluster.wait_status("every group to continue with two replicas", SETTLE_DEADLINE, |status| {
            status.groups.is_some_and(|groups| groups.degraded == groups.total && groups.inactive == 0)
        })?;
        self.say("  every group continues with two replicas");
        wait_for_writes()?;
        self.verify_image(cluster, image, SECOND_VICTIM)?;

        let outcome = load.finish(FIO_TIME * 8)?;
        ensure!(outcome.read.bytes > 0, "fio verified nothing");
        self.verified_bytes += outcome.read.bytes;
        let report = writer.stop()?;
        self.say(format!(
            "fio finished without an error: {} MiB written, {} MiB verified; the writer's longest stall was {} ms",
            outcome.write.bytes / MIB,
            outcome.read.bytes / MIB,
            report.stall.as_millis()
        ));
        self.verify_writer(cluster, &report)?;
        Ok(report.stall)
    }

    /// Restarts the killed node and waits until it is up to date. Returns the number of bytes sent to it.
    fn restart_first_victim(&self, cluster: &mut Cluster) -> Result<u64> {
        let victim = cluster.node(FIRST_VICTIM).name.clone();
        self.say(format!("{victim} returns: $ xsan-node --data-dir …/{victim}"));
        cluster.restart(FIRST_VICTIM)?;
        let mut shown = Instant::now();
        let status = until("the node to be up to date", RESYNC_DEADLINE, || {
            let status = cluster.status()?;
            if control::is_healthy(&status, cluster.nodes().len()) {
                return Ok(Look::Done(status));
            }
            if shown.elapsed() > Duration::from_secs(1) {
                shown = Instant::now();
                let groups = status.groups.unwrap_or_default();
                let (moved, left) = (groups.resync_bytes_moved / MIB, groups.resync_bytes_left / MIB);
                self.say(format!(
                    "  {} groups are resyncing; {moved} MiB sent, {left} MiB left",
                    groups.resyncing
                ));
            }
            Ok(Look::NotYet(control::summary(&status)))
        })?;
        let moved = status.groups.context("the status has no groups")?.resync_bytes_moved;
        self.say(format!(
            "  every replica acts again; {:.1} MiB were sent to {victim}",
            moved as f64 / MIB as f64
        ));
        self.show(cluster, &["cluster", "status"])?;
        Ok(moved)
    }

    /// Kills another node, so that reads need the data that the first one received after its return.
    fn kill_second_victim(&mut self, cluster: &mut Cluster, image: &Image) -> Result<()> {
        let victim = cluster.node(SECOND_VICTIM).name.clone();
        self.say(format!("{victim} is killed as well"));
        cluster.kill_node(SECOND_VICTIM)?;
        self.verify_image(cluster, image, FIRST_VICTIM)
    }

    /// Reads the image back through a gateway, compares every byte and checks the file system.
    fn verify_image(&mut self, cluster: &Cluster, image: &Image, gateway: usize) -> Result<()> {
        let back = cluster.directory().join("back.raw");
        read_back(cluster, gateway, &back)?;
        self.verified_bytes += image.compare(&back)?;
        run("e2fsck", ["-fn", &back.display().to_string()])?;
        std::fs::remove_file(&back)?;
        self.say(format!(
            "  the image read back over TLS through {} is identical; e2fsck -fn finds no error",
            cluster.node(gateway).name
        ));
        Ok(())
    }

    fn verify_objects(&mut self, cluster: &Cluster, objects: ObjectCrowd, qcow2: &str) -> Result<()> {
        objects.wait_operations(20)?;
        self.say(format!(
            "  {} puts and gets of objects: none was lost, doubled or stale",
            objects.finish()?
        ));
        let back = cluster.directory().join("back.qcow2").display().to_string();
        self.show(cluster, &["object", "get", OBJECT, &back])?;
        run("cmp", [qcow2, &back])?;
        self.verified_bytes += std::fs::metadata(&back)?.len();
        self.say("  the object is identical");
        Ok(())
    }

    fn verify_tree(&self, cluster: &Cluster, place: &str, tree: &str) -> Result<()> {
        let back = cluster.directory().join("back").display().to_string();
        self.show(cluster, &["file", "get", "-r", place, &back])?;
        run("diff", ["-r", tree, &back])?;
        std::fs::remove_dir_all(&back)?;
        self.say("  the tree of files is identical");
        Ok(())
    }

    fn verify_writer(&mut self, cluster: &Cluster, report: &Report) -> Result<()> {
        let bytes = report.verify(&mut cluster.connect(GATEWAY, VOLUME)?, WRITER_SEED)?;
        self.verified_bytes += bytes;
        self.say(format!("  all {} acknowledged writes of the writer are present", report.operations));
        Ok(())
    }

    /// Runs a command and prints it with its output.
    fn show(&self, cluster: &Cluster, arguments: &[&str]) -> Result<()> {
        self.say(format!("$ xsan-cli {}", arguments.join(" ")));
        let answer = cluster.cli(arguments)?.succeeded()?;
        for line in answer.stdout.lines() {
            println!("          {line}");
        }
        Ok(())
    }
}

/// Copies the image out of the volume with qemu-img, over TLS.
fn read_back(cluster: &Cluster, gateway: usize, into: &Path) -> Result<()> {
    let address = cluster.node(gateway).nbd;
    let source = format!(
        "driver=raw,offset=0,size={IMAGE_BYTES},file.driver=nbd,file.server.type=inet,file.server.host={},\
         file.server.port={},file.export={VOLUME},file.tls-creds=keys",
        address.ip(),
        address.port()
    );
    let into = into.display().to_string();
    let directory = cluster.directory().join(KEYS).display().to_string().replace(',', ",,");
    let keys = format!("tls-creds-x509,id=keys,endpoint=client,dir={directory}");
    run("qemu-img", ["convert", "--object", &keys, "--image-opts", &source, "-O", "raw", &into])?;
    Ok(())
}
