//! Compares the complete output of the commands, as the user sees it.

use std::time::Duration;

use clap::{CommandFactory, Parser};
use xsan_client::view::cluster::StatusView;
use xsan_client::view::health::{EventsView, FindingView, severity};
use xsan_client::view::node::{NodeView, PlanView};
use xsan_client::view::volume::{InfoView, VolumeView, list_json};
use xsan_client::{ControlClient, view};
use xsan_protocol::health::Check;
use xsan_protocol::proto::{
    ClusterStatusReply, ErrorDetail, Event, Finding, GroupCounts, ListEventsReply, NodePlan, NodeStatus,
    Volume,
};

use super::volume::VolumeCommand;
use super::*;
use crate::sample;

fn lines(text: &str) -> Vec<&str> {
    text.lines().collect()
}

fn parse(command: &str) -> Result<Args, clap::Error> {
    Args::try_parse_from(["xsan-cli"].into_iter().chain(command.split_whitespace()))
}

#[test]
fn cluster_status_shows_health_nodes_and_warnings() {
    let shown = cluster::show::cluster_status(&sample::cluster_status());
    assert_eq!(
        lines(&shown),
        [
            "Cluster  xsan-cluster-001",
            "Health   degraded: 256 of 256 groups lack replicas; one more failure stops the I/O of 256",
            "Nodes    2 of 3 up, 1 down, 3 voters",
            "Leader   node-001 (term 3, map version 42)",
            "Volumes  1",
            "Space    4.19 GiB of 24 GiB used (17 %)",
            "Groups   256: 256 degraded, 12 resyncing, 256 at risk",
            "Resync   12 MiB moved, 100 MiB left, 10 MiB/s, 10.0 s to go",
            "Rebuild  600 s after a node went down (down-out-interval)",
            "Access   open to anyone who reaches a node; run xsan-cli cluster secure",
            "",
            "NODE      ID  STATE        ADDRESS         DOMAIN  PRIMARY  REPLICAS  CATCHING UP  RAW USED  CAPACITY",
            "node-001   1  up (leader)  127.0.0.1:8080  rack-1      128       256            0  1.40 GiB     8 GiB",
            "node-002   2  up           127.0.0.2:8080  rack-1      128       256            0  1.40 GiB     8 GiB",
            "node-003   3  down         127.0.0.3:8080  rack-2        0         0          256  1.40 GiB     8 GiB",
            "",
            "warning NODE_DOWN: node node-003: no beat for 42 s",
            "warning GROUPS_DEGRADED: groups: 256 of 256 groups have fewer live replicas than configured",
        ]
    );
}

#[test]
fn cluster_status_limits_the_number_of_findings() {
    let damage = sample::finding(Check::ScrubErrors, "group 1.7", "1 pages cannot be repaired");
    let status = ClusterStatusReply { findings: vec![damage; 256], ..sample::cluster_status() };
    let shown = cluster::show::cluster_status(&status);
    assert_eq!(shown.matches("error SCRUB_ERRORS: group 1.7: ").count(), 10);
    assert_eq!(lines(&shown).last(), Some(&"246 more: xsan-cli health"));
}

#[test]
fn health_shows_the_worst_state() {
    let groups = |degraded, inactive, resyncing| GroupCounts {
        total: 256,
        degraded,
        inactive,
        resyncing,
        ..GroupCounts::default()
    };
    let shown = |groups: GroupCounts| {
        let status = ClusterStatusReply { groups: Some(groups), ..ClusterStatusReply::default() };
        lines(&cluster::show::cluster_status(&status))[1].to_owned()
    };
    assert_eq!(
        shown(groups(9, 1, 9)),
        "Health   inactive: 1 of 256 groups without enough replicas, so their I/O has stopped"
    );
    assert_eq!(
        shown(groups(9, 0, 9)),
        "Health   degraded: 9 of 256 groups lack replicas, but all I/O continues"
    );
    assert_eq!(shown(groups(0, 0, 9)), "Health   resyncing: 9 of 256 groups bring a replica up to date");
    assert_eq!(shown(groups(0, 0, 0)), "Health   healthy: every replica is up to date");
    assert_eq!(shown(GroupCounts::default()), "Health   healthy: no volumes yet");
}

/// `cluster status` reported a cluster with full stores or a node down as healthy.
#[test]
fn cluster_status_says_healthy_only_where_health_finds_no_warning() {
    let whole = GroupCounts { total: 256, healthy: 256, ..GroupCounts::default() };
    let degraded = GroupCounts { total: 256, healthy: 247, degraded: 9, ..GroupCounts::default() };
    let resyncing = GroupCounts { resyncing: 9, ..whole };
    let (info, warning) = (Check::NodeLeaving, Check::NodeDown);
    for (groups, checks, word, severity, sentence) in [
        (whole, vec![], "healthy", "info", "healthy: every replica is up to date"),
        (whole, vec![info], "healthy", "info", "healthy: every replica is up to date"),
        (whole, vec![warning, info], "warning", "warning", "warning: NODE_DOWN"),
        (resyncing, vec![warning], "warning", "warning", "warning: NODE_DOWN"),
        (
            whole,
            vec![Check::NoLeader, Check::StoreFull, Check::StoreFull, warning],
            "error",
            "error",
            "error: NO_LEADER, STORE_FULL",
        ),
        (
            degraded,
            vec![Check::StoreFull, Check::GroupsDegraded],
            "degraded",
            "error",
            "degraded: 9 of 256 groups lack replicas; error: STORE_FULL",
        ),
    ] {
        let findings = checks.iter().map(|check| sample::finding(*check, "it", "is so")).collect();
        let status = ClusterStatusReply { groups: Some(groups), findings, ..ClusterStatusReply::default() };
        let shown = cluster::show::cluster_status(&status);
        assert_eq!(lines(&shown)[1], format!("Health   {sentence}"));
        assert_eq!(shown.contains("healthy"), word == "healthy", "{shown}");
        let value = view::value(StatusView::of(&status));
        assert_eq!((&value["health"], &value["severity"]), (&word.into(), &severity.into()));
    }
}

#[test]
fn a_store_is_ok_only_where_health_finds_nothing_wrong_with_it() {
    let shown = |change: &dyn Fn(&mut NodeStatus)| {
        let mut status = sample::node_status(1);
        change(&mut status);
        let text = node::show::node(&status, false);
        let cells: Vec<String> = lines(&text)[13].split("  ").map(|cell| cell.trim().to_owned()).collect();
        (cells.into_iter().filter(|cell| !cell.is_empty()).nth(4), lines(&text)[1][16..].to_owned())
    };
    let is = |word: &str, node: &str| (Some(word.to_owned()), node.to_owned());
    let fill = |status: &mut NodeStatus, percent| {
        status.stores[0].used_bytes = status.stores[0].capacity_bytes / 100 * percent;
    };
    assert_eq!(shown(&|_| {}), is("ok", "up (leader)"));
    assert_eq!(shown(&|status| fill(status, 90)), is("nearly full", "up (leader)"));
    assert_eq!(shown(&|status| fill(status, 98)), is("full", "up, store full (leader)"));
    assert_eq!(shown(&|status| status.stores[0].checksum_errors = 1), is("errors", "up (leader)"));
    assert_eq!(shown(&|status| status.stores[0].failed = true), is("failed", "up, store failed (leader)"));
    assert_eq!(shown(&|status| status.used_bytes = None), is("?", "up (leader)"), "the node does not answer");
}

#[test]
fn a_resize_names_the_nodes_with_open_clients() {
    let (volume, nodes) = (sample::volume(), sample::map().nodes);
    assert_eq!(
        volume::show::new_size_note(&volume, &nodes),
        "Clients on node-002 see the new size only after they connect again.\n\
         Guests of libvirt get it now if their disk is raw. Enlarge other formats with virsh blockresize.\n"
    );
    assert!(volume::show::new_size_note(&volume, &[]).contains("on node 2 see"), "the map is unknown");
    let closed = Volume { attached_nodes: vec![], ..volume };
    assert_eq!(volume::show::new_size_note(&closed, &nodes), "");
}

#[test]
fn node_info_shows_addresses_and_stores() {
    let shown = node::show::node(&sample::node_status(2), false);
    assert_eq!(
        lines(&shown),
        [
            "Node            node-002 (number 2)",
            "State           up",
            "Last heartbeat  120 ms ago",
            "Voter           yes",
            "Failure domain  rack-1",
            "Control plane   127.0.0.2:8080",
            "Data plane      127.0.0.2:9100, 127.0.0.2:9101",
            "NBD             nbd://127.0.0.2:10809",
            "Groups          primary of 128, replica of 256",
            "Space           1.40 GiB of 8 GiB used (17 %)",
            "Release         0.1.0",
            "",
            "STORE             DEVICE                          CACHE         MEDIA  STATE   RAW USED  CAPACITY  JOURNAL  WRITE P99 µs  CHECKSUM ERRORS  REPAIRED PAGES  WRITE CACHE",
            "0123456789abcdef  /var/lib/xsan/data/store-0.img  /dev/nvme0n1  ssd    errors  1.40 GiB     8 GiB     29 %           180                1               1  volatile",
        ]
    );
}

#[test]
fn volumes_are_listed_and_described() {
    let shown = volume::show::volumes(&[sample::volume_status()]);
    assert_eq!(
        lines(&shown),
        [
            "VOLUME    SIZE  REPLICAS  STATE     ATTACHED  POLICY   USED  GUESTS",
            "vm-1    100 GB         3  degraded  node-002  -       3 GiB  web-7",
        ]
    );
    assert!(volume::show::volumes(&[]).contains("xsan-cli volume create"));
    let shown = volume::show::volume(&sample::volume_status(), &sample::map(), 3);
    assert_eq!(
        lines(&shown),
        [
            "Volume      vm-1 (number 1)",
            "State       degraded",
            "Size        100 GB (100000000000 bytes)",
            "Replicas    3, I/O needs 2",
            "Durability  on-flush",
            "Policy      none",
            "Limits      5000 operations/s (10000 after a pause), 200 MB/s",
            "Access      any client",
            "Created     2026-11-21 04:30:00 UTC",
            "Attached    node-002",
            "Used        3 GiB in each replica",
            "Held by     web-7 at node-002 (exclusive)",
            "Locked by   node-002",
            "Open at     nbd://127.0.0.1:10809/vm-1",
            "            nbd://127.0.0.2:10809/vm-1",
            "            nbd://127.0.0.3:10809/vm-1",
        ]
    );
}

#[test]
fn a_change_shows_one_address_and_the_parent_of_a_pool_none() {
    let mut status = sample::volume_status();
    let shown = volume::show::volume(&status, &sample::map(), 1);
    assert!(shown.ends_with("Open at     nbd://127.0.0.1:10809/vm-1 (or at any other node)\n"), "{shown}");
    status.volume.get_or_insert_default().libvirt_pool = "vms".into();
    assert!(!volume::show::volume(&status, &sample::map(), 3).contains("nbd://"));
}

/// The volume was created, but a later request failed. The command reported a failure of the whole change.
#[tokio::test]
async fn a_successful_change_is_reported_even_if_the_cluster_stops_answering() {
    let deadline = Duration::from_millis(50);
    let options = xsan_client::Options {
        connect_timeout: deadline,
        attempt_timeout: deadline,
        deadline,
        unreachable_deadline: deadline,
    };
    let dead = std::net::TcpListener::bind("127.0.0.1:0").and_then(|l| l.local_addr()).expect("a port");
    let client = ControlClient::new(vec![dead.into()], options);
    let shown = volume::describe_changed(&client, &sample::volume(), false, "created").await;
    assert_eq!(
        lines(&shown),
        [
            "volume vm-1 created",
            "",
            "Volume      vm-1 (number 1)",
            "Size        100 GB (100000000000 bytes)",
            "Durability  on-flush",
            "Policy      none",
            "Limits      5000 operations/s (10000 after a pause), 200 MB/s",
            "Access      any client",
            "Created     2026-11-21 04:30:00 UTC",
        ]
    );
    let shown = volume::describe_changed(&client, &sample::volume(), true, "resized").await;
    let value: serde_json::Value = serde_json::from_str(&shown).expect("JSON");
    assert_eq!((&value["name"], &value["size_bytes"]), (&"vm-1".into(), &100_000_000_000u64.into()));
    assert_eq!((&value["state"], &value["nbd"]), (&serde_json::Value::Null, &serde_json::Value::Null));
}

#[test]
fn the_problem_of_a_store_is_shown() {
    let mut status = sample::node_status(2);
    assert_eq!(view::value(NodeView::of(&status))["stores"][0]["problem"], serde_json::Value::Null);
    status.stores[0].problem = "cannot be opened: neither checkpoint is valid".into();
    let shown = node::show::node(&status, false);
    assert_eq!(
        lines(&shown)[14..],
        ["", "warning: /var/lib/xsan/data/store-0.img cannot be opened: neither checkpoint is valid"]
    );
    assert_eq!(view::value(NodeView::of(&status))["stores"][0]["problem"], status.stores[0].problem);
}

#[test]
fn json_has_numbers_for_sizes_and_text_for_ids() {
    let value = view::value(StatusView::of(&sample::cluster_status()));
    assert_eq!(value["health"], "degraded");
    assert_eq!(value["leader"], "node-001");
    assert_eq!(
        view::value(StatusView::of(&ClusterStatusReply::default()))["leader"],
        serde_json::Value::Null
    );
    assert_eq!(value["groups"]["degraded"], 256);
    assert_eq!(value["resync"]["moved_bytes"], 12 << 20);
    assert_eq!(value["nodes"][1]["stores"][0]["id"], "0123456789abcdef");
    assert_eq!(value["nodes"][2]["state"], "down");
    let value = view::value(InfoView::of(&sample::volume_status(), &sample::map()));
    assert_eq!(value["size_bytes"], 100_000_000_000u64);
    assert_eq!(value["durability"], "on-flush");
    assert_eq!(value["nbd"][1], "nbd://127.0.0.2:10809/vm-1");
    assert_eq!(list_json(&[]), "[]");
    let volumes = [sample::volume_status()];
    assert_eq!(list_json(&volumes), view::json([VolumeView::of(&volumes[0])]), "the fields are sorted");
}

#[test]
fn volume_create_accepts_sizes_with_units() {
    let args = parse("volume create --name vm-1 --size 100GB --replica-count 3").expect("valid");
    let Command::Volume { command: VolumeCommand::Create(options) } = args.command else {
        panic!("{args:?}")
    };
    assert_eq!((options.name.get(), options.size.0), ("vm-1", 100_000_000_000));
    assert_eq!((options.properties.replica_count, options.properties.durability), (Some(3), None));
}

/// qemu-img accepts `10G`, but XSAN reported "an unknown unit". It refused `1.1GiB` too.
#[test]
fn every_option_accepts_the_sizes_of_qemu() {
    let volume = |size: &str| match parse(&format!("volume create a --size {size}")).expect(size).command {
        Command::Volume { command: VolumeCommand::Create(options) } => options.size.0,
        other => panic!("{other:?}"),
    };
    assert_eq!(volume("10G"), 10 << 30);
    // Sizes are rounded up to whole sectors.
    assert_eq!([volume("1.5GB"), volume("1.1Gi"), volume("1000")], [1_500_000_256, 1_181_116_416, 1024]);
    for command in [
        "volume create a --size 64M",
        "volume resize a --size 1.5G",
        "cluster set scrub-rate 50M",
        "cluster set scrub-rate 50MB/s",
        "node join --dry-run --capacity 4T",
    ] {
        parse(command).expect(command);
    }
}

#[test]
fn names_are_accepted_with_and_without_the_option() {
    for command in [
        "volume info vm-1",
        "volume info --name vm-1",
        "volume delete vm-1 --yes",
        "volume delete -y --name vm-1",
    ] {
        let args = parse(command).expect(command);
        match args.command {
            Command::Volume {
                command: VolumeCommand::Info { name } | VolumeCommand::Delete { name, .. },
            } => {
                assert_eq!(name.get(), "vm-1");
            }
            other => panic!("{other:?}"),
        }
    }
    parse("volume qos vm-1").expect_err("no limit");
    parse("volume info").expect_err("no name");
    parse("volume info a --name b").expect_err("two names");
}

#[test]
fn connection_options_are_accepted_before_and_after_the_command() {
    let args = parse("--address 127.0.0.3:8080 cluster status --json").expect("valid");
    assert_eq!(args.connection.address[0].to_string(), "127.0.0.3:8080");
    assert!(args.connection.json);
    let args = parse("cluster status --address 10.0.0.1,10.0.0.2:81").expect("valid");
    let shown: Vec<_> = args.connection.address.iter().map(ToString::to_string).collect();
    assert_eq!(shown, ["10.0.0.1:8080", "10.0.0.2:81"]);
}

#[test]
fn wrong_usage_has_exit_code_2_and_a_message() {
    for (command, expected) in [
        ("volume create --name a", "--size"),
        ("volume create --name a --size 10X", "'10X' for '--size <SIZE>': has an unknown unit; write 100GB"),
        ("volume create --name a --size 1,5GB", "has a comma"),
        ("volume create --name a --size 0", "is not more than 0"),
        ("volume resize a --size -5GB", "is not more than 0"),
        ("volume create --name a --size 2PB", "is more than 1 PiB, the largest volume"),
        ("volume create --name a --size 100", "has no unit; write 100GB or 100GiB"),
        ("volume create --name a --size 1GB --replica-count 6", "6 is not in 1..=5"),
        ("volume create --name a --size 1GB --replica-count 0", "0 is not in 1..=5"),
        ("--address http://x cluster status", "is not an address; write HOST or HOST:PORT"),
        ("--timeout 0 cluster status", "0 is not in 1..=3600"),
        ("volumes list", "unrecognized subcommand"),
        ("cluster set scrub-interval 5", "is not a whole number of s, min, h or d"),
        ("cluster set scrub-interval d", "is not a whole number of s, min, h or d"),
        ("cluster set scrub-interval 0s", "is not more than 0"),
        ("cluster set scrub-interval 99999999999999999999d", "is too long"),
    ] {
        let error = parse(command).expect_err(command);
        assert_eq!(error.exit_code(), 2, "{command}");
        assert!(error.to_string().contains(expected), "{command}: {error}");
    }
}

#[test]
fn help_has_examples_and_exit_codes() {
    let help = Args::command().render_long_help().to_string();
    assert!(help.contains("xsan-cli volume create --name vm-1 --size 100GB --replica-count 3"));
    assert!(help.contains("3  no node answers at any address"));
    Args::command().debug_assert();
}

/// Returns the commands without an example in their help.
fn without_example(command: &clap::Command, path: &str) -> Vec<String> {
    let path = format!("{path} {}", command.get_name());
    if command.has_subcommands() {
        return command.get_subcommands().flat_map(|command| without_example(command, &path)).collect();
    }
    let help = command.get_after_long_help().or(command.get_after_help());
    let text = help.map(ToString::to_string).unwrap_or_default();
    // Global options may come before the command.
    let words: Vec<&str> = path.split_whitespace().collect();
    let shown = text.lines().any(|line| {
        let rest = line.trim_start().strip_prefix(words[0]).map(|rest| rest.replace(" --json", ""));
        rest.is_some_and(|rest| {
            format!("{rest} ").starts_with(&format!(" {} ", words[1..].join(" ")).replace("  ", " "))
        })
    });
    if shown { Vec::new() } else { vec![path.trim().to_owned()] }
}

/// README.md and docs/operations promise an example for every command.
#[test]
fn every_command_has_an_example() {
    let programs = [Args::command(), crate::debug::Args::command(), xsan_node::Args::command()];
    let missing: Vec<String> = programs.iter().flat_map(|program| without_example(program, "")).collect();
    assert!(missing.is_empty(), "no example in the help of: {missing:?}");
}

#[test]
fn completion_knows_the_commands() {
    let script = completion::<Args>(clap_complete::Shell::Bash, "xsan-cli");
    assert!(script.contains("volume") && script.contains("--replica-count"));
}

#[test]
fn maintenance_and_removal_are_shown_in_every_list() {
    let leaving = NodeStatus { leaving: true, ..sample::node_status(2) };
    let resting = NodeStatus { maintenance: true, ..sample::node_status(3) };
    let lost = NodeStatus { leaving: true, lost: true, ..sample::node_status(3) };
    let shown = node::show::nodes(&[sample::node_status(1), leaving.clone(), resting.clone(), lost]);
    let states: Vec<_> =
        lines(&shown)[1..].iter().map(|line| line[14..].split("  ").next().expect("a state")).collect();
    assert_eq!(states, ["up (leader)", "up, leaving", "down, maintenance", "down, given up"]);
    let status = ClusterStatusReply { nodes: vec![leaving, resting.clone()], ..sample::cluster_status() };
    let shown = cluster::show::cluster_status(&status);
    assert_eq!(lines(&shown)[2], "Nodes    1 of 2 up, 1 down, 1 in maintenance, 1 leaving, 2 voters");
    assert_eq!(view::value(NodeView::of(&resting))["maintenance"], true);
    assert_eq!(view::value(StatusView::of(&status))["settings"]["down_out_interval_ms"], 600_000);
    assert_eq!(view::value(StatusView::of(&status))["resync"]["left_ms"], 10_000);
}

fn plan() -> NodePlan {
    NodePlan {
        node: 4,
        name: "node-004".into(),
        groups: 192,
        primary_groups: 64,
        moves: 192,
        bytes_to_move: 3 << 30,
        bytes_per_second: 100 << 20,
        ..NodePlan::default()
    }
}

#[test]
fn a_dry_run_shows_moves_time_risk_and_result() {
    assert_eq!(
        lines(&node::show::plan(&plan())),
        [
            "Node     node-004",
            "Groups   replica of 192, primary of 64",
            "Moves    192 replicas and 3 GiB to move, 30.7 s at 100 MiB/s (assumed)",
            "Risk     none",
            "Result   would be accepted",
            "Changed  nothing: dry run",
        ]
    );
    assert!(!node::show::plan(&NodePlan { node: 0, ..plan() }).contains("Groups"), "a node that would join");
    let detail = ErrorDetail { code: 112, object: "node node-004".into(), message: "no room".into() };
    let refused = NodePlan { refusal: Some(detail), groups_at_risk: 1, ..plan() };
    let shown = node::show::plan(&refused);
    assert_eq!(
        lines(&shown)[3..5],
        [
            "Risk     one more failure stops the I/O of 1 group",
            "Result   would be refused, error 112: no room"
        ]
    );
    let lost = NodePlan { groups_lost: vec![7, 8], volumes_lost: vec!["vm-1".into()], ..plan() };
    let shown = node::show::plan(&lost);
    assert_eq!(
        lines(&shown)[3],
        "Risk     LOST: the only copy of 2 groups; parts of vm-1 will read as zeros or as older data"
    );
    assert_eq!(view::value(PlanView::of(&lost, true))["groups_lost"][1], 8);
    // A script may power off a node after a successful dry run, so a refusal must change the exit code.
    assert_eq!(node::dry_run(&refused, true).exit_code, 1);
    assert_eq!(node::dry_run(&plan(), false).exit_code, 0);
}

/// When a host died, a monitoring program saw the errors of its bad disk fall to 0.
#[test]
fn unknown_values_of_a_silent_node_are_not_shown_as_zero() {
    let silent = NodeStatus { used_bytes: None, ..sample::node_status(2) };
    let value = view::value(NodeView::of(&silent));
    assert_eq!(
        (&value["stores"][0]["checksum_errors"], &value["stores"][0]["capacity_bytes"]),
        (&serde_json::Value::Null, &(8u64 << 30).into())
    );
    let shown = node::show::node(&silent, false);
    let row = shown.lines().last().expect("the last line is a store");
    assert_eq!(row.split_whitespace().filter(|word| *word == "?").count(), 6, "{row}");
}

#[test]
fn findings_are_listed_and_the_highest_severity_is_the_exit_code() {
    let finding = |code: &str, severity: &str| Finding {
        code: code.into(),
        severity: severity.into(),
        object: "node node-003".into(),
        message: "no beat for 42 s".into(),
        remedy: "start it".into(),
    };
    let found = [finding("NODE_DOWN", "warning"), finding("NODE_LEAVING", "info")];
    assert_eq!(
        lines(&health::findings(&found)),
        [
            "SEVERITY  CODE          OBJECT         MESSAGE",
            "warning   NODE_DOWN     node node-003  no beat for 42 s; start it",
            "info      NODE_LEAVING  node node-003  no beat for 42 s; start it",
        ]
    );
    assert_eq!(health::findings(&vec![found[0].clone(); 3]).matches("start it").count(), 1);
    assert_eq!(health::findings(&[]), "healthy: no findings\n");
    assert_eq!(severity(&[]) as u8, 0);
    assert_eq!(severity(&found[1..]) as u8, 0);
    assert_eq!(severity(&found) as u8, 1);
    assert_eq!(severity(&[finding("X", "error")]) as u8, 2);
    assert_eq!(severity(&[finding("X", "of the future")]) as u8, 2);
    assert_eq!(view::value(FindingView::of(&found[0]))["code"], "NODE_DOWN");
}

#[test]
fn events_are_listed_with_their_times() {
    let event = Event {
        unix_ms: 1_795_235_400_000,
        kind: "node-down".into(),
        object: "node node-003".into(),
        message: "node node-003 is down: it has no lease".into(),
        seen_by: "node-001".into(),
    };
    let silent_nodes = vec!["node-003".into()];
    let reply = ListEventsReply { silent_nodes, events: vec![event], left_out: 40 };
    let shown = health::events(&reply);
    assert_eq!(
        lines(&shown)[1..],
        [
            "2026-11-21 04:30:00 UTC  node-down  node-001  node node-003 is down: it has no lease",
            "note: node node-003 does not answer; its events are missing",
            "note: 40 older events are only in the logs of the nodes",
        ]
    );
    let shown = view::value(EventsView::of(&reply));
    assert_eq!(
        (&shown["events"][0]["event"], &shown["silent_nodes"][0]),
        (&"node-down".into(), &"node-003".into())
    );
    assert_eq!(health::events(&ListEventsReply::default()), "no events\n");
}

#[test]
fn documented_commands_are_accepted() {
    for command in [
        "node maintenance node-003 on --dry-run",
        "node join --dry-run --capacity 4TiB --failure-domain rack-2",
        "node maintenance node-003 off",
        "node remove node-004 --wait --yes",
        "node remove --cancel node-004",
        "node remove node-004 --force",
        "cluster set down-out-interval 600s",
        "cluster set down-out-interval 10min",
        "cluster set scrub-interval off",
        "cluster set deep-scrub-interval 7d",
        "cluster set scrub-rate 50MiB",
        "scrub start",
        "scrub start --deep --group 1.17",
        "scrub start --deep --volume vm-1",
        "scrub status --json",
        "scrub stop",
        "guest list",
        "guest status web-7",
        "volume show vm-1",
        "mirror create web --vm web-1 --to site-b",
        "policy delete gold --yes --if-present",
        "volume resize vm-1 --size +10G",
        "health --json",
        "events --json",
    ] {
        parse(command).expect(command);
    }
    for command in [
        "node maintenance node-003",
        "node maintenance node-003 perhaps",
        "node remove node-004 --cancel --force",
        "node remove node-004 --wait --dry-run",
        "cluster set down-out-interval 600",
        "cluster set down-out-interval 0s",
        "cluster set down-out-interval s",
        "cluster set down-out-interval off",
        "cluster set scrub-rate fast",
        "scrub start --group 1.17 --volume vm-1",
        "scrub start --group 1.x",
        "volume create a --size +10G",
        "peer add a TOKEN --replace --if-absent",
    ] {
        assert_eq!(parse(command).expect_err(command).exit_code(), 2, "{command}");
    }
}
