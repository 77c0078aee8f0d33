//! `xsan-cli node approve`: admits a node that joins a secure cluster without a token.

use xsan_client::view::json;
use xsan_client::view::security::ApplicantView;
use xsan_client::{ClientError, ControlClient, Refusal};
use xsan_common::logging::output;
use xsan_protocol::error::Code;
use xsan_protocol::proto::Applicant;

use crate::cli::confirm;
use crate::failure::{About, Failure};
use crate::text::{Text, facts, table};

#[derive(Clone, Debug, clap::Args)]
pub struct ApproveOptions {
    /// Name of the node. Without it, the command lists the waiting nodes
    name: Option<String>,
    /// Approve only the node that has printed this fingerprint, and do not ask
    #[arg(long, requires = "name")]
    fingerprint: Option<String>,
    /// Do not ask for confirmation. Anyone who reaches the cluster can ask to join under this name
    #[arg(long, short, requires = "name")]
    yes: bool,
}

pub async fn run(client: &ControlClient, options: ApproveOptions, as_json: bool) -> Result<String, Failure> {
    let waiting = client.list_applicants().await?;
    let Some(name) = options.name else {
        return Ok(if as_json {
            json(Vec::from_iter(waiting.applicants.iter().map(ApplicantView::of)))
        } else {
            list(&waiting.applicants)
        });
    };
    let wanted = options.fingerprint.map(|text| text.trim().to_ascii_lowercase());
    let is_meant = |one: &&Applicant| one.name == name && wanted.as_ref().is_none_or(|key| *key == one.key);
    let refuse = |code: Code, message: String| {
        ClientError::Refused(Refusal {
            number: code.number(),
            object: format!("node {name}"),
            message,
            uncertain: false,
        })
    };
    let applicant = match waiting.applicants.iter().filter(is_meant).collect::<Vec<_>>()[..] {
        [one] => one,
        [] => {
            let which = if wanted.is_some() { " with this fingerprint" } else { "" };
            let message =
                format!("no node {name}{which} waits; xsan-cli node approve lists the waiting nodes");
            return Err(refuse(Code::NotFound, message).into());
        }
        _ => {
            let message = format!("several hosts ask to join as node {name}; choose one with --fingerprint");
            return Err(refuse(Code::InvalidArgument, message).into());
        }
    };
    let lines = [
        ("From", applicant.address.clone()),
        ("Node", applicant.key.clone()),
        ("Authority", waiting.authority.clone()),
    ];
    if !options.yes && wanted.is_none() {
        output::notes(facts(&lines));
        if !confirm(&format!(
            "Has {name} printed the same two fingerprints? It will be able to read all data."
        ))? {
            return Err(Failure::NotConfirmed);
        }
    }
    client.approve_node(&name, &applicant.key).await.about("node", &name)?;
    Ok(if as_json {
        json(ApplicantView::of(applicant))
    } else {
        format!("node {name} is approved, and joins in a moment")
    })
}

fn list(applicants: &[Applicant]) -> String {
    if applicants.is_empty() {
        return String::from("no node waits for an approval");
    }
    let row = |one: &Applicant| vec![one.name.clone(), one.address.clone(), one.key.clone()];
    table(&["NODE", "FROM", "FINGERPRINT"].map(Text), applicants.iter().map(row))
}
