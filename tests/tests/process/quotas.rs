//! The quotas of tenants, over volumes, buckets and file systems.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::load::nbd::NbdError;
use xsan_tests::load::objects;
use xsan_tests::support::wait::{Look, until};

const MIB: u64 = 1 << 20;

fn wait_for<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    until(what, RESYNC_DEADLINE, || {
        Ok(attempt().map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })
}

fn used_bytes(cluster: &Cluster) -> Result<u64> {
    wait_for("a count", || {
        Ok(serde_json::from_value(cluster.cli_json(&["quota", "list"])?[0]["used_bytes"].take())?)
    })
}

/// Sends a request of S3 to a node, and returns the body of its answer.
pub fn s3(cluster: &Cluster, node: usize, key: &Value, path: &str, options: &[&str]) -> Result<String> {
    let secret = ["access_key", "secret_key"].map(|field| key[field].as_str().unwrap_or_default()).join(":");
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &secret]);
    curl.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]).args(options);
    let scheme = if options.contains(&"--insecure") { "https" } else { "http" };
    let url = format!("{scheme}://{}:9000/{path}", objects::address(cluster, node).ip());
    Ok(Answer::of(curl.arg(url))?.succeeded()?.stdout)
}

#[test]
fn a_tenant_that_writes_in_three_ways_stops_at_its_quota_and_can_read_and_delete() -> Result<()> {
    const QUOTA: u64 = 128 * MIB;
    let mut cluster =
        Cluster::start_with(3, NodeOptions { file_size: "768MiB".into(), ..NodeOptions::one_shard() })?;
    cluster.create_volume("web-vm", "1GiB", 3)?;
    cluster.create_volume("other", "4MiB", 3)?;
    cluster.run("bucket create web-photos").and_then(|_| cluster.run("fs create web-home"))?;
    let (key, mount) =
        (cluster.cli_json(&["key", "create", "web-key"])?, Mount::start(&cluster, 2, "web-home")?);
    let (data, local) = ("x".repeat(MIB as usize), cluster.directory().join("object").display().to_string());
    fs::write(&local, &data)?;
    let put = |cluster: &Cluster, number: u64| {
        s3(cluster, 1, &key, &format!("web-photos/{number}"), &["-T", &local])
    };
    wait_for("S3", || put(&cluster, 0))?;
    cluster.run("quota set web- --used 128MiB")?;

    let (mut volume, mut file) = (cluster.connect(0, "web-vm")?, File::create(mount.path("file"))?);
    let (of_volume, of_file, of_bucket) = thread::scope(|scope| {
        let of_volume = scope
            .spawn(|| (0..512).find_map(|at| Some((at, volume.write(at * MIB, data.as_bytes()).err()?))));
        let of_file =
            scope.spawn(|| (0..512).find_map(|at| Some((at, file.write_all(data.as_bytes()).err()?))));
        let of_bucket =
            (0..512).map(|at| (at, put(&cluster, at).unwrap())).find(|(_, answer)| !answer.is_empty());
        (of_volume.join().unwrap().unwrap(), of_file.join().unwrap().unwrap(), of_bucket.unwrap())
    });
    ensure!(matches!(of_volume.1, NbdError::Request(28)), "{of_volume:?}");
    ensure!(of_file.1.raw_os_error() == Some(libc::EDQUOT), "{of_file:?}");
    ensure!(of_bucket.1.contains("QuotaExceeded"), "{of_bucket:?}");
    file.sync_all()?;
    drop(file);
    let (written, used) = ((of_volume.0 + of_file.0 + of_bucket.0) * MIB, used_bytes(&cluster)?);
    println!("{} MiB are written, and {} MiB used, of {}", written / MIB, used / MIB, QUOTA / MIB);
    ensure!((QUOTA - 2 * MIB..=QUOTA + 256 * MIB).contains(&used) && written <= used + 2 * MIB);
    cluster.fill(0, "other", 4096, 1)?;
    ensure!(
        s3(&cluster, 0, &key, "web-photos/0", &[])? == data
            && cluster.content(1, "web-vm", data.len())? == data.as_bytes()
    );
    ensure!(fs::read(mount.path("file"))?.len() as u64 >= of_file.0 * MIB);

    // The refused upload has counted too, so the tenant may be just below its quota again.
    cluster.run("quota set web- --used 100MiB --yes")?;
    cluster.wait_finding("QUOTA_FULL", "web-", true)?;
    let states =
        ["web-vm", "other"].map(|name| cluster.cli_json(&["volume", "info", name]).unwrap()["state"].take());
    ensure!(states[0] == "full" && states[1] != "full", "{states:?}");
    cluster.cli(&["fs", "create", "web-more"])?.refused_with(&[Code::TenantFull], &["web-"])?;
    wait_for("df to show the quota", || {
        ensure!(rustix::fs::statvfs(mount.path(""))?.f_bavail == 0);
        Ok(())
    })?;
    ensure!(s3(&cluster, 2, &key, &format!("web-photos/[0-{}]", of_bucket.0), &["-X", "DELETE"])?.is_empty());
    fs::remove_file(mount.path("file"))?;
    drop((mount, volume));

    // Another leader counts the deletions.
    let leader = cluster.leader()?;
    cluster.kill_node(leader)?;
    let mut volume = wait_for("the volume", || cluster.connect((leader + 1) % 3, "web-vm"))?;
    volume.trim(0, 512 << 20)?;
    wait_for("room", || Ok(volume.write(0, data.as_bytes())?))
}

#[test]
fn sizes_names_and_operations_are_limited_and_a_tenant_sees_only_its_quota() -> Result<()> {
    let cluster =
        Cluster::start_with(1, NodeOptions { security: Security::Secure, ..NodeOptions::one_shard() })?;
    cluster.run("policy set default --replica-count 1")?;
    cluster.create_user("red", &["--role", "tenant", "--prefix", "red-"])?;
    let as_tenant = |line: &str| cluster.cli_as("red", &Vec::from_iter(line.split(' ')));
    let refused = |line: &str, word| as_tenant(line)?.refused_with(&[Code::TenantFull], &["red-", word]);
    cluster.run("quota set red- --provisioned 1GiB --names 3")?;
    ensure!(cluster.cli(&["quota", "set", "red"])?.succeeded()?.stderr.contains("also covers"));
    as_tenant("quota set red- --names off")?.refused_with(&[Code::Denied], &[])?;

    refused("volume create --name red-a --size 1PiB", "provisioned")?;
    as_tenant("volume create --name red-a --size 600MiB")?.succeeded()?;
    as_tenant("snapshot create red-a@one")?.succeeded()?;
    refused("volume resize red-a --size 2GiB", "provisioned")?;
    refused("volume clone red-a@one red-b", "provisioned")?;
    as_tenant("bucket create red-photos")?.succeeded()?;
    for line in ["snapshot create red-a@auto-20261121-043000", "bucket create red-more", "fs create red-home"]
    {
        refused(line, "allows 3")?;
    }
    cluster.create_volume("blue", "4MiB", 1)?;
    cluster.cli(&["volume", "rename", "blue", "red-c"])?.refused_with(&[Code::TenantFull], &[])?;
    let own: Value = serde_json::from_str(&as_tenant("--json quota list")?.stdout)?;
    ensure!(own[0]["provisioned_bytes"] == 600 * MIB && own[0]["names"] == 3 && own[1].is_null(), "{own}");

    // A busy host can only make these reads slower.
    cluster.run("quota set red- --names 1 --iops-max 20")?;
    let mut client = cluster.connect(0, "red-a")?;
    wait_for("the limit", || {
        let started = Instant::now();
        (0..42).try_for_each(|_| client.read(0, &mut [0; 512]))?;
        ensure!(started.elapsed().as_secs() >= 2, "{:?}", started.elapsed());
        Ok(())
    })?;
    as_tenant("snapshot delete red-a@one --yes")?.succeeded()?;
    cluster.run("quota delete red-")?;
    as_tenant("volume create --name red-b --size 2GiB")?.succeeded()?;
    cluster.run("quota set red --provisioned 3GiB")?;
    let wider = as_tenant("volume create --name red-d --size 1GiB")?;
    ensure!(wider.stderr.contains("397") && !wider.stderr.contains("allows"), "{wider:?}");

    // Regression: in a clone of a foreign image, data that two snapshots shared counted for neither.
    cluster.run("snapshot create blue@image").and_then(|_| cluster.run("volume clone blue@image red-c"))?;
    cluster.fill(0, "blue", MIB as usize, 1).and_then(|_| cluster.fill(0, "red-c", MIB as usize, 2))?;
    cluster.run("snapshot create red-c@one").and_then(|_| cluster.run("snapshot create red-c@two"))?;
    cluster.fill(0, "red-c", MIB as usize, 3)?;
    wait_for("both contents", || {
        used_bytes(&cluster).and_then(|used| if used == 2 * MIB { Ok(()) } else { bail!("{used} bytes") })
    })
}

/// Copies share their data and take no time, so 915 MiB of 200 were used before the next count.
/// It said that the pool was full, because NBD has one error for both.
#[test]
fn an_import_that_fills_its_quota_names_it() -> Result<()> {
    let cluster = Cluster::start_small(3)?;
    let image = cluster.directory().join("image.raw");
    fs::write(&image, vec![1; 96 * MIB as usize])?;
    cluster.run("quota set web- --used 4MiB")?;
    let import = cluster.cli(&["volume", "import", "web-vm", &image.to_string_lossy(), "--format", "raw"])?;
    import.refused_with(&[Code::TenantFull], &["quota web-", "deleted again"])
}

#[test]
fn copies_of_an_object_stop_at_the_quota() -> Result<()> {
    let cluster =
        Cluster::start_with(1, NodeOptions { file_size: "768MiB".into(), ..NodeOptions::one_shard() })?;
    cluster
        .run("policy set default --replica-count 1")
        .and_then(|_| cluster.run("bucket create web-photos"))?;
    let (key, local) = (cluster.cli_json(&["key", "create", "web-key"])?, cluster.directory().join("object"));
    fs::write(&local, vec![1; 24 << 20])?;
    cluster.run(&format!("object put web-photos/first {}", local.display()))?;
    cluster.run("quota set web- --used 64MiB")?;
    wait_for("S3", || s3(&cluster, 0, &key, "web-photos/none", &[]))?;
    let answers = s3(
        &cluster,
        0,
        &key,
        "web-photos/[1-30]",
        &["-X", "PUT", "-H", "x-amz-copy-source: web-photos/first"],
    )?;
    let copies = answers.matches("</CopyObjectResult>").count();
    ensure!(copies > 0 && 24 * (copies + 1) <= 64 + 256 && answers.contains("QuotaExceeded"), "{answers}");
    Ok(())
}

/// A database takes its space without a write that a gateway could refuse.
#[test]
fn new_file_systems_and_their_snapshots_stop_at_the_quota_and_the_tenant_is_told() -> Result<()> {
    let options =
        NodeOptions { security: Security::Secure, file_size: "1GiB".into(), ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(1, options)?;
    cluster
        .run("policy set default --replica-count 1")
        .and_then(|_| cluster.run("quota set red- --used 120MiB"))?;
    for user in ["red", "blue"] {
        cluster.create_user(user, &["--role", "tenant", "--prefix", &format!("{user}-")])?;
    }
    let as_user = |user, line: &str| cluster.cli_as(user, &Vec::from_iter(line.split(' ')));
    as_user("red", "fs create red-home")?.succeeded()?;
    let answers = thread::scope(|scope| {
        let all = Vec::from_iter(
            (0..10).map(|at| scope.spawn(move || as_user("red", &format!("fs create red-{at}")))),
        );
        Result::<Vec<_>>::from_iter(all.into_iter().map(|one| one.join().unwrap()))
    })?;
    let refused = answers.iter().filter(|one| one.refused_with(&[Code::TenantFull], &["red-"]).is_ok());
    ensure!(refused.count() == 8, "{answers:?}");

    cluster.wait_finding("QUOTA_FULL", "red-", true)?;
    as_user("red", "fs snapshot create red-home@own")?.refused_with(&[Code::TenantFull], &["snapshot"])?;
    cluster.run("fs snapshot create red-home@backup")?;
    ensure!(as_user("red", "cluster status")?.stdout.contains("QUOTA_FULL"));
    wait_for("the event", || {
        ensure!(as_user("red", "events")?.stdout.contains("quota-full"));
        Ok(())
    })?;
    for line in ["--json cluster status", "events"] {
        ensure!(!as_user("blue", line)?.succeeded()?.stdout.contains("red-"));
    }
    Ok(())
}

/// Regression: twelve buckets with stores of their own took 600 MiB of a quota of 10.
#[test]
fn stores_and_object_locks_are_bounded_and_a_tenant_sees_no_paths_of_disks() -> Result<()> {
    let options = NodeOptions { security: Security::Secure, ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(1, options)?;
    cluster.run("policy set default --replica-count 1")?;
    cluster.create_user("red", &["--role", "tenant", "--prefix", "red-"])?;
    let as_tenant = |line: &str| cluster.cli_as("red", &Vec::from_iter(line.split(' ')));
    cluster.run("quota set red- --used 90MiB")?;
    as_tenant("bucket create red-1 --store red-1")?.succeeded()?;
    as_tenant("bucket create red-2 --store red-2")?.refused_with(&[Code::TenantFull], &["object store"])?;
    as_tenant("bucket create red-2 --store red-1")?.succeeded()?;

    // Regression: a tenant could lock objects for a hundred years.
    cluster.run("quota set red- --lock-days 30")?;
    let key = cluster.cli_json(&["key", "create", "red-key", "--buckets", "red-*"])?;
    let send =
        |path: &str, more: &[&str]| s3(&cluster, 0, &key, path, &[&["--insecure", "-XPUT"], more].concat());
    wait_for("S3", || send("red-vault", &["-H", "x-amz-bucket-object-lock-enabled: true"]))?;
    let put = |mode: &str| {
        let (mode, until) = (
            format!("x-amz-object-lock-mode: {mode}"),
            "x-amz-object-lock-retain-until-date: 2099-01-01T00:00:00Z",
        );
        send("red-vault/a", &["-d", "a", "-H", &mode, "-H", until])
    };
    let answers = [put("GOVERNANCE")?, put("COMPLIANCE")?];
    ensure!(answers[0].is_empty() && answers[1].contains("the quota allows"), "{answers:?}");

    let device = cluster.node(0).device_file().display().to_string();
    ensure!(cluster.run("--json device list")?.contains(&device));
    for line in ["--json device list", "--json cluster status"] {
        ensure!(!as_tenant(line)?.succeeded()?.stdout.contains(&device), "{line}");
    }
    Ok(())
}
