//! Decodes the file of a policy: the fields that `xsan-cli --json policy info` prints.

use std::ops::RangeInclusive;

use serde_json::Value;
use xsan_formats::cold::{COLD_AFTER_MS, ErasureCode};
use xsan_formats::limits::{REPLICAS_MAX, SNAPSHOT_EVERY_MS, SNAPSHOT_KEEP};
use xsan_formats::map::Durability;
use xsan_formats::policy::{Compression, Locality, Media, Priority, Spread};
use xsan_formats::proto::{LimitsChange, PolicyChange, SnapshotRule, SnapshotRules};

use super::FieldError;
use super::fields::{Fields, Reading};

/// Decodes the file of the policy `name`.
pub(super) fn policy_file(value: Value, name: &str, reading: &Reading) -> Result<PolicyChange, FieldError> {
    let has_snapshots = value.get("snapshots").is_some_and(|rules| !rules.is_null());
    let has_encrypted = value.get("encrypted").is_some_and(|value| !value.is_null());
    let mut root = Fields::of(reading, String::new(), value)?;
    if let Some(other) = root.text("name")?.filter(|other| other != name) {
        root.warn("name", format!("{other:?} is ignored; the policy is called {name}"));
    }
    let rules = root.sections("snapshots")?.into_iter().map(snapshot_rule).collect::<Result<_, _>>()?;
    let mut encrypted = false;
    root.boolean("encrypted", &mut encrypted)?;
    let replicas = 1..=REPLICAS_MAX as u64;
    let codes = ErasureCode::ALL.map(|code| (code.to_string(), code.to_message()));
    let codes = codes.iter().map(|(name, code)| (name.as_str(), *code)).chain([("none", Default::default())]);
    let policy = PolicyChange {
        name: name.to_owned(),
        replica_count: number(&mut root, "replica_count", replicas.clone())?.map(|count| count as u32),
        min_replicas: number(&mut root, "min_replicas", replicas)?.map(|count| count as u32),
        per_domain: number(&mut root, "per_domain", 1..=2)?.map(|count| count as u32),
        durability: root.choice(
            "durability",
            &[
                ("on-flush", Durability::OnFlush.to_message()),
                ("every-write", Durability::EveryWrite.to_message()),
            ],
        )?,
        media: root.choice(
            "media",
            &[("any", Media::Any), ("ssd", Media::Ssd), ("hdd", Media::Hdd), ("nvme", Media::Ssd)]
                .map(|(word, media)| (word, media.to_message())),
        )?,
        spread: root.choice(
            "failure_domain",
            &[("configured", Spread::Domains.to_message()), ("node", Spread::Nodes.to_message())],
        )?,
        locality: root
            .choice("locality", &Locality::ALL.map(|locality| (locality.name(), locality.to_message())))?,
        limits: Some(limits(root.section("limits")?)?),
        snapshots: has_snapshots.then_some(SnapshotRules { rules }),
        compression: root
            .choice("compression", &Compression::ALL.map(|codec| (codec.name(), codec.to_message())))?,
        encrypted: has_encrypted.then_some(encrypted),
        priority: root
            .choice("priority", &Priority::ALL.map(|priority| (priority.name(), priority.to_message())))?,
        erasure: root.choice("erasure", &Vec::from_iter(codes))?,
        cold_media: root.choice(
            "cold_media",
            &[("none", Media::Any), ("ssd", Media::Ssd), ("hdd", Media::Hdd), ("nvme", Media::Ssd)]
                .map(|(word, media)| (word, media.to_message())),
        )?,
        cold_after_ms: number(&mut root, "cold_after_ms", COLD_AFTER_MS)?,
    };
    // The output of `policy info` has these too.
    for told in ["rooms", "built_in", "volumes", "stores"] {
        root.take(told);
    }
    root.end()?;
    Ok(policy)
}

fn snapshot_rule(mut fields: Fields<'_>) -> Result<SnapshotRule, FieldError> {
    let mut needed =
        |name, range| number(&mut fields, name, range)?.ok_or_else(|| fields.wrong(name, "is missing"));
    let rule = SnapshotRule {
        every_ms: needed("every_ms", SNAPSHOT_EVERY_MS)?,
        keep: needed("keep", SNAPSHOT_KEEP)? as u32,
    };
    fields.end()?;
    Ok(rule)
}

fn limits(mut fields: Fields<'_>) -> Result<LimitsChange, FieldError> {
    let count = |fields: &mut Fields<'_>, name| {
        if fields.word(name, "off") { Ok(Some(0)) } else { number(fields, name, 1..=u64::MAX) }
    };
    let size = |fields: &mut Fields<'_>, name| {
        if fields.word(name, "off") { Ok(Some(0)) } else { fields.size(name) }
    };
    let limits = LimitsChange {
        iops_max: count(&mut fields, "iops_max")?,
        iops_burst: count(&mut fields, "iops_burst")?,
        iops_min: count(&mut fields, "iops_min")?,
        rate_max: size(&mut fields, "bytes_per_second_max")?,
        rate_burst: size(&mut fields, "burst_bytes")?,
    };
    fields.end()?;
    Ok(limits)
}

/// Takes a whole number that is not 0.
fn number(
    fields: &mut Fields<'_>,
    name: &'static str,
    range: RangeInclusive<u64>,
) -> Result<Option<u64>, FieldError> {
    let mut value = 0;
    fields.integer(name, range, &mut value)?;
    Ok((value != 0).then_some(value))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::{Reading, decode_with};
    use super::*;

    fn decode(text: &str) -> Result<(PolicyChange, Vec<String>), String> {
        let decode = |value, reading: &Reading| policy_file(value, "gold", reading);
        decode_with(Path::new("gold.json"), text.as_bytes(), decode).map_err(|error| error.to_string())
    }

    #[test]
    fn a_file_has_the_usual_spellings() {
        let text = r#"{
            "replica_count": "3", "media": "SSD", "failure_domain": "node", "locality": "Home", // a comment
            "limits": { "iops_max": 5000.0, "iops_min": "Off", "bytes_per_second_max": "200MB", "burst_bytes": null },
        }"#;
        let (policy, warnings) = decode(text).expect("valid");
        assert_eq!(warnings, Vec::<String>::new());
        let limits = LimitsChange {
            iops_max: Some(5000),
            iops_min: Some(0),
            rate_max: Some(200_000_000),
            ..LimitsChange::default()
        };
        let expected = PolicyChange {
            name: "gold".into(),
            replica_count: Some(3),
            media: Some(Media::Ssd.to_message()),
            spread: Some(Spread::Nodes.to_message()),
            locality: Some(Locality::Home.to_message()),
            limits: Some(limits),
            ..PolicyChange::default()
        };
        assert_eq!(policy, expected);
    }

    /// A file with 16,000 equal keys took 17 s, and gave as many warnings.
    #[test]
    fn a_flood_of_repeated_fields_is_refused() {
        let file = |count| format!("{{{}}}", "\"media\": \"ssd\",\n".repeat(count));
        assert_eq!(decode(&file(33)).expect("a few repetitions are tolerated").1.len(), 32);
        assert_eq!(
            decode(&file(16_000)).expect_err("too many repetitions"),
            "gold.json: media: is one of more than 32 repeated fields; write each field once (line 16000)"
        );
    }

    #[test]
    fn errors_name_the_field_and_its_line() {
        for (text, expected) in [
            (
                "{\n\"media\": \"tape\" }",
                "gold.json: media: \"tape\" is not one of any, ssd, hdd, nvme (line 2)",
            ),
            (
                "{ \"replica_count\": 9 }",
                "gold.json: replica_count: 9 is not a whole number from 1 to 5 (line 1)",
            ),
            (
                "{ \"limits\": { \"iops\": 5 } }",
                "gold.json: limits.iops: unknown field; known here: iops_max, ",
            ),
            (
                r#"{ "erasure": "3+1" }"#,
                r#"gold.json: erasure: "3+1" is not one of 2+1, 4+1, 2+2, 4+2, none"#,
            ),
            ("", "gold.json: the file is empty"),
        ] {
            let error = decode(text).expect_err(text);
            assert!(error.starts_with(expected), "{error}");
        }
        let (_, warnings) = decode(r#"{ "name": "silver" }"#).expect("valid");
        assert_eq!(warnings, ["gold.json: name: \"silver\" is ignored; the policy is called gold (line 1)"]);
    }
}
