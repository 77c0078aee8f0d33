//! `CompleteMultipartUpload`: checks the named parts, and computes the ETag and checksum of the object.
//!
//! The service compares the ETags again at its commit. So a part that is replaced meanwhile cannot falsify the checksum.

use s3s::crypto::{Checksum as _, Md5};
use s3s::dto::{self, CompletedPart};
use s3s::{S3ErrorCode, S3Result, s3_error};
use xsan_meta_core::limits::{PAGE_ITEMS_MAX, PARTS_MAX};
use xsan_meta_core::proto::complete_upload::NamedPart;
use xsan_meta_core::proto::{Checksum, CompleteUpload, ListParts, Part, Upload};
use xsan_meta_gateway::Bucket;

use super::{Context, lifecycle, new_object, uploads};
use crate::checksum::{self, Algorithm, with_checksum};
use crate::error::{self, OrS3};
use crate::request::header;
use crate::{conditions, wire};

pub async fn complete_multipart_upload(
    context: &mut Context<'_>,
    input: dto::CompleteMultipartUploadInput,
) -> S3Result<dto::CompleteMultipartUploadOutput> {
    let (bucket, upload) = (context.bucket(), wire::parse_upload(&input.upload_id)?);
    let mut claims = input.multipart_upload.and_then(|all| all.parts).unwrap_or_default();
    // A client that has uploaded a part again may name it twice. The later entry counts.
    claims.reverse();
    claims.dedup_by_key(|claim| claim.part_number);
    claims.reverse();
    let parts = named_parts(&claims)?;
    let checksum = match uploaded_parts(bucket, &input.key, upload).await {
        Ok((upload, uploaded)) => {
            let chosen = choose(uploaded, &parts, &claims)?;
            if input.mpu_object_size.is_some_and(|size| {
                size.cast_unsigned() != chosen.iter().map(|part| part.size_bytes).sum::<u64>()
            }) {
                return Err(s3_error!(
                    InvalidRequest,
                    "the parts do not have the size in x-amz-mp-object-size"
                ));
            }
            checked_checksum(context, &upload, &chosen)?
        }
        // The service recognises the repetition of a completion.
        Err(error) if *error.code() == S3ErrorCode::NoSuchUpload => None,
        Err(error) => return Err(error),
    };
    let (etag, rule) = (etag_of(&parts), Some(conditions::rule(&context.headers)));
    let stored = bucket
        .call(CompleteUpload { key: input.key.clone(), upload, parts, etag, checksum, rule })
        .await
        .or_s3()?;
    let value = stored.value.unwrap_or_default();
    new_object::show_encryption(context, value.attributes.as_ref());
    let output = dto::CompleteMultipartUploadOutput {
        location: Some(format!("/{}/{}", input.bucket, urlencoding::encode(&input.key))),
        bucket: Some(input.bucket),
        key: Some(input.key),
        e_tag: wire::etag(&value.etag),
        version_id: wire::version_written(&value),
        expiration: lifecycle::expiration(stored.expiry.as_slice(), &value),
        checksum_type: value.checksum.as_ref().map(|sum| checksum::kind(sum.is_composite)),
        ..Default::default()
    };
    Ok(with_checksum!(value.checksum.as_ref(), output))
}

fn named_parts(claims: &[CompletedPart]) -> S3Result<Vec<NamedPart>> {
    if claims.len() > PARTS_MAX as usize {
        return Err(s3_error!(InvalidArgument, "an object has at most {PARTS_MAX} parts"));
    }
    let malformed = || s3_error!(MalformedXML, "name at least one part, each with its number and ETag");
    let name = |claim: &CompletedPart| {
        let (number, etag) = claim.part_number.zip(claim.e_tag.as_ref()).ok_or_else(malformed)?;
        Ok(NamedPart { number: uploads::part_number(number)?, etag: etag.value().to_owned() })
    };
    let parts = claims.iter().map(name).collect::<S3Result<Vec<_>>>()?;
    if !parts.is_sorted_by(|a, b| a.number < b.number) {
        return Err(s3_error!(InvalidPartOrder, "name the parts in ascending order"));
    }
    if parts.is_empty() { Err(malformed()) } else { Ok(parts) }
}

/// The MD5 of the parts' MD5s, and their count.
fn etag_of(parts: &[NamedPart]) -> String {
    let mut md5 = Md5::new();
    for part in parts {
        // The service refuses an ETag that no part has.
        md5.update(&u128::from_str_radix(&part.etag, 16).unwrap_or_default().to_be_bytes());
    }
    format!("{}-{}", wire::hex(&md5.finalize()), parts.len())
}

async fn uploaded_parts(bucket: &Bucket, key: &str, upload: u64) -> S3Result<(Upload, Vec<Part>)> {
    let mut parts: Vec<Part> = Vec::new();
    loop {
        let after = parts.last().map_or(0, |part| part.number);
        let page = bucket
            .call(ListParts { key: key.to_owned(), upload, after, limit: PAGE_ITEMS_MAX })
            .await
            .or_s3()?;
        parts.extend(page.parts);
        if !page.is_truncated {
            return Ok((page.upload.unwrap_or_default(), parts));
        }
    }
}

/// Returns the named parts, if each has the ETag and checksum that the client claims.
fn choose(uploaded: Vec<Part>, named: &[NamedPart], claims: &[CompletedPart]) -> S3Result<Vec<Part>> {
    let mut uploaded = uploaded.into_iter();
    let find = |(named, claim): (&NamedPart, &CompletedPart)| {
        let claimed = [
            &claim.checksum_crc32,
            &claim.checksum_crc32c,
            &claim.checksum_crc64nvme,
            &claim.checksum_sha1,
            &claim.checksum_sha256,
        ];
        let is_as_claimed = |part: &Part| {
            let has = |algorithm: Algorithm, value: &str| {
                part.checksum
                    .as_ref()
                    .is_some_and(|sum| sum.algorithm == algorithm.name() && sum.value == value)
            };
            let mut sums = Algorithm::ALL.into_iter().zip(claimed);
            part.etag == named.etag
                && sums.all(|(algorithm, value)| value.as_ref().is_none_or(|value| has(algorithm, value)))
        };
        let part = uploaded.find(|part| part.number == named.number).filter(is_as_claimed);
        part.ok_or_else(|| {
            s3_error!(InvalidPart, "part {} was not uploaded, or has another ETag or checksum", named.number)
        })
    };
    named.iter().zip(claims).map(find).collect()
}

/// Returns the checksum of the object, after comparing it with that in the request.
fn checked_checksum(context: &Context<'_>, upload: &Upload, parts: &[Part]) -> S3Result<Option<Checksum>> {
    let (claim, kind) =
        (checksum::in_headers(&context.headers)?, header(&context.headers, "x-amz-checksum-type"));
    // An upload without an algorithm can still get a checksum, if all its parts have one.
    let from_claim = claim
        .as_ref()
        .map(|(algorithm, value)| (*algorithm, value.contains('-') || algorithm.crc().is_none()));
    let Some((algorithm, is_composite)) = uploads::checksum_of(upload).or(from_claim) else {
        return Ok(None);
    };
    if kind.is_some_and(|kind| kind != checksum::kind(is_composite).as_str()) {
        return Err(s3_error!(InvalidRequest, "the upload has another x-amz-checksum-type"));
    }
    if let Some(part) =
        parts.iter().find(|part| part.checksum.as_ref().is_none_or(|sum| sum.algorithm != algorithm.name()))
    {
        return Err(s3_error!(InvalidRequest, "part {} has no checksum {}", part.number, algorithm.name()));
    }
    let sum = algorithm.of_parts(parts, is_composite);
    // Clients send a composite checksum with or without the count of parts.
    let is_right = |value: &str| value == sum.value || sum.value.split('-').next() == Some(value);
    match claim {
        Some((claimed, value)) if claimed != algorithm || !is_right(&value) => {
            Err(error::bad_digest(claimed.name()))
        }
        _ => Ok(Some(sum)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::outcome;

    fn claim(number: i32, etag: &str) -> CompletedPart {
        CompletedPart { part_number: Some(number), e_tag: wire::etag(etag), ..Default::default() }
    }

    #[test]
    fn a_completion_names_parts_from_1_to_10000_in_ascending_order() {
        for (numbers, expected) in [
            (&[1, 7, 10_000][..], Ok(3)),
            (&[], Err(S3ErrorCode::MalformedXML)),
            (&[2, 1], Err(S3ErrorCode::InvalidPartOrder)),
            (&[0], Err(S3ErrorCode::InvalidArgument)),
            (&[10_001], Err(S3ErrorCode::InvalidArgument)),
        ] {
            let claims = Vec::from_iter(numbers.iter().map(|number| claim(*number, "a")));
            assert_eq!(outcome(named_parts(&claims)).map(|parts| parts.len()), expected, "{numbers:?}");
        }
    }

    #[test]
    fn a_named_part_must_have_the_claimed_etag_and_checksum() {
        let sum = Checksum { algorithm: "CRC32".into(), value: "sum".into(), is_composite: false };
        let part = |number| Part { number, etag: "a".into(), checksum: Some(sum.clone()), ..Part::default() };
        let chosen = |claim: CompletedPart| {
            let claims = [claim];
            outcome(choose(vec![part(1), part(3)], &named_parts(&claims).unwrap(), &claims))
        };
        let with_crc32 = |sum: &str| CompletedPart { checksum_crc32: Some(sum.into()), ..claim(3, "a") };
        assert_eq!(chosen(with_crc32("sum")), Ok(vec![part(3)]));
        let other_algorithm = CompletedPart { checksum_sha1: Some("sum".into()), ..claim(3, "a") };
        for wrong in [claim(2, "a"), claim(3, "b"), with_crc32("other"), other_algorithm] {
            assert_eq!(chosen(wrong.clone()), Err(S3ErrorCode::InvalidPart), "{wrong:?}");
        }
    }
}
