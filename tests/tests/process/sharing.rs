//! One file system on two hosts: the caches (`sharing.py` and a model), missing space, outages, locks, and mount(8).
//!
//! `trees.py` has the work on whole trees, and `mappings.py` shared mappings.

use std::fs::{self, File};
use std::io::{Seek, Write};
use std::os::unix::fs::{FileExt, symlink};
use std::process::Command;
use std::sync::Barrier;
use std::thread;

use xsan_protocol::error::Code;
use xsan_protocol::limits::IO_TIMEOUT;
use xsan_tests::cluster::node::{NodeOptions, node_name, program};
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::load::sharing::Sharing;
use xsan_tests::support::process::{Handle, Running, own_descriptors};
use xsan_tests::support::wait::{Look, until};

fn start(count: usize) -> (Cluster, [Mount; 2]) {
    mount(Cluster::start_small(count).unwrap())
}

/// The second mount cannot see the programs that call it.
fn start_apart(count: usize) -> (Cluster, [Mount; 2]) {
    let (cluster, [first, _]) = start(count);
    let second = Mount::start_apart(&cluster, 1, "home").unwrap();
    (cluster, [first, second])
}

fn mount(cluster: Cluster) -> (Cluster, [Mount; 2]) {
    let count = cluster.nodes().len();
    cluster.run(&format!("policy create files --replica-count {count}")).unwrap();
    cluster.run("fs create home --policy files").unwrap();
    let mounts = [0, count.min(2) - 1].map(|index| Mount::start(&cluster, index, "home").unwrap());
    (cluster, mounts)
}

fn run_python(cluster: &Cluster, mounts: &[Mount; 2], script: &str) {
    let mut python = Command::new("python3");
    python.arg(format!("{}/tests/process/{script}", env!("CARGO_MANIFEST_DIR")));
    python.env("MOUNTS", std::env::join_paths(mounts.iter().map(|mount| &mount.directory)).unwrap());
    python.env("CLI", program("xsan-cli")).env("XSAN_ADDRESS", cluster.node(0).control.to_string());
    let services = cluster.nodes().iter().map(|node| node.child("xsan-meta").unwrap().pid.to_string());
    python.env("SERVICES", Vec::from_iter(services).join(":"));
    python.env("MOUNTERS", mounts.each_ref().map(|mount| mount.server.pid().to_string()).join(":"));
    Answer::of(python.env("WORK", cluster.directory())).unwrap().succeeded().unwrap();
}

/// Waits until a command prints a text.
fn wait_output(cluster: &Cluster, line: &str, wanted: &str) -> String {
    until(line, SETTLE_DEADLINE, || {
        let output = cluster.run(line)?;
        Ok(if output.contains(wanted) { Look::Done(output) } else { Look::NotYet(output) })
    })
    .unwrap()
}

#[test]
fn whole_trees_are_copied_saved_and_counted() {
    let (cluster, mounts) = mount(Cluster::start_with(1, NodeOptions::one_shard()).unwrap());
    run_python(&cluster, &mounts, "trees.py");
    cluster.debug(&["fs-check", "home"]).unwrap().succeeded().unwrap();
    drop(mounts);
    cluster.stop().unwrap();
}

#[test]
fn mappings_pass_neither_another_host_nor_a_fence_nor_a_quota() {
    let (cluster, mounts) = start(2);
    run_python(&cluster, &mounts, "mappings.py");
    wait_output(&cluster, "events", "has lost writes to inode");
    drop(mounts);
    cluster.stop().unwrap();
}

#[test]
fn an_operator_sees_who_blocks_whom_and_evicts_the_holder() {
    let (cluster, mounts) = start(2);
    fs::create_dir_all(mounts[0].path("a/b")).unwrap();
    let mut held = File::create_new(mounts[0].path("a/b/file")).unwrap();
    held.lock().unwrap();
    let mut waiter =
        Running::start(Command::new("flock").arg(mounts[1].path("a/b/file")).arg("true")).unwrap();
    let text = wait_output(
        &cluster,
        "fs locks home",
        &format!("waits for {} on {}", std::process::id(), node_name(0)),
    );
    let locks = &cluster.cli_json(&["fs", "locks", "home"]).unwrap()["locks"];
    assert_eq!((&locks[0]["path"], &locks[1]["pid"]), (&"/a/b/file".into(), &waiter.pid().into()), "{text}");
    cluster
        .cli(&["fs", "evict", "home", "1", "--yes"])
        .unwrap()
        .refused_with(&[Code::NotFound], &["session 1"])
        .unwrap();
    cluster.run(&format!("fs evict home {} --yes", locks[0]["session"])).unwrap();
    assert!(waiter.wait(SETTLE_DEADLINE).unwrap().success());
    assert_eq!(
        held.write_all(b"late").and_then(|()| held.sync_all()).unwrap_err().raw_os_error(),
        Some(libc::EIO)
    );
    wait_output(
        &cluster,
        "events",
        &format!("{} on {} was evicted", mounts[0].directory.display(), node_name(0)),
    );
    assert_eq!(fs::read(mounts[0].path("a/b/file")).unwrap(), b"");
    drop((held, mounts));
    cluster.stop().unwrap();
}

#[test]
fn the_lost_writes_of_a_hung_mount_are_an_event() {
    let (cluster, mounts) = start(2);
    let server = Handle::open(mounts[0].server.pid()).unwrap();
    let mut file = File::create_new(mounts[0].path("file")).unwrap();
    // The mount publishes each second, so one attempt may be too late.
    loop {
        file.write_all(b"x").unwrap();
        server.signal(libc::SIGSTOP).unwrap();
        server.wait_stopped(SETTLE_DEADLINE).unwrap();
        if (fs::read(mounts[1].path("file")).unwrap().len() as u64) < file.stream_position().unwrap() {
            break;
        }
        server.signal(libc::SIGCONT).unwrap();
    }
    fs::write(mounts[1].path("file"), "next").unwrap();
    server.signal(libc::SIGCONT).unwrap();
    assert!(wait_output(&cluster, "events", "has lost writes to inode 2").contains("has fallen silent"));
    assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(libc::EIO));
    drop((file, mounts));
    cluster.stop().unwrap();
}

#[test]
fn a_policy_gives_a_file_system_snapshots() {
    let (cluster, mounts) = start(1);
    fs::write(mounts[0].path("file"), "old").unwrap();
    cluster.run("policy set files --snapshots 1d:2").unwrap();
    wait_output(&cluster, "fs snapshot list", "home@auto-");
    fs::write(mounts[0].path("file"), "new").unwrap();
    let snapshot = fs::read_dir(mounts[1].path(".snap")).unwrap().next().unwrap().unwrap();
    assert_eq!(fs::read(snapshot.path().join("file")).unwrap(), b"old");
    let reserved = cluster.cli(&["fs", "snapshot", "create", "home@auto-20260101-000000"]).unwrap();
    reserved.refused_with(&[Code::InvalidArgument], &["auto-"]).unwrap();
    cluster.run("policy create rare --replica-count 1 --snapshots 1d:1").unwrap();
    let plan = cluster.run("fs set home --policy rare --dry-run").unwrap();
    assert!(plan.contains(&format!("home@{}", snapshot.file_name().display())), "{plan}");
    drop((snapshot, mounts));
    let refusal = cluster.cli(&["fs", "delete", "home", "--yes"]).unwrap();
    refusal.refused_with(&[Code::FileSnapshotsLeft], &["home@auto-", "--now"]).unwrap();
    cluster.run("fs delete home --yes --now").unwrap();
    cluster.stop().unwrap();
}

#[test]
fn calls_act_on_present_names_sizes_and_space() {
    let (cluster, mounts) = start_apart(2);
    cluster.run("file mkdir home:/limited").unwrap();
    cluster.run("file quota home:/limited --bytes 1MiB").unwrap();
    run_python(&cluster, &mounts, "sharing.py");

    // The shell ignores the result of `close`, and so left an empty file with the exit code 0.
    fs::write(mounts[0].path("limited/conf"), "old\n").unwrap();
    fs::write(mounts[0].path("limited/ballast"), [1; 100_000]).unwrap();
    cluster.run("file quota home:/limited --bytes 64KiB").unwrap();
    let shell = Answer::of(
        Command::new("bash").args(["-c", "printf new > conf"]).current_dir(mounts[1].path("limited")),
    );
    assert!(
        shell.as_ref().is_ok_and(|shell| shell.stderr.contains("quota") && shell.exit_code == Some(1)),
        "{shell:?}"
    );
    drop(mounts);
    cluster.stop().unwrap();
}

#[test]
fn random_calls_on_two_hosts_match_a_local_directory_under_faults() {
    let (mut cluster, mounts) = start_apart(3);
    let model = Sharing::start(&cluster, &mounts, 1).unwrap();
    for fault in [0, 3, 4, 6] {
        if model.wait_steps(500).unwrap() {
            model.inject(&mut cluster, fault).unwrap();
        }
    }
    println!("{} steps", model.finish().unwrap());
    drop(mounts);
    cluster.stop().unwrap();
}

/// Open files ended with EIO once the node's data process gave up, and `umount` hung.
#[test]
fn open_files_wait_for_the_other_nodes_and_umount_does_not() {
    let (mut cluster, [mount, unused]) = start(3);
    let (path, turn) = (mount.path("file"), Barrier::new(2));
    thread::scope(|scope| {
        let write = scope.spawn(|| {
            // Each new process of this test would otherwise close a copy of the file, and wait with it.
            own_descriptors().unwrap();
            let mut file = File::create_new(&path).unwrap();
            file.write_all(&[1; 100_000]).and_then(|()| file.sync_all()).unwrap();
            turn.wait();
            turn.wait();
            file.write_all_at(&[2; 100_000], 0).and_then(|()| file.sync_all())
        });
        turn.wait();
        cluster.kill_nodes(&[1, 2]).unwrap();
        turn.wait();
        thread::sleep(IO_TIMEOUT + IO_TIMEOUT / 4);
        let unmounted = Answer::of(Command::new("timeout").args(["30", "umount"]).arg(&unused.directory));
        let has_waited = !write.is_finished();
        cluster.start_again(&[1, 2]).unwrap();
        write.join().unwrap().unwrap();
        assert!(has_waited);
        unmounted.unwrap().succeeded().unwrap();
    });
    assert!(cluster.run("file cat home:/file").unwrap().into_bytes() == [2; 100_000]);
    drop((mount, unused));
    cluster.stop().unwrap();
}

/// At a boot, mount(8) turned `home` into `/home`. With fuse3 installed, it gave a remount to that package's helper.
#[test]
fn mount_takes_the_lines_of_the_manual_and_a_subdirectory() {
    let (cluster, mounts) = start(1);
    fs::create_dir_all(mounts[0].path("users/anna/photos")).unwrap();
    let (place, data_dir) = (cluster.directory(), cluster.node(0).data_dir.display());
    ["helpers", "home", "old", "new", "anna"]
        .iter()
        .for_each(|name| fs::create_dir(place.join(name)).unwrap());
    for helper in ["mount.xsan", "mount.fuse.xsan"] {
        symlink(program("xsan-mount"), place.join("helpers").join(helper)).unwrap();
    }
    let line = |(source, name)| {
        format!("{source} {}/{name} xsan _netdev,data-dir={data_dir} 0 0\n", place.display())
    };
    let lines = [("home", "old"), ("home:/", "new"), ("home:/users/anna", "anna")].map(line);
    fs::write(place.join("fstab"), lines.concat()).unwrap();
    let script = r#"
        mount -t overlay overlay -o "lowerdir=$PWD/helpers:/usr/sbin" /usr/sbin
        trap 'umount old new anna' EXIT
        mount --fstab fstab --all
        echo written > anna/photos/../file
        mount -o remount,ro "$PWD/new"
        touch new/refused 2>/dev/null || cat old/users/anna/file new/users/anna/file
        ls -a anna
    "#;
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "sh", "-ec", script]).current_dir(place);
    assert_eq!(
        Answer::of(&mut shell).unwrap().succeeded().unwrap().stdout,
        "written\nwritten\n.\n..\nfile\nphotos\n"
    );

    for (source, code) in
        [("home:/users/otto", Code::PathNotFound), ("home:/users/anna/file", Code::NotADirectory)]
    {
        let mut command = Command::new(program("xsan-mount"));
        command.arg(source).arg(place.join("anna")).arg(format!("--data-dir={data_dir}"));
        Answer::of(&mut command).unwrap().refused_with(&[code], &[source]).unwrap();
    }
    drop(mounts);
    // The failed mounts kept their sessions.
    cluster.run("fs delete home --yes").unwrap();
    cluster.stop().unwrap();
}
