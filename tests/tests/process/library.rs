//! Backups through `xsan-transfer` alone, as a node or a driver would make them. No test here runs xsan-cli.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use xsan_client::{ControlClient, Options};
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_transfer::backup::{self, BackupError, CreateOptions, Place, RepositoryError, RestoreOptions};
use xsan_transfer::{
    Cancellations, Canceller, Left, Monitor, Observer, Progress, Stage, TransferError, VolumeProperties,
};

/// More than a transfer has in flight, so it must wait for the node after its first progress.
const SIZE: usize = 16 << 20;
const CHANGED_BYTES: usize = 64 << 10;

#[derive(Default)]
struct Recorder(Mutex<Vec<(Stage, Progress)>>);

impl Observer for Recorder {
    fn on_progress(&self, stage: Stage, progress: Progress) {
        self.0.lock().unwrap().push((stage, progress));
    }
}

impl Recorder {
    /// Checks that the progress since the last call has grown in one stage, and came near its end.
    fn check(&self, expected: Stage) {
        let seen = std::mem::take(&mut *self.0.lock().unwrap());
        let percents = Vec::from_iter(seen.iter().map(|(_, progress)| progress.percent().unwrap()));
        assert!(seen.iter().all(|(stage, _)| *stage == expected), "{seen:?}");
        assert!(percents.is_sorted() && percents[0] < 10 && percents.last() > Some(&90), "{percents:?}");
    }
}

/// Cancels once, at the first progress.
#[derive(Default)]
struct Impatient {
    canceller: Canceller,
    cancelled: OnceLock<()>,
}

impl Observer for Impatient {
    fn on_progress(&self, _: Stage, _: Progress) {
        self.cancelled.get_or_init(|| self.canceller.cancel());
    }

    fn cancellations(&self) -> io::Result<Cancellations> {
        Ok(self.canceller.cancellations())
    }
}

#[test]
fn a_program_makes_restores_and_cancels_backups() {
    let cluster = Cluster::start_small(1).unwrap();
    let directory = cluster.directory().join("repository");
    std::fs::create_dir(&directory).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    runtime.block_on(async {
        let client = ControlClient::new(vec![cluster.node(0).control.into()], Options::default());
        client.create_volume(one_replica().request("vm", SIZE as u64)).await.unwrap();
        let place = Place::directory(directory);
        each_point_is_restored(&cluster, &client, &place).await;
        errors_have_types(&client, &place).await;
        a_cancelled_call_leaves_nothing(&client, &place).await;
    });
}

fn one_replica() -> VolumeProperties {
    VolumeProperties { replica_count: Some(1), ..VolumeProperties::default() }
}

fn restore_as(name: &str, place: &Place) -> RestoreOptions {
    let newest = RestoreOptions::new("vm", place.clone());
    RestoreOptions { name: Some(name.to_owned()), properties: one_replica(), ..newest }
}

async fn each_point_is_restored(cluster: &Cluster, client: &ControlClient, place: &Place) {
    let recorder = Arc::new(Recorder::default());
    let (monitor, options) = (&Monitor::new(recorder.clone()), CreateOptions::new(["vm"], place.clone()));
    let first = cluster.fill(0, "vm", SIZE, 1).unwrap();
    let begins = CreateOptions { new_repository: true, ..options.clone() };
    let full = backup::create(client, monitor, begins).await.unwrap().remove(0).point;
    assert!(full.base.is_none() && full.stored_bytes >= SIZE as u64, "{full:?}");
    recorder.check(Stage::BackUpVolume);

    let second = [&cluster.fill(0, "vm", CHANGED_BYTES, 2).unwrap(), &first[CHANGED_BYTES..]].concat();
    let saved = backup::create(client, &Monitor::default(), options).await.unwrap().remove(0);
    assert_eq!(saved.point.base.as_ref(), Some(&full.id));
    assert!(saved.point.stored_bytes < 2 * CHANGED_BYTES as u64, "{saved:?}");
    assert_eq!(saved.deleted.snapshots.len(), 1, "the snapshot of the full point is needless");

    let listing = backup::verify(monitor, place, None).await.unwrap();
    assert!(listing.points.iter().map(|state| &state.point).eq([&full, &saved.point]), "{listing:?}");
    assert!(listing.problems.is_empty() && listing.lost_count == 0, "{listing:?}");

    for (name, point, content) in [("older", Some(full.id), first), ("newest", None, second)] {
        backup::restore(client, monitor, RestoreOptions { point, ..restore_as(name, place) }).await.unwrap();
        recorder.check(Stage::Restore);
        assert!(cluster.content(0, name, SIZE).unwrap() == content, "volume {name} differs");
    }
}

async fn errors_have_types(client: &ControlClient, place: &Place) {
    let monitor = &Monitor::default();
    let error = backup::restore(client, monitor, restore_as("vm", place)).await.unwrap_err();
    assert!(matches!(error, TransferError::Backup(BackupError::VolumeExists { .. })), "{error:?}");
    assert_eq!((error.code(), error.object()), (Code::VolumeExists, "volume vm".to_owned()));

    let error =
        backup::restore(client, monitor, RestoreOptions::new("other", place.clone())).await.unwrap_err();
    assert!(
        matches!(error, TransferError::Repository { source: RepositoryError::NoPoint { .. }, .. }),
        "{error:?}"
    );
    assert_eq!(error.code(), Code::NotFound);
}

async fn a_cancelled_call_leaves_nothing(client: &ControlClient, place: &Place) {
    let impatient = || Monitor::new(Arc::new(Impatient::default()));
    let options = CreateOptions { full: true, ..CreateOptions::new(["vm"], place.clone()) };
    let error = backup::create(client, &impatient(), options).await.unwrap_err();
    assert!(matches!(error, TransferError::Interrupted), "{error:?}");
    assert_eq!(backup::list(&Monitor::default(), place, Some("vm")).await.unwrap().points.len(), 2);
    assert_eq!(client.list_snapshots(Some("vm")).await.unwrap().len(), 1, "only that of the newest point");

    let error = backup::restore(client, &impatient(), restore_as("cancelled", place)).await.unwrap_err();
    assert!(matches!(error, TransferError::Unfinished { left: Left::Deleted, .. }), "{error:?}");
    assert_eq!(error.code(), Code::Interrupted);
    assert_eq!(client.get_volume("cancelled").await.unwrap_err().code(), Code::VolumeNotFound);
}
