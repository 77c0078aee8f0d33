//! Keeps the processes of a node running, and stops them in the right order.
//!
//! Used by `node::run` on its main thread. The children die with the thread that started them.
//!
//! Invariants
//! - A process that ends is restarted at once, unless it ended soon after its start.
//!   The least time between two starts doubles from 100 ms to 5 s. After a run of 30 s, it is 100 ms again.
//! - Clients of a data process that ends wait for the next one.
//!   They are refused while a process that keeps ending waits for its restart, and as soon as the node stops.
//! - A process that ends with exit code 78 is not restarted. The whole node stops, unless it was xsan-meta.
//! - An error that ends every start is logged only once, until the process has run for 30 s.
//! - SIGHUP is forwarded to all processes, which then open their log files again.
//! - A clean stop ends xsan-meta first, then the data process, and the control process last.
//!   The control process still reports to the cluster that the data process has stopped.

use std::ffi::OsString;
use std::fs::File;
use std::future::Future;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::process::{Child, ChildStderr, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};
use xsan_common::process::child;
use xsan_common::process::exit::{DO_NOT_RESTART, USAGE};
use xsan_common::process::restart::{Policy, Restarts};

use super::error::NodeError;
use super::notify;
use super::sockets::Sockets;

/// A program to keep running.
#[derive(Debug)]
pub struct Program {
    pub name: &'static str,
    pub path: PathBuf,
    pub arguments: Vec<OsString>,
    /// Sockets that each process of the program inherits. They stay open while it restarts.
    pub sockets: Option<Sockets>,
}

/// The error that ended the last run of a process.
#[derive(Debug, Default)]
struct LastError(Option<String>);

impl LastError {
    /// Records the `error` of a process that ended after `up`. Returns whether the error must be logged.
    fn is_new(&mut self, error: Option<String>, up: Duration, policy: Policy) -> bool {
        let repeats = error.is_some() && self.0 == error && up < policy.stable_after;
        self.0 = error;
        !repeats
    }
}

/// Runs both programs until `stop` completes, or until one of them must not be restarted.
pub async fn run(
    control: Program,
    data: Program,
    policy: Policy,
    stop: impl Future<Output = ()>,
) -> Result<(), NodeError> {
    let (stop_control, control_stops) = watch::channel(false);
    let (stop_data, data_stops) = watch::channel(false);
    let mut control = pin!(keep_running(control, policy, control_stops));
    let mut data = pin!(keep_running(data, policy, data_stops));
    let mut stop = pin!(stop);
    tokio::select! {
        () = &mut stop => {
            tracing::info!("stopping");
            stop_data.send_replace(true);
            // The control process keeps running until the data process has stopped.
            let data_end = tokio::select! {
                end = &mut data => end,
                end = &mut control => { data.await?; return end; }
            };
            stop_control.send_replace(true);
            control.await?;
            data_end
        }
        end = &mut data => {
            stop_control.send_replace(true);
            control.await?;
            end
        }
        end = &mut control => {
            stop_data.send_replace(true);
            data.await?;
            end
        }
    }
}

/// Keeps a program running from the moment that `is_needed` yields it, until `stop` completes.
///
/// The node goes on without a program that must not be restarted.
pub async fn run_on_demand(
    is_needed: impl Future<Output = Program>,
    policy: Policy,
    stop: impl Future<Output = ()>,
) {
    let mut stop = pin!(stop);
    let program = tokio::select! {
        program = is_needed => program,
        () = &mut stop => return,
    };
    let (stop_program, stops) = watch::channel(false);
    let kept = async {
        if let Err(error) = keep_running(program, policy, stops).await {
            tracing::error!(code = error.number(), "{error}");
        }
    };
    tokio::join!(kept, async {
        stop.await;
        stop_program.send_replace(true);
    });
}

/// Keeps one program running until `stops` is true, or until the program must not be restarted.
async fn keep_running(
    mut program: Program,
    policy: Policy,
    mut stops: watch::Receiver<bool>,
) -> Result<(), NodeError> {
    let (mut restarts, mut last_error) = (Restarts::new(policy), LastError::default());
    let mut hangup = signal(SignalKind::hangup()).map_err(NodeError::System)?;
    while !*stops.borrow() {
        let begin = Instant::now();
        let (how, error) = match launch(&program, last_error.0.clone()).await {
            Err(error) => ("does not start".to_owned(), Some(error.to_string())),
            Ok((mut child, last_line)) => {
                let pid = child.id().expect("nothing has waited for the child yet");
                match &last_error.0 {
                    None => tracing::info!(pid, "{} started", program.name),
                    Some(_) => tracing::debug!(pid, "{} started again", program.name),
                }
                let status = loop {
                    tokio::select! {
                        status = child.wait() => break Some(status.map_err(NodeError::System)?),
                        _ = stops.wait_for(|stops| *stops) => break None,
                        Some(()) = hangup.recv() => child::hang_up(pid),
                    }
                };
                let Some(status) = status else {
                    // New clients are refused from now on. The process finishes the requests it has received.
                    drop(program.sockets.take());
                    return stop(&program, child, pid, policy.stop_wait).await;
                };
                // The pipe contains the last error. A grandchild may keep it open, so the wait is limited.
                let last_error_line =
                    timeout(Duration::from_secs(1), last_line).await.ok().and_then(Result::ok).flatten();
                if status.code() == Some(i32::from(USAGE)) && program.sockets.take().is_some() {
                    tracing::info!("{} of an earlier release binds its own sockets", program.name);
                    continue;
                }
                if status.code() == Some(i32::from(DO_NOT_RESTART)) {
                    let message =
                        last_error_line.unwrap_or_else(|| "it reported no reason; see its log".into());
                    return Err(NodeError::ChildRefused { program: program.name, message });
                }
                (format!("ended (process {pid}, {})", describe(status)), last_error_line)
            }
        };
        let up = begin.elapsed();
        let wait = restarts.on_end(up);
        let reason = error.clone().map(|error| format!(": {error}")).unwrap_or_default();
        if last_error.is_new(error, up, policy) {
            let (name, longest) = (program.name, policy.backoff_max);
            tracing::warn!(
                "{name} {how}{reason}; it restarts in {} ms, and later at least every {longest:?}",
                wait.as_millis()
            );
        } else {
            tracing::debug!("{} {how} again{reason}; next start in {wait:?}", program.name);
        }
        let pause = async {
            match program.sockets.as_ref().filter(|_| restarts.refuses_clients() && !wait.is_zero()) {
                Some(sockets) => sockets.refuse(wait).await,
                None => {
                    sleep(wait).await;
                    Ok(())
                }
            }
        };
        tokio::select! {
            paused = pause => paused.map_err(NodeError::System)?,
            _ = stops.wait_for(|stops| *stops) => {}
        }
    }
    Ok(())
}

/// Starts a program and forwards its stderr. If the forwarding fails, the process is killed.
async fn launch(
    program: &Program,
    known: Option<String>,
) -> std::io::Result<(Child, oneshot::Receiver<Option<String>>)> {
    let mut child = start(program)?;
    let stderr = child.stderr.take().expect("stderr is a pipe");
    match forward_stderr(stderr, known) {
        Ok(last_line) => Ok((child, last_line)),
        Err(error) => {
            child.kill().await?;
            Err(error)
        }
    }
}

fn start(program: &Program) -> std::io::Result<Child> {
    let mut command = Command::new(&program.path);
    command.args(&program.arguments).env_remove(notify::SOCKET_VARIABLE);
    if let Some(sockets) = &program.sockets {
        let inherited = sockets.inherited();
        command.args(inherited.iter().flat_map(|socket| socket.to_arguments()));
        child::inherit(&mut command, inherited.iter().map(|socket| socket.descriptor).collect());
    }
    command.stdin(Stdio::null()).stderr(Stdio::piped());
    // An interrupt from the terminal must reach only xsan-node, which then stops its children in order.
    command.process_group(0);
    // xsan-meta must not run on while a node that has left erases its devices.
    command.kill_on_drop(true);
    child::kill_with_parent(&mut command);
    child::ignore_hangup_at_start(&mut command);
    command.spawn()
}

async fn stop(program: &Program, mut child: Child, pid: u32, wait: Duration) -> Result<(), NodeError> {
    child::terminate(pid);
    match timeout(wait, child.wait()).await {
        Ok(status) => {
            tracing::info!(
                pid,
                "{} stopped ({})",
                program.name,
                describe(status.map_err(NodeError::System)?)
            );
        }
        Err(_) => {
            tracing::warn!(pid, "{} has not stopped within {wait:?} and is killed", program.name);
            child.kill().await.map_err(NodeError::System)?;
        }
    }
    Ok(())
}

/// Copies a child's stderr to ours, on a separate thread. A blocked stderr must not block the supervisor.
///
/// Returns the last error that the child reported. It is available when the child closes its stderr.
fn forward_stderr(
    stderr: ChildStderr,
    known: Option<String>,
) -> std::io::Result<oneshot::Receiver<Option<String>>> {
    let stderr = File::from(stderr.into_owned_fd()?);
    let (sender, last_line) = oneshot::channel();
    std::thread::Builder::new().name("child stderr".into()).spawn(move || {
        // The receiver may be closed. Its result is not needed after a restart.
        let _ = sender.send(copy_lines(stderr, std::io::stderr(), known.as_deref()));
    })?;
    Ok(last_line)
}

/// Copies `from` to `to`, without the error `known` and its remedy.
///
/// Returns the last line that starts with `error `.
fn copy_lines(from: impl Read, mut to: impl Write, known: Option<&str>) -> Option<String> {
    let mut from = BufReader::new(from);
    let (mut line, mut skips_remedy) = (Vec::new(), false);
    let mut last_line = None;
    loop {
        line.clear();
        match from.read_until(b'\n', &mut line) {
            Ok(0) | Err(_) => return last_line,
            Ok(_) => {}
        }
        let is_remedy = line.starts_with(b"  what to do: ");
        if is_remedy && skips_remedy {
            continue;
        }
        skips_remedy = false;
        if line.starts_with(b"error ") {
            let error = String::from_utf8_lossy(&line).trim_end().to_owned();
            skips_remedy = known == Some(error.as_str());
            last_line = Some(error);
        }
        // If our stderr is closed, reading must continue. The child would block on a full pipe otherwise.
        if !skips_remedy {
            let _ = to.write_all(&line);
        }
    }
}

fn describe(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

#[cfg(test)]
mod tests;
