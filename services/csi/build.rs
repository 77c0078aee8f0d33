//! Compiles the files in `proto/` with protox. The build needs no `protoc`.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = ["proto/csi.proto", "proto/registration.proto", "proto/mounts.proto"];
    Ok(tonic_prost_build::configure().compile_fds(protox::compile(files, ["proto"])?)?)
}
