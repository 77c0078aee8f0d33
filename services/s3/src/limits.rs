//! Limits and times of the S3 server. docs/s3.md lists them for users.

use std::time::Duration;

/// Longest wait for the headers of a request, and longest pause in its body.
pub const RECEIVE_WAIT: Duration = Duration::from_secs(20);
/// A body must arrive at this rate on average.
pub const RECEIVE_BYTES_PER_S_MIN: u32 = 1024;
/// Longest wait for a client that does not read its reply.
pub const SEND_WAIT: Duration = Duration::from_secs(60);
/// A copy that takes longer begins its reply. Clients give up after 30 s of silence at the earliest.
pub const COPY_SILENT_MAX: Duration = Duration::from_secs(15);
/// Interval of the blanks that keep the connection of a long copy alive.
pub const COPY_BLANK_INTERVAL: Duration = Duration::from_secs(5);
/// Longest wait for the memory of a document or signed chunk. It outlasts the shares of stalled clients.
pub const MEMORY_WAIT: Duration = Duration::from_secs(30);
/// A client that takes longer to fill its share of memory is slow. It then holds memory only for the bytes that it has sent.
pub const FILL_WAIT: Duration = Duration::from_secs(1);
/// Largest difference between the time of a signature and the node's clock.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(900);
/// Longest validity of a presigned URL of version 4.
pub const PRESIGNED_LIFETIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Largest buffer of a connection in each direction. It also bounds the headers.
pub const BUFFER_BYTES: usize = 256 << 10;
/// Memory of all uploads and copies for their writes.
pub const UPLOADS_BYTES_MAX: usize = 192 << 20;
/// Memory of all downloads and copies for reading ahead.
pub const DOWNLOADS_BYTES_MAX: usize = 128 << 20;
/// Memory of all requests for their XML and signed chunks.
pub const BODIES_BYTES_MAX: usize = 128 << 20;
/// Memory of all listings that wait for their clients.
pub const LISTINGS_BYTES_MAX: usize = 64 << 20;
/// Largest share of one download: four reads of the gateway, and two that the connection sends.
pub const DOWNLOAD_BYTES_MAX: u64 = 6 << 20;
/// A download without a share reads this much at a time.
pub const DOWNLOAD_STEP_BYTES: u64 = 128 << 10;
/// Most headers of a request. Up to this number, hyper parses them without an allocation.
pub const HEADERS_MAX: usize = 100;
/// Largest signed chunk of a body. s3s keeps it in memory until its signature is checked.
pub const SIGNED_CHUNK_BYTES_MAX: u64 = 8 << 20;
/// Largest XML document in a request.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Most elements of such a document: enough for 10,001 parts with checksums.
pub const DOCUMENT_ELEMENTS_MAX: usize = 50_000;
/// Most bytes of the names and values of an object's headers.
pub const METADATA_BYTES_MAX: usize = 8 << 10;
/// Most keys in one `DeleteObjects`.
pub const DELETE_KEYS_MAX: usize = 1000;
/// Most tags of an object.
pub const OBJECT_TAGS_MAX: usize = 10;
/// Most tags of a bucket.
pub const BUCKET_TAGS_MAX: usize = 50;
/// Most CORS rules of a bucket.
pub const CORS_RULES_MAX: usize = 100;
/// Most lifecycle rules of a bucket.
pub const LIFECYCLE_RULES_MAX: usize = 1000;
/// Most rules for notifications of a bucket, and most webhooks that they name.
pub const NOTICE_RULES_MAX: usize = 16;
pub const BUCKET_WEBHOOKS_MAX: usize = 4;
/// Longest default retention: 100 years, as at AWS.
pub const RETENTION_DAYS_MAX: u32 = 36_500;
/// Most fields of a form before its file, and most bytes of their names and values.
pub const FORM_FIELDS_MAX: usize = 100;
pub const FORM_TEXT_BYTES_MAX: usize = 64 << 10;
/// Most buckets whose settings the server keeps.
pub const KEPT_SETTINGS_MAX: usize = 1024;
