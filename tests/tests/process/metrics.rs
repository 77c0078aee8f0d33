//! Metrics, alerts and the dashboard, with a real Prometheus. Also `xsan-cli top` and `xsan-debug bundle`.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use xsan_tests::cluster::node::{NodeOptions, Part, Security, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::rot;
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::prometheus::{self, Prometheus};
use xsan_tests::support::random::Random;
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

/// A name that the format of the metrics has to escape.
const QUOTED: &str = r#"images/a "b" \ c"#;

fn deployed(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/monitoring").join(name)
}

fn secure_cluster() -> Cluster {
    let options =
        NodeOptions { security: Security::Secure, file_size: "256MiB".into(), ..NodeOptions::default() };
    Cluster::start_with(3, options).unwrap()
}

/// Starts Prometheus with the job that `xsan-cli page` prints for a viewer. Its alerts fire without their delays.
fn watch(cluster: &Cluster) -> Prometheus {
    cluster.create_user("scraper", &["--role", "viewer"]).unwrap();
    let has_pages = |status: &xsan_protocol::proto::ClusterStatusReply| {
        status.nodes.iter().all(|node| !node.page.is_empty())
    };
    cluster.wait_status("the pages", SETTLE_DEADLINE, has_pages).unwrap();
    let (directory, alerts) = (cluster.directory(), fs::read_to_string(deployed("alerts.yml")).unwrap());
    let job = cluster
        .cli_as("scraper", &["page", "--out", directory.to_str().unwrap()])
        .unwrap()
        .succeeded()
        .unwrap();
    let prompt = Vec::from_iter(alerts.lines().filter(|line| !line.trim().starts_with("for:")));
    fs::write(directory.join("alerts.yml"), prompt.join("\n")).unwrap();
    let global = "global: {scrape_interval: 2s, evaluation_interval: 1s}\nrule_files: [alerts.yml]\n";
    let address = SocketAddr::new(cluster.node(0).control.ip(), 9090);
    let server = Prometheus::start(directory, address, &format!("{global}{}", job.stdout)).unwrap();
    wait_series(&server, "sum(count_over_time(xsan_release[1m]) >= bool 2) == 3");
    server
}

fn wait_series(server: &Prometheus, expression: &str) {
    until(expression, RESYNC_DEADLINE, || {
        let series = server.query(expression)?;
        let has_number = series.iter().any(|one| one["value"][1] != "NaN");
        Ok(if has_number {
            Look::Done(())
        } else {
            Look::NotYet(format!("{:?}", server.query("up or ALERTS")?))
        })
    })
    .unwrap();
}

#[test]
fn the_rules_pass_their_own_tests() {
    let mut promtool = Command::new(prometheus::program("promtool"));
    Answer::of(promtool.args(["test", "rules"]).arg(deployed("alerts.test.yml")))
        .unwrap()
        .succeeded()
        .unwrap();
}

#[test]
fn each_alert_fires_for_its_fault() {
    let mut cluster = secure_cluster();
    cluster.create_volume("vm", "4MiB", 3).unwrap();
    let server = watch(&cluster);
    let rules = fs::read_to_string(deployed("alerts.yml")).unwrap();
    let mut left =
        BTreeSet::from_iter(rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")));
    let mut fires = |name: &str, labels: &str| {
        wait_series(&server, &format!("ALERTS{{alertname='{name}', alertstate='firing', {labels}}}"));
        assert!(left.remove(name));
    };
    // A busy host may let a scrape fail, and warnings describe the host, too.
    let others = server
        .query("ALERTS{alertname!~'XsanScrapeFailing|XsanHealthWarning|XsanWritesSlow|XsanTicketExpiring'}")
        .unwrap();
    assert!(others.is_empty(), "{others:?}");
    // The ticket lasts 12 hours.
    fires("XsanTicketExpiring", "");

    let page = cluster.fill(0, "vm", 4096, 1).unwrap();
    rot::wait_destaged(&cluster, "vm", 1).unwrap();
    assert!(
        rot::overwrite(&cluster.node(1).device_file(), |found| found == page, &mut Random::new(1)).unwrap()
            > 0
    );
    cluster.scrub_deeply().unwrap();
    fires("XsanChecksumErrors", "node='node-002'");

    wait_series(&server, "xsan_stage_seconds_count{stage='write.total'}");
    let (mut client, paused) = (cluster.connect(0, "vm").unwrap(), cluster.pause(1, Part::Data).unwrap());
    client.write(0, &page).unwrap();
    paused.resume();
    fires("XsanWritesSlow", "node='node-001'");
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();

    let options = NodeOptions { security: Security::Secure, ..NodeOptions::small() };
    let peer = cluster.start_beside(1, options).unwrap();
    let token = peer.cli_json(&["peer", "token"]).unwrap();
    cluster.run(&format!("peer add other {}", token["token"].as_str().unwrap())).unwrap();
    drop(peer);
    cluster.run("mirror create db vm --to other --every 1s --late-after 2s").unwrap();
    fires("XsanMirrorLate", "mirror='db', peer='other'");

    cluster.create_volume("large", "1GiB", 3).unwrap();
    let (mut client, mut offset) = (cluster.connect(0, "large").unwrap(), 0);
    // The reports of the stores lag, so the test counts the bytes itself. Each store gets all of them.
    let store_bytes = cluster.status().unwrap().capacity_bytes / 3;
    let mut fill_to = |percent: u64| {
        while 100 * offset < percent * store_bytes && client.write_fua(offset, &vec![1; 2 << 20]).is_ok() {
            offset += 2 << 20;
        }
    };
    fill_to(88);
    fires("XsanSpaceRunsOut", "");
    fires("XsanHealthWarning", "code='STORE_NEARFULL'");
    fill_to(100);
    fires("XsanHealthError", "code='STORE_FULL'");
    cluster.wait_finding("WRITES_REFUSED", "volume large", true).unwrap();
    drop(client);
    cluster.run("volume create --name single --size 4MiB --replica-count 1").unwrap();

    let mut client = cluster.connect(0, "vm").unwrap();
    cluster.kill_node(2).unwrap();
    fires("XsanNodeDown", "member='node-003'");
    fires("XsanRedundancyReduced", "");
    fires("XsanIoStopped", "");
    fires("XsanScrapeFailing", &format!("instance='{}'", cluster.node(2).web()));
    cluster.kill_node(1).unwrap();
    fires("XsanNoLeader", "");
    // A former leader reports that before its lease ends, and serves reads until then.
    let reads = std::thread::spawn(move || while client.read(0, &mut [0; 4096]).is_ok() {});
    fires("XsanRequestsWaiting", "node='node-001'");
    cluster.kill_node(0).unwrap();
    reads.join().unwrap();
    assert!(left.is_empty(), "no fault has fired {left:?}");
}

#[test]
fn every_query_of_the_dashboard_has_an_answer() {
    let cluster =
        Cluster::start_with(3, NodeOptions { security: Security::Secure, ..NodeOptions::small() }).unwrap();
    crate::pools::create_file(&cluster, QUOTED, "4MiB");
    ["bucket create photos", "fs create home"].into_iter().for_each(|line| drop(cluster.run(line).unwrap()));
    let server = watch(&cluster);
    for round in 0..3 {
        cluster.fill(0, QUOTED, 4096, round).unwrap();
        cluster.content(0, QUOTED, 4096).unwrap();
        cluster.run(&format!("object put photos/{round} /dev/null")).unwrap();
        cluster.run(&format!("file mkdir home:/{round}")).unwrap();
        for family in ["volume", "bucket", "file_system"] {
            wait_series(&server, &format!("count(changes(xsan_{family}_seconds_count[5m]) >= {round})"));
        }
    }
    wait_series(&server, r#"xsan_volume_written_bytes_total{volume='images/a "b" \\ c'} == 3 * 4096"#);
    // The panel of findings needs one.
    cluster.run("node maintenance node-003 on").unwrap();
    let dashboard: Value = serde_json::from_slice(&fs::read(deployed("dashboard.json")).unwrap()).unwrap();
    let targets =
        dashboard["panels"].as_array().unwrap().iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries = Vec::from_iter(targets.map(|target| target["expr"].as_str().unwrap()));
    assert!(queries.len() > 20);
    for query in queries {
        wait_series(&server, &query.replace("$cluster", "xsan-test").replace("$__rate_interval", "5m"));
    }
}

#[test]
fn top_shows_the_busy_volume_and_the_bundle_has_no_secret() {
    let cluster = secure_cluster();
    cluster.create_volume("busy", "16MiB", 3).unwrap();
    let writer = Writer::start(Work::new(vec![cluster.gateway(0)], "busy", 0..64, 1)).unwrap();
    until("top to show the load", SETTLE_DEADLINE, || {
        let top = cluster.cli_json(&["top"])?;
        let is_busy = |value: &Value| value.as_f64().is_some_and(|value| value > 0.0);
        let is_shown = top["volumes"][0]["volume"] == "busy"
            && is_busy(&top["volumes"][0]["writes"]["per_second"])
            && is_busy(&top["nodes"][0]["shards"][0]["busy_share"]);
        Ok(if is_shown { Look::Done(()) } else { Look::NotYet(top.to_string()) })
    })
    .unwrap();
    // `script` gives it a terminal, and types q when the screen has the volume.
    let screen = cluster.directory().join("screen");
    let line = format!(
        "(until grep -qs busy {screen}; do sleep 0.1; done; printf q) | timeout 60 script --return --flush --command '{} --credentials {} top' {screen}",
        program("xsan-cli").display(),
        cluster.credentials_file("admin").display(),
        screen = screen.display(),
    );
    run("timeout", ["90", "sh", "-c", &line]).unwrap();
    writer.stop().unwrap();

    let key = cluster.cli_json(&["key", "create", "backup", "--buckets", "*"]).unwrap();
    let file = cluster.directory().join("bundle.tar.gz").display().to_string();
    cluster.debug(&["bundle", &file]).unwrap().succeeded().unwrap();
    let (names, all) =
        (run("tar", ["-tzf", &file]).unwrap().stdout, run("tar", ["-xzOf", &file]).unwrap().stdout);
    assert!(
        ["status.json", "volumes.json", "node-003/node.json"].iter().all(|name| names.contains(name)),
        "{names}"
    );
    let node_key = fs::read_to_string(cluster.node(0).data_dir.join("security/node.key")).unwrap();
    for secret in [key["secret_key"].as_str().unwrap(), node_key.lines().nth(2).unwrap(), "PRIVATE KEY"] {
        assert!(!all.contains(secret), "the bundle has {secret}");
    }
}
