//! An operator's and a tenant's daily work, from the page alone.

use std::fs::{self, File};

use serde_json::{Value, json};
use xsan_protocol::proto::ClusterStatusReply;
use xsan_tests::cluster::node::Security;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::support::browser::Browser;
use xsan_tests::support::tools::run;

use super::{link, photograph, start};

pub(super) const DIALOG: &str = "dialog[open]";
/// A script in it must never run.
const OBJECT: &str = "<script>alert(1)</script>";
const FILE: &str = "a b&ü.html";

pub(super) fn visit(browser: &Browser, names: &[&str]) {
    for name in names {
        browser.click(name).and_then(|()| browser.wait_text("h1", name)).unwrap();
    }
}

/// Fills in a dialog, waits for its dry run, and returns its command.
pub(super) fn prepare(browser: &Browser, button: &str, fields: &[(&str, &str)]) -> String {
    browser.click(button).and_then(|()| browser.wait_text(DIALOG, "Cancel")).unwrap();
    for (label, text) in fields {
        browser.fill(label, text).unwrap();
    }
    browser.wait_text(DIALOG, "Dry run:").unwrap();
    browser.text("dialog code").unwrap()
}

/// Confirms the dialog, and waits for a text in the result.
pub(super) fn confirm(browser: &Browser, done: &str) {
    browser
        .click(&browser.text("dialog .main").unwrap())
        .and_then(|()| browser.wait_text("body", done))
        .unwrap();
}

fn texts(browser: &Browser, selector: &str) -> Value {
    browser
        .value(&format!("[...document.querySelectorAll('{selector}')].map((one) => one.innerText)"))
        .unwrap()
}

fn sign_in(browser: &Browser, cluster: &Cluster, user: &str) {
    browser.open(&link(cluster, user)[0]).and_then(|()| browser.wait_text("#session", user)).unwrap();
}

fn make_volumes(browser: &Browser, cluster: &Cluster) {
    visit(browser, &["Policies"]);
    let fields = [("Name", "gold"), ("Replicas", "3"), ("Snapshots", "1d:7")];
    let command = prepare(browser, "Create policy", &fields);
    assert!(!cluster.run("policy list").unwrap().contains("gold"), "the dry run has made the change");
    confirm(browser, "Policy gold is created");
    cluster.run(&command.replace("xsan-cli ", "").replace("gold", "same")).unwrap();
    let [gold, same] = ["gold", "same"].map(|name| cluster.cli_json(&["policy", "info", name]).unwrap());
    assert_eq!(gold.to_string().replace("gold", "same"), same.to_string());
    assert_eq!(gold["snapshots"], json!([{ "every_ms": 86_400_000, "keep": 7 }]));

    visit(browser, &["Volumes"]);
    prepare(browser, "Create volume", &[("Name", "base"), ("Size", "16MiB"), ("Policy", "gold")]);
    confirm(browser, "Volume base is created");
    visit(browser, &["base"]);
    prepare(browser, "Take snapshot", &[("Name", "first")]);
    confirm(browser, "is taken");
    prepare(browser, "Clone: base@first", &[("Name", "web-1")]);
    confirm(browser, "Volume web-1 is created");
    browser.wait_text(".tree", "web-1").unwrap();
    prepare(browser, "Delete: base@first", &[]);
    browser.wait_text(DIALOG, "would be refused").and_then(|()| browser.click("Cancel")).unwrap();

    cluster.run("snapshot create base@again").unwrap();
    prepare(browser, "Delete: base@again", &[]);
    cluster
        .run("snapshot delete base@again --yes")
        .and_then(|_| cluster.run("snapshot create base@again"))
        .unwrap();
    confirm(browser, "no longer the one");
    browser.click("Cancel").and_then(|()| cluster.run("snapshot delete base@again --yes")).unwrap();
}

fn make_tenant(browser: &Browser, cluster: &Cluster) {
    visit(browser, &["Access"]);
    prepare(browser, "Set quota", &[("Prefix", "web-"), ("Sizes of the volumes", "1GiB")]);
    confirm(browser, "The quota is set");
    // The clone web-1 is older than its tenant.
    prepare(browser, "Create user", &[("Name", "web"), ("Prefix", "web-")]);
    browser.wait_text(DIALOG, "would be refused").unwrap();
    browser.fill("Give it the existing names", " ").unwrap();
    browser.wait_text(DIALOG, "would be accepted").unwrap();
    confirm(browser, "The user is created");
    browser.click("Save web.xsan").unwrap();
    fs::write(cluster.credentials_file("web"), browser.downloaded("web.xsan").unwrap()).unwrap();
    browser.click("Close").unwrap();
}

fn share_an_object(browser: &Browser, cluster: &Cluster) {
    visit(browser, &["Access"]);
    browser.wait_text("main", "16 MiB of 1 GiB").unwrap();
    assert_eq!(texts(browser, "main button"), json!(["Create key"]));
    prepare(browser, "Create key", &[("Name", "web-app")]);
    confirm(browser, "Secret key");
    browser.click("Close").unwrap();
    visit(browser, &["Buckets"]);
    prepare(browser, "Create bucket", &[("Name", "web-site"), ("Policy", "gold")]);
    confirm(browser, "Bucket web-site is created");
    visit(browser, &["web-site"]);
    browser.wait_text("main", "There are no objects").unwrap();
    let file = cluster.directory().join(FILE);
    fs::write(&file, OBJECT).unwrap();
    prepare(browser, "Upload", &[("Into folder", "pages"), ("Files", file.to_str().unwrap())]);
    confirm(browser, "Uploaded 1 of 1");
    browser.click("pages/").and_then(|()| browser.click(&format!("Download: pages/{FILE}"))).unwrap();
    assert_eq!(browser.downloaded(FILE).unwrap(), OBJECT);
    prepare(browser, &format!("Share: pages/{FILE}"), &[]);
    confirm(browser, "The link is created");
    // The link names the bucket's domain, which no DNS knows.
    let (url, node) = (browser.text("dialog code").unwrap(), format!("::{}:", cluster.node(0).control.ip()));
    let options = ["--silent", "--fail", "--insecure", "--noproxy", "*", "--connect-to", &node, &url];
    assert_eq!(run("curl", options).unwrap().stdout, OBJECT);
    browser.click("Close").unwrap();
    photograph(browser, cluster.directory(), "bucket");
}

#[test]
fn disks_volumes_tenants_and_objects_need_no_command() {
    let cluster = start(Security::Secure);
    let [old, new] = ["old", "new"].map(|name| {
        let path = cluster.directory().join(format!("{name}.img"));
        File::create(&path).and_then(|file| file.set_len(256 << 20)).unwrap();
        path.display().to_string()
    });
    let browser = Browser::start(cluster.directory()).unwrap();
    sign_in(&browser, &cluster, "admin");
    visit(&browser, &["Nodes", "node-002"]);
    prepare(&browser, "Add disk", &[("Path", old.as_str())]);
    confirm(&browser, "is added");
    make_volumes(&browser, &cluster);
    make_tenant(&browser, &cluster);

    sign_in(&browser, &cluster, "web");
    let sections = [
        "Overview",
        "Volumes",
        "Buckets",
        "File systems",
        "Policies",
        "NVMe hosts",
        "Access",
        "Tasks",
        "Events",
    ];
    assert_eq!(texts(&browser, "nav a"), json!(sections));
    visit(&browser, &["Volumes"]);
    prepare(&browser, "Create volume", &[("Name", "web-2"), ("Size", "1TiB")]);
    browser.wait_text(DIALOG, "quota").and_then(|()| browser.click("Cancel")).unwrap();
    visit(&browser, &["web-1"]);
    assert_eq!(texts(&browser, "h1 ~ button"), json!(["Grow", "Rename", "Delete"]));
    assert!(!browser.text("main").unwrap().contains("base"), "the tenant sees the origin of its clone");
    share_an_object(&browser, &cluster);

    cluster.create_user("guest", &["--role", "viewer"]).unwrap();
    sign_in(&browser, &cluster, "guest");
    for (names, text) in [
        (&["Nodes", "node-002"][..], "old.img"),
        (&["Policies"], "gold"),
        (&["Access"], "of 1 GiB"),
        (&["Buckets", "web-site"], "Only the operators and tenants"),
    ] {
        visit(&browser, names);
        browser.wait_text("main", text).unwrap();
        assert_eq!(texts(&browser, "main button"), json!([]), "{names:?}");
    }

    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    sign_in(&browser, &cluster, "admin");
    visit(&browser, &["Nodes", "node-002"]);
    prepare(&browser, &format!("Replace: {old}"), &[("Path", new.as_str())]);
    confirm(&browser, "The replacement has begun");
    visit(&browser, &["Audit"]);
    browser.wait_text("main", "ShareObject").unwrap();
    assert_eq!(browser.errors().unwrap(), [""; 0]);
    drop(browser);
    let is_replaced = |status: &ClusterStatusReply| {
        let has = |path: &str| status.nodes[1].stores.iter().any(|store| store.device == path);
        has(&new) && !has(&old)
    };
    cluster.wait_status("the replacement", RESYNC_DEADLINE, is_replaced).unwrap();
}
