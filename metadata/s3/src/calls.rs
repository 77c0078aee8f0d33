//! The calls of S3, each with the function that carries it out. `request::supported` has their parameters and headers.

mod buckets;
mod completion;
mod content;
mod copy;
mod delete;
mod download;
mod lifecycle;
mod listing;
mod object_attributes;
mod put;
mod read;
mod tags;
mod uploads;

use std::sync::Arc;

use http::HeaderMap;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, dto, s3_error};
use xsan_meta_gateway::{Bucket, Gateway};
use xsan_protocol::proto::AccessKey;

use crate::error::OrS3;
use crate::request::Exchange;
use crate::request::auth::Caller;

/// The implementation of S3 on a gateway.
pub struct Calls(pub Gateway);

/// The parts of a request that s3s does not put into its input.
struct Context<'a> {
    gateway: &'a Gateway,
    key: AccessKey,
    is_version_2: bool,
    exchange: Arc<Exchange>,
    headers: HeaderMap,
    /// Present for an `aws-chunked` body.
    trailers: Option<TrailingHeaders>,
    /// These headers are added to a successful reply.
    reply: HeaderMap,
}

impl<'a> Context<'a> {
    fn new<T>(gateway: &'a Gateway, request: S3Request<T>) -> S3Result<(Self, T)> {
        let S3Request { input, mut headers, mut extensions, trailing_headers: trailers, service, .. } =
            request;
        // s3s also accepts signatures for STS, and reads their bodies before any check.
        if service.as_deref() != Some("s3") {
            return Err(s3_error!(AuthorizationHeaderMalformed, "the signature is not for the service s3"));
        }
        let Caller { key, is_version_2, query_headers } =
            extensions.remove().expect("the check of the rights has added it");
        let exchange = extensions.remove().expect("the dispatcher has added it");
        headers.extend(query_headers);
        Ok((Self { gateway, key, is_version_2, exchange, headers, trailers, reply: HeaderMap::new() }, input))
    }

    fn finish<T>(self, result: S3Result<T>) -> S3Result<S3Response<T>> {
        match result {
            Ok(output) => Ok(S3Response::with_headers(output, self.reply)),
            Err(mut error) => {
                error.set_request_id(&self.exchange.id);
                Err(error)
            }
        }
    }

    async fn bucket(&self, name: &str) -> S3Result<Bucket> {
        self.gateway.bucket(name).await.or_s3()
    }
}

macro_rules! calls {
    ($($module:ident::$call:ident($input:ident) -> $output:ident;)+) => {
        #[async_trait::async_trait]
        impl S3 for Calls {
            $(async fn $call(&self, request: S3Request<dto::$input>) -> S3Result<S3Response<dto::$output>> {
                let (mut context, input) = Context::new(&self.0, request)?;
                let result = $module::$call(&mut context, input).await;
                context.finish(result)
            })+
        }
    };
}

calls! {
    buckets::list_buckets(ListBucketsInput) -> ListBucketsOutput;
    buckets::create_bucket(CreateBucketInput) -> CreateBucketOutput;
    buckets::head_bucket(HeadBucketInput) -> HeadBucketOutput;
    buckets::delete_bucket(DeleteBucketInput) -> DeleteBucketOutput;
    buckets::get_bucket_location(GetBucketLocationInput) -> GetBucketLocationOutput;
    buckets::get_bucket_versioning(GetBucketVersioningInput) -> GetBucketVersioningOutput;
    buckets::put_bucket_versioning(PutBucketVersioningInput) -> PutBucketVersioningOutput;
    buckets::get_bucket_cors(GetBucketCorsInput) -> GetBucketCorsOutput;
    buckets::put_bucket_cors(PutBucketCorsInput) -> PutBucketCorsOutput;
    buckets::delete_bucket_cors(DeleteBucketCorsInput) -> DeleteBucketCorsOutput;
    lifecycle::get_bucket_lifecycle_configuration(GetBucketLifecycleConfigurationInput)
        -> GetBucketLifecycleConfigurationOutput;
    lifecycle::put_bucket_lifecycle_configuration(PutBucketLifecycleConfigurationInput)
        -> PutBucketLifecycleConfigurationOutput;
    lifecycle::delete_bucket_lifecycle(DeleteBucketLifecycleInput) -> DeleteBucketLifecycleOutput;
    tags::get_bucket_tagging(GetBucketTaggingInput) -> GetBucketTaggingOutput;
    tags::put_bucket_tagging(PutBucketTaggingInput) -> PutBucketTaggingOutput;
    tags::delete_bucket_tagging(DeleteBucketTaggingInput) -> DeleteBucketTaggingOutput;
    tags::get_object_tagging(GetObjectTaggingInput) -> GetObjectTaggingOutput;
    tags::put_object_tagging(PutObjectTaggingInput) -> PutObjectTaggingOutput;
    tags::delete_object_tagging(DeleteObjectTaggingInput) -> DeleteObjectTaggingOutput;
    listing::list_objects(ListObjectsInput) -> ListObjectsOutput;
    listing::list_objects_v2(ListObjectsV2Input) -> ListObjectsV2Output;
    listing::list_object_versions(ListObjectVersionsInput) -> ListObjectVersionsOutput;
    listing::list_multipart_uploads(ListMultipartUploadsInput) -> ListMultipartUploadsOutput;
    read::get_object(GetObjectInput) -> GetObjectOutput;
    read::head_object(HeadObjectInput) -> HeadObjectOutput;
    object_attributes::get_object_attributes(GetObjectAttributesInput) -> GetObjectAttributesOutput;
    put::put_object(PutObjectInput) -> PutObjectOutput;
    put::upload_part(UploadPartInput) -> UploadPartOutput;
    copy::copy_object(CopyObjectInput) -> CopyObjectOutput;
    copy::upload_part_copy(UploadPartCopyInput) -> UploadPartCopyOutput;
    delete::delete_object(DeleteObjectInput) -> DeleteObjectOutput;
    delete::delete_objects(DeleteObjectsInput) -> DeleteObjectsOutput;
    uploads::create_multipart_upload(CreateMultipartUploadInput) -> CreateMultipartUploadOutput;
    uploads::abort_multipart_upload(AbortMultipartUploadInput) -> AbortMultipartUploadOutput;
    uploads::list_parts(ListPartsInput) -> ListPartsOutput;
    completion::complete_multipart_upload(CompleteMultipartUploadInput) -> CompleteMultipartUploadOutput;
}
