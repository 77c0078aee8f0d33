//! S3 through real clients: boto3 and hand-made requests in the Python of `s3/`, and programs here and in `s3/programs.rs`.
//!
//! `tools/setup clients` installs them. They get no variable, proxy or configuration file of the host.

#[path = "s3/opentofu.rs"]
mod opentofu;
#[path = "s3/programs.rs"]
mod programs;

use std::fs::{self, File};
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use xsan_tests::cluster::node::{NodeOptions, Security, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

const PORT: u16 = 9000;

/// The S3 servers of a cluster, and a key for all buckets.
struct Servers<'a> {
    cluster: &'a Cluster,
    endpoints: Vec<String>,
    key: [String; 2],
}

fn create_key(cluster: &Cluster, name: &str, buckets: &str) -> [String; 2] {
    let key = cluster.cli_json(&["key", "create", name, "--buckets", buckets, "--with-tenants"]).unwrap();
    ["access_key", "secret_key"].map(|field| key[field].as_str().unwrap().to_owned())
}

impl<'a> Servers<'a> {
    fn start(cluster: &'a Cluster) -> Self {
        let key = create_key(cluster, "all", "*");
        let addresses = cluster.nodes().iter().map(|node| SocketAddr::new(node.control.ip(), PORT));
        let endpoints = addresses.map(|address| {
            until("S3 to listen", SETTLE_DEADLINE, || {
                Ok(match TcpStream::connect(address) {
                    Ok(_) => Look::Done(format!("http://{address}")),
                    Err(error) => Look::NotYet(format!("{address}: {error}")),
                })
            })
        });
        Self { cluster, endpoints: endpoints.map(Result::unwrap).collect(), key }
    }

    fn client(&self, program: impl AsRef<Path>) -> Command {
        let mut command = Command::new(program.as_ref());
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", self.cluster.directory());
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command
    }

    /// The command that runs a class of cases, named as `MODULE.CLASS`.
    fn python(&self, class: &str) -> Command {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let python = tests.join("../target/s3-clients/bin/python");
        assert!(python.exists(), "boto3 is missing; run tools/setup clients");
        let mut command = self.client(python);
        command.current_dir(tests.join("tests/process/s3")).args(["-B", "-m", "unittest", "-v", class]);
        command.env("ENDPOINTS", self.endpoints.join(" "));
        command.env("SERVER_PID", self.cluster.node(0).child("xsan-meta").unwrap().pid.to_string());
        command.env("AWS_ACCESS_KEY_ID", &self.key[0]).env("AWS_SECRET_ACCESS_KEY", &self.key[1]);
        command.env("LIMITED_KEY", create_key(self.cluster, "limited", "limited-*").join(" "));
        command
            .env("XSAN_CLI", program("xsan-cli"))
            .env("XSAN_ADDRESS", self.cluster.node(0).control.to_string());
        command
    }

    fn run_boto3(&self, class: &str) {
        print!("{}", Answer::of(&mut self.python(class)).unwrap().succeeded().unwrap().stdout);
    }

    /// Runs rclone against one node. It repeats no request, so each error fails the test.
    fn rclone(&self, node: usize, directory: &Path, line: &str) -> Answer {
        let mut command = self.client("rclone");
        command.current_dir(directory).args(line.split(' '));
        command.args(["--retries=1", "--low-level-retries=1", "--s3-provider=Other"]);
        command.arg(format!("--s3-endpoint={}", self.endpoints[node]));
        command.env("RCLONE_S3_ACCESS_KEY_ID", &self.key[0]).env("RCLONE_S3_SECRET_ACCESS_KEY", &self.key[1]);
        let answer = Answer::of(&mut command).unwrap().succeeded().unwrap();
        println!("rclone {line} took {:.1?}", answer.took);
        answer
    }

    /// Creates a bucket, and a directory with the same name.
    fn prepare(&self, bucket: &str) -> PathBuf {
        let directory = self.cluster.directory().join(bucket);
        fs::create_dir(&directory).unwrap();
        self.rclone(0, &directory, &format!("mkdir :s3:{bucket}"));
        directory
    }

    /// `check` compares the names, sizes and MD5s of both sides.
    fn sync_keys(&self, count: usize) {
        let directory = self.prepare("keys");
        let name = |index: usize| directory.join(format!("{}/ä {index}+%", index % 2));
        for index in 0..count {
            fs::create_dir_all(name(index).parent().unwrap()).unwrap();
            fs::write(name(index), index.to_string()).unwrap();
        }
        let sync = "sync . :s3:keys --checksum --transfers=32 --s3-no-head --s3-no-check-bucket";
        self.rclone(0, &directory, sync);
        fs::write(name(1), "changed").unwrap();
        fs::remove_file(name(2)).unwrap();
        self.rclone(1, &directory, sync);
        self.rclone(2, &directory, "check . :s3:keys");
        let size: Value =
            serde_json::from_str(&self.rclone(0, &directory, "size --json :s3:keys").stdout).unwrap();
        assert_eq!(size["count"], json!(count - 1));
    }

    fn upload_in_parts(&self, size_mib: usize) {
        let directory = self.prepare("parts");
        let (mut file, mut random) = (File::create(directory.join("a")).unwrap(), Random::new(1));
        let mut data = vec![0; 1 << 20];
        for _ in 0..size_mib {
            random.fill(&mut data);
            file.write_all(&data).unwrap();
        }
        self.rclone(
            0,
            &directory,
            "copy . :s3:parts --s3-upload-cutoff=5M --s3-chunk-size=5M --s3-disable-checksum",
        );
        self.rclone(1, &directory, "check --download . :s3:parts");
        let info = self.cluster.cli(&["--json", "object", "info", "parts/a"]).unwrap().succeeded().unwrap();
        assert!(
            info.stdout.contains(&format!("-{}\"", size_mib.div_ceil(5))),
            "no ETag of parts: {}",
            info.stdout
        );
    }
}

#[test]
fn boto3_and_rclone_work_through_all_nodes() {
    let (file_size, s3_domain) = ("512MiB".to_owned(), Some("s3.test".to_owned()));
    let cluster =
        Cluster::start_with(3, NodeOptions { file_size, s3_domain, ..NodeOptions::default() }).unwrap();
    let servers = Servers::start(&cluster);
    // The script mostly waits for the timeouts of stalled requests.
    std::thread::scope(|scope| {
        scope.spawn(|| servers.run_boto3("calls.ThreeNodes"));
        servers.upload_in_parts(16);
        // Each of the two directories takes more than one page.
        servers.sync_keys(2100);
    });
}

fn run_on_one_node(class: &str) {
    let cluster = Cluster::start_small(1).unwrap();
    for line in ["policy create one --replica-count 1", "bucket create one --policy one"] {
        cluster.run(line).unwrap();
    }
    Servers::start(&cluster).run_boto3(class);
}

#[test]
fn a_node_bounds_its_memory_and_reports_a_full_cluster() {
    run_on_one_node("bounds.OneNode");
}

#[test]
fn a_full_cluster_uses_the_space_of_deleted_small_objects_again() {
    run_on_one_node("bounds.SmallObjects");
}

#[test]
fn a_slow_download_outlasts_the_wait_for_a_silent_client() {
    run_on_one_node("bounds.SlowDownload");
}

#[test]
fn locks_quotas_forms_encryption_notifications_and_syncs_work() {
    let configure = |config: &mut Value, _: &Path| config["storage"]["key_command"] = json!("printf %032d 1");
    let options = NodeOptions { file_size: "512MiB".to_owned(), configure, ..NodeOptions::default() };
    let cluster = Cluster::start_with(3, options).unwrap();
    cluster.run("bucket create vault --store vault").unwrap();
    let volumes =
        Vec::from_iter(cluster.control().map().unwrap().volumes.into_iter().map(|volume| volume.name));
    assert_eq!(volumes.len(), 2);
    Answer::of(Servers::start(&cluster).python("features.Features").env("VAULT_VOLUMES", volumes.join(" ")))
        .unwrap()
        .succeeded()
        .unwrap();
}

#[test]
fn backups_restore_buckets() {
    let cluster =
        Cluster::start_with(3, NodeOptions { file_size: "512MiB".to_owned(), ..NodeOptions::default() })
            .unwrap();
    Servers::start(&cluster).run_boto3("backups.Backups");
}

#[test]
fn each_call_obeys_keys_tenants_and_policies() {
    let options =
        NodeOptions { file_size: "512MiB".to_owned(), security: Security::Secure, ..NodeOptions::default() };
    let cluster = Cluster::start_with(3, options).unwrap();
    cluster.create_user("operator", &["--role", "operator"]).unwrap();
    cluster.create_user("web", &["--role", "tenant", "--prefix", "web-"]).unwrap();
    let key = cluster.cli_as("web", &["--json", "key", "create", "web-key"]).unwrap().succeeded().unwrap();
    let key: Value = serde_json::from_str(&key.stdout).unwrap();
    let authority = cluster.directory().join("authority.pem");
    fs::write(&authority, cluster.run("cluster authority").unwrap()).unwrap();
    let servers = Servers::start(&cluster);
    let mut python = servers.python("rights.Rights");
    python
        .env("ENDPOINTS", servers.endpoints.join(" ").replace("http:", "https:"))
        .env("AWS_CA_BUNDLE", authority);
    python
        .env("TENANT_KEY", ["access_key", "secret_key"].map(|field| key[field].as_str().unwrap()).join(" "));
    python.env("TENANT_CREDENTIALS", cluster.credentials_file("web"));
    Answer::of(python.env("XSAN_CREDENTIALS", cluster.credentials_file("operator")))
        .unwrap()
        .succeeded()
        .unwrap();
}

/// These take minutes with a debug build.
mod large {
    use super::{Cluster, NodeOptions, Servers};

    #[test]
    fn opentofu_creates_changes_and_destroys_a_bucket() {
        super::opentofu::manage_a_bucket();
    }

    #[test]
    fn rclone_uploads_one_gib_in_parts() {
        let options = NodeOptions { file_size: "2GiB".to_owned(), ..NodeOptions::default() };
        Servers::start(&Cluster::start_with(3, options).unwrap()).upload_in_parts(1024);
    }

    #[test]
    fn rclone_syncs_100_000_keys() {
        Servers::start(&Cluster::start(3).unwrap()).sync_keys(100_000);
    }
}
