//! The operations that clients send to gateways, and the bytes of their values.
//!
//! Each change has a token of its own. A value has it as its ETag, and its bytes are computed from it.

use bytes::Bytes;
use xsan_meta_core::proto::{BucketName, Deletion, Entry, List, Rule, Value};

/// Names a change, from 1.
pub type Token = u64;

/// Stands for any delete marker in the result of an operation.
pub const MARKER: Token = 0;

/// The keys of each bucket, in byte order.
pub const KEYS: [&str; 3] = ["a", "a/b", "b"];

/// The store has one bucket of each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bucket {
    Timestamp = 1,
    Vector = 2,
    Versioned = 3,
}

impl Bucket {
    pub const ALL: [Self; 3] = [Self::Timestamp, Self::Vector, Self::Versioned];

    pub fn name(self) -> BucketName {
        BucketName { id: self as u64, name: format!("{self:?}"), keeps_siblings: self == Self::Vector }
    }
}

/// The content of a put.
#[derive(Clone, Debug)]
pub struct Shape {
    /// In bytes. The first part has number 1.
    pub parts: Vec<u64>,
    pub is_upload: bool,
}

#[derive(Clone, Debug)]
pub enum Work {
    Put(Token, Shape, Rule),
    Delete(Token, Deletion),
    Get,
    List(List),
}

#[derive(Clone, Debug)]
pub struct Operation {
    pub bucket: Bucket,
    pub key: &'static str,
    pub work: Work,
}

/// The content of the first page of a part.
pub const fn first_page(token: Token, part: u32) -> u64 {
    (token << 32) | ((part as u64) << 16)
}

/// The data of a part that is stored in the database.
pub fn inline_bytes(first_page: u64, size_bytes: u64) -> Bytes {
    let mut bytes = first_page.to_be_bytes().repeat(size_bytes.div_ceil(8) as usize);
    bytes.truncate(size_bytes as usize);
    bytes.into()
}

pub fn token_of(value: &Value) -> Token {
    if value.is_delete_marker { MARKER } else { value.etag.parse().expect("each ETag is a token") }
}

pub fn tokens_of(entry: Option<&Entry>) -> Vec<Token> {
    entry.iter().flat_map(|entry| &entry.siblings).map(token_of).collect()
}
