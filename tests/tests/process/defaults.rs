//! The defaults of a cluster without any configuration. Each test has the story of a loss or leak with earlier ones.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use rustix::process::Uid;
use serde_json::json;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::{NodeOptions, Part, Security, program};
use xsan_tests::cluster::{Answer, Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::guests::libvirt::Libvirt;
use xsan_tests::guests::vhost::{Data, Guest, VIRTIO_BLK_T_IN};
use xsan_tests::load::nvme::{Controller, Identity, gateway, status, status_of};
use xsan_tests::load::objects::service_node;
use xsan_tests::support::tools::try_run;
use xsan_tests::support::wait::{Look, until};

const PAGE: [u8; 4096] = [7; 4096];

fn options() -> NodeOptions {
    NodeOptions { security: Security::Secure, default_replica_count: None, ..NodeOptions::small() }
}

fn cli(cluster: &Cluster, line: &str) -> Answer {
    cluster.cli(&Vec::from_iter(line.split(' '))).unwrap()
}

/// Runs a command of qemu-io in a process of its own, and returns whether it has succeeded.
fn qemu_io(uri: &str, command: &str) -> bool {
    try_run("qemu-io", ["-f", "raw", "-c", command, uri]).unwrap().succeeded().is_ok()
}

/// Runs a program as the user `nobody` in this group. It keeps only the right to reach the files of the test.
fn as_nobody(group: &str, line: &[&str]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=nobody", "--regid", group, "--clear-groups"]);
    command.args(["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]).args(line);
    command
}

/// A volume on three nodes had two replicas. During a planned restart one disk died, and 24 of 96 flushed MiB were lost.
#[test]
fn volumes_and_buckets_get_three_replicas_and_grow_to_them() {
    let mut cluster = Cluster::start_with(2, options()).unwrap();
    let replicas = |cluster: &Cluster, line: &str| {
        cluster.cli_json(&Vec::from_iter(line.split(' '))).unwrap()["replica_count"].clone()
    };
    for line in [
        "volume create early --size 32MiB",
        "volume create typed --size 256MiB --replica-count 2",
        "bucket create photos",
    ] {
        cluster.run(line).unwrap();
    }
    cluster.fill(0, "early", 8 << 20, 1).unwrap();
    assert_eq!(replicas(&cluster, "volume info early"), 2);
    cluster.add_nodes(1).unwrap();
    cluster.run("volume create late --size 32MiB").unwrap();
    until("the third replicas", RESYNC_DEADLINE, || {
        let counts = ["volume info early", "bucket info photos", "volume info late"]
            .map(|line| replicas(&cluster, line));
        let is_done = counts == [3, 3, 3] && cluster.control().map()?.moves.is_empty();
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("{counts:?}")) })
    })
    .unwrap();
    cluster.wait_healthy(RESYNC_DEADLINE).unwrap();
    // The new node may have none of the volume's groups yet.
    let plan = cluster.run_in_the_end("node safe-to-stop node-001").unwrap();
    assert!(plan.contains("writes to typed are on one disk"), "{plan}");

    cluster.stop_node(2).unwrap();
    let written = ["early", "late"].map(|name| cluster.fill(0, name, 32 << 20, 2).unwrap());
    cluster.restart(2).unwrap();
    cluster.kill_node(1).unwrap();
    assert!(["early", "late"].map(|name| cluster.content(0, name, 32 << 20).unwrap()) == written);
}

/// Two hosts wrote one qcow2 volume, and `health` was silent. A repeated export made a read-only one writable.
#[test]
fn one_host_writes_to_a_volume_also_during_a_migration() {
    let mut cluster = Cluster::start_with(3, NodeOptions { security: Security::Open, ..options() }).unwrap();
    cluster.run("volume create vm --size 8MiB").unwrap();
    let [first, second] = [1, 2].map(|index| cluster.node(index).socket());
    let connect =
        |export| xsan_tests::load::nbd::Client::connect(first.clone(), export, SETTLE_DEADLINE).unwrap();
    let (mut writer, _reader) = (connect("vm"), connect("vm"));
    writer.write(0, &PAGE).unwrap();
    assert!(qemu_io(&second.uri("vm"), "read -P 7 0 4k") && qemu_io(&first.uri("vm"), "write -P 7 4k 4k"));
    assert!(!qemu_io(&second.uri("vm"), "write -P 8 0 4k"));
    assert!(cluster.node(2).log_text().unwrap().contains("that is node-002"));
    drop(writer);
    assert!(qemu_io(&second.uri("vm"), "write -P 8 0 4k"), "a reader has kept the right of its host");

    let mut source = connect("vm~web");
    source.write(0, &PAGE).unwrap();
    let refusal = crate::images::shell(&cluster, "echo 'volume write vm 0 hello' | xsan-cli shell");
    assert!(refusal.stderr.contains("error 306") && refusal.stderr.contains("web"), "{refusal:?}");
    assert!(qemu_io(&second.uri("vm~web"), "write -P 9 0 4k"), "the name joins both hosts");
    cluster.kill_node(1).unwrap();
    assert!(qemu_io(&second.uri("vm"), "write -P 7 0 4k"), "a dead node has kept its writer");

    let [a, b] = ["a", "b"].map(|name| Identity::add(&cluster, name).unwrap());
    let id = a.export(&cluster, "vm").unwrap();
    cli(&cluster, "nvme export vm --host b")
        .refused_with(&[Code::VolumeAttached], &["NVMe host a", "--migrate"])
        .unwrap();
    cluster.run("nvme export vm --host b --read-only").unwrap();
    assert!(cluster.run("nvme export vm --host b").unwrap().contains("read-only"));
    let target_id =
        cluster.cli_json(&["nvme", "export", "vm", "--host", "b", "--migrate"]).unwrap()["namespace"]
            .as_u64()
            .unwrap() as u32;
    let mut source = Controller::active(gateway(&cluster, 0), &a).unwrap();
    let mut target = Controller::active(gateway(&cluster, 2), &b).unwrap();
    target.io.flush(target_id).unwrap();
    source.io.write(id, 0, &[1; 4096]).unwrap();
    assert_eq!(target.io.read(target_id, 0, 4096).unwrap(), [1; 4096]);
    target.io.write(target_id, 0, &PAGE).unwrap();
    assert_eq!(status_of(source.io.write(id, 0, &[2; 4096])), Some(status::WRITE_PROTECTED));
    assert_eq!(source.io.read(id, 0, 4096).unwrap(), PAGE);
    let shown = cluster.run("nvme host show a").unwrap();
    assert!(shown.contains(" -g -G"), "the command has no digests: {shown}");
}

/// The tenant `web-` read the buckets of `web-shop-`, a new tenant `db-` deleted the older `db-1`, and hosts outlived their tenant.
#[test]
fn a_tenant_gets_only_what_it_is_given_and_keeps_nothing() {
    let cluster =
        Cluster::start_with(1, NodeOptions { default_replica_count: Some(1), ..options() }).unwrap();
    let create = |name: &str, prefix: &str, more: &str| {
        let out = cluster.credentials_file(name);
        cli(
            &cluster,
            format!("user create {name} --role tenant --prefix {prefix} --out {} {more}", out.display())
                .trim_end(),
        )
    };
    create("shop", "web-shop-", "").succeeded().unwrap();
    for prefix in ["web-", "web-shop-eu-"] {
        create("web", prefix, "--hand-over").refused_with(&[Code::PrefixTaken], &["web-shop-"]).unwrap();
    }
    cli(&cluster, "cluster secure --yes --allow 10.0.0.0/24=tenant:web-")
        .refused_with(&[Code::PrefixTaken], &[])
        .unwrap();
    cluster.run("volume create db-1 --size 4MiB").unwrap();
    create("db", "db-", "").refused_with(&[Code::PrefixTaken], &["volume db-1", "--hand-over"]).unwrap();
    create("db", "db-", "--hand-over").succeeded().unwrap();
    create("db2", "db-", "").succeeded().unwrap();

    Identity::add(&cluster, "db-host").unwrap().export(&cluster, "db-1").unwrap();
    assert_eq!(cluster.cli_json(&["user", "delete", "db"]).unwrap()["nvme_hosts"], json!([]));
    assert_eq!(cluster.cli_json(&["user", "delete", "db2"]).unwrap()["nvme_hosts"], json!(["db-host"]));
    assert_eq!(cluster.cli_json(&["nvme", "host", "list"]).unwrap(), json!([]));

    // Regression: the buckets of a tenant without users were open to every key.
    cluster.run("bucket create web-shop-photos").unwrap();
    cluster.run("user delete shop").unwrap();
    let policy = cluster.directory().join("policy");
    let statement =
        json!({ "Effect": "Allow", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::web-shop-photos/*" });
    fs::write(&policy, json!({ "Version": "2012-10-17", "Statement": [statement] }).to_string()).unwrap();
    let line = format!("key create reader --access-policy {}", policy.display());
    cli(&cluster, &line).refused_with(&[Code::InvalidArgument], &["access policy"]).unwrap();
    cluster.run(&format!("{line} --with-tenants")).unwrap();
}

/// Each guest's QEMU, and any member of the group `kvm`, read and wrote every volume of a secure cluster through `nbd.sock`.
#[test]
fn a_local_user_opens_only_what_it_was_given() {
    let cluster =
        Cluster::start_with(1, NodeOptions { default_replica_count: Some(1), ..options() }).unwrap();
    let libvirt = Libvirt::start(cluster.directory(), 0, &[]).unwrap();
    for name in ["own", "plugged", "foreign"] {
        cluster.run(&format!("volume create {name} --size 4MiB")).unwrap();
    }
    let (socket, port) =
        (cluster.node(0).socket().uri("foreign"), format!("nbd://{}/foreign", cluster.node(0).nbd));
    for uri in [&socket, &port] {
        assert!(qemu_io(uri, "write 0 4k"), "root needs no credentials at {uri}");
        let refused = Answer::of(&mut as_nobody("kvm", &["nbdinfo", uri])).unwrap();
        assert!(refused.succeeded().is_err(), "{uri}");
    }
    let listed = Answer::of(&mut as_nobody("kvm", &["nbdinfo", "--list", "--no-content", &socket])).unwrap();
    assert!(!listed.stdout.contains("plugged"), "{listed:?}");

    libvirt.define("web", "none").unwrap();
    cluster.run("vm attach web own --bus nbd").unwrap();
    libvirt.virsh(&["start", "web", "--paused"]).unwrap();
    cluster.run("vm attach web plugged --shared").unwrap();
    let export = format!(
        "driver=nbd,server.type=unix,server.path={},export=foreign",
        cluster.node(0).data_dir.join("nbd.sock").display()
    );
    let opened = libvirt
        .try_virsh(&[
            "qemu-monitor-command",
            "web",
            "--hmp",
            &format!("drive_add 0 if=none,id=stolen,{export}"),
        ])
        .unwrap();
    assert!(opened.stdout.contains("xsan-cli vm attach"), "{opened:?}");

    // Any process can have the command line of a guest. Its connection to a vhost-user socket gave it a hold, and so the volume.
    let path = cluster.cli_json(&["vm", "socket", "foreign"]).unwrap()["path"].as_str().unwrap().to_owned();
    let uuid = libvirt.virsh(&["domuuid", "web"]).unwrap();
    let forged = cluster.directory().join("qemu-system-x86_64");
    std::os::unix::fs::symlink("/usr/bin/python3", &forged).unwrap();
    let script = format!(
        "import socket, struct\n\
         v = socket.socket(socket.AF_UNIX); v.connect('{path}'); v.send(struct.pack('<III', 1, 1, 0)); assert v.recv(20)\n\
         for name in [b'plugged', b'foreign']: s = socket.socket(socket.AF_UNIX); s.connect('{}'); s.recv(18, socket.MSG_WAITALL); \
         s.send(struct.pack('>I8sII', 3, b'IHAVEOPT', 7, 13) + struct.pack('>I7sH', 7, name, 0)); print(s.recv(4096))",
        cluster.node(0).data_dir.join("nbd.sock").display()
    );
    let line =
        [forged.to_str().unwrap(), "-c", &script, "-name", "guest=web,debug-threads=on", "-uuid", &uuid];
    let answer = Answer::of(&mut as_nobody("kvm", &line)).unwrap();
    assert_eq!(answer.stdout.matches("131 Denied").count(), 2, "{answer:?}");

    let connect = move || {
        // Only this thread becomes `nobody`. It keeps the right to reach the files of the test.
        rustix::thread::set_thread_res_uid(Uid::ROOT, Uid::from_raw(65_534), Uid::ROOT).unwrap();
        // SAFETY: the call has no pointers.
        unsafe { libc::setfsuid(0) };
        Guest::connect(path.as_ref(), 1).unwrap()
    };
    let mut guest = std::thread::spawn(connect).join().unwrap();
    guest.submit(0, VIRTIO_BLK_T_IN, 0, Data::Read(4096)).unwrap();
    until("the refusal of a foreign vhost-user disk", SETTLE_DEADLINE, || {
        let log = cluster.node(0).log_text()?;
        let is_refused =
            log.lines().any(|line| line.contains("virtual machine waits") && line.contains("131 Denied"));
        Ok(if is_refused { Look::Done(()) } else { Look::NotYet("no such line".into()) })
    })
    .unwrap();
    assert_eq!(guest.used_index(0).unwrap(), 0);
}

/// The local user `nobody` had a file of root formatted.
#[test]
fn an_open_cluster_is_typed_and_only_local_operators_touch_its_hosts() {
    let cluster = Cluster::start_small(1).unwrap();
    let file = cluster.directory().join("of-root");
    fs::File::create(&file).and_then(|file| file.set_len(256 << 20)).unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    let (tool, address) = (program("xsan-cli"), cluster.node(0).control.to_string());
    let line =
        [tool.to_str().unwrap(), "--address", &address, "device", "add", "node-001", file.to_str().unwrap()];
    Answer::of(&mut as_nobody("nogroup", &line))
        .unwrap()
        .refused_with(&[Code::Denied], &["cluster secure"])
        .unwrap();
    assert!(fs::read(&file).unwrap().iter().take(1 << 20).all(|byte| *byte == 0));

    let typed =
        cluster.spare_node().unwrap().first_command(xsan_tests::cluster::CLUSTER_ID, cluster.next_start());
    let mut join = Command::new(typed.get_program());
    join.args(typed.get_args().filter(|argument| *argument != "--open"));
    Answer::of(&mut join).unwrap().refused_with(&[Code::OpenNotChosen], &["--open"]).unwrap();
}

#[test]
fn health_names_a_bucket_that_has_never_blocked_public_access() {
    let cluster = Cluster::start_small(1).unwrap();
    for line in [
        "policy set default --replica-count 1",
        "cluster set public-access allow-new",
        "bucket create earlier",
        "cluster set public-access allow",
    ] {
        cluster.run(line).unwrap();
    }
    cluster.wait_finding("DEFAULTS_OUTDATED", "buckets", true).unwrap();
    cluster.run("bucket set earlier --private").unwrap();
    cluster.wait_finding("DEFAULTS_OUTDATED", "buckets", false).unwrap();
}

/// With one node's clock 40 days ahead, a rule of 30 days deleted an object that was seconds old.
#[test]
fn one_wrong_clock_lets_no_object_expire() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.run("bucket create logs").unwrap();
    let wrong = service_node(&cluster).unwrap();
    let [right, third] = [1, 2].map(|step| (wrong + step) % 3);
    let key = cluster.cli_json(&["key", "create", "app"]).unwrap();
    let expect = |cluster: &Cluster, status: &str, path: &str, options: &[&str]| {
        let options = [&["-w", " %{http_code}"], options].concat();
        until(&format!("{status} for {path}"), SETTLE_DEADLINE, || {
            let answer = crate::quotas::s3(cluster, right, &key, &format!("logs{path}"), &options);
            let answer = answer.unwrap_or_else(|error| error.to_string());
            Ok(if answer.ends_with(status) { Look::Done(()) } else { Look::NotYet(answer) })
        })
        .unwrap();
    };
    // The search for expired objects goes by keys. So it has passed the first one when it deletes the second one.
    expect(&cluster, "200", "/a-young", &["-X", "PUT", "-d", "data"]);
    expect(&cluster, "200", "/z-due", &["-X", "PUT", "-d", "data"]);

    cluster.stop_node(wrong).unwrap();
    cluster.node_mut(wrong).start_ahead(40).unwrap();
    cluster.wait_finding("CLOCK_WRONG", &cluster.node(wrong).name, true).unwrap();
    let paused = [right, third].map(|node| cluster.pause(node, Part::Meta).unwrap());
    until("the service at the wrong clock", SETTLE_DEADLINE, || {
        let node = service_node(&cluster)?;
        Ok(if node == wrong { Look::Done(()) } else { Look::NotYet(format!("node {node}")) })
    })
    .unwrap();
    drop(paused);
    let rule = |prefix: &str, when: &str| {
        format!(
            "<Rule><Filter><Prefix>{prefix}</Prefix></Filter><Status>Enabled</Status><Expiration>{when}</Expiration></Rule>"
        )
    };
    let rules = rule("a", "<Days>30</Days>") + &rule("z", "<Date>2020-01-01T00:00:00Z</Date>");
    let rules = format!("<LifecycleConfiguration>{rules}</LifecycleConfiguration>");
    expect(&cluster, "200", "?lifecycle=", &["-X", "PUT", "-d", &rules]);
    expect(&cluster, "404", "/z-due", &[]);
    expect(&cluster, "200", "/a-young", &[]);
    assert_eq!(service_node(&cluster).unwrap(), wrong);
}
