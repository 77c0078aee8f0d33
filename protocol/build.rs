//! Compiles the files in `proto/` with protox. The build needs no `protoc`.

use std::error::Error;

/// Their own `Debug` leaves out the secrets.
const WITH_SECRETS: [&str; 8] = [
    "AddNvmeHostRequest",
    "AddPeerRequest",
    "CreateKeyRequest",
    "CreatePeerTokenReply",
    "CreateTokenReply",
    "FetchAuthorityReply",
    "JoinRequest",
    "PairRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(["api.proto", "files.proto", "raft.proto"], ["proto"])?;
    let mut config = prost_build::Config::new();
    for file in descriptors.file.iter().filter(|file| file.name().starts_with("formats/")) {
        let messages = file.message_type.iter().map(|message| message.name());
        for name in messages.chain(file.enum_type.iter().map(|one| one.name())) {
            config.extern_path(format!(".xsan.v1.{name}"), format!("::xsan_formats::proto::{name}"));
        }
    }
    let with_data = ["PutObjectRequest", "GetObjectReply", "PutFileRequest", "GetFileReply"];
    config
        .bytes(with_data.map(|name| format!(".xsan.v1.{name}.data")))
        .skip_debug(WITH_SECRETS.map(|name| format!(".xsan.v1.{name}")))
        .service_generator(tonic_prost_build::configure().generate_default_stubs(true).service_generator())
        .compile_fds(descriptors)?;
    Ok(())
}
