//! Splits a line of the shell into commands, and these into words. A word may contain any bytes.
//!
//! - Blanks separate words. A word `;` or `·` separates commands. A `#` at the start of a word begins a comment.
//! - `'…'` keeps all characters. Elsewhere, also in `"…"`, a backslash begins an escape.

use crate::failure::Failure;

/// The words of one command.
pub type Words = Vec<Vec<u8>>;

/// Returns the commands of a line. None of them is empty.
pub fn split(mut line: &[u8]) -> Result<Vec<Words>, Failure> {
    let (mut commands, mut words) = (Vec::new(), Vec::new());
    loop {
        line = line.trim_ascii_start();
        if matches!(line.first(), None | Some(b'#')) {
            break;
        }
        let before = line;
        let word = take_word(&mut line)?;
        let written = &before[..before.len() - line.len()];
        if written == b";" || written == "·".as_bytes() {
            commands.push(std::mem::take(&mut words));
        } else {
            words.push(word);
        }
    }
    commands.push(words);
    commands.retain(|words| !words.is_empty());
    Ok(commands)
}

fn take_word(line: &mut &[u8]) -> Result<Vec<u8>, Failure> {
    let (mut word, mut quote) = (Vec::new(), None);
    while let Some((&byte, rest)) = line.split_first() {
        if quote.is_none() && byte.is_ascii_whitespace() {
            break;
        }
        *line = rest;
        match (byte, quote) {
            (b'"' | b'\'', None) => quote = Some(byte),
            _ if quote == Some(byte) => quote = None,
            (b'\\', None | Some(b'"')) => word.push(take_escape(line)?),
            _ => word.push(byte),
        }
    }
    match quote {
        Some(quote) => Err(Failure::Line(format!("the closing {} is missing", char::from(quote)))),
        None => Ok(word),
    }
}

fn take_escape(line: &mut &[u8]) -> Result<u8, Failure> {
    let digit = |byte: u8| char::from(byte).to_digit(16).map(|digit| digit as u8);
    let escape = match **line {
        [b'n', ..] => Some((b'\n', 1)),
        [b'r', ..] => Some((b'\r', 1)),
        [b't', ..] => Some((b'\t', 1)),
        [b'x', high, low, ..] => digit(high).zip(digit(low)).map(|(high, low)| (high << 4 | low, 3)),
        [byte, ..] if byte == b' ' || byte.is_ascii_punctuation() => Some((byte, 1)),
        _ => None,
    };
    let unknown = || Failure::Line(r"a backslash needs n, r, t, xHH, a blank or a sign behind it".to_owned());
    let (byte, length) = escape.ok_or_else(unknown)?;
    *line = &line[length..];
    Ok(byte)
}

/// Returns a word as the user has to type it.
pub fn quote(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:@+,=%".contains(c);
    let mut quoted = String::new();
    for c in word.chars() {
        match c {
            c if is_plain(c) => quoted.push(c),
            c if c == ' ' || c.is_ascii_punctuation() => quoted.extend(['\\', c]),
            c => quoted.extend(c.to_string().bytes().map(|byte| format!("\\x{byte:02x}"))),
        }
    }
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(line: &str) -> Vec<Vec<String>> {
        let text = |word| String::from_utf8(word).expect("text");
        let commands = split(line.as_bytes()).expect(line);
        commands.into_iter().map(|words| words.into_iter().map(text).collect()).collect()
    }

    #[test]
    fn quotes_escapes_comments_and_separators_are_understood() {
        assert_eq!(
            texts(r#" a "b c"d '\n' "\x41\n\"" "" e\ f "#),
            [["a", "b cd", "\\n", "A\n\"", "", "e f"]]
        );
        assert_eq!(texts("a b#c · d ';' ; # e\r\n"), [["a", "b#c"], ["d", ";"]]);
        assert!(texts("  # a").is_empty());
        for line in ["a \"b", "a 'b", r"a \q", r"a \x4", "a \\"] {
            assert!(split(line.as_bytes()).is_err(), "{line}");
        }
    }

    #[test]
    fn a_quoted_word_is_read_as_it_was() {
        for word in ["a/b.c", "a b", "#'\"\\", ";", "·", "ä\n\u{1b}\u{202e}"] {
            assert_eq!(texts(&quote(word)), [[word]]);
        }
    }
}
