//! With the defaults, a backup neither goes to a bare mount point nor shows its data to others.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::cluster::node::NodeOptions;

use super::Repository;
use crate::images::shell;

const NODE_USER: u32 = 4711;

/// Regression: a backup and a schedule succeeded for ever on the bare mount point of a disk in fstab.
#[test]
fn no_backup_begins_unasked_or_below_a_missing_disk() {
    let cluster = Cluster::start_small(1).unwrap();
    cluster.create_volume("vm", "4MiB", 1).unwrap();
    let (repository, place) = Repository::empty_place(&cluster);
    repository.run(&cluster, "schedule create nightly vm --node node-001");
    let answer = repository.run_under(&[], &cluster, "schedule run nightly");
    assert!(answer.exit_code == Some(1) && answer.stdout.contains("--new-repository"), "{answer:?}");
    assert_eq!(fs::read_dir(&place).unwrap().count(), 0);
    repository.run(&cluster, "schedule create nightly vm --node node-001 --new-repository --replace");
    repository.run(&cluster, "schedule run nightly");
    let repeated = repository.run(&cluster, "schedule create nightly vm --node node-001 --new-repository");
    assert_eq!(repeated["changed"], false);

    let prepare =
        r#"mkdir -p disk/below; ln -s disk link; echo "LABEL=backups $PWD/disk ext4 nofail 0 0" > fstab"#;
    shell(&cluster, prepare).succeeded().unwrap();
    let with_fstab = |script: &str| {
        shell(&cluster, &format!("unshare -m sh -ec 'mount --bind fstab /etc/fstab; {script}'"))
    };
    for line in ["backup create vm --new-repository -r link/below", "cluster backup link/below/state"] {
        let refusal = with_fstab(&format!("xsan-cli {line}"));
        refusal.refused_with(&[Code::DiskNotMounted], &["disk is not mounted", "/etc/fstab"]).unwrap();
        with_fstab(&format!("mount -t tmpfs none disk; mkdir disk/below; xsan-cli {line}"))
            .succeeded()
            .unwrap();
    }
    assert_eq!(fs::read_dir(cluster.directory().join("disk/below")).unwrap().count(), 0);

    // Regression: the user of a node could not read the points that root had added, and all could list them.
    let (repository, place) = Repository::empty_place(&cluster);
    chown(&place, Some(NODE_USER), None).unwrap();
    repository.create(&cluster, " --new-repository");
    for folder in [".xsan", "vm"].map(|name| place.join(name)) {
        let files = fs::read_dir(&folder).unwrap().map(|entry| (entry.unwrap().path(), 0o600));
        for (path, mode) in files.chain([(folder, 0o700)]) {
            let found = fs::metadata(&path).unwrap();
            assert_eq!((found.uid(), found.mode() & 0o777), (NODE_USER, mode), "{}", path.display());
        }
    }
}

/// Regression: the backup of an encrypted volume was plain.
#[test]
fn encrypted_data_reaches_a_repository_unencrypted_only_on_request() {
    let configure = |config: &mut Value, _: &Path| config["storage"]["key_command"] = "printf %032d 1".into();
    let cluster = Cluster::start_with(1, NodeOptions { configure, ..NodeOptions::small() }).unwrap();
    let (repository, place) = Repository::directory(&cluster);
    cluster.create_volume("open", "4MiB", 1).unwrap();
    repository.run(&cluster, "schedule create all --all --node node-001");
    repository.run(&cluster, "schedule run all");
    let create = "xsan-cli policy create secret --replica-count 1 --encrypted; echo words > key
        xsan-cli volume create vm --size 4MiB --policy secret
        xsan-cli bucket create photos --policy secret; xsan-cli fs create home --policy secret";
    shell(&cluster, create).succeeded().unwrap();
    // Regression: another policy ended the encryption without a question.
    cluster.run("policy create plain --replica-count 1").unwrap();
    for command in ["volume set vm", "bucket set photos", "fs set home"] {
        let refusal = shell(&cluster, &format!("xsan-cli {command} --policy plain"));
        refusal.refused_with(&[Code::ProtectionLowered], &["encryption"]).unwrap();
    }

    let refusal = |line: &str| {
        let answer = repository.run_under(&[], &cluster, line);
        let text = format!("{answer:?}");
        assert!(
            answer.exit_code == Some(1) && text.contains("is encrypted") && text.contains("--key-file"),
            "{line}: {text}"
        );
    };
    for source in ["vm", "photos/", "home:", "--all"] {
        refusal(&format!("create {source}"));
        refusal(&format!("schedule create new {source} --node node-001"));
    }
    refusal("create open vm --full");
    refusal("schedule run all");
    assert_eq!(
        fs::read_dir(&place).unwrap().count(),
        2,
        "only the identity and the open volume have folders"
    );

    let key = cluster.directory().join("key").display().to_string();
    assert_eq!(repository.run(&cluster, &format!("create home: --key-file {key}"))[0]["is_encrypted"], true);
    assert_eq!(repository.run(&cluster, "create open vm --allow-unencrypted")[1]["is_encrypted"], false);
    repository.run(&cluster, "schedule create all vm photos/ --node node-001 --allow-unencrypted --replace");
    repository.run(&cluster, "schedule run all");

    // Regression: a clone whose policy was gone got a plain backup, and a plain policy of the saved name took the restore.
    let replace = "xsan-cli policy create gone --replica-count 1 --encrypted --snapshots 1d:1
        xsan-cli volume create db --size 4MiB --policy gone";
    shell(&cluster, replace).succeeded().unwrap();
    cluster.fill(0, "db", 4096, 1).unwrap();
    repository.run(&cluster, &format!("create db --key-file {key}"));
    let replace = "until xsan-cli snapshot list db | grep -q auto-; do sleep 0.1; done
        xsan-cli volume delete db --yes; xsan-cli policy delete gone --yes; xsan-cli policy create gone --replica-count 1
        xsan-cli volume clone $(xsan-cli snapshot list db | grep -o '^db+[^ ]*') back";
    shell(&cluster, replace).succeeded().unwrap();
    refusal("create back");
    let restore = format!("restore db --key-file {key}");
    let answer = repository.run_under(&[], &cluster, &restore);
    assert!(answer.stderr.contains("ProtectionLowered") && answer.stderr.contains("--policy"), "{answer:?}");
    repository.run(&cluster, &format!("{restore} --policy secret"));
}
