//! Names and rules of object stores, file systems, buckets and keys that several programs share.

use std::fmt;

use crate::limits::{BUCKET_NAME_BYTES, KEY_BYTES_MAX};
use crate::proto::{
    AccessKey, Bucket, Catalog, Conflicts, MetaProcess, ObjectStore, ObjectStoreStatus, Roster, StoreKind,
    Webhook,
};

/// The owner with which xsan-meta opens a data volume.
pub const GATEWAY_OWNER: &str = "xsan-meta";
/// Begins the name of the first file or object of a restore, which removes it at its end.
///
/// Alone, it marks the time from the creation of a file system until that name exists.
pub const RESTORE_MARK: &str = "XSAN-RESTORE-INCOMPLETE";
/// The content of that object.
pub const BUCKET_MARK_TEXT: &str =
    "xsan-cli backup restore has not completed this bucket. If it has ended, repeat it.\n";

/// Splits the name of a hidden volume into the kind of its store and the rest.
fn split_internal(volume: &str) -> Option<(StoreKind, &str)> {
    let mut kinds = [StoreKind::Objects, StoreKind::Files].into_iter();
    kinds.find_map(|kind| Some((kind, volume.strip_prefix(kind.prefix())?)))
}

/// Whether a volume belongs to an object store or file system. No list shows it, and only XSAN opens it.
pub fn is_internal(volume: &str) -> bool {
    split_internal(volume).is_some()
}

fn internal_label(volume: &str) -> Option<String> {
    let (kind, rest) = split_internal(volume)?;
    let (rest, snapshot) = rest.split_at(rest.find('@').unwrap_or(rest.len()));
    let (rest, part) = rest.rsplit_once('.')?;
    let (store, _id) = rest.rsplit_once('.')?;
    Some(format!("{} {store}{snapshot} ({part})", kind.noun()))
}

/// Whether a name is that of a snapshot of a file system, such as `home@monday`.
pub fn is_file_snapshot(name: &str) -> bool {
    name.contains('@')
}

/// Returns `home` for `home` and for `home@monday`.
pub fn file_system_of(name: &str) -> &str {
    name.split_once('@').map_or(name, |(file_system, _)| file_system)
}

/// Names a volume in a list: `vm-1`, or `object store default (data)` for a hidden one.
pub fn volume_label(volume: &str) -> String {
    internal_label(volume).unwrap_or_else(|| volume.to_owned())
}

/// Names a volume in a sentence: `volume vm-1`, or `object store default (data)` for a hidden one.
pub fn describe_volume(volume: &str) -> String {
    internal_label(volume).unwrap_or_else(|| format!("volume {volume}"))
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

/// Whether a header of S3, in lower case, is stored with its object.
pub fn is_object_header(name: &str) -> bool {
    let standard = [
        "cache-control",
        "content-disposition",
        "content-encoding",
        "content-language",
        "content-type",
        "expires",
    ];
    name.starts_with("x-amz-meta-") || standard.contains(&name) || name == "x-amz-website-redirect-location"
}

/// Whether an object may keep this ETag of another server.
pub fn is_plain_etag(etag: &str) -> bool {
    (1..=64).contains(&etag.len()) && etag.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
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
    pub fn allows(&self, bucket: &str, roster: &Roster) -> bool {
        let names_tenants = |pattern: &str| {
            let prefixes = roster.tenant_prefixes().chain(roster.former_prefixes.iter().map(String::as_str));
            prefixes.filter(|prefix| bucket.starts_with(prefix)).all(|prefix| pattern.starts_with(prefix))
        };
        let mut matching = self.buckets.iter().filter(|pattern| matches(pattern, bucket));
        matching.any(|pattern| !self.excludes_tenants() || names_tenants(pattern))
    }
}

impl fmt::Debug for AccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AccessKey").field("name", &self.name).finish_non_exhaustive()
    }
}

impl StoreKind {
    /// Begins the names of its volumes. No operator can choose such a name.
    const fn prefix(self) -> &'static str {
        match self {
            Self::Objects => "_objects.",
            Self::Files => "_files.",
        }
    }

    /// The words for a store of this kind in messages.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Objects => "object store",
            Self::Files => "file system",
        }
    }

    /// The word of JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Objects => "objects",
            Self::Files => "files",
        }
    }
}

impl ObjectStoreStatus {
    /// The id of the store.
    pub fn id(&self) -> u64 {
        self.entry.as_ref().map_or(0, |entry| entry.id)
    }

    /// Whether it holds buckets or a file system.
    pub fn kind(&self) -> StoreKind {
        self.entry.as_ref().map(ObjectStore::kind).unwrap_or_default()
    }

    /// Names the store in messages, as `ObjectStore::describe` does.
    pub fn describe(&self) -> String {
        format!("{} {}", self.kind().noun(), self.name)
    }
}

impl ObjectStore {
    /// Names the store in messages: `file system home` or `object store default`.
    pub fn describe(&self) -> String {
        format!("{} {}", self.kind().noun(), self.name)
    }

    /// Whether it serves a snapshot of a file system.
    pub fn is_snapshot(&self) -> bool {
        is_file_snapshot(&self.name)
    }

    /// Tells it from a file system or snapshot that has its name earlier or later. A rollback changes it.
    pub const fn identity(&self) -> u64 {
        if self.snapshot == 0 { self.id } else { self.snapshot as u64 }
    }

    /// The name of the volume with the log and the database.
    pub fn metadata_name(&self) -> String {
        self.volume_name("metadata")
    }

    /// The name of the volume with the content of objects or files.
    pub fn data_name(&self) -> String {
        self.volume_name("data")
    }

    fn volume_name(&self, part: &str) -> String {
        let copy = if self.is_snapshot() { "open-snapshot-" } else { "" };
        format!("{}{}.{}.{copy}{part}", self.kind().prefix(), file_system_of(&self.name), self.id)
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
    /// The buckets whose names begin with this text.
    pub fn buckets_with_prefix(&self, prefix: &str) -> &[Bucket] {
        let later = &self.buckets[self.buckets.partition_point(|bucket| bucket.name.as_str() < prefix)..];
        &later[..later.partition_point(|bucket| bucket.name.starts_with(prefix))]
    }

    /// Finds a bucket by its name.
    pub fn bucket(&self, name: &str) -> Option<&Bucket> {
        let index = self.buckets.binary_search_by(|bucket| bucket.name.as_str().cmp(name));
        index.ok().map(|index| &self.buckets[index])
    }

    /// Finds a webhook by its name.
    pub fn webhook(&self, name: &str) -> Option<&Webhook> {
        self.webhooks.iter().find(|webhook| webhook.name == name)
    }

    /// Finds an object store by its id.
    pub fn store(&self, id: u64) -> Option<&ObjectStore> {
        self.stores.iter().find(|store| store.id == id)
    }

    /// Whether the appointment in this record of a store has not ended.
    pub fn appoints(&self, earlier: &ObjectStore) -> bool {
        self.store(earlier.id).is_some_and(|store| store.appointment == earlier.appointment)
    }

    /// Finds an object store or file system by its name.
    pub fn store_named(&self, kind: StoreKind, name: &str) -> Option<&ObjectStore> {
        self.stores.iter().find(|store| store.kind() == kind && store.name == name)
    }

    /// Finds the store of a file system by its name.
    pub fn file_system(&self, name: &str) -> Option<&ObjectStore> {
        self.store_named(StoreKind::Files, name)
    }

    /// The buckets of a store, sorted by name.
    pub fn buckets_in(&self, store: u64) -> impl Iterator<Item = &Bucket> {
        self.buckets.iter().filter(move |bucket| bucket.store == store)
    }

    /// Whether a store has no content, and so may be removed. A file system stays until it is deleted.
    pub fn is_unused(&self, store: &ObjectStore) -> bool {
        store.kind() == StoreKind::Objects && !store.is_mirrored && self.buckets_in(store.id).next().is_none()
    }

    /// The xsan-meta of a node, if it can be appointed.
    pub fn process(&self, node: u32) -> Option<&MetaProcess> {
        self.processes.iter().find(|process| process.node == node)
    }

    /// Whether the nodes have to run xsan-meta.
    pub fn needs_processes(&self) -> bool {
        !self.stores.is_empty() || !self.keys.is_empty() || self.has_peers || !self.backups.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{Rights, Role, User};

    #[test]
    fn a_new_key_reaches_a_tenant_only_by_its_prefix() {
        let rights = Some(Rights { prefix: "web-".into(), ..Rights::of(Role::Tenant) });
        let roster = Roster { users: vec![User { rights, ..User::default() }], ..Roster::default() };
        let former = Roster { former_prefixes: vec!["web-".into()], ..Roster::default() };
        let reached = |pattern: &str, excludes_tenants| {
            let key = AccessKey {
                buckets: vec![pattern.into()],
                excludes_tenants: Some(excludes_tenants),
                ..AccessKey::default()
            };
            let [with_user, without] = [&roster, &former]
                .map(|roster| ["web-logs", "weblogs"].map(|bucket| key.allows(bucket, roster)));
            assert_eq!(with_user, without, "the deletion of a tenant's last user has opened its buckets");
            with_user
        };
        for pattern in ["*", "web*", "*logs"] {
            assert_eq!([reached(pattern, true), reached(pattern, false)], [[false, true], [true, true]]);
        }
        assert_eq!([reached("web-*", true), reached("web-logs", true)], [[true, false]; 2]);
    }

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
    fn hidden_volumes_are_named_after_their_store() {
        let objects = ObjectStore { id: 7, name: "a.b".into(), ..ObjectStore::default() };
        let files = ObjectStore { kind: StoreKind::Files.into(), ..objects.clone() };
        assert_eq!(
            [objects.data_name(), files.metadata_name()],
            ["_objects.a.b.7.data", "_files.a.b.7.metadata"]
        );
        assert_eq!(describe_volume(&objects.data_name()), "object store a.b (data)");
        assert_eq!(volume_label(&files.metadata_name()), "file system a.b (metadata)");
        assert_eq!([volume_label("a.7.data"), describe_volume("a.7.data")], ["a.7.data", "volume a.7.data"]);
        assert_eq!(volume_label("_files.a.b.7.data@v1.2"), "file system a.b@v1.2 (data)");
        assert!(is_internal(&files.data_name()));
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
