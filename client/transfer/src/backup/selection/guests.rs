//! Finds the selected guests, and adds each with its volumes to the sets.

use std::collections::BTreeSet;

use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::{BackupPlan, CapturedGuest};

use super::{Resolver, Unsaved, is_closed};
use crate::backup::guests::{Selected, describe, refusal};
use crate::error::TransferError;
use crate::saved::GUEST_MARK;

impl Resolver<'_> {
    fn fail(&mut self, guest: &str, cause: TransferError) {
        self.found.unsaved.push(Unsaved { sources: vec![format!("{GUEST_MARK}{guest}")], cause });
    }

    /// The UUID of each guest, or its name if its host has not reported it yet.
    async fn all_guests(&self) -> Result<BTreeSet<String>, TransferError> {
        let listed = self.client.list_guests().await?.guests;
        let is_recorded = |name: &str| listed.iter().any(|one| one.name == name && one.status.is_some());
        let keys = listed.iter().filter_map(|guest| match &guest.status {
            Some(status) => Some(status.uuid.clone()),
            None => (!is_recorded(&guest.name)).then(|| guest.name.clone()),
        });
        Ok(keys.collect())
    }

    /// Returns the guests, each with the name of its source.
    pub(super) async fn find_guests(
        &mut self,
        wanted: &[String],
    ) -> Result<Vec<(String, CapturedGuest)>, TransferError> {
        if wanted.is_empty() {
            return Ok(Vec::new());
        }
        self.client.require_level(FeatureLevel::GUESTS, "--guests").await?;
        let mut keys = BTreeSet::from_iter(wanted.iter().cloned());
        if keys.remove(BackupPlan::ALL_GUESTS) {
            keys.extend(self.all_guests().await?);
        }
        let mut guests = Vec::<CapturedGuest>::new();
        for key in keys {
            let is_named = wanted.contains(&key);
            let is_standby = |guest: &CapturedGuest| {
                guest.images.iter().all(|image| self.volumes.get(&image.volume).is_some_and(is_closed))
            };
            match describe(self.client, &key).await {
                Ok((guest, _)) if guests.iter().any(|known| known.uuid == guest.uuid) => {}
                Ok((guest, _)) if !is_named && is_standby(&guest) => {
                    self.monitor.note(format_args!("guest {} is left out: no disk of it serves", guest.name));
                }
                Ok((guest, _)) => guests.push(guest),
                Err(cause) if !is_named && cause.code() == Code::NotFound => {
                    self.monitor.note(format_args!("guest {key} is left out: {cause}"));
                }
                Err(cause) => self.fail(&key, cause),
            }
        }
        guests.sort_by(|one, other| one.name.cmp(&other.name));
        let mut found = Vec::new();
        for namesakes in guests.chunk_by(|one, next| one.name == next.name) {
            let name = &namesakes[0].name;
            if namesakes.len() > 1 {
                let problem =
                    "several guests have this name, so they are saved under their UUIDs; rename one";
                self.fail(name, refusal(Code::InvalidArgument, name, problem));
            }
            for mut guest in namesakes.iter().cloned() {
                // A snapshot takes no snapshot. The point of the guest names that disk.
                guest.images.retain(|image| !image.volume.contains('@'));
                let source = format!("{GUEST_MARK}{}", if namesakes.len() > 1 { &guest.uuid } else { name });
                found.push((source, guest));
            }
        }
        Ok(found)
    }

    /// Adds a guest and its volumes. Without its definition, the volumes are still saved together.
    pub(super) fn add_guest(&mut self, source: String, guest: CapturedGuest) {
        let mut volumes = self.found.chains.below(std::slice::from_ref(&source));
        volumes.retain(|volume| self.volumes.contains_key(volume));
        volumes.sort_by_key(|volume| self.found.chains.templates.contains(volume));
        let first = if guest.definition.is_empty() { volumes.first() } else { Some(&source) };
        if let Some(first) = first {
            self.sets.add(first);
            for volume in &volumes {
                self.join(first, volume);
            }
        }
        if guest.definition.is_empty() {
            let problem = "only its host has its definition, and does not answer, so only its volumes are saved; \
                           xsan-cli vm protect lets the cluster keep a definition";
            self.fail(&guest.name, refusal(Code::LibvirtFailed, &guest.name, problem));
        } else {
            self.found.guests.insert(source, Selected(guest));
        }
    }
}
