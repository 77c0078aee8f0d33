//! The metadata and tags in a listing with `metadata=true`, as MinIO sends them. `mc find` filters by them.
//!
//! s3s has no such elements. So the call writes them, and the dispatcher inserts them into its reply.
//!
//! Invariant: a listing shows only what `HeadObject` and `GetObjectTagging` would show to its sender.

use s3s::Body;
use s3s::xml::Serializer;
use xsan_meta_core::proto::list::Kind;
use xsan_meta_core::proto::{Attributes, Page, Value};
use xsan_protocol::objects::is_object_header;
use xsan_s3_rights::Action;

use crate::access::{Gate, Subject};
use crate::wire;

/// The elements for each object of a page, or each version that is no delete marker.
pub fn of_page(gate: &Gate, kind: Kind, page: &Page) -> Vec<String> {
    let values = page.items.iter().filter_map(|item| match kind {
        Kind::Versions => Some((item, item.value.as_ref().filter(|value| !value.is_delete_marker)?)),
        _ => Some((item, item.entry.as_ref()?.siblings.first()?)),
    });
    let version = |value: &Value| (kind == Kind::Versions).then(|| wire::id_text(value.version()));
    Vec::from_iter(values.map(|(item, value)| {
        let (attributes, version) = (value.attributes.as_ref(), version(value));
        let subject =
            |action| Subject::new(action, Some(&item.key), version.as_deref()).with_object(attributes);
        attributes.map(|all| elements(all, |action| gate.permits(&subject(action)))).unwrap_or_default()
    }))
}

fn elements(attributes: &Attributes, permits: impl Fn(Action) -> bool) -> String {
    let mut text = Vec::new();
    let mut xml = Serializer::new(&mut text);
    if attributes.sealing.is_none() && permits(Action::GetObject) {
        let mut headers = attributes.headers.iter().filter(|(name, text)| is_shown(name, text));
        xml.element("UserMetadata", |xml| {
            headers.try_for_each(|(name, text)| xml.content(&spelled(name), text))
        })
        .expect("a vector takes any text");
    }
    if !attributes.tags.is_empty() && permits(Action::GetObjectTagging) {
        let pairs = attributes
            .tags
            .iter()
            .map(|tag| [&tag.key, &tag.value].map(|part| urlencoding::encode(part)).join("="));
        xml.content("UserTags", &Vec::from_iter(pairs).join("&")).expect("a vector takes any text");
    }
    String::from_utf8_lossy(&text).into_owned()
}

/// XML cannot hold every name and text of a header.
fn is_shown(name: &str, text: &str) -> bool {
    is_object_header(name)
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'))
        && !text.contains(|c: char| c.is_control() && c != '\t' || matches!(c, '\u{fffe}' | '\u{ffff}'))
}

/// `mc` looks for `content-type`, but for `X-Amz-Meta-Color`.
fn spelled(name: &str) -> String {
    let mut is_first = name.starts_with("x-amz-meta-");
    let has_capitals = is_first;
    String::from_iter(name.chars().map(|c| {
        if std::mem::replace(&mut is_first, has_capitals && c == '-') { c.to_ascii_uppercase() } else { c }
    }))
}

/// Inserts the elements of `of_page` into the XML of that page. Keys cannot hold a tag, because they are escaped.
pub fn insert(body: Body, extras: &[String]) -> Body {
    let Some(text) = body.bytes() else { return body };
    let (text, mut extras) = (String::from_utf8_lossy(&text), extras.iter());
    let mut all = String::with_capacity(text.len());
    for piece in text.split_inclusive('>') {
        let (before, end) = piece.split_at(piece.rfind('<').unwrap_or(0));
        let extra = matches!(end, "</Contents>" | "</Version>").then(|| extras.next()).flatten();
        all.extend([before, extra.map_or("", String::as_str), end]);
    }
    all.into()
}
