//! `xsan-cli peer`: the other clusters with which this one can have mirrors.

use std::io::{self, Read};

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::mirror::PeerView;
use xsan_protocol::proto::{AddPeerRequest, ChangePeerRequest};

use crate::failure::{About, Failure};
use crate::text::{Number, Text, latency, table, time};

const INPUT_BYTES_MAX: u64 = 64 << 10;

#[derive(Clone, Debug, Subcommand)]
pub enum PeerCommand {
    /// Make a token with which one other cluster becomes a peer, within a day
    #[command(after_help = "Examples:\n  xsan-cli peer token\n  xsan-cli peer token site-b")]
    Token {
        /// Name of that cluster here. If such a peer exists, the token replaces it [default: its cluster id]
        name: Option<String>,
    },
    /// Make this cluster and the one of a token peers of each other
    #[command(
        after_help = "Examples:\n  echo TOKEN | xsan-cli peer add site-a -\n  xsan-cli peer add site-a - --as site-b < token"
    )]
    Add {
        /// Name of the other cluster here
        name: String,
        /// Output of xsan-cli peer token there; - is standard input
        token: String,
        /// Name of this cluster there, unless the token names it [default: its cluster id]
        #[arg(long = "as", value_name = "NAME")]
        own_name: Option<String>,
        /// Policy of the volumes that arrive from there [default: the one of the same name, or else default]
        #[arg(long)]
        policy: Option<String>,
        /// Replace the peer of this name, for example after it was restored from a saved state
        #[arg(long)]
        replace: bool,
    },
    /// List the peers, and ask each
    #[command(after_help = "Example:\n  xsan-cli peer list")]
    List,
    /// Choose the policy of the volumes that arrive from a peer from now on
    #[command(after_help = "Example:\n  xsan-cli peer set site-a --policy capacity")]
    Set {
        /// Name of the peer
        name: String,
        /// The policy; '' is the one of the same name as there, or else default
        #[arg(long)]
        policy: String,
    },
    /// Take all rights from a peer, for example after an attack there. Its mirrors stop, and keep their points
    #[command(after_help = "Example:\n  xsan-cli peer revoke site-a")]
    Revoke {
        /// Name of the peer
        name: String,
    },
    /// Delete a peer that has no mirrors. Its nodes lose all rights here
    #[command(after_help = "Example:\n  xsan-cli peer delete site-a")]
    Delete {
        /// Name of the peer
        name: String,
    },
}

/// A token has only letters, digits and a hyphen, so the zeroes of UTF-16 can simply go.
fn read_token(given: String) -> Result<String, Failure> {
    if given != "-" {
        return Ok(given);
    }
    let mut bytes = Vec::new();
    io::stdin()
        .take(INPUT_BYTES_MAX)
        .read_to_end(&mut bytes)
        .map_err(|error| Failure::unusable("standard input", error))?;
    bytes.retain(|byte| *byte != 0);
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

fn list(views: &[PeerView]) -> String {
    let row = |view: &PeerView| {
        let answer = || format!("answers in {}", latency(view.answer_us.unwrap_or_default() as f64));
        let cells = [view.name, view.own_name.unwrap_or("?"), view.policy.unwrap_or("-")].map(str::to_owned);
        [&cells[..], &[view.mirror_count.to_string(), view.problem.map_or_else(answer, str::to_owned)]]
            .concat()
    };
    let columns = [Text("PEER"), Text("CALLS THIS SITE"), Text("POLICY"), Number("MIRRORS"), Text("STATE")];
    if views.is_empty() { "no peers".to_owned() } else { table(&columns, views.iter().map(row)) }
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: PeerCommand, as_json: bool) -> Result<String, Failure> {
    Ok(match command {
        PeerCommand::Token { name } => {
            let reply = client.create_peer_token(&name.unwrap_or_default()).await?;
            match as_json {
                true => json(
                    serde_json::json!({ "token": reply.token, "expires_unix_ms": reply.expires_unix_ms }),
                ),
                false => format!(
                    "The token admits one cluster until {}. Run this there, and replace NAME by a name for this cluster:\n\
                     echo {} | xsan-cli peer add NAME -",
                    time(reply.expires_unix_ms),
                    reply.token
                ),
            }
        }
        PeerCommand::Add { name, token, own_name, policy, replace } => {
            let (own_name, policy) = (own_name.unwrap_or_default(), policy.unwrap_or_default());
            let request = AddPeerRequest {
                name: name.clone(),
                token: read_token(token)?,
                own_name,
                policy,
                replaces: replace,
            };
            let status = client.add_peer(request).await.about("peer", &name)?;
            match as_json {
                true => json(PeerView::of(&status)),
                false => format!("peer {name} added; it knows this cluster as {}", status.own_name),
            }
        }
        PeerCommand::List => {
            let peers = client.list_peers().await?;
            let views = Vec::from_iter(peers.iter().map(PeerView::of));
            if as_json { json(views) } else { list(&views) }
        }
        PeerCommand::Set { name, policy } => {
            let status = client
                .change_peer(ChangePeerRequest { name: name.clone(), policy })
                .await
                .about("peer", &name)?;
            if as_json {
                json(PeerView::of(&status))
            } else {
                format!("peer {name} is set; volumes that have arrived keep their policy")
            }
        }
        PeerCommand::Revoke { name } => {
            client.revoke_peer(&name).await.about("peer", &name)?;
            match as_json {
                true => json(serde_json::json!({ "revoked": name })),
                false => {
                    format!("peer {name} has no rights here until xsan-cli peer add {name} TOKEN --replace")
                }
            }
        }
        PeerCommand::Delete { name } => {
            client.delete_peer(&name).await.about("peer", &name)?;
            if as_json {
                json(serde_json::json!({ "deleted": name }))
            } else {
                format!("peer {name} deleted")
            }
        }
    })
}
