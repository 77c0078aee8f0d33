//! The program xsan-cli, which manages a cluster; see `xsan_cli::cli`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_cli::cli::main()
}
