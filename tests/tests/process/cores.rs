//! The cores of a running node, as the kernel has them. The planner's unit tests cover larger hosts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::Running;
use xsan_tests::support::wait::{Look, until};

/// The ids and the allowed cores of the threads whose names begin with `name`.
fn threads(pid: u32, name: &str) -> Vec<(String, String)> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).unwrap().flatten();
    let statuses = tasks.filter_map(|task| fs::read_to_string(task.path().join("status")).ok());
    let field = |status: &str, field| {
        status.lines().find_map(|line| Some(line.strip_prefix(field)?.trim().to_owned()))
    };
    let own = statuses.filter(|status| field(status, "Name:").is_some_and(|own| own.starts_with(name)));
    own.filter_map(|status| field(&status, "Pid:").zip(field(&status, "Cpus_allowed_list:"))).collect()
}

fn wait_on_core_1(pid: u32, name: &str) {
    until(&format!("{name} to be on core 1"), SETTLE_DEADLINE, || {
        let found = threads(pid, name);
        let is_done = !found.is_empty() && found.iter().all(|(_, cores)| cores == "1");
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("{found:?}")) })
    })
    .unwrap();
}

/// A cpuset below that of this test, in control groups of version 1 or 2.
struct Cpuset(PathBuf);

impl Cpuset {
    fn new() -> Self {
        let first = Path::new("/sys/fs/cgroup/cpuset");
        let own = fs::read_to_string("/proc/self/cpuset").unwrap();
        let parent = if first.exists() {
            first.join(own.trim().trim_start_matches('/'))
        } else {
            "/sys/fs/cgroup".into()
        };
        let set = Self(parent.join(format!("xsan-test-{}", std::process::id())));
        fs::create_dir(&set.0).unwrap();
        if first.exists() {
            set.write("cpuset.mems", &fs::read_to_string(parent.join("cpuset.mems")).unwrap());
        } else {
            fs::write(parent.join("cgroup.subtree_control"), "+cpuset").unwrap();
        }
        set
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.0.join(name), text).unwrap();
    }
}

impl Drop for Cpuset {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// `taskset` stands for `isolcpus`: both leave a core out of the inherited ones. The node then refused to start.
#[test]
fn a_shard_gets_its_core_and_keeps_it_or_health_says_why_not() {
    let cpuset = Cpuset::new();
    let mut cluster =
        Cluster::start_with(1, NodeOptions { cores: vec!["1".into()], ..NodeOptions::small() }).unwrap();
    cluster.stop_node(0).unwrap();
    let node = cluster.node_mut(0);
    let (usual, mut command, starts) =
        (node.later_command(&[]), Command::new("taskset"), node.ready_count().unwrap() + 1);
    command.args(["-c", "0"]).arg(usual.get_program()).args(usual.get_args());
    command.envs(usual.get_envs().filter_map(|(name, value)| Some((name, value?))));
    // This made xsan-data panic.
    command.env("HWLOC_SYNTHETIC", "numa:4 core:2 pu:2");
    node.start(command).unwrap();
    node.wait_ready(starts).unwrap();
    let pid = node.child("xsan-data").unwrap().pid;
    wait_on_core_1(pid, "shard-0");
    if std::env::var_os("XSAN_NO_IO_URING").is_none() {
        cluster.create_volume("vm", "16MiB", 1).unwrap();
        cluster.fill(0, "vm", 1 << 20, 1).unwrap();
        wait_on_core_1(pid, "iou-wrk");
    }

    let (shard, _) = threads(pid, "shard-0").remove(0);
    Answer::of(Command::new("taskset").args(["-pc", "0", &shard])).unwrap().succeeded().unwrap();
    wait_on_core_1(pid, "shard-0");

    cpuset.write("cpuset.cpus", "0");
    cpuset.write("cgroup.procs", &pid.to_string());
    cluster.wait_finding("SHARD_UNPINNED", "shard 0 has lost core 1, and runs on 0", true).unwrap();
    cpuset.write("cpuset.cpus", "0-1");
    cluster.wait_finding("SHARD_UNPINNED", "", false).unwrap();
    wait_on_core_1(pid, "shard-0");
}

#[test]
fn a_guest_on_the_core_of_a_shard_is_named_and_a_device_gets_its_named_core() {
    let configure = |config: &mut Value, data_dir: &Path| {
        let path = data_dir.with_extension("disk");
        fs::File::create(&path).and_then(|file| file.set_len(256 << 20)).unwrap();
        config["storage"]["devices"] = json!([{ "path": path, "core": 1 }]);
    };
    let cluster =
        Cluster::start_with(1, NodeOptions { cores: vec!["0-1".into()], configure, ..NodeOptions::small() })
            .unwrap();
    let qemu = cluster.directory().join("qemu-kvm");
    std::os::unix::fs::symlink("/bin/sh", &qemu).unwrap();
    let ((input, _keeps_running), mut command) = (std::io::pipe().unwrap(), Command::new("taskset"));
    command.args(["-c", "0"]).arg(qemu).args(["-c", "read line", "-name", "pinned-7"]).stdin(input);
    let guest = Running::start(&mut command).unwrap();
    cluster.wait_finding("SHARD_CORE_SHARED", "shard 0 shares core 0 with guest pinned-7", true).unwrap();
    let drawn = cluster.debug(&["cores"]).unwrap().succeeded().unwrap().stdout;
    let line = |start: &str| drawn.lines().find(|line| line.contains(start)).unwrap_or_default();
    assert!(
        line("core 0 ").contains("guest pinned-7") && line("core 1 ").contains("node-001.disk"),
        "{drawn}"
    );
    drop(guest);
    cluster.wait_finding("SHARD_CORE_SHARED", "pinned-7", false).unwrap();

    // `doctor` counted no index for the devices of a running node.
    let data_dir = &cluster.node(0).data_dir;
    let mut examine = Command::new(program("xsan-data"));
    examine.args(["--examine", "--running", "--data-dir"]).arg(data_dir);
    let output = examine.stdin(fs::File::open(data_dir.join("node.json")).unwrap()).output().unwrap();
    let found = String::from_utf8_lossy(&output.stdout);
    assert!(found.contains("128 KiB for the index"), "{found}");
}

#[test]
fn tune_plans_for_the_host_of_a_topology_file() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("server.xml");
    let object = |kind, index: u64, cores: u64, nodes: u64, inner: &str| {
        let sets = format!(
            r#"cpuset="{cores:#x}" complete_cpuset="{cores:#x}" nodeset="{nodes:#x}" complete_nodeset="{nodes:#x}""#
        );
        format!(r#"<object type="{kind}" os_index="{index}" {sets}>{inner}</object>"#)
    };
    let socket = |node: u64, devices| {
        let core = |core: u64| {
            object("Core", core, 1 << core, 1 << node, &object("PU", core, 1 << core, 1 << node, ""))
        };
        let (all, cores) = (0xff << (8 * node), String::from_iter((8 * node..8 * node + 8).map(core)));
        object(
            "Package",
            node,
            all,
            1 << node,
            &(object("NUMANode", node, all, 1 << node, "") + &cores + devices),
        )
    };
    let sockets = socket(0, "") + &socket(1, r#"<object type="OSDev" name="nvme0n1" osdev_type="0"/>"#);
    let machine = object("Machine", 0, 0xffff, 3, &sockets);
    let write = |kinds: &str| {
        fs::write(
            &file,
            format!("<?xml version=\"1.0\"?>\n<topology version=\"2.0\">{machine}{kinds}</topology>\n"),
        )
        .unwrap();
    };
    write("");
    let tune = |file: &Path, devices, is_json: bool| {
        let mut command = Command::new(program("xsan-cli"));
        Answer::of(
            command
                .args(is_json.then_some("--json"))
                .args(["tune", "--devices", devices, "--topology"])
                .arg(file),
        )
        .unwrap()
    };
    let cores = |devices| {
        serde_json::from_str::<Value>(&tune(&file, devices, true).succeeded().unwrap().stdout).unwrap()["cores"]
            .take()
    };
    assert_eq!(["/dev/nvme0n1", "nvme0n1,nvme@0", "hdd@0"].map(cores), ["12-15", "6-7,14-15", "6-7"]);
    let kind =
        |set, name| format!(r#"<cpukind cpuset="{set}"><info name="CoreType" value="{name}"/></cpukind>"#);
    write(&(kind("0x0000f0f0", "IntelAtom") + &kind("0x00000f0f", "IntelCore")));
    assert_eq!(cores("hdd@0"), "2-3");
    tune(&file, "nvme@2", false).refused_with(&[Code::InvalidArgument], &["nvme@2", "nvme0n1"]).unwrap();
    tune(Path::new("/etc/passwd"), "nvme@0", false)
        .refused_with(&[Code::InvalidArgument], &["lstopo"])
        .unwrap();
}
