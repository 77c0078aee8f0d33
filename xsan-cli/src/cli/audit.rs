//! `xsan-cli audit`: who has changed what, and who was refused.

use xsan_client::ControlClient;
use xsan_client::view::json;
use xsan_client::view::security::AuditView;
use xsan_protocol::limits::{AUDIT_RECORDS_DEFAULT, AUDIT_RECORDS_MAX};
use xsan_protocol::proto::{AuditRecord, ListAuditReply, ListAuditRequest};

use crate::failure::Failure;
use crate::text::{Text, table, time};

#[derive(Clone, Debug, clap::Args)]
pub struct AuditOptions {
    /// Number of the newest records to show, at most 5000
    #[arg(long, default_value_t = AUDIT_RECORDS_DEFAULT, value_parser = clap::value_parser!(u32).range(1..=i64::from(AUDIT_RECORDS_MAX)))]
    limit: u32,
    /// Leave out the refusals
    #[arg(long)]
    changes: bool,
}

/// Runs the command, and returns its output.
pub async fn run(client: &ControlClient, options: AuditOptions, as_json: bool) -> Result<String, Failure> {
    let reply =
        client.audit(ListAuditRequest { limit: options.limit, only_changes: options.changes }).await?;
    Ok(if as_json { json(AuditView::of(&reply)) } else { records(&reply) })
}

fn records(reply: &ListAuditReply) -> String {
    let row = |record: &AuditRecord| {
        let AuditRecord { node, who, from, call, result, request, .. } = record.clone();
        vec![time(record.unix_ms), node, who, from, call, result, request]
    };
    let columns = ["TIME", "NODE", "WHO", "FROM", "CALL", "RESULT", "REQUEST"].map(Text);
    let mut text = match reply.records.is_empty() {
        true => String::from("no records\n"),
        false => table(&columns, reply.records.iter().map(row)),
    };
    for node in &reply.silent_nodes {
        text += &format!("note: node {node} does not answer; its records are missing\n");
    }
    if let left_out @ 1.. = reply.records.iter().map(|record| record.left_out).sum::<u64>() {
        text += &format!("note: {left_out} further refusals were only counted\n");
    }
    text
}
