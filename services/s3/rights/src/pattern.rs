//! Texts of a policy, with wildcards and with the name of the caller as a variable.

use std::borrow::Cow;

/// Both stand for the name of the caller's key.
const VARIABLES: [&str; 2] = ["${aws:username}", "${aws:userid}"];
/// Longest text with `?`. Matching it takes its length times that of the other text.
const WITH_MARK_BYTES_MAX: usize = 256;

#[derive(Clone, Debug)]
pub struct Pattern {
    text: String,
    has_variable: bool,
}

impl Pattern {
    /// Only the present version of the policy language `has_variables`. The error is the problem of the text.
    pub fn new(text: &str, has_variables: bool) -> Result<Self, &'static str> {
        let has_variable = has_variables && text.contains("${");
        if has_variable && with_name(text, "").contains("${") {
            Err("has another variable than ${aws:username} and ${aws:userid}")
        } else if text.contains('?') && text.len() > WITH_MARK_BYTES_MAX {
            Err("has a ? and more than 256 bytes")
        } else {
            Ok(Self { text: text.to_owned(), has_variable })
        }
    }

    /// `None`: it has a variable, and the caller is anonymous.
    pub fn for_caller(&self, name: Option<&str>) -> Option<Cow<'_, str>> {
        if self.has_variable {
            name.map(|name| with_name(&self.text, name).into())
        } else {
            Some(self.text[..].into())
        }
    }

    pub fn matches(&self, caller: Option<&str>, text: &str) -> bool {
        self.for_caller(caller).is_some_and(|pattern| matches(&pattern, text))
    }

    /// Whether this resource of a bucket's policy matches some key of it.
    pub fn names_objects(&self) -> bool {
        self.text.contains('*') || self.text.split_once('/').is_some_and(|(_, key)| !key.is_empty())
    }

    /// A resource with one matches no bucket itself.
    pub fn has_slash(&self) -> bool {
        self.text.contains('/')
    }

    /// The first part of this resource, if it has a character that no name of a bucket has.
    pub fn impossible_bucket(&self) -> Option<&str> {
        let is_possible = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || ".-*?".contains(c);
        let bucket = bucket_of(&self.text);
        let plain = if self.has_variable { with_name(bucket, "a") } else { bucket.to_owned() };
        (plain.is_empty() || !plain.chars().all(is_possible)).then_some(bucket)
    }

    /// The bucket of this resource, if it can match no other.
    pub fn only_bucket(&self) -> Option<&str> {
        Some(bucket_of(&self.text)).filter(|bucket| !bucket.contains(['*', '?', '$']))
    }

    /// Whether it matches one text only, for all callers.
    pub fn is_fixed(&self) -> bool {
        !self.has_variable && !self.text.contains(['*', '?'])
    }
}

/// The first part of a resource.
pub fn bucket_of(resource: &str) -> &str {
    resource.split_once('/').map_or(resource, |(bucket, _)| bucket)
}

fn with_name(text: &str, name: &str) -> String {
    VARIABLES.iter().fold(text.to_owned(), |text, variable| text.replace(variable, name))
}

/// `*` stands for any text, and `?` for one character.
pub fn matches(pattern: &str, text: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return behind_start(pattern, text) == Some("") };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let left = behind_start(head, text).and_then(|text| middle.split('*').try_fold(text, behind_first));
    left.is_some_and(|left| {
        let mut end = left.chars().rev();
        tail.chars().rev().all(|wanted| end.next().is_some_and(|found| wanted == '?' || wanted == found))
    })
}

/// The rest of `text`, if it begins with `part`.
fn behind_start<'a>(part: &str, text: &'a str) -> Option<&'a str> {
    let mut rest = text.chars();
    let is_start =
        part.chars().all(|wanted| rest.next().is_some_and(|found| wanted == '?' || wanted == found));
    is_start.then_some(rest.as_str())
}

/// The rest of `text` behind the first place of `part`.
fn behind_first<'a>(text: &'a str, part: &str) -> Option<&'a str> {
    match part.contains('?') {
        true => text.char_indices().find_map(|(start, _)| behind_start(part, &text[start..])),
        false => text.split_once(part).map(|(_, rest)| rest),
    }
}
