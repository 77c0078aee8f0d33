//! The line on a terminal that shows how far a long command has come.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use xsan_common::config::size::Size;
use xsan_common::logging::output::replace_line;

const INTERVAL: Duration = Duration::from_secs(1);

/// Shows the progress if a user watches it. The line is removed when this is dropped.
pub struct Progress {
    pub what: &'static str,
    shown: Instant,
    is_shown: bool,
}

impl Progress {
    pub fn new(what: &'static str) -> Self {
        Self { what, shown: Instant::now(), is_shown: false }
    }

    /// Reports `done` of `total`, in any unit. If the total is unknown, `done` counts bytes.
    pub fn at(&mut self, done: u64, total: Option<u64>) {
        if self.shown.elapsed() >= INTERVAL && io::stderr().is_terminal() {
            (self.shown, self.is_shown) = (Instant::now(), true);
            let percent = xsan_transfer::Progress { done, total }.percent();
            let amount = percent.map_or_else(|| Size(done).to_string(), |percent| format!("{percent} %"));
            replace_line(format_args!("{}: {amount} ", self.what));
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_shown {
            replace_line("");
        }
    }
}
