//! Sends requests to the libvirtd of this host, through the program `xsan-libvirt`.
//!
//! Each request has a process of its own. So a guest whose monitor hangs delays only the requests about it.

use std::io;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use xsan_control_raft::trial::Real;

use super::messages::{Answer, Guest, Request};

/// libvirtd looks at each file of a new pool, which takes longer for many files.
const WAIT: Duration = Duration::from_secs(60);

/// The reason why libvirt has not answered or made a change.
#[derive(Debug, thiserror::Error)]
pub enum LibvirtError {
    #[error("{}: {source}", program.display())]
    Program { program: PathBuf, source: io::Error },
    #[error("xsan-libvirt ended without an answer: {reason}")]
    Ended { reason: String },
    #[error("xsan-pool does not serve {}: {reason}", directory.display())]
    NotServed { directory: PathBuf, reason: String },
    #[error("libvirt: {message}")]
    Refused { message: String },
    #[error("libvirtd does not answer")]
    Silent,
}

/// The path of another program of XSAN.
pub fn program(name: &str) -> PathBuf {
    std::env::current_exe().unwrap_or_default().with_file_name(name)
}

/// Whether this host has the program that talks with libvirt.
pub fn is_installed() -> bool {
    program("xsan-libvirt").exists()
}

/// Lists all guests, also those that are shut off.
pub async fn list() -> Result<Vec<Guest>, LibvirtError> {
    call(Request::List).await
}

/// Describes a guest, if there is one. `with_backing`: also finds the backing files of a guest that is shut off.
pub async fn describe(guest: &str, with_backing: bool) -> Result<Option<Guest>, LibvirtError> {
    call(Request::Describe { guest: guest.to_owned(), with_backing }).await
}

/// Returns the XML with which a guest would start next, without its passwords.
pub async fn definition(guest: &str) -> Result<String, LibvirtError> {
    call(Request::Definition { guest: guest.to_owned() }).await
}

pub async fn vhost_fit(guest: &str) -> Result<super::messages::VhostFit, LibvirtError> {
    call(Request::VhostFit { guest: guest.to_owned() }).await
}

/// Carries out any request of the API. `T` is the type that the request names.
pub async fn change<T: DeserializeOwned>(_: Real, request: Request) -> Result<T, LibvirtError> {
    call(request).await
}

pub(crate) async fn call<T: DeserializeOwned>(request: Request) -> Result<T, LibvirtError> {
    tokio::time::timeout(WAIT, call_patiently(request)).await.map_err(|_| LibvirtError::Silent)?
}

/// Like `call`, for requests that copy the memory of a guest.
pub(crate) async fn call_patiently<T: DeserializeOwned>(request: Request) -> Result<T, LibvirtError> {
    Helper::start(&request).await?.answer().await
}

/// A running `xsan-libvirt`.
pub(crate) struct Helper {
    child: Child,
    answers: Lines<BufReader<ChildStdout>>,
}

impl Helper {
    /// Starts the program. Dropping the result kills it, unless it has to thaw a guest first.
    pub async fn start(request: &Request) -> Result<Self, LibvirtError> {
        let program = program("xsan-libvirt");
        let mut command = Command::new(&program);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        // Its own group keeps it from a Ctrl-C at the node's terminal.
        command.process_group(0).kill_on_drop(!matches!(request, Request::Freeze { .. }));
        let mut child = command.spawn().map_err(|source| LibvirtError::Program { program, source })?;
        let answers = BufReader::new(child.stdout.take().expect("it is piped")).lines();
        let mut helper = Self { child, answers };
        let line = serde_json::to_string(request);
        helper.send(&line.map_err(|error| LibvirtError::Refused { message: error.to_string() })?).await;
        Ok(helper)
    }

    /// Sends a line of input.
    pub async fn send(&mut self, line: &str) {
        if let Some(input) = &mut self.child.stdin {
            // If the program has ended, `answer` reports that.
            let _ = input.write_all(format!("{line}\n").as_bytes()).await;
        }
    }

    pub fn end_input(&mut self) {
        self.child.stdin = None;
    }

    /// Waits for the next answer. A cancelled call loses none.
    pub async fn answer<T: DeserializeOwned>(&mut self) -> Result<T, LibvirtError> {
        let Ok(Some(line)) = self.answers.next_line().await else {
            // For example, the loader names a library that this host lacks.
            let mut errors = self.child.stderr.take().map(|errors| BufReader::new(errors).lines());
            let reason = match &mut errors {
                Some(errors) => errors.next_line().await.ok().flatten(),
                None => None,
            };
            return Err(LibvirtError::Ended { reason: reason.unwrap_or_else(|| "it was killed".to_owned()) });
        };
        let answer: Answer<T> = serde_json::from_str(&line)
            .map_err(|error| LibvirtError::Ended { reason: format!("it has another release: {error}") })?;
        answer.map_err(|message| LibvirtError::Refused { message })
    }
}
