//! Compiles the files in `../proto/formats` with protox. The build needs no `protoc`.
//!
//! Also generates the macro `dispatch_command`, so that `state.proto` has the only list of commands.

use std::error::Error;
use std::path::PathBuf;
use std::{env, fs};

/// Their own `Debug` leaves out the secrets.
const WITH_SECRETS: [&str; 8] =
    ["AccessKey", "BackupPlan", "BeatKey", "GuestProtection", "NvmeHost", "PeerToken", "TpmFiles", "Webhook"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../proto/formats");
    let descriptors = protox::compile(["formats/link.proto", "formats/state.proto"], ["../proto"])?;
    if let Some(file) = descriptors.file.iter().find(|file| !file.name().starts_with("formats/")) {
        return Err(format!("a file in formats imports {}, which belongs to the API", file.name()).into());
    }
    let mut messages = descriptors.file.iter().flat_map(|file| &file.message_type);
    let command = messages.find(|message| message.name() == "Command").ok_or("state.proto has no Command")?;
    let arms: String = command.field.iter().map(|field| dispatch_arm(field.name())).collect();
    fs::write(PathBuf::from(env::var("OUT_DIR")?).join("dispatch.rs"), DISPATCH.replace("ARMS", &arms))?;
    prost_build::Config::new()
        .boxed(".xsan.v1.Command.body.change_mirror")
        .boxed(".xsan.v1.Command.body.change_backup")
        .boxed(".xsan.v1.Command.body.change_guest")
        .skip_debug(WITH_SECRETS.map(|name| format!(".xsan.v1.{name}")))
        .compile_fds(descriptors)?;
    Ok(())
}

const DISPATCH: &str = "
/// Calls `state.<field>(message, touched)`, where `<field>` is the name of the command in `state.proto`.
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
