//! The program xsan-mount, which mounts a file system; see `xsan_mount::files`.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_mount::files::main(&xsan_mount::files::Args::parse())
}
