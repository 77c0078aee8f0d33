//! `xsan-cli backup`: its arguments, and their calls of `xsan_transfer::backup`.

pub mod schedule;
pub mod show;

use std::num::NonZero;
use std::path::PathBuf;

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_common::logging::output::note;
use xsan_common::process::exit;
use xsan_transfer::backup::{self, Outcome, Saved, Unsaved};

use super::properties::PropertyOptions;
use super::transfer::{monitor, s3_settings};
use super::{require, secret};
use crate::failure::{Failure, Shown};

#[derive(Clone, Debug, Subcommand)]
pub enum BackupCommand {
    /// Copy the changes since the last backup of each guest, volume, file system or bucket to a repository, while clients use them
    #[command(
        after_help = "Examples:\n  xsan-cli backup create vm-1 --repository /mnt/backups --new-repository\n  \
        xsan-cli backup create vm-1 --repository /mnt/backups --keep 30\n  \
        xsan-cli backup create --pool xsan-pool --repository /mnt/backups --keep-daily 7 --keep-monthly 12\n  \
        xsan-cli backup create --guests web-7,db-1 --repository /mnt/backups\n  \
        xsan-cli backup create home: photos/ --repository /mnt/backups\n  \
        xsan-cli backup create db-data db-log --repository s3://backups/lab --endpoint https://10.0.1.1:9000 --new-repository\n\n\
        All named volumes are saved at one point in time, and each file system at one of its own.\n\
        A file of a pool is saved with its backing files and overlays. A bucket is saved key by key.\n\
        Each volume and file system keeps one snapshot, for its next backup.\n\
        No point is deleted before all named volumes are saved."
    )]
    Create(CreateOptions),
    /// List the points of a repository. It needs no cluster
    #[command(after_help = "Example:\n  xsan-cli backup list vm-1 --repository /mnt/backups")]
    List(Selection),
    /// Make a new guest, volume, file system or bucket from a point, in this cluster or another one
    #[command(after_help = "Examples:\n  xsan-cli backup restore vm-1 --repository /mnt/backups\n  \
        xsan-cli backup restore vm-1@20261121-043000-7c1e --name vm-1-old --repository /mnt/backups\n  \
        xsan-cli backup restore --guest web-7 --name web-7b --repository /mnt/backups")]
    Restore(RestoreOptions),
    /// Read all data of the points, and check it. It needs no cluster.
    /// It exits with 1 if a point cannot be restored, or if the newest one lacks a volume
    #[command(after_help = "Example:\n  xsan-cli backup verify --repository /mnt/backups")]
    Verify(Selection),
    /// Delete points of a repository. It needs no cluster
    #[command(
        after_help = "Examples:\n  xsan-cli backup delete vm-1@20261121-043000-7c1e --with-later --repository /mnt/backups\n  \
        xsan-cli backup delete vm-1 --repository /mnt/backups --dry-run"
    )]
    Delete(DeleteOptions),
    /// Create, show and delete the schedules by which the cluster itself makes backups
    Schedule {
        #[command(subcommand)]
        command: schedule::ScheduleCommand,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Place {
    /// An existing directory, or s3://BUCKET/PREFIX with the keys in AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(long, short, env = "XSAN_REPOSITORY", value_name = "DIR|URL")]
    repository: PathBuf,
    /// Address of the S3 server. AWS_REGION names its region, and AWS_CA_BUNDLE a file with its authority
    #[arg(long, env = "AWS_ENDPOINT_URL", value_name = "URL", hide_env_values = true)]
    endpoint: Option<String>,
    /// File with one line, the passphrase that encrypts new points and opens earlier ones; - is standard input
    #[arg(long, env = "XSAN_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Place {
    fn passphrase(&self) -> Result<Option<String>, Failure> {
        self.key_file.as_deref().map(secret::read).transpose()
    }

    fn open(self) -> Result<backup::Place, Failure> {
        let passphrase = self.passphrase()?.map(backup::Passphrase::new);
        Ok(backup::Place { repository: self.repository, s3: s3_settings(self.endpoint), passphrase })
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct DeleteOptions {
    /// One point as VOLUME@POINT, or all points of a volume, FILE_SYSTEM:, BUCKET/ or guest:NAME
    #[arg(value_name = "VOLUME[@POINT]")]
    source: String,
    #[command(flatten)]
    place: Place,
    /// Also delete the later points that build on it
    #[arg(long)]
    with_later: bool,
    /// Change nothing. Only show which points would be deleted
    #[arg(long)]
    dry_run: bool,
    /// Do not ask
    #[arg(long, short)]
    yes: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Sources {
    /// Names of the volumes, file systems and buckets. NAME: always means a file system, and NAME/ a bucket
    #[arg(required_unless_present_any = ["pool", "prefix", "all", "guests"], value_name = "VOLUME")]
    volumes: Vec<String>,
    /// These guests of libvirt, or all: their definitions and volumes. QEMU's guest agent freezes their file systems
    #[arg(long, alias = "guest", value_name = "GUEST,…|all", value_delimiter = ',',
          value_parser = clap::builder::NonEmptyStringValueParser::new())]
    guests: Vec<String>,
    #[command(flatten)]
    patterns: Patterns,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Patterns {
    /// All files of this libvirt pool; it can be repeated
    #[arg(long)]
    pool: Vec<String>,
    /// Everything whose name begins with this; it can be repeated
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefix: Vec<String>,
    /// Everything
    #[arg(long)]
    all: bool,
}

impl From<Patterns> for backup::Selection {
    fn from(given: Patterns) -> Self {
        Self { pools: given.pool, prefixes: given.prefix, all: given.all, guests: Vec::new() }
    }
}

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Periods {
    /// Keep the first point of each of the last COUNT days that have one, in UTC. Without --keep, the newest point stays too
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep_daily: Option<u32>,
    /// The same for weeks
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep_weekly: Option<u32>,
    /// The same for months
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep_monthly: Option<u32>,
}

impl From<Periods> for backup::Calendar {
    fn from(given: Periods) -> Self {
        let [days, weeks, months] =
            [given.keep_daily, given.keep_weekly, given.keep_monthly].map(Option::unwrap_or_default);
        Self { days, weeks, months }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    #[command(flatten)]
    sources: Sources,
    #[command(flatten)]
    place: Place,
    /// Copy all data, so that the new point needs no earlier one
    #[arg(long)]
    full: bool,
    /// Copy all data if a restore would otherwise need more points than this
    #[arg(long, value_name = "COUNT", default_value_t = backup::CreateOptions::CHAIN_MAX_DEFAULT,
          value_parser = clap::value_parser!(u16).range(1..))]
    chain_max: u16,
    /// Afterwards, delete the points of each volume that the newest COUNT points do not need. Those of schedules stay [default: keep all]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    periods: Periods,
    /// Let --keep also delete the points of other volumes with the same name, such as one that this volume replaces,
    /// and the last point from before a loss of data
    #[arg(long, requires = "keep")]
    adopt: bool,
    /// Begin a repository in an empty place, or use one that this cluster does not know. Give it once, and not in a script that repeats
    #[arg(long)]
    new_repository: bool,
    /// Without --key-file, also save encrypted sources. Their data is then READABLE in the repository
    #[arg(long)]
    allow_unencrypted: bool,
    /// Change nothing. Only show what would be copied, and which points and snapshots would be deleted
    #[arg(long)]
    dry_run: bool,
}

#[derive(Clone, Debug, clap::Args)]
pub struct Selection {
    /// Only the points of this volume, FILE_SYSTEM:, BUCKET/ or guest:NAME
    volume: Option<String>,
    #[command(flatten)]
    place: Place,
}

#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("policy", |arg| arg.help("Policy of the new volume [default: that of the saved volume]")))]
pub struct RestoreOptions {
    /// The volume, FILE_SYSTEM: or BUCKET/ in the repository, for its newest point, or VOLUME@POINT
    #[arg(value_name = "VOLUME[@POINT]", required_unless_present = "guest")]
    source: Option<String>,
    /// Restore this guest with its volumes, and define it in the libvirt of this host. It is not started.
    /// With --name, it is a copy with its own UUID, MAC addresses and volumes
    #[arg(long, value_name = "GUEST[@POINT]", conflicts_with_all = ["source", "with_rules", "store"])]
    guest: Option<String>,
    /// Name of the new guest, volume, file system or bucket [default: that in the repository]
    #[arg(long)]
    name: Option<String>,
    /// Also give a bucket its access policy, ACLs, locks, expiry rules and notifications
    #[arg(long)]
    with_rules: bool,
    /// Object store of a bucket, as in bucket create [default: that of its policy]
    #[arg(long)]
    store: Option<String>,
    /// Restore an overlay without its backing files. It then builds on the present ones, and is CORRUPT if they have changed
    #[arg(long, conflicts_with = "guest")]
    alone: bool,
    #[command(flatten)]
    place: Place,
    #[command(flatten)]
    properties: PropertyOptions,
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: BackupCommand, as_json: bool) -> Result<Shown, Failure> {
    match command {
        BackupCommand::Create(options) => create(client, options, as_json).await,
        BackupCommand::Restore(options) => restore(client, options, as_json).await.map(Shown::from),
        BackupCommand::List(selection) => list(selection, false, as_json).await,
        BackupCommand::Verify(selection) => list(selection, true, as_json).await,
        BackupCommand::Delete(options) => delete(options, as_json).await.map(Shown::from),
        BackupCommand::Schedule { command } => schedule::run(client, command, as_json).await,
    }
}

async fn create(client: &ControlClient, given: CreateOptions, as_json: bool) -> Result<Shown, Failure> {
    let Sources { volumes, guests, patterns } = given.sources;
    let options = backup::CreateOptions {
        volumes,
        place: given.place.open()?,
        full: given.full,
        chain_max: given.chain_max,
        keep: given.keep.and_then(NonZero::new),
        adopt: given.adopt,
        new_repository: given.new_repository,
        allow_unencrypted: given.allow_unencrypted,
        temporary_directory: std::env::temp_dir(),
    };
    let selection = backup::Selection { guests, ..patterns.into() };
    let batch = backup::Batch { selection, calendar: given.periods.into(), ..options.into() };
    if given.dry_run {
        let Outcome { done, unsaved } = backup::plan_batch(client, &monitor(), batch).await?;
        return with_failures(
            "point",
            (!done.volumes.is_empty()).then(|| show::plan(&done, as_json)),
            unsaved,
        );
    }
    let Outcome { done: saved, unsaved } = backup::create_batch(client, &monitor(), batch).await?;
    for Saved { point, deleted, .. } in &saved {
        for id in &deleted.unfinished {
            note(format_args!("note: the files of {}@{id} are deleted; its backup had failed", point.volume));
        }
    }
    let shown = with_failures("point", (!saved.is_empty()).then(|| show::saved(&saved, as_json)), unsaved)?;
    let is_whole = saved.iter().all(|saved| saved.point.missing.is_none());
    Ok(if is_whole { shown } else { Shown { exit_code: exit::REFUSED, ..shown } })
}

/// `text` is the result of the sets that have succeeded. Without any, the last failure is that of the command.
pub(super) fn with_failures(
    noun: &str,
    text: Option<String>,
    mut unsaved: Vec<Unsaved>,
) -> Result<Shown, Failure> {
    let last = unsaved.pop_if(|_| text.is_none());
    for Unsaved { sources, cause } in &unsaved {
        note(format_args!("no new {noun} of {}:", sources.join(", ")));
        crate::failure::transfer::text(cause).lines().for_each(note);
    }
    let text =
        text.ok_or_else(|| last.map_or(backup::BackupError::NothingSelected.into(), |last| last.cause))?;
    Ok(Shown { text, exit_code: if unsaved.is_empty() { exit::DONE } else { exit::REFUSED } })
}

async fn restore(client: &ControlClient, given: RestoreOptions, as_json: bool) -> Result<String, Failure> {
    let is_guest = given.guest.is_some();
    let source = given.guest.or(given.source).unwrap_or_default();
    // The name of a guest may have an `@` too.
    let (volume, point) = if is_guest { source.rsplit_once('@') } else { source.split_once('@') }.unzip();
    let options = backup::RestoreOptions {
        volume: volume.unwrap_or(&source).to_owned(),
        point: point.map(str::to_owned),
        place: given.place.open()?,
        name: given.name,
        properties: given.properties.into(),
        with_rules: given.with_rules,
        store: given.store,
        alone: given.alone,
    };
    if is_guest {
        let uri = backup::libvirt_uri();
        return Ok(show::restored_guest(
            &backup::restore_guest(client, &monitor(), options, &uri).await?,
            as_json,
        ));
    }
    Ok(show::restored(&backup::restore(client, &monitor(), options).await?, as_json))
}

async fn delete(given: DeleteOptions, as_json: bool) -> Result<String, Failure> {
    let (volume, point) = given.source.split_once('@').unzip();
    let options = backup::DeleteOptions {
        place: given.place.open()?,
        volume: volume.unwrap_or(&given.source).to_owned(),
        points: point.map(|point| vec![point.to_owned()]),
        with_later: given.with_later,
        is_dry: true,
    };
    let doomed = backup::delete(&monitor(), options.clone()).await?;
    if given.dry_run {
        return Ok(show::deleted(&doomed, true, as_json));
    } else if !given.yes {
        show::deleted(&doomed, true, false).lines().for_each(note);
        require("Delete these points?")?;
    }
    // A point that was made since the question stays, and so does its base.
    let points = Some(doomed.into_iter().map(|point| point.id).collect());
    let options = backup::DeleteOptions { points, with_later: false, is_dry: false, ..options };
    let deleted = backup::delete(&monitor(), options).await.map_err(|error| match error {
        // `--if-present` must not take this for the absence of all points.
        xsan_transfer::TransferError::Repository {
            source: backup::RepositoryError::NoPoint { .. }, ..
        } => Failure::Host {
            code: error.code(),
            object: format!("backups of {}", given.source),
            message: error.to_string(),
            remedy: "another program has deleted that point meanwhile; run the command again".to_owned(),
        },
        error => error.into(),
    })?;
    Ok(show::deleted(&deleted, false, as_json))
}

async fn list(selection: Selection, verifies: bool, as_json: bool) -> Result<Shown, Failure> {
    let (place, volume) = (selection.place.open()?, selection.volume.as_deref());
    let listing = match verifies {
        true => backup::verify(&monitor(), &place, volume).await?,
        false => backup::list(&monitor(), &place, volume).await?,
    };
    let has_failed = verifies && listing.lost_count + listing.problems.len() > 0;
    let exit_code = if has_failed { exit::REFUSED } else { exit::DONE };
    if as_json {
        return Ok(Shown { text: show::listing_json(&listing), exit_code });
    }
    let level = if verifies { "error" } else { "warning" };
    for problem in &listing.problems {
        note(format_args!("{level} {} {}: {problem}", problem.code().number(), problem.code().name()));
    }
    Ok(Shown { text: show::listing(&listing, volume, verifies), exit_code })
}
