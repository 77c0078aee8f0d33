//! Policies: named properties of volumes.

use serde_json::json;
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;

/// Editors on Windows save text as UTF-16 with a byte-order mark and `\r\n`.
fn utf16(text: &str) -> Vec<u8> {
    let text = text.replace('\n', "\r\n");
    let units = std::iter::once(0xfeff).chain(text.encode_utf16());
    units.flat_map(u16::to_le_bytes).collect()
}

pub fn volumes_get_and_follow_the_values_of_a_policy(cluster: &Cluster) {
    let file = cluster.directory().join("gold.json");
    let gold =
        "{\n  \"replica_count\": 3,\n  \"limits\": { \"iops_max\": 5000, \"burst_bytes\": null },\n}\n";
    std::fs::write(&file, utf16(gold)).unwrap();
    let file = file.to_str().unwrap();
    let create = ["policy", "create", "--name", "gold", "--config", file, "--durability", "every-write"];
    let shown = cluster.cli_json(&create).unwrap();
    assert_eq!((&shown["replica_count"], &shown["durability"]), (&json!(3), &json!("every-write")));

    let volume = |name: &str, policy: &str| {
        let create = ["volume", "create", "--name", name, "--size", "64MiB", "--policy", policy];
        cluster.cli(&create).unwrap().succeeded().unwrap()
    };
    volume("vm-1", "gold");
    let info = |name: &str| cluster.cli_json(&["volume", "info", name]).unwrap();
    let vm = info("vm-1");
    assert_eq!((&vm["replica_count"], &vm["limits"]["iops_max"]), (&json!(3), &json!(5000)));
    assert_eq!((&vm["policy"], &vm["durability"]), (&json!("gold"), &json!("every-write")));
    cluster.cli(&["policy", "set", "gold", "--iops-max", "900"]).unwrap().succeeded().unwrap();
    assert_eq!(info("vm-1")["limits"]["iops_max"], 900);
    let delete = || cluster.cli(&["policy", "delete", "gold"]).unwrap();
    delete().refused_with(&[Code::PolicyInUse], &["gold", "vm-1"]).unwrap();
    let shown = cluster.cli_json(&["policy", "info", "gold"]).unwrap();
    assert_eq!((&shown["volumes"], &shown["limits"]["iops_max"]), (&json!(1), &json!(900)));

    // A dry run showed only the move, and hid that durability and limits change too.
    let check_dry_run = |line: &str, expected: &[&str]| {
        let arguments: Vec<&str> = line.split(' ').chain(["--dry-run"]).collect();
        let (before, plan) = (info("vm-1"), cluster.cli_at(0, &arguments).unwrap().stdout);
        assert!(expected.iter().all(|words| plan.contains(words)), "{plan}");
        for field in ["policy", "durability", "limits", "replica_count", "moving_to"] {
            assert_eq!(info("vm-1")[field], before[field]);
        }
    };
    check_dry_run(
        "volume set vm-1 --policy capacity",
        &["every-write → on-flush", "→ none", "3 replicas on hdd"],
    );
    check_dry_run("policy set gold --replica-count 2 --media NVMe", &["3 → 2", "vm-1", "2 replicas on ssd"]);

    volume("vm-2", "default");
    let set = |policy: &str, dry_run: bool| {
        let mut set = vec!["volume", "set", "vm-2", "--policy", policy];
        set.extend(dry_run.then_some("--dry-run"));
        cluster.cli(&set).unwrap()
    };
    set("silver", false).refused_with(&[Code::NotFound], &["silver"]).unwrap();
    cluster.cli(&["policy", "create", "silver", "--rate-max", "50MB"]).unwrap().succeeded().unwrap();
    let plan = set("silver", true).succeeded().unwrap();
    assert!(plan.stdout.contains("none → 50 MB/s"), "{}", plan.stdout);
    assert_eq!(info("vm-2")["limits"], json!(null));
    set("silver", false).succeeded().unwrap();
    assert_eq!(info("vm-2")["limits"]["bytes_per_second_max"], 50_000_000);
}
