use super::*;

fn head() -> ChangesHead {
    let (volume, from, to) = ("vm-1".to_owned(), "monday".to_owned(), "tuesday".to_owned());
    ChangesHead { volume, from, to, size_bytes: 1 << 20, content_ids: [7, u64::MAX] }
}

fn changes() -> Vec<Change> {
    vec![
        Change::Data { offset: 0, data: vec![7; 5000] },
        Change::Zero { offset: 65_536, length: 4096 },
        Change::Data { offset: 1 << 19, data: vec![8; 512] },
    ]
}

fn file(changes: &[Change]) -> Vec<u8> {
    let mut writer = ChangesWriter::new(Vec::new(), &head()).unwrap();
    changes.iter().for_each(|change| writer.add(change).unwrap());
    writer.finish().unwrap()
}

fn read(bytes: &[u8]) -> Result<Vec<Change>, ChangesError> {
    let reader = ChangesReader::new(bytes)?;
    assert_eq!(reader.head, head());
    reader.collect()
}

#[test]
fn changes_return_as_they_were_written() {
    assert_eq!(read(&file(&changes())).unwrap(), changes());
    assert_eq!(read(&file(&[])).unwrap(), []);
}

#[test]
fn every_damaged_or_missing_byte_is_noticed() {
    let whole = file(&changes());
    for place in 0..whole.len() {
        assert!(read(&whole[..place]).is_err(), "cut at {place}");
        let mut damaged = whole.clone();
        damaged[place] ^= 16;
        let result = std::panic::catch_unwind(|| read(&damaged));
        assert!(!matches!(result, Ok(Ok(_))), "changed at {place}");
    }
}

#[test]
fn changes_are_in_order_and_within_the_volume() {
    let beyond = [Change::Zero { offset: 1 << 20, length: 512 }];
    let twice = [Change::Zero { offset: 512, length: 512 }, Change::Zero { offset: 512, length: 512 }];
    for wrong in [&beyond[..], &twice] {
        assert!(matches!(read(&file(wrong)), Err(ChangesError::Damaged(_))));
    }
    assert!(matches!(read(b"\x7fELF and more bytes"), Err(ChangesError::Kind)));
}
