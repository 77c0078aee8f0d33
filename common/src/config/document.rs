//! Parses the text of a configuration file: JSON with comments and trailing commas, in UTF-8 or UTF-16.
//!
//! Used by `config`. Knows the line of each field for messages, but not the meaning of a field.
//!
//! `jsonc-parser` parses the JSON. It keeps positions and repeated keys, which parsers for serde lose.
//! It does not support `#` comments. Spaces replace them first, so all positions stay the same.

use std::collections::BTreeSet;
use std::ops::Range;

use jsonc_parser::ast;
use jsonc_parser::common::Ranged;
use jsonc_parser::errors::ParseError;
use jsonc_parser::{CollectOptions, ParseOptions, parse_to_ast};
use serde_json::Value;

use super::FieldError;

const OPTIONS: ParseOptions = ParseOptions {
    allow_comments: true,
    allow_trailing_commas: true,
    allow_loose_object_property_names: false,
    allow_missing_commas: false,
    allow_single_quoted_strings: false,
    allow_hexadecimal_numbers: false,
    allow_unary_plus_numbers: false,
    allow_bare_decimal_point_numbers: false,
    allow_non_finite_numbers: false,
    allow_extended_string_escapes: false,
};
/// Maximum number of characters that a message quotes from the file.
const QUOTE_CHARS_MAX: usize = 30;
/// A file with more repeated fields is refused. Each warning searches the whole file for its line.
const REPEATED_MAX: usize = 32;

/// Explains why a text is not valid JSON.
#[derive(Debug, thiserror::Error)]
pub enum SyntaxError {
    #[error("not valid JSON: {source}{}", quote(found))]
    Json { source: ParseError, found: String },
    #[error("the file is empty; write {{}} to use the defaults")]
    Empty,
    #[error("line {line}: the text is not UTF-8; save the file as UTF-8")]
    Encoding { line: usize },
}

fn quote(found: &str) -> String {
    if found.is_empty() { String::new() } else { format!(": {found}") }
}

/// Decodes a file, and removes a byte-order mark and `#` comments.
///
/// Invalid bytes are replaced. They do no harm in comments, and `Document::parse` refuses them elsewhere.
pub(super) fn text(bytes: &[u8]) -> String {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        // UTF-16 without a byte-order mark: JSON starts with an ASCII character, which has a zero byte.
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes.strip_prefix(b"\xef\xbb\xbf").unwrap_or(bytes)).into_owned(),
    };
    without_hash_comments(text)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let units = bytes.as_chunks::<2>().0.iter().map(|pair| unit(*pair));
    char::decode_utf16(units).map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER)).collect()
}

/// Replaces `#` comments by spaces.
fn without_hash_comments(text: String) -> String {
    let mut bytes = text.into_bytes();
    let mut at = 0;
    while let Some(rest) = bytes.get(at..).filter(|rest| !rest.is_empty()) {
        let length = match rest {
            [b'"', ..] => string_length(rest),
            [b'/', b'/', ..] | [b'#', ..] => {
                rest.iter().position(|byte| matches!(byte, b'\n' | b'\r')).unwrap_or(rest.len())
            }
            [b'/', b'*', inside @ ..] => {
                inside.windows(2).position(|pair| pair == b"*/").map_or(rest.len(), |end| end + 4)
            }
            _ => 1,
        };
        if rest[0] == b'#' {
            bytes[at..at + length].fill(b' ');
        }
        at += length;
    }
    String::from_utf8(bytes).expect("only whole characters were replaced by spaces")
}

/// Returns the bytes of the quoted string at the start of `text`.
fn string_length(text: &[u8]) -> usize {
    let mut at = 1;
    while at < text.len() && text[at] != b'"' {
        at += if text[at] == b'\\' { 2 } else { 1 };
    }
    (at + 1).min(text.len())
}

/// The JSON of a file, with the position of each value.
pub(super) struct Document<'a> {
    text: &'a str,
    root: ast::Value<'a>,
}

impl<'a> Document<'a> {
    /// Parses `text`, which is the result of the function [`text`].
    pub(super) fn parse(text: &'a str) -> Result<Self, SyntaxError> {
        let parsed = parse_to_ast(text, &CollectOptions::default(), &OPTIONS).map_err(|source| {
            let found = text.get(source.range().start..).and_then(|rest| rest.lines().next());
            let found = found.unwrap_or_default().chars().take(QUOTE_CHARS_MAX).collect();
            SyntaxError::Json { source, found }
        })?;
        let document = Self { text, root: parsed.value.ok_or(SyntaxError::Empty)? };
        match unreadable(&document.root) {
            Some(start) => Err(SyntaxError::Encoding { line: document.line_at(start) }),
            None => Ok(document),
        }
    }

    /// Returns the values. If a key is repeated, its last value counts.
    pub(super) fn value(&self) -> Value {
        self.root.clone().into()
    }

    /// Returns the line of a field, for example `storage.devices[1].role`.
    pub(super) fn line_of(&self, field: &str) -> Option<usize> {
        let (mut path, mut value) = (String::new(), &self.root);
        loop {
            let holds = |path: &str| {
                field.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
            };
            // If a key is repeated, its last value counts.
            let (inner_path, start, inner) =
                children(&path, value).into_iter().rfind(|(path, ..)| holds(path))?;
            if inner_path == field {
                return Some(self.line_at(start));
            }
            (path, value) = (inner_path, inner);
        }
    }

    /// Returns the part of the text to replace, and its replacement, so that a field of a section has this value.
    pub(super) fn edit(&self, section: &str, name: &str, value: &Value) -> Option<(Range<usize>, String)> {
        fn find<'v, 'a>(object: &'v ast::Object<'a>, name: &str) -> Option<&'v ast::ObjectProp<'a>> {
            object.properties.iter().rfind(|field| field.name.as_str() == name)
        }
        let insert = |object: &ast::Object<'_>, field: String| {
            let (at, comma) = (object.range.start + 1, if object.properties.is_empty() { " " } else { "," });
            (at..at, format!(" {field}{comma}"))
        };
        let (root, field) = (self.root.as_object()?, format!("\"{name}\": {value}"));
        let Some(found) = find(root, section) else {
            return Some(insert(root, format!("\"{section}\": {{ {field} }}")));
        };
        let object = found.value.as_object()?;
        Some(match find(object, name) {
            Some(old) => (old.range().start..old.range().end, field),
            None => insert(object, field),
        })
    }

    /// Returns the line of a field, or of the object that should contain the missing field.
    pub(super) fn line_near(&self, mut field: &str) -> Option<usize> {
        loop {
            if let Some(line) = self.line_of(field) {
                return Some(line);
            }
            field = field.rsplit_once(['.', '['])?.0;
        }
    }

    /// Returns a warning for each repeated field.
    ///
    /// # Errors
    /// The file has more than `REPEATED_MAX` repetitions.
    pub(super) fn repeated(&self) -> Result<Vec<FieldError>, FieldError> {
        let mut found = Vec::new();
        collect_repeated("", &self.root, &mut found);
        if let Some(field) = found.get(REPEATED_MAX) {
            let problem =
                format!("is one of more than {REPEATED_MAX} repeated fields; write each field once");
            return Err(FieldError::new(field, problem));
        }
        let problem = "appears more than once; the last value counts";
        Ok(found.into_iter().map(|field| FieldError::new(field, problem)).collect())
    }

    fn line_at(&self, start: usize) -> usize {
        self.text[..start].matches('\n').count() + 1
    }
}

/// Returns the path of a field, as used in messages.
pub(super) fn path_in(path: &str, name: &str) -> String {
    // JSON allows a field with an empty name. The path shows it as `""`.
    let name = if name.is_empty() { "\"\"" } else { name };
    if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") }
}

/// Returns the direct children of `value`, each with its path and position.
fn children<'a, 'v>(path: &str, value: &'v ast::Value<'a>) -> Vec<(String, usize, &'v ast::Value<'a>)> {
    match value {
        ast::Value::Object(object) => {
            let fields = object.properties.iter();
            fields
                .map(|field| (path_in(path, field.name.as_str()), field.range().start, &field.value))
                .collect()
        }
        ast::Value::Array(array) => {
            let entries = array.elements.iter().enumerate();
            entries.map(|(index, entry)| (format!("{path}[{index}]"), entry.range().start, entry)).collect()
        }
        _ => Vec::new(),
    }
}

/// Collects the paths of repeated fields, and stops at one more than `REPEATED_MAX`.
fn collect_repeated(path: &str, value: &ast::Value, found: &mut Vec<String>) {
    let mut seen = BTreeSet::new();
    for (path, _, value) in children(path, value) {
        collect_repeated(&path, value, found);
        if found.len() > REPEATED_MAX {
            return;
        }
        if !seen.insert(path.clone()) {
            found.push(path);
        }
    }
}

/// Returns the position of the first text with invalid characters.
fn unreadable(value: &ast::Value) -> Option<usize> {
    let is_bad = |text: &str| text.contains(char::REPLACEMENT_CHARACTER);
    match value {
        ast::Value::StringLit(text) => is_bad(&text.value).then_some(text.range.start),
        ast::Value::Array(array) => array.elements.iter().find_map(unreadable),
        ast::Value::Object(object) => object.properties.iter().find_map(|field| {
            if is_bad(field.name.as_str()) { Some(field.range().start) } else { unreadable(&field.value) }
        }),
        _ => None,
    }
}

#[cfg(test)]
mod tests;
