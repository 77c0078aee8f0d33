//! The program xsan-data; see `xsan_dataplane::program`.

use std::process::ExitCode;

/// A write allocates some dozen small objects, for which the C library's allocator is slower.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    xsan_dataplane::program::main()
}
