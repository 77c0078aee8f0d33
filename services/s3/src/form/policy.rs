//! Checks the signature of a form's policy, and the fields against the policy.

use std::ops::RangeInclusive;

use base64_simd::STANDARD as BASE64;
use ring::hmac;
use s3s::post_policy::{PostPolicy, PostPolicyCondition as Condition};
use s3s::{S3Result, s3_error};
use xsan_meta_gateway::Gateway;

use super::Fields;
use crate::request::auth;
use crate::wire;

/// Returns the id of the key that has signed the form, and the sizes that its file may have.
pub async fn check(gateway: &Gateway, fields: &Fields) -> S3Result<(Option<String>, RangeInclusive<u64>)> {
    let signing = ["awsaccesskeyid", "signature", "x-amz-credential", "x-amz-signature"];
    let is_signed = signing.iter().any(|name| fields.contains_key(*name));
    if !is_signed && !fields.contains_key("policy") {
        return Ok((None, 0..=u64::MAX));
    }
    let text = needed(fields, "policy")?;
    let access_key = if is_signed { Some(signer(gateway, fields, text).await?) } else { None };
    let policy = PostPolicy::from_base64(text)
        .map_err(|error| s3_error!(InvalidPolicyDocument, "the policy of the form is invalid: {error}"))?;
    if wire::unix_ms(&policy.expiration) <= wire::now_unix_ms() {
        return Err(s3_error!(AccessDenied, "the policy of the form has expired"));
    }
    Ok((access_key, check_fields(&policy.conditions, fields)?))
}

fn needed<'a>(fields: &'a Fields, name: &str) -> S3Result<&'a str> {
    fields
        .get(name)
        .map(String::as_str)
        .ok_or_else(|| s3_error!(InvalidArgument, "a signed form needs the field {name}"))
}

async fn signer(gateway: &Gateway, fields: &Fields, policy: &str) -> S3Result<String> {
    let (access_key, key, signature) = if let Some(credential) = fields.get("x-amz-credential") {
        let (access_key, scope) = credential.split_once('/').unwrap_or_default();
        if needed(fields, "x-amz-algorithm")? != "AWS4-HMAC-SHA256" || !scope.ends_with("/s3/aws4_request") {
            return Err(s3_error!(
                InvalidArgument,
                "the form is not signed with AWS4-HMAC-SHA256 for the service s3"
            ));
        }
        let signature = hex_simd::decode_to_vec(needed(fields, "x-amz-signature")?).ok();
        let secret = format!("AWS4{}", auth::find_key(gateway, access_key).await?.secret_key);
        let new = |bytes: &[u8]| hmac::Key::new(hmac::HMAC_SHA256, bytes);
        let key = scope
            .split('/')
            .fold(new(secret.as_bytes()), |key, part| new(hmac::sign(&key, part.as_bytes()).as_ref()));
        (access_key, key, signature)
    } else {
        let (access_key, signature) =
            (needed(fields, "awsaccesskeyid")?, BASE64.decode_to_vec(needed(fields, "signature")?).ok());
        let secret = auth::find_key(gateway, access_key).await?.secret_key;
        (access_key, hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret.as_bytes()), signature)
    };
    hmac::verify(&key, policy.as_bytes(), &signature.unwrap_or_default())
        .map_err(|_| s3_error!(SignatureDoesNotMatch, "the signature of the form's policy is wrong"))?;
    Ok(access_key.to_owned())
}

fn check_fields(conditions: &[Condition], fields: &Fields) -> S3Result<RangeInclusive<u64>> {
    let (mut named, mut sizes) = (Vec::new(), 0..=u64::MAX);
    let value_of = |field: &str| fields.get(&field.to_ascii_lowercase()).map_or("", String::as_str);
    for condition in conditions {
        let (field, holds) = match condition {
            Condition::Eq { field, value } => (field, value_of(field) == value),
            // A browser would take the last type of a list.
            Condition::StartsWith { field, prefix } if field.eq_ignore_ascii_case("content-type") => {
                (field, value_of(field).split(',').all(|kind| kind.trim_start().starts_with(prefix)))
            }
            Condition::StartsWith { field, prefix } => (field, value_of(field).starts_with(prefix)),
            Condition::ContentLengthRange { min, max } => {
                sizes = *sizes.start().max(min)..=*sizes.end().min(max);
                continue;
            }
        };
        if !holds {
            return Err(s3_error!(AccessDenied, "the field {field:?} does not meet the policy of the form"));
        }
        named.push(field.to_ascii_lowercase());
    }
    let is_free = |name: &str| {
        matches!(name, "policy" | "signature" | "awsaccesskeyid" | "x-amz-signature")
            || name.starts_with("x-ignore-")
            || name.starts_with("x-amz-checksum-")
    };
    match fields.keys().find(|name| !is_free(name) && !named.contains(name)) {
        Some(name) => {
            Err(s3_error!(AccessDenied, "the policy of the form has no condition for the field {name:?}"))
        }
        None => Ok(sizes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::parameters;
    use crate::testing::outcome;

    fn sizes(conditions: &str, query: &str) -> S3Result<RangeInclusive<u64>> {
        let json = format!(r#"{{"expiration": "2030-01-01T00:00:00Z", "conditions": [{conditions}]}}"#);
        check_fields(&PostPolicy::from_json(&json).unwrap().conditions, &parameters(query).collect())
    }

    #[test]
    fn each_field_needs_a_condition_and_each_condition_must_hold() {
        let (exact, prefix) = (r#"{"key": "a"}"#, r#"["starts-with", "$Key", "up/"]"#);
        let image = r#"["starts-with", "$Content-Type", "image/"]"#;
        for (conditions, query, is_allowed) in [
            (exact, "key=a&policy=1&x-amz-signature=1&x-ignore-b=1", true),
            (exact, "key=ab", false),
            (exact, "", false),
            (exact, "key=a&acl=public-read", false),
            (prefix, "key=up/a", true),
            (prefix, "key=a/up/", false),
            (image, "content-type=image/png, image/gif", true),
            (image, "content-type=image/png, text/html", false),
        ] {
            let expected = if is_allowed { Ok(0..=u64::MAX) } else { Err(s3s::S3ErrorCode::AccessDenied) };
            assert_eq!(outcome(sizes(conditions, query)), expected, "{conditions} {query}");
        }
    }

    #[test]
    fn a_file_must_fit_all_ranges_of_lengths() {
        let ranges = [(5, 30), (1, 20), (2, 40)]
            .map(|(min, max)| format!(r#"["content-length-range", {min}, {max}]"#));
        assert_eq!(sizes(&ranges.join(","), "").unwrap(), 5..=20);
    }
}
