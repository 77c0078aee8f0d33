//! The sources of a backup: pools, prefixes, overlays, and volumes that are renamed or deleted.

use std::fs;
use std::process::Command;

use serde_json::Value;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

use super::{MIB, Repository, once_closed};
use crate::pools::cluster_with_pool;

/// Creates a file with the header that `virsh snapshot-create-as --disk-only` gives it. Returns its content.
pub fn create_overlay(cluster: &Cluster, name: &str, backing: &str) -> Vec<u8> {
    let local = cluster.directory().join("overlay");
    let options = ["create", "-q", "-f", "qcow2", "-F", "raw", "-u", "-b", backing];
    Answer::of(Command::new("qemu-img").args(options).arg(&local).arg("4M")).unwrap().succeeded().unwrap();
    let mut content = fs::read(&local).unwrap();
    content.resize(MIB, 7);
    cluster.create_volume(name, "1MiB", 1).unwrap();
    cluster.connect(0, name).unwrap().write(0, &content).unwrap();
    content
}

fn names(points: &Value) -> Vec<&str> {
    points.as_array().unwrap().iter().map(|point| point["volume"].as_str().unwrap()).collect()
}

/// Regression: a schedule saved only the frozen base, and a pool's parent had a verified point without any guest.
#[test]
fn files_are_saved_with_their_overlays_and_backing_files() {
    let cluster = cluster_with_pool(1);
    let (repository, directory) = Repository::directory(&cluster);
    let run = |line: &str| repository.run(&cluster, line);
    for file in ["images/app.img", "images/other.img"] {
        cluster.create_volume(file, "4MiB", 1).unwrap();
        cluster.fill(0, file, MIB, 1).unwrap();
    }
    run("schedule create nightly images/app.img --node node-001 --keep-daily 7");
    run("schedule run nightly");
    let overlay = create_overlay(&cluster, "images/app.snap", "/run/xsan/pools/images/app.img");
    let point = run("schedule run nightly")["point"].take();
    run(&format!(
        "restore images/app.snap@{} --name back --replica-count 1 --alone",
        point.as_str().unwrap()
    ));
    assert!(cluster.content(0, "back", MIB).unwrap() == overlay);

    create_overlay(&cluster, "images/sibling", "app.img");
    let saved = run("create images/app.snap");
    assert_eq!(
        (names(&saved), &saved[0]["backing"]),
        (vec!["images/app.snap", "images/app.img"], &"images/app.img".into())
    );
    // Regression: the overlay was called verified, although the data of its backing file was damaged.
    let files =
        std::fs::read_dir(directory.join("images=2Fapp.img")).unwrap().map(|entry| entry.unwrap().path());
    let parts = Vec::from_iter(files.filter(|file| file.extension().is_some_and(|end| end == "000000")));
    let flip = || {
        for part in &parts {
            let mut bytes = std::fs::read(part).unwrap();
            *bytes.last_mut().unwrap() ^= 1;
            std::fs::write(part, bytes).unwrap();
        }
    };
    flip();
    let verified = repository.run_under(&[], &cluster, "verify images/app.snap");
    assert_eq!(verified.exit_code, Some(1), "{verified:?}");
    let listed = repository.run_under(&[], &cluster, "list images/app.snap");
    assert!(
        [&verified, &listed].iter().all(|one| one.stdout.contains("lacks images/app.img")),
        "{verified:?} {listed:?}"
    );
    flip();
    assert_eq!(names(&run("verify images/app.snap")["points"]).last(), Some(&"images/app.snap"));
    let plan = repository.run_under(&[], &cluster, "delete images/app.img --dry-run");
    assert!(plan.stderr.contains("images/app.snap@") && plan.stderr.contains("useless without"), "{plan:?}");
    assert_eq!(
        names(&run("create parent")),
        ["images/app.img", "images/app.snap", "images/sibling", "images/other.img"]
    );

    create_overlay(&cluster, "images/outside", "/srv/templates/debian");
    run("schedule create pool --pool images --node node-001");
    let answer = repository.run_under(&[], &cluster, "schedule run pool");
    assert!(answer.exit_code == Some(1) && answer.stdout.contains("/srv/templates/debian"), "{answer:?}");
    // Regression: the top of a broken chain was called verified.
    create_overlay(&cluster, "images/top", "outside");
    let answer = repository.run_under(&[], &cluster, "create images/top");
    assert!(answer.exit_code == Some(1) && answer.stdout.contains("what images/outside needs"), "{answer:?}");
    let answer = repository.run_under(&[], &cluster, "verify images/top");
    assert!(answer.exit_code == Some(1) && answer.stdout.contains("/srv/templates/debian"), "{answer:?}");

    let answer = repository.run_under(&[], &cluster, "restore images/top --name images/new");
    assert!(answer.exit_code == Some(1) && answer.stderr.contains("DiskIncomplete"), "{answer:?}");

    // Regression: the policy of a parent reached no file.
    cluster.run("policy create safe --durability every-write").unwrap();
    cluster.run("volume set parent --policy safe").unwrap();
    assert_eq!(cluster.cli_json(&["volume", "info", "images/other.img"]).unwrap()["policy"], "safe");
}

/// The usual script makes an overlay for one backup, and then commits and deletes it.
#[test]
fn each_command_keeps_the_points_that_it_has_asked_for() {
    let cluster = cluster_with_pool(1);
    let (repository, _) = Repository::directory(&cluster);
    let run = |line: &str| repository.run(&cluster, line);
    let count = |name: &str| names(&run("list")["points"]).iter().filter(|one| **one == name).count();
    cluster.create_volume("images/base", "4MiB", 1).unwrap();
    for round in 0..3 {
        create_overlay(&cluster, &format!("images/{round}"), "base");
        run("create images/base --full --keep 1");
        once_closed(&cluster, &format!("volume delete images/{round} --yes"));
    }
    assert_eq!(names(&run("verify")["points"]), ["images/2", "images/base"]);

    create_overlay(&cluster, "images/clone", "base");
    (0..2).for_each(|_| drop(run("create images/clone --full --keep 30")));
    (0..2).for_each(|_| drop(run("create images/base --full --keep 1")));
    assert_eq!([count("images/clone"), count("images/base")], [3, 3]);
}

/// Regression: after each of these, no volume of the schedule got a point.
#[test]
fn a_tenant_that_renames_deletes_or_uses_up_its_names_stops_no_backup() {
    let cluster = Cluster::start_small(1).unwrap();
    let (repository, _) = Repository::directory(&cluster);
    let run = |line: &str| repository.run(&cluster, line);
    for name in ["blue-a", "red-a", "red-b", "red-c"] {
        cluster.create_volume(name, "4MiB", 1).unwrap();
    }
    let saved_by = |schedule: &str| {
        let point = run(&format!("schedule run {schedule}"))["point"].take();
        let mut points = run("list")["points"].take();
        points.as_array_mut().unwrap().retain(|one| one["point"] == point);
        names(&points).join(" ")
    };
    run("schedule create nightly blue-a red-a red-b red-c --node node-001");
    assert_eq!(saved_by("nightly"), "blue-a red-a red-b red-c");
    for snapshot in cluster.cli_json(&["snapshot", "list", "red-b"]).unwrap().as_array().unwrap() {
        once_closed(&cluster, &format!("snapshot delete {} --yes", snapshot["name"].as_str().unwrap()));
    }
    once_closed(&cluster, "volume delete red-b --yes");
    once_closed(&cluster, "volume rename red-a red-z");
    cluster.run("quota set red- --names 1").unwrap();
    assert_eq!(saved_by("nightly"), "blue-a red-c red-z");
    // A backup's dry run asks the same question. It takes no snapshot.
    let check = |name: &str| {
        let request =
            xsan_protocol::proto::CheckSnapshotsRequest { names: vec![name.into()], ..Default::default() };
        xsan_tests::guests::pool::call(&cluster, async |mut client| client.check_snapshots(request).await)
            .is_ok()
    };
    assert_eq!(["red-c@own", "blue-a@own", "blue-a@own"].map(check), [false, true, true]);
    let wait_event = |text: &str| {
        let has_event = || {
            let events = cluster.run("events")?;
            Ok(if events.contains(text) { Look::Done(()) } else { Look::NotYet(events) })
        };
        until(text, SETTLE_DEADLINE, has_event).unwrap();
    };
    wait_event("no longer saves red-b");
    assert!(cluster.run("volume info red-z").unwrap().contains("backup schedule nightly"));

    cluster.run("quota delete red-").unwrap();
    cluster.create_volume("red-a", "4MiB", 1).unwrap();
    cluster.wait_finding("COPY_INCOMPLETE", "nightly", true).unwrap();
    run("schedule create nightly blue-a --prefix red- --node node-001 --replace");
    cluster.wait_finding("COPY_INCOMPLETE", "nightly", false).unwrap();
    run("schedule run nightly");

    // One volume has lost data, and the others are saved all the same.
    let accept = xsan_protocol::proto::AcceptLossRequest { name: "red-c".into(), ..Default::default() };
    xsan_tests::guests::pool::call(&cluster, async |mut client| client.accept_loss(accept).await).unwrap();
    let answer = repository.run_under(&[], &cluster, "create --all --keep-weekly 2");
    assert!(answer.exit_code == Some(1) && answer.stderr.contains("no new point of red-c"), "{answer:?}");
    assert_eq!(names(&serde_json::from_str(&answer.stdout).unwrap()), ["blue-a", "red-a", "red-z"]);

    once_closed(&cluster, "volume rename red-a green-a");
    wait_event("no longer saves red-a, which is now named green-a");
}
