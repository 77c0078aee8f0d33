//! Compiles the files in `proto/` with protox. The build needs no `protoc`.
//!
//! Also generates the macro `dispatch_command`, so that `raft.proto` has the only list of commands.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

const WITH_SECRETS: [&str; 14] = [
    "AccessKey",
    "AddNvmeHostRequest",
    "AddPeerRequest",
    "BackupPlan",
    "BeatKey",
    "CreateKeyRequest",
    "CreatePeerTokenReply",
    "CreateTokenReply",
    "FetchAuthorityReply",
    "JoinRequest",
    "NvmeHost",
    "PairRequest",
    "PeerToken",
    "Webhook",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let files = [
        "proto/cluster.proto",
        "proto/api.proto",
        "proto/files.proto",
        "proto/raft.proto",
        "proto/link.proto",
    ];
    let descriptors = protox::compile(files, ["proto"])?;
    let mut messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let command = messages.find(|message| message.name() == "Command").ok_or("raft.proto has no Command")?;
    let arms: String = command.field.iter().map(|field| dispatch_arm(field.name())).collect();
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("dispatch.rs"), DISPATCH.replace("ARMS", &arms))?;
    // With default methods, a mock in a test implements only the calls that it needs.
    tonic_prost_build::configure()
        .generate_default_stubs(true)
        .bytes(".xsan.v1.PutObjectRequest.data")
        .bytes(".xsan.v1.GetObjectReply.data")
        .bytes(".xsan.v1.PutFileRequest.data")
        .bytes(".xsan.v1.GetFileReply.data")
        .boxed(".xsan.v1.Command.body.change_mirror")
        .boxed(".xsan.v1.Command.body.change_backup")
        // Their own forms leave out the secrets.
        .skip_debug(WITH_SECRETS.map(|name| format!(".xsan.v1.{name}")))
        .compile_fds(descriptors)?;
    Ok(())
}

const DISPATCH: &str = "
/// Calls `state.<field>(message, touched)`, where `<field>` is the name of the command in `raft.proto`.
#[macro_export]
macro_rules! dispatch_command {
    ($state:expr, $command:expr, $touched:expr) => {
        match $command {
ARMS        }
    };
}
";

/// The match arm for one field of `Command`.
fn dispatch_arm(field: &str) -> String {
    let variant: String = field.split('_').map(|word| word[..1].to_uppercase() + &word[1..]).collect();
    format!(
        "            $crate::command::Command::{variant}(message) => $state.{field}(message, $touched),\n"
    )
}
