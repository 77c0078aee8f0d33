//! Secure clusters: joins, users, clients with TLS, and changes of keys under load.

#[path = "security/calls.rs"]
mod calls;
#[path = "security/client_network.rs"]
mod client_network;
#[path = "security/outsiders.rs"]
mod outsiders;
#[path = "security/sockets.rs"]
mod sockets;

use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{Node, NodeOptions, Security, program};
use xsan_tests::cluster::secure::Change;
use xsan_tests::cluster::{Answer, CLUSTER_ID, Cluster, SETTLE_DEADLINE};
use xsan_tests::load::objects::ObjectCrowd;
use xsan_tests::load::writer::{Work, Writer};
use xsan_tests::support::process::Running;
use xsan_tests::support::tools::{run, try_run};
use xsan_tests::support::wait::{Look, until};

const S3_PORT: u16 = 9000;

fn start(node_count: usize, security: Security) -> Cluster {
    let options = NodeOptions { file_size: "512MiB".to_owned(), security, ..NodeOptions::default() };
    Cluster::start_with(node_count, options).unwrap()
}

/// Runs a command whose words have no blanks, as the harness's operator.
fn ask(cluster: &Cluster, line: &str) -> String {
    cluster.cli(&Vec::from_iter(line.split(' '))).unwrap().succeeded().unwrap().stdout
}

fn try_as(cluster: &Cluster, user: &str, line: &str) -> Answer {
    cluster.cli_as(user, &Vec::from_iter(line.split(' '))).unwrap()
}

fn ask_as(cluster: &Cluster, user: &str, line: &str) -> String {
    try_as(cluster, user, line).succeeded().unwrap().stdout
}

fn wait_listens(address: SocketAddr) {
    let look =
        || Ok(TcpStream::connect(address).map_or_else(|error| Look::NotYet(error.to_string()), Look::Done));
    until(&format!("{address} to listen"), SETTLE_DEADLINE, look).unwrap();
}

fn wait_for_text(file: &Path, text: &str) {
    let look = || {
        let all = fs::read_to_string(file)?;
        Ok(if all.contains(text) { Look::Done(()) } else { Look::NotYet(all) })
    };
    until(text, SETTLE_DEADLINE, look).unwrap();
}

/// Exports a user's certificates, and returns their directory.
fn export(cluster: &Cluster, user: &str) -> String {
    let keys = cluster.directory().join(user).display().to_string();
    ask(cluster, &format!("user export {user} --qemu {keys}"));
    keys
}

/// The arguments with which a program of QEMU opens a volume over TLS.
fn qemu_options(node: &Node, keys: &str, volume: &str) -> [String; 4] {
    let (host, port) = (node.nbd.ip(), node.nbd.port());
    [
        "--object".to_owned(),
        format!("tls-creds-x509,id=keys,endpoint=client,dir={keys}"),
        "--image-opts".to_owned(),
        format!("driver=nbd,host={host},port={port},export={volume},tls-creds=keys"),
    ]
}

const BOTO3: &str = r#"
import sys, boto3
s3 = boto3.client("s3", endpoint_url=sys.argv[1], verify=sys.argv[2])
s3.put_object(Bucket="web-files", Key="page", Body=b"x" * 3_000_000)
assert s3.get_object(Bucket="web-files", Key="page")["Body"].read() == b"x" * 3_000_000
print(*[bucket["Name"] for bucket in s3.list_buckets()["Buckets"]])
"#;

#[test]
fn qemu_nbdinfo_and_boto3_use_the_exported_files_also_after_rotations() {
    let cluster = start(2, Security::Secure);
    cluster.create_user("web", &["--role", "tenant", "--prefix", "web-"]).unwrap();
    cluster.create_volume("other", "64MiB", 2).unwrap();
    ask(&cluster, "bucket create others");
    assert!(ask_as(&cluster, "web", "volume create web-1 --size 64MiB").contains("nbds://"));
    let at_socket =
        format!("--address {}/run/control.sock node info node-001", cluster.directory().display());
    let as_root = Answer::of(&mut cluster.root_command(&Vec::from_iter(at_socket.split(' ')))).unwrap();
    assert!(as_root.stdout.contains("nbds://"), "{as_root:?}");
    try_as(&cluster, "web", &at_socket).refused_with(&[Code::InvalidArgument], &["credentials"]).unwrap();
    ask_as(&cluster, "web", "bucket create web-files");
    let key: Value =
        serde_json::from_str(&ask_as(&cluster, "web", "--json key create web-key --buckets web-*")).unwrap();
    let (keys, node) = (export(&cluster, "web"), cluster.node(1));
    let boto3 = |keys: &str| {
        let address = SocketAddr::new(node.control.ip(), S3_PORT);
        wait_listens(address);
        let mut python =
            Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/s3-clients/bin/python"));
        python.args(["-c", BOTO3, &format!("https://{address}"), &format!("{keys}/ca-cert.pem")]);
        python.env_clear().env("HOME", cluster.directory()).env("AWS_EC2_METADATA_DISABLED", "true");
        python.env("AWS_ACCESS_KEY_ID", key["access_key"].as_str().unwrap());
        Answer::of(python.env("AWS_SECRET_ACCESS_KEY", key["secret_key"].as_str().unwrap())).unwrap()
    };
    let uri = |volume: &str| format!("nbds://{}/{volume}?tls-certificates={keys}", node.nbd);
    let mut exports = Vec::new();
    for pattern in [1, 2, 3] {
        let commands = ["write", "read"].map(|verb| format!("--cmd={verb} -P {pattern} 4k 9M"));
        run("qemu-io", qemu_options(node, &keys, "web-1").iter().chain(&commands)).unwrap();
        let mut page = [0; 4096];
        cluster.connect(0, "web-1").unwrap().read(9 << 20, &mut page).unwrap();
        assert_eq!(page, [pattern; 4096]);
        let list = run("nbdinfo", ["--list", &uri("")]).unwrap().stdout;
        assert!(list.contains("with TLS") && list.contains("web-1") && !list.contains("other"), "{list}");
        assert_ne!(try_run("nbdinfo", [uri("other")]).unwrap().exit_code, Some(0));
        assert_eq!(boto3(&keys).succeeded().unwrap().stdout, "web-files\n");
        // GnuTLS refused files whose authority was in the middle of the chain.
        ask(&cluster, "cluster rotate");
        exports.push(format!("{keys}-{pattern}"));
        ask(&cluster, &format!("user export web --qemu {}", exports.last().unwrap()));
        for keys in &exports {
            run("nbdinfo", [format!("nbds://{}/web-1?tls-certificates={keys}", node.nbd)]).unwrap();
            run("qemu-img", ["info".to_owned()].into_iter().chain(qemu_options(node, keys, "web-1")))
                .unwrap();
        }
    }
    exports.iter().for_each(|keys| drop(boto3(keys).succeeded().unwrap()));
    cluster.wait_finding("CREDENTIALS_OUTDATED", "1 more", true).unwrap();
    // The fifth rotation ended the first credentials, and said that they still work.
    ask(&cluster, "cluster rotate");
    let fifth = cluster.cli(&["cluster", "rotate"]).unwrap();
    fifth.refused_with(&[Code::CredentialsTooOld], &["admin, web"]).unwrap();

    // The idle client has the volume open when its user is deleted.
    let (output, mut idle) = (cluster.directory().join("idle"), Command::new("stdbuf"));
    idle.args(["-oL", "qemu-io"]).args(qemu_options(node, &keys, "web-1"));
    idle.args(["--cmd=read 0 4k", "--cmd=sleep 100"].repeat(600));
    let _idle =
        Running::start(idle.stdout(fs::File::create(&output).unwrap()).stderr(Stdio::null())).unwrap();
    wait_for_text(&output, "read 4096/4096");
    // A put that had begun before went on, and replaced newer values.
    let secret = format!("{}:{}", key["access_key"].as_str().unwrap(), key["secret_key"].as_str().unwrap());
    let (mut put, trace) = (Command::new("curl"), cluster.directory().join("put"));
    put.args(["--verbose", "--insecure", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", &secret]);
    put.args(["-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD", "--limit-rate", "64k", "--upload-file"]);
    put.arg(program("xsan-cli")).arg(format!("https://{}:{S3_PORT}/web-files/late", node.control.ip()));
    let mut put = Running::start(put.stderr(fs::File::create(&trace).unwrap())).unwrap();
    wait_for_text(&trace, "100 Continue");
    assert!(ask(&cluster, "user delete web").contains("web-key"));
    wait_for_text(&output, "read failed");
    assert!(!put.wait(SETTLE_DEADLINE).unwrap().success());
    assert!(boto3(&keys).stderr.contains("InvalidAccessKeyId"));
    assert!(cluster.cli_as("web", &["volume", "list"]).unwrap().succeeded().is_err());
    let audit = ask(&cluster, "audit --limit 1000");
    for words in [
        ["web", "CreateVolume", "web-1"],
        ["admin", "DeleteUser", "ok"],
        ["web", "Denied", "other"],
        ["deleted key", "web-key", "Denied"],
        ["deleted user", "web", "ListVolumes"],
    ] {
        assert!(
            audit.lines().any(|line| words.iter().all(|word| line.contains(word))),
            "{words:?} in {audit}"
        );
    }
    let logs = cluster.nodes().iter().map(|node| node.log_text().unwrap());
    let texts = logs.chain([audit, ask(&cluster, "--json user list")]).collect::<String>();
    assert!(!texts.contains(key["secret_key"].as_str().unwrap()) && !texts.contains("PRIVATE KEY"));
}

#[test]
fn a_tenant_imports_exports_and_uses_files_as_their_modes_allow() {
    let cluster = start(2, Security::TrustedNetwork);
    for (user, uid) in [("ann", "1000"), ("bob", "1001")] {
        cluster.create_user(user, &["--role", "tenant", "--prefix", "web-", "--uid", uid]).unwrap();
    }
    let [image, back] = ["image", "back"].map(|name| cluster.directory().join(name).display().to_string());
    fs::write(&image, Vec::from_iter((0..3_u32 << 20).map(|index| (index % 251) as u8))).unwrap();
    let is_back = || fs::read(&image).unwrap() == fs::read(&back).unwrap() && fs::remove_file(&back).is_ok();
    run("qemu-img", ["convert", "-O", "qcow2", &image, &format!("{image}.qcow2")]).unwrap();
    ask_as(&cluster, "ann", &format!("volume import web-1 {image}.qcow2"));
    ask_as(&cluster, "bob", &format!("volume export web-1 {back} --format raw"));
    assert!(is_back());
    try_as(&cluster, "ann", &format!("volume import db-1 {image}"))
        .refused_with(&[Code::Denied], &["db-1"])
        .unwrap();

    ask_as(&cluster, "ann", "fs create web-home");
    ask_as(&cluster, "ann", &format!("file put {image} web-home:/image"));
    ask_as(&cluster, "ann", "file chmod 600 web-home:/image");
    for line in [
        format!("file get web-home:/image {back}"),
        "file rm web-home:/image".into(),
        "file chmod 666 web-home:/image".into(),
    ] {
        let refused = try_as(&cluster, "bob", &line);
        assert!(refused.exit_code != Some(0) && refused.stderr.contains("image"), "{refused:?}");
    }
    ask_as(&cluster, "ann", "file chmod 644 web-home:/image");
    ask_as(&cluster, "bob", &format!("file get web-home:/image {back}"));
    assert!(is_back());
}

/// The starting node used its old list of users for a moment after it had reached the cluster.
#[test]
fn a_node_that_has_missed_a_deletion_never_serves_that_user() {
    let mut cluster = start(3, Security::Secure);
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    for user in ["one", "two", "three"] {
        cluster.create_user(user, &["--role", "operator"]).unwrap();
        let (options, address) =
            (qemu_options(cluster.node(2), &export(&cluster, user), "vm"), cluster.node(2).nbd);
        run("qemu-io", options.iter().map(String::as_str).chain(["--cmd=read 0 4k"])).unwrap();
        cluster.stop_node(2).unwrap();
        assert!(ask(&cluster, &format!("user delete {user}")).contains("node-003"));
        let early = std::thread::spawn(move || {
            wait_listens(address);
            try_run("qemu-io", options.iter().map(String::as_str).chain(["--cmd=write -P 7 0 4k"])).unwrap()
        });
        cluster.restart(2).unwrap();
        let answer = early.join().unwrap();
        assert!(answer.stderr.contains("can't open"), "{answer:?}");
        cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    }
}

#[test]
fn a_node_joins_with_a_token_once_or_with_an_approval() {
    let mut cluster = start(2, Security::Secure);
    let mut node = cluster.spare_node().unwrap();
    let mut used = node.first_command(CLUSTER_ID, cluster.next_start());
    let refused = Answer::of(used.arg("--token-file").arg(cluster.directory().join("token"))).unwrap();
    refused.refused_with(&[Code::TokenInvalid], &[]).unwrap();

    // On another host, it finds no socket that gives it a token.
    let mut waiting = node.first_command(CLUSTER_ID, cluster.next_start());
    waiting.env("XSAN_RUN_DIR", cluster.directory().join("elsewhere"));
    node.start(waiting).unwrap();
    let key = until("the node to wait", SETTLE_DEADLINE, || {
        let waiting = cluster.cli_json(&["node", "approve"])?;
        let key = waiting[0]["fingerprint"].as_str().filter(|key| node.log_text().unwrap().contains(key));
        Ok(key.map_or_else(|| Look::NotYet(waiting.to_string()), |key| Look::Done(key.to_owned())))
    });
    assert_eq!(cluster.status().unwrap().nodes.len(), 2);
    ask(&cluster, &format!("node approve {} --fingerprint {}", node.name, key.unwrap()));
    cluster.adopt(node).unwrap();
    cluster.wait_healthy(SETTLE_DEADLINE).unwrap();
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    cluster.connect(2, "vm").unwrap().write(0, &[7; 4096]).unwrap();

    cluster.kill_all().unwrap();
    cluster.start_again(&[0, 1, 2]).unwrap();
    let mut page = [0; 4096];
    cluster.connect(0, "vm").unwrap().read(0, &mut page).unwrap();
    assert_eq!(page, [7; 4096]);
}

#[test]
fn local_clients_see_no_error_while_an_interrupted_change_of_keys_is_repeated() {
    let mut cluster = start(3, Security::Open);
    cluster.create_volume("vm", "64MiB", 3).unwrap();
    cluster.wait_finding("CLUSTER_OPEN", "", true).unwrap();
    let nbd = cluster.node(0).nbd;
    sockets::as_nobody(cluster.directory(), |_| {
        xsan_tests::load::nbd::Client::connect(nbd, "vm", SETTLE_DEADLINE).map(drop)
    })
    .unwrap();
    until("the plan to name the client of NBD", SETTLE_DEADLINE, || {
        let plan = cluster.cli_json(&["cluster", "secure", "--dry-run"])?;
        Ok(if plan["cut_off"][0]["service"] == "nbd" {
            Look::Done(())
        } else {
            Look::NotYet(plan.to_string())
        })
    })
    .unwrap();
    let work = Work {
        read_percent: 30,
        flush_interval: 50,
        ..Work::new(vec![cluster.node(0).socket()], "vm", 0..2000, 5)
    };
    let writer = Writer::start(work).unwrap();
    writer.wait_operations(100, SETTLE_DEADLINE).unwrap();
    cluster.interrupt(Change::Secure, 1).unwrap();
    writer.wait_operations(100, SETTLE_DEADLINE).unwrap();
    let objects = ObjectCrowd::start(&cluster, "things", 3).unwrap();
    objects.wait_operations(5).unwrap();
    cluster.interrupt(Change::Rotate, 2).unwrap();
    objects.wait_operations(5).unwrap();
    objects.finish().unwrap();
    let report = writer.stop().unwrap();
    assert_eq!(report.reconnects, 0);
    report.verify(&mut cluster.connect(2, "vm").unwrap(), 5).unwrap();
    cluster.wait_finding("CLUSTER_OPEN", "", false).unwrap();

    let mut stranger = Command::new(program("xsan-cli"));
    stranger.args(["--address", &cluster.node(1).control.to_string(), "volume", "list"]);
    Answer::of(&mut stranger).unwrap().refused_with(&[Code::CredentialsNeeded], &[]).unwrap();
    let network = "127.0.0.0/8=viewer";
    ask(&cluster, &format!("cluster secure --yes --trusted-network --allow {network}"));
    assert!(Answer::of(&mut stranger).unwrap().succeeded().unwrap().stdout.contains("vm"));
    report.verify(&mut cluster.connect(1, "vm").unwrap(), 5).unwrap();
}
