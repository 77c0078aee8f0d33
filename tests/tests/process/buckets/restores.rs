//! Restores of buckets and file systems that end early, or that go on after the cluster has changed.

use std::fs;
use std::process::{Command, Stdio};

use xsan_client::{ControlClient, ObjectClient, Options, PutFileOptions, PutOptions};
use xsan_protocol::error::Code;
use xsan_protocol::proto::{CreateBucketRequest, CreateFileSystemRequest};
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::Handle;
use xsan_tests::support::wait::{Look, until};

use super::{addresses, block_on, cli, cli_json, done, pattern, piped, put};

const NAME_COUNT: usize = 300;
const LAST: &str = "299";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn control(cluster: &Cluster) -> ControlClient {
    ControlClient::new(addresses(cluster), Options::default())
}

fn backup_command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new(program("xsan-cli"));
    command.env("XSAN_ADDRESS", cluster.node(0).control.to_string()).args(["--timeout", "300", "backup"]);
    command.args(words(line)).arg("-r").arg(cluster.directory().join("repository"));
    command
}

fn backup(cluster: &Cluster, line: &str) -> Answer {
    Answer::of(&mut backup_command(cluster, line)).unwrap()
}

fn put_file(cluster: &Cluster, path: &str) {
    piped(cluster.node(0).control, &["file", "put", "-", path], b"mine").0.succeeded().unwrap();
}

/// Returns a cluster with a backup of the bucket and the file system `saved`.
fn start(name_count: usize) -> Cluster {
    // A deleted file system frees its space only later.
    let options = NodeOptions { file_size: "512MiB".into(), ..NodeOptions::small() };
    let cluster = Cluster::start_with(3, options).unwrap();
    fs::create_dir(cluster.directory().join("repository")).unwrap();
    for line in ["bucket create saved", "fs create saved", "file mkdir saved:/directory"] {
        done(&cluster, &words(line));
    }
    // Only the oldest name of the root is a mark.
    put_file(&cluster, "saved:/XSAN-RESTORE-INCOMPLETE");
    block_on(async {
        let client = ObjectClient::new(&control(&cluster));
        let (bucket, files) = (client.bucket("saved"), client.file_system("saved"));
        for number in 0..name_count {
            let (name, data) = (format!("{number:03}"), pattern(60_000 + number));
            bucket.put(&name, data.clone(), &PutOptions::default()).await.unwrap();
            files.put(format!("/directory/{name}"), data, &PutFileOptions::default()).await.unwrap();
        }
    });
    backup(&cluster, "create saved/ saved: --new-repository").succeeded().unwrap();
    cluster
}

/// Both looked complete. `health` was silent, and the next backup saved the empty thing as the newest point.
#[test]
fn a_restore_that_is_killed_after_its_creation_is_reported() {
    let cluster = &start(1);
    let point = cli_json(
        cluster,
        &["backup", "list", "-r", cluster.directory().join("repository").to_str().unwrap()],
    );
    let restore_mark =
        format!("XSAN-RESTORE-INCOMPLETE-saved@{}", point["points"][0]["point"].as_str().unwrap());
    // The first call of each restore.
    block_on(async {
        let bucket = CreateBucketRequest {
            name: "killed".into(),
            restore_mark: restore_mark.clone(),
            ..Default::default()
        };
        control(cluster).create_bucket(bucket).await.unwrap();
        let files =
            CreateFileSystemRequest { name: "killed".into(), is_restored: true, ..Default::default() };
        control(cluster).create_file_system_with(files).await.unwrap();
    });
    put(cluster, 0, "killed/of-a-client", b"mine", &[]);
    put_file(cluster, "killed:/of-a-client");
    for (noun, save) in [("bucket killed", "create killed/"), ("file system killed", "create killed:")] {
        backup(cluster, save).refused_with(&[Code::VolumeIncomplete], &[noun]).unwrap();
        cluster.wait_finding("RESTORE_UNFINISHED", noun, true).unwrap();
    }
    let restore_files = "restore saved: --name killed";
    backup(cluster, restore_files).refused_with(&[Code::VolumeIncomplete], &["delete"]).unwrap();
    done(cluster, &words("fs delete killed --yes"));
    for line in [
        restore_files,
        "restore saved/ --name killed",
        "restore saved/ --name other",
        "create killed/ killed:",
    ] {
        backup(cluster, line).succeeded().unwrap();
    }
    cluster.wait_finding("RESTORE_UNFINISHED", "", false).unwrap();
    assert_eq!(cli_json(cluster, &words("bucket info killed"))["object_count"], 2);
    assert_eq!(done(cluster, &words("file cat killed:/XSAN-RESTORE-INCOMPLETE")).stdout, "mine");
    block_on(async {
        assert_eq!(
            control(cluster).get_bucket("other").await.unwrap().bucket.unwrap().restore_mark,
            restore_mark
        );
        assert!(control(cluster).get_file_system("killed").await.unwrap().entry.unwrap().is_restored);
    });
}

/// Pauses a restore once the command `first` finds data, and runs `meanwhile`. Returns the restore's error.
fn interrupt(cluster: &Cluster, restore: &str, first: &str, meanwhile: impl FnOnce()) -> String {
    done(cluster, &words("quota set slow- --rate-max 1MiB --yes"));
    let child =
        backup_command(cluster, restore).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    until("the first data", SETTLE_DEADLINE, || {
        let answer = cli(cluster, &words(first));
        Ok(if answer.stdout.contains("000") { Look::Done(()) } else { Look::NotYet(answer.stderr) })
    })
    .unwrap();
    let process = Handle::open(child.id()).unwrap();
    process.signal(libc::SIGSTOP).unwrap();
    process.wait_stopped(SETTLE_DEADLINE).unwrap();
    done(cluster, &words("quota delete slow- --yes"));
    meanwhile();
    process.signal(libc::SIGCONT).unwrap();
    let output = child.wait_with_output().unwrap();
    assert!(!output.status.success(), "{restore} has succeeded");
    String::from_utf8(output.stderr).unwrap()
}

/// A restore that had lost its link deleted the file system that an operator had restored again meanwhile.
#[test]
fn a_late_restore_deletes_no_file_system_that_is_in_use() {
    let cluster = &start(NAME_COUNT);
    let error = interrupt(cluster, "restore saved: --name slow-a", "file ls slow-a:/directory", || {
        done(cluster, &words("fs delete slow-a --yes --force"));
        done(cluster, &words("fs create slow-a"));
        put_file(cluster, "slow-a:/mine");
    });
    // After a long pause, the error may be a timeout.
    assert!(!error.contains("deleted again") && !error.contains("incomplete"), "{error}");
    assert_eq!(done(cluster, &words("file ls slow-a:/")).stdout.trim(), "mine");
    done(cluster, &words("fs delete slow-a --yes"));

    let error = interrupt(cluster, "restore saved: --name slow-b", "file ls slow-b:/directory", || {
        let names = done(cluster, &words("file ls slow-b:/")).stdout;
        let mark = names.lines().find(|name| name.contains('@')).unwrap();
        done(cluster, &["file", "rm", &format!("slow-b:/{mark}")]);
        put_file(cluster, "slow-b:/mine");
    });
    assert!(error.contains("no longer has its mark"), "{error}");
    assert_eq!(done(cluster, &words("file cat slow-b:/mine")).stdout, "mine");
}

/// It brought deleted objects back. Or it filled a new bucket with the rest of its point, and reported success.
#[test]
fn a_late_restore_changes_no_bucket_that_is_in_use() {
    let cluster = &start(NAME_COUNT);
    let object_count = |name| cli_json(cluster, &["bucket", "info", name])["object_count"].take();
    let restore = "restore saved/ --name slow-a";
    let error = interrupt(cluster, restore, "object list slow-a", || {
        backup(cluster, restore).succeeded().unwrap();
        done(cluster, &["object", "delete", &format!("slow-a/{LAST}")]);
    });
    assert!(error.contains("another run has completed") && !error.contains("is incomplete"), "{error}");
    assert_eq!(object_count("slow-a"), NAME_COUNT - 1);

    let error = interrupt(cluster, "restore saved/ --name slow-b", "object list slow-b", || {
        block_on(async {
            let bucket = ObjectClient::new(&control(cluster)).bucket("slow-b");
            // The puts in flight still arrive.
            while let Err(error) = bucket.delete_bucket().await {
                assert_eq!(error.code(), Code::BucketNotEmpty);
                for object in bucket.list("", "", 1000).await.unwrap().objects {
                    bucket.delete(&object.key, &[]).await.unwrap();
                }
            }
        });
        done(cluster, &words("bucket create slow-b"));
    });
    assert!(error.contains("BucketNotFound"), "{error}");
    assert_eq!(object_count("slow-b"), 0);
}
