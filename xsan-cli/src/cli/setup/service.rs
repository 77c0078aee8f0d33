//! The first run of a node as a child of xsan-cli, and its hand-over to systemd.

use std::io;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinHandle;
use xsan_common::config::NodeConfig;
use xsan_common::host;
use xsan_common::process::child;
use xsan_protocol::error::Code;

use super::{host_failure, unusable};
use crate::failure::Failure;

/// Longest wait for the first start, which formats the devices.
const SERVE_WAIT: Duration = Duration::from_secs(120);
const NODE_UNIT: &str = "xsan-node.service";
const POOL_UNIT: &str = "xsan-pool.service";
/// Lines of a program's log that are kept, to find its error.
const LOG_LINES: usize = 200;

/// Finds a program of XSAN.
pub fn program(name: &str) -> Result<PathBuf, Failure> {
    let missing = || {
        host_failure(
            Code::ProgramMissing,
            name,
            "is neither beside xsan-cli nor in PATH",
            "install all programs of XSAN",
        )
    };
    host::find_program(name).ok_or_else(missing)
}

/// The numbered error with which a program has ended, or else the last line of its `log`.
pub fn failure_of(program: &str, log: &str) -> Failure {
    let numbered = log.lines().rev().find_map(|line| {
        let (label, message) = line.strip_prefix("error ")?.split_once(": ")?;
        Some((Code::from_message(label.split(' ').next()?.parse().ok()?)?, message))
    });
    match numbered {
        Some((code @ Code::JoinAddressDead, message)) => host_failure(
            code,
            program,
            message,
            "check that the node which made the token runs, and that no firewall is in between",
        ),
        Some((code, message)) => host_failure(code, program, message, code.remedy()),
        None => {
            let message = format!("has ended: {}", log.lines().next_back().unwrap_or("it gave no reason"));
            host_failure(
                Code::Unsupported,
                program,
                message,
                "install all programs of one release, and the libraries that they need",
            )
        }
    }
}

/// Lets xsan-data answer a question about a node with this configuration. Returns its output.
pub async fn ask_data_plane(
    config: &NodeConfig,
    arguments: impl IntoIterator<Item = impl AsRef<std::ffi::OsStr>>,
) -> Result<Vec<u8>, Failure> {
    let mut command = Command::new(program("xsan-data")?);
    command.args(arguments).arg("--data-dir").arg(&config.cluster.data_dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(Failure::System)?;
    // If the program ends early, its own message says why.
    let _ = child.stdin.take().expect("it is a pipe").write_all(config.encode_node().as_bytes()).await;
    let output = child.wait_with_output().await.map_err(Failure::System)?;
    match output.status.success() {
        true => Ok(output.stdout),
        false => Err(failure_of("xsan-data", &String::from_utf8_lossy(&output.stderr))),
    }
}

/// xsan-node as a child. It dies with this process.
pub struct FirstRun {
    child: Child,
    /// Ends with the last lines of its log.
    log: JoinHandle<String>,
}

impl FirstRun {
    /// Starts xsan-node with `token` on its standard input, and waits until it serves.
    pub async fn until_serving(arguments: &[String], token: &str) -> Result<Self, Failure> {
        let mut command = Command::new(program("xsan-node")?);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        child::kill_with_parent(&mut command);
        let mut child = command.spawn().map_err(Failure::System)?;
        // If the program ends early, its own message says why.
        let _ = child.stdin.take().expect("it is a pipe").write_all(token.as_bytes()).await;
        let mut stdout = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        let mut stderr = BufReader::new(child.stderr.take().expect("it is a pipe")).split(b'\n');
        let log = tokio::spawn(async move {
            let mut lines = Vec::new();
            while let Ok(Some(line)) = stderr.next_segment().await {
                lines.push(String::from_utf8_lossy(&line).into_owned());
                lines.drain(..lines.len().saturating_sub(LOG_LINES));
            }
            lines.join("\n")
        });
        let run = Self { child, log };
        match tokio::time::timeout(SERVE_WAIT, stdout.next_line()).await {
            Ok(Ok(Some(_))) => Ok(run),
            Ok(_) => Err(failure_of("xsan-node", &run.end().await?)),
            Err(_) => {
                let log = run.stop().await?;
                // A process that keeps failing says more than the node that waits for it.
                if log.lines().any(|line| line.starts_with("error ")) {
                    return Err(failure_of("xsan-node", &log));
                }
                let why = log
                    .lines()
                    .rev()
                    .find_map(|line| line.split_once("does not serve yet"))
                    .map_or("", |(_, why)| why);
                let message = format!("does not serve after {} s{why}", SERVE_WAIT.as_secs());
                let remedy = "check that the other nodes run, and reach the ports of this one; then repeat the command";
                Err(host_failure(Code::Timeout, "xsan-node", message, remedy))
            }
        }
    }

    /// Stops the node, and returns its last log lines.
    pub async fn stop(self) -> Result<String, Failure> {
        self.child.id().into_iter().for_each(child::terminate);
        self.end().await
    }

    async fn end(mut self) -> Result<String, Failure> {
        self.child.wait().await.map_err(Failure::System)?;
        Ok(self.log.await.expect("reading lines does not panic"))
    }
}

/// Ends the first run, and enables and starts the units. Returns whether the node runs.
pub async fn take_over(config: &NodeConfig, first: Option<FirstRun>) -> Result<bool, Failure> {
    let (was_running, data_dir) = (first.is_none(), &config.cluster.data_dir);
    if let Some(first) = first {
        first.stop().await?;
        give_to_owner(data_dir).map_err(|error| unusable(data_dir, &error))?;
    }
    let is_known =
        async |unit| Path::new("/run/systemd/system").exists() && systemctl(&["cat", unit]).await.is_ok();
    if !is_known(NODE_UNIT).await {
        return Ok(was_running);
    }
    // A node that the operator runs by hand has the directory, so the unit could not start.
    let is_by_hand = was_running && systemctl(&["is-active", NODE_UNIT]).await.is_err();
    let mut arguments = vec!["enable", NODE_UNIT];
    arguments.extend((is_known(POOL_UNIT).await && Path::new("/dev/fuse").exists()).then_some(POOL_UNIT));
    arguments.extend((!is_by_hand).then_some("--now"));
    systemctl(&arguments).await.map(|()| true)
}

async fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let message = match Command::new("systemctl").args(arguments).stdin(Stdio::null()).output().await {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
        Err(error) => error.to_string(),
    };
    let remedy = "the node is set up; find the cause with journalctl -u xsan-node -u xsan-pool, then repeat the command";
    Err(host_failure(Code::Unreachable, &format!("systemctl {}", arguments.join(" ")), message, remedy))
}

/// Gives the files that root has made in the data directory to the user of the service, who owns that directory.
fn give_to_owner(data_dir: &Path) -> io::Result<()> {
    let owner = std::fs::metadata(data_dir)?;
    let mut directories =
        Vec::from_iter((owner.uid() != xsan_common::host::accounts::own_uid()).then(|| data_dir.to_owned()));
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory)? {
            let entry = entry?;
            lchown(entry.path(), Some(owner.uid()), Some(owner.gid()))?;
            directories.extend(entry.file_type()?.is_dir().then(|| entry.path()));
        }
    }
    Ok(())
}
