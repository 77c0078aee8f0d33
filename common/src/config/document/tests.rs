//! Reads one configuration in every form that editors and people save it in.

use std::path::Path;

use super::*;
use crate::config::{ConfigError, NodeConfig};

const PLAIN: &str = r#"{
  "cluster": {"node_id": "node-1", "data_dir": "/srv/#1//x"},
  "logging": {"level": "warn", "max_files": 3}
}
"#;

fn read(bytes: &[u8]) -> Result<NodeConfig, ConfigError> {
    NodeConfig::decode_file(Path::new("node.conf"), bytes)
}

/// Encodes `text` in UTF-16.
fn wide(text: &str, bytes_of: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(bytes_of).collect()
}

#[test]
fn a_file_may_have_any_form_that_editors_save() {
    let expected = read(PLAIN.as_bytes()).expect("plain JSON");
    let marked = format!("\u{feff}{PLAIN}");
    let forms = [
        ("UTF-8 with a byte-order mark", marked.clone().into_bytes()),
        ("UTF-16, little-endian", wide(&marked, u16::to_le_bytes)),
        ("UTF-16, big-endian", wide(&marked, u16::to_be_bytes)),
        ("UTF-16 without a mark", wide(PLAIN, u16::to_le_bytes)),
        ("UTF-16 without a mark, big-endian", wide(PLAIN, u16::to_be_bytes)),
        ("Windows line ends", PLAIN.replace('\n', "\r\n").into_bytes()),
        ("no line end at the end", PLAIN.trim_end().into()),
        ("trailing commas", PLAIN.replace('}', ", }").replacen(", }", "}", 1).into_bytes()),
    ];
    for (form, bytes) in forms {
        assert_eq!(read(&bytes).expect(form), expected, "{form}");
    }
}

#[test]
fn comments_of_every_kind_are_skipped() {
    let text = "# the \"node\" of rack 1 /* \n// it's {\n{ /* \" # */ \"cluster\": # here\n\
        {\"node_id\": \"node-1\", /* \n */ \"data_dir\": \"/srv/#1//x\"}, // \"\n\
        \"logging\": {\"level\": \"warn\", #\"level\": \"info\",\n \"max_files\": 3}} # end";
    let expected = read(PLAIN.as_bytes()).expect("plain JSON");
    assert_eq!(read(text.as_bytes()).expect("with comments"), expected);
    // The comment uses an old code page, so its bytes are not valid UTF-8.
    let mut old = b"# Daten f\xfcr Geb\xe4ude 1\n".to_vec();
    old.extend(PLAIN.as_bytes());
    assert_eq!(read(&old).expect("only a comment is unreadable"), expected);
}

#[test]
fn a_text_that_is_not_json_is_refused_with_its_line() {
    let error = |bytes: &[u8]| read(bytes).expect_err("not valid").to_string();
    assert_eq!(
        error(b"{\"cluster\": {\n  \"node_id\": \"a\"\n  \"bind_port\": 1}}"),
        "node.conf: not valid JSON: Expected comma on line 2 column 17"
    );
    assert_eq!(
        error("{\n  \u{201c}cluster\u{201d}: {}}".as_bytes()),
        "node.conf: not valid JSON: Unexpected token on line 2 column 3: \u{201c}cluster\u{201d}: {}}"
    );
    assert_eq!(
        error(b"{\"cluster\":\n {\"data_dir\": \"/srv/b\xfcro\"}}"),
        "node.conf: line 2: the text is not UTF-8; save the file as UTF-8"
    );
    for empty in ["", "\n", "# nothing\n"] {
        assert!(error(empty.as_bytes()).contains("the file is empty; write {} to"), "{empty:?}");
    }
    assert!(error(b"{\"a\": \"").starts_with("node.conf: not valid JSON: "));
    assert!(error(b"{ /* ").starts_with("node.conf: not valid JSON: "));
    assert!(error("[".repeat(100_000).as_bytes()).contains("nesting"));
}

#[test]
fn a_repeated_key_gets_a_warning() {
    let text = "{\"logging\": {\"level\": \"info\",\n\"max_files\": 3,\n\"level\": \"warn\"},\n\"network\": {},\n\"network\": {}}";
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("node.conf");
    std::fs::write(&file, text).expect("the test directory is writable");
    let name = file.display();
    assert_eq!(
        NodeConfig::file_warnings(&file).expect("valid"),
        [
            format!("{name}: logging.level: appears more than once; the last value counts (line 3)"),
            format!("{name}: network: appears more than once; the last value counts (line 5)"),
        ]
    );
    assert_eq!(NodeConfig::read_file(&file).expect("valid").logging.level.word(), "warn");
}

#[test]
fn a_field_is_found_by_its_path() {
    let text = "{\"a\": 1,\n\"ab\": {\"c\": [\n{}, {\"d\":\n3}]},\n\"a\": 2}";
    let document = Document::parse(text).expect("valid");
    let lines =
        ["a", "ab", "ab.c", "ab.c[1]", "ab.c[1].d", "ab.c[2]", "b"].map(|field| document.line_of(field));
    assert_eq!(lines, [Some(5), Some(2), Some(2), Some(3), Some(3), None, None]);
    assert_eq!(document.line_near("ab.c[1].missing"), Some(3));
    assert_eq!(document.line_near("missing"), None);
}
