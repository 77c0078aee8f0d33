//! Takes the fields out of one object of a configuration, and checks their types.
//!
//! Used by `decode`. Derived deserialisation is not used, because errors must name the field's path.
//!
//! Invariants
//! - In a file that people write, unambiguous spellings are accepted: `"8080"`, `"INFO"`, `"250ms"`.
//! - A number outside its safe range is limited, with one warning that contains both values.
//! - `node.json` is written by a program and read exactly. A value outside its range means damage.

use std::cell::RefCell;
use std::fmt::Display;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use serde_json::{Map, Value};

use super::FieldError;
use super::document::path_in;
use crate::config::size::{self, Size};

/// The strictness for one file, and the warnings about it.
#[derive(Debug)]
pub(super) struct Reading {
    is_exact: bool,
    warnings: RefCell<Vec<FieldError>>,
}

impl Reading {
    /// Reads a file that people write.
    pub(super) fn tolerant() -> Self {
        Self { is_exact: false, warnings: RefCell::default() }
    }

    /// Reads `node.json`.
    pub(super) fn exact() -> Self {
        Self { is_exact: true, warnings: RefCell::default() }
    }

    pub(super) fn into_warnings(self) -> Vec<FieldError> {
        self.warnings.into_inner()
    }
}

/// The remaining fields of one object. A field with the value `null` counts as missing.
pub(super) struct Fields<'r> {
    reading: &'r Reading,
    path: String,
    object: Map<String, Value>,
    known: Vec<&'static str>,
}

impl<'r> Fields<'r> {
    pub(super) fn of(reading: &'r Reading, path: String, value: Value) -> Result<Self, FieldError> {
        match value {
            Value::Object(object) => Ok(Self { reading, path, object, known: Vec::new() }),
            other => {
                let path = if path.is_empty() { String::from("the whole file") } else { path };
                Err(FieldError::new(path, format!("{other} is not an object; write {{\"field\": value}}")))
            }
        }
    }

    pub(super) fn wrong(&self, name: &str, problem: impl Into<String>) -> FieldError {
        FieldError::new(path_in(&self.path, name), problem)
    }

    pub(super) fn warn(&self, name: &str, problem: impl Into<String>) {
        self.reading.warnings.borrow_mut().push(self.wrong(name, problem));
    }

    pub(super) fn is_exact(&self) -> bool {
        self.reading.is_exact
    }

    pub(super) fn take(&mut self, name: &'static str) -> Option<Value> {
        self.known.push(name);
        self.object.remove(name).filter(|value| !value.is_null())
    }

    pub(super) fn section(&mut self, name: &'static str) -> Result<Self, FieldError> {
        let value = self.take(name).unwrap_or_else(|| Value::Object(Map::new()));
        Self::of(self.reading, path_in(&self.path, name), value)
    }

    /// Takes a list of objects.
    pub(super) fn sections(&mut self, name: &'static str) -> Result<Vec<Self>, FieldError> {
        let path = path_in(&self.path, name);
        let entries = self.list(name)?.into_iter().enumerate();
        entries.map(|(index, entry)| Self::of(self.reading, format!("{path}[{index}]"), entry)).collect()
    }

    fn list(&mut self, name: &'static str) -> Result<Vec<Value>, FieldError> {
        match self.take(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(entries)) => Ok(entries),
            Some(other) => Err(self.wrong(name, format!("{other} is not a list; write [...]"))),
        }
    }

    pub(super) fn texts(&mut self, name: &'static str) -> Result<Vec<String>, FieldError> {
        let text_of = |(index, entry)| match entry {
            Value::String(text) => Ok(text),
            other => Err(FieldError::new(format!("{name}[{index}]"), format!("{other} is not a string"))),
        };
        self.list(name)?.into_iter().enumerate().map(text_of).collect()
    }

    /// A list of strings, or one string with commas. `None`: the field is absent.
    pub(super) fn text_or_texts(&mut self, name: &'static str) -> Result<Option<Vec<String>>, FieldError> {
        let texts = match self.take(name) {
            None => return Ok(None),
            Some(Value::String(text)) => text.split(',').map(Value::from).collect(),
            Some(Value::Array(entries)) => entries,
            Some(other) => vec![other],
        };
        let text_of = |entry: Value| match entry.as_str() {
            Some(text) => Ok(text.trim().to_owned()),
            None => Err(self.wrong(name, format!("{entry} is not a string; write \"...\""))),
        };
        let texts: Vec<_> = texts.into_iter().map(text_of).collect::<Result<_, _>>()?;
        Ok(Some(texts.into_iter().filter(|text| !text.is_empty()).collect()))
    }

    pub(super) fn text(&mut self, name: &'static str) -> Result<Option<String>, FieldError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) if self.is_exact() => Ok(Some(text)),
            Some(Value::String(text)) => Ok(Some(text.trim().to_owned())),
            // A failure domain may have a number as its name, for example the number of a rack.
            Some(Value::Number(number)) if !self.is_exact() && number.is_u64() => {
                Ok(Some(number.to_string()))
            }
            Some(other) => Err(self.wrong(name, format!("{other} is not a string; write \"...\""))),
        }
    }

    pub(super) fn set_text(&mut self, name: &'static str, target: &mut String) -> Result<(), FieldError> {
        if let Some(text) = self.text(name)? {
            *target = text;
        }
        Ok(())
    }

    /// Takes a required 64-bit number in hexadecimal.
    pub(super) fn hexadecimal(&mut self, name: &'static str) -> Result<u64, FieldError> {
        let text = self.text(name)?.ok_or_else(|| self.wrong(name, "is missing"))?;
        u64::from_str_radix(&text, 16)
            .map_err(|_| self.wrong(name, format!("{text:?} is not a hexadecimal number")))
    }

    pub(super) fn parsed<T: FromStr>(
        &mut self,
        name: &'static str,
        what: &str,
    ) -> Result<Option<T>, FieldError> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        text.parse().map(Some).map_err(|_| self.wrong(name, format!("{text:?} is not {what}")))
    }

    /// Takes the field if it has this word, and returns whether it had.
    pub(super) fn word(&mut self, name: &'static str, word: &str) -> bool {
        let text = self.object.get(name).and_then(Value::as_str);
        text.is_some_and(|text| text.eq_ignore_ascii_case(word)) && self.take(name).is_some()
    }

    /// Takes one of several words, in any letter case.
    pub(super) fn choice<T: Copy>(
        &mut self,
        name: &'static str,
        choices: &[(&str, T)],
    ) -> Result<Option<T>, FieldError> {
        let Some(text) = self.text(name)? else { return Ok(None) };
        if let Some((_, value)) = choices.iter().find(|(word, _)| word.eq_ignore_ascii_case(&text)) {
            return Ok(Some(*value));
        }
        let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
        Err(self.wrong(name, format!("{text:?} is not one of {}", words.join(", "))))
    }

    pub(super) fn boolean(&mut self, name: &'static str, target: &mut bool) -> Result<(), FieldError> {
        let Some(value) = self.take(name) else { return Ok(()) };
        let word = value.as_str().map(|text| text.trim().to_ascii_lowercase());
        *target = match (&value, word.as_deref()) {
            (Value::Bool(value), _) => *value,
            (_, Some("true" | "yes" | "on")) => true,
            (_, Some("false" | "no" | "off")) => false,
            _ => return Err(self.wrong(name, format!("{value} is not true or false"))),
        };
        Ok(())
    }

    /// Takes a whole number. A number outside `range` is an error.
    pub(super) fn integer<T>(
        &mut self,
        name: &'static str,
        range: RangeInclusive<T>,
        target: &mut T,
    ) -> Result<(), FieldError>
    where
        T: TryFrom<u64> + PartialOrd + Display,
    {
        let Some(value) = self.take(name) else { return Ok(()) };
        let number = whole_number(&value).and_then(|value| T::try_from(value).ok());
        *target = number.filter(|number| range.contains(number)).ok_or_else(|| {
            let (least, most) = (range.start(), range.end());
            self.wrong(name, format!("{value} is not a whole number from {least} to {most}"))
        })?;
        Ok(())
    }

    /// Takes a whole number. A number outside `range` is limited, with a warning.
    pub(super) fn limited<T>(
        &mut self,
        name: &'static str,
        range: RangeInclusive<T>,
        target: &mut T,
    ) -> Result<(), FieldError>
    where
        T: TryFrom<u64> + Into<u64> + Copy,
    {
        let Some(value) = self.take(name) else { return Ok(()) };
        let (least, most): (u64, u64) = ((*range.start()).into(), (*range.end()).into());
        let number = whole_number(&value).and_then(|given| self.limit(name, given, least..=most, |n| n));
        *target = number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| {
            self.wrong(name, format!("{value} is not a whole number from {least} to {most}"))
        })?;
        Ok(())
    }

    /// Takes a time such as `250`, `"250ms"` or `"1.5s"`. It is limited to `range`, in milliseconds.
    pub(super) fn milliseconds(
        &mut self,
        name: &'static str,
        range: RangeInclusive<u64>,
        target: &mut Duration,
    ) -> Result<(), FieldError> {
        let Some(value) = self.take(name) else { return Ok(()) };
        let (least, most) = (*range.start(), *range.end());
        let given = milliseconds_of(&value);
        let limited = given.and_then(|given| self.limit(name, given, range, |ms| format!("{ms} ms")));
        let milliseconds = limited.ok_or_else(|| {
            let problem = format!(
                "{value} is not a whole number from {least} to {most} milliseconds, for example \"250ms\""
            );
            self.wrong(name, problem)
        })?;
        *target = Duration::from_millis(milliseconds);
        Ok(())
    }

    /// Takes a size such as `"2GiB"`, or a number of bytes.
    pub(super) fn size(&mut self, name: &'static str) -> Result<Option<u64>, FieldError> {
        let Some(value) = self.take(name) else { return Ok(None) };
        if let Value::String(text) = &value {
            return size::parse(text)
                .map(Some)
                .map_err(|error| self.wrong(name, format!("{text:?} {error}")));
        }
        let problem = || format!("{value} is not a size; write for example \"2GiB\", or a number of bytes");
        whole_number(&value).map(Some).ok_or_else(|| self.wrong(name, problem()))
    }

    /// Takes a size. A size outside `range` is limited, with a warning.
    pub(super) fn limited_size(
        &mut self,
        name: &'static str,
        range: RangeInclusive<u64>,
        target: &mut u64,
    ) -> Result<(), FieldError> {
        let Some(given) = self.size(name)? else { return Ok(()) };
        let (least, most) = (Size(*range.start()), Size(*range.end()));
        *target = self
            .limit(name, given, range, Size)
            .ok_or_else(|| self.wrong(name, format!("{} is not from {least} to {most}", Size(given))))?;
        Ok(())
    }

    /// Limits `given` to `range`, and adds a warning if the value changes.
    ///
    /// Returns `None` if the value must be refused:
    /// - 0, because it may mean "none" or "unlimited".
    /// - Any value outside `range` in `node.json`, because it means damage.
    fn limit<S: Display>(
        &self,
        name: &str,
        given: u64,
        range: RangeInclusive<u64>,
        show: impl Fn(u64) -> S,
    ) -> Option<u64> {
        let limited = given.clamp(*range.start(), *range.end());
        if limited != given {
            if given == 0 || self.is_exact() {
                return None;
            }
            let side = if given > limited { "above" } else { "below" };
            let (given, limited) = (show(given), show(limited));
            self.warn(name, format!("{given} is {side} the limit; the node uses {limited}"));
        }
        Some(limited)
    }

    /// Refuses unknown fields, which are still in the object.
    pub(super) fn end(self) -> Result<(), FieldError> {
        match self.object.keys().next() {
            None => Ok(()),
            Some(name) => {
                Err(self.wrong(name, format!("unknown field; known here: {}", self.known.join(", "))))
            }
        }
    }
}

/// Returns the number in `8080`, `"8080"` or `8080.0`. Other programs write all three forms.
pub(super) fn whole_number(value: &Value) -> Option<u64> {
    match value {
        Value::String(text) => text.trim().parse().ok(),
        value => value.as_u64().or_else(|| whole(value.as_f64()?)),
    }
}

fn milliseconds_of(value: &Value) -> Option<u64> {
    let Value::String(text) = value else { return whole_number(value) };
    let text = text.trim().to_ascii_lowercase();
    let units = [("ms", 1.0), ("s", 1e3), ("min", 6e4), ("m", 6e4), ("h", 3.6e6), ("d", 8.64e7), ("", 1.0)];
    let (number, milliseconds) =
        units.into_iter().find_map(|(unit, ms)| Some((text.strip_suffix(unit)?, ms)))?;
    // Floating-point results are inexact: 1.001 s becomes 1000.9999999999999 ms.
    let exact = number.trim().parse::<f64>().ok()? * milliseconds;
    whole(exact.round()).filter(|_| (exact - exact.round()).abs() < 1e-6)
}

fn whole(number: f64) -> Option<u64> {
    // Above 2^53, a floating-point number may differ from the written number.
    (number.fract() == 0.0 && (0.0..=9_007_199_254_740_992.0).contains(&number)).then_some(number as u64)
}
