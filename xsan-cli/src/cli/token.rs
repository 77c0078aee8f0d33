//! `xsan-cli token`: the tokens with which nodes join a secure cluster.

use std::io::{IsTerminal, Read};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_protocol::error::Code;
use xsan_protocol::proto::CreateTokenReply;
use xsan_trust::token::Token;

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
    let is_token = |old: &[u8]| old.is_empty() || Token::find(&String::from_utf8_lossy(old)).is_some();
    out.as_deref().map_or(Ok(()), |out| check_writable(out, is_token))?;
    let reply = client.create_token(expires).await?;
    let command = match &out {
        Some(out) => {
            save_secret(out, &format!("{}\n", Ticket::text(&reply)))?;
            format!("xsan-cli join - --devices DEVICE < {}", quoted(&out.display().to_string()))
        }
        None => join_command(&reply),
    };
    let CreateTokenReply { expires_unix_ms, join_address, .. } = &reply;
    if as_json {
        let token = out.is_none().then(|| Ticket::text(&reply));
        let value = serde_json::json!({ "token": token, "expires_unix_ms": expires_unix_ms, "join_address": join_address, "command": command });
        return Ok(json(value));
    }
    Ok(format!(
        "The token admits one node until {}. Run this on the new host, and replace DEVICE:\n{command}",
        time(*expires_unix_ms)
    ))
}

/// The command that joins a host with the token of `reply`. `echo` is no process, so `ps` does not show the token.
pub fn join_command(reply: &CreateTokenReply) -> String {
    format!("echo {} | xsan-cli join - --devices DEVICE", quoted(&Ticket::text(reply)))
}

/// A token with the cluster and the address for `xsan-cli join`: `TOKEN@CLUSTER@ADDRESS`. xsan-node ignores the last two parts.
pub struct Ticket {
    pub token: Token,
    pub cluster_id: String,
    pub address: SocketAddr,
}

impl Ticket {
    const INPUT_BYTES_MAX: u64 = 64 << 10;

    fn text(reply: &CreateTokenReply) -> String {
        format!("{}@{}@{}", reply.token, reply.cluster_id, reply.join_address)
    }

    /// Reads the argument of `join`. `-` stands for standard input.
    pub fn read(argument: &str) -> Result<Self, Failure> {
        let mut bytes = Vec::new();
        if argument == "-" {
            std::io::stdin().take(Self::INPUT_BYTES_MAX).read_to_end(&mut bytes).map_err(Failure::System)?;
            // The pipe must not silence the question before an erasure.
            if std::io::stderr().is_terminal()
                && let Ok(terminal) = std::fs::File::open("/dev/tty")
            {
                rustix::stdio::dup2_stdin(terminal).map_err(|error| Failure::System(error.into()))?;
            }
        } else {
            bytes.extend(argument.as_bytes());
        }
        // A file in UTF-16 has a zero byte beside each character.
        bytes.retain(|byte| *byte != 0);
        Self::find(&String::from_utf8_lossy(&bytes)).ok_or_else(|| Failure::Host {
            code: Code::TokenInvalid,
            object: "token".to_owned(),
            message: "it is incomplete, or no token of XSAN".to_owned(),
            remedy: "copy the whole command that xsan-cli token create prints on a node of the cluster"
                .to_owned(),
        })
    }

    /// Finds the first ticket in a text, such as the whole output of `token create`.
    fn find(text: &str) -> Option<Self> {
        text.split(|c: char| c.is_whitespace() || "'\"".contains(c)).find_map(|word| {
            let [token, cluster_id, address] = word.split('@').collect::<Vec<_>>()[..] else { return None };
            Some(Self {
                token: Token::find(token)?,
                cluster_id: cluster_id.to_owned(),
                address: address.parse().ok()?,
            })
        })
    }
}

/// Quotes a word for a shell, if it needs that.
fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "./:_-@".contains(c));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', "'\\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_command_has_a_ticket_that_both_programs_read() {
        let token = Token::new(&xsan_trust::Key::generate().fingerprint()).to_text();
        for address in ["10.0.0.1:8080", "[fd00::1]:81"] {
            let reply = CreateTokenReply {
                token: token.clone(),
                cluster_id: "c.1".into(),
                join_address: address.into(),
                expires_unix_ms: 0,
            };
            let command = join_command(&reply);
            let ticket = Ticket::find(&command).expect("it has one");
            assert_eq!(
                (&ticket.token.to_text(), &*ticket.cluster_id, &*ticket.address.to_string()),
                (&token, "c.1", address)
            );
            assert_eq!(Token::find(&command).expect("it has one").to_text(), token);
        }
        assert!(
            Ticket::find(&token).is_none()
                && Ticket::find(&format!("{}@c@10.0.0.1:1", &token[1..])).is_none()
        );
    }
}
