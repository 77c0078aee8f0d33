//! Text about cold data, for policies, volumes, buckets and file systems.

use xsan_client::view::cold::{cold_media, erasure};
use xsan_common::config::size::Amount;
use xsan_protocol::cold::COLD_AFTER_MS_DEFAULT;
use xsan_protocol::proto::{ErasureCode, Footprint, Policy};

use crate::text::{count, interval};

/// Returns a text such as `4+2 on hdd after 60 min`, or `None` if all data stays in the replicas.
fn rule(code: Option<ErasureCode>, media: i32, after_ms: u64) -> Option<String> {
    let form = match (erasure(code), cold_media(media)) {
        (Some(code), Some(media)) => format!("{code} on {media}"),
        (None, Some(media)) => format!("copies on {media}"),
        (code, None) => code?,
    };
    Some(format!("{form} after {}", interval(if after_ms == 0 { COLD_AFTER_MS_DEFAULT } else { after_ms })))
}

pub fn rule_of(policy: &Policy) -> Option<String> {
    rule(policy.erasure, policy.cold_media, policy.cold_after_ms)
}

/// Describes the space and the redundancy of data that cools, or has cooled. `scope` names the counted data.
pub fn facts(footprint: Option<&Footprint>, scope: &str) -> Vec<(&'static str, String)> {
    let Some(footprint) = footprint.filter(|one| one.code.is_some() || one.cold_bytes() > 0) else {
        return Vec::new();
    };
    let rule = rule(footprint.code, footprint.cold_media, footprint.cold_after_ms);
    let mut lines = Vec::from_iter(rule.map(|rule| ("Cold data", rule + " without a write")));
    if let (Some(hot), Some(cold), Some(raw)) =
        (footprint.hot_bytes, footprint.cold_bytes, footprint.raw_bytes)
    {
        lines.push(("Data", format!("{} hot, {} cold, {scope}", Amount(hot), Amount(cold))));
        let factor = match hot + cold {
            0 => String::new(),
            data => format!(" ({:.2} times the data)", raw as f64 / data as f64),
        };
        lines.push(("Space", format!("{} on all nodes{factor}", Amount(raw))));
    }
    let most = footprint.failures_survived_max;
    let survives = match footprint.failures_survived {
        None => "some data is lost or out of reach; see xsan-cli health".to_owned(),
        Some(now) if now < most => {
            format!("the loss of {} now, of {most} when healthy", count(now, "more node"))
        }
        Some(now) => format!("the loss of {}", count(now, "node")),
    };
    lines.push(("Survives", survives));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_footprint_shows_the_redundancy_that_is_left() {
        let footprint = Footprint {
            code: Some(ErasureCode { data: 4, parity: 2 }),
            cold_media: xsan_protocol::proto::Media::Hdd.into(),
            cold_after_ms: 7_200_000,
            hot_bytes: Some(1 << 30),
            cold_bytes: Some(4 << 30),
            raw_bytes: Some(9 << 30),
            failures_survived: Some(1),
            failures_survived_max: 2,
        };
        assert_eq!(
            crate::text::facts(&facts(Some(&footprint), "with snapshots")),
            "Cold data  4+2 on hdd after 2 h without a write\n\
             Data       1 GiB hot, 4 GiB cold, with snapshots\n\
             Space      9 GiB on all nodes (1.80 times the data)\n\
             Survives   the loss of 1 more node now, of 2 when healthy\n"
        );
        assert_eq!(facts(Some(&Footprint::default()), ""), []);
    }
}
