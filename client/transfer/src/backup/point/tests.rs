use std::collections::BTreeSet;

use xsan_client::{ChangesHead, ChangesWriter};

use super::*;

/// A full point without parts.
pub fn point(volume: &str, id: &str, volume_created_unix_ms: u64) -> Point {
    Point {
        format: FORMAT,
        volume: volume.to_owned(),
        volume_created_unix_ms,
        cluster: None,
        volumes: Vec::new(),
        id: id.to_owned(),
        base: None,
        created_unix_ms: 1,
        size_bytes: 512,
        content_id: String::new(),
        policy: None,
        own_values: OwnValues::default(),
        before_losses: Vec::new(),
        accepted_losses: 0,
        parts: Vec::new(),
        tree_part: None,
        seal: None,
        maker: None,
        backing: None,
        missing: None,
        not_frozen: None,
        ties: Ties::default(),
    }
}

#[test]
fn every_flipped_bit_is_found() {
    let directory = tempfile::tempdir().expect("a directory");
    let repository = Repository::from(crate::backup::repository::Files::Directory(directory.path().into()));
    let (volume, id) = ("pool/../a b".to_owned(), "p".to_owned());
    let head = ChangesHead {
        volume: volume.clone(),
        from: String::new(),
        to: id.clone(),
        size_bytes: 512,
        content_ids: [0; 2],
    };
    let parts = PartWriter::new(point(&volume, &id, 0), repository.clone());
    let mut changes = ChangesWriter::new(parts.clone(), &head).expect("writable");
    changes
        .add(&Change::Data { offset: 0, data: vec![7; 8] })
        .and_then(|()| changes.finish())
        .expect("writable");
    parts.end().expect("written").expect("a point").commit(&repository).expect("writable");
    let is_whole = || {
        let catalog = Catalog::read(&repository, None).expect("readable");
        matches!(&catalog.points[..], [point] if point.changes(&repository).all(|change| change.is_ok()))
    };
    let names =
        BTreeSet::from_iter(repository.list(None).expect("readable").into_iter().map(|(name, _)| name));
    assert!(names.iter().eq(["pool=2F..=2Fa=20b/p.000000", "pool=2F..=2Fa=20b/p.point"]), "{names:?}");
    for path in names.iter().map(|name| directory.path().join(name)) {
        let content = std::fs::read(&path).expect("readable");
        for bit in 0..8 * content.len() {
            let mut changed = content.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            std::fs::write(&path, changed).expect("writable");
            assert!(!is_whole(), "bit {bit} of {}", path.display());
        }
        std::fs::write(&path, content).expect("writable");
        assert!(is_whole());
    }
}
