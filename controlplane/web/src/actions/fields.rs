//! Reads the fields of an action. Null counts as absent, and a field that no handler reads is an error.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use xsan_common::config::size;
use xsan_protocol::error::Code;
use xsan_protocol::units::SECTOR_SIZE;

use crate::caller::Failure;

/// The fields that are still unread. It has no `Debug`, because some are secrets.
pub struct Fields(Map<String, Value>);

pub fn invalid(field: &str, problem: &dyn Display) -> Failure {
    Failure::new(Code::InvalidArgument, format!("{field} {problem}"))
}

impl Fields {
    pub const fn new(fields: Map<String, Value>) -> Self {
        Self(fields)
    }

    pub fn optional<T: DeserializeOwned>(&mut self, field: &str) -> Result<Option<T>, Failure> {
        serde_json::from_value(self.0.remove(field).unwrap_or_default())
            .map_err(|error| invalid(field, &format_args!("is wrong: {error}")))
    }

    /// Returns a text, and leaves it for the action to read.
    pub fn peek(&self, field: &str) -> Option<&str> {
        self.0.get(field)?.as_str()
    }

    pub fn or_default<T: DeserializeOwned + Default>(&mut self, field: &str) -> Result<T, Failure> {
        self.optional(field).map(Option::unwrap_or_default)
    }

    pub fn flag(&mut self, field: &str) -> Result<bool, Failure> {
        self.or_default(field)
    }

    /// Reads a text that must not be empty.
    pub fn text(&mut self, field: &str) -> Result<String, Failure> {
        let text: String = self.or_default(field)?;
        if text.is_empty() { Err(invalid(field, &"is missing")) } else { Ok(text) }
    }

    /// Reads the word of an enum, and returns its number. `word_of` is the function that the views use.
    pub fn word(&mut self, field: &str, word_of: fn(i32) -> &'static str) -> Result<Option<i32>, Failure> {
        let Some(given) = self.optional::<String>(field)? else { return Ok(None) };
        let words = Vec::from_iter((0..).map(word_of).take_while(|word| *word != word_of(i32::MAX)));
        match words.iter().position(|word| *word == given) {
            Some(number) => Ok(Some(number as i32)),
            None => Err(invalid(field, &format_args!("{given:?} is not one of {}", words.join(", ")))),
        }
    }

    /// Reads the size of a volume, and rounds it up to whole sectors.
    pub fn volume_bytes(&mut self, field: &str) -> Result<u64, Failure> {
        let bytes = parse_bytes(field, &self.text(field)?)?;
        bytes.checked_next_multiple_of(SECTOR_SIZE.into()).ok_or_else(|| invalid(field, &"is too large"))
    }

    /// Reads a size or a rate, or the word `off`, which means zero.
    pub fn limit_bytes(&mut self, field: &str) -> Result<Option<u64>, Failure> {
        match self.optional::<String>(field)?.as_deref() {
            None => Ok(None),
            Some("off") => Ok(Some(0)),
            Some(text) => match parse_bytes(field, text.strip_suffix("/s").unwrap_or(text))? {
                0 => Err(invalid(field, &"is not more than 0; the word off removes the limit")),
                bytes => Ok(Some(bytes)),
            },
        }
    }

    /// Refuses unknown fields. A mistyped `dry_run` must not make a change.
    pub fn finish(&self) -> Result<(), Failure> {
        self.0.keys().next().map_or(Ok(()), |field| Err(invalid(field, &"is no field of this action")))
    }
}

fn parse_bytes(field: &str, text: &str) -> Result<u64, Failure> {
    // A size of 100 probably means 100 GB, and not a disk of one sector.
    if !text.contains(char::is_alphabetic) {
        return Err(invalid(field, &format_args!("{text:?} has no unit; write 100GB or 100GiB")));
    }
    size::parse(text).map_err(|error| invalid(field, &format_args!("{text:?} {error}")))
}
