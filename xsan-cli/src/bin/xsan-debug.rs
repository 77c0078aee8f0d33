//! The program xsan-debug, which shows internal details of a cluster; see `xsan_cli::debug`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_cli::debug::main()
}
