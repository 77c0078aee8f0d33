//! The actions on policies. An absent field stays unchanged, and a new schedule spares the present snapshots.

use serde::Deserialize;
use serde_json::json;
use xsan_client::view::policy::{self, PlanView, PolicyView};
use xsan_client::view::snapshot::RescheduledView;
use xsan_client::view::value;
use xsan_client::view::volume::durability;
use xsan_protocol::cold::ErasureCode;
use xsan_protocol::proto::{self, LimitsChange, PolicyChange, PolicyStatus, SnapshotRule, SnapshotRules};

use super::fields::{Fields, invalid};
use super::{Action, Outcome, change};
use crate::caller::Failure;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Rule {
    every_ms: u64,
    keep: u32,
}

pub fn limits(fields: &mut Fields) -> Result<LimitsChange, Failure> {
    Ok(LimitsChange {
        iops_max: fields.optional("iops_max")?,
        iops_burst: fields.optional("iops_burst")?,
        iops_min: fields.optional("iops_min")?,
        rate_max: fields.limit_bytes("rate_max")?,
        rate_burst: fields.limit_bytes("rate_burst")?,
    })
}

fn erasure(text: String) -> Result<proto::ErasureCode, Failure> {
    match ErasureCode::ALL.into_iter().find(|code| code.to_string() == text) {
        Some(code) => Ok(code.to_message()),
        None if text == "none" => Ok(proto::ErasureCode::default()),
        None => Err(invalid("erasure", &"is no code such as 4+2, and not the word none")),
    }
}

fn read(fields: &mut Fields) -> Result<PolicyChange, Failure> {
    let rule = |Rule { every_ms, keep }| SnapshotRule { every_ms, keep };
    let rules: Option<Vec<Rule>> = fields.optional("snapshots")?;
    Ok(PolicyChange {
        name: fields.text("name")?,
        replica_count: fields.optional("replica_count")?,
        min_replicas: fields.optional("min_replicas")?,
        per_domain: fields.optional("per_domain")?,
        durability: fields.word("durability", durability)?,
        media: fields.word("media", policy::media)?,
        spread: fields.word("failure_domain", policy::failure_domain)?,
        limits: Some(limits(fields)?),
        locality: fields.word("locality", policy::locality)?,
        snapshots: rules.map(|rules| SnapshotRules { rules: rules.into_iter().map(rule).collect() }),
        compression: fields.word("compression", policy::compression)?,
        encrypted: fields.optional("encrypted")?,
        priority: fields.word("priority", policy::priority)?,
        erasure: fields.optional("erasure")?.map(erasure).transpose()?,
        cold_media: fields.word("cold_media", policy::media)?,
        cold_after_ms: fields.optional("cold_after_ms")?,
    })
}

pub(super) async fn create(mut action: Action) -> Outcome {
    let request = read(&mut action.fields)?;
    let policy = Some(change!(action, CreatePolicy, request));
    Ok(value(PolicyView::of(&PolicyStatus { policy, ..Default::default() })))
}

pub(super) async fn set(mut action: Action) -> Outcome {
    let wanted = read(&mut action.fields)?;
    let reply = if action.is_trial() {
        change!(action, PlanPolicyChange, wanted)
    } else {
        let request = proto::ApplyPolicyChangeRequest { change: Some(wanted), delete_snapshots: Vec::new() };
        change!(action, ApplyPolicyChange, request)
    };
    let after = PolicyStatus { policy: reply.after, ..reply.before.unwrap_or_default() };
    Ok(value(RescheduledView::of(PlanView::of(&after, &reply.moves), &reply.snapshots)))
}

pub(super) async fn delete(mut action: Action) -> Outcome {
    let name = action.fields.text("name")?;
    change!(action, DeletePolicy, proto::DeletePolicyRequest { name: name.clone() });
    Ok(json!({ "deleted": name }))
}
