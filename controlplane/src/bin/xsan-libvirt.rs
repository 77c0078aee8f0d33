//! The program xsan-libvirt; see `xsan_control_libvirt`.

use std::process::ExitCode;

fn main() -> ExitCode {
    xsan_control_libvirt::main()
}
