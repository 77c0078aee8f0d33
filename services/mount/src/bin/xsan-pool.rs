//! The program xsan-pool, which serves libvirt pools as directories; see `xsan_mount::pool`.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_mount::pool::main(&xsan_mount::pool::Args::parse())
}
