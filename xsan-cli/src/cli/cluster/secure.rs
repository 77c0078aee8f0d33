//! `xsan-cli cluster secure`, `cluster rotate` and `cluster authority`.

use clap::ValueEnum;
use xsan_client::view::json;
use xsan_client::view::security::{SecuringView, SecurityView};
use xsan_client::{ClientError, ControlClient, Refusal};
use xsan_common::logging::output;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{AllowedNetwork, SecureClusterReply, SecureClusterRequest, SecurityStatus};
use xsan_trust::{certificates, parse_network};

use crate::cli::confirm;
use crate::cli::user::UserRole;
use crate::failure::Failure;
use crate::text::{facts, join, time};

#[derive(Clone, Debug, clap::Args)]
pub struct SecureOptions {
    /// Do not encrypt the data between nodes. They still authenticate, but anyone who can see or alter
    /// their traffic can read or change data
    #[arg(long)]
    trusted_network: bool,
    /// Let clients of a network go on without credentials and TLS. ROLE is operator, viewer or tenant:PREFIX.
    /// The option may be repeated
    #[arg(long, value_name = "NETWORK=ROLE", value_parser = allowed)]
    allow: Vec<AllowedNetwork>,
    /// Change nothing. Only show the nodes, and the clients that would be cut off
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

fn allowed(text: &str) -> Result<AllowedNetwork, &'static str> {
    let (network, role) =
        text.split_once('=').ok_or("write NETWORK=ROLE, for example 10.0.0.0/24=operator")?;
    let network =
        parse_network(network.trim()).ok_or("write the network as 10.0.0.0/24, or as one address")?;
    let (role, prefix) = role.trim().split_once(':').unwrap_or((role.trim(), ""));
    let role =
        UserRole::from_str(role, true).ok().filter(|role| (*role == UserRole::Tenant) != prefix.is_empty());
    let role = role.ok_or("the role is operator, viewer or tenant:PREFIX")?;
    Ok(AllowedNetwork { network: network.to_string(), rights: Some(role.rights(prefix.to_owned())) })
}

pub async fn secure(
    client: &ControlClient,
    options: SecureOptions,
    as_json: bool,
) -> Result<String, Failure> {
    let SecureOptions { trusted_network: trusts_network, allow: networks, dry_run, yes } = options;
    let mut request = SecureClusterRequest { dry_run: true, trusts_network, networks, nodes: Vec::new() };
    let before = client.cluster_status().await?.security.unwrap_or_default();
    if !yes {
        let plan = client.secure_cluster(request.clone()).await?;
        let text = describe(&plan, &request, &before);
        if dry_run {
            return Ok(if as_json {
                json(SecuringView::of(&plan, true))
            } else {
                format!("{text}\nDry run: nothing was changed.")
            });
        }
        output::notes(text);
        if !confirm("Trust these nodes, and refuse all other clients without credentials?")? {
            return Err(Failure::NotConfirmed);
        }
        request.nodes = plan.nodes.iter().map(|node| node.node).collect();
    }
    request.dry_run = false;
    let reply = client.secure_cluster(request.clone()).await?;
    let plan = if yes { describe(&reply, &request, &before) + "\n" } else { String::new() };
    let done = "The cluster is secure. Root on a node needs no credentials; give others theirs with xsan-cli user create.";
    Ok(if as_json { json(SecuringView::of(&reply, false)) } else { plan + done })
}

fn describe(reply: &SecureClusterReply, request: &SecureClusterRequest, before: &SecurityStatus) -> String {
    let or_none = |text: String| if text.is_empty() { "none".to_owned() } else { text };
    let options = SecurityStatus { networks: request.networks.clone(), ..SecurityStatus::default() };
    let mut lines = vec![
        ("Trusted nodes", join(reply.nodes.iter().map(|node| format!("{} ({})", node.name, node.address)))),
        ("Data between nodes", if request.trusts_network { "not encrypted" } else { "encrypted" }.to_owned()),
        ("Allowed networks", or_none(join(SecurityView::of(Some(&options)).allow))),
        (
            "Clients cut off or limited",
            or_none(join(reply.cut_off.iter().map(|one| format!("{} ({})", one.address, one.service)))),
        ),
    ];
    // The command replaces all options, so a network that it does not repeat is cut off.
    let networks =
        Vec::from_iter(before.networks.iter().filter(|one| !request.networks.contains(one)).cloned());
    if !networks.is_empty() {
        let ending = SecurityStatus { networks, ..SecurityStatus::default() };
        lines.push(("NO LONGER allowed", join(SecurityView::of(Some(&ending)).allow)));
    }
    if !reply.silent_nodes.is_empty() {
        lines.push(("Nodes that do not answer", join(&reply.silent_nodes)));
    }
    facts(&lines)
}

pub async fn rotate(client: &ControlClient, as_json: bool) -> Result<String, Failure> {
    let status = client.rotate_authority().await?;
    if as_json {
        return Ok(json(SecurityView::of(Some(&status))));
    }
    let lines = [("Authority", status.authority), ("Expires", time(status.authority_expires_unix_ms))];
    let advice = "Earlier credentials still work, but accept the earlier authority too. Replace them with xsan-cli user export --replace.\n\
        Give clients of S3 the output of xsan-cli cluster authority. Their earlier file works through four rotations.";
    Ok(format!("{}\n{advice}", facts(&lines)))
}

pub async fn authority(client: &ControlClient, as_json: bool) -> Result<String, Failure> {
    // Anyone gets the certificate. The status proves that the answer comes from the caller's own cluster.
    client.cluster_status().await?;
    let certificate = client.authority().await?;
    let Some(fingerprint) = certificates::key_of(&certificate) else {
        let (number, object) = (Code::ClusterOpen.number(), String::new());
        return Err(ClientError::Refused(Refusal {
            number,
            object,
            message: String::new(),
            uncertain: false,
        })
        .into());
    };
    let text = certificates::to_pem(&certificate);
    Ok(if as_json {
        json(serde_json::json!({ "fingerprint": fingerprint, "certificate": text }))
    } else {
        text
    })
}

/// The line of `cluster status`.
pub fn summary(status: Option<&SecurityStatus>) -> String {
    let view = SecurityView::of(status);
    let mut parts = vec![match view.state {
        "secure" if view.trusted_network => "secure, without encryption between nodes".to_owned(),
        "secure" => "secure".to_owned(),
        _ => return "open to anyone who reaches a node; run xsan-cli cluster secure".to_owned(),
    }];
    parts.extend((!view.allow.is_empty()).then(|| format!("without credentials: {}", join(view.allow))));
    parts.join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_that_is_not_repeated_is_named() {
        let networks =
            Vec::from(["10.0.0.0/24=operator", "10.0.1.0/24=viewer"].map(|text| allowed(text).expect(text)));
        let request = SecureClusterRequest { networks: networks[..1].to_vec(), ..Default::default() };
        let before = SecurityStatus { networks, ..Default::default() };
        let text = describe(&SecureClusterReply::default(), &request, &before);
        let line = text.lines().find(|line| line.starts_with("NO LONGER")).expect(&text);
        assert!(line.contains("10.0.1.0/24") && !line.contains("10.0.0.0"), "{text}");
    }
}
