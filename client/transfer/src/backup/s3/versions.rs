//! Frees the space of deleted files in a bucket with versioning, where a deletion only adds a marker.
//!
//! Invariant: the marker of a file is deleted after its other versions, so no deleted file returns.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::Ordering;

use rusty_s3::S3Action;

use super::{Bucket, Pages, SIGNED_FOR};

struct Version {
    id: String,
    bytes: u64,
    /// Whether it is a marker and the latest version, so that its file is deleted.
    hides_file: bool,
}

impl Bucket {
    /// Deletes all versions of the deleted files whose names begin with `start`, if they are `is_meant`.
    ///
    /// It sends nothing unless a file was deleted.
    pub fn delete_versions(&self, start: &str, is_meant: impl Fn(&str) -> bool) -> io::Result<()> {
        if !self.has_deleted.load(Ordering::Relaxed) {
            return Ok(());
        }
        // MinIO does not report the markers of a bucket whose versioning is suspended.
        let listed = match self.list_versions(start) {
            Err(_) if !self.has_versions.load(Ordering::Relaxed) => return Ok(()),
            listed => listed?,
        };
        let (mut left_bytes, mut refusal) = (0, None);
        for (key, mut versions) in listed {
            let Some(name) = key.strip_prefix(&self.prefix).filter(|name| is_meant(name)) else { continue };
            if !versions.iter().any(|version| version.hides_file) {
                continue;
            }
            versions.sort_by_key(|version| version.hides_file);
            match versions.iter().try_for_each(|version| self.delete_version(name, Some(&version.id))) {
                // Each file has its own lock, so the next one may be free.
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    left_bytes += versions.iter().map(|version| version.bytes).sum::<u64>();
                    refusal = Some(error);
                }
                deleted => deleted?,
            }
        }
        let left = xsan_common::config::size::Amount(left_bytes);
        refusal.map_or(Ok(()), |error| Err(io::Error::other(format!("{left} are left; {error}"))))
    }

    /// Returns the versions of each key. `rusty-s3` lacks this call, which differs from a list only in its query.
    fn list_versions(&self, start: &str) -> io::Result<BTreeMap<String, Vec<Version>>> {
        let (mut all, mut action) = (BTreeMap::new(), self.bucket.list_objects_v2(Some(&self.credentials)));
        action.with_prefix(self.key(start));
        action.query_mut().remove("list-type");
        action.query_mut().remove("encoding-type");
        action.query_mut().insert("versions", "");
        let mut pages = Pages::of(self.server());
        loop {
            let body = self.fetch(action.sign(SIGNED_FOR).as_str())?;
            let has_versions = body.windows(10).any(|bytes| bytes == b"<VersionId");
            let next = read_page(&String::from_utf8_lossy(&body), &mut all);
            match next.ok_or_else(|| io::Error::other(format!("{} does not list versions", self.server())))? {
                Next::End => return Ok(all),
                Next::After { key, version } => {
                    pages.check_progress(&format!("{key}?{version}"), !has_versions)?;
                    action.query_mut().insert("key-marker", key);
                    action.query_mut().insert("version-id-marker", version);
                }
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Next {
    End,
    After { key: String, version: String },
}

/// Adds the versions of one reply. Returns `None` if it is no such list.
fn read_page(text: &str, all: &mut BTreeMap<String, Vec<Version>>) -> Option<Next> {
    fn field<'a>(node: roxmltree::Node<'a, '_>, name: &str) -> Option<&'a str> {
        node.children().find(|child| child.tag_name().name() == name)?.text()
    }
    let document = roxmltree::Document::parse(text).ok()?;
    let page =
        Some(document.root_element()).filter(|root| root.tag_name().name().ends_with("VersionsResult"))?;
    for node in page.children().filter(|node| matches!(node.tag_name().name(), "Version" | "DeleteMarker")) {
        all.entry(field(node, "Key")?.to_owned()).or_default().push(Version {
            id: field(node, "VersionId")?.to_owned(),
            bytes: field(node, "Size").map_or(Some(0), |size| size.parse().ok())?,
            hides_file: node.tag_name().name() == "DeleteMarker" && field(node, "IsLatest") == Some("true"),
        });
    }
    if field(page, "IsTruncated") != Some("true") {
        return Some(Next::End);
    }
    let (key, version) = (field(page, "NextKeyMarker")?, field(page, "NextVersionIdMarker")?);
    Some(Next::After { key: key.to_owned(), version: version.to_owned() })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::super::tests::bucket;
    use super::*;

    fn entry(kind: &str, key: &str, id: &str, is_latest: bool) -> String {
        format!(
            "<{kind}><Key>{key}</Key><VersionId>{id}</VersionId><IsLatest>{is_latest}</IsLatest><Size>9</Size></{kind}>"
        )
    }

    /// A bucket whose list has two pages, and whose version `locked` cannot be deleted.
    fn answer(request: &str) -> (&'static str, String) {
        let page = |entries: &[String]| {
            ("200 OK", format!("<ListVersionsResult>{}</ListVersionsResult>", entries.concat()))
        };
        if request.starts_with("DELETE") {
            return (if request.contains("versionId=locked") { "403 X" } else { "200 OK" }, String::new());
        }
        if request.contains("version-id-marker=m2") {
            return page(&[
                entry("Version", "vm/b", "v2", false),
                entry("Version", "vm/live", "v3", true),
                entry("DeleteMarker", "vm/live", "m3", false),
                entry("DeleteMarker", "vm/other", "m4", true),
            ]);
        }
        page(&[
            entry("DeleteMarker", "vm/a", "m1", true),
            entry("Version", "vm/a", "locked", false),
            entry("DeleteMarker", "vm/b", "m2", true),
            "<IsTruncated>true</IsTruncated><NextKeyMarker>vm/b</NextKeyMarker>".to_owned(),
            "<NextVersionIdMarker>m2</NextVersionIdMarker>".to_owned(),
        ])
    }

    #[test]
    fn a_locked_version_is_reported_and_stays_hidden() {
        let (sender, deleted) = mpsc::channel();
        let bucket = bucket(move |request| {
            if let Some((_, rest)) = request.split_once("versionId=") {
                sender
                    .send(rest.split(['&', ' ']).next().expect("an id").to_owned())
                    .expect("the test waits");
            }
            answer(request)
        });
        let bucket = Bucket { has_deleted: true.into(), has_versions: true.into(), ..bucket };
        let error = bucket.delete_versions("vm/", |name| name != "vm/other").expect_err("one is locked");
        assert!(error.to_string().contains("are left") && error.to_string().contains("403"), "{error}");
        assert_eq!(Vec::from_iter(deleted.try_iter()), ["locked", "v2", "m2"]);
    }
}
