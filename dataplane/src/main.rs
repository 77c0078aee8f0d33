//! The program xsan-data; see `xsan_dataplane::program`.

use std::process::ExitCode;

use xsan_dataplane::disk::allocations::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_dataplane::program::main()
}
