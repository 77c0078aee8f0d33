//! Checks the records of a database, as docs/format/objects.md describes them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use prost::Message;
use xsan_meta_core::proto::{Counts, Entry, Number, Part, Upload, Value};

use crate::data_volume::DataVolume;
use crate::metadata_volume::Database;

/// The records whose keys begin with a letter. Each comes with the first and the last number of its key.
fn table<M: Message + Default>(database: &Database, letter: u8) -> impl Iterator<Item = (u64, u64, M)> {
    database.range(vec![letter]..vec![letter + 1]).map(|(key, value)| {
        let number = |bytes: Option<&[u8; 8]>| bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes));
        let record = M::decode(value.clone()).expect("a record is of its table's kind");
        (number(key[1..].first_chunk()), number(key.last_chunk()), record)
    })
}

/// Panics unless the database is consistent. It must be the present state of the store.
pub fn check(database: &Database, data: &DataVolume) {
    check_space(database, data);
    check_owners(database);
}

/// Each page below the end is in exactly one state, and free pages read as zeroes.
fn check_space(database: &Database, data: &DataVolume) {
    let mut ranges: Vec<(Range<u64>, char)> = Vec::new();
    for letter in *b"fFdw" {
        ranges.extend(
            table::<Number>(database, letter).map(|(_, end, start)| (start.value..end, letter.into())),
        );
    }
    let extents = table::<Part>(database, b'c').flat_map(|(_, _, part)| part.extents);
    ranges.extend(extents.map(|extent| (extent.offset..extent.offset + extent.length, 'c')));
    ranges.push((table::<Number>(database, b'E').map(|(_, _, end)| end.value).sum()..u64::MAX, 'E'));
    ranges.sort_by_key(|(range, _)| range.start);
    let mut address = 0;
    for (range, letter) in ranges {
        assert!(range.start <= address, "the addresses {:?} are in no table", address..range.start);
        assert!(range.start == address, "address {} is in table {letter} and in another one", range.start);
        address = range.end;
        if let Some(written) = "fFE".contains(letter).then(|| data.first_written(range)).flatten() {
            panic!("the free page at {written} does not read as zeroes");
        }
    }
}

/// Each record has an owner, each value has its data, and the counts of the buckets are right.
fn check_owners(database: &Database) {
    let ids = |letter| table::<()>(database, letter).map(|(id, ..)| id).collect::<BTreeSet<u64>>();
    let sessions = ids(b's');
    for letter in *b"awr" {
        assert!(
            ids(letter).is_subset(&sessions),
            "table {} has records of ended sessions",
            char::from(letter)
        );
    }
    let current = table::<Entry>(database, b'o');
    let current =
        current.flat_map(|(bucket, _, entry)| entry.siblings.into_iter().map(move |value| (bucket, value)));
    let earlier = table::<Value>(database, b'v').map(|(bucket, _, value)| (bucket, value));
    let (stored, mut owners) = (ids(b'c'), ids(b'g'));
    let mut counted = BTreeMap::<u64, (u64, u64, u64)>::new();
    for (bucket, value) in current.chain(earlier).filter(|(_, value)| !value.is_delete_marker) {
        assert!(value.content == 0 || stored.contains(&value.content), "value {} has no parts", value.etag);
        owners.insert(value.content);
        let (values, bytes, _) = counted.entry(bucket).or_default();
        (*values, *bytes) = (*values + 1, *bytes + value.size_bytes);
    }
    for (bucket, _, upload) in table::<Upload>(database, b'u') {
        owners.insert(upload.id);
        counted.entry(bucket).or_default().2 += 1;
    }
    assert!(stored.is_subset(&owners), "a part belongs to no value, upload or garbage");
    assert!(ids(b'i').is_subset(&owners), "an index belongs to no value or garbage");
    for (bucket, _, counts) in table::<Counts>(database, b'n') {
        let found = counted.remove(&bucket).unwrap_or_default();
        assert_eq!((counts.values, counts.bytes, counts.uploads), found, "bucket {bucket} has wrong counts");
    }
    assert!(counted.is_empty(), "the buckets {counted:?} have no counts");
}

/// The tables that have records, although all buckets and sessions are closed.
pub fn leftovers(database: &Database) -> BTreeSet<char> {
    let is_kept = |letter: u8, value: &[u8]| b"Pbn".contains(&letter) || letter == b'E' && value.is_empty();
    database.iter().filter(|(key, value)| !is_kept(key[0], value)).map(|(key, _)| key[0].into()).collect()
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    /// Whether a store whose space ends at 30 passes with these ranges.
    fn passes(ranges: &[(u8, Range<u64>)]) -> bool {
        let number = |value| Number { value }.encode_to_vec().into();
        let record = |(letter, range): &(u8, Range<u64>)| {
            ([&[*letter][..], &range.end.to_be_bytes()].concat(), number(range.start))
        };
        let database: Database = ranges.iter().map(record).chain([(b"E".to_vec(), number(30))]).collect();
        catch_unwind(std::panic::AssertUnwindSafe(|| check(&database, &DataVolume::default()))).is_ok()
    }

    #[test]
    fn lost_doubled_and_ownerless_ranges_are_found() {
        assert!(passes(&[(b'f', 0..10), (b'd', 10..30)]));
        assert!(!passes(&[(b'f', 0..10), (b'd', 20..30)]));
        assert!(!passes(&[(b'f', 0..20), (b'd', 10..30)]));
        assert!(!passes(&[(b'f', 0..10), (b'w', 10..30)]));
    }
}
