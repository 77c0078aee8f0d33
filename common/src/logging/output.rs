//! Text for terminals and logs. All programs of XSAN write their messages through this module.
//!
//! Invariants
//! - No control character is written, except the ends of XSAN's own lines.
//!   So text from a file, a guest or a server can neither command a terminal nor forge a line.
//! - A closed or full output never ends the program. The print macros would panic, so `tidy` forbids them.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};
use std::io::{self, Write};

/// Replaces each control character of `text`, also each end of a line, by a visible form.
///
/// The forms are those of JSON. So JSON text keeps its value.
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_where(text, is_control)
}

/// Like `escape`, but keeps the ends of lines. The caller has escaped those of foreign text.
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_where(text, |c| c != '\n' && is_control(c))
}

/// Whether a terminal acts on the character. This includes those that end a line or reverse its direction.
fn is_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape_where(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return text.into();
    }
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            c if !is_escaped(c) => escaped.push(c),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            c => write!(escaped, "\\u{:04x}", u32::from(c)).expect("a string accepts all text"),
        }
    }
    escaped.into()
}

/// Writes one line to standard error.
pub fn note(line: impl Display) {
    to_stderr(&format!("{}\n", escape(&line.to_string())));
}

/// Writes several lines to standard error. The caller has applied `escape` to foreign text in them.
pub fn notes(lines: impl Display) {
    to_stderr(&format!("{}\n", escape_lines(&lines.to_string())));
}

/// Writes a question to standard error, and leaves its last line open for the answer.
///
/// # Errors
/// The user cannot see the question.
pub fn ask(question: impl Display) -> io::Result<()> {
    io::stderr().write_all(escape_lines(&question.to_string()).as_bytes())
}

/// Replaces the present line of the terminal at standard error. An empty `line` clears it.
pub fn replace_line(line: impl Display) {
    to_stderr(&format!("\r\x1b[K{}", escape(&line.to_string())));
}

fn to_stderr(text: &str) {
    // No other place is left to report this error. The exit code still reports the result.
    let _ = io::stderr().write_all(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_become_visible() {
        let foreign = "a\x1b[2J\nb\r\t\0\x7f\u{9b}\u{202e} µs";
        assert_eq!(escape(foreign), r"a\u001b[2J\nb\r\t\u0000\u007f\u009b\u202e µs");
        assert_eq!(escape_lines("a\x07\nb\n"), "a\\u0007\nb\n");
    }

    #[test]
    fn escaped_json_keeps_its_value() {
        let value = serde_json::json!({ "name": "a\x1b\n\x7f\u{9b}\\" });
        let text = escape_lines(&format!("{value:#}")).into_owned();
        assert!(text.is_ascii(), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).expect("JSON"), value);
    }
}
