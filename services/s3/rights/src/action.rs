//! The actions of S3, by which policies name calls.

macro_rules! actions {
    (reads: $($read:ident)+; changes: $($change:ident)+;) => {
        /// An action that this server asks for. Its name is that in policies, without `s3:`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Action { $($read,)+ $($change,)+ }

        impl Action {
            pub const ALL: &[Self] = &[$(Self::$read,)+ $(Self::$change,)+];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$read => stringify!($read),)+ $(Self::$change => stringify!($change),)+ }
            }

            /// Whether a read-only key has it.
            pub const fn is_read(self) -> bool {
                matches!(self, $(Self::$read)|+)
            }
        }
    };
}

actions! {
    reads: GetObject GetObjectVersion GetObjectAcl GetObjectVersionAcl GetObjectTagging GetObjectVersionTagging
        GetObjectRetention GetObjectLegalHold ListMultipartUploadParts
        ListBucket ListBucketVersions ListBucketMultipartUploads
        GetBucketLocation GetBucketVersioning GetBucketTagging GetBucketCORS GetLifecycleConfiguration GetBucketAcl
        GetBucketPolicy GetBucketPolicyStatus GetBucketPublicAccessBlock GetBucketOwnershipControls
        GetBucketObjectLockConfiguration GetEncryptionConfiguration GetBucketNotification GetBucketWebsite
        GetBucketLogging GetBucketRequestPayment GetReplicationConfiguration GetAccelerateConfiguration;
    changes: PutObject PutObjectAcl PutObjectVersionAcl PutObjectTagging PutObjectVersionTagging DeleteObjectTagging
        DeleteObjectVersionTagging PutObjectRetention PutObjectLegalHold BypassGovernanceRetention
        DeleteObject DeleteObjectVersion AbortMultipartUpload
        CreateBucket DeleteBucket PutBucketVersioning PutBucketTagging PutBucketCORS PutLifecycleConfiguration
        PutBucketAcl PutBucketPolicy DeleteBucketPolicy PutBucketPublicAccessBlock PutBucketOwnershipControls
        PutBucketObjectLockConfiguration PutEncryptionConfiguration PutBucketNotification DeleteBucketWebsite
        PutReplicationConfiguration;
}

/// Actions that policies often name, and that no call of this server needs.
///
/// `GetObjectAttributes` needs `GetObject`. Keys list their own buckets, whatever a policy says.
pub const UNUSED: &[&str] = &[
    "DescribeJob",
    "GetObjectAttributes",
    "GetObjectVersionAttributes",
    "GetObjectTorrent",
    "GetObjectVersionTorrent",
    "GetObjectVersionForReplication",
    "ListAllMyBuckets",
    "ListenBucketNotification",
    "PutAccelerateConfiguration",
    "PutBucketLogging",
    "PutBucketRequestPayment",
    "PutBucketWebsite",
    "ReplicateDelete",
    "ReplicateObject",
    "ReplicateTags",
    "RestoreObject",
];

impl Action {
    /// The action of the same call for a named version.
    #[must_use]
    pub const fn of_version(self) -> Self {
        match self {
            Self::GetObject => Self::GetObjectVersion,
            Self::GetObjectAcl => Self::GetObjectVersionAcl,
            Self::GetObjectTagging => Self::GetObjectVersionTagging,
            Self::PutObjectAcl => Self::PutObjectVersionAcl,
            Self::PutObjectTagging => Self::PutObjectVersionTagging,
            Self::DeleteObjectTagging => Self::DeleteObjectVersionTagging,
            Self::DeleteObject => Self::DeleteObjectVersion,
            other => other,
        }
    }

    /// Whether its resource is `BUCKET/KEY`, and not the bucket itself.
    pub fn is_about_object(self) -> bool {
        let name = self.name();
        name.contains("Object") && !name.contains("Bucket")
            || matches!(
                self,
                Self::ListMultipartUploadParts | Self::AbortMultipartUpload | Self::BypassGovernanceRetention
            )
    }

    /// Whether conditions see the tags of the existing object. As at AWS, puts and deletions do not.
    pub fn sees_object(self) -> bool {
        let name = self.name();
        name.starts_with("GetObject")
            || name.starts_with("PutObject") && self != Self::PutObject
            || name.starts_with("DeleteObject") && name.ends_with("Tagging")
    }
}
