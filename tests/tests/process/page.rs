//! The web page, in Chromium. With `XSAN_KEEP=1`, the cluster's directory keeps the screenshots.

#[path = "page/backups.rs"]
mod backups;
#[path = "page/daily_work.rs"]
mod daily_work;
#[path = "page/dry_runs.rs"]
mod dry_runs;
#[path = "page/guests.rs"]
mod guests;
#[path = "page/objects.rs"]
mod objects;
#[path = "page/restores.rs"]
mod restores;

use std::fs;
use std::path::Path;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_protocol::proto::ClusterStatusReply;
use xsan_tests::cluster::node::{NodeOptions, Security};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::browser::{Browser, ENTER, ESCAPE, TAB};
use xsan_tests::support::tools::run;

use crate::pools::create_file;

/// Only the files of pools have free names.
const MARKUP: &str = "images/<img src=x onerror=alert(1)> & Büro";

fn start(security: Security) -> Cluster {
    let cluster = Cluster::start_with(
        3,
        NodeOptions {
            security,
            file_size: "256MiB".into(),
            s3_domain: Some("s3.test".into()),
            ..NodeOptions::default()
        },
    )
    .unwrap();
    let has_pages = |status: &ClusterStatusReply| status.nodes.iter().all(|node| !node.page.is_empty());
    cluster.wait_status("the pages", SETTLE_DEADLINE, has_pages).unwrap();
    cluster
}

/// Returns the link to the first node, and its ticket.
fn link(cluster: &Cluster, user: &str) -> [String; 2] {
    let page: Value =
        serde_json::from_str(&cluster.cli_as(user, &["--json", "page"]).unwrap().succeeded().unwrap().stdout)
            .unwrap();
    [&page["links"][0], &page["ticket"]].map(|text| text.as_str().unwrap().to_owned())
}

/// Saves the view at the widths of a desktop and a phone. Nothing may be wider than the screen, or inaccessible.
fn photograph(browser: &Browser, directory: &Path, name: &str) {
    for (width, height, scheme) in [(390, 1500, "dark"), (1280, 900, "light")] {
        browser.resize(width, height).and_then(|()| browser.prefer(scheme)).unwrap();
        let excess = browser.value("document.documentElement.scrollWidth - innerWidth").unwrap();
        assert!(excess.as_i64().unwrap() <= 0, "{name} is {excess} pixels wider than {width}");
        browser.check_accessibility().unwrap();
        let file = directory.join(format!("{name}-{width}.png")).display().to_string();
        fs::write(format!("{file}.64"), browser.screenshot().unwrap()).unwrap();
        run("sh", ["-c", r#"base64 --decode "$0.64" >"$0" && rm "$0.64""#, &file]).unwrap();
    }
}

#[test]
fn an_operator_creates_a_volume_and_watches_a_failure_and_a_viewer_changes_nothing() {
    let mut cluster = start(Security::Secure);
    create_file(&cluster, MARKUP, "1GiB");
    let browser = Browser::start(cluster.directory()).unwrap();
    browser.open(&format!("http://{}", cluster.node(0).web())).unwrap();
    browser.wait_text("main", "Sign in").unwrap();
    browser.open(&link(&cluster, "admin")[0]).unwrap();
    browser.wait_text("#session", "admin, operator").unwrap();
    assert_eq!(browser.value("location.protocol + location.hash").unwrap(), "https:#overview");

    // The form takes only the keyboard.
    ["Volumes", "Create volume"].into_iter().for_each(|label| browser.click(label).unwrap());
    browser.wait_text("dialog[open]", "Create a volume").unwrap();
    browser.press(&format!("web-1{TAB}64{TAB}{TAB}3{ENTER}")).unwrap();
    browser.wait_text("dialog[open]", "has no unit").unwrap();
    browser.press(ESCAPE).and_then(|()| browser.click("Create volume")).unwrap();
    browser.wait_text("dialog[open]", "Create a volume").unwrap();
    browser.press(&format!("web-1{TAB}64MiB{TAB}{TAB}3{ENTER}")).unwrap();
    browser.wait_text("table", "web-1").unwrap();
    let created = cluster.cli_json(&["volume", "info", "web-1"]).unwrap();
    assert_eq!((&created["size_bytes"], &created["replica_count"]), (&json!(64 << 20), &json!(3)));
    photograph(&browser, cluster.directory(), "volumes");
    browser.click(MARKUP).and_then(|()| browser.wait_text("h1", MARKUP)).unwrap();
    assert_eq!(browser.value("document.querySelectorAll('main img').length").unwrap(), 0);
    photograph(&browser, cluster.directory(), "volume");
    for (label, text) in [
        ("Guests", "no guests"),
        ("Buckets", "no buckets"),
        ("File systems", "no file systems"),
        ("NVMe hosts", "no NVMe hosts"),
        ("Backups", "no schedules"),
        ("Mirrors", "no peers"),
        ("Tasks", "No long work"),
        ("Events", "node-joined"),
    ] {
        browser.click(label).and_then(|()| browser.wait_text("main", text)).unwrap();
    }

    // Regression: the page showed two short outages as one long one.
    let outages = "import('./views/events.js').then(({ incidents }) => incidents(
        [[0, 'down'], [2, 'down'], [8, 'up'], [60, 'down'], [64, 'up']].map(([s, state]) => ({ unix_ms: 1000 * s, event: `node-${state}`, object: 'node a' }))
    ).map(({ spans }) => spans.map(({ fromMs, toMs }) => toMs - fromMs)))";
    assert_eq!(browser.value(outages).unwrap(), json!([[8000, 4000]]));

    let writer = Writer::start(Work::new(vec![cluster.gateway(0)], "web-1", 0..1024, 1)).unwrap();
    browser.click("Overview").and_then(|()| browser.wait_text("main", "All data has the replicas")).unwrap();
    browser.wait_text("main", "web-1:").unwrap();
    writer.stop().unwrap();
    // Regression: the page called the data safe while all backups failed.
    let missing = cluster.directory().join("unmounted").display().to_string();
    cluster
        .run(&format!("backup schedule create nightly web-1 --node node-001 --repository {missing}"))
        .unwrap();
    browser.wait_text(".verdict", "A backup or mirror needs attention").unwrap();
    cluster.run("backup schedule delete nightly").unwrap();
    cluster.kill_node(2).unwrap();
    for text in ["Yes, but with fewer copies", "node node-003", "NODE_DOWN", "What to do: start the node"] {
        browser.wait_text("main", text).unwrap();
    }
    photograph(&browser, cluster.directory(), "overview");
    // Without a second node, the maintenance would stop all I/O.
    ["Nodes", "Start maintenance: node-002"].into_iter().for_each(|label| browser.click(label).unwrap());
    browser.wait_text("dialog[open]", "would be refused").unwrap();
    assert_eq!(browser.value("document.querySelector('dialog .main').disabled").unwrap(), true);
    browser.click("Cancel").and_then(|()| browser.click("Overview")).unwrap();
    cluster.restart(2).and_then(|()| cluster.wait_healthy(RESYNC_DEADLINE)).unwrap();
    browser.wait_text("main", "All data has the replicas").unwrap();
    // The failure and its end are one entry.
    browser.click("Events").and_then(|()| browser.wait_text(".timeline", ", node node-003 is up.")).unwrap();

    ["Nodes", "Start maintenance: node-002"].into_iter().for_each(|label| browser.click(label).unwrap());
    browser.wait_text("dialog[open]", "would be accepted").unwrap();
    let plan = cluster.cli_json(&["node", "maintenance", "node-002", "on", "--dry-run"]).unwrap();
    browser.wait_text("dialog[open]", &format!("replica of {}", plan["groups"])).unwrap();
    photograph(&browser, cluster.directory(), "dry-run");
    assert!(!cluster.status().unwrap().nodes[1].maintenance);
    browser.click("Start maintenance").unwrap();
    browser.wait_text("table[aria-label=Nodes]", "End maintenance").unwrap();
    assert!(cluster.status().unwrap().nodes[1].maintenance);
    let share = "((meter) => meter.firstChild.offsetWidth / meter.offsetWidth)(document.querySelector('[aria-label^=Used]'))";
    assert!(browser.value(share).unwrap().as_f64().unwrap() < 0.2, "the bar of a nearly empty store is long");
    photograph(&browser, cluster.directory(), "nodes");

    cluster.create_user("guest", &["--role", "viewer"]).unwrap();
    browser
        .open(&link(&cluster, "guest")[0])
        .and_then(|()| browser.wait_text("#session", "guest, viewer"))
        .unwrap();
    ["Volumes", "web-1"].into_iter().for_each(|label| browser.click(label).unwrap());
    browser.wait_text("h1", "web-1").unwrap();
    assert_eq!(browser.value("document.querySelectorAll('main button').length").unwrap(), 0);
    let forced = "import('/api.js').then((api) => api.post({ action: 'delete_volume', name: 'web-1' })).catch((error) => error.number)";
    assert_eq!(browser.value(forced).unwrap(), Code::Denied.number());
    cluster.run("volume info web-1").unwrap();

    cluster.kill_node(0).unwrap();
    browser.wait_text("#stale", "does not answer").unwrap();
    browser.click("Go on at node-003").and_then(|()| browser.wait_text("#session", "guest, viewer")).unwrap();
    assert_eq!(browser.value("location.host").unwrap(), cluster.node(2).web().to_string());
    assert_eq!(browser.errors().unwrap(), [""; 0]);
}

/// Returns the status and the body. `action` makes it a POST.
fn ask(url: &str, ticket: Option<&str>, action: Option<Value>) -> (u16, String) {
    let mut options = Vec::from(
        ["--silent", "--insecure", "--noproxy", "*", "--write-out", "%{http_code}", url].map(String::from),
    );
    options.extend(ticket.into_iter().flat_map(|ticket| ["--oauth2-bearer".to_owned(), ticket.to_owned()]));
    options.extend(action.into_iter().flat_map(|action| ["--json".to_owned(), action.to_string()]));
    let mut body = run("curl", options).unwrap().stdout;
    (body.split_off(body.len() - 3).parse().unwrap(), body)
}

#[test]
fn the_web_port_obeys_tickets_and_roles() {
    let mut cluster = start(Security::Open);
    ["ci-1", "secret"].into_iter().for_each(|name| cluster.create_volume(name, "4MiB", 1).unwrap());
    let [plain, tls] = ["http", "https"].map(|scheme| format!("{scheme}://{}", cluster.node(0).web()));
    let delete = |name: &str| Some(json!({ "action": "delete_volume", "name": name }));
    assert!(ask(&format!("{plain}/api/volumes"), None, None).1.contains("secret"));
    assert!(ask(&format!("{plain}/metrics"), None, None).1.ends_with("# EOF\n"));
    let (status, body) = ask(&format!("{plain}/api/action"), None, delete("secret"));
    assert!(status == 403 && body.contains("only reads"), "{status} {body}");

    cluster.run("cluster secure --yes").and_then(|_| cluster.log_in()).unwrap();
    cluster.create_user("ci", &["--role", "tenant", "--prefix", "ci-", "--hand-over"]).unwrap();
    let ([_, admin], [_, tenant]) = (link(&cluster, "admin"), link(&cluster, "ci"));
    cluster.run("bucket create secret").and_then(|_| cluster.run("key create secret")).unwrap();
    objects::check_rights(&cluster, &tls);
    let mut forged = admin.clone();
    forged.replace_range(30..31, if admin[30..].starts_with('A') { "B" } else { "A" });
    let views = [
        "session",
        "status",
        "history",
        "load",
        "volumes",
        "volume?name=secret",
        "guests",
        "guest?name=secret",
        "policies",
        "buckets",
        "tasks",
        "events",
        "family?name=secret",
        "file_systems",
        "file_snapshots?name=",
        "objects?bucket=secret",
        "versions?bucket=secret",
        "space",
        "links",
        "devices?name=node-001",
        "cores?name=node-001",
        "users",
        "keys",
        "quotas",
        "nvme",
        "mirrors",
        "peers",
        "audit",
    ];
    for path in views.map(|view| format!("api/{view}")).iter().map(String::as_str).chain(["metrics"]) {
        for (base, ticket) in [(&plain, None), (&tls, None), (&plain, Some(&*admin)), (&tls, Some(&*forged))]
        {
            let (status, body) = ask(&format!("{base}/{path}"), ticket, None);
            assert_eq!(status, 401, "{base}/{path}: {body}");
        }
        assert_eq!(ask(&format!("{tls}/{path}"), Some(&admin), None).0, 200, "{path}");
        let (status, body) = ask(&format!("{tls}/{path}"), Some(&tenant), None);
        assert!(status == 403 || status == 200 && !body.contains("secret"), "{path}: {status} {body}");
    }
    // These leave both volumes alone, also the one with a mistyped field.
    for (name, field, status) in
        [("secret", "dry_run", 403), ("ci-1", "dry_run", 200), ("ci-1", "dryrun", 400)]
    {
        let action = json!({ "action": "delete_volume", "name": name, field: true });
        assert_eq!(
            ask(&format!("{tls}/api/action"), Some(&tenant), Some(action)).0,
            status,
            "{name} {field}"
        );
    }
    let act = |ticket: Option<&str>, name| ask(&format!("{tls}/api/action"), ticket, delete(name)).0;
    assert_eq!(
        [act(None, "secret"), act(Some(&tenant), "secret"), act(Some(&tenant), "ci-1")],
        [401, 403, 200]
    );
    assert!(cluster.run("audit").unwrap().lines().any(|line| line.contains(" ci ") && line.contains("ci-1")));
    cluster.run("user delete --yes ci").unwrap();
    assert_eq!(ask(&format!("{tls}/api/volumes"), Some(&tenant), None).0, 401);
}
