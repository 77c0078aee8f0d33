//! s3cmd, s3fs and MinIO's client do their everyday jobs, with their defaults.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::Running;
use xsan_tests::support::random::Random;
use xsan_tests::support::tools::{run, try_run};
use xsan_tests::support::wait::{Look, until};

use super::{NodeOptions, Servers};

/// Makes the directory `tree`. Its largest file is uploaded in parts by all three programs.
fn make_tree(directory: &Path) {
    let mut data = vec![0; 26 << 20];
    Random::new(1).fill(&mut data);
    fs::create_dir_all(directory.join("tree/é b")).unwrap();
    for (name, bytes) in [("empty", 0), ("é b/small+1", 5000), ("large", data.len())] {
        fs::write(directory.join("tree").join(name), &data[..bytes]).unwrap();
    }
}

/// Runs each line with the program. Returns the output of the last one.
fn run_lines(command: impl Fn() -> Command, lines: &[&str]) -> String {
    let run = |line: &&str| Answer::of(command().args(line.split(' '))).unwrap().succeeded().unwrap().stdout;
    lines.iter().map(run).last().unwrap()
}

fn assert_same_tree(directory: &Path, copy: &str) {
    Answer::of(Command::new("diff").current_dir(directory).args(["-r", "tree", copy]))
        .unwrap()
        .succeeded()
        .unwrap();
}

fn is_public(servers: &Servers, path: &str) -> bool {
    let url = format!("{}/{path}", servers.endpoints[1]);
    try_run("curl", ["--noproxy", "*", "--fail", "--silent", "--head", &url]).unwrap().succeeded().is_ok()
}

fn s3cmd(servers: &Servers, directory: &Path) {
    let (host, [id, secret]) = (servers.endpoints[0].trim_start_matches("http://"), &servers.key);
    let settings = format!(
        "[default]\nhost_base={host}\nhost_bucket={host}\nuse_https=no\naccess_key={id}\nsecret_key={secret}\n"
    );
    fs::write(directory.join(".s3cfg"), settings).unwrap();
    let command = || {
        let mut command = servers.client("s3cmd");
        command.current_dir(directory).env("LC_ALL", "C.UTF-8");
        command
    };
    let lines = [
        "mb s3://cmd",
        "ls",
        "sync tree/ s3://cmd/",
        "sync s3://cmd/ back/",
        "info s3://cmd",
        "info s3://cmd/large",
        "--signature-v2 ls s3://cmd",
        "--signature-v2 put tree/large s3://cmd/old",
        "--signature-v2 del s3://cmd/old",
    ];
    run_lines(command, &lines);
    assert_same_tree(directory, "back");
    servers.cluster.run("bucket set cmd --allow-public").unwrap();
    run_lines(
        command,
        &[
            "cp s3://cmd/large s3://cmd/copy",
            "mv s3://cmd/copy s3://cmd/moved",
            "setacl --acl-public s3://cmd/moved",
        ],
    );
    assert!(is_public(servers, "cmd/moved") && !is_public(servers, "cmd/large"));
    run_lines(
        command,
        &["expire s3://cmd --expiry-days=9", "del --recursive --force s3://cmd", "rb s3://cmd"],
    );
}

fn mc(servers: &Servers, directory: &Path, program: &Path) {
    let command = || {
        let mut command = servers.client(program);
        command.current_dir(directory);
        command
    };
    let alias = format!("alias set x {} {}", servers.endpoints[0], servers.key.join(" "));
    let lines =
        [&alias, "mb --with-lock x/minio", "mirror tree x/minio", "mirror x/minio mirrored", "stat x/minio"];
    assert!(run_lines(command, &lines).contains("Anonymous: Disabled"));
    assert_same_tree(directory, "mirrored");
    servers.cluster.run("bucket set minio --allow-public").unwrap();
    let lines = [
        "ilm rule add --expire-days 77 x/minio",
        "anonymous set download x/minio/large",
        "ilm rule ls x/minio",
    ];
    assert!(run_lines(command, &lines).contains("77"));
    for options in [
        "--noncurrent-expire-newer 3",
        "--noncurrent-expire-newer 2 --noncurrent-expire-days 5 --expire-delete-marker",
        "--prefix a/ --tags a=1&b --size-gt 1MiB --size-lt 1GiB --expire-days 3",
    ] {
        run_lines(command, &[&format!("ilm rule add {options} x/minio")]);
    }
    assert!(run_lines(command, &["ilm rule export x/minio"]).contains(r#"{"NewerNoncurrentVersions":3}"#));
    run_lines(command, &["cp --attr color=red --tags class=cold tree/empty x/minio/marked"]);
    for filter in ["--tags class=^cold$", "--metadata color=red", "--versions --tags class=cold"] {
        let found = run_lines(command, &[&format!("find x/minio {filter}")]);
        assert!(found.starts_with("x/minio/marked") && found.lines().count() == 1, "{filter}: {found}");
    }
    assert!(is_public(servers, "minio/large") && !is_public(servers, "minio/empty"));
    let lines = [
        "retention set governance 1d x/minio/empty",
        "legalhold set x/minio/empty",
        "retention info x/minio/empty",
    ];
    assert!(run_lines(command, &lines).contains("GOVERNANCE"));
    run_lines(
        command,
        &[
            "legalhold clear x/minio/empty",
            "rm --recursive --force --versions --bypass x/minio",
            "rb x/minio",
        ],
    );
}

/// A mount of s3fs, which ends with this value.
struct Mount(PathBuf, #[expect(dead_code, reason = "it is kept for its end")] Running);

impl Drop for Mount {
    fn drop(&mut self) {
        // The mount is gone if its program has failed.
        let _ = try_run("fusermount", ["-uz", self.0.to_str().unwrap()]);
    }
}

fn mount(servers: &Servers, node: usize, path: PathBuf) -> Mount {
    fs::create_dir(&path).unwrap();
    let outside = fs::metadata(&path).unwrap().dev();
    let mut command = servers.client("s3fs");
    command.arg("files").arg(&path).args([
        "-f",
        "-o",
        &format!("url={},use_path_request_style", servers.endpoints[node]),
    ]);
    command.env("AWS_ACCESS_KEY_ID", &servers.key[0]).env("AWS_SECRET_ACCESS_KEY", &servers.key[1]);
    let mount = Mount(path, Running::start(&mut command).unwrap());
    let look = || {
        Ok(if fs::metadata(&mount.0)?.dev() == outside {
            Look::NotYet("no mount".to_owned())
        } else {
            Look::Done(())
        })
    };
    until("s3fs to mount", SETTLE_DEADLINE, look).unwrap();
    mount
}

fn s3fs(servers: &Servers, directory: &Path) {
    servers.cluster.run("bucket create files").unwrap();
    fs::set_permissions(directory.join("tree/large"), fs::Permissions::from_mode(0o751)).unwrap();
    symlink("large", directory.join("tree/link")).unwrap();
    let first = mount(servers, 0, directory.join("first"));
    run("cp", ["-a", directory.join("tree").to_str().unwrap(), first.0.to_str().unwrap()]).unwrap();
    fs::rename(first.0.join("tree"), first.0.join("renamed")).unwrap();
    let _second = mount(servers, 1, directory.join("second"));
    assert_same_tree(directory, "second/renamed");
    let facts = |tree: &str| {
        fs::metadata(directory.join(tree).join("large")).map(|file| (file.mode(), file.mtime())).unwrap()
    };
    assert_eq!(facts("second/renamed"), facts("tree"));
}

#[test]
fn s3cmd_s3fs_and_mc_work_with_their_defaults() {
    let cluster =
        Cluster::start_with(3, NodeOptions { file_size: "512MiB".to_owned(), ..NodeOptions::default() })
            .unwrap();
    let (servers, directory) = (Servers::start(&cluster), cluster.directory());
    make_tree(directory);
    s3cmd(&servers, directory);
    match Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/minio-client/bin/mc") {
        program if program.exists() => mc(&servers, directory, &program),
        _ => println!("SKIPPED: Debian has no mc; with micromamba, tools/setup clients installs it"),
    }
    s3fs(&servers, directory);
}
