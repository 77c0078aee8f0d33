//! Takes snapshots of a selection, in the sets in which a backup would save it.

use xsan_client::ControlClient;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::SnapshotStatus;

use super::selection::{Selection, Unsaved, is_missing, resolve};
use super::{Outcome, source};
use crate::error::{About, TransferError};
use crate::monitor::Monitor;

/// Gives each selected volume and file system a snapshot with this name. A set that fails stops no other.
///
/// The snapshot of a file system is listed as `NAME:@SNAPSHOT`. Buckets have no snapshots.
pub fn take_snapshots<'a>(
    client: &'a ControlClient,
    monitor: &'a Monitor,
    selection: &'a Selection,
    name: &'a str,
) -> Boxed<'a, Result<Outcome<Vec<SnapshotStatus>>, TransferError>> {
    Box::pin(async move {
        let resolved = resolve(client, monitor, (&[], selection), false).await?;
        let mut outcome = Outcome { done: Vec::new(), unsaved: resolved.unsaved };
        for sources in resolved.sets.into_iter().filter(|set| source::bucket(&set[0]).is_none()) {
            let taken = match source::file_system(&sources[0]) {
                Some(files) => {
                    let taken = client.create_file_snapshot(&format!("{files}@{name}")).await;
                    taken.map(|one| source::like_volumes(vec![one]).collect()).about("file system", files)
                }
                None => {
                    let names = Vec::from_iter(sources.iter().map(|volume| format!("{volume}@{name}")));
                    client.create_snapshots(&names).await.about("volume", &sources.join(", "))
                }
            };
            match taken {
                Ok(snapshots) => outcome.done.extend(snapshots),
                // It was deleted since the selection.
                Err(cause) if is_missing(&cause) && sources.len() == 1 => {}
                Err(cause) => outcome.unsaved.push(Unsaved { sources, cause }),
            }
        }
        Ok(outcome)
    })
}
