//! The calls of S3, each with the function that carries it out. `request::supported` has their actions.

mod absent;
mod buckets;
mod completion;
mod content;
mod copy;
mod delete;
mod download;
mod encryption;
mod hashing;
mod lifecycle;
mod listing;
mod locks;
mod new_object;
mod notifications;
mod object_attributes;
mod put;
mod read;
mod rights;
mod tags;
mod uploads;

use std::sync::Arc;

use http::HeaderMap;
use s3s::{S3, S3Request, S3Response, S3Result, TrailingHeaders, dto, s3_error};
use xsan_meta_gateway::Bucket;
use xsan_protocol::feature::FeatureLevel;

pub use lifecycle::flaw as expiry_flaw;
pub use listing::extras;

use crate::access::{Access, Gate, Sender, Subject};
use crate::error::OrS3;
use crate::request::auth::{self, Admitted};

/// The implementation of S3 on a gateway.
pub struct Calls(pub Access);

/// The parts of a request that s3s does not put into its input.
struct Context<'a> {
    access: &'a Access,
    sender: Arc<Sender>,
    gate: Option<Gate>,
    /// The action of the call. If it is incomplete, the call must ask again through `read`.
    subject: Option<Subject>,
    is_version_4: bool,
    is_form: bool,
    headers: Arc<HeaderMap>,
    /// Present for an `aws-chunked` body.
    trailers: Option<TrailingHeaders>,
    /// These headers are added to a successful reply.
    reply: HeaderMap,
}

impl<'a> Context<'a> {
    fn new<T>(access: &'a Access, mut request: S3Request<T>) -> S3Result<(Self, T)> {
        auth::check_service(request.service.as_deref())?;
        let Admitted { sender, gate, subject, is_version_4, is_form, trailers } =
            request.extensions.remove().expect("the check of the rights has added it");
        let (headers, trailers, reply) =
            (Arc::clone(&sender.headers), trailers.or(request.trailing_headers), HeaderMap::new());
        Ok((
            Self { access, sender, gate, subject, is_version_4, is_form, headers, trailers, reply },
            request.input,
        ))
    }

    fn finish<T>(self, result: S3Result<T>) -> S3Result<S3Response<T>> {
        match result {
            Ok(output) => {
                assert!(
                    !self.subject.is_some_and(|subject| subject.is_incomplete()),
                    "a call has not asked for its right"
                );
                Ok(S3Response::with_headers(output, self.reply))
            }
            Err(mut error) => {
                error.set_request_id(&self.sender.exchange.id);
                Err(error)
            }
        }
    }

    const fn gate(&self) -> &Gate {
        self.gate.as_ref().expect("the call has a bucket")
    }

    /// The bucket of the call.
    const fn bucket(&self) -> &Bucket {
        &self.gate().bucket
    }

    /// Refuses a feature that a node of an older release would ignore.
    async fn require_level(&self) -> S3Result {
        match self.access.gateway.link().has_level(FeatureLevel::BUCKET_RULES).await.or_s3()? {
            true => Ok(()),
            false => Err(s3_error!(
                NotImplemented,
                "this needs release 0.4 on all nodes; then run xsan-cli cluster upgrade finish"
            )),
        }
    }

    /// Whether all data of the bucket is on encrypted devices.
    fn is_encrypted(&self) -> bool {
        self.access.gateway.link().is_encrypted(self.bucket().record.store)
    }

    /// Refuses a bucket of which that is not true. It may have got its policy a moment ago.
    async fn require_encrypted(&self) -> S3Result {
        if !self.is_encrypted() {
            self.access.gateway.catalog().await.or_s3()?;
        }
        if self.is_encrypted() { Ok(()) } else { Err(crate::encryption::unavailable()) }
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
    rights::get_bucket_policy(GetBucketPolicyInput) -> GetBucketPolicyOutput;
    rights::put_bucket_policy(PutBucketPolicyInput) -> PutBucketPolicyOutput;
    rights::delete_bucket_policy(DeleteBucketPolicyInput) -> DeleteBucketPolicyOutput;
    rights::get_bucket_policy_status(GetBucketPolicyStatusInput) -> GetBucketPolicyStatusOutput;
    rights::get_bucket_acl(GetBucketAclInput) -> GetBucketAclOutput;
    rights::put_bucket_acl(PutBucketAclInput) -> PutBucketAclOutput;
    rights::get_object_acl(GetObjectAclInput) -> GetObjectAclOutput;
    rights::put_object_acl(PutObjectAclInput) -> PutObjectAclOutput;
    rights::get_public_access_block(GetPublicAccessBlockInput) -> GetPublicAccessBlockOutput;
    rights::put_public_access_block(PutPublicAccessBlockInput) -> PutPublicAccessBlockOutput;
    rights::delete_public_access_block(DeletePublicAccessBlockInput) -> DeletePublicAccessBlockOutput;
    rights::get_bucket_ownership_controls(GetBucketOwnershipControlsInput)
        -> GetBucketOwnershipControlsOutput;
    rights::put_bucket_ownership_controls(PutBucketOwnershipControlsInput)
        -> PutBucketOwnershipControlsOutput;
    rights::delete_bucket_ownership_controls(DeleteBucketOwnershipControlsInput)
        -> DeleteBucketOwnershipControlsOutput;
    locks::get_object_lock_configuration(GetObjectLockConfigurationInput) -> GetObjectLockConfigurationOutput;
    locks::put_object_lock_configuration(PutObjectLockConfigurationInput) -> PutObjectLockConfigurationOutput;
    locks::get_object_retention(GetObjectRetentionInput) -> GetObjectRetentionOutput;
    locks::put_object_retention(PutObjectRetentionInput) -> PutObjectRetentionOutput;
    locks::get_object_legal_hold(GetObjectLegalHoldInput) -> GetObjectLegalHoldOutput;
    locks::put_object_legal_hold(PutObjectLegalHoldInput) -> PutObjectLegalHoldOutput;
    encryption::get_bucket_encryption(GetBucketEncryptionInput) -> GetBucketEncryptionOutput;
    encryption::put_bucket_encryption(PutBucketEncryptionInput) -> PutBucketEncryptionOutput;
    encryption::delete_bucket_encryption(DeleteBucketEncryptionInput) -> DeleteBucketEncryptionOutput;
    notifications::get_bucket_notification_configuration(GetBucketNotificationConfigurationInput)
        -> GetBucketNotificationConfigurationOutput;
    notifications::put_bucket_notification_configuration(PutBucketNotificationConfigurationInput)
        -> PutBucketNotificationConfigurationOutput;
    absent::get_bucket_website(GetBucketWebsiteInput) -> GetBucketWebsiteOutput;
    absent::delete_bucket_website(DeleteBucketWebsiteInput) -> DeleteBucketWebsiteOutput;
    absent::get_bucket_replication(GetBucketReplicationInput) -> GetBucketReplicationOutput;
    absent::delete_bucket_replication(DeleteBucketReplicationInput) -> DeleteBucketReplicationOutput;
    absent::get_bucket_logging(GetBucketLoggingInput) -> GetBucketLoggingOutput;
    absent::get_bucket_request_payment(GetBucketRequestPaymentInput) -> GetBucketRequestPaymentOutput;
    absent::get_bucket_accelerate_configuration(GetBucketAccelerateConfigurationInput)
        -> GetBucketAccelerateConfigurationOutput;
}
