//! Every socket and every call of a secure cluster, for callers who must get nothing.

use std::collections::BTreeSet;
use std::fs;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use prost::Message;
use tonic::Code::{Internal, PermissionDenied, Unauthenticated, Unimplemented};
use tonic::transport::Endpoint;
use xsan_protocol::proto::{Heartbeat, Removed, heartbeat};
use xsan_tests::cluster::node::Security;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE};
use xsan_tests::faults::garbage::{hello, send_stream};
use xsan_tests::load::nbd::{Client, NbdError};
use xsan_tests::load::objects;
use xsan_tests::support::tools::{run, try_run};
use xsan_tests::support::wait::{Look, until};
use xsan_trust::{Dialer, Directory, Key};

use super::calls::Schema;
use super::{S3_PORT, ask, export, start, wait_listens};

/// All names of the owner contain this word, and all its data the next.
const NAME: &str = "secret";
const DATA: &str = "confidential";
const NAMES: [&str; 5] = ["secret", "secret@secret", "secret-home", "secret-home@secret", ""];
const NBD_TLS_REQUIRED: u32 = 0x8000_0005;

/// Creates a volume, a snapshot, a bucket, a key, a user and a file system, each with data.
fn fill(cluster: &Cluster) {
    cluster.create_volume(NAME, "64MiB", 2).unwrap();
    cluster.connect(0, NAME).unwrap().write(0, DATA.repeat(1024).as_bytes()).unwrap();
    let file = cluster.directory().join("item").display().to_string();
    fs::write(&file, DATA).unwrap();
    cluster.create_user(NAME, &["--role", "tenant", "--prefix", NAME]).unwrap();
    for line in [
        "snapshot create secret@secret",
        "bucket create secret",
        "key create secret --buckets secret",
        &format!("object put secret/item {file}"),
        "fs create secret-home",
        &format!("file put {file} secret-home:/item"),
        "fs snapshot create secret-home@secret",
    ] {
        ask(cluster, line);
    }
}

/// The parts of the cluster that an outsider might change.
fn state(cluster: &Cluster) -> Vec<String> {
    let mut map = cluster.control().map().unwrap();
    // Services open and clone their hidden volumes by themselves.
    map.volumes.retain(|volume| !volume.name.starts_with('_'));
    let lines = [
        "user list",
        "key list",
        "policy list",
        "object list secret",
        "file ls -l secret-home:/",
        "fs snapshot list",
    ];
    let is_stable =
        |line: &&str| !["is_open", "freed_bytes", "\"volumes"].iter().any(|field| line.contains(field));
    let lists = lines.map(|line| ask(cluster, &format!("--json {line}")).lines().filter(is_stable).collect());
    let names = Vec::from_iter(map.nodes.iter().map(|node| &node.name));
    [format!("{:?} {:?} {names:?}", map.volumes, cluster.status().unwrap().settings)]
        .into_iter()
        .chain(lists)
        .collect()
}

/// Makes every call at both ports. Returns the path, the name in the request, and the result.
fn call_all(
    cluster: &Cluster,
    dialer: &Dialer,
    names: &[&str],
) -> Vec<(String, String, Result<String, tonic::Status>)> {
    let (schema, mut results) = (Schema::read(), Vec::new());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    for address in [cluster.node(0).control, objects::address(cluster, 0)] {
        runtime.block_on(async {
            let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
            let mut channel = dialer.lazy_channel(&endpoint);
            for (index, call) in schema.calls.iter().enumerate() {
                // A node closes a stranger's connection after some seconds.
                if index % 20 == 0 {
                    channel = dialer.lazy_channel(&endpoint);
                }
                for name in names {
                    results.push((
                        call.path.clone(),
                        (*name).to_owned(),
                        schema.make(&channel, call, name).await,
                    ));
                }
            }
        });
    }
    results
}

fn text_of(result: &Result<String, tonic::Status>) -> String {
    result.clone().unwrap_or_else(|status| {
        format!("{} {}", status.message(), String::from_utf8_lossy(status.details()))
    })
}

/// The protocols and ports at which the processes of the first node listen.
fn listening(cluster: &Cluster) -> BTreeSet<(String, u16)> {
    let pids = ["xsan-control", "xsan-data", "xsan-meta"]
        .map(|name| format!("pid={},", cluster.node(0).child(name).unwrap().pid));
    let sockets = run("ss", ["--listening", "--tcp", "--udp", "--numeric", "--processes", "--no-header"])
        .unwrap()
        .stdout;
    let own = sockets.lines().filter(|line| pids.iter().any(|pid| line.contains(pid)));
    own.map(|line| {
        let words = Vec::from_iter(line.split_whitespace());
        (words[0].to_owned(), words[4].parse::<SocketAddr>().unwrap().port())
    })
    .collect()
}

/// Tries each socket that does not speak gRPC, without a key.
fn try_other_sockets(cluster: &Cluster) {
    let (node, cluster_id) = (cluster.node(0), cluster.node(0).cluster_id().unwrap());
    let s3 = SocketAddr::new(node.control.ip(), S3_PORT);
    wait_listens(s3);
    let tried = [node.control, objects::address(cluster, 0), node.nbd, node.data, s3]
        .map(|at| ("tcp".to_owned(), at.port()));
    assert_eq!(
        listening(cluster),
        tried.into_iter().chain([("udp".to_owned(), node.control.port())]).collect()
    );

    for volume in [NAME, "absent"] {
        let refused = Client::connect(node.nbd, volume, Duration::from_secs(10));
        assert!(matches!(refused, Err(NbdError::Refused(NBD_TLS_REQUIRED))), "{refused:?}");
    }
    let list = try_run("nbdinfo", ["--list", &format!("nbd://{}", node.nbd)]).unwrap();
    assert!(!list.stdout.contains(NAME), "{list:?}");

    let answer = send_stream(node.data, &hello(cluster_id.clone())).unwrap();
    let header =
        answer.first_chunk().map(|bytes| xsan_protocol::wire::header::Header::decode(bytes).unwrap());
    assert!(header.is_none_or(|header| header.status.is_some()), "a shard has accepted a stranger");

    for scheme in ["http", "https"] {
        let answer =
            run("curl", ["--silent", "--insecure", "--include", &format!("{scheme}://{s3}/secret/item")])
                .unwrap()
                .stdout;
        assert!(answer.starts_with("HTTP/1.1 40") && !answer.contains(DATA), "{answer}");
    }

    let (socket, before) = (UdpSocket::bind((node.control.ip(), 0)).unwrap(), cluster.processes().unwrap());
    let removed = heartbeat::Body::Removed(Removed { node: 1 });
    let beat = Heartbeat { cluster: cluster_id.digest(), body: Some(removed) };
    socket.send_to(&beat.encode_to_vec(), node.control).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    assert!(socket.recv(&mut [0; 2000]).is_err(), "a heartbeat without a seal has an answer");
    assert_eq!(cluster.processes().unwrap(), before);
}

#[test]
fn strangers_deleted_users_and_removed_nodes_get_nothing() {
    let mut cluster = start(3, Security::Secure);
    let deleted = cluster.create_user("gone", &["--role", "operator"]).unwrap();
    let keys = export(&cluster, "gone");
    let of_node = Directory::of(&cluster.node(2).data_dir);
    let (node_key, authority) =
        (of_node.node_key().unwrap(), of_node.roster().unwrap().authority.unwrap().certificate);
    let own_key = Key::generate();
    let pass = xsan_trust::pass::issue(&node_key, &own_key.public(), "root", std::time::SystemTime::now());
    let with_key = |key, pass| Dialer::with_key(key, pass, &authority).unwrap();
    let former = [deleted.dialer(), with_key(&node_key, None), with_key(&own_key, Some(pass))];
    let control = |dialer: &Dialer| cluster.control().with_dialer(dialer.clone());
    former.iter().for_each(|dialer| drop(control(dialer).map().unwrap()));
    ask(&cluster, "user delete gone");
    ask(&cluster, "node remove node-003 --yes");
    until("the node to leave", RESYNC_DEADLINE, || {
        let nodes = cluster.status()?.nodes.len();
        Ok(if nodes == 2 && control(&former[1]).map().is_err() {
            Look::Done(())
        } else {
            Look::NotYet(format!("{nodes} nodes"))
        })
    })
    .unwrap();
    cluster.forget_last_node();
    cluster.wait_finding("AUTHORITY_EXPOSED", "", true).unwrap();
    fill(&cluster);

    let before = state(&cluster);
    for (index, dialer) in [Dialer::Plain, with_key(&own_key, None)].iter().chain(&former).enumerate() {
        for (path, _, result) in call_all(&cluster, dialer, &["absent"]) {
            let is_refused = match &result {
                Err(status) => {
                    [Unauthenticated, PermissionDenied].contains(&status.code())
                        || status.message().starts_with("error 115 ")
                        || path.ends_with("/Join")
                        || status.code() == Unimplemented
                }
                Ok(_) => path.ends_with("/GetAuthority"),
            };
            assert!(is_refused && !text_of(&result).contains(NAME), "caller {index}, {path}: {result:?}");
        }
    }
    let uri = format!("nbds://{}/{NAME}?tls-certificates={keys}", cluster.node(0).nbd);
    assert_ne!(try_run("nbdinfo", [uri]).unwrap().exit_code, Some(0));
    try_other_sockets(&cluster);
    assert_eq!(state(&cluster), before);
}

#[test]
fn a_viewer_gets_no_data_and_a_tenant_no_foreign_name() {
    let cluster = start(2, Security::Secure);
    fill(&cluster);
    let viewer = cluster.create_user("viewer", &["--role", "viewer"]).unwrap();
    let tenant = cluster.create_user("web", &["--role", "tenant", "--prefix", "web-"]).unwrap();
    let keys = ["viewer", "web"].map(|user| export(&cluster, user));
    let before = state(&cluster);

    let seen = call_all(&cluster, &viewer.dialer(), &NAMES);
    assert!(
        seen.iter().any(|(path, _, result)| path.ends_with("/ListVolumes") && text_of(result).contains(NAME))
    );
    for (path, name, result) in seen {
        assert!(!text_of(&result).contains(DATA), "{path} of {name}: {result:?}");
    }

    // The answer does not show whether a foreign name exists.
    let absent = NAMES.map(|name| name.replace(NAME, "absent"));
    let others = call_all(&cluster, &tenant.dialer(), &absent.each_ref().map(String::as_str));
    for ((path, name, result), (_, _, other)) in
        call_all(&cluster, &tenant.dialer(), &NAMES).into_iter().zip(others)
    {
        assert!(!text_of(&other).contains(NAME) && !text_of(&result).contains(DATA), "{path}: {other:?}");
        let refusal = |result: Result<String, tonic::Status>| {
            result.err().map(|status| (status.code(), status.message().replace(NAME, "absent")))
        };
        let (found, expected) = (refusal(result.clone()), refusal(other));
        assert!(
            found.as_ref().is_none_or(|(code, _)| *code != Internal),
            "{path} cannot read its request: {found:?}"
        );
        assert_eq!(found, expected, "{path} of {name}");
        assert!(!result.is_ok_and(|reply| reply.contains(NAME)), "{path} of {name}");
    }

    for keys in keys {
        let uri = |volume| format!("nbds://{}/{volume}?tls-certificates={keys}", cluster.node(0).nbd);
        assert_ne!(try_run("nbdinfo", [uri(NAME)]).unwrap().exit_code, Some(0));
    }
    assert_eq!(state(&cluster), before);
    // The same requests do reach the data for an operator.
    let schema = Schema::read();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{}", objects::address(&cluster, 0))).unwrap();
    for (call, name) in [("/GetObject", "secret"), ("/GetFile", "secret-home")] {
        let call = schema.calls.iter().find(|one| one.path.ends_with(call)).unwrap();
        let reply = runtime
            .block_on(async { schema.make(&cluster.dialer().lazy_channel(&endpoint), call, name).await });
        assert!(text_of(&reply).contains(DATA), "{}: {reply:?}", call.path);
    }
}
