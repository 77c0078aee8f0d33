//! `xsan-csi mounts`: starts xsan-mount for the driver, so that the processes outlive the driver's container.
//!
//! A container's processes end with it, whatever their parent is. So this one does nothing else, and is rarely replaced.
//! It keeps no state: xsan-mount ends when the driver has unmounted its directory.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tonic::Request;
use xsan_common::logging::output;
use xsan_common::process::child;

use crate::calls::{Calls, Reply};
use crate::error::{Error, Result};
use crate::kernel::{self, FUSE_KIND};
use crate::proto::mounts::mounts_client::MountsClient;
use crate::proto::mounts::{MountReply, MountRequest, mounts_server};

/// In the driver's directory.
pub const SOCKET: &str = "mounts.sock";
const PROGRAM: &str = "xsan-mount";
const RETRY: Duration = Duration::from_millis(20);

/// Asks the process behind `socket` to mount a file system.
pub async fn request(socket: &Path, name: &str, directory: &Path, options: Vec<String>) -> Result<()> {
    let no_server = |reason: String| Error::NoServer { path: socket.to_owned(), reason };
    let client = MountsClient::connect(format!("unix://{}", socket.display())).await;
    let mut client = client.map_err(|_| no_server("nothing answers".into()))?;
    let request =
        MountRequest { file_system: name.into(), directory: directory.display().to_string(), options };
    let reply = client.mount(request).await.map_err(|status| no_server(status.message().into()))?;
    match reply.into_inner().failure {
        output if output.is_empty() => Ok(()),
        output => Err(Error::Program { program: PROGRAM.into(), output }),
    }
}

#[derive(Clone)]
pub struct Mounts {
    program: PathBuf,
    data_dir: PathBuf,
    calls: Calls,
    /// Each running xsan-mount has a receiver.
    is_stopping: Arc<watch::Sender<bool>>,
}

impl Mounts {
    pub fn new(data_dir: PathBuf) -> std::io::Result<Self> {
        let program = std::env::current_exe()?.with_file_name(PROGRAM);
        Ok(Self {
            program,
            data_dir,
            calls: Calls::default(),
            is_stopping: Arc::new(watch::Sender::new(false)),
        })
    }

    /// Ends all mounts, and waits until their last files are closed and written.
    pub async fn stop(&self) {
        self.is_stopping.send_replace(true);
        tracing::info!(mounts = self.is_stopping.receiver_count(), "stopping when no pod uses a mount");
        self.is_stopping.closed().await;
    }

    async fn start(self, request: MountRequest) -> Result<MountReply> {
        let mut command = Command::new(&self.program);
        command.arg("--foreground").arg("--data-dir").arg(&self.data_dir);
        command.arg(format!("--options={}", request.options.join(",")));
        command
            .args(["--", &request.file_system, &request.directory])
            .stdin(Stdio::null())
            .stderr(Stdio::piped());
        let process = match command.spawn() {
            Ok(process) => process,
            Err(error) => return Ok(MountReply { failure: format!("{}: {error}", self.program.display()) }),
        };
        let mut ended =
            tokio::spawn(watch_over(process, request.file_system.clone(), self.is_stopping.subscribe()));
        let is_ours = |mount: kernel::Mount| mount.kind == FUSE_KIND && mount.source == request.file_system;
        while !kernel::mount_at(Path::new(&request.directory))?.is_some_and(is_ours) {
            if let Ok(failure) = tokio::time::timeout(RETRY, &mut ended).await {
                return Ok(MountReply {
                    failure: failure.expect("no task is cancelled, and a panic is a bug"),
                });
            }
        }
        Ok(MountReply::default())
    }
}

/// Passes on the log of an xsan-mount until it ends. Returns its error message, or else how it ended.
async fn watch_over(mut process: Child, name: String, mut is_stopping: watch::Receiver<bool>) -> String {
    let pid = process.id().expect("nothing has waited for the process yet");
    let mut lines = BufReader::new(process.stderr.take().expect("it is a pipe")).split(b'\n');
    let (mut failure, mut was_asked) = (None, false);
    loop {
        tokio::select! {
            line = lines.next_segment() => {
                let Ok(Some(line)) = line else { break };
                let line = String::from_utf8_lossy(&line);
                output::note(format_args!("{name}: {line}"));
                if line.starts_with("error") {
                    failure = Some(line.into_owned());
                }
            }
            _ = is_stopping.wait_for(|is_stopping| *is_stopping), if !was_asked => {
                was_asked = true;
                child::terminate(pid);
            }
        }
    }
    let end = process.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
    tracing::info!("{PROGRAM} of {name} has ended ({end})");
    failure.unwrap_or(end)
}

#[tonic::async_trait]
impl mounts_server::Mounts for Mounts {
    async fn mount(&self, request: Request<MountRequest>) -> Reply<MountReply> {
        let request = request.into_inner();
        self.calls.run_quietly("Mount", request.directory.clone(), self.clone().start(request)).await
    }
}
