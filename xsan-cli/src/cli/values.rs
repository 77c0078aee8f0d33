//! Parsers for values that the options of several commands have.

use std::time::Duration;

use xsan_common::config::size;
use xsan_protocol::cold::{COLD_AFTER_MS, ErasureCode};
use xsan_protocol::proto::{self, SnapshotRule, SnapshotRules};

/// Explains why a text is not a valid interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IntervalError {
    #[error("is not a whole number of s, min, h or d, for example 600s")]
    Form,
    #[error("is not more than 0")]
    Zero,
    #[error("is too long")]
    TooLong,
}

/// Parses a time such as `600s` or `7d`.
pub fn interval(text: &str) -> Result<Duration, IntervalError> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let seconds = match unit.trim() {
        "s" => 1,
        "min" | "m" => 60,
        "h" => 3600,
        "d" => 86_400,
        _ => return Err(IntervalError::Form),
    };
    if number.is_empty() {
        return Err(IntervalError::Form);
    }
    // The text contains only digits here, so parsing fails only if the number is too large.
    let total = number.parse().ok().and_then(|number: u64| number.checked_mul(seconds));
    match total.filter(|total| *total <= u64::MAX / 1000).ok_or(IntervalError::TooLong)? {
        // The cluster would read 0 as "unchanged". The cluster itself refuses intervals that are too short.
        0 => Err(IntervalError::Zero),
        total => Ok(Duration::from_secs(total)),
    }
}

/// Reports a text that is not a valid percentage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a percentage, for example 90%")]
pub struct PercentError;

/// Parses a percentage such as `90%`.
pub fn percent(text: &str) -> Result<u32, PercentError> {
    let number = text.strip_suffix('%').unwrap_or(text).parse().map_err(|_| PercentError)?;
    if (1..=100).contains(&number) { Ok(number) } else { Err(PercentError) }
}

/// Parses an interval, or the word `off`, which means zero.
pub fn interval_or_off(text: &str) -> Result<Duration, IntervalError> {
    if text == "off" { Ok(Duration::ZERO) } else { interval(text) }
}

/// Parses a rate in bytes per second.
pub fn rate(text: &str) -> Result<u64, size::SizeError> {
    size::parse(text.trim_end().strip_suffix("/s").unwrap_or(text))
}

/// Parses rules such as `1h:24,1d:7`, or the word `off`. The cluster checks their limits.
pub fn snapshot_rules(text: &str) -> Result<SnapshotRules, String> {
    let rule = |part: &str| {
        let form = || format!("{part:?} is not PERIOD:COUNT, for example 1h:24");
        let (period, keep) = part.split_once(':').ok_or_else(form)?;
        let period = interval(period.trim()).map_err(|error| format!("the period {period:?} {error}"))?;
        Ok(SnapshotRule {
            every_ms: period.as_millis() as u64,
            keep: keep.trim().parse().map_err(|_| form())?,
        })
    };
    let parts = text.split(',').filter(|_| !text.trim().eq_ignore_ascii_case("off"));
    Ok(SnapshotRules { rules: parts.map(rule).collect::<Result<_, String>>()? })
}

/// Parses a code such as `4+2`, or the word `none`, which is the code 0+0.
pub fn erasure(text: &str) -> Result<proto::ErasureCode, String> {
    let text = text.replace(' ', "").to_ascii_lowercase();
    if matches!(text.as_str(), "none" | "off") {
        return Ok(proto::ErasureCode::default());
    }
    let names = ErasureCode::ALL.map(|code| code.to_string());
    let index = names.iter().position(|name| *name == text);
    let index = index.ok_or_else(|| format!("is not one of {}, none", names.join(", ")))?;
    Ok(ErasureCode::ALL[index].to_message())
}

/// Parses the time after which data is cold. Returns milliseconds.
pub fn cold_after(text: &str) -> Result<u64, String> {
    match interval(text).map_err(|error| error.to_string())?.as_millis() as u64 {
        ms if COLD_AFTER_MS.contains(&ms) => Ok(ms),
        _ => Err(format!("is longer than {}", crate::text::interval(*COLD_AFTER_MS.end()))),
    }
}

/// Parses a size, or the word `off`, which means zero.
pub fn quota(text: &str) -> Result<u64, String> {
    match size::parse(text) {
        _ if text == "off" => Ok(0),
        Ok(0) => Err("is not more than 0; the word off removes the quota".to_owned()),
        parsed => parsed.map_err(|error| error.to_string()),
    }
}
