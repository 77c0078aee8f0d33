//! Checks the message for each kind of wrong field, and that `node.json` survives a round trip.

use xsan_formats::error::Code;

use super::*;

fn parse(text: &str) -> Result<NodeConfig, FieldError> {
    match NodeConfig::decode_file(Path::new("node.conf"), text.as_bytes()) {
        Ok(config) => Ok(config),
        Err(ConfigError::Field { source, .. }) => Err(source),
        Err(error) => panic!("the test's JSON is well formed: {error}"),
    }
}

fn warnings(text: &str) -> Vec<String> {
    let cluster = NodeConfig::default().cluster;
    decode_over(Path::new("node.conf"), text.as_bytes(), cluster).expect(text).1
}

/// Returns a valid node with the fields of `text`.
fn node(text: &str) -> Result<NodeConfig, FieldError> {
    let mut config = parse(text)?;
    if config.cluster.cluster_id.is_empty() {
        config.cluster.cluster_id = "xsan-cluster-001".into();
    }
    if config.cluster.node_id.is_empty() {
        config.cluster.node_id = "node-001".into();
    }
    config.validate().map(|()| config)
}

#[test]
fn an_empty_file_is_valid() {
    let config = node("{}").expect("the defaults are valid");
    assert_eq!(config.cluster.control_address().to_string(), "127.0.0.1:8080");
    assert_eq!(config.storage.block_size, 4 << 20);
    assert_eq!(config.dataplane.memory_bytes(2), 128 << 20);
    assert_eq!(config.dataplane.shard_count(), None);
    assert_eq!(config.logging.level, Level::Info);
}

#[test]
fn the_example_of_the_manual_is_valid() {
    let config = node(
        r#"{"cluster": {"cluster_id": "xsan-cluster-001", "node_id": "node-001", "bind_ip": "192.168.1.10",
              "bind_port": 8080, "data_dir": "/var/lib/xsan", "failure_domain": "rack-1"},
            "storage": {"devices": [{"path": "/dev/nvme0n1", "type": "ssd", "role": "cache"},
                                    {"path": "/dev/sda", "type": "hdd", "role": "capacity"}],
              "block_size": 4194304, "default_replica_count": 2},
            "network": {"heartbeat_interval": 250, "election_timeout": 1000, "max_connections": 1000},
            "dataplane": {"cores": "0-3", "numa": "auto", "memory": "2GiB", "port": 9100, "nbd_port": 10809},
            "logging": {"level": "info", "file": "/var/log/xsan/node.log", "max_size": "100MB", "max_files": 10}}"#,
    )
    .expect("the example is valid");
    assert_eq!(config.storage.devices[0].role, Role::Cache);
    assert_eq!(config.storage.devices[1].media, Media::Hdd);
    assert_eq!(config.dataplane.shard_count(), Some(4));
    assert_eq!(config.dataplane.memory_bytes(4), 2 << 30);
    assert_eq!(config.logging.max_size, 100_000_000);
}

#[test]
fn every_wrong_field_is_reported_with_its_path() {
    let table = [
        (r#"[]"#, "the whole file: [] is not an object"),
        (
            r#"{"clutser": {}}"#,
            "clutser: unknown field; known here: cluster, storage, network, dataplane, metadata, web, logging",
        ),
        (r#"{"metadata": {"s3_port": 9001}}"#, "metadata.s3_port: 9001 is also metadata.port"),
        (r#"{"metadata": {"s3_domains": ["a:80"]}}"#, "metadata.s3_domains: \"a:80\" is not a domain"),
        (r#"{"cluster": 3}"#, "cluster: 3 is not an object"),
        (r#"{"cluster": {"cluster_id": 1.5}}"#, "cluster.cluster_id: 1.5 is not a string"),
        (r#"{"cluster": {"cluster_id": "a b"}}"#, "cluster.cluster_id: \"a b\" contains ' '"),
        (r#"{"cluster": {"node_id": "-n"}}"#, "cluster.node_id: \"-n\" does not begin with"),
        (r#"{"cluster": {"bind_ip": "host"}}"#, "cluster.bind_ip: \"host\" is not an IP address"),
        (
            r#"{"cluster": {"bind_ip": "0.0.0.0"}}"#,
            "cluster.bind_ip: \"0.0.0.0\" is not an address that other",
        ),
        (r#"{"cluster": {"bind_port": 0}}"#, "cluster.bind_port: 0 is not a whole number from 1 to 65535"),
        (
            r#"{"cluster": {"bind_port": 65536}}"#,
            "cluster.bind_port: 65536 is not a whole number from 1 to 65535",
        ),
        (r#"{"cluster": {"bind_port": "http"}}"#, "cluster.bind_port: \"http\" is not a whole number"),
        (r#"{"cluster": {"data_dir": "xsan"}}"#, "cluster.data_dir: \"xsan\" is not an absolute path"),
        (r#"{"cluster": {"failure_domain": "rack 1"}}"#, "cluster.failure_domain: \"rack 1\" contains"),
        (r#"{"storage": {"devices": {}}}"#, "storage.devices: {} is not a list"),
        (r#"{"storage": {"devices": ["/dev/sda"]}}"#, "storage.devices[0]: \"/dev/sda\" is not an object"),
        (r#"{"storage": {"devices": [{"type": "ssd"}]}}"#, "storage.devices[0].path: is missing"),
        (
            r#"{"storage": {"devices": [{"path": "/dev/a"}, {"path": "/dev/b", "role": "cach"}]}}"#,
            "storage.devices[1].role: \"cach\" is not one of cache, capacity",
        ),
        (
            r#"{"storage": {"devices": [{"path": "/dev/a", "type": "tape"}]}}"#,
            "storage.devices[0].type: \"tape\" is not one of ssd, hdd, nvme",
        ),
        (
            r#"{"storage": {"devices": [{"path": "sda"}]}}"#,
            "storage.devices[0].path: \"sda\" is not an absolute path",
        ),
        (
            r#"{"storage": {"devices": [{"path": "/dev/a"}, {"path": "/dev/a"}]}}"#,
            "storage.devices[1].path: /dev/a is listed twice",
        ),
        (
            r#"{"storage": {"devices": [{"path": "/dev/a", "role": "cache"}]}}"#,
            "storage.devices: has no device of role capacity",
        ),
        (
            r#"{"storage": {"devices": [{"path": "/dev/a", "size": 3}]}}"#,
            "storage.devices[0].size: unknown field; known here: path, type, role",
        ),
        (
            r#"{"storage": {"block_size": 65536}}"#,
            "storage.block_size: 65536 is not supported; write 4194304",
        ),
        (
            r#"{"storage": {"default_replica_count": 0}}"#,
            "storage.default_replica_count: 0 is not a whole number from 1 to 5",
        ),
        (
            r#"{"network": {"heartbeat_interval": 0}}"#,
            "network.heartbeat_interval: 0 is not a whole number from 50 to 375 milliseconds",
        ),
        (
            r#"{"network": {"election_timeout": 1.5}}"#,
            "network.election_timeout: 1.5 is not a whole number from 750 to 10000 milliseconds",
        ),
        (
            r#"{"network": {"election_timeout": "1w"}}"#,
            "network.election_timeout: \"1w\" is not a whole number from 750 to 10000 milliseconds",
        ),
        (r#"{"network": {"max_connections": -1}}"#, "network.max_connections: -1 is not a whole number"),
        (r#"{"dataplane": {"cores": "0-"}}"#, "dataplane.cores: \"0-\" is neither \"auto\" nor a list"),
        (
            r#"{"dataplane": {"cores": "3-1"}}"#,
            "dataplane.cores: \"3-1\": the range 3-1 starts with the higher core",
        ),
        (r#"{"dataplane": {"cores": "0,0"}}"#, "dataplane.cores: \"0,0\" names core 0 twice"),
        (r#"{"dataplane": {"cores": "0-65535"}}"#, "dataplane.cores: \"0-65535\" has more than 256 cores"),
        (r#"{"dataplane": {"cores": 0}}"#, "dataplane.cores: 0 is neither \"auto\" nor a list"),
        (r#"{"dataplane": {"cores": []}}"#, "dataplane.cores: \"\" is neither \"auto\" nor a list"),
        (
            r#"{"dataplane": {"cores": [0, true]}}"#,
            "dataplane.cores: [0,true] is neither \"auto\" nor a list",
        ),
        (r#"{"dataplane": {"numa": "on"}}"#, "dataplane.numa: \"on\" is not one of auto, off"),
        (r#"{"dataplane": {"memory": "2X"}}"#, "dataplane.memory: \"2X\" has an unknown unit; write 100GB"),
        (r#"{"dataplane": {"memory": 0}}"#, "dataplane.memory: 0 is not allowed; leave the field out"),
        (r#"{"dataplane": {"memory": -2}}"#, "dataplane.memory: -2 is not a size"),
        (r#"{"dataplane": {"port": 70000}}"#, "dataplane.port: 70000 is not a whole number"),
        (
            r#"{"dataplane": {"port": 8079, "cores": "0-3"}}"#,
            "dataplane.port: the shards' ports 8079 to 8082 contain cluster.bind_port 8080",
        ),
        (r#"{"dataplane": {"port": 65535, "cores": "0,1"}}"#, "dataplane.port: 65535 leaves too few ports"),
        (
            r#"{"dataplane": {"nbd_port": 9100}}"#,
            "dataplane.nbd_port: 9100 is one of the shards' ports 9100 to 9100",
        ),
        (r#"{"dataplane": {"nbd_port": 8080}}"#, "dataplane.nbd_port: 8080 is cluster.bind_port"),
        (r#"{"dataplane": {"stores": -1}}"#, "dataplane.stores: -1 is not a whole number from 0 to 64"),
        (r#"{"dataplane": {"file_size": 0}}"#, "dataplane.file_size: 0 B is not from 256 MiB to 64 TiB"),
        (
            r#"{"logging": {"level": "loud"}}"#,
            "logging.level: \"loud\" is not one of fatal, error, warn, warning, info, debug, trace",
        ),
        (r#"{"logging": {"file": "node.log"}}"#, "logging.file: \"node.log\" is not an absolute path"),
        (r#"{"logging": {"max_files": 0}}"#, "logging.max_files: 0 is not a whole number from 1 to 1000"),
        (r#"{"logging": {"json": "maybe"}}"#, "logging.json: \"maybe\" is not true or false"),
    ];
    for (text, expected) in table {
        let error = node(text).expect_err(text).to_string();
        assert!(error.starts_with(expected), "{text}\n  gives    {error}\n  expected {expected}");
    }
}

#[test]
fn names_are_required_and_limited_in_length() {
    let missing =
        parse("{}").expect("fields are optional").validate().expect_err("the cluster id is missing");
    assert_eq!(missing.to_string(), "cluster.cluster_id: is missing");
    let long = format!(r#"{{"cluster": {{"node_id": "{}"}}}}"#, "n".repeat(129));
    assert_eq!(
        node(&long).expect_err("too long").to_string(),
        "cluster.node_id: has 129 characters, more than 128"
    );
    // Commands accept a name or a number, so `node remove 5` could mean two nodes.
    assert_eq!(
        node(r#"{"cluster": {"node_id": "005"}}"#).expect_err("a number").to_string(),
        "cluster.node_id: \"005\" has only digits, so commands would take it for a node number"
    );
}

/// The paths of the sockets were too long, so the processes of a new node could never start.
#[test]
fn a_data_directory_with_too_long_socket_paths_is_refused() {
    let mut config = node("{}").expect("valid");
    config.cluster.data_dir = format!("/{}", "d".repeat(96)).into();
    assert_eq!(config.validate(), Ok(()));
    config.cluster.data_dir = format!("/{}", "d".repeat(97)).into();
    let error = config.validate().expect_err("a byte too long").to_string();
    assert!(error.starts_with("cluster.data_dir: has 98 bytes, more than 97: the paths"), "{error}");
}

#[test]
fn ports_are_checked_for_the_number_of_shards() {
    let check = |text, shards| node(text).expect("valid for one shard").validate_shards(shards);
    let ports = r#"{"dataplane": {"port": 65530}}"#;
    assert_eq!(check(ports, 6), Ok(()));
    let error = check(ports, 7).expect_err("65535 is the last").to_string();
    assert!(error.starts_with("dataplane.port: 65530 leaves too few ports"), "{error}");
    let error = check(r#"{"dataplane": {"port": 10800}}"#, 10).expect_err("two ports are equal").to_string();
    assert_eq!(error, "dataplane.nbd_port: 10809 is one of the shards' ports 10800 to 10809");
}

/// The configuration file is read for a node that already has other cluster settings.
#[test]
fn missing_cluster_fields_keep_the_given_values() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("node.conf");
    fs::write(&file, r#"{"cluster": {"node_id": "other"}, "logging": {"level": "warn"}}"#)
        .expect("the test directory is writable");
    let node = full(directory.path());
    let config = NodeConfig::read_file_over(&file, node.cluster.clone()).expect("a good file");
    assert_eq!(config.cluster, Cluster { node_id: "other".into(), ..node.cluster });
    assert_eq!(config.logging.level, Level::Warn);
    assert_eq!(config.storage, NodeConfig::default().storage);
}

#[test]
fn fatal_means_error_and_null_means_missing() {
    let config = node(r#"{"logging": {"level": "fatal", "file": null}, "network": null}"#).expect("valid");
    assert_eq!(config.logging.level, Level::Error);
    assert_eq!(config.logging.file, None);
}

#[test]
fn force_format_accepts_only_devices_of_the_node() {
    let mut config = node(r#"{"storage": {"devices": [{"path": "/dev/a"}]}}"#).expect("valid");
    config.force_format = vec!["/dev/a".into()];
    assert_eq!(config.validate(), Ok(()));
    config.force_format.push("/dev/b".into());
    let error = config.validate().expect_err("/dev/b is not in the list").to_string();
    assert_eq!(error, "force_format[1]: /dev/b is not one of storage.devices");

    // A node without devices uses files, which can be named too.
    let mut config = node(r#"{"dataplane": {"stores": 2}}"#).expect("valid");
    config.cluster.data_dir = "/x".into();
    config.force_format = vec!["/x/data/store-1.img".into()];
    assert_eq!(config.validate(), Ok(()));
    config.force_format.push("/x/data/store-2.img".into());
    let error = config.validate().expect_err("the node has only two stores").to_string();
    assert_eq!(error, "force_format[1]: /x/data/store-2.img is not one of the files in data_dir/data");
}

/// Returns a configuration that differs from the default in every field.
fn full(data_dir: &Path) -> NodeConfig {
    let mut config = node(
        r#"{"cluster": {"bind_ip": "fd00::1", "bind_port": 81, "failure_domain": "rack-1"},
            "storage": {"devices": [{"path": "/dev/a", "type": "hdd", "role": "cache"},
                                    {"path": "/dev/b", "write_cache": "auto"}],
                        "write_cache": "none", "default_replica_count": 3},
            "network": {"heartbeat_interval": 100, "election_timeout": 900, "max_connections": 7},
            "dataplane": {"cores": "1,2", "numa": "off", "poll": "200us", "memory": "1GiB", "checksum_cache": "2GiB",
                "port": 82, "nbd_port": 84,
                          "stores": 2, "file_size": "1GiB"},
            "logging": {"level": "trace", "file": "/tmp/l", "max_size": "1MB", "max_files": 2, "json": true}}"#,
    )
    .expect("valid");
    config.cluster.data_dir = data_dir.into();
    config.startup = Startup::Join { address: "[::2]:8080".parse().expect("an address") };
    config.numeric_id = NodeId(3);
    config.instance = u64::MAX - 1;
    config.founding = 1 << 63;
    config.force_format = vec!["/dev/a".into()];
    config.config_file = Some("/etc/node.conf".into());
    config.overridden = vec!["cluster.node_id".into()];
    config.established = true;
    config
}

/// A node joined with a loopback address. Other nodes that used the address reached themselves.
#[test]
fn a_node_with_a_loopback_address_cannot_join_another_host() {
    let mut config = node(r#"{"cluster": {"bind_ip": "127.0.0.2"}}"#).expect("valid");
    config.startup = Startup::Join { address: "127.0.0.1:8080".parse().expect("an address") };
    assert_eq!(config.validate(), Ok(()));
    config.startup = Startup::Join { address: "10.0.0.1:8080".parse().expect("an address") };
    let error = config.validate().expect_err("10.0.0.1 is another host");
    assert_eq!(error.field, "cluster.bind_ip");
    assert!(error.problem.starts_with("127.0.0.2 can only be reached from this host"), "{error}");
}

#[test]
fn a_saved_node_is_loaded_unchanged() {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path();
    assert!(!NodeConfig::exists(data_dir).expect("readable"));
    let config = full(data_dir);
    config.save().expect("the data directory is writable");
    assert!(NodeConfig::exists(data_dir).expect("readable"));
    assert_eq!(NodeConfig::load(data_dir).expect("the saved node is valid"), config);

    let mut small = node("{}").expect("valid");
    small.cluster.data_dir = data_dir.into();
    small.numeric_id = NodeId(1);
    small.save().expect("the data directory is writable");
    assert_eq!(NodeConfig::load(data_dir).expect("the saved node is valid"), small);
    let names: Vec<_> =
        fs::read_dir(data_dir).expect("readable").map(|e| e.expect("entry").file_name()).collect();
    assert_eq!(names, ["node.json"], "nothing is left beside it");
    small.remove().expect("the node file exists");
    assert!(!NodeConfig::exists(data_dir).expect("readable"));
}

#[test]
fn a_damaged_or_missing_node_file_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let data_dir = directory.path();
    let error = NodeConfig::load(data_dir).expect_err("the directory contains no node");
    assert_eq!(error.code(), Code::DataDirUnusable);
    assert!(error.to_string().contains("contains no node"), "{error}");

    full(data_dir).save().expect("the data directory is writable");
    let text = fs::read_to_string(data_dir.join(NODE_FILE)).expect("saved");
    for (from, to, expected) in [
        ("\"format\": 1", "\"format\": 2", "format: 2 is not the format 1"),
        ("\"numeric_id\": 3", "\"numeric_id\": -1", "numeric_id: -1 is not a whole number"),
        ("\"fffffffffffffffe\"", "\"x\"", "instance: \"x\" is not a hexadecimal number"),
        ("\"founding\"", "\"other\"", "founding: is missing"),
        ("\"mode\": \"join\"", "\"mode\": \"leave\"", "startup.mode: \"leave\" is not one of init, join"),
        ("\"[::2]:8080\"", "\"nowhere\"", "startup.address: \"nowhere\" is not an address and port"),
        ("\"cluster.node_id\"\n", "7\n", "overridden[0]: 7 is not a string"),
        ("\"established\": true", "\"other\": true", "other: unknown field"),
        ("{", "{,", "not valid JSON"),
        ("\"heartbeat_interval\": 100", "\"heartbeat_interval\": 1000", "1000 is not a whole number"),
    ] {
        assert!(text.contains(from), "{from}");
        fs::write(data_dir.join(NODE_FILE), text.replacen(from, to, 1))
            .expect("the test directory is writable");
        let error = NodeConfig::load(data_dir).expect_err(to);
        assert_eq!(error.code(), Code::ConfigInvalid);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_file_error_names_the_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("node.conf");
    fs::write(&file, "{\"logging\":\n  {\"level\": [4]}}").expect("the test directory is writable");
    let error = NodeConfig::read_file(&file).expect_err("a list is no level").to_string();
    assert_eq!(
        error,
        format!("{}: logging.level: [4] is not a string; write \"...\" (line 2)", file.display())
    );
}

/// This example of the first design has a `heartbeat_interval` above the limit. The node was refused.
#[test]
fn a_value_outside_its_limits_is_limited_with_one_warning() {
    let text = r#"{"cluster": {"cluster_id": "xsan-cluster-001", "node_id": "node-001", "bind_ip": "192.168.1.10", "bind_port": 8080, "data_dir": "/var/lib/xsan"},
 "storage": {"devices": [{"path": "/dev/nvme0n1", "type": "ssd", "role": "cache"}, {"path": "/dev/sda", "type": "hdd", "role": "capacity"}], "block_size": 4194304, "default_replica_count": 2},
 "network": {"heartbeat_interval": 1000, "election_timeout": 5000, "max_connections": 1000},
 "logging": {"level": "info", "file": "/var/log/xsan/node.log", "max_size": "100MB", "max_files": 10}}"#;
    let config = node(text).expect("valid");
    assert_eq!(config.network.heartbeat_interval, Duration::from_millis(375));
    assert_eq!(config.network.election_timeout, Duration::from_millis(5000));
    assert_eq!(
        warnings(text),
        ["node.conf: network.heartbeat_interval: 1000 ms is above the limit; the node uses 375 ms (line 3)"]
    );

    for (text, expected) in [
        (r#"{"network": {"heartbeat_interval": 5}}"#, "5 ms is below the limit; the node uses 50 ms"),
        (r#"{"network": {"election_timeout": 300}}"#, "300 ms is below the limit; the node uses 750 ms"),
        (
            r#"{"network": {"election_timeout": "1000s"}}"#,
            "1000000 ms is above the limit; the node uses 10000",
        ),
        (r#"{"network": {"max_connections": 1000000}}"#, "1000000 is above the limit; the node uses 65536"),
        (r#"{"storage": {"default_replica_count": 999}}"#, "999 is above the limit; the node uses 5"),
        (r#"{"dataplane": {"stores": 100000}}"#, "100000 is above the limit; the node uses 64"),
        (r#"{"dataplane": {"file_size": "1M"}}"#, "1 MiB is below the limit; the node uses 256 MiB"),
        (
            r#"{"dataplane": {"memory": "32M", "cores": "0,1"}}"#,
            "32 MiB is too little for 2 shard(s); the node uses 64 MiB",
        ),
        (r#"{"logging": {"max_size": "1kB"}}"#, "1000 B is below the limit; the node uses 64 KiB"),
        (r#"{"logging": {"max_files": 5000}}"#, "5000 is above the limit; the node uses 1000"),
    ] {
        let config = node(text).expect(text);
        let found = warnings(text);
        assert!(found.len() == 1 && found[0].contains(expected), "{text} gives {found:?}");
        // The saved values are within the limits, so an older release with the same limits can read them.
        let saved = NodeConfig::decode_node(&config.cluster.data_dir, config.encode_node().as_bytes());
        assert_eq!(saved.expect(text), config);
    }
    // The timeout was not configured, so there is no warning about it.
    let text = r#"{"network": {"heartbeat_interval": 350}}"#;
    assert_eq!(node(text).expect("valid").network.election_timeout, Duration::from_millis(1050));
    assert_eq!(warnings(text), [""; 0]);
}

#[test]
fn polling_is_a_switch_or_a_short_time() {
    let poll = |value: &str| {
        node(&format!(r#"{{"dataplane": {{"poll": {value}}}}}"#))
            .map(|config| config.dataplane.poll.as_micros())
    };
    for (value, us) in
        [("true", 500), (r#""Off""#, 0), ("200", 200), (r#""50 µs""#, 50), (r#""1.5ms""#, 1500)]
    {
        assert_eq!(poll(value).expect("valid"), us, "{value}");
    }
    for value in [r#""1s""#, r#""11ms""#, "-1", r#""nan""#, "[]"] {
        assert!(poll(value).is_err(), "{value}");
    }
}

#[test]
fn memory_is_raised_to_the_minimum_for_automatic_cores() {
    let dataplane = node(r#"{"dataplane": {"memory": "64M"}}"#).expect("valid").dataplane;
    assert_eq!((dataplane.memory_bytes(2), dataplane.memory_raised(2)), (64 << 20, None));
    assert_eq!(dataplane.memory_bytes(3), 96 << 20);
    let (_, warning) = dataplane.memory_raised(3).expect("32 MiB for each");
    let expected = "dataplane.memory: 64 MiB is too little for 3 shard(s); the node uses 96 MiB";
    assert_eq!(warning.to_string(), expected);
}

#[test]
fn other_spellings_of_a_value_are_accepted() {
    let plain = r#"{"cluster": {"bind_port": 81, "failure_domain": "7", "data_dir": "/x"},
        "storage": {"devices": [{"path": "/dev/a", "type": "ssd"}]},
        "network": {"heartbeat_interval": 200, "election_timeout": 1500, "max_connections": 9},
        "dataplane": {"cores": "0,1", "memory": 67108864}, "logging": {"level": "info", "json": false}}"#;
    let spelled = r#"{"cluster": {"bind_port": "81", "failure_domain": 7, "data_dir": " /x "},
        "storage": {"devices": [{"path": "/dev/a", "type": "NVMe"}]},
        "network": {"heartbeat_interval": "200ms", "election_timeout": "1.5 s", "max_connections": 9.0},
        "dataplane": {"cores": [0, 1], "memory": "64M"}, "logging": {"level": "INFO", "json": "False"}}"#;
    assert_eq!(node(spelled).expect("valid"), node(plain).expect("valid"));
    assert_eq!(warnings(spelled), [""; 0]);
}

#[test]
fn a_plain_number_means_a_number_of_cores() {
    let cores = |value: &str| {
        let text = format!(r#"{{"dataplane": {{"cores": {value}}}}}"#);
        (node(&text).expect(value).dataplane.cores, warnings(&text).len())
    };
    assert_eq!(cores("2"), ("0-1".into(), 1));
    assert_eq!(cores("1"), ("0".into(), 1));
    assert_eq!(cores("\"2\""), ("2".into(), 0));
    assert_eq!(cores("[\"0-1\", 3]"), ("0-1,3".into(), 0));
    assert_eq!(cores("\"AUTO\""), ("auto".into(), 0));
}

/// `node.json` as written by release 84ba24b, which refuses unknown fields and types.
#[test]
fn the_node_file_of_the_first_release_stays_compatible() {
    let text = include_str!("node-84ba24b.json");
    let config = NodeConfig::decode_node(Path::new("/var/lib/xsan"), text.as_bytes())
        .expect("the file of the first release is valid");
    assert_eq!(config.network.election_timeout, Duration::from_millis(300), "less than this release allows");
    assert_eq!(config.encode_node(), text);
}

/// A token in `key_command` was in `node.json` with mode 644, and in the bundle for bug reports.
#[test]
fn other_users_get_no_command_of_a_node() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut config = NodeConfig::default();
    config.cluster.data_dir = directory.path().into();
    config.storage.key_command = Some("curl -H 'Token: opensesame' https://vault".into());
    let file = directory.path().join(NODE_FILE);
    for earlier in [&file, &file.with_extension("json.new")] {
        fs::write(earlier, "").expect("it writes");
    }
    config.save().expect("it writes");
    assert_eq!(fs::metadata(&file).expect("it exists").mode() & 0o777, 0o600);
    let shown = config.encode_without_secrets();
    assert!(shown.contains("key_command") && !shown.contains("opensesame"), "{shown}");
}
