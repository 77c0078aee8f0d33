//! Takes the snapshots of a set while its guest is frozen, and writes the points of guests.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use xsan_client::OpenVolume;
use xsan_client::overlay::HEAD_BYTES;
use xsan_protocol::error::Code;
use xsan_protocol::proto::CapturedGuest;

use super::Run;
use crate::backup::guests::{Content, Image, Selected, check_no_password, definition, describe, refusal};
use crate::backup::point::Point;
use crate::backup::source;
use crate::error::{About, TransferError};
use crate::job::unblocked;

/// The node waits a minute for the guest's agent, and then for the snapshots and their flush.
const CAPTURE_WAIT: Duration = Duration::from_secs(150);

impl Run<'_> {
    /// Takes all snapshots of the set. `captured` gets its guests as they are at that time.
    ///
    /// Guests that share a set, such as by a disk that both write, need one point in time. Only the first is frozen.
    pub(super) async fn take_snapshots(
        &self,
        captured: &mut BTreeMap<String, CapturedGuest>,
    ) -> Result<(), TransferError> {
        let (mut names, mut freezer) = (self.snapshot_names(), None);
        for source in &self.options.volumes {
            let Some(Selected(selected)) = self.resolved.guests.get(source) else { continue };
            // The guest may have moved while earlier sets were saved.
            let (mut guest, host) = describe(self.client, &selected.uuid).await?;
            match &freezer {
                _ if !guest.not_frozen.is_empty() => {}
                None => freezer = Some((source, host)),
                Some((first, _)) => guest.not_frozen = format!("it is saved at the moment of {first}"),
            }
            captured.insert(source.clone(), guest);
        }
        if let Some((source, host)) = freezer {
            let (of_volumes, CapturedGuest { name, uuid, .. }) =
                (source::of_volumes(&names), &captured[source]);
            let guest = host.with_timeout_at_least(CAPTURE_WAIT).capture_guest(uuid, &of_volumes).await;
            captured.insert(source.clone(), guest.about("guest", name)?);
            names.retain(|name| !of_volumes.contains(name));
        }
        source::take_snapshots(self.client, &names).await
    }

    /// Writes the point of a guest. `saved` has those of its volumes.
    pub(super) async fn save_guest(
        &self,
        source: &str,
        mut guest: CapturedGuest,
        saved: &[Point],
    ) -> Result<Point, TransferError> {
        if guest.definition.is_empty() {
            // Its host has fallen silent since the selection.
            guest.definition.clone_from(&self.resolved.guests[source].0.definition);
        }
        let point_of =
            |volume: &str| saved.iter().chain(&self.templates).find(|point| point.volume == volume);
        let (mut images, mut lacks) = (Vec::<Image>::new(), BTreeSet::new());
        let mut next = Vec::from_iter(guest.images.iter().rev().map(|image| image.volume.as_str()));
        while let Some(volume) = next.pop() {
            let Some(point) = point_of(volume) else {
                let remedy = if volume.contains('@') { "attach a clone of it" } else { "repeat the backup" };
                lacks.insert(format!("its volume {volume} ({remedy})"));
                continue;
            };
            if images.iter().all(|image| image.volume != volume) {
                lacks.extend(point.missing.iter().map(|missing| format!("a part of {volume}: {missing}")));
                next.extend(point.backing.as_deref());
                images.push(self.image(&guest, point).await?);
            }
        }
        let local = definition::lacks(&guest, &images);
        let invalid =
            |error| refusal(Code::LibvirtFailed, &guest.name, format!("its XML is invalid: {error}"));
        lacks.extend(local.map_err(invalid)?);
        let missing = Some(Vec::from_iter(lacks).join(", ")).filter(|text| !text.is_empty());
        let not_frozen = Some(guest.not_frozen).filter(|reason| !reason.is_empty());
        if let Some(missing) = &missing {
            self.monitor.warn(format_args!("the point of {source} lacks {missing}"));
        }
        if let Some(reason) = &not_frozen {
            self.monitor.note(format_args!("{source} is saved as after a power failure: {reason}"));
        }
        let point = self.next_point(source, &self.catalog(source).await?, &[]).await?.0;
        // The definition may have changed since the selection.
        if point.seal.is_none() && !self.options.allow_unencrypted {
            check_no_password(&guest.name, &guest.definition)?;
        }
        let taken_unix_ms = saved.first().map_or(self.begun_unix_ms, |first| first.created_unix_ms);
        let point = Point {
            volumes: images.iter().map(|image| image.volume.clone()).chain([source.to_owned()]).collect(),
            created_unix_ms: point.created_unix_ms.max(taken_unix_ms),
            missing,
            not_frozen,
            ..point
        };
        let content = Content { name: guest.name, uuid: guest.uuid, definition: guest.definition, images };
        let repository = self.repository.clone();
        self.commit(unblocked(move || content.write(&repository, point)).await?).await
    }

    async fn image(&self, guest: &CapturedGuest, point: &Point) -> Result<Image, TransferError> {
        let uses = || guest.images.iter().filter(|image| image.volume == point.volume);
        let mut head = Vec::new();
        if point.backing.is_some() {
            let disk = OpenVolume::open(self.client, &self.snapshot_name(&point.volume)).await?;
            head = disk.read(0, disk.size_bytes().min(HEAD_BYTES) as usize).await?;
            disk.close().await;
        }
        Ok(Image {
            volume: point.volume.clone(),
            id: uses().next().map_or(0, |image| image.id),
            is_written: uses().any(|image| image.is_written),
            is_shared: self.resolved.chains.is_shared(&point.volume),
            head,
        })
    }
}
