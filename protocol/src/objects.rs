//! Names and rules of object stores, buckets and keys that several programs share.

use std::fmt;

use crate::limits::{BUCKET_NAME_BYTES, KEY_BYTES_MAX};
use crate::proto::{AccessKey, Bucket, Catalog, Conflicts, MetaProcess, ObjectStore};

/// Begins the names of the volumes of object stores. No operator can choose such a name.
const INTERNAL_PREFIX: &str = "_objects.";
/// The owner with which xsan-meta opens a data volume.
pub const GATEWAY_OWNER: &str = "xsan-meta";

/// Whether a volume belongs to an object store. No list shows it, and only xsan-meta opens it.
pub fn is_internal(volume: &str) -> bool {
    volume.starts_with(INTERNAL_PREFIX)
}

/// Returns the rule of S3 that the name of a bucket breaks.
pub fn bucket_name_problem(name: &str) -> Option<&'static str> {
    let is_edge = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    if !BUCKET_NAME_BYTES.contains(&name.len()) {
        Some("must have 3 to 63 characters")
    } else if !name.chars().all(|c| is_edge(c) || c == '.' || c == '-') {
        Some("may contain only lower-case letters, digits, '.' and '-'")
    } else if !name.split('.').all(|label| label.starts_with(is_edge) && label.ends_with(is_edge)) {
        Some("must have a letter or digit at both ends, and on both sides of each '.'")
    } else if name.parse::<std::net::Ipv4Addr>().is_ok() || name.starts_with("xn--") {
        Some("must not be an IP address or begin with xn--")
    } else {
        None
    }
}

/// Returns the rule that the key of an object breaks.
pub fn key_problem(key: &str) -> Option<String> {
    let is_valid = (1..=KEY_BYTES_MAX).contains(&key.len());
    (!is_valid).then(|| format!("a key has 1 to {KEY_BYTES_MAX} bytes, and this one has {}", key.len()))
}

/// Whether `name` matches a pattern in which `*` stands for any text.
fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, rest)) = pattern.split_once('*') else { return pattern == name };
    let (middle, tail) = rest.rsplit_once('*').unwrap_or(("", rest));
    let between = name.strip_prefix(head).and_then(|name| name.strip_suffix(tail));
    let behind = |name, part| str::split_once(name, part).map(|(_, behind)| behind);
    between.and_then(|name| middle.split('*').try_fold(name, behind)).is_some()
}

impl AccessKey {
    /// Whether the key may use, create and delete the bucket with this name.
    pub fn allows(&self, bucket: &str) -> bool {
        self.buckets.iter().any(|pattern| matches(pattern, bucket))
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("name", &self.name).finish_non_exhaustive()
    }
}

impl ObjectStore {
    /// The name of the volume with the log and the database.
    pub fn metadata_name(&self) -> String {
        format!("{INTERNAL_PREFIX}{}.{}.metadata", self.name, self.id)
    }

    /// The name of the volume with the content of objects.
    pub fn data_name(&self) -> String {
        format!("{INTERNAL_PREFIX}{}.{}.data", self.name, self.id)
    }

    /// The only owner that may open the metadata volume.
    pub fn service_owner(&self) -> String {
        format!("service-{}", self.appointment)
    }
}

impl Conflicts {
    /// The word of the command line and of JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Timestamp => "timestamp",
            Self::Vector => "vector",
        }
    }
}

impl Catalog {
    /// Finds a bucket by its name.
    pub fn bucket(&self, name: &str) -> Option<&Bucket> {
        let index = self.buckets.binary_search_by(|bucket| bucket.name.as_str().cmp(name));
        index.ok().map(|index| &self.buckets[index])
    }

    /// Finds an object store by its id.
    pub fn store(&self, id: u64) -> Option<&ObjectStore> {
        self.stores.iter().find(|store| store.id == id)
    }

    /// The xsan-meta of a node, if it can be appointed.
    pub fn process(&self, node: u32) -> Option<&MetaProcess> {
        self.processes.iter().find(|process| process.node == node)
    }

    /// Whether the nodes have to run xsan-meta.
    pub fn needs_processes(&self) -> bool {
        !self.stores.is_empty() || !self.keys.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_matches_any_text() {
        for (pattern, name) in [("*", "a"), ("ab*", "ab"), ("*b", "ab"), ("a*c*e", "abcde"), ("a**", "ab")] {
            assert!(matches(pattern, name), "{pattern} {name}");
        }
        for (pattern, name) in [("ab", "abc"), ("ab*", "cab"), ("ab*ba", "aba"), ("a*c*c*e", "ace")] {
            assert!(!matches(pattern, name), "{pattern} {name}");
        }
    }

    #[test]
    fn bucket_names_follow_the_rules_of_s3() {
        for name in ["abc", "a.b-c.0", &"a".repeat(63)] {
            assert_eq!(bucket_name_problem(name), None, "{name}");
        }
        for name in ["ab", "Abc", "a_c", "a..c", "-ab", "ab-", "a.-b", "10.0.0.1", "äbc", &"a".repeat(64)] {
            assert!(bucket_name_problem(name).is_some(), "{name}");
        }
    }
}
