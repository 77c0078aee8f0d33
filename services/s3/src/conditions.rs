//! Conditional requests, by RFC 9110, section 13. Reads are checked here, and changes by the service at their commit.

use http::HeaderMap;
use s3s::dto::{Timestamp, TimestampFormat};
use xsan_meta_core::proto::{Condition, Rule, Value};

use crate::request::header;
use crate::wire;

/// The result of the conditions of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Holds,
    NotModified,
    Failed,
}

/// The ETags of a header, without quotes. With `is_weak`, weak ETags can match too.
fn etags(headers: &HeaderMap, name: &str, is_weak: bool) -> Vec<String> {
    let list = header(headers, name).filter(|list| !list.is_empty());
    let items = list.into_iter().flat_map(|list| list.split(',')).map(str::trim);
    items
        .map(|item| item.strip_prefix("W/").filter(|_| is_weak).unwrap_or(item).trim_matches('"').to_owned())
        .collect()
}

fn date(headers: &HeaderMap, name: &str) -> Option<Timestamp> {
    Timestamp::parse(TimestampFormat::HttpDate, header(headers, name)?).ok()
}

/// The rule of a change. It replaces all siblings.
pub fn rule(headers: &HeaderMap) -> Rule {
    let (if_match, if_none_match) =
        (etags(headers, "if-match", false), etags(headers, "if-none-match", true));
    let condition = Condition { if_match, if_none_match, ..Condition::default() };
    Rule { condition: (condition != Condition::default()).then_some(condition), ..Rule::default() }
}

/// The names of the four conditions of a read.
pub const OF_READ: [&str; 4] = ["if-match", "if-unmodified-since", "if-none-match", "if-modified-since"];
/// The names of the same conditions for the source of a copy.
pub const OF_SOURCE: [&str; 4] = [
    "x-amz-copy-source-if-match",
    "x-amz-copy-source-if-unmodified-since",
    "x-amz-copy-source-if-none-match",
    "x-amz-copy-source-if-modified-since",
];

/// Checks a value against the conditions with these names. A condition on the ETag overrides that on the time.
pub fn check(headers: &HeaderMap, names: [&str; 4], value: &Value) -> Verdict {
    let is_same = |etag_name, is_weak, date_name| {
        let etags = etags(headers, etag_name, is_weak);
        if etags.is_empty() {
            return date(headers, date_name).map(|date| wire::time(value.modified_unix_ms) <= date);
        }
        Some(etags.iter().any(|etag| etag == "*" || *etag == value.etag))
    };
    if is_same(names[0], false, names[1]) == Some(false) {
        Verdict::Failed
    } else if is_same(names[2], true, names[3]) == Some(true) {
        Verdict::NotModified
    } else {
        Verdict::Holds
    }
}

/// Whether `If-Range` is absent or names this value. Otherwise the client gets the whole value.
pub fn allows_range(headers: &HeaderMap, value: &Value) -> bool {
    header(headers, "if-range").is_none_or(|text| {
        text.trim_matches('"') == value.etag
            || date(headers, "if-range") == Some(wire::time(value.modified_unix_ms))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::headers;

    const BEFORE: &str = "Wed, 15 Jan 2014 10:29:59 GMT";
    const WRITTEN: &str = "Wed, 15 Jan 2014 10:30:00 GMT";

    /// Its time is half a second after `WRITTEN`, which a date of HTTP cannot show.
    fn value() -> Value {
        Value { etag: "a".into(), modified_unix_ms: 1_389_781_800_500, ..Value::default() }
    }

    #[test]
    fn the_conditions_of_a_read_have_the_precedence_of_rfc_9110() {
        for (lines, expected) in [
            ("if-match: \"b\", \"a\"", Verdict::Holds),
            ("if-match: *", Verdict::Holds),
            ("if-match: W/\"a\"", Verdict::Failed),
            ("if-none-match: W/\"a\"", Verdict::NotModified),
            ("if-none-match: *", Verdict::NotModified),
            (&format!("if-unmodified-since: {WRITTEN}"), Verdict::Holds),
            (&format!("if-unmodified-since: {BEFORE}"), Verdict::Failed),
            (&format!("if-modified-since: {WRITTEN}"), Verdict::NotModified),
            (&format!("if-modified-since: {BEFORE}"), Verdict::Holds),
            ("if-unmodified-since: yesterday", Verdict::Holds),
            (&format!("if-match: \"a\"\nif-unmodified-since: {BEFORE}"), Verdict::Holds),
            (&format!("if-none-match: \"b\"\nif-modified-since: {WRITTEN}"), Verdict::Holds),
            ("if-match: \"b\"\nif-none-match: \"a\"", Verdict::Failed),
        ] {
            assert_eq!(check(&headers(lines), OF_READ, &value()), expected, "{lines}");
            let of_copy = headers(&lines.replace("if-", "x-amz-copy-source-if-"));
            assert_eq!(check(&of_copy, OF_SOURCE, &value()), expected, "copy: {lines}");
        }
    }

    #[test]
    fn if_range_needs_a_strong_etag_or_the_exact_date() {
        let allows = |text| allows_range(&headers(&format!("if-range: {text}")), &value());
        assert_eq!(["\"a\"", WRITTEN].map(allows), [true; 2]);
        assert_eq!(["\"b\"", "W/\"a\"", BEFORE, "Wed, 15 Jan 2014 10:30:01 GMT"].map(allows), [false; 4]);
    }
}
