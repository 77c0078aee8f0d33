//! The orders in which replies, recalls and this client's changes can meet.

use std::cell::Cell;

use xsan_meta_core::proto::{Caching, Data, Done, FindName, GetAttribute, SetInode, Unlink};

use super::*;

const DIRECTORY: u64 = 1;
const FILE: u64 = 2;
const LENGTH: Duration = Duration::from_secs(1);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

fn cache() -> Cache {
    Cache::new(CacheSettings { length: LENGTH, clock: || NOW.get() })
}

fn look_up(cache: &Cache) -> Exchange<'_> {
    cache.begin(&FindName { directory: DIRECTORY, name: "f".into() }.into())
}

fn reply(body: Answer, caching: Caching) -> Reply {
    Reply { position: caching.position, body: Some(body), caching: Some(caching) }
}

/// The owner of the file tells the position of the reply.
fn file(position: u64) -> Inode {
    Inode { id: FILE, uid: position as u32, ..Inode::default() }
}

fn found(position: u64) -> Reply {
    reply(Answer::Inode(file(position)), Caching { position, is_leased: true, ..Caching::default() })
}

fn change(cache: &Cache, position: u64) {
    let caching = Caching { position, changed: vec![file(position)], ..Caching::default() };
    cache.begin(&SetInode::default().into()).on_reply(&reply(Answer::Done(Done {}), caching));
}

fn owner(cache: &Cache) -> Option<u32> {
    cache.find(DIRECTORY, b"f").map(|(inode, _)| inode.uid)
}

#[test]
fn a_name_needs_a_lease_that_counts_from_its_request() {
    let cache = cache();
    look_up(&cache).on_reply(&Reply { caching: None, ..found(1) });
    look_up(&cache).on_reply(&reply(Answer::Inode(file(1)), Caching::default()));
    assert_eq!(owner(&cache), None);
    let slow = look_up(&cache);
    NOW.set(LENGTH / 2);
    slow.on_reply(&found(1));
    assert_eq!(cache.find(DIRECTORY, b"f"), Some((file(1), LENGTH / 2)));
    change(&cache, 2);
    NOW.set(LENGTH);
    assert_eq!(owner(&cache), None);
}

#[test]
fn a_removal_of_this_client_voids_each_lookup_that_overlaps_with_it() {
    let cache = cache();
    look_up(&cache).on_reply(&found(1));
    let before = look_up(&cache);
    let removal = cache.begin(&Unlink { directory: DIRECTORY, name: "f".into(), is_directory: false }.into());
    assert_eq!(owner(&cache), None);
    let during = look_up(&cache);
    drop(removal);
    before.on_reply(&found(1));
    during.on_reply(&found(1));
    assert_eq!(owner(&cache), None);
    look_up(&cache).on_reply(&found(3));
    assert_eq!(owner(&cache), Some(3));
}

#[test]
fn a_late_answer_never_hides_a_change_of_this_client() {
    let cache = cache();
    let (late, acl) = (look_up(&cache), GetAttribute { inode: FILE, name: ACCESS_ACL.into() });
    let acl_at = |position| reply(Answer::Data(Data::default()), Caching { position, ..Caching::default() });
    change(&cache, 2);
    late.on_reply(&found(1));
    cache.begin(&acl.clone().into()).on_reply(&acl_at(1));
    assert_eq!((cache.take_due(FILE).is_some(), cache.take_due(FILE).is_some()), (true, false));
    assert_eq!((owner(&cache), cache.acl(FILE)), (Some(2), None));
    cache.begin(&acl.into()).on_reply(&acl_at(2));
    assert!(cache.acl(FILE).is_some());

    // The reply to a repeated change does not name its inodes.
    let late = look_up(&cache);
    cache.begin(&SetInode::default().into()).on_reply(&Reply { caching: None, ..found(3) });
    late.on_reply(&found(2));
    assert_eq!((owner(&cache), cache.acl(FILE)), (None, None));
}
