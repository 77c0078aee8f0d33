//! `xsan-cli file`, `xsan-debug fs-check` and the SDK's examples, beside a mount. The cases share one cluster.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io::{Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::{Value, json};
use xsan_client::{Address, ControlClient, ObjectClient, Options};
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::load::files::Mount;
use xsan_tests::support::random::Random;
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};

#[path = "../../../client/examples/backup.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod backup_example;
#[path = "../../../client/examples/files.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod files_example;
#[path = "../../../client/examples/many_clients.rs"]
#[expect(dead_code, reason = "the test calls `run` instead of `main`")]
mod many_clients_example;

const MIB: usize = 1 << 20;

/// Runs `xsan-cli file` in a directory of its own. Its first gateway is that of node 0.
struct User {
    address: String,
    home: PathBuf,
}

impl User {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(program("xsan-cli"));
        command.current_dir(&self.home).args(["--address", &self.address, "--timeout", "60", "file"]);
        command.args(line.split(' '));
        command
    }

    fn done(&self, line: &str) -> String {
        Answer::of(&mut self.command(line)).unwrap().succeeded().unwrap().stdout
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.done(&format!("--json {line}"))).unwrap()
    }

    fn refused(&self, line: &str, code: Code, word: &str) {
        Answer::of(&mut self.command(line)).unwrap().refused_with(&[code], &[word]).unwrap();
    }

    fn piped(&self, line: &str) -> Child {
        self.command(line).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
    }

    fn wait_temporary(&self, is_wanted: bool) {
        until("a temporary name to come or go", SETTLE_DEADLINE, || {
            let names = self.done("ls home:/");
            Ok(if names.contains(".xsan-put-") == is_wanted { Look::Done(()) } else { Look::NotYet(names) })
        })
        .unwrap();
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut data = vec![0; bytes];
    Random::new(bytes as u64).fill(&mut data);
    data
}

/// Compares names, modes, times, links and content.
fn assert_same(one: &Path, other: &Path) {
    let facts = |path| fs::symlink_metadata(path).map(|it| (it.mode(), it.mtime(), it.mtime_nsec())).unwrap();
    assert_eq!(facts(one), facts(other), "{other:?}");
    if one.is_symlink() {
        assert_eq!(fs::read_link(one).unwrap(), fs::read_link(other).unwrap());
    } else if one.is_dir() {
        assert_eq!(fs::read_dir(one).unwrap().count(), fs::read_dir(other).unwrap().count(), "{other:?}");
        for name in fs::read_dir(one).unwrap().map(|entry| entry.unwrap().file_name()) {
            assert_same(&one.join(&name), &other.join(&name));
        }
    } else {
        assert!(fs::read(one).unwrap() == fs::read(other).unwrap(), "{other:?}");
    }
}

#[test]
fn files_are_used_without_a_mount() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.cli(&["fs", "create", "home"]).unwrap().succeeded().unwrap();
    let addresses = Vec::from_iter(cluster.nodes().iter().map(|node| node.control.to_string()));
    let user = User { address: addresses.join(","), home: cluster.directory().join("user") };
    fs::create_dir(&user.home).unwrap();
    let mount = Mount::start(&cluster, 1, "home").unwrap();

    a_tree_keeps_its_names_modes_and_times(&user, &mount);
    paths_resolve_as_in_unix(&user);
    a_get_follows_no_link_below_its_target(&user);
    a_failed_put_leaves_its_target(&user);
    let addresses = Vec::from_iter(addresses.iter().map(|address| address.parse().unwrap()));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(files_example::run(addresses.clone())).unwrap();
    runtime.block_on(many_clients_example::run(addresses.clone())).unwrap();
    runtime.block_on(backups_are_restored_from_snapshots(&user, addresses));
    transfers_outlast_their_node(&user, &mut cluster);

    let check = cluster.debug(&["--json", "fs-check", "home"]).unwrap().succeeded().unwrap();
    let check: Value = serde_json::from_str(&check.stdout).unwrap();
    assert!(check["problem_count"] == 0 && check["name_count"].as_u64() > Some(0), "{check}");
    user.refused("rm -r home:/", Code::InvalidArgument, "--yes");
    user.done("rm -r --yes home:/");
    assert_eq!(fs::read_dir(&mount.directory).unwrap().count(), 0);
}

fn a_tree_keeps_its_names_modes_and_times(user: &User, mount: &Mount) {
    let tree = user.home.join("tree");
    fs::create_dir_all(tree.join("sub/empty")).unwrap();
    fs::write(tree.join("sub/large"), noise(3 * MIB + 1)).unwrap();
    fs::write(tree.join(OsStr::from_bytes(b"odd\xff\n")), "").unwrap();
    fs::write(tree.join("n".repeat(255)), "long").unwrap();
    fs::write(tree.join("run"), "program").unwrap();
    fs::set_permissions(tree.join("run"), Permissions::from_mode(0o750)).unwrap();
    File::open(tree.join("run")).unwrap().set_modified(UNIX_EPOCH + Duration::new(1000, 7)).unwrap();
    symlink("sub", tree.join("link")).unwrap();
    symlink("loop", tree.join("loop")).unwrap();

    let totals =
        json!({ "file_count": 6, "directory_count": 3, "size_bytes": 3 * MIB + 12, "changed": true });
    assert_eq!(user.json("put -r tree home:/src"), totals);
    assert_same(&tree, &mount.path("src"));
    assert_eq!(user.json("du home:/src")["size_bytes"], totals["size_bytes"]);
    assert!(user.done("--json ls home:/src").contains(r#""odd\\xff\\x0a""#));

    fs::write(mount.path("src/sub/mounted"), noise(70_000)).unwrap();
    user.done("get -r home:/src copy");
    assert_same(&user.home.join("copy"), &mount.path("src"));
    // The target exists now, so the source goes into it. With `/.`, its content does.
    user.done("put -r tree/ home:/src/sub/empty");
    user.done("put -r tree/. home:/src/sub/empty/tree");
    assert_same(&tree, &mount.path("src/sub/empty/tree"));
}

fn paths_resolve_as_in_unix(user: &User) {
    assert_eq!(user.done("cat home:/../src/link/./../run home:src//run"), "programprogram");
    user.refused("cat home:/src/loop", Code::LinkLoop, "home:/src/loop");
    user.refused("cat home:/src/run/", Code::NotADirectory, "home:/src/run/");
    user.refused("ls home:/src/./missing/x", Code::PathNotFound, "home:/src/./missing/x");
    user.refused("ls other:/", Code::FileSystemNotFound, "other");
    user.refused("put tree home:/", Code::IsADirectory, "tree");
    user.refused("put tree/run home:/missing/", Code::NotADirectory, "home:/missing/");
    user.refused("put -r tree home:/missing/x", Code::PathNotFound, "home:/missing");
    user.refused("rm home:/src", Code::IsADirectory, "home:/src");
    user.refused("rm -r home:/src/link/", Code::NotADirectory, "home:/src/link/");
    user.refused("rm -r home:/src/sub/..", Code::InvalidArgument, "home:/src/sub/..");
    user.refused("mv home:/src home:/src/sub", Code::InvalidArgument, "below itself");

    user.done("mkdir -p home:/a/b/c home:/a");
    user.refused("mkdir home:/a home:/a/d", Code::PathExists, "home:/a");
    user.done("put tree/run home:/a/b");
    user.done("mv home:/a/b/run home:/a/b/c home:/a/d/");
    assert_eq!(user.done("ls home:/a/d"), "c\nrun\n");
    user.done("chmod 604 home:/a/d/run");
    user.done("chown 7:8 home:/a/d/run");
    user.done("put tree/sub/large home:/a/d/run");
    let stat = user.json("stat home:/a/d/run");
    assert_eq!(json!([stat["mode"], stat["uid"], stat["size_bytes"]]), json!(["0604", 7, 3 * MIB + 1]));
    assert_eq!(user.json("rm -rf home:/a home:/missing home:/src/link")["directory_count"], 4);
    assert!(user.done("ls -l home:/src/sub").contains(" large\n"));
}

fn a_get_follows_no_link_below_its_target(user: &User) {
    let (outside, target) = (user.home.join("outside"), user.home.join("target"));
    fs::create_dir(&outside).unwrap();
    fs::create_dir(&target).unwrap();
    symlink(&outside, target.join("sub")).unwrap();
    symlink(outside.join("run"), target.join("run")).unwrap();
    user.refused("get -r home:/src/. target", Code::FileUnusable, "target/sub");
    assert_eq!(fs::read(target.join("run")).unwrap(), b"program");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
}

fn a_failed_put_leaves_its_target(user: &User) {
    user.refused("quota home:/src/run --files 5", Code::NotADirectory, "home:/src/run");
    user.done("mkdir home:/small");
    user.done("quota home:/small --bytes 1MiB");
    user.done("put tree/run home:/small/file");
    user.refused("put tree/sub/large home:/small/file", Code::QuotaExceeded, "home:/small/file");
    assert_eq!(user.done("cat home:/small/file"), "program");
    let quota = user.json("quota home:/small/file");
    assert_eq!(json!([quota["directory"], quota["bytes_max"]]), json!(["home:/small", MIB]));
    assert_eq!(user.json("quota home:/small --bytes none")["bytes_max"], Value::Null);

    user.done("put tree/run home:/kept");
    let mut put = user.piped("put - home:/kept");
    put.stdin.as_mut().unwrap().write_all(&noise(MIB)).unwrap();
    user.wait_temporary(true);
    put.kill().unwrap();
    put.wait().unwrap();
    user.wait_temporary(false);
    assert_eq!(user.done("cat home:/kept"), "program");
}

async fn backups_are_restored_from_snapshots(user: &User, addresses: Vec<Address>) {
    let (control, source) = (ControlClient::new(addresses, Options::default()), user.home.join("saved"));
    control.create_file_system("backups", "").await.unwrap();
    fs::create_dir_all(source.join("old")).unwrap();
    fs::write(source.join("old/file"), "removed later").unwrap();
    fs::write(source.join("same"), noise(100_000)).unwrap();
    for (run, sent) in [("one", 3), ("second", 1), ("the-third", 1)] {
        fs::write(source.join("run"), run).unwrap();
        assert_eq!(backup_example::run(&control, &source, run).await.unwrap(), sent);
        let _ = fs::remove_dir_all(source.join("old"));
    }
    user.refused("cat backups@one:/run", Code::FileSystemNotFound, "backups@one");
    assert_eq!(user.done("cat backups@second:/run"), "second");
    user.refused("rm backups@second:/run", Code::FileSystemReadOnly, "backups@second:/run");
    user.done("get -r backups@the-third:/ restored");
    run("diff", [OsStr::new("-r"), source.as_os_str(), user.home.join("restored").as_os_str()]).unwrap();

    // A command that ran during a rollback went on in the restored files.
    let running = ObjectClient::new(&control).file_system("backups");
    running.remove("/run").await.unwrap();
    running.roll_back("second", false).await.unwrap();
    assert_eq!(running.remove("/same").await.unwrap_err().code(), Code::FileSystemNotFound);
    assert_eq!(user.done("cat backups:/run"), "second");
}

fn transfers_outlast_their_node(user: &User, cluster: &mut Cluster) {
    let (old, new) = (noise(16 * MIB), noise(4 * MIB));
    fs::write(user.home.join("old"), &old).unwrap();
    user.done("put old home:/");
    let (mut put, mut get) = (user.piped("put - home:/kept"), user.piped("get home:/old -"));
    let mut read = vec![0; 1];
    get.stdout.as_mut().unwrap().read_exact(&mut read).unwrap();
    put.stdin.as_mut().unwrap().write_all(&new[..2 * MIB]).unwrap();
    user.wait_temporary(true);
    cluster.kill_node(0).unwrap();

    put.stdin.take().unwrap().write_all(&new[2 * MIB..]).unwrap();
    get.stdout.take().unwrap().read_to_end(&mut read).unwrap();
    assert!(put.wait().unwrap().success() && get.wait().unwrap().success());
    assert!(read == old);
    user.done("get home:/kept new");
    assert!(fs::read(user.home.join("new")).unwrap() == new);
    user.wait_temporary(false);
}
