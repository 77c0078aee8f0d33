//! `xsan-cli object`: its arguments and their execution. `transfer` moves the data.
//!
//! Keys and versions have types of their own, because they may be longer than `check_lengths` allows for names.

use std::path::PathBuf;
use std::str::FromStr;

use clap::Subcommand;
use xsan_client::view::json;
use xsan_client::view::object::{DeletedView, ObjectView, TransferView};
use xsan_client::{ControlClient, GetOptions, ObjectClient, PutOptions};
use xsan_common::logging::output::notes;

use super::stdout::is_standard_output;
use crate::failure::Failure;

pub mod listing;
pub mod show;
mod transfer;

#[derive(Clone, Debug, Subcommand)]
pub enum ObjectCommand {
    /// Store a file as an object
    #[command(after_help = "Examples:\n  xsan-cli object put photos/a.jpg ./a.jpg\n  \
        tar -c dir | xsan-cli object put backups/dir.tar -\n  \
        xsan-cli object put carts/anna ./cart.json --seen 1:7,3:2")]
    Put {
        /// Bucket and key. The key is all text behind the first slash
        #[arg(value_name = "BUCKET/KEY")]
        path: ObjectPath,
        /// File to read, or - for standard input
        file: PathBuf,
        /// Version that this value replaces, as object info shows it. May be repeated.
        /// In a bucket with the rule vector, all other values stay as siblings
        #[arg(long, value_name = "VERSION")]
        seen: Vec<Opaque>,
        /// Name of the writer, which is recorded with the value
        #[arg(long, value_name = "NAME")]
        client_id: Option<String>,
        /// Media type that S3 reports, for example image/jpeg
        #[arg(long, value_name = "TYPE")]
        content_type: Option<String>,
    },
    /// Copy an object to a file. A failed command leaves the file as it was
    #[command(after_help = "Examples:\n  xsan-cli object get photos/a.jpg ./b.jpg\n  \
        xsan-cli object get backups/dir.tar - | tar -x\n  xsan-cli object get carts/anna - --version +1:7")]
    Get {
        /// Bucket and key
        #[arg(value_name = "BUCKET/KEY")]
        path: ObjectPath,
        /// File to write or replace, or - for standard output
        file: PathBuf,
        /// Version of one sibling, as object info shows it [default: the newest sibling]
        #[arg(long, value_name = "VERSION")]
        version: Option<Opaque>,
    },
    /// List objects, in the byte order of their keys
    #[command(
        after_help = "Examples:\n  xsan-cli object list photos\n  xsan-cli object list photos/2026/ --limit 100"
    )]
    List {
        /// Bucket. With a prefix, only the keys that begin with it
        #[arg(value_name = "BUCKET[/PREFIX]")]
        path: Opaque,
        /// List only the keys that follow this one
        #[arg(long, value_name = "KEY", allow_hyphen_values = true)]
        after: Option<Opaque>,
        /// List at most this many keys
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        limit: Option<u64>,
    },
    /// Show the version vector and the siblings of an object
    #[command(after_help = "Example:\n  xsan-cli object info photos/a.jpg")]
    Info {
        /// Bucket and key
        #[arg(value_name = "BUCKET/KEY")]
        path: ObjectPath,
    },
    /// Delete an object
    #[command(after_help = "Example:\n  xsan-cli object delete photos/a.jpg")]
    Delete {
        /// Bucket and key
        #[arg(value_name = "BUCKET/KEY")]
        path: ObjectPath,
        /// In a bucket with the rule vector, delete only this version. May be repeated [default: all siblings]
        #[arg(long, value_name = "VERSION")]
        seen: Vec<Opaque>,
    },
}

/// Text that only the cluster interprets.
#[derive(Clone, Debug, Default)]
pub struct Opaque(String);

impl FromStr for Opaque {
    type Err = !;

    fn from_str(text: &str) -> Result<Self, !> {
        Ok(Self(text.to_owned()))
    }
}

/// `BUCKET/KEY`.
#[derive(Clone, Debug)]
pub struct ObjectPath {
    bucket: String,
    key: String,
}

/// Reports a text that names no object.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("is not BUCKET/KEY, for example photos/a.jpg")]
pub struct PathError;

impl FromStr for ObjectPath {
    type Err = PathError;

    fn from_str(text: &str) -> Result<Self, PathError> {
        let parts = text.split_once('/').filter(|(bucket, key)| !bucket.is_empty() && !key.is_empty());
        parts.map(|(bucket, key)| Self { bucket: bucket.to_owned(), key: key.to_owned() }).ok_or(PathError)
    }
}

fn texts(versions: Vec<Opaque>) -> Vec<String> {
    versions.into_iter().map(|version| version.0).collect()
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: ObjectCommand, as_json: bool) -> Result<String, Failure> {
    let objects = ObjectClient::new(client);
    match command {
        ObjectCommand::Put { path: ObjectPath { bucket, key }, file, seen, client_id, content_type } => {
            let handle = objects.with_client_id(&client_id.unwrap_or_default()).bucket(&bucket);
            let content_type = content_type.unwrap_or_default();
            let options = PutOptions { seen: texts(seen), content_type, progress: None };
            let info = transfer::put(&handle, &key, &file, options).await?;
            let own = info.siblings.iter().find(|sibling| sibling.is_own);
            if as_json {
                return Ok(json(TransferView::of(&bucket, &info, own)));
            }
            show::siblings_note(&bucket, &info).into_iter().for_each(notes);
            Ok(show::stored(&bucket, &info))
        }
        ObjectCommand::Get { path: ObjectPath { bucket, key }, file, version } => {
            let options = GetOptions { version: version.unwrap_or_default().0, offset: 0 };
            let mut download = objects.bucket(&bucket).get_stream(&key, &options).await?;
            transfer::get(&mut download, &file).await?;
            let (info, sibling, is_piped) = (download.info(), download.sibling(), is_standard_output(&file));
            if options.version.is_empty() && (is_piped || !as_json) {
                show::siblings_note(&bucket, info).into_iter().for_each(notes);
            }
            Ok(match (is_piped, as_json) {
                (true, _) => String::new(),
                (false, true) => json(TransferView::of(&bucket, info, Some(sibling))),
                (false, false) => show::fetched(&bucket, &key, sibling, &file),
            })
        }
        ObjectCommand::List { path, after, limit } => {
            let (bucket, prefix) = path.0.split_once('/').unwrap_or((&path.0, ""));
            let (after, limit) = (after.unwrap_or_default().0, limit.unwrap_or(u64::MAX));
            listing::print(&objects.bucket(bucket), prefix, after, limit, as_json).await
        }
        ObjectCommand::Info { path: ObjectPath { bucket, key } } => {
            let info = objects.bucket(&bucket).info(&key).await?;
            Ok(if as_json { json(ObjectView::of(&bucket, &info)) } else { show::info(&bucket, &info) })
        }
        ObjectCommand::Delete { path: ObjectPath { bucket, key }, seen } => {
            let left = objects.bucket(&bucket).delete(&key, &texts(seen)).await?;
            Ok(if as_json {
                json(DeletedView::of(&bucket, &key, &left))
            } else {
                show::deleted(&bucket, &key, &left)
            })
        }
    }
}
