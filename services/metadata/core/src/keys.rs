//! The keys of the database. docs/format/objects.md and files.md list them with their records.
//!
//! A key is one letter, followed by big-endian numbers and the key of an object. So the byte order is the natural one.

pub type Key = Vec<u8>;

pub const CHECKPOINT: &[u8] = b"P";
/// The first address that was never allocated.
pub const SPACE_END: &[u8] = b"E";
pub const SESSIONS: &[u8] = b"s";
pub const DIRTY: &[u8] = b"d";
pub const FREE_SMALL: &[u8] = b"f";
pub const FREE_LARGE: &[u8] = b"F";
pub const GARBAGE: &[u8] = b"g";
pub const BUCKETS: &[u8] = b"b";
pub const REPEATS_BY_AGE: &[u8] = b"Q";
pub const OWNED: &[u8] = b"w";
pub const DONE_BELOW: &[u8] = b"a";
pub const RESULTS: &[u8] = b"r";
pub const PARTS: &[u8] = b"c";
pub const INDEXES: &[u8] = b"i";
/// The number of values that use a content, if there are several.
pub const USERS: &[u8] = b"R";
pub const TALLY: &[u8] = b"T";
pub const UNCONFIRMED: &[u8] = b"t";
pub const QUEUES: &[u8] = b"m";
pub const NOTICES: &[u8] = b"e";
pub const COUNTS: &[u8] = b"n";
pub const INODES: &[u8] = b"I";
pub const NAMES: &[u8] = b"N";
pub const COOKIES: &[u8] = b"C";
pub const ATTRIBUTES: &[u8] = b"X";
pub const EXTENTS: &[u8] = b"M";
pub const LAST_INODE: &[u8] = b"Z";
pub const INLINE: &[u8] = b"D";
pub const FREED: &[u8] = b"G";
pub const LOCKS: &[u8] = b"L";
pub const ORPHANS: &[u8] = b"O";
pub const QUOTAS: &[u8] = b"U";
/// The directory whose first quota is being counted.
pub const COUNT: &[u8] = b"K";
pub const UNCOUNTED: &[u8] = b"J";
pub const LINKS_SEEN: &[u8] = b"H";

/// Follows every key of an object with the same start. UTF-8 has no such byte.
pub const BEHIND_ALL: u8 = 0xfe;

pub fn with(prefix: &[u8], number: u64) -> Key {
    [prefix, &number.to_be_bytes()].concat()
}

/// The number behind the letter of a key.
pub fn first_number(key: &[u8]) -> u64 {
    key.get(1..).and_then(<[u8]>::first_chunk).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The number at the end of a key.
pub fn last_number(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// The first key behind `key`.
pub fn behind(key: &[u8]) -> Key {
    [key, &[0]].concat()
}

pub fn done_below(session: u64) -> Key {
    with(DONE_BELOW, session)
}

pub fn results(session: u64) -> Key {
    with(RESULTS, session)
}

pub fn owned(session: u64) -> Key {
    with(OWNED, session)
}

pub fn repeat(kind: u8, request: u64) -> Key {
    with(&[b'q', kind], request)
}

/// Ends with the key of the result.
pub fn repeat_by_age(unix_ms: u64, repeat: &[u8]) -> Key {
    [&with(REPEATS_BY_AGE, unix_ms), repeat].concat()
}

/// The key of the result in a key of `REPEATS_BY_AGE`.
pub fn repeat_in(by_age: &[u8]) -> Key {
    by_age.iter().skip(REPEATS_BY_AGE.len() + size_of::<u64>()).copied().collect()
}

pub fn parts(content: u64) -> Key {
    with(PARTS, content)
}

pub fn part(content: u64, number: u32) -> Key {
    with(&parts(content), number.into())
}

pub fn index(content: u64) -> Key {
    with(INDEXES, content)
}

pub fn counts(bucket: u64) -> Key {
    with(COUNTS, bucket)
}

pub fn queue(webhook: &str) -> Key {
    [QUEUES, webhook.as_bytes()].concat()
}

pub fn notice(webhook: &str, number: u64) -> Key {
    with(&[NOTICES, webhook.as_bytes(), &[0]].concat(), number)
}

pub fn inode(id: u64) -> Key {
    with(INODES, id)
}

pub fn name(directory: u64, name: &[u8]) -> Key {
    [&with(NAMES, directory), name].concat()
}

pub fn cookies(directory: u64) -> Key {
    with(COOKIES, directory)
}

pub fn attribute(inode: u64, name: &[u8]) -> Key {
    [&with(ATTRIBUTES, inode), name].concat()
}

pub fn extents(inode: u64) -> Key {
    with(EXTENTS, inode)
}

pub fn extent(inode: u64, end: u64) -> Key {
    with(&extents(inode), end)
}

pub fn freed(position: u64, address: u64) -> Key {
    with(&with(FREED, position), address)
}

/// A table whose keys have a bucket and the key of an object.
#[derive(Clone, Copy, Debug)]
pub enum Named {
    Entries = b'o' as isize,
    /// Earlier versions and delete markers, followed by the complement of their id: the newest is first.
    Versions = b'v' as isize,
    /// The id of the null version in `Versions`.
    NullVersions = b'z' as isize,
    /// Followed by the id of the upload.
    Uploads = b'u' as isize,
}

impl Named {
    /// The start of all keys whose object's key begins with `start`. Each byte is raised, so that 0 can end it.
    pub fn beginning(self, bucket: u64, start: &[u8]) -> Key {
        let mut key = with(&[self as u8], bucket);
        key.extend(start.iter().map(|byte| byte + 1));
        key
    }

    pub fn of(self, bucket: u64, name: &str) -> Key {
        behind(&self.beginning(bucket, name.as_bytes()))
    }

    /// The object's key in a key of such a table.
    pub fn name(key: &[u8]) -> String {
        let raised = key.iter().skip(1 + size_of::<u64>()).take_while(|byte| **byte != 0);
        String::from_utf8_lossy(&raised.map(|byte| byte - 1).collect::<Vec<u8>>()).into_owned()
    }
}
