//! The program xsan-csi; see `xsan_csi`.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_csi::main(xsan_csi::Args::parse())
}
