//! The settings of a bucket, and its closing.

use xsan_formats::error::Code;
use xsan_meta_core::limits::SETTINGS_BYTES_MAX;
use xsan_meta_core::proto::{CloseBucket, Configure, GetBucket, List, Put, Versioning};

use crate::harness::{Harness, put_of};

#[test]
fn only_a_bucket_without_versions_is_closed() {
    let mut harness = Harness::new();
    harness.set_versioning(Versioning::Enabled);
    let value = harness.put("a", "1");
    assert_eq!(harness.call(CloseBucket {}), Err(Code::BucketNotEmpty));
    let marker = harness.delete("a", None).marker.unwrap();
    harness.delete("a", Some(value.id));
    assert_eq!(harness.call(CloseBucket {}), Err(Code::BucketNotEmpty));
    harness.delete("a", Some(marker.id));
    harness.call(CloseBucket {}).unwrap();
}

#[test]
fn a_closed_bucket_refuses_all_calls_and_frees_its_uploads() {
    let mut harness = Harness::new();
    let upload = harness.begin("a");
    harness.put_part("a", upload, 1, 1 << 20).unwrap();
    let content = Some(harness.part(1, 2 << 20));
    harness.call(CloseBucket {}).unwrap();
    harness.take_over();
    assert_eq!(harness.call(Put { content, ..put_of("a", "") }), Err(Code::BucketNotFound));
    assert_eq!(harness.complete("a", upload, &[1]), Err(Code::BucketNotFound));
    assert_eq!(harness.call(List::default()), Err(Code::BucketNotFound));
    assert_eq!(harness.call(Configure::default()), Err(Code::BucketNotFound));
    assert_eq!(harness.call(CloseBucket {}), Err(Code::BucketNotFound));
    assert_eq!((harness.take_dirty(), harness.records(b'u')), (3 << 20, 0));
    harness.bucket.id = 2;
    harness.put("a", "another bucket with the same name");
}

#[test]
fn documents_are_replaced_one_by_one_within_a_limit() {
    let mut harness = Harness::new();
    let mut set = |name: &str, bytes: Option<usize>| {
        let text = bytes.map(|bytes| vec![b'x'; bytes].into());
        let result = harness.call(Configure { document: name.to_owned(), text, ..Configure::default() });
        let documents = harness.call(GetBucket {}).unwrap().record.unwrap().documents;
        (result.err(), documents.into_keys().collect::<Vec<_>>().join(" "))
    };
    let half = Some(SETTINGS_BYTES_MAX / 2);
    assert_eq!(set("cors", half), (None, "cors".to_owned()));
    assert_eq!(set("tags", half), (Some(Code::InvalidArgument), "cors".to_owned()));
    assert_eq!(set("tags", Some(1)), (None, "cors tags".to_owned()));
    assert_eq!(set("cors", None), (None, "tags".to_owned()));
}
