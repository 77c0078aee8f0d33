//! The settings of a bucket, and its closing.

use xsan_meta_core::limits::SETTINGS_BYTES_MAX;
use xsan_meta_core::proto::{CloseBucket, Configure, GetBucket, List, Put, Versioning};
use xsan_protocol::error::Code;

use crate::harness::{Store, put_of};

#[test]
fn only_a_bucket_without_versions_is_closed() {
    let mut store = Store::new();
    store.set_versioning(Versioning::Enabled);
    let value = store.put("a", "1");
    assert_eq!(store.call(CloseBucket {}), Err(Code::BucketNotEmpty));
    let marker = store.delete("a", None).marker.unwrap();
    store.delete("a", Some(value.id));
    assert_eq!(store.call(CloseBucket {}), Err(Code::BucketNotEmpty));
    store.delete("a", Some(marker.id));
    store.call(CloseBucket {}).unwrap();
}

#[test]
fn a_closed_bucket_refuses_all_calls_and_frees_its_uploads() {
    let mut store = Store::new();
    let upload = store.begin("a");
    store.put_part("a", upload, 1, 1 << 20).unwrap();
    let content = Some(store.part(1, 2 << 20));
    store.call(CloseBucket {}).unwrap();
    store.take_over();
    assert_eq!(store.call(Put { content, ..put_of("a", "") }), Err(Code::BucketNotFound));
    assert_eq!(store.complete("a", upload, &[1]), Err(Code::BucketNotFound));
    assert_eq!(store.call(List::default()), Err(Code::BucketNotFound));
    assert_eq!(store.call(Configure::default()), Err(Code::BucketNotFound));
    assert_eq!(store.call(CloseBucket {}), Err(Code::BucketNotFound));
    assert_eq!((store.take_dirty(), store.records(b'u')), (3 << 20, 0));
    store.bucket.id = 2;
    store.put("a", "another bucket with the same name");
}

#[test]
fn documents_are_replaced_one_by_one_within_a_limit() {
    let mut store = Store::new();
    let mut set = |name: &str, bytes: Option<usize>| {
        let text = bytes.map(|bytes| vec![b'x'; bytes].into());
        let result = store.call(Configure { document: name.to_owned(), text, ..Configure::default() });
        let documents = store.call(GetBucket {}).unwrap().record.unwrap().documents;
        (result.err(), documents.into_keys().collect::<Vec<_>>().join(" "))
    };
    let half = Some(SETTINGS_BYTES_MAX / 2);
    assert_eq!(set("cors", half), (None, "cors".to_owned()));
    assert_eq!(set("tags", half), (Some(Code::InvalidArgument), "cors".to_owned()));
    assert_eq!(set("tags", Some(1)), (None, "cors tags".to_owned()));
    assert_eq!(set("cors", None), (None, "tags".to_owned()));
}
