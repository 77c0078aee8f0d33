//! Runs the commands of the shell, and remembers the versions that it has seen.

use std::collections::HashMap;

use hex_simd::AsciiCase;
use serde_json::Value;
use xsan_client::view::object::{DeletedView, ObjectView, SiblingView, TransferView};
use xsan_client::view::{self, json};
use xsan_client::{Bucket, ControlClient, GetOptions, Object, ObjectClient, PutOptions};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::proto::CreateBucketRequest;

use super::command::{self, Command};
use super::{topology, volumes};
use crate::cli::cluster::{self, ClusterCommand};
use crate::cli::object::{listing, show};
use crate::cli::stdout;
use crate::failure::{About, Failure};

pub const BUCKET_DEFAULT: &str = "default";
/// Most bytes that `read` and `volume read` print.
pub const READ_BYTES_MAX: u64 = 64 << 20;

pub struct Session {
    pub client: ControlClient,
    pub bucket: Bucket,
    as_json: bool,
    /// For each key, the version of the values that this shell has read or written.
    seen: HashMap<String, String>,
}

impl Session {
    pub fn new(client: &ControlClient, client_id: &str, bucket: &str, as_json: bool) -> Self {
        let bucket = ObjectClient::new(client).with_client_id(client_id).bucket(bucket);
        Self { client: client.clone(), bucket, as_json, seen: HashMap::new() }
    }

    /// Runs a command. Returns the output that it has not printed itself.
    pub async fn run(&mut self, command: Command) -> Result<String, Failure> {
        match self.execute(&command).await {
            Err(failure)
                if failure.code() == Code::BucketNotFound && self.bucket.name() == BUCKET_DEFAULT =>
            {
                let request =
                    CreateBucketRequest { name: BUCKET_DEFAULT.into(), ..CreateBucketRequest::default() };
                match self.client.create_bucket(request).await.about("bucket", BUCKET_DEFAULT) {
                    // Another shell may have been faster.
                    Err(failure) if failure.code() != Code::AlreadyExists => Err(failure),
                    _ => self.execute(&command).await,
                }
            }
            result => result,
        }
    }

    async fn execute(&mut self, command: &Command) -> Result<String, Failure> {
        let (client, bucket, as_json) = (&self.client, self.bucket.name(), self.as_json);
        match command {
            Command::Write { key, value } => self.write(key, value).await,
            Command::Read { key } => self.read(key).await,
            Command::Delete { key } => {
                let left = self.bucket.delete(key, &Vec::from_iter(self.seen.get(key).cloned())).await?;
                self.seen.remove(key);
                Ok(if as_json {
                    json(DeletedView::of(bucket, key, &left))
                } else {
                    show::deleted(bucket, key, &left)
                })
            }
            Command::Info { key } => {
                let info = self.bucket.info(key).await?;
                Ok(if as_json { json(ObjectView::of(bucket, &info)) } else { show::info(bucket, &info) })
            }
            Command::List { prefix } => {
                listing::print(&self.bucket, prefix, String::new(), u64::MAX, as_json).await
            }
            Command::DeviceCreate { name, size_bytes } => {
                volumes::create(client, name, *size_bytes, as_json).await
            }
            Command::DeviceList => volumes::list(client, as_json).await,
            Command::DeviceDelete { name } => volumes::delete(client, name, as_json).await,
            Command::VolumeWrite { name, offset, data } => {
                volumes::write(client, name, *offset, data, as_json).await
            }
            Command::VolumeRead { name, offset, length } => {
                let data = volumes::read(client, name, *offset, *length).await?;
                if as_json {
                    return Ok(json(with_data(
                        serde_json::json!({ "volume": name, "offset": offset }),
                        &data,
                    )));
                }
                print_line(data).map(|()| String::new())
            }
            Command::Topology if !as_json => Ok(topology::show(&client.cluster_status().await?)),
            Command::Status | Command::Topology => {
                cluster::run(client, ClusterCommand::Status, as_json).await.map(|shown| shown.text)
            }
            Command::Help => Ok(command::help()),
            Command::Exit => Ok(String::new()),
        }
    }

    async fn write(&mut self, key: &str, value: &[u8]) -> Result<String, Failure> {
        let options = self.seen.get(key).map(|version| PutOptions::replacing(version)).unwrap_or_default();
        let info = self.bucket.put(key, value.to_vec(), &options).await?;
        // The shell has not read the other siblings, so its next write must keep them.
        let own = info.siblings.iter().find(|sibling| sibling.is_own);
        self.seen.extend(own.map(|own| (key.to_owned(), own.version.clone())));
        if self.as_json {
            return Ok(json(TransferView::of(self.bucket.name(), &info, own)));
        }
        if info.siblings.len() > 1 {
            note(format_args!(
                "note: {key} has {} siblings; a write after a read replaces them",
                info.siblings.len()
            ));
        }
        Ok(show::stored(self.bucket.name(), &info))
    }

    async fn read(&mut self, key: &str) -> Result<String, Failure> {
        let newest = self.read_sibling(key, "").await?;
        let info = newest.info.clone();
        let mut values = vec![newest];
        for sibling in info.siblings.iter().skip(1) {
            values.push(self.read_sibling(key, &sibling.version).await?);
        }
        self.seen.insert(key.to_owned(), info.version.clone());
        if self.as_json {
            let mut shown = view::value(ObjectView::of(self.bucket.name(), &info));
            let sibling =
                |value: &Object| with_data(view::value(SiblingView::of(&value.sibling)), &value.data);
            shown["siblings"] = values.iter().map(sibling).collect();
            return Ok(json(shown));
        }
        if values.len() > 1 {
            note(format_args!(
                "note: {key} has {} siblings, newest first; the next write replaces them",
                values.len()
            ));
        }
        values.into_iter().try_for_each(|value| print_line(value.data)).map(|()| String::new())
    }

    async fn read_sibling(&self, key: &str, version: &str) -> Result<Object, Failure> {
        let download =
            self.bucket.get_stream(key, &GetOptions { version: version.into(), offset: 0 }).await?;
        let size_bytes = download.info().siblings.iter().map(|sibling| sibling.size_bytes).sum();
        if size_bytes > READ_BYTES_MAX {
            let (size, most) = (Amount(size_bytes), Amount(READ_BYTES_MAX));
            return Err(Failure::Line(format!(
                "{key} has {size}, and read prints {most}; use xsan-cli object get"
            )));
        }
        Ok(download.into_object().await?)
    }
}

fn print_line(mut data: Vec<u8>) -> Result<(), Failure> {
    data.push(b'\n');
    stdout::write_data(&data).map(drop)
}

/// Adds bytes to a JSON object: as `text` if they are UTF-8, else as `hex`. The other field is null.
fn with_data(mut object: Value, data: &[u8]) -> Value {
    let text = str::from_utf8(data).ok();
    let hex = text.is_none().then(|| hex_simd::encode_to_string(data, AsciiCase::Lower));
    (object["text"], object["hex"]) = (text.into(), hex.into());
    object
}
