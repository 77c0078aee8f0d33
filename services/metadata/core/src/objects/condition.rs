//! Conditions of puts and deletions, with the results that S3 gives them.

use xsan_formats::error::Code;

use crate::proto::{Condition, Value};

impl Condition {
    fn matches(etags: &[String], value: &Value) -> bool {
        etags.iter().any(|etag| etag == "*" || *etag == value.etag)
    }

    /// Checks a put against the value that it replaces.
    pub(super) fn check(&self, value: Option<&Value>) -> Result<(), Code> {
        let Some(value) = value.filter(|value| !value.is_delete_marker) else {
            return if self.if_match.is_empty() { Ok(()) } else { Err(Code::ObjectNotFound) };
        };
        self.check_against(value)
    }

    /// Checks a deletion. A delete marker counts as an empty value without an ETag.
    pub(super) fn check_against(&self, value: &Value) -> Result<(), Code> {
        let holds = (self.if_match.is_empty() || Self::matches(&self.if_match, value))
            && !Self::matches(&self.if_none_match, value)
            && self.if_size_bytes.is_none_or(|size| size == value.size_bytes)
            && self.if_modified_unix_s.is_none_or(|time| time == value.modified_unix_ms / 1000);
        if holds { Ok(()) } else { Err(Code::ConditionFailed) }
    }
}
