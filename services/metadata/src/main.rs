//! The program xsan-meta; see `xsan_meta`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_meta::main()
}
