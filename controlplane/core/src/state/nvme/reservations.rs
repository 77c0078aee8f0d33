//! Reservations: the registered hosts of a volume decide which hosts may read and write it.
//!
//! A host that loses a right gets a new fencing token, so its requests in flight fail at every primary.
//! The gateway answers the change once all primaries know that.
//!
//! Source: NVM Express Base Specification 2.0, "Reservations".

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::nvme::{UUID_BYTES, reservation_name};
use xsan_formats::proto::nvme_export::Outcome;
use xsan_formats::proto::nvme_reservation_request::Action;
use xsan_formats::proto::{NvmeNamespace, NvmeRegistrant, NvmeReservationRequest};

use crate::state::{ClusterState, Touched};

impl ClusterState {
    pub(super) fn change_reservation(
        &mut self,
        host: u32,
        request: &NvmeReservationRequest,
        touched: &mut Touched,
    ) {
        let id = VolumeId(request.volume);
        if request.action() == Action::EndMigration && self.feature_level() >= FeatureLevel::SAFE_DEFAULTS {
            self.end_migration(id, host, touched);
            let export = self.change_export(id, host, touched);
            (export.last_request, export.outcome) = (request.number, Outcome::Done.into());
            return;
        }
        let namespace = self.change_namespace(id, touched);
        let before = namespace.clone();
        let outcome = apply(namespace, host, request).err().unwrap_or(Outcome::Done);
        let is_preempted = |other| {
            request.action() == Action::Preempt
                && before.registrant(other).is_some()
                && namespace.registrant(other).is_none()
        };
        let losers = namespace
            .exports
            .iter()
            .filter(|one| namespace.allows(one.host) < before.allows(one.host) || is_preempted(one.host));
        for loser in Vec::from_iter(losers.copied()) {
            self.change_namespace(id, touched).fenced_in = self.await_map();
            if loser.has_path() {
                let (token, since) = (self.new_path_token(id), self.await_map());
                let export = self.change_export(id, loser.host, touched);
                match token {
                    Some(token) => (export.token, export.since) = (token.0, since),
                    None => (export.node, export.serial, export.token, export.since) = Default::default(),
                }
            }
        }
        let export = self.change_export(id, host, touched);
        (export.last_request, export.outcome) = (request.number, outcome.into());
    }
}

/// A refused request changes nothing.
fn apply(namespace: &mut NvmeNamespace, host: u32, request: &NvmeReservationRequest) -> Result<(), Outcome> {
    let action = Action::try_from(request.action).map_err(|_| Outcome::Invalid)?;
    let needs_kind = matches!(action, Action::Acquire | Action::Preempt);
    if request.host_id.len() != UUID_BYTES || needs_kind && reservation_name(request.kind).is_none() {
        return Err(Outcome::Invalid);
    }
    let key = namespace.registrant(host).map(|registrant| registrant.key);
    let is_allowed = match action {
        Action::Register => key.is_none_or(|key| key == request.other_key),
        Action::Replace => request.ignores_key || key == Some(request.key),
        Action::Unregister => key.is_some_and(|key| request.ignores_key || key == request.key),
        Action::Acquire | Action::Preempt | Action::Release | Action::Clear => key == Some(request.key),
        Action::EndMigration => return Err(Outcome::Invalid),
    };
    if !is_allowed {
        return Err(Outcome::Conflict);
    }
    match action {
        // Linux unregisters a host by giving it the key 0.
        Action::Replace if request.other_key == 0 => unregister(namespace, |one| one.host == host),
        Action::Unregister => unregister(namespace, |one| one.host == host),
        Action::Register | Action::Replace => {
            let new = NvmeRegistrant { host, host_id: request.host_id.clone(), key: request.other_key };
            match namespace.registrants.iter_mut().find(|one| one.host == host) {
                Some(old) => *old = new,
                None => namespace.registrants.push(new),
            }
        }
        Action::Acquire if namespace.reservation == 0 => hold(namespace, host, request.kind),
        Action::Acquire if namespace.is_held_by(host) && namespace.reservation == request.kind => {}
        Action::Acquire => return Err(Outcome::Conflict),
        Action::Preempt => preempt(namespace, host, request)?,
        Action::Release if !namespace.is_held_by(host) => {}
        Action::Release if namespace.reservation != request.kind => return Err(Outcome::Invalid),
        Action::Release => (namespace.reservation, namespace.holder) = (0, 0),
        Action::Clear => unregister(namespace, |_| true),
        Action::EndMigration => {}
    }
    if !matches!(action, Action::Acquire | Action::Release) {
        namespace.generation = namespace.generation.wrapping_add(1);
    }
    Ok(())
}

const fn hold(namespace: &mut NvmeNamespace, host: u32, kind: u32) {
    namespace.reservation = kind;
    namespace.holder = if namespace.is_held_by_all() { 0 } else { host };
}

fn preempt(
    namespace: &mut NvmeNamespace,
    host: u32,
    request: &NvmeReservationRequest,
) -> Result<(), Outcome> {
    let victim = request.other_key;
    if namespace.is_held_by_all() && victim == 0 {
        unregister(namespace, |one| one.host != host);
        hold(namespace, host, request.kind);
    } else if namespace.registrant(namespace.holder).is_some_and(|holder| holder.key == victim) {
        unregister(namespace, |one| one.host != host && one.key == victim);
        hold(namespace, host, request.kind);
    } else if victim == 0 {
        return Err(Outcome::Invalid);
    } else if namespace.registrants.iter().any(|one| one.key == victim) {
        unregister(namespace, |one| one.key == victim);
    } else {
        return Err(Outcome::Conflict);
    }
    Ok(())
}

/// Removes registrants. The reservation ends with its last holder.
pub(super) fn unregister(namespace: &mut NvmeNamespace, is_meant: impl Fn(&NvmeRegistrant) -> bool) {
    namespace.registrants.retain(|registrant| !is_meant(registrant));
    if !namespace.registrants.iter().any(|registrant| namespace.is_held_by(registrant.host)) {
        (namespace.reservation, namespace.holder) = (0, 0);
    }
}
