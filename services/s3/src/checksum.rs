//! The checksums of S3: their names, their headers, and the checksum of an object from those of its parts.

use base64_simd::STANDARD as BASE64;
use crc_fast::CrcAlgorithm;
use http::HeaderMap;
use s3s::checksum::ChecksumHasher;
use s3s::dto::ChecksumType;
use s3s::{S3Result, s3_error};
use xsan_meta_core::proto::{Checksum, Part};

use crate::request::header;
use crate::wire;

/// A supported kind of checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    Crc32,
    Crc32c,
    Crc64Nvme,
    Sha1,
    Sha256,
}

/// Evaluates to a message of s3s with the given fields, and with a checksum in the field of its algorithm.
macro_rules! with_checksum {
    ($checksum:expr, $message:expr) => {{
        let (checksum, mut message): (Option<&xsan_meta_core::proto::Checksum>, _) = ($checksum, $message);
        let value = |name: &str| checksum.filter(|sum| sum.algorithm == name).map(|sum| sum.value.clone());
        message.checksum_crc32 = value("CRC32");
        message.checksum_crc32c = value("CRC32C");
        message.checksum_crc64nvme = value("CRC64NVME");
        message.checksum_sha1 = value("SHA1");
        message.checksum_sha256 = value("SHA256");
        message
    }};
}
pub(crate) use with_checksum;

impl Algorithm {
    /// All algorithms, in the order of the fields in the messages of s3s.
    pub const ALL: [Self; 5] = [Self::Crc32, Self::Crc32c, Self::Crc64Nvme, Self::Sha1, Self::Sha256];

    /// The name in S3.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Crc32 => "CRC32",
            Self::Crc32c => "CRC32C",
            Self::Crc64Nvme => "CRC64NVME",
            Self::Sha1 => "SHA1",
            Self::Sha256 => "SHA256",
        }
    }

    /// The name of the header or trailer with its value.
    pub const fn header(self) -> &'static str {
        match self {
            Self::Crc32 => "x-amz-checksum-crc32",
            Self::Crc32c => "x-amz-checksum-crc32c",
            Self::Crc64Nvme => "x-amz-checksum-crc64nvme",
            Self::Sha1 => "x-amz-checksum-sha1",
            Self::Sha256 => "x-amz-checksum-sha256",
        }
    }

    /// Finds an algorithm by its name or by that of its header.
    pub fn parse(text: &str) -> S3Result<Self> {
        let is_named =
            |known: &Self| [known.name(), known.header()].iter().any(|name| name.eq_ignore_ascii_case(text));
        Self::ALL
            .into_iter()
            .find(is_named)
            .ok_or_else(|| s3_error!(NotImplemented, "the checksum {text} is not supported"))
    }

    /// The CRC and its length in bytes. Only a CRC can be computed for a whole object from those of its parts.
    pub const fn crc(self) -> Option<(CrcAlgorithm, usize)> {
        match self {
            Self::Crc32 => Some((CrcAlgorithm::Crc32IsoHdlc, 4)),
            Self::Crc32c => Some((CrcAlgorithm::Crc32Iscsi, 4)),
            Self::Crc64Nvme => Some((CrcAlgorithm::Crc64Nvme, 8)),
            Self::Sha1 | Self::Sha256 => None,
        }
    }

    /// The checksum of some bytes, as S3 shows it.
    pub fn of(self, data: &[u8]) -> String {
        let mut hasher = Hasher::new(self);
        hasher.update(data);
        hasher.finish().value
    }

    /// The checksum of an object. All parts must have one of this algorithm.
    pub fn of_parts(self, parts: &[Part], is_composite: bool) -> Checksum {
        let decode =
            |part: &Part| part.checksum.as_ref().and_then(|sum| BASE64.decode_to_vec(&sum.value).ok());
        let sums = parts.iter().map(|part| decode(part).unwrap_or_default());
        let value = match self.crc().filter(|_| !is_composite) {
            Some((crc, length)) => {
                // The CRC of no data is 0 for all three.
                let whole = sums.zip(parts).fold(0, |whole, (sum, part)| {
                    let number = sum.iter().fold(0, |number, byte| number << 8 | u64::from(*byte));
                    crc_fast::checksum_combine(crc, whole, number, part.size_bytes)
                });
                BASE64.encode_to_string(&whole.to_be_bytes()[8 - length..])
            }
            None => format!("{}-{}", self.of(&sums.flatten().collect::<Vec<_>>()), parts.len()),
        };
        Checksum { algorithm: self.name().to_owned(), value, is_composite }
    }
}

/// Computes one checksum.
pub struct Hasher(Algorithm, Box<ChecksumHasher>);

impl Hasher {
    /// Begins without data.
    pub fn new(algorithm: Algorithm) -> Self {
        let mut inner = Box::<ChecksumHasher>::default();
        match algorithm {
            Algorithm::Crc32 => inner.crc32 = Some(Default::default()),
            Algorithm::Crc32c => inner.crc32c = Some(Default::default()),
            Algorithm::Crc64Nvme => inner.crc64nvme = Some(Default::default()),
            Algorithm::Sha1 => inner.sha1 = Some(Default::default()),
            Algorithm::Sha256 => inner.sha256 = Some(Default::default()),
        }
        Self(algorithm, inner)
    }

    /// Appends data.
    pub fn update(&mut self, data: &[u8]) {
        self.1.update(data);
    }

    /// Returns the checksum of all data.
    pub fn finish(self) -> Checksum {
        let all = self.1.finalize();
        let values = [
            all.checksum_crc32,
            all.checksum_crc32c,
            all.checksum_crc64nvme,
            all.checksum_sha1,
            all.checksum_sha256,
        ];
        let value = values.into_iter().flatten().next().expect("`new` has chosen an algorithm");
        Checksum { algorithm: self.0.name().to_owned(), value, is_composite: false }
    }
}

/// The checksum in the headers or trailers of a request.
pub fn in_headers(headers: &HeaderMap) -> S3Result<Option<(Algorithm, String)>> {
    let value = |algorithm: Algorithm| {
        Some((algorithm, String::from_utf8_lossy(headers.get(algorithm.header())?.as_bytes()).into_owned()))
    };
    let mut found = Algorithm::ALL.into_iter().filter_map(value);
    match (found.next(), found.next()) {
        (first, None) => Ok(first),
        _ => Err(s3_error!(InvalidRequest, "the request has more than one checksum")),
    }
}

/// The digest in the header `Content-MD5`.
pub fn content_md5(headers: &HeaderMap) -> S3Result<Option<[u8; 16]>> {
    let decode = |value: &http::HeaderValue| BASE64.decode_to_vec(value.as_bytes()).ok()?.try_into().ok();
    let invalid = || s3_error!(InvalidDigest, "Content-MD5 is not 16 bytes in Base64");
    headers.get("content-md5").map(|value| decode(value).ok_or_else(invalid)).transpose()
}

/// Whether a read asks for the checksum.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    header(headers, "x-amz-checksum-mode").is_some_and(|mode| mode.eq_ignore_ascii_case("ENABLED"))
}

/// The type of a checksum, as S3 names it.
pub fn kind(is_composite: bool) -> ChecksumType {
    ChecksumType::from_static(if is_composite { ChecksumType::COMPOSITE } else { ChecksumType::FULL_OBJECT })
}

/// Adds a checksum and its type to the headers of a reply.
pub fn show(headers: &mut HeaderMap, checksum: Option<&Checksum>) {
    if let Some(checksum) = checksum
        && let Ok(algorithm) = Algorithm::parse(&checksum.algorithm)
    {
        wire::set(headers, algorithm.header(), &checksum.value);
        wire::set(headers, "x-amz-checksum-type", kind(checksum.is_composite).as_str());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{headers, outcome};

    #[test]
    fn the_crcs_of_parts_give_the_crc_of_the_whole() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64Nvme] {
            let parts = ["1234", "56789", ""].map(|text| Part {
                size_bytes: text.len() as u64,
                checksum: Some(Checksum { value: algorithm.of(text.as_bytes()), ..Checksum::default() }),
                ..Part::default()
            });
            assert_eq!(algorithm.of_parts(&parts, false).value, algorithm.of(b"123456789"), "{algorithm:?}");
        }
    }

    /// The CRCs are the check values of their standards, in big-endian order. Python's hashlib gave the digests.
    #[test]
    fn each_header_has_the_algorithm_of_its_name() {
        for (name, expected) in [
            ("crc32", "y/Q5Jg=="),
            ("crc32c", "4waSgw=="),
            ("crc64nvme", "rosUhgp5mIg="),
            ("sha1", "98O8HYCOBHMq32eZZczDTKeuNEE="),
            ("sha256", "FeKw08M4keuw8e9gnsQZQgwg4yDOlMZfvIwzEkSOsiU="),
        ] {
            let (algorithm, _) = in_headers(&headers(&format!("x-amz-checksum-{name}: a"))).unwrap().unwrap();
            assert_eq!(algorithm.of(b"123456789"), expected, "{name}");
            assert_eq!(Algorithm::parse(name).unwrap(), algorithm);
        }
        let both = headers("x-amz-checksum-crc32: a\nx-amz-checksum-sha1: a");
        assert_eq!(outcome(in_headers(&both)), Err(s3s::S3ErrorCode::InvalidRequest));
    }

    #[test]
    fn a_composite_checksum_covers_the_checksums_of_the_parts_and_counts_them() {
        for (algorithm, expected) in
            [(Algorithm::Crc32, "rBMwBw==-2"), (Algorithm::Sha1, "ZPMlzVAPwgmwAy0Yd3tZeXQx43E=-2")]
        {
            let parts = ["1234", "56789"].map(|text| Part {
                checksum: Some(Checksum { value: algorithm.of(text.as_bytes()), ..Checksum::default() }),
                ..Part::default()
            });
            assert_eq!(algorithm.of_parts(&parts, true).value, expected);
        }
    }
}
