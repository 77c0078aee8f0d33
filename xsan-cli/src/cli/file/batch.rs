//! Work on several files. As with `cp` and `rm`, a command goes on after an error of one file, and fails at its end.
//!
//! Invariant: each error is shown. One that is not about a single file stops all work that has not begun.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::task::JoinSet;
use xsan_client::view::file::TotalsView;
use xsan_client::view::json;
use xsan_common::config::size::Amount;
use xsan_common::logging::output;
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::files::FileKind;
use xsan_protocol::proto::FileInfo;

use crate::cli::progress::Progress;
use crate::failure::Failure;
use crate::text::count;

const FILES_IN_FLIGHT: usize = 16;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub struct Batch {
    /// Each returns the file that it has copied or removed.
    tasks: JoinSet<Result<FileInfo, Failure>>,
    /// The error that gives the command its exit code. The other ones were shown already.
    failure: Option<Failure>,
    pub is_stopped: bool,
    pub totals: TotalsView,
    as_json: bool,
}

fn is_about_one_file(failure: &Failure) -> bool {
    use Code::{DirectoryNotEmpty, FileStale, FileUnusable, InvalidArgument, IsADirectory, LinkLoop};
    use Code::{NameTooLong, NotADirectory, PathExists, PathNotFound, QuotaCrossed, SpecialFile};
    let of_names =
        [PathNotFound, PathExists, NameTooLong, LinkLoop, FileStale, QuotaCrossed, InvalidArgument];
    let of_kinds = [NotADirectory, IsADirectory, DirectoryNotEmpty, SpecialFile, FileUnusable];
    failure.exit_code() == exit::REFUSED && [&of_names[..], &of_kinds].concat().contains(&failure.code())
}

/// Adds a file to totals.
pub fn add(totals: &mut TotalsView, info: &FileInfo) {
    totals.directory_count += u64::from(info.is_directory());
    totals.file_count += u64::from(!info.is_directory());
    totals.size_bytes += if info.kind() == FileKind::Regular { info.size_bytes } else { 0 };
}

impl Batch {
    pub fn new(as_json: bool) -> Self {
        Self {
            tasks: JoinSet::new(),
            failure: None,
            is_stopped: false,
            totals: TotalsView::default(),
            as_json,
        }
    }

    /// Returns the value of a step, or records its error.
    pub fn check<T>(&mut self, result: Result<T, impl Into<Failure>>) -> Option<T> {
        result.map_err(|error| self.on_failure(error.into())).ok()
    }

    fn on_failure(&mut self, mut failure: Failure) {
        self.is_stopped |= !is_about_one_file(&failure);
        let Some(earlier) = &mut self.failure else {
            self.failure = Some(failure);
            return;
        };
        // A change that is in doubt has the highest exit code, and must keep it.
        if failure.exit_code() >= earlier.exit_code() {
            std::mem::swap(earlier, &mut failure);
        }
        if io::stderr().is_terminal() {
            output::replace_line("");
        }
        output::notes(if self.as_json { failure.json() } else { failure.text() });
    }

    pub const fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Begins the work on a file, once there is room for it.
    pub async fn start(&mut self, work: impl Future<Output = Result<FileInfo, Failure>> + Send + 'static) {
        self.wait_until(FILES_IN_FLIGHT - 1).await;
        if !self.is_stopped {
            self.tasks.spawn(work);
        }
    }

    async fn wait_until(&mut self, task_count: usize) {
        while self.tasks.len() > task_count {
            let joined = self.tasks.join_next().await.expect("the set has a task");
            if let Some(info) = self.check(joined.expect("only `abort` ends a task early")) {
                add(&mut self.totals, &info);
            }
        }
    }

    /// Waits for all work that has begun.
    pub async fn wait(&mut self) {
        self.wait_until(0).await;
    }

    /// Drops all work that has begun.
    pub async fn abort(&mut self) {
        self.tasks.shutdown().await;
    }

    /// Returns the totals, or the error that was not shown yet.
    pub fn finish(self) -> Result<TotalsView, Failure> {
        self.failure.map_or(Ok(self.totals), Err)
    }

    /// Like `finish`, and returns the output of a copy.
    pub fn finish_copy(self, target: &str) -> Result<String, Failure> {
        let (as_json, totals) = (self.as_json, self.finish()?);
        let directories = match totals.directory_count {
            0 => String::new(),
            1 => " and 1 directory".to_owned(),
            number => format!(" and {number} directories"),
        };
        let (files, size) = (count(totals.file_count, "file"), Amount(totals.size_bytes));
        Ok(if as_json {
            json(totals)
        } else {
            format!("{files}{directories} with {size} copied to {target}")
        })
    }
}

/// The progress of a copy.
#[derive(Clone, Debug, Default)]
pub struct Meter {
    pub done_bytes: Arc<AtomicU64>,
}

impl Meter {
    /// Shows the progress on a terminal until `work` ends.
    pub async fn during<T>(
        &self,
        what: &'static str,
        total: Option<u64>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut progress = Progress::new(what);
        let show = async {
            loop {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
                progress.at(self.done_bytes.load(Ordering::Relaxed), total);
            }
        };
        tokio::select! { result = work => result, never = show => never }
    }
}
