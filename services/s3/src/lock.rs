//! The retention and legal hold of an object, in headers and documents. The service enforces them.

use http::HeaderMap;
use s3s::dto::{ObjectLockLegalHoldStatus as Hold, ObjectLockMode as Mode, Timestamp, TimestampFormat};
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Attributes, Retention};

use crate::access::Gate;
use crate::request::header;
use crate::wire;

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const HOLD: &str = "x-amz-object-lock-legal-hold";

/// Whether a mode is that of compliance. `None`: it is no mode.
pub fn is_compliance(mode: &str) -> Option<bool> {
    [Mode::GOVERNANCE, Mode::COMPLIANCE].contains(&mode).then_some(mode == Mode::COMPLIANCE)
}

pub const fn mode(retention: Retention) -> &'static str {
    if retention.is_compliance { Mode::COMPLIANCE } else { Mode::GOVERNANCE }
}

/// Whether a status is that of a legal hold. `None`: it is no status.
pub fn is_held(status: &str) -> Option<bool> {
    [Hold::ON, Hold::OFF].contains(&status).then_some(status == Hold::ON)
}

/// Refuses a retention that has ended.
pub fn retention(is_compliance: bool, until: &Timestamp) -> S3Result<Retention> {
    let until_unix_ms = wire::unix_ms(until).min(wire::UNIX_MS_MAX);
    if until_unix_ms <= wire::now_unix_ms() {
        return Err(s3_error!(InvalidArgument, "the end of a retention must be in the future"));
    }
    Ok(Retention { until_unix_ms, is_compliance, unconfirmed_days: 0 })
}

/// The retention and the legal hold that the headers of a put ask for.
pub fn of_request(headers: &HeaderMap) -> S3Result<(Option<Retention>, bool)> {
    let text = |name| header(headers, name).filter(|text| !text.is_empty());
    let is_held = text(HOLD)
        .map_or(Some(false), is_held)
        .ok_or_else(|| s3_error!(InvalidArgument, "{HOLD} must be ON or OFF"))?;
    let until = text(UNTIL).map(|text| Timestamp::parse(TimestampFormat::DateTime, text));
    match (text(MODE).map(is_compliance), until) {
        (None, None) => Ok((None, is_held)),
        (Some(Some(is_compliance)), Some(Ok(until))) => {
            Ok((Some(retention(is_compliance, &until)?), is_held))
        }
        _ => Err(s3_error!(
            InvalidArgument,
            "a retention needs GOVERNANCE or COMPLIANCE in {MODE}, and a time in {UNTIL}"
        )),
    }
}

/// Whether a request asks to bypass a retention of governance.
pub fn is_bypassed(headers: &HeaderMap) -> bool {
    header(headers, "x-amz-bypass-governance-retention").is_some_and(|text| text.eq_ignore_ascii_case("true"))
}

/// Refuses a bucket without object lock.
pub async fn require(gate: &Gate) -> S3Result {
    let missing = || {
        s3_error!(InvalidRequest, "the bucket has no object lock; turn it on with PutObjectLockConfiguration")
    };
    gate.require(move |_, terms| if terms.has_lock { Ok(()) } else { Err(missing()) }).await
}

/// The days for which no operator could delete an object with this retention.
pub fn compliance_days(retention: Retention) -> u64 {
    const DAY_MS: u64 = 24 * 3600 * 1000;
    // The clock of a client may be ahead, as far as its signature allows.
    const SKEW_MS: u64 = 15 * 60_000;
    let left_ms = retention.until_unix_ms.saturating_sub(wire::now_unix_ms() + SKEW_MS);
    if retention.is_compliance { left_ms.div_ceil(DAY_MS) } else { 0 }
}

/// Refuses more days in compliance mode than a quota allows. `None`: those of the bucket's default.
pub async fn admit(gate: &Gate, days: Option<u64>) -> S3Result {
    gate.require(move |visit, terms| match (days.unwrap_or(terms.compliance_days.into()), visit.lock_days_max) {
        (days, Some(max)) if days > max => Err(s3_error!(
            AccessDenied,
            "a retention of {days} days in compliance mode is longer than the {max} that the quota allows; shorten it, or the default of the bucket"
        )),
        _ => Ok(()),
    })
    .await
}

/// Adds the lock of an object to a reply.
pub fn show(headers: &mut HeaderMap, attributes: &Attributes) {
    if let Some(retention) = attributes.retention {
        wire::set(headers, MODE, mode(retention));
        wire::set(headers, UNTIL, &wire::date_time(retention.until_unix_ms));
    }
    if attributes.has_legal_hold {
        wire::set(headers, HOLD, Hold::ON);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{headers, outcome};

    #[test]
    fn a_retention_needs_a_known_mode_and_an_end_in_the_future() {
        let parse = |mode, until, hold| {
            outcome(of_request(&headers(&format!("{MODE}: {mode}\n{UNTIL}: {until}\n{HOLD}: {hold}"))))
        };
        let (future, until_unix_ms) = ("2999-01-01T00:00:00.250Z", 32_472_144_000_250);
        let retained = |is_compliance| Some(Retention { until_unix_ms, is_compliance, unconfirmed_days: 0 });
        assert_eq!(parse("COMPLIANCE", future, "OFF"), Ok((retained(true), false)));
        assert_eq!(parse("GOVERNANCE", future, "ON"), Ok((retained(false), true)));
        for (mode, until, hold) in [
            ("COMPLIANCE", "", ""),
            ("", future, ""),
            ("compliance", future, ""),
            ("COMPLIANCE", "2020-01-01T00:00:00Z", ""),
            ("", "", "yes"),
        ] {
            assert_eq!(
                parse(mode, until, hold),
                Err(s3s::S3ErrorCode::InvalidArgument),
                "{mode} {until} {hold}"
            );
        }
    }
}
