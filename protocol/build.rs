//! Compiles the files in `proto/` with protox. The build needs no `protoc`.

use std::error::Error;

use heck::ToSnakeCase;
use prost_build::{Method, Service, ServiceGenerator};

/// Their own `Debug` leaves out the secrets.
const WITH_SECRETS: [&str; 10] = [
    "AddNvmeHostRequest",
    "AddPeerRequest",
    "CapturedGuest",
    "CreateKeyRequest",
    "CreatePeerTokenReply",
    "CreateTokenReply",
    "FetchAuthorityReply",
    "JoinRequest",
    "PairRequest",
    "RestorePointReply",
];

/// Passes the calls of each service to the macro of `grpc/stubs.rs`.
struct ListOfCalls;

impl ServiceGenerator for ListOfCalls {
    fn generate(&mut self, Service { name, package, methods, .. }: Service, code: &mut String) {
        let module = name.to_snake_case();
        *code +=
            &format!("service! {{ {name}, {module}_client::{name}Client, {module}_server::{name}Server;");
        for method in methods {
            let kind = match (method.client_streaming, method.server_streaming) {
                (false, false) => "unary",
                (false, true) => "server_streaming",
                (true, false) => "client_streaming",
                (true, true) => "streaming",
            };
            let Method { name: function, proto_name: call, input_type, output_type, .. } = method;
            *code += &format!(
                r#"{kind} {function} {call} "/{package}.{name}/{call}" ({input_type}) -> {output_type};"#
            );
        }
        *code += "}";
    }
}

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
        .service_generator(Box::new(ListOfCalls))
        .compile_fds(descriptors)?;
    Ok(())
}
