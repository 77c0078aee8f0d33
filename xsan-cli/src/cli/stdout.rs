//! Standard output for data: checks that it can take an export, and writes bytes to it.
//!
//! Before `main`, Rust's runtime opens `/dev/null` in place of a closed descriptor. Afterwards, that looks like
//! a `/dev/null` that the user has chosen. So a constructor of the program looks at the descriptor first.

use std::io::{self, IsTerminal, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use xsan_nodekit::output::escape_lines;

use super::image::ImageError;
use crate::failure::Failure;

static WAS_CLOSED: AtomicBool = AtomicBool::new(false);

// SAFETY: the section holds pointers to C functions, and this one needs nothing of Rust's runtime.
#[unsafe(link_section = ".init_array")]
#[used]
static AT_START: extern "C" fn() = record;

extern "C" fn record() {
    // SAFETY: F_GETFD takes no pointer and changes nothing.
    let flags = unsafe { libc::fcntl(libc::STDOUT_FILENO, libc::F_GETFD) };
    WAS_CLOSED.store(flags == -1, Ordering::Relaxed);
}

/// Refuses a standard output that is closed.
pub fn check_open() -> Result<(), ImageError> {
    if WAS_CLOSED.load(Ordering::Relaxed) {
        let source = io::Error::other("it is closed");
        return Err(ImageError::File { file: "standard output".to_owned(), source });
    }
    Ok(())
}

/// Refuses a standard output that is closed, or a terminal.
pub fn check() -> Result<(), ImageError> {
    check_open()?;
    if io::stdout().is_terminal() {
        return Err(ImageError::Terminal { stream: "output" });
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
