//! Shows what a change of a volume or policy would do.

use xsan_client::view::cold::failures_survived;
use xsan_common::config::size::Amount;
use xsan_protocol::proto::MovePlan;

use crate::text::{age, count, facts, interval, some_of};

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
    let mut lines = vec![
        ("Moves", some_of(&plan.volumes)),
        ("From", plan.from.clone()),
        ("To", plan.to.clone()),
        (
            "Data",
            format!("at most {}, and {} are free there", Amount(plan.bytes_max), Amount(plan.bytes_free)),
        ),
        ("Time", format!("at most {} at {}/s ({how})", age(millis), Amount(plan.bytes_per_second))),
    ];
    lines.extend(space(plan).map(|text| ("Space", text)));
    lines.push(("Risk", risk(plan)));
    facts(&lines)
}

fn space(plan: &MovePlan) -> Option<String> {
    let (before, after) = (Amount(plan.raw_bytes_before?), Amount(plan.raw_bytes_after?));
    if plan.cold_after_ms == 0 {
        return Some(format!("{before} now, {after} afterwards"));
    }
    let (peak, time) = (Amount(plan.raw_bytes_peak?), interval(plan.cold_after_ms));
    Some(format!(
        "{before} now, up to {peak} while the data is hot, {after} once it has cooled (after {time})"
    ))
}

fn risk(plan: &MovePlan) -> String {
    let before = failures_survived(plan.replicas_before, plan.code_before);
    let loss = match failures_survived(plan.replicas_after, plan.code_after) {
        // Earlier releases do not send the counts.
        _ if plan.replicas_after == 0 => None,
        0 => Some("one failed device or node will lose data".to_owned()),
        after if after >= before => None,
        after if plan.code_after.is_some() => {
            Some(format!("the data will survive the loss of {}, and not of {before}", count(after, "node")))
        }
        after => Some(format!("the data will survive the loss of {after} replicas, and not of {before}")),
    };
    let is_unchecked = plan.replicas_after > 0 && plan.raw_bytes_after.is_none();
    let full = (is_unchecked || plan.bytes_max > plan.bytes_free).then_some(match plan.cold_after_ms {
        _ if is_unchecked => {
            "the data cannot be counted now, so it may not fit; the move then stops at the fill limit"
        }
        0 => "the new devices may get full; the rest of the data then stays where it is",
        _ => "the new devices may get full; the move then waits while its data cools early",
    });
    let cold = plan.cold_bytes_free.filter(|free| *free < plan.raw_bytes_after.unwrap_or(plan.bytes_max));
    let cold = cold.map(|free| format!("the cold tier has only {} free, so data may stay hot", Amount(free)));
    match Vec::from_iter(full.into_iter().chain(cold.as_deref()).chain(loss.as_deref())).join("; ") {
        none if none.is_empty() => {
            "none: each part keeps its old replicas until the new ones are complete".into()
        }
        risks => risks,
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::ErasureCode;

    use super::*;

    #[test]
    fn a_cold_tier_without_room_is_a_risk() {
        let plan =
            |free| MovePlan { raw_bytes_after: Some(9), cold_bytes_free: Some(free), ..MovePlan::default() };
        assert!(risk(&plan(8)).starts_with("the cold tier has only 8 "));
        assert!(risk(&plan(9)).starts_with("none"));
    }

    #[test]
    fn a_code_with_less_parity_is_a_risk_even_with_as_many_replicas() {
        let plan = |parity| MovePlan {
            replicas_before: 3,
            replicas_after: 3,
            raw_bytes_after: Some(0),
            code_after: Some(ErasureCode { data: 4, parity }),
            ..MovePlan::default()
        };
        assert_eq!(risk(&plan(1)), "the data will survive the loss of 1 node, and not of 2");
        assert!(risk(&plan(2)).starts_with("none"));
        assert!(risk(&MovePlan { bytes_max: 1, ..plan(1) }).ends_with("and not of 2"));
        assert!(risk(&MovePlan { raw_bytes_after: None, ..plan(2) }).contains("cannot be counted"));
    }
}
