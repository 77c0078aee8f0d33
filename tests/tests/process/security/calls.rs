//! Every call of the `.proto` files, with a request that names one object in all of its fields.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use prost::bytes::{Buf, BufMut};
use prost::encoding;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::tokio_stream;
use tonic::transport::Channel;
use tonic::{Request, Status};
use xsan_protocol::calls::Rule;

const NESTING_MAX: usize = 3;

pub struct Call {
    pub path: String,
    request: String,
}

#[derive(Default)]
pub struct Schema {
    pub calls: Vec<Call>,
    /// The type, name and number of each field.
    messages: BTreeMap<String, Vec<(String, String, u32)>>,
}

impl Schema {
    pub fn read() -> Self {
        let mut schema = Self::default();
        let list = |folder| fs::read_dir(format!("{}/../{folder}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        for file in ["protocol/proto", "protocol/proto/formats", "services/metadata/core/proto"]
            .into_iter()
            .flat_map(list)
            .map(|file| file.unwrap().path())
            .filter(|path| path.is_file())
        {
            let text = fs::read_to_string(file).unwrap();
            let text = Vec::from_iter(text.lines().filter_map(|line| line.split("//").next())).join(" ");
            let package = text.split("package ").nth(1).and_then(|rest| rest.split(';').next()).unwrap();
            let mut scopes: Vec<String> = Vec::new();
            for statement in text.split_inclusive(['{', '}', ';']) {
                let words = statement.split(|c: char| !c.is_alphanumeric() && c != '_');
                let words = Vec::from_iter(
                    words.filter(|word| !["", "stream", "repeated", "optional"].contains(word)),
                );
                match (&words[..], scopes.last().cloned()) {
                    (["oneof", _], Some(outer)) => scopes.push(outer),
                    ([_, name], _) if statement.ends_with('{') => scopes.push(format!("{package}.{name}")),
                    (["rpc", name, request, ..], Some(service)) => {
                        schema.calls.push(Call {
                            path: format!("/{service}/{name}"),
                            request: format!("{package}.{request}"),
                        });
                    }
                    ([kind, name, number], Some(message)) if statement.contains('=') => {
                        let kind = if kind.starts_with(char::is_uppercase) {
                            format!("{package}.{kind}")
                        } else {
                            kind.to_string()
                        };
                        let field = (kind, name.to_string(), number.parse().unwrap());
                        schema.messages.entry(message).or_default().push(field);
                    }
                    _ if statement.ends_with('}') => drop(scopes.pop()),
                    _ => {}
                }
            }
        }
        schema
    }

    /// Of the messages in a message, it fills only the first: that is the head of a stream.
    fn fill(&self, message: &str, name: &str, depth: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (kind, field, number) in self.messages.get(message).into_iter().flatten() {
            match (kind.as_str(), field.as_str()) {
                ("string" | "bytes", "path") => {
                    encoding::string::encode(*number, &"/item".to_owned(), &mut bytes)
                }
                ("string", "key") if message.contains("Object") => {
                    encoding::string::encode(*number, &"item".to_owned(), &mut bytes)
                }
                ("string", "version" | "seen") => {}
                ("string", _) => encoding::string::encode(*number, &name.to_owned(), &mut bytes),
                ("uint32" | "uint64", "id" | "store" | "task" | "volume" | "node") => {
                    encoding::uint64::encode(*number, &1, &mut bytes)
                }
                (kind, _) if self.messages.contains_key(kind) && depth < NESTING_MAX => {
                    encoding::bytes::encode(*number, &self.fill(kind, name, depth + 1), &mut bytes);
                    break;
                }
                _ => {}
            }
        }
        bytes
    }

    /// Returns the bytes of all replies as text, or the error.
    pub async fn make(&self, channel: &Channel, call: &Call, name: &str) -> Result<String, Status> {
        let mut grpc = tonic::client::Grpc::new(channel.clone());
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut request = Request::new(tokio_stream::iter([self.fill(&call.request, name, 0)]));
        request.set_timeout(Duration::from_secs(20));
        let mut replies = grpc.streaming(request, call.path.parse().unwrap(), Raw).await?.into_inner();
        let mut text = String::new();
        while let Some(reply) = replies.message().await? {
            text += &String::from_utf8_lossy(&reply);
        }
        Ok(text)
    }
}

struct Raw;

impl Codec for Raw {
    type Encode = Vec<u8>;
    type Decode = Vec<u8>;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for Raw {
    type Item = Vec<u8>;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Vec<u8>>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining()).to_vec()))
    }
}

#[test]
fn every_call_has_one_role() {
    let calls = Schema::read().calls;
    let without = Vec::from_iter(calls.iter().map(|call| &call.path).filter(|path| Rule::of(path).is_none()));
    assert!(without.is_empty(), "add these to protocol/src/calls/table.rs: {without:?}");
    assert_eq!(
        calls.len(),
        Rule::all().count(),
        "protocol/src/calls/table.rs has a call twice, or one that does not exist"
    );
}
