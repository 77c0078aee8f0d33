//! Opens the three nodes that each release since 0.2.0 has left in `tests/released-clusters`. Two of them were killed.
//!
//! Each line of `RELEASE.tsv` is one check:
//! - `volume`: the SHA-256 of a volume or snapshot, and its name.
//! - `prints`: the SHA-256 of the output of xsan-cli, and its arguments.
//! - `shows`: a text in the JSON of xsan-cli, and its arguments.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use xsan_tests::cluster::node::{NodeOptions, program};
use xsan_tests::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use xsan_tests::faults::namespace::Namespace;
use xsan_tests::support::process::Running;
use xsan_tests::support::tools::run;
use xsan_tests::support::wait::{Look, until};
use xsan_trust::sha256;

/// The addresses are in Raft's log, so each cluster runs in a network namespace.
const ADDRESSES: &str = "127.0.44.1,127.0.44.2,127.0.44.3";

/// A program on the host of the node with this data directory.
fn command(name: &str, data_dir: &Path) -> Command {
    let mut command = Command::new(program(name));
    command.env("XSAN_RUN_DIR", data_dir.with_extension("run")).env("XSAN_ADDRESS", ADDRESSES);
    command
}

fn cli(directory: &Path, arguments: &[&str]) -> Result<Vec<u8>> {
    let output = command("xsan-cli", &directory.join("node-001")).args(arguments).output()?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

fn start(directory: &Path, name: &str) -> Result<Running> {
    let data_dir = directory.join(name);
    let mut known: Value = serde_json::from_slice(&fs::read(data_dir.join("node.json"))?)?;
    known["cluster"]["data_dir"] = data_dir.to_str().into();
    known["config_file"] = Value::Null;
    fs::write(data_dir.join("node.json"), known.to_string())?;
    let log = File::options().create(true).append(true).open(data_dir.with_extension("log"))?;
    Running::start(
        command("xsan-node", &data_dir).arg("--data-dir").arg(&data_dir).stdout(log.try_clone()?).stderr(log),
    )
}

fn holds(directory: &Path, line: &str) -> Result<bool> {
    Ok(match &Vec::from_iter(line.split('\t'))[..] {
        ["volume", sum, name] => {
            let copy = directory.join("copy.raw").display().to_string();
            run(
                "qemu-img",
                ["convert", "-f", "raw", "-O", "raw", &format!("nbd://127.0.44.3/{name}"), &copy],
            )?;
            sha256(&fs::read(copy)?) == *sum
        }
        ["prints", sum, arguments @ ..] => sha256(&cli(directory, arguments)?) == *sum,
        ["shows", text, arguments @ ..] => {
            String::from_utf8(cli(directory, &[&["--json"], arguments].concat())?)?.contains(text)
        }
        _ => bail!("this is no check: {line}"),
    })
}

fn opens_whole(release: &str) -> Result<()> {
    // It has no nodes, and only keeps the directory after a failure.
    let place = Cluster::prepare(NodeOptions::default())?;
    let (directory, files) =
        (place.directory(), format!("{}/released-clusters/{release}", env!("CARGO_MANIFEST_DIR")));
    run(
        "tar",
        ["-xf", &format!("{files}.tar.zst"), "--strip-components=1", "-C", &directory.display().to_string()],
    )?;
    Namespace::create()?.enter(|| {
        for is_upgraded in [false, true] {
            // The last one is the standby of a mirror.
            let names = ["node-001", "node-002", "node-003", "site-b"]
                .into_iter()
                .filter(|name| directory.join(name).exists());
            let mut nodes = names.map(|name| start(directory, name)).collect::<Result<Vec<_>>>()?;
            // Other findings come with the age of the archive: late scrubs, backups and mirrors.
            until("all nodes to serve", RESYNC_DEADLINE, || {
                let health = command("xsan-cli", &directory.join("node-001"))
                    .args(["--json", "health"])
                    .output()?
                    .stdout;
                let health = String::from_utf8(health)?;
                let serves = health.starts_with('[')
                    && !["\"NODE_", "\"GROUPS_", "\"NO_LEADER"].iter().any(|code| health.contains(code));
                Ok(if serves { Look::Done(()) } else { Look::NotYet(health) })
            })?;
            for line in fs::read_to_string(format!("{files}.tsv"))?.lines() {
                ensure!(holds(directory, line)?, "upgraded: {is_upgraded}; this does not hold: {line}");
            }
            cli(directory, &["cluster", "upgrade", "finish", "--stay-open"])?;
            nodes.iter_mut().try_for_each(|node| node.terminate(SETTLE_DEADLINE))?;
        }
        Ok(())
    })
}

#[test]
fn that_of_release_0_2_opens_whole() {
    opens_whole("7eeeb69").unwrap();
}

#[test]
fn that_of_release_0_3_opens_whole() {
    opens_whole("4a20eb3").unwrap();
}

#[test]
fn that_of_release_0_4_opens_whole() {
    opens_whole("e9c6d0f0").unwrap();
}
