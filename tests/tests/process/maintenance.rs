//! Maintenance, removal, loss and replacement of nodes, refused commands, and the findings of `health`.

use std::time::Duration;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_protocol::proto::NodeStatus;
use xsan_tests::cluster::control::Control;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::wait::{Look, until};

/// Codes of the findings of `xsan-cli health`, and its exit code.
fn health(cluster: &Cluster) -> (Vec<String>, Option<i32>) {
    let answer = cluster.cli(&["--json", "health"]).unwrap();
    let findings: Value = serde_json::from_str(&answer.stdout).unwrap();
    let codes =
        findings.as_array().unwrap().iter().map(|finding| finding["code"].as_str().unwrap().to_owned());
    (codes.collect(), answer.exit_code)
}

fn wait_health(cluster: &Cluster, what: &str, holds: impl Fn(&[String], Option<i32>) -> bool) {
    until(what, SETTLE_DEADLINE, || {
        let (codes, exit_code) = health(cluster);
        Ok(if holds(&codes, exit_code) { Look::Done(()) } else { Look::NotYet(codes.join(", ")) })
    })
    .unwrap();
}

fn event_kinds(cluster: &Cluster) -> Vec<String> {
    let events = cluster.cli_json(&["events"]).unwrap();
    let events = events["events"].as_array().unwrap();
    events.iter().map(|event| event["event"].as_str().unwrap().to_owned()).collect()
}

/// Waits until the node's log reports its removal and the remedy.
fn wait_removal_logged(cluster: &Cluster, index: usize) {
    until("the node to log its removal", SETTLE_DEADLINE, || {
        let log = cluster.node(index).log_text()?;
        let is_logged = log.contains(&format!("error {} NodeRemoved", Code::NodeRemoved.number()))
            && log.contains(Code::NodeRemoved.remedy());
        Ok(if is_logged { Look::Done(()) } else { Look::NotYet("its log does not say so".to_owned()) })
    })
    .unwrap();
}

/// Regression: a founder lost its data directory, and its first command was repeated.
/// The other nodes accepted it as the old voter, although it had forgotten all its votes.
#[test]
fn a_founder_without_its_data_founds_another_cluster() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    let before = cluster.node(0).cluster_id().unwrap();
    cluster.kill_node(0).unwrap();
    cluster.avoid(0);
    cluster.delete_data_and_init(0).unwrap();
    assert_ne!(cluster.node(0).cluster_id().unwrap(), before);

    let alone = Control::new(vec![cluster.node(0).control]).status().unwrap();
    assert_eq!((alone.nodes.len(), alone.cluster_id), (1, before.name));
    cluster.connect(1, "vm").unwrap().write(0, &[1; 4096]).unwrap();
    cluster
        .wait_status("the other nodes to report it as down", SETTLE_DEADLINE, |status| {
            status.nodes.iter().map(|node| node.state.as_str()).eq(["down", "up", "up"])
        })
        .unwrap();
    cluster.wait_finding("FOUNDED_TWICE", "node node-001 at", true).unwrap();
    let own = Control::new(vec![cluster.node(0).control]).status().unwrap().findings;
    assert!(own.iter().any(|finding| finding.code == "FOUNDED_TWICE"), "{own:?}");
}

#[test]
fn maintenance_of_a_node_causes_no_rebuild_and_no_error() {
    let mut cluster = Cluster::start_small(4).unwrap();
    cluster.create_volume("vm", "256MiB", 3).unwrap();
    // The interval is short, so that a rebuild would start during the test if maintenance did not prevent it.
    cluster.cli(&["cluster", "set", "down-out-interval", "5s"]).unwrap().succeeded().unwrap();
    assert_eq!(cluster.cli_json(&["cluster", "status"]).unwrap()["settings"]["down_out_interval_ms"], 5000);

    let plan = cluster.cli_json(&["node", "maintenance", "node-004", "on", "--dry-run"]).unwrap();
    assert_eq!((&plan["refusal"], &plan["groups_stopped"]), (&Value::Null, &Value::from(0)));
    assert!(plan["primary_groups"].as_u64().unwrap() > 0);
    assert_eq!(cluster.cli_json(&["node", "info", "node-004"]).unwrap()["maintenance"], false);

    cluster.cli(&["node", "maintenance", "node-004", "on"]).unwrap().succeeded().unwrap();
    cluster
        .wait_status("node-004 to lead no group", SETTLE_DEADLINE, |status| {
            status.nodes.iter().any(|node| node.maintenance && node.primary_groups == 0)
        })
        .unwrap();
    assert_eq!(cluster.cli_json(&["node", "info", "node-004"]).unwrap()["maintenance"], true);
    let shown = cluster.cli(&["node", "list"]).unwrap().succeeded().unwrap().stdout;
    assert!(shown.contains("up, maintenance"), "{shown}");

    let writer = Writer::start(Work::new(vec![cluster.node(0).nbd], "vm", 0..2000, 41)).unwrap();
    cluster.stop_node(3).unwrap();
    cluster
        .wait_status("node-004 to be counted out", SETTLE_DEADLINE, |status| {
            // Until the control plane knows that the node has stopped, its primaries make it a learner.
            status.groups.is_some_and(|groups| groups.degraded > 0 && groups.resyncing == 0)
        })
        .unwrap();
    // This is longer than `down-out-interval`: without maintenance the groups would be rebuilt by now.
    let until_left_out = std::time::Instant::now() + Duration::from_secs(7);
    cluster
        .wait_status("the interval to pass", SETTLE_DEADLINE, |status| {
            let groups = status.groups.unwrap_or_default();
            assert_eq!(
                (groups.resyncing, groups.inactive),
                (0, 0),
                "no replica may be rebuilt on another node"
            );
            std::time::Instant::now() >= until_left_out
        })
        .unwrap();
    writer.wait_operations(200, SETTLE_DEADLINE).unwrap();
    // Maintenance of a second node would stop the I/O of some groups.
    let another = ["node", "maintenance", "node-003", "on"];
    cluster
        .cli(&another)
        .unwrap()
        .refused_with(&[Code::MaintenanceStopsIo], &["node-003", "groups"])
        .unwrap();

    cluster.restart(3).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    cluster.cli(&["node", "maintenance", "node-004", "off"]).unwrap().succeeded().unwrap();
    let report = writer.stop().unwrap();
    assert_eq!(report.disconnects, 0, "the writer saw no error");
    report.verify(&mut cluster.connect(3, "vm").unwrap(), 41).unwrap();
    let kinds = event_kinds(&cluster);
    for kind in ["maintenance-on", "node-down", "node-up", "maintenance-off", "groups-reconfigured"] {
        assert!(kinds.iter().any(|found| found == kind), "{kind} is not in {kinds:?}");
    }
}

#[test]
fn a_removed_node_moves_its_replicas_under_load_and_logs_its_removal() {
    let mut cluster = Cluster::start_small(4).unwrap();
    cluster.create_volume("vm", "256MiB", 3).unwrap();
    // The removed node is the Raft leader, so that another node has to take over.
    let victim = cluster.leader().unwrap();
    let name = cluster.node(victim).name.clone();
    let others: Vec<usize> = (0..4).filter(|index| *index != victim).collect();
    let gateway = cluster.node(others[0]).nbd;
    // Most operations are reads. A replica that has left its group keeps the tail of its journal.
    // With many writes the journal of a small device would fill up before the removal ends.
    let work = Work { read_percent: 75, ..Work::new(vec![gateway], "vm", 0..4000, 43) };
    let writer = Writer::start(work).unwrap();
    writer.wait_operations(500, SETTLE_DEADLINE).unwrap();
    let plan = cluster.cli_json(&["node", "remove", &name, "--dry-run"]).unwrap();
    assert_eq!(plan["refusal"], Value::Null);
    assert!(plan["moves"].as_u64().unwrap() > 0, "{plan}");

    cluster.cli(&["node", "remove", &name, "--yes"]).unwrap().succeeded().unwrap();
    // No group may lose redundancy during the removal.
    // A second status could come from a node that does not know of the removal yet.
    let status = cluster
        .wait_status("the node to leave", RESYNC_DEADLINE, |status| {
            let groups = status.groups.unwrap_or_default();
            assert_eq!((groups.degraded, groups.inactive), (0, 0), "no group may lose redundancy");
            status.nodes.len() == 3
        })
        .unwrap();
    assert!(status.nodes.iter().all(|status| status.node.as_ref().is_some_and(|node| node.name != name)));
    let voters = status.nodes.iter().filter(|node| node.node.as_ref().is_some_and(|node| node.voter)).count();
    assert_eq!(voters, 3, "another node votes in its place");
    wait_removal_logged(&cluster, victim);
    cluster.kill_node(victim).unwrap();

    writer.wait_operations(500, SETTLE_DEADLINE).unwrap();
    let report = writer.stop().unwrap();
    assert_eq!(report.disconnects, 0, "the writer saw no error");
    // Every remaining replica must be complete, so each of the other nodes may die.
    for dead in [others[1], others[2]] {
        cluster.kill_node(dead).unwrap();
        report.verify(&mut cluster.connect(others[0], "vm").unwrap(), 43).unwrap();
        cluster.restart(dead).unwrap();
        cluster
            .wait_status("every replica to act", RESYNC_DEADLINE, |status| {
                let groups = status.groups.unwrap_or_default();
                groups.total > 0 && groups.healthy == groups.total && groups.resyncing == 0
            })
            .unwrap();
    }
}

#[test]
fn a_dead_node_is_rebuilt_and_a_new_node_gets_its_share_under_load() {
    let mut cluster = Cluster::start_small(4).unwrap();
    cluster.cli(&["cluster", "set", "down-out-interval", "5s"]).unwrap().succeeded().unwrap();
    cluster.create_volume("vm", "256MiB", 3).unwrap();
    let work = Work { read_percent: 50, ..Work::new(vec![cluster.node(0).nbd], "vm", 0..4000, 44) };
    let writer = Writer::start(work).unwrap();
    writer.wait_operations(500, SETTLE_DEADLINE).unwrap();

    cluster.kill_node(3).unwrap();
    let mut missed = false;
    cluster
        .wait_status("three replicas of everything on three nodes", RESYNC_DEADLINE, |status| {
            let groups = status.groups.unwrap_or_default();
            let down = status.nodes.iter().any(|node| node.state == "down");
            missed |= groups.degraded > 0;
            assert_eq!(groups.inactive, 0, "every group has two replicas left");
            down && missed && groups.healthy == groups.total && groups.resyncing == 0
        })
        .unwrap();
    writer.wait_operations(500, SETTLE_DEADLINE).unwrap();

    let plan = cluster.cli_json(&["node", "join", "--dry-run", "--capacity", "8GiB"]).unwrap();
    assert!(plan["moves"].as_u64().unwrap() > 0, "{plan}");
    let joined = cluster.add_node().unwrap();
    let name = cluster.node(joined).name.clone();
    cluster
        .wait_status("the new node to have its share", RESYNC_DEADLINE, |status| {
            let groups = status.groups.unwrap_or_default();
            assert_eq!((groups.degraded, groups.inactive), (0, 0), "no group may lose redundancy");
            let is_it = |node: &&NodeStatus| node.node.as_ref().is_some_and(|node| node.name == name);
            // All stores have the same size, so each of the four nodes gets an equal share.
            let share = status.nodes.iter().find(is_it).map_or(0, NodeStatus::used_bytes);
            groups.resyncing == 0 && share * 4 > status.used_bytes * 8 / 10
        })
        .unwrap();
    writer.wait_operations(500, SETTLE_DEADLINE).unwrap();
    let report = writer.stop().unwrap();
    assert_eq!(report.disconnects, 0, "the writer saw no error");
    // The leader saw these events and still runs, so it still reports them.
    let kinds = event_kinds(&cluster);
    for kind in ["node-down", "resync-finished", "node-joined"] {
        assert!(kinds.iter().any(|found| found == kind), "{kind} is not in {kinds:?}");
    }
    // The new node's replicas must be complete, so one of the other nodes may die.
    cluster.kill_node(2).unwrap();
    report.verify(&mut cluster.connect(joined, "vm").unwrap(), 44).unwrap();
}

/// Waits until the volume is attached at exactly these nodes.
fn wait_attached(cluster: &Cluster, nodes: &[&str]) {
    until("the volume to be attached at exactly these nodes", SETTLE_DEADLINE, || {
        let attached = cluster.cli_json(&["volume", "info", "vm"])?["attached"].clone();
        Ok(if attached == json!(nodes) { Look::Done(()) } else { Look::NotYet(attached.to_string()) })
    })
    .unwrap();
}

/// Regression: a volume that a dead node had open could not be deleted.
/// The dead node could only be removed by force.
#[test]
fn a_dead_node_keeps_no_volume_open_and_can_be_removed() {
    let mut cluster = Cluster::start_small(4).unwrap();
    cluster.cli(&["cluster", "set", "down-out-interval", "5s"]).unwrap().succeeded().unwrap();
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    let client = cluster.connect(3, "vm").unwrap();
    wait_attached(&cluster, &["node-004"]);
    let delete = ["volume", "delete", "vm", "--yes"];
    cluster.cli(&delete).unwrap().refused_with(&[Code::VolumeAttached], &["vm", "node-004"]).unwrap();

    cluster.kill_node(3).unwrap();
    drop(client);
    cluster.cli(&delete).unwrap().refused_with(&[Code::VolumeAttached], &["vm", "node-004"]).unwrap();
    wait_attached(&cluster, &[]);
    cluster.cli(&["node", "remove", "node-004", "--yes", "--wait"]).unwrap().succeeded().unwrap();
    assert_eq!(cluster.status().unwrap().nodes.len(), 3);
    cluster.cli(&delete).unwrap().succeeded().unwrap();
}

#[test]
fn commands_that_lose_redundancy_are_refused_and_health_reports_dead_nodes() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "256MiB", 3).unwrap();
    wait_health(&cluster, "health to report no problem", |codes, exit_code| {
        codes == ["CLUSTER_OPEN"] && exit_code == Some(0)
    });

    let remove = ["node", "remove", "node-003", "--yes"];
    cluster.cli(&remove).unwrap().refused_with(&[Code::NodeNeeded], &["node-003", "add a node"]).unwrap();
    let dry_run = cluster.cli(&["--json", "node", "remove", "node-003", "--dry-run"]).unwrap();
    let plan: Value = serde_json::from_str(&dry_run.stdout).unwrap();
    assert_eq!(plan["refusal"]["number"], Code::NodeNeeded.number());
    assert_eq!(dry_run.exit_code, Some(1), "a script must see that the plan is refused");
    let forced = ["node", "remove", "node-003", "--force", "--yes"];
    cluster.cli(&forced).unwrap().refused_with(&[Code::NodeIsUp], &["node-003"]).unwrap();
    let unknown = ["node", "remove", "node-009", "--yes"];
    cluster.cli(&unknown).unwrap().refused_with(&[Code::NodeNotFound], &["node-009"]).unwrap();
    let soon = ["cluster", "set", "down-out-interval", "1s"];
    cluster.cli(&soon).unwrap().refused_with(&[Code::InvalidArgument], &["down-out-interval"]).unwrap();
    assert!(cluster.status().unwrap().nodes.iter().all(|node| !node.leaving && !node.maintenance));

    cluster.kill_node(2).unwrap();
    wait_health(&cluster, "health to report the dead node", |codes, exit_code| {
        let has = |code: &str| codes.iter().any(|found| found == code);
        has("NODE_DOWN") && has("GROUPS_DEGRADED") && has("NO_QUORUM_MARGIN") && exit_code == Some(1)
    });
    let maintenance = ["node", "maintenance", "node-002", "on"];
    cluster.cli(&maintenance).unwrap().refused_with(&[Code::MaintenanceStopsIo], &["node-002"]).unwrap();
    cluster.cli(&["node", "maintenance", "node-003", "on"]).unwrap().succeeded().unwrap();
    cluster.cli(&["node", "maintenance", "node-003", "off"]).unwrap().succeeded().unwrap();
    cluster.restart(2).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    wait_health(&cluster, "health to report no problem again", |codes, exit_code| {
        codes == ["CLUSTER_OPEN"] && exit_code == Some(0)
    });

    // A leader without the other voters still believes that it leads, but its view of the nodes is uncertain.
    let leader = cluster.leader().unwrap();
    let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
    others.iter().for_each(|node| cluster.kill_node(*node).unwrap());
    wait_health(&cluster, "health to report the lost quorum", |codes, exit_code| {
        let has = |code: &str| codes.iter().any(|found| found == code);
        has("NO_LEADER") && has("GROUPS_UNAVAILABLE") && !has("NO_QUORUM_MARGIN") && exit_code == Some(2)
    });
    assert_eq!(cluster.cli_json(&["volume", "info", "vm"]).unwrap()["state"], "inactive");
    cluster.start_again(&others).unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    // A forced removal of a dead node loses nothing. The other nodes continue with two replicas.
    cluster.kill_node(2).unwrap();
    cluster
        .wait_status("a leader to say that node-003 is down", SETTLE_DEADLINE, |status| {
            status.nodes.iter().any(|node| node.state == "down")
                && status.nodes.iter().any(|node| node.leader)
        })
        .unwrap();
    let given_up = cluster.cli(&[&forced[..], &["--wait"]].concat()).unwrap().succeeded().unwrap();
    assert!(given_up.stdout.contains("nothing is lost"), "{}", given_up.stdout);
    assert!(given_up.stdout.contains("node node-003 is removed"), "{}", given_up.stdout);
    assert_eq!(cluster.status().unwrap().nodes.len(), 2);
    cluster.connect(0, "vm").unwrap().read(0, &mut [0; 4096]).unwrap();
    // The node's Raft log ends before its removal, so it may start normally.
    // It learns of the removal from the leader's answer to its heartbeat.
    drop(cluster.restart(2));
    wait_removal_logged(&cluster, 2);
    // A node that was given up may have the only copy of some data.
    until("the node to keep its devices", SETTLE_DEADLINE, || {
        let log = cluster.node(2).log_text()?;
        Ok(if log.contains("keeps its devices and keys") { Look::Done(()) } else { Look::NotYet(log) })
    })
    .unwrap();
    assert!(cluster.node(2).device_file().exists());
}

/// No leader had seen both ends of the incident, so it stayed open for ever.
#[test]
fn a_node_that_returns_with_a_restart_of_all_gets_its_event() {
    let mut cluster = Cluster::start_small(3).unwrap();
    let wait_last = |cluster: &Cluster, kind: &str| {
        let look = || {
            let events = cluster.run("events")?;
            let last = events.lines().rfind(|line| line.contains("node node-003 is "));
            Ok(if last.is_some_and(|line| line.contains(kind)) {
                Look::Done(())
            } else {
                Look::NotYet(events)
            })
        };
        until(kind, SETTLE_DEADLINE, look).unwrap();
    };
    cluster.kill_node(2).unwrap();
    wait_last(&cluster, "node-down");
    (0..2).for_each(|node| cluster.stop_node(node).unwrap());
    cluster.start_again(&[2, 1, 0]).unwrap();
    wait_last(&cluster, "node-up");
}
