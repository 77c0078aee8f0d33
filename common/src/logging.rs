//! Logging of XSAN's processes: levels, plain or JSON lines, stderr or rotating files.
//!
//! Each `main` calls `init` once.
//! Log lines pass through a bounded queue to one writer thread.
//! A slow disk or pipe never blocks the thread that logs.
//! A full queue drops new lines, and their number is logged.
//!
//! Invariants
//! - An event is one line without control characters, whatever text it quotes.
//! - Each process writes its own file, so no two processes rotate the same file.
//! - A process does not stop because its log file cannot be opened. Its log goes to stderr instead.
//! - If another program renames or removes a log file, the process opens the path again.
//!   It does so immediately after SIGHUP, else at the first line after one second.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tracing_subscriber::filter::{EnvFilter, LevelFilter};
use tracing_subscriber::fmt::writer::MakeWriterExt;
use xsan_formats::error::Code;

use crate::config::{Level, Logging};

mod limit;
pub mod output;
mod queue;
mod rotate;

pub use limit::Limit;
use queue::{Queue, Sink};
use rotate::RotatingFile;

/// Maximum number of lines that wait for the writer thread.
const QUEUE_LINES_MAX: usize = 4096;
/// Maximum time that a stopping process waits until its last lines are written.
const FLUSH_WAIT: Duration = Duration::from_secs(1);
/// Environment variable that replaces `logging.level`. Example: `info,xsan_dataplane::store=trace`.
const FILTER_VARIABLE: &str = "XSAN_LOG";

static QUEUE: OnceLock<Queue> = OnceLock::new();
static TO_FILE: AtomicBool = AtomicBool::new(false);
static RAFT_STOPS: AtomicBool = AtomicBool::new(false);

/// The process of the node that logs. It determines the name of the log file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Process {
    Node,
    Control,
    Data,
    Meta,
    Pool,
    Mount,
}

/// Explains why logging cannot start.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    #[error("the writer thread of the log cannot start: {0}")]
    Thread(io::Error),
    #[error(
        "environment variable {FILTER_VARIABLE}: {text:?} is not a filter; write for example debug, or info,MODULE=trace"
    )]
    Filter { text: String },
    #[error("logging was already started in this process")]
    Twice,
}

impl LoggingError {
    pub const fn code(&self) -> Code {
        match self {
            Self::Filter { .. } => Code::ConfigInvalid,
            Self::Thread(_) => Code::HostShort,
            Self::Twice => Code::Internal,
        }
    }
}

/// Writes all queued lines when it is dropped. `main` must keep it until the process ends.
#[must_use = "the last lines are lost unless `main` keeps the guard until it returns"]
pub struct Guard(());

impl Drop for Guard {
    fn drop(&mut self) {
        flush();
    }
}

/// Starts logging for the whole process. Panics are logged too.
///
/// # Errors
/// `XSAN_LOG` is not a valid filter, the writer thread cannot start, or logging was started before.
pub fn init(logging: &Logging, process: Process) -> Result<Guard, LoggingError> {
    let filter = filter(logging.level, std::env::var_os(FILTER_VARIABLE).as_deref())?;
    let path = logging.file.as_deref().map(|file| file_of(file, process));
    let open = |path: &PathBuf| RotatingFile::open(path, logging.max_size, logging.max_files);
    let (file, problem) = match path.as_ref().map(open) {
        None => (None, None),
        Some(Ok(file)) => (Some(file), None),
        Some(Err(problem)) => (None, Some(problem)),
    };
    TO_FILE.store(file.is_some(), Ordering::Relaxed);
    let sink: Box<dyn Sink> = match file {
        Some(file) => Box::new(file),
        None => Box::new(io::stderr()),
    };
    let queue = Queue::start(sink, QUEUE_LINES_MAX).map_err(LoggingError::Thread)?;
    QUEUE.set(queue).map_err(|_| LoggingError::Twice)?;
    let writer = || QUEUE.get().expect("the queue was set before the first event");
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(false)
        .with_writer(writer.with_filter(is_written));
    let started = if logging.json { builder.json().try_init() } else { builder.try_init() };
    started.map_err(|_| LoggingError::Twice)?;
    log_panics();
    if let (Some(path), Some(problem)) = (path, problem) {
        tracing::error!(file = %path.display(), "logging.file cannot be opened: {problem}; the log goes to stderr");
    }
    Ok(Guard(()))
}

/// Hides all further lines of openraft. During a clean stop, it logs each of its closed channels as an error.
pub fn on_raft_stop() {
    RAFT_STOPS.store(true, Ordering::Relaxed);
}

fn is_written(event: &tracing::Metadata<'_>) -> bool {
    !(RAFT_STOPS.load(Ordering::Relaxed) && event.target().starts_with("openraft"))
}

/// Waits until all earlier lines are written, but at most one second.
///
/// A process that ends without returning from `main` must call it.
pub fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_WAIT);
    }
}

/// Opens the log file again. Each process calls it after SIGHUP, which log rotation sends.
pub fn reopen() {
    if let Some(queue) = QUEUE.get().filter(|_| is_to_file()) {
        queue.reopen();
        tracing::info!("log file opened again after SIGHUP");
    }
}

/// Whether log lines go to a file. Otherwise they go to stderr, where the operator sees them anyway.
pub fn is_to_file() -> bool {
    TO_FILE.load(Ordering::Relaxed)
}

/// Returns the log file of a process: for example `node.log` and `node-control.log`.
pub fn file_of(file: &Path, process: Process) -> PathBuf {
    let suffix = match process {
        Process::Node => return file.to_owned(),
        Process::Control => "-control",
        Process::Data => "-data",
        Process::Meta => "-meta",
        Process::Pool => "-pool",
        Process::Mount => "-mount",
    };
    let mut name = file.file_stem().unwrap_or_default().to_owned();
    name.push(suffix);
    if let Some(extension) = file.extension() {
        name.push(".");
        name.push(extension);
    }
    file.with_file_name(name)
}

fn filter(level: Level, from_environment: Option<&OsStr>) -> Result<EnvFilter, LoggingError> {
    let Some(text) = from_environment else { return Ok(EnvFilter::new(directives(level))) };
    let text = text.to_string_lossy();
    text.parse().map_err(|_| LoggingError::Filter { text: text.into() })
}

/// Returns the default filter: XSAN's crates log at `level`, and libraries log less.
///
/// Most messages of openraft are hidden. It warns ten times a second while a node is down.
/// XSAN logs one event instead.
/// fuser reports an error when a program is interrupted whose request has just ended.
/// s3s logs an error for each refused request, and signatures at lower levels.
fn directives(level: Level) -> String {
    let (libraries, openraft, fuser) = match level {
        Level::Error => (LevelFilter::ERROR, LevelFilter::ERROR, LevelFilter::OFF),
        Level::Warn | Level::Info => (LevelFilter::WARN, LevelFilter::ERROR, LevelFilter::OFF),
        Level::Debug => (LevelFilter::INFO, LevelFilter::INFO, LevelFilter::INFO),
        Level::Trace => (LevelFilter::DEBUG, LevelFilter::DEBUG, LevelFilter::DEBUG),
    };
    format!("{libraries},openraft={openraft},fuser::reply={fuser},s3s=off,xsan={}", level.word())
}

fn log_panics() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!(code = Code::Internal.number(), "{panic}");
        flush();
        before(panic);
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_process_has_its_own_log_file() {
        let file = Path::new("/var/log/xsan/node.log");
        assert_eq!(file_of(file, Process::Node), file);
        assert_eq!(file_of(file, Process::Control), Path::new("/var/log/xsan/node-control.log"));
        assert_eq!(file_of(file, Process::Data), Path::new("/var/log/xsan/node-data.log"));
        assert_eq!(file_of(Path::new("/log/xsan"), Process::Data), Path::new("/log/xsan-data"));
    }

    #[test]
    fn the_environment_variable_replaces_the_level_and_is_checked() {
        let level = |text| filter(Level::Info, Some(OsStr::new(text))).map(|filter| filter.max_level_hint());
        assert_eq!(level("warn,xsan_dataplane::store=trace").ok().flatten(), Some(LevelFilter::TRACE));
        let error = level("info,xsan=loud").expect_err("`loud` is not a level");
        assert_eq!(error.code(), Code::ConfigInvalid);
        assert!(
            error.to_string().starts_with("environment variable XSAN_LOG: \"info,xsan=loud\" is not"),
            "{error}"
        );
    }

    #[test]
    fn libraries_log_less_than_our_crates() {
        assert_eq!(directives(Level::Info), "warn,openraft=error,fuser::reply=off,s3s=off,xsan=info");
        assert_eq!(directives(Level::Error), "error,openraft=error,fuser::reply=off,s3s=off,xsan=error");
        assert_eq!(EnvFilter::new(directives(Level::Trace)).max_level_hint(), Some(LevelFilter::TRACE));
    }
}
