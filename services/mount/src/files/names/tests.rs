//! The names that calls assume, before and after ESTALE.

use super::*;

const VALID: Duration = Duration::from_secs(600);
const THREAD: u32 = 7;

fn entry(directory: u64, name: &'static str) -> Entry {
    (directory, name.into())
}

/// The file 4 is cached as `a/b/file`.
fn tree() -> Names {
    let names = Names::new(VALID);
    for (directory, name) in [(1, "a"), (2, "b"), (3, "file")] {
        names.on_shown(entry(directory, name), directory + 1, VALID);
    }
    names
}

fn assumed(names: &Names, thread: u32, inode: u64) -> Vec<Bytes> {
    names.assumptions((thread, || None), &[inode], &[]).names.into_iter().map(|one| one.name).collect()
}

fn refuse(names: &Names, directory: u64, name: &'static str, inode: u64) {
    let stale = [AssumedName { directory, name: name.into(), inode }];
    assert!(names.on_stale(&stale, Instant::now()));
    names.begin(THREAD, (None, false), &stale, None);
}

#[test]
fn a_call_assumes_each_name_up_to_the_root_and_follows_renames() {
    let names = tree();
    assert_eq!(assumed(&names, THREAD, 4), ["file", "b", "a"]);
    names.on_renamed(entry(2, "b"), entry(1, "c"), false);
    assert_eq!(assumed(&names, THREAD, 4), ["file", "c"]);
    assert!(!names.on_stale(&[AssumedName { directory: 2, name: "b".into(), inode: 3 }], Instant::now()));
    names.on_shown(entry(3, "loop"), 2, VALID);
    names.on_shown(entry(2, "back"), 3, VALID);
    assert_eq!(assumed(&names, THREAD, 4).len(), 5);
}

#[test]
fn a_repetition_assumes_nothing_that_it_has_looked_up() {
    let names = tree();
    refuse(&names, 3, "file", 4);
    for (directory, name, inode) in [(1, "a", 2), (2, "b", 3), (3, "file", 5)] {
        names.on_looked_up(THREAD, &entry(directory, name), Some(inode));
        assert_eq!(names.valid_for(inode), Duration::ZERO);
        names.on_shown(entry(directory, name), inode, Duration::ZERO);
    }
    assert!(assumed(&names, THREAD, 5).is_empty());
    names.end(THREAD, None);
    assert_eq!(names.valid_for(5), VALID);
}

#[test]
fn only_the_repetition_passes_a_stale_name_above_its_start_and_it_waits_for_its_end() {
    let names = tree();
    refuse(&names, 1, "a", 2);
    assert_eq!(assumed(&names, THREAD, 3), ["b"]);
    assert!(names.assumptions((THREAD, || None), &[3], &[]).not_before.is_some());
    assert_eq!(assumed(&names, THREAD + 1, 3), ["b", "a"]);
}

#[test]
fn a_name_that_is_found_after_a_missing_one_belongs_to_a_new_call() {
    let names = tree();
    refuse(&names, 3, "file", 4);
    names.on_looked_up(THREAD, &entry(3, "file"), None);
    assert!(names.is_repeating(THREAD, None, || None));
    names.on_looked_up(THREAD, &entry(1, "a"), Some(2));
    assert!(!names.is_repeating(THREAD, None, || None));
}

#[test]
fn a_forgotten_inode_leaves_nothing_behind() {
    let names = tree();
    (0..20).for_each(|link| names.on_shown((3, link.to_string().into()), 4, names.valid_for(4)));
    assert_eq!(assumed(&names, THREAD, 4).len(), CACHED_LINKS_MAX + 2);
    (2..=4).for_each(|inode| names.forget(inode));
    let state = names.state();
    assert_eq!((state.by_inode.len(), state.by_entry.len()), (0, 0));
}

#[test]
fn a_name_that_this_mount_has_renamed_away_and_back_is_not_stale() {
    let names = Names::new(Duration::from_secs(60));
    let (x, y): (Entry, Entry) = ((1, "x".into()), (1, "y".into()));
    names.on_shown(x.clone(), 2, Duration::from_secs(60));
    let (asked, assumed) = (Instant::now(), names.assumptions((7, || None), &[2], &[]).names);
    names.on_renamed(x.clone(), y.clone(), false);
    names.on_renamed(y, x, false);
    assert!(!names.on_stale(&assumed, asked));
    assert!(names.on_stale(&assumed, Instant::now()));
}

#[test]
fn a_stale_name_is_still_checked_after_a_request_that_has_outlasted_it() {
    let (names, began) = (Names::new(EXPIRY_SLACK), Instant::now());
    names.on_shown((1, "directory".into()), 2, EXPIRY_SLACK);
    names.on_shown((2, "file".into()), 3, EXPIRY_SLACK);
    let assumed = || names.assumptions((7, || None), &[3], &[]).names;
    assert!(names.on_stale(&assumed(), Instant::now()));
    std::thread::sleep(2 * IN_FLIGHT_MAX);
    assert_eq!(assumed().len(), 0);
    names.on_delayed(3, began);
    assert_eq!(assumed().len(), 2);
}

#[test]
fn an_expired_name_is_checked_once_for_each_thread_that_is_older_than_its_end() {
    let (names, old) = (Names::new(EXPIRY_SLACK), Instant::now());
    names.on_shown(entry(1, "stale"), 2, EXPIRY_SLACK);
    names.on_shown(entry(1, "superseded"), 3, EXPIRY_SLACK);
    let assumed = |thread, started, inode| names.assumptions((thread, || Some(started)), &[inode], &[]).names;
    assert!(names.on_stale(&assumed(THREAD, old, 2), Instant::now()));
    std::thread::sleep(2 * IN_FLIGHT_MAX);
    names.on_shown(entry(1, "new"), 3, Duration::ZERO);
    for inode in [2, 3] {
        let stale = assumed(THREAD, old, inode);
        assert_eq!((stale.len(), assumed(THREAD, Instant::now(), inode).len()), (1, 0));
        names.begin(THREAD, (None, false), &stale, None);
        names.end(THREAD, None);
        assert_eq!((assumed(THREAD, old, inode).len(), assumed(THREAD + 1, old, inode).len()), (0, 1));
    }
}
