//! `xsan-cli token`: the tokens with which nodes join a secure cluster.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_protocol::proto::CreateTokenReply;

use super::user::{check_writable, save_secret};
use super::values::interval;
use crate::failure::Failure;
use crate::text::time;

#[derive(Clone, Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token that admits one node, and print the command for that node
    #[command(
        after_help = "Examples:\n  xsan-cli token create\n  xsan-cli token create --expires 10min --out node-002.token"
    )]
    Create {
        /// Time after which an unused token ends, at most 30d
        #[arg(long, value_name = "TIME", default_value = "1h", value_parser = interval)]
        expires: Duration,
        /// Write the token to this file, and do not print it
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
    },
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: TokenCommand, as_json: bool) -> Result<String, Failure> {
    let TokenCommand::Create { expires, out } = command;
    out.as_deref().map_or(Ok(()), |out| check_writable(out, true))?;
    let CreateTokenReply { token, expires_unix_ms, cluster_id, join_address } =
        client.create_token(expires).await?;
    // A here-string keeps the token out of the arguments, which all users of a host can read.
    let source = match &out {
        Some(out) => save_secret(out, &format!("{token}\n")).map(|()| quoted(&out.display().to_string()))?,
        None => format!("- <<< {token}"),
    };
    let command = format!(
        "xsan-node --join-cluster --cluster-id {cluster_id} --join-address {} --node-id NAME --bind-ip IP --token-file {source}",
        quoted(&join_address)
    );
    if as_json {
        let token = out.is_none().then_some(token);
        let value = serde_json::json!({ "token": token, "expires_unix_ms": expires_unix_ms, "join_address": join_address, "command": command });
        return Ok(json(value));
    }
    Ok(format!(
        "The token admits one node until {}. Run this on the new host, with its NAME and IP:\n{command}",
        time(expires_unix_ms)
    ))
}

/// Quotes a word for a shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "./:_-".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}
