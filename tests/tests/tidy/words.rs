//! Words that comments and documents must not use, with their replacements.
//!
//! `tidy.rs` checks every file with this list. Text in backquotes is exempt, because it names code.
//! A phrase belongs here only if nearly every use of it is wrong.

use crate::contains_word;

const REPORTS: &str = "the action: the node reports, receives or learns it";
const SUBJECT: &str = "the subject: \"no node\", \"another client\", \"every member\"";
const LIFETIME: &str = "\"incarnation\", \"process lifetime\" or \"before the restart\"";

/// Phrases in lower case, each with the text to write instead.
const PHRASES: &[(&str, &str)] = &[
    ("can not", "\"cannot\""),
    ("anew", "\"again\""),
    ("once more", "\"again\""),
    ("mend", "\"repair\""),
    ("mends", "\"repairs\""),
    ("mended", "\"repaired\""),
    ("mending", "\"repair\""),
    ("sow", "\"inject\""),
    ("sown", "\"injected\""),
    ("sows", "\"injects\""),
    ("sowing", "\"injecting\""),
    ("under way", "\"in progress\" or \"in flight\""),
    ("passes for", "\"counts as\" or \"is treated as\""),
    ("passed for", "\"counted as\" or \"was treated as\""),
    ("nobody", SUBJECT),
    ("somebody", SUBJECT),
    ("everybody", SUBJECT),
    ("whoever", SUBJECT),
    ("all that", "the things: \"all entries that\", \"all acknowledged writes\""),
    ("what can", "the things: \"data that can\""),
    ("what cannot", "the things: \"unreadable data\""),
    ("is told", REPORTS),
    ("are told", REPORTS),
    ("was told", REPORTS),
    ("were told", REPORTS),
    ("been told", REPORTS),
    ("tells of", "\"reports\""),
    ("told of", "\"reported\""),
    ("life of", LIFETIME),
    ("lives of", LIFETIME),
    ("this life", LIFETIME),
    ("next life", LIFETIME),
    ("last life", LIFETIME),
    ("earlier life", LIFETIME),
    ("earlier lives", LIFETIME),
];

/// First words of a comment line that hide its subject.
const OPENINGS: &[(&str, &str)] = &[("What", "the subject of the sentence"), ("Who", SUBJECT)];

/// First words of a question. Comments on functions that return `bool` say "Whether" instead.
const QUESTIONS: &[&str] =
    &["Are", "Can", "Did", "Do", "Does", "Had", "Has", "Have", "Is", "May", "Must", "Was", "Were"];

/// Finds the unwanted words of one line. Returns each with the text to write instead.
pub fn unwanted_words(file: &str, line: &str) -> Vec<(&'static str, &'static str)> {
    let Some(text) = prose(file, line) else { return Vec::new() };
    let text = text.split('`').step_by(2).collect::<Vec<_>>().join("`");
    let lower_case = text.to_ascii_lowercase();
    let phrases = PHRASES.iter().copied();
    let mut found: Vec<_> = phrases.filter(|(phrase, _)| contains_word(&lower_case, phrase)).collect();
    if file.ends_with(".md") {
        return found;
    }
    let first_word = text.split(' ').next().unwrap_or_default();
    found.extend(OPENINGS.iter().copied().filter(|(opening, _)| *opening == first_word));
    if text.contains('?') {
        let questions = QUESTIONS.iter().filter(|question| **question == first_word);
        found.extend(questions.map(|question| (*question, "a statement: \"Whether …\"")));
    }
    found
}

/// The text of a line that people read: a whole line of a document, or the comment in a line of source.
fn prose<'a>(file: &str, line: &'a str) -> Option<&'a str> {
    let marker = match file.rsplit_once('.') {
        Some((_, "md")) => return Some(line),
        Some((_, "rs" | "proto")) => "//",
        // Shell scripts end with `.sh` or have no ending.
        _ => "#",
    };
    let comment = match line.trim_start().strip_prefix(marker) {
        Some(comment) => comment,
        // A comment after code has a space on both sides of its marker. A URL has none.
        None => line.split_once(&format!(" {marker} "))?.1,
    };
    Some(comment.trim_start_matches(['/', '!', '-', ' ']))
}

#[test]
fn unwanted_words_are_found_only_in_prose() {
    let words =
        |file, line| -> Vec<&str> { unwanted_words(file, line).into_iter().map(|(word, _)| word).collect() };
    assert_eq!(
        words("a.rs", "    /// Nobody reads it, and it can not be mended."),
        ["can not", "mended", "nobody"]
    );
    assert_eq!(words("a.rs", concat!("let x = 1; /", "/ Set anew.")), ["anew"]);
    assert_eq!(words("a.rs", "/// What one look saw."), ["What"]);
    assert_eq!(words("a.rs", "/// Is there room for it?"), ["Is"]);
    assert_eq!(words("tools/run", "# A build is under way."), ["under way"]);
    assert_eq!(words("a.md", "What is XSAN? Nobody knows."), ["nobody"]);
    assert!(words("a.rs", "let text = \"nobody\"; call(\"http://nobody\");").is_empty());
    assert!(words("a.rs", "/// Counts `mended_pages` and renewals; `nobody` is a user.").is_empty());
    assert!(words("a.rs", "/// Whether the store has room.").is_empty());
}
