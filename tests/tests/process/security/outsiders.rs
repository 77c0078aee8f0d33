//! Every socket and every call of a secure cluster, for callers who must get nothing.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use tonic::Code::{Internal, PermissionDenied, Unauthenticated, Unimplemented};
use tonic::transport::{Channel, Endpoint};
use xsan_rpc::Dialer;
use xsan_tests::cluster::node::Security;
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::load::objects;
use xsan_tests::support::wait::{Look, until};
use xsan_trust::{Directory, Key};

use super::calls::Schema;
use super::sockets::{self, Caller, Reach, S3Key};
use super::{ask, start};

/// All names of the owner contain this word, and all its data the next.
pub const NAME: &str = "secret";
pub const DATA: &str = "confidential";
pub const NQN: &str = "nqn.2026-01.test.xsan:secret";
const NAMES: [&str; 5] = ["secret", "secret@secret", "secret-home", "secret-home@secret", ""];

/// Creates a volume, a snapshot, a bucket, a key, a user and a file system, each with data.
fn fill(cluster: &Cluster) {
    cluster.create_volume(NAME, "64MiB", 2).unwrap();
    cluster.connect(0, NAME).unwrap().write(0, DATA.repeat(1024).as_bytes()).unwrap();
    let file = cluster.directory().join("item").display().to_string();
    fs::write(&file, DATA).unwrap();
    cluster.create_user(NAME, &["--role", "tenant", "--prefix", NAME, "--hand-over"]).unwrap();
    for line in [
        "snapshot create secret@secret",
        &format!("nvme host add secret --nqn {NQN} --no-secret --network 0.0.0.0/0"),
        "nvme export secret@secret --host secret",
        "bucket create secret",
        "key create secret --buckets secret",
        &format!("object put secret/item {file}"),
        "fs create secret-home",
        &format!("file put {file} secret-home:/item"),
        "fs snapshot create secret-home@secret",
    ] {
        ask(cluster, line);
    }
    cluster.wait_at_rest().unwrap();
}

/// The parts of the cluster that an outsider might change.
fn state(cluster: &Cluster) -> Vec<String> {
    let mut map = cluster.control().map().unwrap();
    // Services open and clone their hidden volumes by themselves.
    map.volumes.retain(|volume| !volume.name.starts_with('_'));
    let lines = [
        "user list",
        "key list",
        "nvme host list",
        "policy list",
        "object list secret",
        "file ls -l secret-home:/",
        "fs snapshot list",
    ];
    let is_stable =
        |line: &&str| !["is_open", "freed_bytes", "\"volumes"].iter().any(|field| line.contains(field));
    let lists = lines.map(|command| {
        // The space of a snapshot comes from the reports of primaries, which may change at any time.
        let is_kept =
            |line: &&str| is_stable(line) && !(command == "fs snapshot list" && line.contains("used_bytes"));
        ask(cluster, &format!("--json {command}")).lines().filter(is_kept).collect()
    });
    let names = Vec::from_iter(map.nodes.iter().map(|node| &node.name));
    [format!("{:?} {:?} {names:?}", map.volumes, cluster.status().unwrap().settings)]
        .into_iter()
        .chain(lists)
        .collect()
}

/// The path of a call, the name in its request, and its result.
type Outcome = (String, String, Result<String, tonic::Status>);

/// Makes every call with each name.
fn call_each(connect: impl Fn() -> Channel, names: &[&str], schema: &Schema) -> Vec<Outcome> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let mut results = Vec::new();
        // A node closes a stranger's connection after some seconds.
        for calls in schema.calls.chunks(20) {
            let channel = connect();
            for (call, name) in calls.iter().flat_map(|call| names.iter().map(move |name| (call, *name))) {
                results.push((call.path.clone(), name.to_owned(), schema.make(&channel, call, name).await));
            }
        }
        results
    })
}

/// Makes every call at both ports.
fn call_all(cluster: &Cluster, dialer: &Dialer, names: &[&str]) -> Vec<Outcome> {
    let schema = Schema::read();
    let at = |address| {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        call_each(|| dialer.lazy_channel(&endpoint), names, &schema)
    };
    [cluster.node(0).control, objects::address(cluster, 0)].into_iter().flat_map(at).collect()
}

#[track_caller]
fn assert_all_refused(caller: &str, outcomes: Vec<Outcome>) {
    for (path, _, result) in outcomes {
        let is_refused = match &result {
            Err(status) => {
                [Unauthenticated, PermissionDenied, Unimplemented].contains(&status.code())
                    || status.message().starts_with("error 115 ")
                    || path.ends_with("/Join")
                    || path.ends_with("/Pair")
            }
            Ok(_) => path.ends_with("/GetAuthority"),
        };
        assert!(is_refused && !text_of(&result).contains(NAME), "{caller}, {path}: {result:?}");
    }
}

fn text_of(result: &Result<String, tonic::Status>) -> String {
    result.clone().unwrap_or_else(|status| {
        format!("{} {}", status.message(), String::from_utf8_lossy(status.details()))
    })
}

/// Tries the Unix sockets of the first node as a user of its host who has no rights.
fn try_local_sockets(cluster: &Cluster) {
    // Only the node's own modes may keep that user out.
    fs::set_permissions(cluster.directory(), fs::Permissions::from_mode(0o755)).unwrap();
    let (schema, paths) = (Schema::read(), sockets::listening_locally(cluster));
    let open = sockets::as_nobody(cluster.directory(), |directory| {
        let is_open = |path: &&PathBuf| std::os::unix::net::UnixStream::connect(directory.join(path)).is_ok();
        let open = Vec::from_iter(paths.iter().filter(is_open).cloned());
        for path in &open {
            let endpoint =
                Endpoint::from_shared(format!("unix://{}", directory.join(path).display())).unwrap();
            let outcomes = call_each(|| endpoint.connect_lazy(), &["absent"], &schema);
            assert_all_refused(&format!("a local user at {}", path.display()), outcomes);
        }
        open
    });
    assert!(!open.is_empty() && open.len() < paths.len(), "{open:?} of {paths:?}");
}

#[test]
fn strangers_deleted_users_and_removed_nodes_get_nothing() {
    let mut cluster = start(3, Security::Secure);
    let deleted = cluster.create_user("gone", &["--role", "operator"]).unwrap();
    let deleted =
        Caller { s3_key: Some(S3Key::of(&cluster, "gone", "*")), ..Caller::new("gone", deleted.dialer()) };
    let own_key = Key::generate();
    let of_node = Directory::of(&cluster.node(2).data_dir);
    let authority = of_node.roster().unwrap().authority.unwrap().certificate;
    let now = std::time::SystemTime::now();
    let pass = xsan_trust::pass::issue(&of_node.node_key().unwrap(), &own_key.public(), "root", now);
    let with_key = |name, pass| Caller::new(name, Dialer::with_key(&own_key, pass, &authority).unwrap());
    let former = [deleted, with_key("root of the removed node", Some(pass)), Caller::node(&mut cluster, 2)];
    let control = |cluster: &Cluster, caller: &Caller| cluster.control().with_dialer(caller.dialer.clone());
    former.iter().for_each(|caller| drop(control(&cluster, caller).map().unwrap()));
    ask(&cluster, "user delete gone");
    ask(&cluster, "node remove node-003 --yes");
    until("the node to leave", RESYNC_DEADLINE, || {
        let nodes = cluster.status()?.nodes.len();
        Ok(if nodes == 2 && control(&cluster, &former[2]).map().is_err() {
            Look::Done(())
        } else {
            Look::NotYet(format!("{nodes} nodes"))
        })
    })
    .unwrap();
    cluster.forget_last_node();
    cluster.wait_finding("AUTHORITY_EXPOSED", "", true).unwrap();
    fill(&cluster);

    let before = (state(&cluster), cluster.processes().unwrap());
    let strangers = [Caller::new("a stranger", Dialer::Plain), with_key("a stranger with a key", None)];
    for mut caller in strangers.into_iter().chain(former) {
        assert_all_refused(caller.name, call_all(&cluster, &caller.dialer, &["absent"]));
        assert_eq!(caller.reach(&cluster), Reach::default(), "{}", caller.name);
    }
    try_local_sockets(&cluster);
    assert_eq!((state(&cluster), cluster.processes().unwrap()), before);

    // The same attempts do succeed for an operator and for a node.
    let s3_key = Some(S3Key::of(&cluster, "admin", "*"));
    let reach = Caller { s3_key, ..Caller::new("an operator", cluster.dialer()) }.reach(&cluster);
    let (volume, object, names) = (true, true, true);
    assert_eq!(reach, Reach { volume, object, names, ..Reach::default() });
    let mut node = Caller::node(&mut cluster, 1);
    assert!(node.reaches_shard(&cluster));
    node.report_removal(&cluster);
    let look = || {
        let is_there = cluster.node(0).child("xsan-data").is_ok();
        Ok(if is_there { Look::NotYet("it runs".to_owned()) } else { Look::Done(()) })
    };
    until("a sealed heartbeat to end the node", SETTLE_DEADLINE, look).unwrap();
}

#[test]
fn a_peer_gets_nothing_but_its_mirrors() {
    let sites = crate::mirrors::start([2, 1]);
    let [cluster, other] = &sites.clusters;
    ask(cluster, "volume create --name shared --size 4MiB");
    ask(cluster, "mirror create shared shared --to site-b --every 1h");
    sites.sync(0, "shared").unwrap();
    fill(cluster);
    let before = state(cluster);

    let authority = Directory::of(&cluster.node(0).data_dir).roster().unwrap().authority.unwrap().certificate;
    let key = Directory::of(&other.node(0).data_dir).node_key().unwrap();
    let mut peer = Caller::new("a peer", Dialer::with_key(&key, None, &authority).unwrap());
    let is_for_peers = |one: &Outcome| {
        ["/ReadMirrors", "/DemoteMirror", "/ReadPoint"].iter().any(|call| one.0.ends_with(call))
    };
    let (own, others): (Vec<_>, _) =
        call_all(cluster, &peer.dialer, &["absent"]).into_iter().partition(is_for_peers);
    assert!(
        own.iter().any(|(.., result)| result.as_ref().is_ok_and(|reply| reply.contains("shared"))),
        "{own:?}"
    );
    assert!(own.iter().all(|(.., result)| !text_of(result).contains(NAME)), "{own:?}");
    assert_all_refused(peer.name, others);
    assert_eq!(peer.reach(cluster), Reach::default());
    assert_eq!(state(cluster), before);

    ask(cluster, "peer revoke site-b");
    // When the new roster reaches the node, it closes the peer's connections, which may cut a call.
    let is_cut = |one: &Outcome| one.2.as_ref().is_err_and(|status| status.message() == "transport error");
    until("a round of calls of which none is cut", SETTLE_DEADLINE, || {
        let (cut, ended): (Vec<_>, _) =
            call_all(cluster, &peer.dialer, &["absent"]).into_iter().partition(is_cut);
        assert_all_refused("a revoked peer", ended);
        Ok(if cut.is_empty() { Look::Done(()) } else { Look::NotYet(format!("{cut:?}")) })
    })
    .unwrap();
    let token = other.cli_json(&["peer", "token", "site-a"]).unwrap();
    ask(cluster, &format!("peer add site-b {} --replace", token["token"].as_str().unwrap()));
    sites.sync(0, "shared").unwrap();
}

#[test]
fn a_viewer_gets_no_data_and_a_tenant_no_foreign_name() {
    let cluster = start(2, Security::Secure);
    fill(&cluster);
    let viewer = cluster.create_user("viewer", &["--role", "viewer"]).unwrap();
    let tenant = cluster.create_user("web", &["--role", "tenant", "--prefix", "web-"]).unwrap();
    let s3_key = Some(S3Key::of(&cluster, "web", "web-*"));
    let before = state(&cluster);

    let seen = call_all(&cluster, &viewer.dialer(), &NAMES);
    assert!(
        seen.iter().any(|(path, _, result)| path.ends_with("/ListVolumes") && text_of(result).contains(NAME))
    );
    for (path, name, result) in seen {
        assert!(!text_of(&result).contains(DATA), "{path} of {name}: {result:?}");
    }

    let repository = cluster.directory().to_str().unwrap().to_owned() + "/backups";
    fs::create_dir(&repository).unwrap();
    let planned = cluster.cli_as(
        "viewer",
        &["backup", "create", NAME, "--repository", &repository, "--new-repository", "--dry-run"],
    );
    planned.unwrap().refused_with(&[xsan_protocol::error::Code::Denied], &[]).unwrap();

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

    let processes = cluster.processes().unwrap();
    for mut caller in
        [Caller::new("viewer", viewer.dialer()), Caller { s3_key, ..Caller::new("web", tenant.dialer()) }]
    {
        assert_eq!(caller.reach(&cluster), Reach::default(), "{}", caller.name);
    }
    assert_eq!(cluster.processes().unwrap(), processes);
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
