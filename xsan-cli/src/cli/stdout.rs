//! Standard output for data: checks that it can take an export, and writes bytes to it.
//!
//! Before `main`, Rust's runtime opens `/dev/null` in place of a closed descriptor. Afterwards, that looks like
//! a `/dev/null` that the user has chosen. So a constructor of the program looks at the descriptor first.

use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use xsan_common::logging::output::escape_lines;

use crate::failure::Failure;

static WAS_CLOSED: AtomicBool = AtomicBool::new(false);

// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[unsafe(link_section = ".init_array")]
#[used]
static AT_START: extern "C" fn() = record;

extern "C" fn record() {
    WAS_CLOSED.store(rustix::io::fcntl_getfd(rustix::stdio::stdout()).is_err(), Ordering::Relaxed);
}

/// Whether a path stands for standard output.
pub fn is_standard_output(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new("/dev/stdout")
}

/// Refuses a standard output that is closed.
pub fn check_open() -> Result<(), Failure> {
    if WAS_CLOSED.load(Ordering::Relaxed) {
        return Err(Failure::unusable("standard output", io::Error::other("it is closed")));
    }
    Ok(())
}

/// Refuses a standard output that is closed, or a terminal.
pub fn check() -> Result<(), Failure> {
    check_open()?;
    if io::stdout().is_terminal() {
        return Err(Failure::Terminal { stream: "output" });
    }
    Ok(())
}

/// Writes bytes as they are. Returns false if their reader has stopped early, as `head` does.
pub fn write(bytes: &[u8]) -> Result<bool, Failure> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::Output(error)),
    }
}

/// Like [`write`], for stored data. A terminal gets it as text without control characters.
pub fn write_data(data: &[u8]) -> Result<bool, Failure> {
    match io::stdout().is_terminal() {
        true => write(escape_lines(&String::from_utf8_lossy(data)).as_bytes()),
        false => write(data),
    }
}
