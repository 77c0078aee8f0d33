//! Buckets, objects and keys through the CLI and the SDK, and the SDK's examples.
//!
//! The cases of one test share a cluster, and each has buckets of its own.

use std::fs;
use std::io::Write;
use std::os::unix::fs::FileTypeExt;
use std::process::{Command, Stdio};
use std::time::Instant;

use serde_json::{Value, json};
use tokio::task::block_in_place;
use xsan_client::{Address, ControlClient, ObjectClient, Options, PutOptions};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::wait::{Look, until};

#[path = "buckets/repeats.rs"]
mod repeats;
#[path = "buckets/restores.rs"]
mod restores;
#[path = "buckets/shell.rs"]
pub mod shell;
#[path = "buckets/stores.rs"]
mod stores;
#[path = "buckets/volumes.rs"]
mod volumes;

#[path = "../../../client/examples/conflict.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod conflict_example;
#[path = "../../../client/examples/failover.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod failover_example;
#[path = "../../../client/examples/objects.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod objects_example;

fn addresses(cluster: &Cluster) -> Vec<Address> {
    cluster.nodes().iter().map(|node| node.control.into()).collect()
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap().block_on(work)
}

/// Runs `xsan-cli` at one address, with `input` in a pipe. Also returns the exact bytes of its output.
fn piped(address: impl ToString, arguments: &[&str], input: &[u8]) -> (Answer, Vec<u8>) {
    let began = Instant::now();
    let mut command = Command::new(program("xsan-cli"));
    command.env("XSAN_ADDRESS", address.to_string()).args(["--timeout", "60"]).args(arguments);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let output = std::thread::scope(|scope| {
        // A command that fails need not read its input.
        scope.spawn(move || stdin.write_all(input).is_ok());
        child.wait_with_output().unwrap()
    });
    let answer = Answer {
        line: format!("xsan-cli {}", arguments.join(" ")),
        exit_code: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        took: began.elapsed(),
    };
    (answer, output.stdout)
}

fn cli(cluster: &Cluster, arguments: &[&str]) -> Answer {
    piped(cluster.node(0).control, arguments, b"").0
}

fn done(cluster: &Cluster, arguments: &[&str]) -> Answer {
    cli(cluster, arguments).succeeded().unwrap()
}

fn cli_json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&done(cluster, &[&["--json"], arguments].concat()).stdout).unwrap()
}

/// Stores a value through a node. Returns the JSON of the reply.
fn put(cluster: &Cluster, node: usize, path: &str, data: &[u8], options: &[&str]) -> Value {
    let arguments = [&["--json", "object", "put", path, "-"], options].concat();
    let answer = piped(cluster.node(node).control, &arguments, data).0.succeeded().unwrap();
    serde_json::from_str(&answer.stdout).unwrap()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn fields<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    list.as_array().unwrap().iter().map(|item| text(&item[field])).collect()
}

/// Bytes in which every offset has other content.
fn pattern(length: usize) -> Vec<u8> {
    (0u32..).flat_map(u32::to_le_bytes).take(length).collect()
}

fn wait_for_gateways(cluster: &Cluster) {
    until("xsan-meta on every node", SETTLE_DEADLINE, || {
        let ask = |address| block_on(ControlClient::new(vec![address], Options::default()).list_gateways());
        let counts: Vec<_> =
            addresses(cluster).into_iter().map(|one| ask(one).map_or(0, |all| all.len())).collect();
        let is_complete = counts.iter().all(|count| *count == counts.len());
        Ok(if is_complete { Look::Done(()) } else { Look::NotYet(format!("{counts:?}")) })
    })
    .unwrap();
}

#[test]
fn commands_on_a_new_cluster() {
    let cluster = Cluster::start_small(3).unwrap();
    // No xsan-meta runs yet, and the command must not wait for one.
    cli(&cluster, &["object", "list", "nothing"])
        .refused_with(&[Code::BucketNotFound], &["nothing"])
        .unwrap();
    stores::nothing_is_shown_before_the_first_store(&cluster);
    shell::the_lines_of_the_manual_work_on_a_new_cluster(&cluster);
    shell::a_failed_line_decides_the_exit_code(&cluster);
    shell::volumes_take_any_bytes_at_any_offset(&cluster);
    shell::a_terminal_has_completion_and_history(&cluster);
    buckets_are_created_shown_and_deleted(&cluster);
    files_and_pipes_keep_their_bytes(&cluster);
    keys_of_objects_are_opaque(&cluster);
    a_listing_has_all_pages(&cluster);
    a_secret_is_shown_once(&cluster);
    block_on(objects_example::run(addresses(&cluster))).unwrap();
    stores::file_systems_are_created_shown_and_deleted(&cluster);
    stores::a_store_moves_to_another_policy(&cluster);
}

#[test]
fn conflicts_and_a_node_that_dies() {
    let mut cluster = Cluster::start_small(3).unwrap();
    done(&cluster, &["bucket", "create", "carts", "--conflicts", "vector"]);
    done(&cluster, &["bucket", "create", "latest"]);
    wait_for_gateways(&cluster);
    vector_keeps_both_writes_until_one_names_both(&cluster);
    timestamp_keeps_the_newer_write(&cluster);
    shell::a_write_replaces_only_values_that_the_shell_has_seen(&cluster);
    block_on(conflict_example::run(addresses(&cluster))).unwrap();
    stores::stats_and_why_know_buckets(&cluster);
    // This case injects a fault, so it is the last one.
    let all = addresses(&cluster);
    block_on(failover_example::run(all, "failover", || block_in_place(|| cluster.kill_node(0).unwrap())))
        .unwrap();
}

fn buckets_are_created_shown_and_deleted(cluster: &Cluster) {
    let created = cli_json(cluster, &["bucket", "create", "docs", "--conflicts", "vector"]);
    assert_eq!((text(&created["conflicts"]), text(&created["store"])), ("vector", "default"));
    cli(cluster, &["bucket", "create", "docs"]).refused_with(&[Code::AlreadyExists], &["docs"]).unwrap();
    cli(cluster, &["bucket", "create", "No_Name"])
        .refused_with(&[Code::InvalidArgument], &["No_Name"])
        .unwrap();
    assert!(fields(&cli_json(cluster, &["bucket", "list"]), "name").contains(&"docs"));

    put(cluster, 0, "docs/a", b"12345", &[]);
    let info = cli_json(cluster, &["bucket", "info", "docs"]);
    assert_eq!((&info["object_count"], &info["size_bytes"]), (&json!(1), &json!(5)));
    let stores = &cli_json(cluster, &["cluster", "status"])["object_stores"];
    assert_eq!(
        (fields(stores, "name"), fields(stores, "node")),
        (vec!["default"], vec![text(&info["node"])])
    );
    assert!(done(cluster, &["cluster", "status"]).stdout.contains("OBJECT STORE"));

    cli(cluster, &["bucket", "delete", "docs"]).refused_with(&[Code::BucketNotEmpty], &["docs"]).unwrap();
    done(cluster, &["object", "delete", "docs/a"]);
    cli(cluster, &["object", "delete", "docs/a"]).refused_with(&[Code::ObjectNotFound], &["docs"]).unwrap();
    done(cluster, &["bucket", "delete", "docs"]);
    cli(cluster, &["bucket", "info", "docs"]).refused_with(&[Code::BucketNotFound], &["docs"]).unwrap();
}

fn files_and_pipes_keep_their_bytes(cluster: &Cluster) {
    done(cluster, &["bucket", "create", "files"]);
    let path = |name: &str| cluster.directory().join(name).display().to_string();
    let (source, copy) = (path("source"), path("copy"));
    for length in [0, 1, 4097, (3 << 20) + 5] {
        let data = pattern(length);
        fs::write(&source, &data).unwrap();
        done(cluster, &["object", "put", "files/file", &source]);
        let (answer, output) = piped(cluster.node(0).control, &["object", "get", "files/file", "-"], b"");
        assert!(output == data && answer.stderr.is_empty(), "{length}: {}", answer.stderr);
        assert_eq!(put(cluster, 0, "files/pipe", &data, &[])["size_bytes"], length);
        done(cluster, &["object", "get", "files/pipe", &copy]);
        assert!(fs::read(&copy).unwrap() == data, "{length}");
    }
    cli(cluster, &["object", "get", "files/none", &copy])
        .refused_with(&[Code::ObjectNotFound], &["none"])
        .unwrap();
    assert!(fs::read(&copy).unwrap() == fs::read(&source).unwrap());
    for (verb, file) in
        [("put", path("missing")), ("put", path("")), ("get", path("")), ("get", path("no/file"))]
    {
        cli(cluster, &["object", verb, "files/file", &file])
            .refused_with(&[Code::FileUnusable], &[&file])
            .unwrap();
    }
    let fifo = path("fifo");
    Answer::of(Command::new("mkfifo").arg(&fifo)).unwrap().succeeded().unwrap();
    let reader = std::thread::spawn({
        let fifo = fifo.clone();
        move || fs::read(fifo).unwrap()
    });
    done(cluster, &["object", "get", "files/file", &fifo]);
    assert!(fs::metadata(&fifo).unwrap().file_type().is_fifo());
    assert!(reader.join().unwrap() == fs::read(&source).unwrap());
}

fn keys_of_objects_are_opaque(cluster: &Cluster) {
    done(cluster, &["bucket", "create", "odd"]);
    let longest = "k".repeat(1024);
    let keys = ["/a", "a", "a +%ä ", "b//a", "b/a", &longest, "x\u{1b}[2J\nforged"];
    for key in keys {
        put(cluster, 0, &format!("odd/{key}"), key.as_bytes(), &[]);
    }
    for key in keys {
        assert_eq!(done(cluster, &["object", "get", &format!("odd/{key}"), "-"]).stdout, key);
    }
    assert_eq!(fields(&cli_json(cluster, &["object", "list", "odd"]), "key"), keys);
    assert_eq!(fields(&cli_json(cluster, &["object", "list", "odd/b/"]), "key"), ["b//a", "b/a"]);
    assert_eq!(fields(&cli_json(cluster, &["object", "list", "odd", "--after", &longest]), "key"), keys[6..]);
    assert_eq!(cli_json(cluster, &["object", "list", "odd/z"]), json!([]));
    let foreign = format!("odd/{}", keys[6]);
    for arguments in [["list", "odd"], ["info", &foreign], ["delete", &foreign], ["info", &foreign]] {
        let answer = cli(cluster, &[&["object"], &arguments[..]].concat());
        let shown = answer.stdout + &answer.stderr;
        assert!(
            shown.contains("forged") && !shown.contains('\u{1b}') && !shown.contains("\nforged"),
            "{shown}"
        );
    }
    let too_long = format!("odd/{longest}k");
    cli(cluster, &["object", "put", &too_long, "-"])
        .refused_with(&[Code::InvalidArgument], &["1025"])
        .unwrap();
    assert_eq!(cli(cluster, &["object", "info", "odd"]).exit_code, Some(2));
}

fn a_listing_has_all_pages(cluster: &Cluster) {
    done(cluster, &["bucket", "create", "many"]);
    let keys: Vec<_> = (0..1003).map(|number| format!("{number:04}")).collect();
    let control =
        ControlClient::new(addresses(cluster), Options { deadline: SETTLE_DEADLINE, ..Options::default() });
    let bucket = ObjectClient::new(&control).bucket("many");
    block_on(async {
        let mut writers = tokio::task::JoinSet::new();
        for keys in keys.chunks(32).map(<[String]>::to_vec) {
            let bucket = bucket.clone();
            writers.spawn(async move {
                for key in keys {
                    bucket.put(&key, "", &PutOptions::default()).await.unwrap();
                }
            });
        }
        writers.join_all().await;
    });
    assert_eq!(fields(&cli_json(cluster, &["object", "list", "many"]), "key"), keys);
    assert_eq!(
        fields(&cli_json(cluster, &["object", "list", "many", "--limit", "1001"]), "key"),
        keys[..1001]
    );
    assert_eq!(done(cluster, &["object", "list", "many"]).stdout.lines().count(), 1 + keys.len());
}

fn a_secret_is_shown_once(cluster: &Cluster) {
    let key = cli_json(cluster, &["key", "create", "backup", "--buckets", "photos*,logs"]);
    let (access_key, secret) = (text(&key["access_key"]), text(&key["secret_key"]));
    assert!(secret.len() >= 20 && text(&key["endpoint"]).starts_with("http://"), "{key}");
    assert_eq!(key["buckets"], json!(["photos*", "logs"]));
    for arguments in [&["key", "list"][..], &["--json", "key", "list"]] {
        let shown = done(cluster, arguments).stdout;
        assert!(shown.contains(access_key) && !shown.contains(secret), "{shown}");
    }
    cli(cluster, &["key", "create", "backup"]).refused_with(&[Code::AlreadyExists], &["backup"]).unwrap();
    done(cluster, &["key", "delete", "backup"]);
    cli(cluster, &["key", "delete", "backup"]).refused_with(&[Code::NotFound], &["backup"]).unwrap();
    assert_eq!(cli_json(cluster, &["key", "list"]), json!([]));
}

/// Two clients that saw one version both write, each through a node of its own. Returns the key afterwards.
fn write_twice(cluster: &Cluster, path: &str, nodes: [usize; 2]) -> Value {
    let first = put(cluster, 0, path, b"first", &[]);
    for (node, client) in nodes.into_iter().zip(["anna", "ben"]) {
        put(
            cluster,
            node,
            path,
            client.as_bytes(),
            &["--seen", text(&first["version"]), "--client-id", client],
        );
    }
    cli_json(cluster, &["object", "info", path])
}

fn vector_keeps_both_writes_until_one_names_both(cluster: &Cluster) {
    // Through one node, plain version vectors would miss the conflict.
    for (path, nodes) in [("carts/apart", [1, 2]), ("carts/together", [0, 0])] {
        let both = write_twice(cluster, path, nodes);
        assert_eq!(fields(&both["siblings"], "client_id"), ["ben", "anna"]);
        let newest = done(cluster, &["object", "get", path, "-"]);
        assert!(newest.stdout == "ben" && newest.stderr.contains("2 siblings"), "{newest:?}");
        let [of_ben, of_anna] = fields(&both["siblings"], "version")[..] else { panic!("{both}") };
        assert_eq!(done(cluster, &["object", "get", path, "-", "--version", of_anna]).stdout, "anna");

        let one_named = put(cluster, 1, path, b"carl", &["--seen", of_ben, "--client-id", "carl"]);
        assert_eq!(fields(&one_named["siblings"], "client_id"), ["carl", "anna"]);
        let replaced = cli(cluster, &["object", "get", path, "-", "--version", of_ben]);
        replaced.refused_with(&[Code::VersionNotFound], &[]).unwrap();
        let merged =
            put(cluster, 2, path, b"all", &["--seen", text(&one_named["version"]), "--client-id", "dora"]);
        assert_eq!(fields(&merged["siblings"], "client_id"), ["dora"]);

        put(cluster, 0, path, b"unseen", &["--client-id", "eve"]);
        let left = cli_json(cluster, &["object", "delete", path, "--seen", text(&merged["version"])]);
        assert_eq!(fields(&left["siblings"], "client_id"), ["eve"]);
    }
    let wrong = cli(cluster, &["object", "put", "carts/apart", "-", "--seen", "yesterday"]);
    wrong.refused_with(&[Code::InvalidArgument], &[]).unwrap();
}

fn timestamp_keeps_the_newer_write(cluster: &Cluster) {
    assert_eq!(fields(&write_twice(cluster, "latest/a", [1, 2])["siblings"], "client_id"), ["ben"]);
    let newest = done(cluster, &["object", "get", "latest/a", "-"]);
    assert_eq!((newest.stdout.as_str(), newest.stderr.as_str()), ("ben", ""));
}
