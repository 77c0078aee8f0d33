//! The program xsan-pool, which serves libvirt pools as directories; see `xsan_mount`.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    xsan_mount::main(&xsan_mount::Args::parse())
}
