//! The program xsan-libvirt; see `xsan_control_libvirt`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_common::process::privacy::forbid_core_dumps();
    xsan_control_libvirt::main()
}
