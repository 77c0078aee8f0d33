//! The sender of a request, the subject of a decision, and the facts about both that the conditions of a policy can name.

use std::sync::Arc;

use http::HeaderMap;
use xsan_meta_core::proto::{Attributes, Tag};
use xsan_protocol::proto::AccessKey;
use xsan_s3_rights::{Acl, Action, Facts, Policy};
use xsan_trust::View;

use crate::request::{Exchange, header, parameters};
use crate::wire;

/// A request whose signature, if it has one, is right.
pub struct Sender {
    /// `None`: the request is anonymous.
    pub key: Option<AccessKey>,
    /// That of the key.
    pub policy: Option<Arc<Policy>>,
    /// Has the tenants, whose buckets the key may lack.
    pub view: Arc<View>,
    /// With those that a presigned URL has in its query.
    pub headers: Arc<HeaderMap>,
    pub query: Vec<(String, String)>,
    pub step: Step,
    pub exchange: Arc<Exchange>,
}

/// The place of a call in an upload. A condition is checked in the step that has its fact.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The call is no step of an upload in parts.
    Whole,
    Begin,
    Part,
    End,
}

impl Step {
    pub fn of(call: &str) -> Self {
        match call {
            "CreateMultipartUpload" => Self::Begin,
            "UploadPart" | "UploadPartCopy" => Self::Part,
            "CompleteMultipartUpload" => Self::End,
            _ => Self::Whole,
        }
    }

    /// Whether other steps take part in the decision. They do not for the source of a copy.
    pub fn is_one_of_several(self, subject: &Subject) -> bool {
        self != Self::Whole && (subject.action == Action::PutObject || subject.is_new_object)
    }

    fn lacks(self, key: &str) -> bool {
        let of_begin = [
            "s3:requestobjecttag",
            "s3:x-amz-acl",
            "s3:x-amz-grant-",
            "s3:x-amz-server-side-",
            "s3:x-amz-storage-",
        ];
        self != Self::Begin && of_begin.iter().any(|start| key.starts_with(start))
            || self != Self::End && key.starts_with("s3:if-")
    }
}

impl Sender {
    /// The name of the sender as a writer and owner.
    pub fn name(&self) -> &str {
        self.key.as_ref().map_or("anonymous", |key| &key.name)
    }

    /// Whether the key has own rights in a bucket.
    pub fn has_bucket(&self, bucket: &str) -> bool {
        self.key.as_ref().is_some_and(|key| {
            key.allows(bucket, &self.view.roster)
                && self.policy.as_ref().is_none_or(|policy| policy.reaches(&key.name, bucket))
        })
    }

    pub fn parameter(&self, wanted: &str) -> Option<&str> {
        self.query.iter().find(|(name, _)| name == wanted).map(|(_, value)| value.as_str())
    }
}

/// The properties of an existing object on which rights can depend.
#[derive(Clone, Default)]
pub struct Object {
    pub acl: Acl,
    tags: Vec<Tag>,
}

/// An action on a bucket or an object.
#[derive(Clone)]
pub struct Subject {
    pub action: Action,
    pub key: Option<String>,
    pub version: Option<String>,
    /// `None`: it has not been looked up yet.
    pub(super) object: Option<Object>,
    /// Those of a `PutObjectTagging`, once its body is read, or those that a copy takes from its source.
    pub new_tags: Option<Vec<Tag>>,
    /// The action is a part of a put.
    pub(super) is_new_object: bool,
    /// Stands for the prefix of a listing that only tells whether this key exists.
    sought_key: Option<String>,
}

impl Subject {
    pub fn new(action: Action, key: Option<&str>, version: Option<&str>) -> Self {
        Self {
            action: if version.is_some() { action.of_version() } else { action },
            key: key.map(str::to_owned),
            version: version.map(str::to_owned),
            object: (!action.sees_object()).then(Object::default),
            new_tags: None,
            is_new_object: false,
            sought_key: None,
        }
    }

    /// An action that a put asks for by a header.
    pub fn of_new_object(action: Action, key: &str) -> Self {
        Self { object: Some(Object::default()), is_new_object: true, ..Self::new(action, Some(key), None) }
    }

    /// The listing that would show whether its key exists.
    pub(super) fn listing(&self) -> Self {
        Self { sought_key: self.key.clone(), ..Self::new(Action::ListBucket, None, None) }
    }

    /// The same subject, after its lookup. A missing object has no attributes.
    #[must_use]
    pub fn with_object(self, attributes: Option<&Attributes>) -> Self {
        let object = attributes
            .map(|all| Object { acl: Acl::parse(&all.acl).unwrap_or_default(), tags: all.tags.clone() });
        Self { object: Some(object.unwrap_or_default()), ..self }
    }

    /// Whether the decision needs a lookup of the object.
    pub const fn is_incomplete(&self) -> bool {
        self.object.is_none()
    }
}

/// The facts of one decision.
pub struct Of<'a>(pub &'a Sender, pub &'a Subject);

impl Of<'_> {
    fn request_tags(&self) -> Option<Vec<Tag>> {
        let Self(sender, subject) = self;
        let is_in_body = matches!(subject.action, Action::PutObjectTagging | Action::PutObjectVersionTagging);
        let ignores_header = sender.headers.contains_key("x-amz-copy-source")
            && header(&sender.headers, "x-amz-tagging-directive") != Some("REPLACE");
        if subject.new_tags.is_some() || is_in_body && !subject.is_new_object {
            return subject.new_tags.clone();
        } else if ignores_header && sender.step == Step::Whole {
            return Some(Vec::new());
        }
        let pairs = parameters(header(&sender.headers, "x-amz-tagging").unwrap_or_default());
        Some(pairs.map(|(key, value)| Tag { key, value }).collect())
    }
}

impl Facts for Of<'_> {
    fn values(&self, key: &str) -> Option<Vec<String>> {
        let Self(sender, subject) = self;
        let values_of = |tags: &[Tag], key: &str| {
            tags.iter().filter(|tag| tag.key == key).map(|tag| tag.value.clone()).collect()
        };
        if sender.step.is_one_of_several(subject) && sender.step.lacks(key) {
            return None;
        } else if let Some(key) = key.strip_prefix("s3:existingobjecttag/") {
            return Some(values_of(&subject.object.as_ref()?.tags, key));
        } else if let Some(key) = key.strip_prefix("s3:requestobjecttag/") {
            return Some(values_of(&self.request_tags()?, key));
        }
        // Each fact has the form in which the calls understand it. Another spelling must not pass a denial.
        let header = |name| header(&sender.headers, name).filter(|text| !text.is_empty()).map(str::to_owned);
        let client = &sender.exchange.client;
        let is_listing = matches!(subject.action, Action::ListBucket | Action::ListBucketVersions)
            && subject.sought_key.is_none();
        let name = key.strip_prefix("s3:").unwrap_or(key);
        let value = match name {
            "requestobjecttagkeys" => {
                return Some(self.request_tags()?.into_iter().map(|tag| tag.key).collect());
            }
            "aws:currenttime" | "aws:epochtime" => Some((wire::now_unix_ms() / 1000).to_string()),
            "aws:securetransport" => Some(client.is_tls.to_string()),
            "aws:sourceip" => client.address.map(|address| address.to_canonical().to_string()),
            "aws:referer" => header("referer"),
            "aws:useragent" => header("user-agent"),
            "prefix" if subject.sought_key.is_some() => subject.sought_key.clone(),
            "versionid" => subject.version.clone(),
            "prefix" | "delimiter" | "max-keys" => {
                sender.parameter(name).filter(|_| is_listing).map(str::to_owned)
            }
            "x-amz-copy-source" => {
                return Some(header(name).map(|text| source_names(&text)).unwrap_or_default());
            }
            "x-amz-acl" => header(name).map(|text| text.to_ascii_lowercase()),
            "x-amz-storage-class" => header(name).map(|text| text.to_ascii_uppercase()),
            "x-amz-content-sha256" => header(name).or(Some("UNSIGNED-PAYLOAD".to_owned())),
            // Only this value keeps a change from replacing an object.
            "if-none-match" => header(name).filter(|text| text == "*" || subject.action.is_read()),
            _ => header(name),
        };
        Some(Vec::from_iter(value))
    }
}

/// The ways in which a policy can name the source of a copy.
fn source_names(header: &str) -> Vec<String> {
    let texts = [header, header.split('?').next().unwrap_or_default()];
    let paths = texts.map(|text| {
        String::from_utf8_lossy(&urlencoding::decode_binary(text.as_bytes()))
            .trim_start_matches('/')
            .to_owned()
    });
    paths.into_iter().flat_map(|path| [format!("/{path}"), path]).collect()
}
