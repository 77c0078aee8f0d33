//! Counts system calls with `perf`, on machines where it is installed and may use tracepoints.
//!
//! A tracepoint slows down every system call of the machine, so use a run of its own for the count.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::cluster::Answer;

const EVENT: &str = "raw_syscalls:sys_enter";

/// Whether `perf` can count system calls here.
pub fn is_usable() -> bool {
    let answer = Answer::of(Command::new("perf").args(["stat", "-e", EVENT, "--", "true"]));
    answer.is_ok_and(|answer| answer.exit_code == Some(0))
}

/// A command that runs `command` and writes the number of system calls of `processes` meanwhile to `output`.
pub fn counting(command: &Command, processes: &[u32], output: &Path) -> Command {
    let processes: Vec<String> = processes.iter().map(u32::to_string).collect();
    let mut perf = Command::new("perf");
    perf.args(["stat", "-x", ",", "-e", EVENT, "-p", &processes.join(",")]).arg("-o").arg(output).arg("--");
    perf.arg(command.get_program()).args(command.get_args());
    perf
}

/// Reads the number from the output of a `counting` command.
pub fn system_calls(text: &str) -> Result<u64> {
    let line = text.lines().find(|line| line.contains(EVENT)).context("perf counted no system calls")?;
    let (count, _) = line.split_once(',').context("perf wrote no fields")?;
    count.parse().with_context(|| format!("perf wrote {line:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_count_is_read_and_a_missing_one_is_an_error() {
        let text = "# started on Mon Dec 21 08:00:00 2026\n\n48211,,raw_syscalls:sys_enter,9012,100.00,,\n";
        assert_eq!(system_calls(text).unwrap(), 48_211);
        assert!(system_calls("<not counted>,,raw_syscalls:sys_enter,0,100.00,,\n").is_err());
        assert!(system_calls("# started on Mon Dec 21 08:00:00 2026\n").is_err());
    }

    #[test]
    fn the_counted_command_keeps_its_arguments() {
        let mut command = Command::new("fio");
        let perf = counting(command.args(["--name=job", "--size=1"]), &[17, 4], Path::new("counts"));
        let arguments: Vec<_> = perf.get_args().map(|argument| argument.to_string_lossy()).collect();
        assert!(arguments.ends_with(&["--".into(), "fio".into(), "--name=job".into(), "--size=1".into()]));
        assert!(arguments.contains(&"17,4".into()), "{arguments:?}");
    }
}
