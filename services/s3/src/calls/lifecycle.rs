//! The lifecycle rules of a bucket. The service gets the enabled ones in its own form, and applies them.
//!
//! In the stored document, the element `TransitionDefaultMinimumObjectSize` follows the root. Releases up to 0.4.0 neither
//! read nor write it. So it also shows that `request::document` has checked the rules.

use std::collections::BTreeSet;

use s3s::dto::{
    self, BucketLifecycleConfiguration, ExpirationStatus, LifecycleRule,
    TransitionDefaultMinimumObjectSize as SizeMin,
};
use s3s::xml::{Deserialize, Deserializer};
use s3s::{S3Error, S3Result, s3_error};
use xsan_meta_core::expires_unix_ms;
use xsan_meta_core::limits::DAY_MS;
use xsan_meta_core::proto::{BucketRecord, Configure, ExpiryRule, ExpiryRules, Value};

use super::Context;
use crate::error::OrS3;
use crate::limits::{LIFECYCLE_RULES_MAX, OBJECT_TAGS_MAX};
use crate::settings::{self, Setting};
use crate::{attributes, wire};

const ID_BYTES_MAX: usize = 255;
/// No rule has a transition, so its value has no effect. Terraform waits until it reads the same value back.
const SIZE_MIN: &str = "TransitionDefaultMinimumObjectSize";

/// The stored rules, and the element behind them.
fn stored(record: &BucketRecord) -> S3Result<Option<(Vec<LifecycleRule>, Option<String>)>> {
    let Some(text) = record.documents.get(BucketLifecycleConfiguration::NAME) else { return Ok(None) };
    let mut reader = Deserializer::new(text);
    let document = BucketLifecycleConfiguration::deserialize(&mut reader).map_err(S3Error::internal_error)?;
    Ok(Some((document.rules, reader.named_element(SIZE_MIN, Deserializer::content).ok())))
}

/// Describes the first enabled rule that would be refused today, or that may have lost its filter.
pub fn flaw(record: &BucketRecord) -> Option<String> {
    let Ok(stored) = stored(record) else { return Some("its expiry rules cannot be read".to_owned()) };
    let (rules, size_min) = stored?;
    rules.iter().filter(|rule| rule.status.as_str() == ExpirationStatus::ENABLED).find_map(|rule| {
        let converted = match convert(rule) {
            Ok(converted) => converted,
            Err(error) => return Some(error.message().unwrap_or_default().to_owned()),
        };
        let has_no_filter =
            rule.prefix.is_none() && rule.filter.clone().unwrap_or_default() == Default::default();
        let deletes = converted.days.or(converted.earlier_days).is_some() || converted.at_unix_ms.is_some();
        (size_min.is_none() && has_no_filter && deletes).then(|| {
            format!(
                "expiry rule {:?} applies to all objects, and an earlier release has stored it, \
                 which also read <Filter>tmp/</Filter> so",
                converted.id
            )
        })
    })
}

pub async fn get_bucket_lifecycle_configuration(
    context: &mut Context<'_>,
    _: dto::GetBucketLifecycleConfigurationInput,
) -> S3Result<dto::GetBucketLifecycleConfigurationOutput> {
    let (rules, size_min) = stored(&settings::record(context.bucket()).await?)?
        .ok_or_else(|| s3_error!(NoSuchLifecycleConfiguration, "the bucket has no lifecycle rules"))?;
    let size_min = size_min.unwrap_or_else(|| SizeMin::ALL_STORAGE_CLASSES_128K.to_owned());
    Ok(dto::GetBucketLifecycleConfigurationOutput {
        rules: Some(rules),
        transition_default_minimum_object_size: Some(size_min.into()),
    })
}

pub async fn put_bucket_lifecycle_configuration(
    context: &mut Context<'_>,
    input: dto::PutBucketLifecycleConfigurationInput,
) -> S3Result<dto::PutBucketLifecycleConfigurationOutput> {
    let known = [SizeMin::ALL_STORAGE_CLASSES_128K, SizeMin::VARIES_BY_STORAGE_CLASS];
    let size_min = input.transition_default_minimum_object_size.unwrap_or(SizeMin::from_static(known[0]));
    if !known.contains(&size_min.as_str()) {
        let known = known.join(" or ");
        return Err(s3_error!(
            InvalidArgument,
            "x-amz-transition-default-minimum-object-size must be {known}"
        ));
    }
    let mut document = input.lifecycle_configuration.unwrap_or_default();
    if !(1..=LIFECYCLE_RULES_MAX).contains(&document.rules.len()) {
        return Err(s3_error!(MalformedXML, "a bucket has 1 to {LIFECYCLE_RULES_MAX} lifecycle rules"));
    }
    let (mut ids, mut rules) = (BTreeSet::new(), Vec::new());
    for rule in &mut document.rules {
        let id =
            rule.id.get_or_insert_with(|| format!("{:016x}", xsan_common::host::random::number())).clone();
        if id.len() > ID_BYTES_MAX || !ids.insert(id) {
            return Err(s3_error!(
                InvalidArgument,
                "each rule needs its own ID of at most {ID_BYTES_MAX} bytes"
            ));
        }
        let converted = convert(rule)?;
        if let Some(expiration) = &mut rule.expiration {
            // s3s would store the time of another zone as if it were UTC.
            expiration.date = converted.at_unix_ms.map(|unix_ms| wire::time(unix_ms.min(wire::UNIX_MS_MAX)));
        }
        match rule.status.as_str() {
            ExpirationStatus::ENABLED => rules.push(converted),
            ExpirationStatus::DISABLED => {}
            _ => return Err(s3_error!(MalformedXML, "the status of a rule must be Enabled or Disabled")),
        }
    }
    let change = Configure { rules: Some(ExpiryRules { rules }), ..change(&document, &size_min) };
    context.bucket().call(change).await.or_s3()?;
    Ok(dto::PutBucketLifecycleConfigurationOutput { transition_default_minimum_object_size: Some(size_min) })
}

fn change(document: &BucketLifecycleConfiguration, size_min: &SizeMin) -> Configure {
    let (change, end) =
        (settings::change(Some(document)), format!("<{SIZE_MIN}>{}</{SIZE_MIN}>", size_min.as_str()));
    Configure { text: change.text.as_ref().map(|text| [text, end.as_bytes()].concat().into()), ..change }
}

pub async fn delete_bucket_lifecycle(
    context: &mut Context<'_>,
    _: dto::DeleteBucketLifecycleInput,
) -> S3Result<dto::DeleteBucketLifecycleOutput> {
    let change = Configure {
        rules: Some(ExpiryRules::default()),
        ..settings::change::<BucketLifecycleConfiguration>(None)
    };
    context.bucket().call(change).await.or_s3()?;
    Ok(Default::default())
}

/// Returns a rule in the form of the service. An error names the rule.
fn convert(rule: &LifecycleRule) -> S3Result<ExpiryRule> {
    let id = rule.id.clone().unwrap_or_default();
    let converted =
        filter(rule).and_then(|filter| with_actions(ExpiryRule { id: id.clone(), ..filter }, rule));
    converted.map_err(|mut error| {
        error.set_message(format!("expiry rule {id:?}: {}", error.message().unwrap_or_default()));
        error
    })
}

/// Returns a rule that selects the same objects, and has no action.
fn filter(rule: &LifecycleRule) -> S3Result<ExpiryRule> {
    let filter = rule.filter.clone().unwrap_or_default();
    let given = [
        rule.prefix.is_some(),
        filter.and.is_some(),
        filter.prefix.is_some(),
        filter.tag.is_some(),
        filter.object_size_greater_than.is_some(),
        filter.object_size_less_than.is_some(),
    ];
    if given.into_iter().filter(|is_given| *is_given).count() > 1 {
        return Err(s3_error!(MalformedXML, "several conditions of a rule must be inside And"));
    }
    if filter.and == Some(dto::LifecycleRuleAndOperator::default()) {
        return Err(s3_error!(
            MalformedXML,
            "And has no condition; a rule for all objects has an empty Filter"
        ));
    }
    let and = filter.and.unwrap_or_default();
    let size = |bytes: Option<i64>| {
        bytes.map(u64::try_from).transpose().map_err(|_| s3_error!(InvalidArgument, "a size is negative"))
    };
    let prefix = and.prefix.or(filter.prefix).or(rule.prefix.clone()).unwrap_or_default();
    if prefix.starts_with(['\r', '\n']) {
        return Err(s3_error!(InvalidArgument, "its prefix begins with a line break"));
    }
    Ok(ExpiryRule {
        prefix,
        tags: attributes::parse_tags(
            and.tags.into_iter().flatten().chain(filter.tag).collect(),
            OBJECT_TAGS_MAX,
        )?,
        larger_than: size(and.object_size_greater_than.or(filter.object_size_greater_than))?,
        smaller_than: size(and.object_size_less_than.or(filter.object_size_less_than))?,
        ..ExpiryRule::default()
    })
}

fn positive(name: &str, number: Option<i32>) -> S3Result<u32> {
    let number = number.and_then(|number| u32::try_from(number).ok()).filter(|number| *number > 0);
    number.ok_or_else(|| s3_error!(InvalidArgument, "{name} must be a positive number"))
}

fn with_actions(mut converted: ExpiryRule, rule: &LifecycleRule) -> S3Result<ExpiryRule> {
    if let Some(expiration) = &rule.expiration {
        match (
            expiration.days,
            expiration.date.as_ref().map(wire::unix_ms),
            expiration.expired_object_delete_marker,
        ) {
            (days @ Some(_), None, None | Some(false)) => converted.days = Some(positive("Days", days)?),
            // Programs send the first day of their calendar for a date that is not set. Everything would expire at once.
            (None, Some(0), _) => return Err(s3_error!(InvalidArgument, "Date must be after 1970-01-01")),
            (None, Some(time), None | Some(false)) if time.is_multiple_of(DAY_MS) => {
                converted.at_unix_ms = Some(time)
            }
            (None, Some(_), None | Some(false)) => {
                return Err(s3_error!(InvalidArgument, "Date must be at midnight UTC"));
            }
            (None, None, Some(removes)) => converted.removes_lone_markers = removes,
            _ => {
                return Err(s3_error!(
                    MalformedXML,
                    "Expiration needs one of Days, Date and ExpiredObjectDeleteMarker"
                ));
            }
        }
    }
    if let Some(earlier) = &rule.noncurrent_version_expiration {
        converted.earlier_days = Some(match (earlier.noncurrent_days, earlier.newer_noncurrent_versions) {
            // As in MinIO, the number of versions may be the only limit.
            (None, Some(_)) => 0,
            (days, _) => positive("NoncurrentDays", days)?,
        });
        if earlier.newer_noncurrent_versions.is_some() {
            converted.earlier_kept = positive("NewerNoncurrentVersions", earlier.newer_noncurrent_versions)?;
        }
    }
    let sizes =
        converted.larger_than.map_or(0, |bytes| bytes + 1)..converted.smaller_than.unwrap_or(u64::MAX);
    if sizes.is_empty() {
        return Err(s3_error!(InvalidArgument, "no object has a size within its bounds"));
    } else if converted.removes_lone_markers && !(converted.tags.is_empty() && sizes.contains(&0)) {
        return Err(s3_error!(
            InvalidRequest,
            "a rule for delete markers selects none by tags or a size above 0"
        ));
    }
    if let Some(abort) = &rule.abort_incomplete_multipart_upload {
        if !converted.tags.is_empty() || converted.larger_than.or(converted.smaller_than).is_some() {
            return Err(s3_error!(InvalidRequest, "a rule for unfinished uploads can select only by prefix"));
        }
        converted.upload_days = Some(positive("DaysAfterInitiation", abort.days_after_initiation)?);
    }
    if rule.expiration.is_none() && converted.earlier_days.or(converted.upload_days).is_none() {
        return Err(s3_error!(InvalidRequest, "a rule has no action"));
    }
    Ok(converted)
}

/// The header `x-amz-expiration` of a current value, from the rules that select it.
pub fn expiration(rules: &[ExpiryRule], value: &Value) -> Option<String> {
    let (unix_ms, id) =
        rules.iter().filter_map(|rule| Some((expires_unix_ms(rule, value)?, &rule.id))).min()?;
    let date = wire::http_date(unix_ms.min(wire::UNIX_MS_MAX));
    Some(format!("expiry-date=\"{date}\", rule-id=\"{}\"", urlencoding::encode(id)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAG: &str = "<Tag><Key>k</Key><Value>v</Value></Tag>";

    /// Wraps a text in the elements of a path such as `Expiration/Days`.
    fn xml(path: &str, text: &str) -> String {
        path.rsplit('/').fold(text.to_owned(), |inner, name| format!("<{name}>{inner}</{name}>"))
    }

    fn convert(selection: &str, actions: &str) -> S3Result<ExpiryRule> {
        let rule = xml("Status", "Enabled") + &xml("Filter", selection) + actions;
        let text = xml("LifecycleConfiguration/Rule", &rule);
        let document =
            BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(text.as_bytes())).unwrap();
        with_actions(filter(&document.rules[0])?, &document.rules[0])
    }

    #[test]
    fn a_rule_keeps_all_conditions_of_its_filter_and_all_actions() {
        let sizes = xml("ObjectSizeGreaterThan", "5") + &xml("ObjectSizeLessThan", "9");
        let earlier = xml("NoncurrentDays", "2") + &xml("NewerNoncurrentVersions", "3");
        let actions = xml("Expiration/Days", "1") + &xml("NoncurrentVersionExpiration", &earlier);
        let rule = convert(&xml("And", &(xml("Prefix", "logs/") + TAG + &sizes)), &actions).unwrap();
        assert_eq!((rule.prefix.as_str(), rule.larger_than, rule.smaller_than), ("logs/", Some(5), Some(9)));
        assert_eq!(rule.tags, [xsan_meta_core::proto::Tag { key: "k".into(), value: "v".into() }]);
        assert_eq!((rule.days, rule.earlier_days, rule.earlier_kept), (Some(1), Some(2), 3));
        let markers = convert("", &xml("Expiration/ExpiredObjectDeleteMarker", "true")).unwrap();
        assert_eq!(markers, ExpiryRule { removes_lone_markers: true, ..ExpiryRule::default() });
    }

    #[test]
    fn a_number_of_versions_needs_no_age() {
        let kept = |count| convert("", &xml("NoncurrentVersionExpiration/NewerNoncurrentVersions", count));
        assert_eq!(
            kept("3").unwrap(),
            ExpiryRule { earlier_days: Some(0), earlier_kept: 3, ..Default::default() }
        );
        assert!(kept("0").is_err() && convert("", "<NoncurrentVersionExpiration/>").is_err());
    }

    /// Release 0.4.0 parsed each of these rules, and stored what s3s had made of it.
    #[test]
    fn stored_rules_that_may_have_lost_their_filter_have_a_flaw() {
        let (days, abort) =
            (xml("Expiration/Days", "1"), xml("AbortIncompleteMultipartUpload/DaysAfterInitiation", "1"));
        let flaw_of = |change: Configure| {
            let documents = [(change.document, change.text.unwrap())].into_iter().collect();
            let record = BucketRecord { documents, ..BucketRecord::default() };
            assert!(settings::of::<BucketLifecycleConfiguration>(&record).is_ok(), "0.4.0 cannot read it");
            flaw(&record)
        };
        for (status, selection, action, expected) in [
            ("Enabled", "<Filter>tmp/</Filter>", &days, Some("\"a\" applies to all objects")),
            ("Enabled", "tmp/", &days, Some("\"a\" applies to all objects")),
            ("Enabled", "<Filter><And>tmp/</And></Filter>", &days, Some("\"a\": And has no condition")),
            ("Disabled", "<Filter>tmp/</Filter>", &days, None),
            ("Enabled", "<Filter>tmp/</Filter>", &abort, None),
            ("Enabled", "<Filter><Prefix/></Filter>", &days, None),
            ("Enabled", "<Prefix>tmp/</Prefix>", &days, None),
        ] {
            let text = xml(
                "LifecycleConfiguration/Rule",
                &(xml("ID", "a") + &xml("Status", status) + selection + action),
            );
            let document =
                BucketLifecycleConfiguration::deserialize(&mut Deserializer::new(text.as_bytes())).unwrap();
            let found = flaw_of(settings::change(Some(&document)));
            assert_eq!(
                found.as_ref().map(|text| text.contains(expected.unwrap_or("?"))),
                expected.map(|_| true),
                "{text}"
            );
            let again = flaw_of(change(&document, &SizeMin::from_static(SizeMin::VARIES_BY_STORAGE_CLASS)));
            assert_eq!(again.is_some(), selection.contains("And"), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_empty_rules_are_refused() {
        let abort = |days| xml("AbortIncompleteMultipartUpload/DaysAfterInitiation", days);
        let no_size = xml("ObjectSizeGreaterThan", "8") + &xml("ObjectSizeLessThan", "9");
        let days_and_date = xml("Days", "1") + &xml("Date", "2030-01-01T00:00:00Z");
        for (selection, actions, code) in [
            ("", String::new(), "InvalidRequest"),
            ("", xml("Expiration/Days", "0"), "InvalidArgument"),
            ("", xml("Expiration/Date", "2030-01-01T00:00:00+01:00"), "InvalidArgument"),
            ("", xml("Expiration/Date", "0001-01-01T00:00:00Z"), "InvalidArgument"),
            ("<Prefix>\n  tmp/\n</Prefix>", xml("Expiration/Days", "1"), "InvalidArgument"),
            ("", xml("Expiration", &days_and_date), "MalformedXML"),
            ("", xml("NoncurrentVersionExpiration/NoncurrentDays", "0"), "InvalidArgument"),
            ("<Prefix>a</Prefix>", abort("0"), "InvalidArgument"),
            (TAG, abort("1"), "InvalidRequest"),
            (TAG, xml("Expiration/ExpiredObjectDeleteMarker", "true"), "InvalidRequest"),
            ("<And/>", xml("Expiration/Days", "1"), "MalformedXML"),
            (&xml("And", &no_size), xml("Expiration/Days", "1"), "InvalidArgument"),
            (&(xml("Prefix", "a") + TAG), xml("Expiration/Days", "1"), "MalformedXML"),
        ] {
            assert_eq!(
                convert(selection, &actions).unwrap_err().code().as_str(),
                code,
                "{selection}{actions}"
            );
        }
    }

    /// The times are the example of AWS's guide: 3 days after 15 January 2014 at 10:30.
    #[test]
    fn the_header_names_the_earliest_expiry_at_the_next_midnight() {
        let rule = |id: &str, days| ExpiryRule { id: id.into(), days, ..ExpiryRule::default() };
        let rules = [rule("a", None), rule("b", Some(4)), rule("c d", Some(3))];
        let value = Value { modified_unix_ms: 1_389_781_800_000, ..Value::default() };
        let expected = r#"expiry-date="Sun, 19 Jan 2014 00:00:00 GMT", rule-id="c%20d""#;
        assert_eq!(expiration(&rules, &value).unwrap(), expected);
        assert_eq!(expiration(&rules[..1], &value), None);
    }
}
