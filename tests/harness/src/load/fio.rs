//! Runs fio as a verifying load or as a measurement, and parses its report.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

use crate::support::perf;
use crate::support::process::Running;

const RUN_DEADLINE: Duration = Duration::from_secs(600);

/// Storage that fio reads and writes.
#[derive(Clone, Debug)]
pub enum Target<'a> {
    /// URI of an NBD export.
    Nbd(&'a str),
    /// A file, opened with O_DIRECT and used through io_uring.
    File(&'a Path),
    /// Options that choose another engine of fio and its storage.
    Engine(&'a [String]),
}

/// One fio job. Fields have the meaning of the fio options of the same name.
#[derive(Clone, Debug)]
pub struct Job<'a> {
    pub target: Target<'a>,
    /// One of `randwrite`, `randread`, `write` and `read`.
    pub pattern: &'a str,
    /// A size such as `4k`, or a range such as `4k-128k`.
    pub block_size: &'a str,
    pub depth: u32,
    /// First byte of the range that the job uses; `size` is the length of that range.
    pub offset: u64,
    pub size: u64,
    /// Duration of the job; `None` runs it until `size` bytes are done.
    pub runtime: Option<Duration>,
    /// Whether fio reads its writes back and compares checksums.
    pub verify: bool,
    pub seed: u64,
}

impl<'a> Job<'a> {
    /// The verified load of the acceptance test: 4k–128k random writes at depth 32.
    pub const fn verified(uri: &'a str, offset: u64, size: u64, seed: u64) -> Self {
        Self {
            target: Target::Nbd(uri),
            pattern: "randwrite",
            block_size: "4k-128k",
            depth: 32,
            offset,
            size,
            runtime: None,
            verify: true,
            seed,
        }
    }

    /// 4k random writes at depth 32, without verification.
    pub const fn plain(uri: &'a str, size: u64, seed: u64) -> Self {
        Self { block_size: "4k", verify: false, ..Self::verified(uri, 0, size, seed) }
    }

    fn command(&self, output: &Path) -> Command {
        let mut command = Command::new("fio");
        command.args([
            "--name=job",
            "--thread",
            "--output-format=json",
            "--eta=never",
            "--verify_state_save=0",
        ]);
        command.arg(format!("--output={}", output.display()));
        match self.target {
            Target::Nbd(uri) => command.arg("--ioengine=nbd").arg(format!("--uri={uri}")),
            Target::File(path) => command
                .args(["--ioengine=io_uring", "--direct=1"])
                .arg(format!("--filename={}", path.display())),
            Target::Engine(options) => command.args(options),
        };
        let size_option = if self.block_size.contains('-') { "bsrange" } else { "bs" };
        command.arg(format!("--rw={}", self.pattern)).arg(format!("--{size_option}={}", self.block_size));
        // Without `--randrepeat=0` fio ignores the seed and uses the same offsets in each run.
        command.arg(format!("--iodepth={}", self.depth));
        command.arg("--randrepeat=0").arg(format!("--randseed={}", self.seed));
        command.arg(format!("--offset={}", self.offset)).arg(format!("--size={}", self.size));
        if let Some(runtime) = self.runtime {
            command.arg("--time_based").arg(format!("--runtime={}ms", runtime.as_millis()));
        }
        if self.verify {
            command.args(["--verify=crc32c", "--do_verify=1", "--verify_fatal=1", "--serialize_overlap=1"]);
        }
        command
    }

    /// Runs the job until `bytes` are done, at random offsets of its range.
    pub fn run_bytes(&self, bytes: u64, output: &Path) -> Result<Outcome> {
        let mut command = self.command(output);
        command.arg(format!("--io_size={bytes}"));
        Load::start_command(command, output)?.finish(RUN_DEADLINE)
    }

    /// Runs the job with at most `operations_per_second` in each direction.
    pub fn run_at_rate(&self, operations_per_second: u32, output: &Path) -> Result<Outcome> {
        let mut command = self.command(output);
        command.arg(format!("--rate_iops={operations_per_second},{operations_per_second}"));
        Load::start_command(command, output)?.finish(RUN_DEADLINE)
    }

    /// Runs the job until it ends.
    pub fn run(&self, output: &Path) -> Result<Outcome> {
        self.run_with(&[], output)
    }

    /// Runs the job with further options of fio, such as `--fsync=1`.
    pub fn run_with(&self, options: &[&str], output: &Path) -> Result<Outcome> {
        self.run_in(&[], options, output)
    }

    /// Like `run_with`, for an engine that finds its files through variables of the environment.
    pub fn run_in(
        &self,
        environment: &[(&str, PathBuf)],
        options: &[&str],
        output: &Path,
    ) -> Result<Outcome> {
        let mut command = self.command(output);
        command.args(options).envs(environment.iter().cloned());
        Load::start_command(command, output)?.finish(RUN_DEADLINE)
    }

    /// Runs the job and also returns the number of operations in each second.
    pub fn run_by_second(&self, options: &[&str], output: &Path) -> Result<(Outcome, Vec<f64>)> {
        // fio ignores samples without an operation. With several samples a second it would hide short stalls.
        let log = format!("--write_iops_log={}", output.display());
        let logging = [log.as_str(), "--log_avg_msec=1000", "--iopsavgtime=1000"];
        let outcome = self.run_with(&[options, &logging].concat(), output)?;
        let log = std::fs::read_to_string(format!("{}_iops.1.log", output.display()))?;
        Ok((outcome, rates(&log)?))
    }

    /// Runs the job and also returns the number of system calls of `processes` during it.
    pub fn run_counted(&self, options: &[&str], processes: &[u32], output: &Path) -> Result<(Outcome, u64)> {
        let mut command = self.command(output);
        command.args(options);
        let counts = output.with_extension("perf");
        let command = perf::counting(&command, processes, &counts);
        let outcome = Load::start_command(command, output)?.finish(RUN_DEADLINE)?;
        Ok((outcome, perf::system_calls(&std::fs::read_to_string(counts)?)?))
    }
}

/// A job in progress.
#[derive(Debug)]
pub struct Load {
    running: Running,
    output: PathBuf,
}

impl Load {
    pub fn start(job: &Job<'_>, output: &Path) -> Result<Self> {
        Self::start_command(job.command(output), output)
    }

    fn start_command(mut command: Command, output: &Path) -> Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::null());
        let running = Running::start(&mut command).context("is fio installed? tools/setup installs it")?;
        Ok(Self { running, output: output.to_owned() })
    }

    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        self.running.exit_status()
    }

    pub fn finish(mut self, deadline: Duration) -> Result<Outcome> {
        let status = self.running.wait(deadline)?;
        let text = std::fs::read_to_string(&self.output).unwrap_or_default();
        ensure!(status.success(), "fio ended with {status}:\n{text}");
        Outcome::parse(&text)
    }
}

/// Results of the reads or of the writes of one job.
#[derive(Clone, Copy, Debug, Default)]
pub struct Direction {
    pub operations: u64,
    pub bytes: u64,
    pub operations_per_second: f64,
    pub bytes_per_second: f64,
    pub latency_us_p50: f64,
    pub latency_us_p99: f64,
    pub latency_us_max: f64,
    /// Times including the submission; 0 without fio's option `--lat_percentiles=1`.
    pub total_latency_us_p50: f64,
    pub total_latency_us_p99: f64,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Outcome {
    pub read: Direction,
    pub write: Direction,
    /// Median time of an fsync or flush; 0 if there was none.
    pub fsync_us_p50: f64,
}

impl Outcome {
    /// Parses the JSON report of one job.
    pub fn parse(text: &str) -> Result<Self> {
        // fio prints notes before the JSON object.
        let start = text.find('{').context("fio wrote no JSON")?;
        let report: Value = serde_json::from_str(&text[start..]).context("fio's report")?;
        let job = &report["jobs"][0];
        ensure!(job["error"].as_i64() == Some(0), "fio reports error {}", job["error"]);
        Ok(Self {
            read: direction(&job["read"]),
            write: direction(&job["write"]),
            fsync_us_p50: percentile_us(&job["sync"]["lat_ns"], "50.000000"),
        })
    }
}

fn percentile_us(latency: &Value, percentile: &str) -> f64 {
    latency["percentile"][percentile].as_f64().unwrap_or(0.0) / 1000.0
}

fn direction(value: &Value) -> Direction {
    let number = |path: &Value| path.as_f64().unwrap_or(0.0);
    let latency = &value["clat_ns"];
    Direction {
        operations: value["total_ios"].as_u64().unwrap_or(0),
        bytes: value["io_bytes"].as_u64().unwrap_or(0),
        operations_per_second: number(&value["iops"]),
        bytes_per_second: number(&value["bw_bytes"]),
        latency_us_p50: percentile_us(latency, "50.000000"),
        latency_us_p99: percentile_us(latency, "99.000000"),
        latency_us_max: number(&latency["max"]) / 1000.0,
        total_latency_us_p50: percentile_us(&value["lat_ns"], "50.000000"),
        total_latency_us_p99: percentile_us(&value["lat_ns"], "99.000000"),
    }
}

/// Operations in each second, from a log with one line for each second: its end in ms, and the rate.
/// fio writes no line for a second without an operation.
fn rates(log: &str) -> Result<Vec<f64>> {
    let mut rates = Vec::new();
    for line in log.lines() {
        let mut fields = line.split(',').map(|field| field.trim().parse::<f64>());
        let (Some(Ok(end_ms)), Some(Ok(rate))) = (fields.next(), fields.next()) else {
            bail!("fio's log has the line {line:?}");
        };
        let second = (end_ms / 1000.0).round() as usize;
        rates.resize(second.saturating_sub(1).max(rates.len()), 0.0);
        rates.push(rate);
    }
    ensure!(!rates.is_empty(), "fio logged no operation");
    Ok(rates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_without_an_operation_count_as_zero() {
        let log = "1000, 9154, 1, 0, 0\n2001, 8000, 1, 0, 0\n4999, 12, 1, 0, 0\n6000, 7, 1, 0, 0\n";
        assert_eq!(rates(log).unwrap(), [9154.0, 8000.0, 0.0, 0.0, 12.0, 7.0]);
        assert!(rates("").is_err());
        assert!(rates("1000; 9154").is_err());
    }

    #[test]
    fn a_report_has_the_latencies_of_writes_and_fsyncs() {
        let text = r#"fio: connected to NBD server
{"jobs": [{"error": 0,
  "write": {"total_ios": 14, "io_bytes": 57344, "iops": 4.0, "bw_bytes": 16384,
            "clat_ns": {"max": 90000, "percentile": {"50.000000": 31000, "99.000000": 80000}}},
  "sync": {"total_ios": 14, "lat_ns": {"max": 99000, "percentile": {"50.000000": 70000}}}}]}"#;
        let outcome = Outcome::parse(text).unwrap();
        assert_eq!((outcome.write.operations, outcome.write.latency_us_p50), (14, 31.0));
        assert_eq!((outcome.fsync_us_p50, outcome.read.operations), (70.0, 0));
    }
}
