//! Views of a cluster's security, its users and its audit. None of them has a secret.

use serde::Serialize;
use xsan_protocol::proto::{self, SecurityStatus};

use super::unless_empty;

/// Whether a cluster is secure, and its options.
#[derive(Clone, Debug, Serialize)]
pub struct SecurityView {
    /// `open`, `unfinished` or `secure`.
    pub state: &'static str,
    pub trusted_network: bool,
    /// Each as `NETWORK=ROLE`.
    pub allow: Vec<String>,
    pub authority: Option<String>,
    pub authority_expires_unix_ms: Option<u64>,
}

impl SecurityView {
    /// Creates the view. An open cluster may have no status.
    pub fn of(status: Option<&SecurityStatus>) -> Self {
        let status = status.cloned().unwrap_or_default();
        let allowed = |one: &proto::AllowedNetwork| {
            format!("{}={}", one.network, one.rights.clone().unwrap_or_default().describe())
        };
        Self {
            state: status.stage().name(),
            trusted_network: status.trusts_network,
            allow: status.networks.iter().map(allowed).collect(),
            authority: unless_empty(&status.authority).map(str::to_owned),
            authority_expires_unix_ms: Some(status.authority_expires_unix_ms).filter(|time| *time != 0),
        }
    }
}

/// The plan or the result of `cluster secure`.
#[derive(Clone, Debug, Serialize)]
pub struct SecuringView<'a> {
    pub dry_run: bool,
    pub nodes: Vec<NamedAddress<'a>>,
    pub cut_off: Vec<PlainClientView<'a>>,
    pub silent_nodes: &'a [String],
    pub security: SecurityView,
}

/// A client without TLS.
#[derive(Clone, Debug, Serialize)]
pub struct PlainClientView<'a> {
    /// `api`, `nbd` or `s3`.
    pub service: &'a str,
    pub address: &'a str,
}

/// A node.
#[derive(Clone, Debug, Serialize)]
pub struct NamedAddress<'a> {
    pub name: &'a str,
    pub address: &'a str,
}

impl<'a> SecuringView<'a> {
    /// Creates the view.
    pub fn of(reply: &'a proto::SecureClusterReply, dry_run: bool) -> Self {
        Self {
            dry_run,
            nodes: reply
                .nodes
                .iter()
                .map(|node| NamedAddress { name: &node.name, address: &node.address })
                .collect(),
            cut_off: reply
                .cut_off
                .iter()
                .map(|one| PlainClientView { service: &one.service, address: &one.address })
                .collect(),
            silent_nodes: &reply.silent_nodes,
            security: SecurityView::of(reply.security.as_ref()),
        }
    }
}

/// A node that waits for its approval.
#[derive(Clone, Debug, Serialize)]
pub struct ApplicantView<'a> {
    pub name: &'a str,
    pub address: &'a str,
    pub fingerprint: &'a str,
    /// The node has printed this too.
    pub code: String,
}

impl<'a> ApplicantView<'a> {
    /// Creates the view.
    pub fn of(applicant: &'a proto::Applicant, authority: &str) -> Self {
        let code = xsan_protocol::roster::approval_code(&applicant.key, authority);
        Self { name: &applicant.name, address: &applicant.address, fingerprint: &applicant.key, code }
    }
}

/// A user.
#[derive(Clone, Debug, Serialize)]
pub struct UserView<'a> {
    pub name: &'a str,
    pub role: &'static str,
    pub prefix: Option<String>,
    pub uid: u32,
    pub gid: u32,
    pub groups: Vec<u32>,
    pub credential_count: usize,
    /// Credentials that name an earlier authority.
    pub outdated_count: usize,
    pub created_unix_ms: u64,
}

impl<'a> UserView<'a> {
    /// Creates the view. `authority` is the present one.
    pub fn of(user: &'a proto::User, authority: &str) -> Self {
        let rights = user.rights.clone().unwrap_or_default();
        Self {
            name: &user.name,
            role: rights.role().name(),
            prefix: unless_empty(&rights.prefix).map(str::to_owned),
            uid: rights.uid,
            gid: rights.gid,
            groups: rights.groups,
            credential_count: user.keys.len(),
            outdated_count: user.keys.iter().filter(|key| key.authority != authority).count(),
            created_unix_ms: user.created_unix_ms,
        }
    }
}

/// The records of the audit, the oldest first.
#[derive(Clone, Debug, Serialize)]
pub struct AuditView<'a> {
    pub records: Vec<RecordView<'a>>,
    pub silent_nodes: &'a [String],
}

/// One change or refusal.
#[derive(Clone, Debug, Serialize)]
pub struct RecordView<'a> {
    pub unix_ms: u64,
    pub node: &'a str,
    pub who: &'a str,
    pub from: &'a str,
    pub call: &'a str,
    pub request: &'a str,
    pub result: &'a str,
    pub refused: bool,
    /// Refusals just before this one that have no record.
    pub left_out: u64,
}

impl<'a> AuditView<'a> {
    /// Creates the view.
    pub fn of(reply: &'a proto::ListAuditReply) -> Self {
        let record = |record: &'a proto::AuditRecord| {
            let proto::AuditRecord { unix_ms, node, who, from, call, request, result, is_refusal, left_out } =
                record;
            RecordView {
                unix_ms: *unix_ms,
                node,
                who,
                from,
                call,
                request,
                result,
                refused: *is_refusal,
                left_out: *left_out,
            }
        };
        Self { records: reply.records.iter().map(record).collect(), silent_nodes: &reply.silent_nodes }
    }
}
