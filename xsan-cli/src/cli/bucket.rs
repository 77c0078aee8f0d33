//! `xsan-cli bucket`: its arguments, their execution and their text.

use clap::{ArgGroup, Subcommand, ValueEnum};
use xsan_client::view::bucket::{BucketInfoView, BucketView, PlanView};
use xsan_client::view::json;
use xsan_client::{ControlClient, ObjectClient};
use xsan_common::config::size::Amount;
use xsan_common::logging::output::note;
use xsan_protocol::error::Retry;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{
    self, BucketStatus, BucketUsage, ChangeBucketRequest, CreateBucketRequest, ObjectStoreStatus, StoreKind,
};
use xsan_transfer::sync::{self, SyncOptions, Synced};

use super::store::{self, PolicyOptions};
use super::{cold, has_user, require, transfer, values};
use crate::failure::{About, Failure};
use crate::text::{Number, Text, count, facts, table, time};

#[derive(Clone, Debug, Subcommand)]
pub enum BucketCommand {
    /// Create a bucket. It blocks public access
    #[command(after_help = "Examples:\n  xsan-cli bucket create photos\n  \
        xsan-cli bucket create carts --conflicts vector --policy gold --store shop")]
    Create {
        /// Name: 3 to 63 lower-case letters, digits, '.' and '-'
        name: String,
        /// Rule for writes to one key that have not seen each other
        #[arg(long, value_name = "RULE", default_value = "timestamp")]
        conflicts: Conflicts,
        /// Policy of its object store [default: that of the store if it exists, else default]
        #[arg(long, value_name = "NAME")]
        policy: Option<String>,
        /// Object store, which is created with its first bucket. Buckets in different stores scale side by side
        /// [default: the name of the policy, else default]
        #[arg(long, value_name = "NAME")]
        store: Option<String>,
    },
    /// List buckets
    #[command(after_help = "Example:\n  xsan-cli bucket list")]
    List,
    /// Show one bucket, with the number and size of its objects
    #[command(after_help = "Example:\n  xsan-cli bucket info photos")]
    Info {
        /// Name of the bucket
        name: String,
    },
    /// Let the object store of a bucket go on after all replicas of some of its groups were damaged
    #[command(
        after_help = "Example:\n  xsan-cli bucket accept-loss photos\n\nSome content may then be missing, older, or zeroes."
    )]
    AcceptLoss {
        /// Name of the bucket
        name: String,
        #[command(flatten)]
        options: super::loss::AcceptOptions,
    },
    /// Change the quota or the versioning of a bucket, the access to it, or the policy of its object store
    #[command(
        after_help = "Examples:\n  xsan-cli bucket set site --public-read\n  xsan-cli bucket set photos --quota 500GiB\n  \
        xsan-cli bucket set photos --policy gold --dry-run\n  xsan-cli bucket set photos --policy gold\n\n\
        If the policy asks for other replicas or devices, the data moves there while clients use it."
    )]
    #[command(group = ArgGroup::new("change").required(true).multiple(true).args(["policy", "public_read", "allow_public", "private", "quota", "versioning", "remove_access_policy"]))]
    Set {
        /// Name of the bucket
        name: String,
        #[command(flatten)]
        rules: Rules,
        /// Name of the policy
        #[arg(long, value_name = "NAME", conflicts_with = "Rules")]
        policy: Option<String>,
        /// Go on although the policy takes replicas or the encryption away
        #[arg(long, requires = "policy")]
        lower_protection: bool,
        /// Change nothing. Only show what the policy would change, and what would move
        #[arg(long, conflicts_with = "Rules")]
        dry_run: bool,
        /// Also give the policy to the other buckets of its store. Without this, a store that has any is refused
        #[arg(long, conflicts_with = "Rules")]
        related: bool,
    },
    /// Copy the objects of a bucket on another S3 server. A repetition copies only new and replaced objects
    #[command(
        after_help = "Example:\n  xsan-cli bucket sync s3://old-bucket photos --endpoint https://minio.example.org:9000\n\n\
        AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY name a key of that server. The command copies the current versions,\n\
        with their headers and tags. It keeps objects that are newer here. It deletes nothing, but names the\n\
        copies whose originals were deleted."
    )]
    Sync {
        /// s3://BUCKET, or s3://BUCKET/PREFIX. The keys of the copies do not have the prefix
        #[arg(value_parser = source)]
        source: String,
        /// Name of a bucket of this cluster
        name: String,
        /// Address of the S3 server. AWS_REGION names its region, and AWS_CA_BUNDLE a file with its authority
        #[arg(long, env = "AWS_ENDPOINT_URL", value_name = "URL", hide_env_values = true)]
        endpoint: Option<String>,
        /// Copy nothing. Only count the objects that would be copied
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete an empty bucket
    #[command(after_help = "Example:\n  xsan-cli bucket delete photos")]
    Delete {
        /// Name of the bucket
        name: String,
        /// Delete it with its objects. Only for a bucket whose store has lost data. It asks, unless you give --yes
        #[arg(long)]
        lost: bool,
        /// Do not ask for confirmation. A terminal also asks if the bucket has unfinished uploads
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Rules {
    /// Let anyone get its objects through S3, without a key. A list still needs one
    #[arg(long, conflicts_with = "private")]
    public_read: bool,
    /// Let S3 clients make it and its objects public, by policies and ACLs. Stored ones take effect too
    #[arg(long, conflicts_with = "private")]
    allow_public: bool,
    /// End all public access, also by the ACLs of objects, and refuse new public policies and ACLs
    #[arg(long)]
    private: bool,
    /// Most bytes of its objects, earlier versions and unfinished uploads together, or the word off
    #[arg(long, value_name = "SIZE", value_parser = values::quota)]
    quota: Option<u64>,
    /// Whether deleted and replaced objects stay as earlier versions. off suspends that, and keeps the present ones
    #[arg(long, value_name = "on|off", value_parser = clap::builder::BoolishValueParser::new(), hide_possible_values = true)]
    versioning: Option<bool>,
    /// Remove the policy that S3 has set, for example one that locks every key out
    #[arg(long)]
    remove_access_policy: bool,
}

fn source(text: &str) -> Result<String, &'static str> {
    text.strip_prefix("s3://").map(str::to_owned).ok_or("does not begin with s3://")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Conflicts {
    /// The later write replaces the earlier one
    Timestamp,
    /// Both values stay as siblings, until a write names both
    Vector,
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: BucketCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        BucketCommand::Create { name, conflicts, policy, store } => {
            let conflicts = match conflicts {
                Conflicts::Timestamp => proto::Conflicts::Timestamp,
                Conflicts::Vector => proto::Conflicts::Vector,
            };
            let request = CreateBucketRequest {
                name: name.clone(),
                conflicts: conflicts.into(),
                policy: policy.unwrap_or_default(),
                store: store.unwrap_or_default(),
                ..CreateBucketRequest::default()
            };
            let view = BucketView::of(&client.create_bucket(request).await.about("bucket", &name)?);
            Ok(if as_json {
                json(view)
            } else {
                format!("bucket {name} created in object store {}", view.store)
            })
        }
        BucketCommand::List => {
            let buckets: Vec<_> = client.list_buckets().await?.iter().map(BucketView::of).collect();
            Ok(if as_json { json(buckets) } else { list(buckets) })
        }
        BucketCommand::AcceptLoss { name, options } => {
            super::loss::accept(client, Some(StoreKind::Objects), &name, &options, as_json).await
        }
        BucketCommand::Info { name } => {
            let status = client.get_bucket(&name).await.about("bucket", &name)?;
            let usage = match ObjectClient::new(client).bucket(&name).usage().await {
                // The store and its node help to find the cause.
                Err(error) if error.code().retry() != Retry::Never => {
                    note(format_args!(
                        "note: the content is unknown: error {}: {error}",
                        error.code().number()
                    ));
                    None
                }
                usage => Some(usage?),
            };
            // The service of a new store may have been appointed meanwhile.
            let status = client.get_bucket(&name).await.unwrap_or(status);
            let footprint = store::footprint(client, proto::StoreKind::Objects, &name).await;
            Ok(if as_json {
                json(BucketInfoView::of(&status, usage.as_ref(), footprint.as_ref()))
            } else {
                info(&status, usage, footprint.as_ref())
            })
        }
        BucketCommand::Sync { source, name, endpoint, dry_run } => {
            let options = SyncOptions { source, s3: transfer::s3_settings(endpoint), bucket: name, dry_run };
            let synced = sync::sync(client, &transfer::monitor(), options).await?;
            Ok(if as_json { json(synced) } else { synced_text(synced, dry_run) })
        }
        BucketCommand::Set { name, rules, policy: None, .. } => {
            let status = client.get_bucket(&name).await.about("bucket", &name)?;
            // A node of an older release would ignore these wishes.
            let level = match rules {
                Rules { allow_public: true, .. } => FeatureLevel::SAFE_DEFAULTS,
                Rules { versioning: Some(_), .. } => FeatureLevel::RESTORES,
                _ => FeatureLevel::BUCKET_RULES,
            };
            client.require_level(level, &format!("bucket {name}")).await?;
            let change = ChangeBucketRequest {
                is_public: (rules.public_read || rules.private).then_some(rules.public_read),
                allows_public_access: rules.allow_public,
                quota_bytes: rules.quota,
                keeps_versions: rules.versioning,
                removes_access_policy: rules.remove_access_policy,
                ..ChangeBucketRequest::default()
            };
            let usage = ObjectClient::new(client).bucket(&name).change(change).await?;
            Ok(if as_json {
                json(BucketInfoView::of(&status, Some(&usage), None))
            } else {
                info(&status, Some(usage), None)
            })
        }
        BucketCommand::Set {
            name,
            policy: Some(policy),
            dry_run: is_dry_run,
            related,
            lower_protection,
            ..
        } => {
            let BucketStatus { bucket, store } = client.get_bucket(&name).await.about("bucket", &name)?;
            let options = PolicyOptions { policy, lower_protection, dry_run: is_dry_run };
            let change =
                store::set_policy(client, store.unwrap_or_default(), &name, options, related, None).await?;
            let view = BucketView::of(&BucketStatus { bucket, store: Some(change.after.clone()) });
            Ok(match (as_json, is_dry_run) {
                (true, true) => json(PlanView::of(view, &change.moves)),
                (true, false) => json(view),
                (false, _) => change.text(),
            })
        }
        BucketCommand::Delete { name, lost, yes } => {
            let (bucket, mut uploads) = (ObjectClient::new(client).bucket(&name), 0);
            if lost {
                if !yes {
                    require(&format!("Delete bucket {name} and all its objects?"))?;
                }
                bucket.delete_lost_bucket().await?;
            } else {
                let usage = match bucket.usage().await {
                    // The deletion gives the reason, or completes an earlier one that has closed the bucket.
                    Err(error) if error.code().retry() == Retry::Never => BucketUsage::default(),
                    usage => usage?,
                };
                uploads = usage.upload_count;
                // A bucket with objects is refused.
                if uploads > 0 && usage.object_count + usage.earlier_count == 0 && has_user(yes) {
                    require(&format!("Delete bucket {name} and {}?", count(uploads, "unfinished upload")))?;
                }
                bucket.delete_bucket().await?;
            }
            Ok(match uploads {
                _ if as_json => json(serde_json::json!({ "deleted": name, "upload_count": uploads })),
                0 => format!("bucket {name} deleted"),
                _ => format!("bucket {name} deleted, with {}", count(uploads, "unfinished upload")),
            })
        }
    }
}

fn synced_text(synced: Synced, is_dry_run: bool) -> String {
    let verb = if is_dry_run { "would be copied" } else { "copied" };
    let kept = [
        (synced.newer_count, "because they are newer here"),
        (synced.stale_count, "although this source has no originals of them"),
    ];
    let kept =
        kept.iter().filter(|(count, _)| *count > 0).map(|(count, why)| format!(", {count} kept {why}"));
    let (objects, size) = (count(synced.copied_count, "object"), Amount(synced.copied_bytes));
    format!("{objects} with {size} {verb}; {} equal{}", synced.equal_count, String::from_iter(kept))
}

fn list(buckets: Vec<BucketView>) -> String {
    if buckets.is_empty() {
        return String::from("no buckets");
    }
    let rows = buckets.into_iter().map(|bucket| {
        vec![bucket.name, bucket.conflicts.into(), bucket.store, bucket.policy, time(bucket.created_unix_ms)]
    });
    table(&[Text("BUCKET"), Text("CONFLICTS"), Text("STORE"), Text("POLICY"), Text("CREATED")], rows)
}

fn info(status: &BucketStatus, usage: Option<BucketUsage>, footprint: Option<&proto::Footprint>) -> String {
    let bucket = BucketView::of(status);
    let creator = bucket.creator.map(|key| format!(" with key {key}")).unwrap_or_default();
    let service = bucket.node.map_or_else(|| "no service".to_owned(), |node| format!("service on {node}"));
    let mut lines = vec![
        ("Bucket", bucket.name),
        ("Conflicts", bucket.conflicts.to_owned()),
        ("Store", format!("{} ({service})", bucket.store)),
        ("Policy", status.store.as_ref().map(store::policy).unwrap_or_default()),
        ("Created", format!("{}{creator}", time(bucket.created_unix_ms))),
    ];
    if let Some(usage) = usage {
        lines.push(("Objects", usage.object_count.to_string()));
        lines.push(("Size", Amount(usage.size_bytes).to_string()));
        let with_size = |bytes| if bytes > 0 { format!(", with {}", Amount(bytes)) } else { String::new() };
        if usage.earlier_count > 0 {
            lines.push((
                "Earlier",
                format!("{}{}", count(usage.earlier_count, "version"), with_size(usage.earlier_bytes)),
            ));
        }
        lines
            .push(("Uploads", format!("{} unfinished{}", usage.upload_count, with_size(usage.upload_bytes))));
        if usage.quota_bytes > 0 {
            let used = Amount(usage.size_bytes + usage.earlier_bytes + usage.upload_bytes);
            lines.push(("Quota", format!("{used} of {} used", Amount(usage.quota_bytes))));
        }
        lines.push((
            "Versioning",
            usage.versioning + if usage.has_object_lock { ", with object lock" } else { "" },
        ));
        let policy = if usage.has_access_policy { ", with an access policy" } else { "" };
        let access = match (usage.is_public, usage.is_private) {
            (true, _) => format!("public{policy}"),
            (false, true) => format!("private{policy}"),
            (false, false) => format!("objects can be public{policy}; bucket set --private blocks that"),
        };
        lines.push(("Access", access));
    }
    lines.extend(cold::facts(footprint, "in the whole store"));
    facts(&lines)
}

/// Returns the table of object stores behind an empty line, or nothing if there is none.
pub fn stores(stores: &[ObjectStoreStatus]) -> String {
    if stores.is_empty() {
        return String::new();
    }
    let rows = stores.iter().cloned().map(|store| {
        vec![
            store.name,
            store.policy,
            store.replica_count.to_string(),
            store.bucket_count.to_string(),
            store.node,
        ]
    });
    let columns =
        [Text("OBJECT STORE"), Text("POLICY"), Number("REPLICAS"), Number("BUCKETS"), Text("SERVICE")];
    format!("\n{}", table(&columns, rows))
}
