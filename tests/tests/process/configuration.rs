//! A node with a complete configuration file as operators write it, and log rotation by other programs.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use xsan_tests::cluster::control::Control;
use xsan_tests::cluster::node::{Node, NodeOptions, READY_DEADLINE, program};
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::{Handle, Running, children};
use xsan_tests::support::wait::{Look, until};

/// Configuration from XSAN's first design. Regression: its `heartbeat_interval` kept the node from starting.
const CONFIGURATION: &str = r#"{"cluster": {"cluster_id": "xsan-cluster-001", "node_id": "node-001", "bind_ip": "192.168.1.10", "bind_port": 8080, "data_dir": "/var/lib/xsan"},
 "storage": {"devices": [{"path": "/dev/nvme0n1", "type": "ssd", "role": "cache"}, {"path": "/dev/sda", "type": "hdd", "role": "capacity"}], "block_size": 4194304, "default_replica_count": 2},
 "network": {"heartbeat_interval": 1000, "election_timeout": 5000, "max_connections": 1000},
 "logging": {"level": "info", "file": "/var/log/xsan/node.log", "max_size": "100MB", "max_files": 10}}
"#;

/// A node that was started with only `CONFIGURATION`, adapted to this host's address and devices.
struct Configured {
    // Fields are dropped in order: the process must end before its directory is removed.
    running: Running,
    node: Node,
    logs: [PathBuf; 3],
    _cluster: Cluster,
}

impl Configured {
    fn start() -> Self {
        let cluster = Cluster::prepare(NodeOptions::default()).unwrap();
        let node = cluster.spare_node().unwrap();
        let place = |name: &str| cluster.directory().join(name);
        let mut text = CONFIGURATION
            .replace("192.168.1.10", &node.control.ip().to_string())
            .replace("8080", &node.control.port().to_string())
            .replace("/var/lib/xsan", &node.data_dir.display().to_string())
            .replace("/var/log/xsan", &place("log").display().to_string());
        for device in ["/dev/nvme0n1", "/dev/sda"] {
            let file = place(&device.replace('/', "-"));
            fs::File::create(&file).unwrap().set_len(1 << 30).unwrap();
            text = text.replace(device, &file.display().to_string());
        }
        let ports = format!(
            r#""dataplane": {{"port": {}, "nbd_port": {}}}, "network""#,
            node.data.port(),
            node.nbd.port()
        );
        fs::write(place("node.conf"), text.replace(r#""network""#, &ports)).unwrap();

        let mut command = Command::new(program("xsan-node"));
        command.args(["--init-cluster", "--open", "--config"]).arg(place("node.conf")).stdout(Stdio::null());
        let logs = ["node", "node-control", "node-data"].map(|name| place(&format!("log/{name}.log")));
        let running = Running::start(&mut command).unwrap();
        wait_for("node node-001 serves", &logs[..1]);
        Self { running, node, logs, _cluster: cluster }
    }
}

/// Waits until each of the files contains `words`.
fn wait_for(words: &str, logs: &[PathBuf]) {
    until(words, READY_DEADLINE, || {
        let texts: Vec<String> = logs.iter().map(|log| fs::read_to_string(log).unwrap_or_default()).collect();
        let all = texts.iter().all(|text| text.contains(words));
        Ok(if all { Look::Done(()) } else { Look::NotYet(texts.join("\n")) })
    })
    .unwrap();
}

#[test]
fn the_configuration_of_the_first_design_starts_a_node() {
    let mut configured = Configured::start();
    let log = fs::read_to_string(&configured.logs[0]).unwrap();
    let warning = "network.heartbeat_interval: 1000 ms is above the limit; the node uses 375 ms (line 3)";
    assert_eq!(log.matches(warning).count(), 1, "{log}");
    assert_eq!(log.matches(" WARN ").count(), 1, "{log}");
    for file in &configured.logs {
        assert_eq!(fs::metadata(file).unwrap().mode() & 0o777, 0o600, "{}", file.display());
    }
    configured.running.terminate(SETTLE_DEADLINE).unwrap();
}

/// Regression: SIGHUP, which logrotate sends, stopped the node with exit code 0. No supervisor restarted it.
#[test]
fn a_node_keeps_running_when_its_logs_are_rotated() {
    let mut configured = Configured::start();
    let pid = configured.running.pid();
    let processes = children(pid).unwrap();
    assert_eq!(processes.len(), 2);
    for log in &configured.logs {
        fs::rename(log, log.with_extension("log-1")).unwrap();
    }
    Handle::open(pid).unwrap().signal(libc::SIGHUP).unwrap();
    wait_for("log file opened again after SIGHUP", &configured.logs);

    // A deleted log file is created again with the next line, without a signal.
    // Killing the data process makes the supervisor write a log line.
    fs::remove_file(&configured.logs[0]).unwrap();
    assert_eq!(children(pid).unwrap(), processes, "neither process has ended");
    let status = Control::new(vec![configured.node.control]).status().unwrap();
    assert_eq!(status.nodes.len(), 1);
    std::thread::sleep(Duration::from_secs(1));
    Handle::open(processes[1]).unwrap().kill().unwrap();
    wait_for("it restarts in", &configured.logs[..1]);
    configured.running.terminate(SETTLE_DEADLINE).unwrap();
}
