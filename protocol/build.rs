//! Compiles the files in `proto/` with protox. The build needs no `protoc`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["proto/cluster.proto", "proto/api.proto", "proto/raft.proto", "proto/link.proto"];
    let descriptors = protox::compile(files, ["proto"])?;
    // With default methods, a mock in a test implements only the calls that it needs.
    tonic_prost_build::configure().generate_default_stubs(true).compile_fds(descriptors)?;
    Ok(())
}
