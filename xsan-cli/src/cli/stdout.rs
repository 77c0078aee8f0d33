//! Checks that standard output can take an export.
//!
//! Before `main`, Rust's runtime opens `/dev/null` in place of a closed descriptor. Afterwards, that looks like
//! a `/dev/null` that the user has chosen. So a constructor of the program looks at the descriptor first.

use std::io::{self, IsTerminal};
use std::sync::atomic::{AtomicBool, Ordering};

use super::image::ImageError;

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

/// Refuses a standard output that is closed, or a terminal.
pub fn check() -> Result<(), ImageError> {
    if WAS_CLOSED.load(Ordering::Relaxed) {
        let source = io::Error::other("it is closed");
        return Err(ImageError::File { file: "standard output".to_owned(), source });
    }
    if io::stdout().is_terminal() {
        return Err(ImageError::Terminal { stream: "output" });
    }
    Ok(())
}
