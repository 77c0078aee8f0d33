//! The program xsan-control; see `xsan_controlplane::program`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_controlplane::program::main()
}
