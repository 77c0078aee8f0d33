//! Backups that the cluster makes by itself, their encryption, and the deletion of points.

use std::fs;
use std::process::Command;

use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;

use super::{MIB, Repository, start_with_volume};

const PASSPHRASE: &str = "correct horse battery";

#[test]
fn a_schedule_makes_encrypted_points_and_reports_its_failures() {
    let cluster = start_with_volume("16MiB");
    let (plain, path) = Repository::directory(&cluster);
    let key = cluster.directory().join("key").display().to_string();
    fs::write(&key, format!("\u{feff}{PASSPHRASE}\r\n")).unwrap();
    let keyed = Repository([plain.0.clone(), vec![("XSAN_BACKUP_KEY_FILE", key)]].concat());
    let mut content = b"confidential....".repeat(MIB / 4);
    cluster.connect(0, "vm").unwrap().write(0, &content).unwrap();
    keyed.run(&cluster, "schedule create nightly vm --node node-001 --keep 3");
    let run = || plain.run(&cluster, "schedule run nightly")["point"].as_str().unwrap().to_owned();
    let first = run();
    let changed = cluster.fill(0, "vm", 4096, 1).unwrap();
    content[..4096].copy_from_slice(&changed);
    let second = run();
    let stored = |point: &serde_json::Value| point["stored_bytes"].as_u64().unwrap();
    let sizes = Vec::from_iter(plain.run(&cluster, "list")["points"].as_array().unwrap().iter().map(stored));
    assert!(sizes[0] < MIB as u64 / 8 && sizes[sizes.len() - 1] < 8192, "{sizes:?}");
    assert_eq!(
        Command::new("grep").args(["-rq", "confidential"]).arg(&path).status().unwrap().code(),
        Some(1)
    );
    for line in ["--json backup schedule list", "--json cluster status", "--json events"] {
        assert!(!cluster.run(line).unwrap().contains(PASSPHRASE), "{line}");
    }
    assert!(!cluster.node(0).log_text().unwrap().contains(PASSPHRASE));

    let assert_refused = |line: &str, code: Code| {
        let answer = plain.run_under(&[], &cluster, line);
        assert!(answer.exit_code == Some(1) && answer.stderr.contains(code.name()), "{answer:?}");
    };
    assert_refused("restore vm --name copy", Code::PassphraseNeeded);
    assert_refused("create vm", Code::PassphraseNeeded);
    // Regression: a further volume got plain points.
    cluster.create_volume("db", "4MiB", 1).unwrap();
    assert_refused("create db", Code::PassphraseNeeded);
    plain.run(&cluster, "create db --full");
    plain.run(&cluster, "create db");
    keyed.assert_restores(&cluster, &second, &[content, vec![0; 12 * MIB]].concat());

    // The disk of the repository is no longer mounted.
    let away = path.with_extension("away");
    fs::rename(&path, &away).and_then(|()| fs::create_dir(&path)).unwrap();
    assert_eq!(plain.run_under(&[], &cluster, "schedule run nightly").exit_code, Some(1));
    cluster.wait_finding("BACKUP_FAILED", "nightly", true).unwrap();
    fs::rename(&away, &path).unwrap();
    run();
    cluster.wait_finding("BACKUP_FAILED", "nightly", false).unwrap();

    plain.run(&cluster, "schedule delete nightly");
    assert_refused(&format!("delete vm@{first} --yes"), Code::PointNeeded);
    // Regression: a point whose last file was damaged could not be deleted, and so failed each `verify`.
    fs::write(path.join(format!("vm/{second}.point")), "damaged").unwrap();
    assert_refused(&format!("delete vm@{second} --yes"), Code::PointNeeded);
    plain.run(&cluster, &format!("delete vm@{second} --with-later --yes"));
    assert_eq!(keyed.verify(&cluster).last(), Some(&first));
}

/// Regression: `hourly --keep 2` deleted all points of `nightly --keep 30`, and the snapshots of its running backup.
#[test]
fn schedules_and_commands_that_share_a_repository_keep_their_own_points() {
    let cluster = start_with_volume("4MiB");
    cluster.create_volume("log", "16MiB", 1).unwrap();
    let (repository, _) = Repository::directory(&cluster);
    let run = |line: &str| repository.run(&cluster, line);
    repository.create(&cluster, "");
    run("schedule create nightly log vm --node node-001 --every 366d --keep 30");
    run("schedule create hourly vm --node node-001 --every 366d --keep 2 --chain-max 1");
    let mut nights = Vec::new();
    for round in 0..3 {
        cluster.fill(0, "log", 16 * MIB, round).unwrap();
        cluster.fill(0, "vm", (3 - round as usize) * MIB, round).unwrap();
        let night = std::thread::scope(|scope| {
            scope.spawn(|| [run("schedule run hourly"), run("create vm --full --keep 1")]);
            run("schedule run nightly")["point"].as_str().unwrap().to_owned()
        });
        nights.push((night, cluster.content(0, "vm", 4 * MIB).unwrap()));
    }
    let points = run("verify vm")["points"].take();
    let of = |maker| {
        Vec::from_iter(points.as_array().unwrap().iter().filter(|one| one["schedule"].as_str() == maker))
    };
    assert_eq!([of(Some("hourly")).len(), of(None).len()], [2, 1], "{points:#}");
    assert!(of(Some("nightly")).windows(2).all(|pair| pair[1]["base"] == pair[0]["point"]), "{points:#}");
    nights.iter().for_each(|(point, content)| repository.assert_restores(&cluster, point, content));
    let snapshots = cluster.cli_json(&["snapshot", "list", "vm"]).unwrap();
    assert_eq!(snapshots.as_array().unwrap().len(), 3, "each maker keeps one: {snapshots}");

    // Regression: one encrypted point stopped the plain schedules of its volume.
    let key = cluster.directory().join("key").display().to_string();
    fs::write(&key, PASSPHRASE).unwrap();
    run(&format!("create vm --key-file {key}"));
    run("schedule run hourly");
    repository
        .run_under(&[], &cluster, "create vm")
        .succeeded()
        .expect_err("the manual points are encrypted");
}

/// Regression: the removal had the risk "none". Then the mount hung, and the schedule stayed `ok` without any backup.
#[test]
fn a_node_leaves_no_schedule_and_no_mount_behind_unnoticed() {
    let mut cluster = Cluster::start_small(4).unwrap();
    let path = Repository::directory(&cluster).1;
    cluster.create_volume("vm", "4MiB", 2).unwrap();
    let create = ["backup", "schedule", "create", "night", "vm", "--node", "node-004", "--repository"];
    cluster.cli(&[&create[..], &[path.to_str().unwrap()]].concat()).unwrap().succeeded().unwrap();
    cluster.run("fs create home").unwrap();
    let mount = xsan_tests::load::files::Mount::start(&cluster, 3, "home").unwrap();
    let refusal = cluster.cli(&["node", "remove", "node-004", "--yes"]).unwrap();
    refusal
        .refused_with(&[Code::NodeNeeded], &["backup schedule night", "the mount of home", "unmount"])
        .unwrap();
    drop(mount);

    cluster.kill_node(3).and_then(|()| cluster.give_up(&[3])).unwrap();
    cluster.wait_finding("BACKUP_FAILED", "node-004 has left", true).unwrap();
    let refusal = cluster.cli(&["backup", "schedule", "run", "night"]).unwrap();
    refusal.refused_with(&[Code::NodeNotFound], &["another --node"]).unwrap();
}
