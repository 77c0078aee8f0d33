//! Scripts that run twice, as under Ansible: the second run changes nothing, and says so.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::Value;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Answer, Cluster};

/// `DIR` stands for a directory of the test.
const SET_UP: &str = "\
cluster set scrub-rate 40MiB
node vote node-001 prefer
policy set default --replica-count 1
policy create gold --replica-count 1 --iops-max 5000 --snapshots 1d:7,1h:24 --if-absent
volume create web-1 --size 8MiB --policy gold --durability every-write --if-absent
volume create web-2 --size 8MiB --if-absent
volume set web-2 --policy gold
volume set web-2 --access shared
volume set web-1 --replica-count 1
volume qos web-1 --iops-max 900
volume create pinned --size 8MiB --policy gold --if-absent
volume qos pinned --iops-max 5000
snapshot create web-1@base web-2@base --if-absent
snapshot create --prefix web- --name all --if-absent
volume clone web-1@base copy --if-absent
volume resize copy --size 16MiB
bucket create web-photos --if-absent
bucket set web-photos --quota 1GiB
bucket set web-photos --allow-public
bucket create site --if-absent
bucket set site --public-read
bucket set site --versioning on
fs create home --if-absent
fs create scratch --if-absent
policy create plain --replica-count 1 --if-absent
volume create solo --size 8MiB --if-absent
volume set solo --policy plain --related
fs set home --policy plain
fs snapshot create home@base --if-absent
user create web --role tenant --prefix web- --hand-over --gid 7,8 --out DIR/web.xsan --if-absent
key create app --buckets web-* --access-policy DIR/policy --if-absent
key import old --access-key old-id --secret-file DIR/secret --if-absent
webhook set hook http://hook.invalid/ --token-file DIR/secret --if-absent
webhook set other http://hook.invalid/ --token-file DIR/secret
quota set web- --provisioned 1GiB
backup schedule create nightly home: --repository DIR/backups --node node-001 --key-file DIR/secret --if-absent
backup schedule create weekly solo --repository DIR/backups --node node-001 --key-file DIR/secret --replace
nvme host add db --nqn nqn.2026-01.com.example:db --network 127.0.0.1 --mutual --if-absent
nvme export web-1 --host db --if-absent";

const TEAR_DOWN: &str = "\
nvme unexport web-1 --host db
nvme host delete db
quota delete web-
webhook delete hook
key delete old
key delete app
user delete web
object delete web-photos/a
bucket delete web-photos
volume delete copy
snapshot delete web-1@base
snapshot delete web-2@base
snapshot delete web-1@all
snapshot delete web-2@all
volume delete web-1
volume delete web-2
volume delete pinned
policy delete gold
backup schedule delete nightly
fs delete scratch
fs snapshot delete home@base";

/// Each with the kind of its error, and a part of the message.
const REFUSED: &[(&str, &str, &str)] = &[
    ("volume create web-1 --size 8MiB", "exists", "web-1"),
    ("policy create gold", "exists", "gold"),
    ("key create app", "exists", "app"),
    ("bucket delete none", "missing", "none"),
    ("node show none", "missing", "none"),
    ("volume create web-1 --size 4MiB --if-absent", "differs", "size_bytes is 8388608, not 4194304"),
    ("volume clone web-2@base copy --if-absent", "differs", "no clone of web-2@base"),
    ("snapshot create web-1@base copy@base --if-absent", "differs", "copy@base is missing"),
    ("snapshot create web-1@base web-2@all --if-absent", "differs", "another point in time"),
    ("policy create gold --iops-max 4000 --if-absent", "differs", "iops_max is 5000, not 4000"),
    ("bucket create web-photos --conflicts vector --if-absent", "differs", "timestamp, not vector"),
    ("fs create home --policy gold --if-absent", "differs", "not gold"),
    ("user create web --role operator --out DIR/web.xsan --if-absent", "differs", "tenant, not operator"),
    ("key create app --if-absent", "differs", r#"buckets is ["web-*"], not ["*"]"#),
    ("nvme host add db --nqn nqn.2026-01.com.example:db --if-absent", "differs", "--mutual"),
    ("nvme export web-1 --host db --read-only --if-absent", "differs", "read_only"),
    (
        "backup schedule create nightly home: --repository DIR/backups --node node-001 --key-file DIR/other --if-absent",
        "differs",
        "passphrase",
    ),
    ("volume delete web-1@base --yes --if-present", "missing", "web-1@base"),
    ("snapshot delete web-1 --yes --if-present", "missing", "web-1"),
    ("device remove none /dev/none --yes --if-present", "missing", "node none"),
    ("mirror forget none point --yes --if-present", "missing", "mirror none"),
    ("policy delete gold --if-present", "other", "web-1"),
];

fn run(cluster: &Cluster, line: &str) -> Result<Answer> {
    let line = line.replace("DIR", &cluster.directory().display().to_string());
    cluster.cli(&Vec::from_iter(line.split(' ')))
}

/// Checks `changed` in each object of the output.
fn check(cluster: &Cluster, line: &str, is_changed: bool) -> Result<Value> {
    let output: Value = serde_json::from_str(&run(cluster, &format!("--json {line}"))?.succeeded()?.stdout)?;
    let views = output.as_array().map_or(std::slice::from_ref(&output), Vec::as_slice);
    let is_named =
        |view: &Value| view["name"].is_string() || line.starts_with("cluster") || line.starts_with("file");
    let is_right = |view: &Value| view["changed"] == is_changed && is_named(view);
    ensure!(!views.is_empty() && views.iter().all(is_right), "{line}: {output}");
    Ok(output)
}

fn check_unchanged(cluster: &Cluster, line: &str) -> Result<()> {
    let output = check(cluster, line, false)?;
    ensure!(output.get("secret_key").is_none(), "{line}: {output}");
    let text = run(cluster, line)?.succeeded()?.stdout;
    ensure!(text.contains("nothing changed"), "{line}: {text}");
    Ok(())
}

#[test]
fn the_second_run_of_a_script_changes_nothing_and_says_so() -> Result<()> {
    let options =
        NodeOptions { security: Security::Secure, file_size: "1GiB".into(), ..NodeOptions::one_shard() };
    let cluster = Cluster::start_with(1, options)?;
    let file = |name| cluster.directory().join(name);
    fs::create_dir(file("backups"))?;
    fs::write(file("secret"), "a-long-secret")?;
    fs::write(file("other"), "another secret")?;
    let statement =
        r#"{ "Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::web-photos/*" }"#;
    fs::write(file("policy"), format!(r#"{{ "Version": "2012-10-17", "Statement": [{statement}] }}"#))?;
    let secrets = || -> Result<_> {
        let host = cluster.cli_json(&["nvme", "host", "info", "db"])?;
        Ok((fs::read(file("web.xsan"))?, cluster.cli_json(&["key", "list"])?, host["secret"].clone()))
    };

    SET_UP.lines().try_for_each(|line| check(&cluster, line, true).map(drop))?;
    let first = secrets()?;
    SET_UP.lines().try_for_each(|line| check_unchanged(&cluster, line))?;
    for (line, kind, words) in REFUSED {
        let answer = run(&cluster, &format!("--json {line}"))?;
        let error = &serde_json::from_str::<Value>(&answer.stderr)?["error"];
        let has_words = error["message"].as_str().is_some_and(|message| message.contains(words));
        ensure!(answer.exit_code == Some(1) && error["kind"] == *kind && has_words, "{answer:?}");
    }
    ensure!(secrets()? == first, "a secret was replaced");
    check(&cluster, "webhook set other http://hook.invalid/", true)?;
    check(&cluster, "bucket set web-photos --private", true)?;
    check_unchanged(&cluster, "bucket set web-photos --private")?;
    check_unchanged(&cluster, "bucket set site --policy default")?;
    ensure!(check(&cluster, "volume resize copy --size +1M", true)?["size_bytes"] == 17 << 20);
    // The node lists the device under the path of its first addition.
    fs::File::create(file("disk"))?.set_len(256 << 20)?;
    std::os::unix::fs::symlink(file("disk"), file("link"))?;
    check(&cluster, "device add node-001 DIR/disk --if-absent", true)?;
    check_unchanged(&cluster, "device add node-001 DIR/link --if-absent")?;
    check(&cluster, "object put web-photos/a DIR/other", true)?;
    for line in [
        "mkdir home:/a --if-absent",
        "chmod 700 home:/a",
        "quota home:/a --files 9",
        "rm -r home:/a --if-present",
    ] {
        check(&cluster, &format!("file {line}"), true)?;
        check(&cluster, &format!("file {line}"), false)?;
    }

    let deletions = Vec::from_iter(TEAR_DOWN.lines().map(|line| format!("{line} --yes --if-present")));
    deletions.iter().try_for_each(|line| check(&cluster, line, true).map(drop))?;
    deletions.iter().try_for_each(|line| check_unchanged(&cluster, line))
}
