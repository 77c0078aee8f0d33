//! The things that a backup saves: volumes, file systems (`NAME:`) and buckets (`NAME/`).
//!
//! All are described as a volume is, and the marks of a bucket stand for snapshots.
//! So the same rules decide about bases and expiry.

use xsan_client::{ControlClient, ObjectClient, once_closed};
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{
    BackupMark, FileSnapshot, ObjectStoreStatus, SnapshotStatus, Volume, VolumeStatus,
};

use super::point::Catalog;
use super::repository::Repository;
use crate::error::{About, TransferError};
use crate::exact::is_upgraded;
use crate::monitor::Monitor;
use crate::saved::SourceKind;
pub use crate::saved::{bucket, describe, file_system, guest};

/// Returns the bucket and the mark for `BUCKET/@MARK`.
pub fn bucket_mark(snapshot: &str) -> Option<(&str, &str)> {
    snapshot.split_once('@').and_then(|(source, mark)| Some((bucket(source)?, mark)))
}

/// Returns the name in the cluster for `SOURCE@SNAPSHOT`.
pub fn in_cluster(snapshot: &str) -> String {
    file_snapshot(snapshot).unwrap_or_else(|| snapshot.to_owned())
}

fn file_snapshot(snapshot: &str) -> Option<String> {
    let (source, own) = snapshot.split_once('@')?;
    Some(format!("{}@{own}", file_system(source)?))
}

/// Other commands name the root of a file system as `home:/`, and clients of S3 a bucket as `s3://photos`.
pub fn normal_form(text: &str) -> String {
    match text.strip_prefix("s3://") {
        Some(name) => format!("{}/", name.trim_end_matches('/')),
        None => {
            text.strip_suffix('/').filter(|source| file_system(source).is_some()).unwrap_or(text).to_owned()
        }
    }
}

/// Finds the source that a user means. A bare name means a volume, else a file system, else a bucket.
pub async fn in_use(client: &ControlClient, monitor: &Monitor, text: &str) -> Result<String, TransferError> {
    let mut source = normal_form(text);
    if SourceKind::of(&source) == SourceKind::Volume {
        let (files, bucket) = (client.get_file_system(text).await, client.get_bucket(text).await);
        let mut others = Vec::from_iter(files.ok().map(|_| format!("{text}:")));
        others.extend(bucket.ok().map(|_| format!("{text}/")));
        if !others.is_empty()
            && client.get_volume(text).await.is_err_and(|error| error.code() == Code::VolumeNotFound)
        {
            source = others.remove(0);
        }
        for other in others {
            let (meant, namesake) = (SourceKind::of(&source).noun(), SourceKind::of(&other).noun());
            monitor.note(format_args!("{text} means the {meant}; its namesake, the {namesake}, is {other}"));
        }
    }
    match SourceKind::of(&source) {
        SourceKind::FileSystem if !is_upgraded(client).await? => {
            Err(TransferError::NotUpgraded { what: "the backup of a file system" })
        }
        SourceKind::Bucket => {
            Ok(client.require_level(FeatureLevel::BUCKET_RULES, &describe(&source)).await.map(|()| source)?)
        }
        _ => Ok(source),
    }
}

/// Returns the full name of a source that exists, with the mark of its kind.
pub async fn find_source(
    client: &ControlClient,
    monitor: &Monitor,
    text: &str,
) -> Result<String, TransferError> {
    let source = in_use(client, monitor, text).await?;
    status(client, &source).await.map(|_| source)
}

/// Like `in_use`, among the sources of a repository.
pub fn saved(repository: &Repository, text: &str) -> Result<String, TransferError> {
    let source = normal_form(text);
    if SourceKind::of(&source) == SourceKind::Volume {
        for candidate in ["", ":", "/"].map(|end| format!("{source}{end}")) {
            let found = Catalog::read(repository, Some(&candidate))?;
            if !found.points.is_empty() || !found.damaged.is_empty() {
                return Ok(candidate);
            }
        }
    }
    Ok(source)
}

pub async fn status(client: &ControlClient, source: &str) -> Result<VolumeStatus, TransferError> {
    let (store, created_unix_ms) = match (file_system(source), bucket(source)) {
        (Some(name), _) => (client.get_file_system(name).await.about("file system", name)?, None),
        (_, Some(name)) => {
            let status = client.get_bucket(name).await.about("bucket", name)?;
            (status.store.unwrap_or_default(), status.bucket.map(|bucket| bucket.created_unix_ms))
        }
        _ => return client.get_volume(source).await.about("volume", source),
    };
    let entry = store.entry.unwrap_or_default();
    let volume = Volume {
        name: source.to_owned(),
        created_unix_ms: created_unix_ms.unwrap_or(entry.created_unix_ms),
        policy: store.policy,
        ..Volume::default()
    };
    Ok(VolumeStatus {
        volume: Some(volume),
        accepted_losses: store.accepted_losses,
        was_recovered: store.was_recovered,
        has_lost_data: entry.has_lost_data,
        ..VolumeStatus::default()
    })
}

/// All file systems and buckets that serve.
pub async fn stores_and_buckets(client: &ControlClient) -> Result<Vec<String>, TransferError> {
    let serves = |store: &ObjectStoreStatus| store.entry.as_ref().is_some_and(|entry| !entry.is_standby);
    let (files, buckets) = (client.list_file_systems().await?, client.list_buckets().await?);
    let buckets = buckets.into_iter().filter(|one| one.store.as_ref().is_some_and(serves));
    let files = files.into_iter().filter(serves).map(|store| format!("{}:", store.name));
    Ok(files.chain(buckets.filter_map(|one| Some(format!("{}/", one.bucket?.name)))).collect())
}

pub fn like_volumes(snapshots: Vec<FileSnapshot>) -> impl Iterator<Item = SnapshotStatus> {
    snapshots.into_iter().map(|FileSnapshot { name, created_unix_ms, identity, .. }| SnapshotStatus {
        snapshot: Some(Volume { name: name.replacen('@', ":@", 1), created_unix_ms, ..Volume::default() }),
        // Another cluster has the same identities.
        content_id: identity ^ created_unix_ms << 20,
        ..SnapshotStatus::default()
    })
}

pub async fn snapshots(client: &ControlClient, source: &str) -> Result<Vec<SnapshotStatus>, TransferError> {
    if guest(source).is_some() {
        return Ok(Vec::new());
    } else if let Some(name) = bucket(source) {
        let like_snapshot = |BackupMark { name, created_unix_ms }| SnapshotStatus {
            snapshot: Some(Volume { name: format!("{source}@{name}"), created_unix_ms, ..Volume::default() }),
            content_id: created_unix_ms,
            ..SnapshotStatus::default()
        };
        return Ok(ObjectClient::new(client)
            .bucket(name)
            .saved()
            .await?
            .marks
            .into_iter()
            .map(like_snapshot)
            .collect());
    }
    match file_system(source) {
        Some(name) => {
            Ok(like_volumes(client.name_file_snapshots(Some(name)).await.about("file system", name)?)
                .collect())
        }
        None => client.list_snapshots(Some(source)).await.about("volume", source),
    }
}

/// At least the snapshots that any backup has taken, without the marks of buckets. Only their services know those.
pub async fn snapshots_of_backups(client: &ControlClient) -> Result<Vec<SnapshotStatus>, TransferError> {
    let mut all = client
        .find_snapshots(xsan_protocol::proto::ListSnapshotsRequest {
            name_prefix: "backup-".to_owned(),
            skips_sizes: true,
            ..Default::default()
        })
        .await?;
    if is_upgraded(client).await? {
        all.extend(like_volumes(client.name_file_snapshots(None).await?));
    }
    Ok(all)
}

pub fn of_volumes(snapshots: &[String]) -> Vec<String> {
    snapshots
        .iter()
        .filter(|name| file_snapshot(name).is_none() && bucket_mark(name).is_none())
        .cloned()
        .collect()
}

/// Takes the snapshots of all volumes at one point, and then those of the file systems.
pub async fn take_snapshots(client: &ControlClient, names: &[String]) -> Result<(), TransferError> {
    let of_volumes = of_volumes(names);
    if !of_volumes.is_empty() {
        let volumes = Vec::from_iter(of_volumes.iter().filter_map(|name| Some(name.rsplit_once('@')?.0)));
        client.create_snapshots(&of_volumes).await.about("volume", &volumes.join(", "))?;
    }
    for name in names.iter().filter_map(|name| file_snapshot(name)) {
        client.create_file_snapshot(&name).await.about("snapshot", &name)?;
    }
    for (name, mark) in names.iter().filter_map(|name| bucket_mark(name)) {
        ObjectClient::new(client).bucket(name).mark(mark, false).await?;
    }
    Ok(())
}

/// Asks whether `take_snapshots` would be refused. A cluster of an earlier release cannot tell.
pub async fn check_snapshots(client: &ControlClient, names: &[String]) -> Result<(), TransferError> {
    if FeatureLevel::from_message(client.get_map_of_nodes().await?.feature_level) < FeatureLevel::WHOLE_COPIES
    {
        return Ok(());
    }
    let of_files = Vec::from_iter(names.iter().filter_map(|name| file_snapshot(name)));
    client.check_snapshots(&of_volumes(names), &of_files).await.about("snapshot", &names.join(" "))
}

pub async fn delete_snapshot(client: &ControlClient, name: &str) -> Result<(), TransferError> {
    match (file_snapshot(name), bucket_mark(name)) {
        (Some(name), _) => ObjectClient::new(client).file_system(&name).delete(false).await?,
        (_, Some((name, mark))) => drop(ObjectClient::new(client).bucket(name).mark(mark, true).await?),
        _ => drop(once_closed(|| client.delete_snapshot(name)).await?),
    }
    Ok(())
}
