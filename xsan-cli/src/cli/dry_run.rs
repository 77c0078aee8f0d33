//! Shows what a change of a volume or policy would do.

use xsan_nodekit::size::Amount;
use xsan_protocol::proto::MovePlan;

use crate::text::{age, facts};

/// Volumes of one move that are named.
const NAMES_MAX: usize = 10;

/// Describes the facts of `object` that would change, and the moves that would begin.
pub fn describe(object: &str, [before, after]: [Vec<(&str, String)>; 2], moves: &[MovePlan]) -> String {
    let changed = before.into_iter().zip(after).filter(|(before, after)| before != after);
    let changes: Vec<_> =
        changed.map(|((name, before), (_, after))| (name, format!("{before} → {after}"))).collect();
    if changes.is_empty() && moves.is_empty() {
        return format!("{object} would not change");
    }
    let how =
        if moves.is_empty() { "at once; no data moves" } else { "and data would move while clients use it" };
    let parts = [facts(&changes)].into_iter().chain(moves.iter().map(describe_move));
    let parts: Vec<String> = parts.filter(|part| !part.is_empty()).collect();
    format!("{object} would change {how}\n\n{}", parts.join("\n"))
}

fn describe_move(plan: &MovePlan) -> String {
    let millis = plan.bytes_max.saturating_mul(1000).checked_div(plan.bytes_per_second).unwrap_or(0);
    let how = if plan.rate_is_measured { "measured" } else { "assumed" };
    let (named, others) = plan.volumes.split_at(plan.volumes.len().min(NAMES_MAX));
    let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
    facts(&[
        ("Moves", named.join(", ") + &more),
        ("From", plan.from.clone()),
        ("To", plan.to.clone()),
        (
            "Data",
            format!("at most {}, and {} are free there", Amount(plan.bytes_max), Amount(plan.bytes_free)),
        ),
        ("Time", format!("at most {} at {}/s ({how})", age(millis), Amount(plan.bytes_per_second))),
        ("Risk", risk(plan)),
    ])
}

fn risk(plan: &MovePlan) -> String {
    if plan.bytes_max > plan.bytes_free {
        return "the new devices may get full; the rest of the data then stays where it is".into();
    }
    match (plan.replicas_before, plan.replicas_after) {
        (_, 1) => "one failed device or node will lose data".into(),
        (before, after) if after < before => {
            format!("the data will survive the loss of {} replicas, and not of {}", after - 1, before - 1)
        }
        _ => "none: each part keeps its old replicas until the new ones are complete".into(),
    }
}
