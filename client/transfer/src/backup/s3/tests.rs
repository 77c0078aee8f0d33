//! A bucket whose server answers wrongly.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::atomic::AtomicU32;

use super::*;
use crate::backup::point::Catalog;
use crate::backup::repository::Repository;

/// `answer` gets the first line of each request. It returns the status with further headers, and the body.
pub fn bucket(answer: impl Fn(&str) -> (&'static str, String) + Send + 'static) -> Bucket {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = Some(format!("http://{}", listener.local_addr().expect("bound")));
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let head = Vec::from_iter(
                (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()),
            );
            let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            reader.read_exact(&mut vec![0; length.unwrap_or(0)]).expect("the client sends its body");
            let (status, body) = answer(&head[0]);
            let head = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}", body.len());
            write!(&stream, "{head}\r\n\r\n{body}").expect("the client waits");
        }
    });
    let keys =
        S3Keys { access_key_id: "key".into(), secret_access_key: "secret".into(), session_token: None };
    let settings = S3Settings { endpoint, keys: Some(keys), ..S3Settings::default() };
    Bucket::new(&Monitor::default(), "b", &settings).expect("valid")
}

fn page(entries: &str) -> String {
    format!(
        "<ListBucketResult xmlns=\"http://s3.amazonaws.com/doc/2006-03-01/\"><MaxKeys>1000</MaxKeys>{entries}</ListBucketResult>"
    )
}

const POINT: &str = "<Contents><Key>vm/p.point</Key><ETag>e</ETag><LastModified>2027-01-01T00:00:00.000Z</LastModified><Size>9</Size></Contents>";

fn list_error(text: impl Fn() -> String + Send + 'static) -> String {
    bucket(move |_| ("200 OK", text())).list("").expect_err("it is refused").to_string()
}

#[test]
fn a_list_that_is_cut_or_endless_is_refused() {
    assert_eq!(bucket(|_| ("200 OK", page(POINT))).list("").expect("it is whole").len(), 1);
    // With a cut list, a restore would take an older point for the newest.
    for length in 0..page(POINT).len() {
        assert!(list_error(move || page(POINT)[..length].to_owned()).contains("cut its list off"));
    }
    assert!(list_error(|| page(&format!("<IsTruncated>true</IsTruncated>{POINT}"))).contains("server of S3"));
    let next = |token: u32| format!("<NextContinuationToken>{token}</NextContinuationToken>");
    assert!(list_error(move || page(&(next(1) + POINT))).contains("does not end"));
    let count = AtomicU32::new(0);
    assert!(list_error(move || page(&next(count.fetch_add(1, Ordering::Relaxed)))).contains("does not end"));
}

/// A restore took the point before it, without a word.
#[test]
fn a_point_that_is_listed_but_missing_is_damaged() {
    let bucket = bucket(|request| match request.contains("list-type") {
        true => ("200 OK", page(POINT)),
        false => ("404 X", "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
    });
    let catalog =
        Catalog::read(&Repository::from(crate::backup::repository::Files::Bucket(bucket.into())), Some("vm"))
            .expect("readable");
    assert_eq!(catalog.damaged, ["vm/p.point"]);
}

/// `--keep` deleted the good points, although the tag showed that the new one was damaged.
#[test]
fn a_file_with_another_tag_is_read_back() {
    let put = |status, stored: &'static str| bucket(move |_| (status, stored.to_owned())).put("vm/a", b"abc");
    put("200 OK\r\netag: \"900150983cd24fb0d6963f7d28e17f72\"", "not read").expect("the tag is its MD5");
    put("200 OK\r\netag: \"1\"", "abc").expect("the tag is of another kind");
    let error = put("200 OK\r\netag: \"1\"", "abd").expect_err("it is damaged");
    assert!(error.to_string().contains("has not stored"), "{error}");
}
