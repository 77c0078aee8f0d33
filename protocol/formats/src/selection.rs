//! The patterns with which snapshots, backups and mirrors select by name. Each run applies them again.

/// The options `--pool`, `--prefix` and `--all`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Patterns<'a> {
    pub pools: &'a [String],
    pub prefixes: &'a [String],
    pub all: bool,
}

impl Patterns<'_> {
    pub const fn is_empty(self) -> bool {
        !self.all && self.pools.is_empty() && self.prefixes.is_empty()
    }

    /// Whether they select a volume, file system, bucket or object store. `NAME/` is a bucket, and so in no pool.
    pub fn cover(self, name: &str) -> bool {
        let pool = name.split_once('/').filter(|(_, file)| !file.is_empty()).map(|(pool, _)| pool);
        self.all
            || self.pools.iter().any(|own| Some(own.as_str()) == pool)
            || self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_covers_only_its_files() {
        let patterns = Patterns { pools: &["vms".into()], prefixes: &["db-".into()], all: false };
        let names = ["vms/a", "db-1", "db-1:", "vms/", "vms", "vms2/a", "my-db-1"];
        assert_eq!(names.map(|name| patterns.cover(name)), [true, true, true, false, false, false, false]);
    }
}
