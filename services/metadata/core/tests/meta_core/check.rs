//! The check of a file system: it passes after any requests, and finds each lost record.

use bytes::Bytes;
use xsan_formats::error::Code;
use xsan_meta_core::files::{DIRECTORY, REGULAR, ROOT, Report, check};
use xsan_meta_core::limits::{CHECKPOINT_INTERVAL, PAGE};
use xsan_meta_core::proto::{Cut, GetQuota, Link, Publish, Rename, SetQuota, Time};

use crate::harness::Harness;

fn report(harness: &Harness) -> Report {
    check(Box::new(harness.database.clone())).unwrap()
}

/// Sends random requests about a few names. Returns the number that succeeded, for each kind.
fn shuffle(harness: &mut Harness, mut state: u64, count: usize) -> [u32; 9] {
    let mut random = move |below: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % below
    };
    let (mut directories, mut files, mut done) = (vec![ROOT], vec![ROOT], [0; 9]);
    for _ in 0..count {
        let [directory, other] = [(); 2].map(|()| directories[random(directories.len())]);
        let [text, new_text] = [(); 2].map(|()| ["a", "b", "c"][random(3)]);
        let (name, inode) = (Bytes::from(text), files[files.len() - 1 - random(files.len().min(6))]);
        let (kind, page) = (random(done.len()), random(8) as u64);
        let result = match kind {
            0 => harness.make(directory, text, DIRECTORY).map(|inode| directories.push(inode.id)),
            1 => harness.make(directory, text, REGULAR).map(|inode| files.push(inode.id)),
            2 => harness.unlink(directory, text, random(3) == 0),
            3 => harness.call(Link { inode, directory, name }).map(drop),
            4 => {
                let (new_name, mode) = (new_text.into(), random(3) as i32);
                harness.call(Rename { directory, name, new_directory: other, new_name, mode }).map(drop)
            }
            5 => harness.write(inode, [page, page + 1].into_iter()).map(drop),
            6 => harness
                .call(Cut { inode, offset: page * PAGE / 2, length: (random(2) == 0).then_some(PAGE) })
                .map(drop),
            7 => {
                let (inline, modified) = (Some(name), Some(Time::default()));
                harness
                    .call(Publish { inode, inline, size_bytes: 1, modified, ..Publish::default() })
                    .map(drop)
            }
            _ if random(4) > 0 || directory == ROOT => continue,
            _ => harness
                .call(SetQuota { directory, bytes_max: 6 * PAGE, files_max: 8, may_count: true })
                .map(drop),
        };
        done[kind] += u32::from(result.is_ok());
    }
    done
}

#[test]
fn random_requests_leave_a_consistent_file_system() {
    let mut done = [0; 9];
    for seed in 0..30 {
        let mut harness = Harness::with_ring(1 << 20);
        let new = shuffle(&mut harness, seed, 500);
        done.iter_mut().zip(new).for_each(|(sum, count)| *sum += count);
        harness.take_over();
        harness.idle(std::time::Duration::from_secs(2));
        assert_eq!(report(&harness).problems, [""; 0], "seed {seed}");
        harness.rest();
        assert_eq!(report(&harness).problems, [""; 0], "seed {seed}, after the background work");
    }
    assert!(done.iter().all(|count| *count >= 30), "{done:?}");
}

#[test]
fn the_loss_of_any_record_is_found() {
    let mut harness = Harness::new();
    shuffle(&mut harness, 1, 1000);
    harness.rest();
    let mut tried = std::collections::BTreeSet::new();
    for key in harness.database.clone().into_keys().filter(|key| b"CDEIMNUZdw".contains(&key[0])) {
        let value = harness.database.remove(&key).unwrap();
        assert!(report(&harness).problem_count > 0, "{key:?}");
        tried.insert(key[0]);
        harness.database.insert(key, value);
    }
    assert!(b"CEIMNUZ".iter().all(|table| tried.contains(table)), "{tried:?}");
}

/// Requests go on between the steps of the count, and a checkpoint may fall between any two.
#[test]
fn first_quotas_are_counted_beside_any_requests() {
    let mut counted = 0;
    for seed in 0..12 {
        let mut harness = Harness::new();
        let top = harness.make(ROOT, "a", DIRECTORY).unwrap().id;
        let inner = harness.make(top, "b", DIRECTORY).unwrap().id;
        for number in 0..400 {
            let directory = [ROOT, top, inner][number % 3];
            let inode = harness.make(directory, &number.to_string(), REGULAR).unwrap().id;
            let directory = [ROOT, top, inner][number / 3 % 3];
            harness.call(Link { inode, directory, name: format!("link-{number}").into() }).unwrap();
        }
        for directory in if seed % 2 == 0 { [top, inner] } else { [inner, top] } {
            let mut quota =
                harness.call(SetQuota { directory, may_count: true, ..SetQuota::default() }).unwrap();
            while quota.is_counting {
                for name in 0..3 {
                    harness.make(inner, &format!("new-{counted}-{name}"), REGULAR).unwrap();
                }
                harness.unlink(inner, &format!("new-{counted}-1"), false).unwrap();
                let moved = Rename {
                    directory: inner,
                    name: "2".into(),
                    new_directory: inner,
                    new_name: "x".into(),
                    mode: 0,
                };
                assert_eq!(harness.call(moved).err(), Some(Code::Busy));
                // One step, and a checkpoint.
                harness.now.boot += CHECKPOINT_INTERVAL;
                harness.settle();
                assert_eq!(report(&harness).problems, [""; 0]);
                if counted % 5 == seed % 5 {
                    harness.take_over();
                }
                (quota, counted) = (harness.call(GetQuota { inode: directory }).unwrap(), counted + 1);
            }
        }
        shuffle(&mut harness, seed, 200);
        harness.rest();
        assert_eq!(
            (report(&harness).problems, b"KJH".map(|table| harness.records(table))),
            (Vec::new(), [0; 3])
        );
    }
    assert!(counted > 48, "{counted}");
}
