//! Counts the instructions of data processes with callgrind. Unlike `perf`, it needs no counters of the processor.
//!
//! The count leaves out the kernel. The processes run many times slower, so use a cluster of its own for it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tempfile::TempDir;

use xsan_tests::support::tools;

/// Runs in place of `xsan-data`. The name of each output has the process id, and a number for each dump.
const WRAPPER: &str = r#"#!/bin/sh
here=$(dirname "$0")
exec valgrind --quiet --tool=callgrind --callgrind-out-file="$here/counts/%p" "$here/counted" "$@"
"#;

/// A copy of a node's programs, whose data process runs in callgrind.
#[derive(Debug)]
pub struct Counted(TempDir);

impl Counted {
    pub fn new(programs: &Path) -> Result<Self> {
        let version =
            tools::run("valgrind", ["--version"]).context("valgrind counts instructions; install it")?;
        // It runs no other thread while one waits in io_uring_enter, so the stores never open.
        let is_old = version.stdout.starts_with("valgrind-3.1");
        ensure!(!is_old, "{} cannot run a data process; 3.27 can", version.stdout.trim());
        let directory = tempfile::tempdir()?;
        let path = |name: &str| directory.path().join(name);
        for (from, to) in
            [("xsan-node", "xsan-node"), ("xsan-control", "xsan-control"), ("xsan-data", "counted")]
        {
            fs::copy(programs.join(from), path(to))
                .with_context(|| format!("{from} in {}", programs.display()))?;
        }
        fs::write(path("xsan-data"), WRAPPER)?;
        fs::set_permissions(path("xsan-data"), fs::Permissions::from_mode(0o755))?;
        fs::create_dir(path("counts"))?;
        Ok(Self(directory))
    }

    /// The directory for `NodeOptions::programs`.
    pub fn programs(&self) -> PathBuf {
        self.0.path().to_owned()
    }

    /// Returns the instructions of all data processes since the last call. Their profiles go into the directory `kept`.
    ///
    /// # Errors
    /// There have been other than `count` data processes: one has restarted.
    pub fn take(&self, count: usize, kept: Option<&Path>) -> Result<u64> {
        let outputs = || -> Result<Vec<PathBuf>> {
            fs::read_dir(self.0.path().join("counts"))?.map(|entry| Ok(entry?.path())).collect()
        };
        let processes = outputs()?;
        ensure!(processes.len() == count, "{} data processes have run, not {count}", processes.len());
        for process in &processes {
            tools::run("callgrind_control", ["--dump".as_ref(), process.file_name().context("no name")?])?;
        }
        let dumps: Vec<PathBuf> = outputs()?.into_iter().filter(|path| !processes.contains(path)).collect();
        ensure!(dumps.len() == count, "{} of {count} data processes have written their counts", dumps.len());
        let total = |dump: &PathBuf| {
            let text = fs::read_to_string(dump)?;
            fs::remove_file(dump)?;
            if let Some(kept) = kept {
                fs::create_dir_all(kept)?;
                fs::write(kept.join(dump.file_name().context("no name")?), &text)?;
            }
            let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
            Ok(total.context("callgrind wrote no total")?.parse::<u64>()?)
        };
        dumps.iter().map(total).sum()
    }
}
