//! `xsan-cli node approve`: admits nodes that join a secure cluster without a token.

use xsan_client::view::json;
use xsan_client::view::security::ApplicantView;
use xsan_client::{ClientError, ControlClient, Refusal};
use xsan_common::logging::output;
use xsan_protocol::error::Code;

use crate::cli::require;
use crate::failure::{About, Failure};
use crate::text::{Text, table};

#[derive(Clone, Debug, clap::Args)]
pub struct ApproveOptions {
    /// Name of the node. Without it, the command lists the waiting nodes
    name: Option<String>,
    /// Approve all waiting nodes, after one question
    #[arg(long, conflicts_with = "name")]
    all: bool,
    /// Approve only the node that has printed this code or fingerprint, and do not ask
    #[arg(long, visible_alias = "code", requires = "name")]
    fingerprint: Option<String>,
    /// Do not ask for confirmation. Anyone who reaches the cluster can ask to join under this name
    #[arg(long, short, requires = "name")]
    yes: bool,
}

pub async fn run(client: &ControlClient, options: ApproveOptions, as_json: bool) -> Result<String, Failure> {
    let reply = client.list_applicants().await?;
    let mut waiting =
        Vec::from_iter(reply.applicants.iter().map(|one| ApplicantView::of(one, &reply.authority)));
    let wanted = options.fingerprint.map(|text| text.trim().to_ascii_lowercase());
    match &options.name {
        Some(name) => {
            let has_printed = |one: &ApplicantView| {
                wanted.as_ref().is_none_or(|text| [one.fingerprint, &one.code].contains(&text.as_str()))
            };
            waiting.retain(|one| one.name == name && has_printed(one));
            if waiting.is_empty() {
                let which = if wanted.is_some() { " with this code or fingerprint" } else { "" };
                let message =
                    format!("no node {name}{which} waits; xsan-cli node approve lists the waiting nodes");
                return Err(refusal(Code::NotFound, name, message));
            }
        }
        None if options.all && !waiting.is_empty() => {}
        None => return Ok(if as_json { json(waiting) } else { list(&waiting) }),
    }
    if let Some(ApplicantView { name, .. }) =
        waiting.iter().find(|one| waiting.iter().filter(|other| other.name == one.name).count() > 1)
    {
        let message = format!(
            "several hosts ask to join as node {name}; choose one with xsan-cli node approve {name} --code CODE"
        );
        return Err(refusal(Code::InvalidArgument, name, message));
    }
    if !options.yes && wanted.is_none() {
        output::notes(list(&waiting));
        require("Has each of these nodes printed the same code? It will be able to read all data.")?;
    }
    for one in &waiting {
        client.approve_node(one.name, one.fingerprint).await.about("node", one.name)?;
    }
    Ok(match (as_json, options.all) {
        (true, true) => json(waiting),
        (true, false) => json(&waiting[0]),
        (false, _) => Vec::from_iter(
            waiting.iter().map(|one| format!("node {} is approved, and joins in a moment", one.name)),
        )
        .join("\n"),
    })
}

fn refusal(code: Code, name: &str, message: String) -> Failure {
    ClientError::Refused(Refusal {
        number: code.number(),
        object: format!("node {name}"),
        message,
        uncertain: false,
    })
    .into()
}

fn list(waiting: &[ApplicantView]) -> String {
    if waiting.is_empty() {
        return String::from("no node waits for an approval");
    }
    let row = |one: &ApplicantView| vec![one.name.to_owned(), one.address.to_owned(), one.code.clone()];
    table(&["NODE", "FROM", "CODE"].map(Text), waiting.iter().map(row))
}
