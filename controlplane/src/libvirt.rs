//! Talks with the libvirtd of this host, through the program `xsan-libvirt`.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;

/// Separates the name of a volume from the client that owns it, in the name of an NBD export.
pub const OWNER: char = '~';

/// libvirtd looks at each file of a new pool, which takes longer for many files.
const WAIT: Duration = Duration::from_secs(60);
/// Wait before `xsan-libvirt watch` is started again.
const WATCH_PAUSE: Duration = Duration::from_secs(10);

/// The reason why libvirt has not answered or made a change.
#[derive(Debug, thiserror::Error)]
pub enum LibvirtError {
    #[error("{}: {source}", program.display())]
    Program { program: PathBuf, source: io::Error },
    #[error("{directory} does not exist: xsan-pool does not run on this host, or serves another directory")]
    NotServed { directory: String },
    #[error("libvirt: {message}")]
    Refused { message: String },
    #[error("libvirtd does not answer")]
    Silent,
}

/// Defines and starts a pool for a directory that xsan-pool serves.
pub async fn define_pool(name: &str, directory: &str) -> Result<(), LibvirtError> {
    // libvirt would take an empty directory of the host for the pool.
    if !tokio::fs::try_exists(directory).await.unwrap_or(false) {
        return Err(LibvirtError::NotServed { directory: directory.to_owned() });
    }
    run(&["define-pool", name, directory]).await.map(drop)
}

/// Makes libvirt forget a pool. The files stay.
pub async fn remove_pool(name: &str) -> Result<(), LibvirtError> {
    run(&["remove-pool", name]).await.map(drop)
}

/// Whether a guest runs on this host with a volume over NBD, and is in no live migration.
/// A guest that is just starting counts only `with_starting`.
///
/// Owners of volumes need not be guests, and hosts need not run libvirtd. So a failure counts as no.
pub async fn stays(guest: &str, volume: &str, with_starting: bool) -> bool {
    if !is_installed() {
        return false;
    }
    match run(&["phase", "--", guest, &format!("{volume}{OWNER}{guest}")]).await {
        Ok(phase) => phase == "running" || with_starting && phase == "starting",
        Err(error) => {
            tracing::warn!(guest, volume, %error, "cannot check whether a guest is started on two hosts");
            false
        }
    }
}

fn program() -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name("xsan-libvirt")
}

/// Whether this host has the program that talks with libvirt.
pub fn is_installed() -> bool {
    program().exists()
}

/// Runs `xsan-libvirt` once, and returns its answer.
pub async fn run(arguments: &[&str]) -> Result<Value, LibvirtError> {
    let program = program();
    let mut command = Command::new(&program);
    command.args(arguments).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(WAIT, command.output()).await.map_err(|_| LibvirtError::Silent)?;
    let output = output.map_err(|source| LibvirtError::Program { program, source })?;
    if output.status.success() {
        return Ok(serde_json::from_slice(&output.stdout).unwrap_or_default());
    }
    Err(refused(&output.stderr))
}

fn refused(stderr: &[u8]) -> LibvirtError {
    LibvirtError::Refused { message: String::from_utf8_lossy(stderr).trim().to_owned() }
}

/// The frozen file systems of a guest. They are thawed when this is dropped, or this process ends.
pub struct Frozen {
    _stdin: Option<ChildStdin>,
}

/// Freezes the file systems of a guest.
pub async fn freeze(guest: &str) -> Result<Frozen, LibvirtError> {
    let program = program();
    let started = Command::new(&program)
        .args(["freeze", guest])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mut child = started.map_err(|source| LibvirtError::Program { program, source })?;
    let stdin = child.stdin.take();
    let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    match tokio::time::timeout(WAIT, lines.next_line()).await {
        Ok(Ok(Some(_))) => {
            tokio::spawn(async move { child.wait().await });
            Ok(Frozen { _stdin: stdin })
        }
        Ok(_) => {
            drop(stdin);
            let output = child.wait_with_output().await;
            Err(refused(&output.map(|output| output.stderr).unwrap_or_default()))
        }
        Err(_) => Err(LibvirtError::Silent),
    }
}

/// Sends the names of guests of this host that were paused because their storage had failed, for ever.
pub async fn watch_guests(data_dir: PathBuf, paused: mpsc::Sender<String>) {
    loop {
        match start_watch(&data_dir) {
            Ok(mut child) => {
                let mut lines = BufReader::new(child.stdout.take().expect("it is piped")).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    let guest = serde_json::from_str::<Value>(&line).unwrap_or_default();
                    if let Some(guest) = guest["paused"].as_str() {
                        // The receiver lives as long as this process.
                        let _ = paused.send(guest.to_owned()).await;
                    }
                }
            }
            Err(error) => tracing::warn!(%error, "xsan-libvirt does not start"),
        }
        tokio::time::sleep(WATCH_PAUSE).await;
    }
}

fn start_watch(data_dir: &Path) -> io::Result<Child> {
    let mut command = Command::new(program());
    command.arg("watch").arg(data_dir);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn()
}
