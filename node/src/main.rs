//! The program xsan-node, which starts and supervises a node; see `xsan_node`.

use std::process::ExitCode;

use clap::Parser;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_node::main(&xsan_node::Args::parse())
}
