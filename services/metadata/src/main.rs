//! The program xsan-meta; see `xsan_meta`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_meta::main()
}
