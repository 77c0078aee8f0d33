//! Refuses the name of a policy that does not exist, and suggests the nearest one.

use xsan_client::ControlClient;
use xsan_protocol::error::Code;

use crate::failure::Failure;

/// The cluster refuses that name too, once its upgrade is finished.
pub async fn check(client: &ControlClient, volume: &str, policy: Option<&str>) -> Result<(), Failure> {
    let Some(policy) = policy.filter(|policy| !policy.is_empty()) else { return Ok(()) };
    let policies = match client.list_policies().await {
        Ok(policies) => policies,
        // Before the upgrade from the first release is finished, there are no policies.
        Err(error) if [Code::UpgradeUnfinished, Code::Unsupported].contains(&error.code()) => return Ok(()),
        Err(source) => return Err(Failure::Cluster { object: format!("volume {volume}"), source }),
    };
    let names =
        Vec::from_iter(policies.iter().filter_map(|status| Some(status.policy.as_ref()?.name.as_str())));
    if names.contains(&policy) {
        return Ok(());
    }
    let hint = nearest(policy, &names).map(|near| format!(" (did you mean {near}?)")).unwrap_or_default();
    Err(Failure::Host {
        code: Code::NotFound,
        object: format!("volume {volume}"),
        message: format!("policy {policy} does not exist{hint}"),
        remedy: "xsan-cli policy list shows the policies".to_owned(),
    })
}

/// The name that is the fewest typing errors away, if those are few.
fn nearest<'a>(typed: &str, names: &[&'a str]) -> Option<&'a str> {
    let (errors, name) = names.iter().map(|name| (distance(typed, name), *name)).min()?;
    (errors <= name.len().div_ceil(3)).then_some(name)
}

/// Levenshtein's distance, without regard to case.
fn distance(a: &str, b: &str) -> usize {
    let mut row = Vec::from_iter(0..=b.len());
    for (index, left) in a.bytes().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], index + 1);
        for (column, right) in b.bytes().enumerate() {
            let replaced = diagonal + usize::from(!left.eq_ignore_ascii_case(&right));
            diagonal = row[column + 1];
            row[column + 1] = replaced.min(diagonal + 1).min(row[column] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_near_name_is_suggested() {
        let near = |typed| nearest(typed, &["default", "high-performance", "secret", "gold"]);
        assert_eq!(
            ["secrt", "GOLD", "glod", "highperformance"].map(near),
            ["secret", "gold", "gold", "high-performance"].map(Some)
        );
        assert_eq!(["team-7", "x"].map(near), [None, None]);
    }
}
