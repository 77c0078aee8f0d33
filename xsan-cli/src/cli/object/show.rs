//! Text output about objects: pure functions of the cluster's replies. Every key is escaped.

use std::path::Path;

use xsan_common::config::size::Amount;
use xsan_common::logging::output::escape;
use xsan_protocol::proto::{ObjectInfo, Sibling};

use crate::text::{Number, Text, count, facts, table, time};

fn name(bucket: &str, key: &str) -> String {
    escape(&format!("{bucket}/{key}")).into_owned()
}

pub fn stored(bucket: &str, info: &ObjectInfo) -> String {
    let name = name(bucket, &info.key);
    match info.siblings.iter().find(|sibling| sibling.is_own) {
        Some(own) => format!("object {name} stored: {}, version {}", Amount(own.size_bytes), own.version),
        None => format!("object {name} stored, and already replaced by a later write"),
    }
}

pub fn fetched(bucket: &str, key: &str, sibling: &Sibling, file: &Path) -> String {
    let (name, file, size) = (name(bucket, key), file.to_string_lossy(), Amount(sibling.size_bytes));
    format!("object {name} written to {}: {size}, version {}", escape(&file), sibling.version)
}

pub fn deleted(bucket: &str, key: &str, left: &ObjectInfo) -> String {
    match left.siblings.len() as u64 {
        0 => format!("object {} deleted", name(bucket, key)),
        number => format!(
            "object {} keeps {} that the delete has not seen",
            name(bucket, key),
            count(number, "value")
        ),
    }
}

/// Returns a note if the key has several values.
pub fn siblings_note(bucket: &str, info: &ObjectInfo) -> Option<String> {
    let (name, number) = (name(bucket, &info.key), info.siblings.len());
    (number > 1).then(|| {
        format!(
            "note: object {name} has {number} siblings, and readers get the newest one\n  \
             xsan-cli object info shows them; xsan-cli object put --seen {} replaces them",
            escape(&info.version)
        )
    })
}

pub fn info(bucket: &str, info: &ObjectInfo) -> String {
    let head = facts(&[
        ("Object", format!("{bucket}/{}", info.key)),
        ("Version", info.version.clone()),
        ("Siblings", info.siblings.len().to_string()),
    ]);
    let rows = info.siblings.iter().cloned().map(|one| {
        let (size, modified) = (one.size_bytes.to_string(), time(one.modified_unix_ms));
        vec![one.version, size, modified, one.client_id, one.etag, one.content_type]
    });
    let columns =
        [Text("VERSION"), Number("BYTES"), Text("MODIFIED"), Text("CLIENT"), Text("ETAG"), Text("TYPE")];
    format!("{head}\n{}", table(&columns, rows))
}

/// The titles of [`row`].
pub fn titles() -> String {
    line("MODIFIED", "BYTES", "SIBLINGS", "KEY")
}

/// One line of a listing. Its columns have fixed widths, because the listing is printed page by page.
pub fn row(info: &ObjectInfo) -> String {
    let (modified, size) = info.siblings.first().map_or((0, 0), |one| (one.modified_unix_ms, one.size_bytes));
    line(&time(modified), &size.to_string(), &info.siblings.len().to_string(), &escape(&info.key))
}

fn line(modified: &str, size: &str, siblings: &str, key: &str) -> String {
    format!("{modified:23}  {size:>13}  {siblings:>8}  {key}\n")
}
