//! `xsan-cli key`: the access keys of S3 clients.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use clap::Subcommand;
use clap::builder::NonEmptyStringValueParser;
use serde_json::{Value, json};
use tokio::time::timeout;
use xsan_client::ControlClient;
use xsan_client::view::bucket::{KeyView, NewKeyView};
use xsan_client::view::json;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{AccessKey, CreateKeyRequest};

use super::change::compare;
use super::secret;
use crate::failure::{About, Failure};
use crate::text::{Text, facts, table, time};

/// How long `create` waits for an endpoint. The first key starts xsan-meta.
const ENDPOINT_WAIT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Subcommand)]
pub enum KeyCommand {
    /// Create an access key. Its secret is shown only once
    #[command(after_help = "Examples:\n  xsan-cli key create admin\n  \
        xsan-cli --json key create backup --buckets 'photos*'\n  \
        xsan-cli key create loki --access-policy loki.json")]
    Create {
        /// Name of the key
        name: String,
        #[command(flatten)]
        rights: Rights,
    },
    /// Add an access key of another S3 server, so that its clients keep their settings
    #[command(
        after_help = "Example:\n  xsan-cli key import app --access-key app-prod --secret-file secret --buckets 'app*'"
    )]
    Import {
        /// Name of the key
        name: String,
        /// Its id: 3 to 128 letters, digits, '.', '_', '-' and '@'
        #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
        access_key: String,
        /// File with its secret of 8 to 128 bytes; - is standard input
        #[arg(long, value_name = "FILE")]
        secret_file: PathBuf,
        #[command(flatten)]
        rights: Rights,
    },
    /// List access keys, without their secrets
    #[command(after_help = "Example:\n  xsan-cli key list")]
    List,
    /// Delete an access key. Its buckets and objects stay
    #[command(after_help = "Example:\n  xsan-cli key delete backup")]
    Delete {
        /// Name of the key
        name: String,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Rights {
    /// Buckets that the key may use, create and delete, separated by commas; * matches any text.
    /// A pattern matches the buckets of a tenant only if it begins with the tenant's prefix [default: *]
    #[arg(long, value_name = "PATTERN", value_delimiter = ',')]
    buckets: Vec<String>,
    /// Let its patterns match the buckets of all tenants, also of later ones
    #[arg(long)]
    with_tenants: bool,
    /// Let it only read and list them
    #[arg(long)]
    read_only: bool,
    /// File with a policy as for a user of AWS. In its buckets, the key then has only the rights that this allows
    #[arg(long, value_name = "FILE", conflicts_with = "read_only")]
    access_policy: Option<PathBuf>,
}

impl Rights {
    fn request(self, name: &str) -> Result<CreateKeyRequest, Failure> {
        Ok(CreateKeyRequest {
            name: name.to_owned(),
            buckets: self.buckets,
            with_tenants: self.with_tenants,
            read_only: self.read_only,
            access_policy: self.access_policy.as_deref().map(read_policy).transpose()?.unwrap_or_default(),
            ..Default::default()
        })
    }
}

/// In a request, an empty text would mean a key with all rights.
fn read_policy(path: &Path) -> Result<String, Failure> {
    match fs::read_to_string(path) {
        Ok(text) if text.is_empty() => Err(io::Error::other("it is empty, and must hold a policy")),
        text => text,
    }
    .map_err(|error| Failure::unusable(path.display(), error))
}

/// For `--if-absent`: how a key differs from these options. No reply has its secret, so that is not compared.
pub async fn differences(
    client: &ControlClient,
    command: &KeyCommand,
    present: &Value,
) -> Result<Vec<String>, Failure> {
    let (rights, id) = match command {
        KeyCommand::Create { rights, .. } => (rights, &present["access_key"]),
        KeyCommand::Import { rights, access_key, .. } => (rights, &json!(access_key)),
        KeyCommand::List | KeyCommand::Delete { .. } => return Ok(Vec::new()),
    };
    let CreateKeyRequest { mut buckets, read_only, access_policy, with_tenants, .. } =
        rights.clone().request("")?;
    if buckets.is_empty() {
        // For a tenant, all buckets are those of its prefix. Only a refusal shows that the caller is one.
        let pattern = present["buckets"][0].as_str().filter(|one| one.len() > 1 && one.ends_with('*'));
        let is_tenant =
            pattern.is_some() && client.list_users().await.is_err_and(|error| error.code() == Code::Denied);
        buckets.push(pattern.filter(|_| is_tenant).unwrap_or("*").to_owned());
    }
    // The cluster keeps a policy without its white space.
    let policy = serde_json::from_str::<Value>(access_policy.trim_start_matches('\u{feff}'));
    let policy =
        Some(policy.map_or(access_policy, |policy| policy.to_string())).filter(|text| !text.is_empty());
    let mut asked =
        json!({ "access_key": id, "buckets": buckets, "read_only": read_only, "access_policy": policy });
    // An earlier release has given this right to every key, so only its absence is a difference.
    if with_tenants {
        asked["with_tenants"] = true.into();
    }
    Ok(compare(present, &asked))
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: KeyCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        KeyCommand::Import { name, access_key, secret_file, rights } => {
            let request = CreateKeyRequest {
                access_key,
                secret_key: secret::read(&secret_file)?,
                ..rights.request(&name)?
            };
            let key = client.add_key(request).await.about("key", &name)?;
            Ok(if as_json { json(KeyView::of(&key)) } else { format!("key {name} imported") })
        }
        KeyCommand::Create { name, rights } => {
            let key = client.add_key(rights.request(&name)?).await.about("key", &name)?;
            // The key exists, so no error may keep its secret from the user.
            let gateways = timeout(ENDPOINT_WAIT, client.list_gateways()).await.ok().and_then(Result::ok);
            let view = NewKeyView::of(&key, &gateways.unwrap_or_default());
            Ok(if as_json { json(view) } else { created(view) })
        }
        KeyCommand::List => {
            let keys = client.list_keys().await?;
            Ok(if as_json { json(Vec::from_iter(keys.iter().map(KeyView::of))) } else { list(&keys) })
        }
        KeyCommand::Delete { name } => {
            client.delete_key(&name).await.about("key", &name)?;
            Ok(if as_json { json(json!({ "deleted": name })) } else { format!("key {name} deleted") })
        }
    }
}

fn buckets(key: &KeyView) -> String {
    let limit = match (key.read_only, key.access_policy) {
        (true, _) => " (read-only)",
        (false, "") => "",
        (false, _) => " (access policy)",
    };
    let tenants = if key.with_tenants { " (with tenants)" } else { "" };
    format!("{}{tenants}{limit}", key.buckets.join(","))
}

fn created(view: NewKeyView) -> String {
    let mut lines = vec![
        ("Key", view.key.name.to_owned()),
        ("Buckets", buckets(&view.key)),
        ("Access key", view.key.access_key.to_owned()),
        ("Secret key", view.secret_key.to_owned()),
    ];
    lines.extend(view.endpoint.map(|endpoint| ("Endpoint", endpoint)));
    format!("{}\nStore the secret key now: no command shows it again.", facts(&lines))
}

fn list(keys: &[AccessKey]) -> String {
    if keys.is_empty() {
        return String::from("no keys");
    }
    let row = |key: &AccessKey| {
        vec![key.name.clone(), key.access_key.clone(), buckets(&KeyView::of(key)), time(key.created_unix_ms)]
    };
    table(&[Text("KEY"), Text("ACCESS KEY"), Text("BUCKETS"), Text("CREATED")], keys.iter().map(row))
}
