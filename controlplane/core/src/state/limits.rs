//! Limits of the I/O of volumes: their bounds, and commands that change them.

use std::collections::BTreeSet;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::VolumeId;
use xsan_formats::map::{Limits, Volume};
use xsan_formats::proto::LimitsChange;

use super::command::{CommandError, LimitVolume, Reply};
use super::error::StateError;
use super::{ClusterState, Touched};

/// Bounds of the limits. With lower ones, single requests would wait for minutes.
const IOPS_MIN: u64 = 10;
const IOPS_MAX: u64 = 1_000_000_000;
const RATE_MIN: u64 = 1_000_000;
const RATE_MAX: u64 = 1_000_000_000_000;
/// Operations a second that a store can promise, besides background work.
const SSD_IOPS: u64 = 5000;
const HDD_IOPS: u64 = 100;

impl ClusterState {
    pub(super) fn limit_volume(
        &mut self,
        command: &LimitVolume,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let id = VolumeId(command.volume);
        let change = command.change.ok_or(CommandError::Field { field: "change" })?;
        self.check_is_volume(id)?;
        let volume = self.map.volumes.get_mut(&id).ok_or(StateError::VolumeIdNotFound { id })?;
        let limits = changed_limits(&format!("volume {}", volume.name), volume.limits, change)?;
        let private = self.volumes.edit(id);
        let own = own_limits(private.own_limits, change, limits);
        if limits != volume.limits || own != private.own_limits {
            (volume.limits, private.own_limits) = (limits, own);
            touched.volumes.insert(id);
        }
        Ok(Reply::Volume(Box::new(volume.clone())))
    }

    /// Operations a second that the minimums of all volumes need from the stores. Each replica needs its own.
    fn promised_iops(&self) -> u64 {
        let needed = |volume: &Volume| {
            let replicas = self.map.pools.get(&volume.pool).map_or(1, |pool| pool.replica_count);
            volume.limits.iops_min.saturating_mul(replicas.into())
        };
        let volumes = self.map.volumes.writable().filter(|volume| !self.volumes.is_retired(volume.id));
        volumes.map(needed).fold(0, u64::saturating_add)
    }

    /// Gives snapshots the limits of their volumes, without the minimum. Each snapshot has them for itself.
    pub(super) fn limit_snapshots(&mut self, before: &Self, touched: &mut Touched) {
        if self.feature_level() < FeatureLevel::INHERITED_LIMITS {
            return;
        }
        let limits = |state: &Self, id: &VolumeId| state.map.volumes.get(id).map(|volume| volume.limits);
        let changed: BTreeSet<VolumeId> = match before.feature_level() < FeatureLevel::INHERITED_LIMITS {
            true => self.map.volumes.keys().copied().collect(),
            false => {
                touched.volumes.iter().filter(|id| limits(self, id) != limits(before, id)).copied().collect()
            }
        };
        let mut wanted = Vec::new();
        for one in changed.iter().filter_map(|id| self.map.volumes.get(id)) {
            let limits =
                Limits { iops_min: 0, ..self.map.volumes[&one.snapshot_of.unwrap_or(one.id)].limits };
            let snapshots = self.snapshots_of(one.id).chain(one.snapshot_of.map(|_| one));
            wanted.extend(
                snapshots.filter(|snapshot| snapshot.limits != limits).map(|snapshot| (snapshot.id, limits)),
            );
        }
        for (id, limits) in wanted {
            self.map.volumes[&id].limits = limits;
            touched.volumes.insert(id);
        }
    }

    /// Checks that the stores can keep the minimums of all volumes, if the command has raised any.
    pub(super) fn check_minimums(&self, before: &Self, touched: &Touched) -> Result<(), StateError> {
        let min = |state: &Self, id| state.map.volumes.get(id).map_or(0, |volume| volume.limits.iops_min);
        let Some(raised) = touched.volumes.iter().find(|id| min(self, *id) > min(before, *id)) else {
            return Ok(());
        };
        let name = self.map.volumes[raised].name.clone();
        let data = self.map.nodes.values().filter_map(|node| node.data.as_ref());
        let working = data.flat_map(|data| &data.stores).filter(|store| !store.failed);
        let possible = working.map(|store| if store.media == "hdd" { HDD_IOPS } else { SSD_IOPS }).sum();
        let promised = self.promised_iops();
        if promised <= possible {
            Ok(())
        } else {
            Err(StateError::MinimumsTooHigh { name, promised, possible })
        }
    }
}

/// Returns the limits of `object` after a change. A burst ends with its limit.
pub(super) fn changed_limits(
    object: &str,
    before: Limits,
    change: LimitsChange,
) -> Result<Limits, StateError> {
    let check = |field, value: Option<u64>, unit, min, max| match value {
        Some(value) if value != 0 && !(min..=max).contains(&value) => {
            Err(StateError::FieldInvalid { object: object.to_owned(), field, value, unit, min, max })
        }
        _ => Ok(()),
    };
    check("iops-max", change.iops_max, "operations a second", IOPS_MIN, IOPS_MAX)?;
    check("iops-min", change.iops_min, "operations a second", IOPS_MIN, IOPS_MAX)?;
    check("iops-burst", change.iops_burst, "operations", 1, IOPS_MAX)?;
    check("rate-max", change.rate_max, "bytes a second", RATE_MIN, RATE_MAX)?;
    check("rate-burst", change.rate_burst, "bytes", 1, RATE_MAX)?;
    let limits = merged(before, change);
    let pairs = [
        ("iops-burst", change.iops_burst, "iops-max", limits.iops_max),
        ("rate-burst", change.rate_burst, "rate-max", limits.rate_max),
    ];
    for (burst, wanted, max, limit) in pairs {
        if limit == 0 && wanted.is_some_and(|wanted| wanted != 0) {
            return Err(StateError::FieldAlone { object: object.to_owned(), field: burst, missing: max });
        }
    }
    if limits.iops_max != 0 && limits.iops_min > limits.iops_max {
        let (object, min, max) = (object.to_owned(), limits.iops_min, limits.iops_max);
        return Err(StateError::MinimumAboveMaximum { object, min, max });
    }
    Ok(limits)
}

/// Returns the limits of a volume whose policy has the limits `base`.
pub(super) fn with_own(base: Limits, own: LimitsChange) -> Limits {
    let mut limits = merged(base, own);
    if limits.iops_max != 0 {
        // One may come from the policy and the other from the volume.
        limits.iops_min = limits.iops_min.min(limits.iops_max);
    }
    limits
}

/// Returns `base` with the present fields of `own`. A burst without a limit is left out.
fn merged(base: Limits, own: LimitsChange) -> Limits {
    let iops_max = own.iops_max.unwrap_or(base.iops_max);
    let rate_max = own.rate_max.unwrap_or(base.rate_max);
    Limits {
        iops_max,
        iops_burst: if iops_max == 0 { 0 } else { own.iops_burst.unwrap_or(base.iops_burst) },
        rate_max,
        rate_burst: if rate_max == 0 { 0 } else { own.rate_burst.unwrap_or(base.rate_burst) },
        iops_min: own.iops_min.unwrap_or(base.iops_min),
    }
}

/// Returns the limits that a volume was given by itself, after a change that leads to `limits`.
fn own_limits(before: LimitsChange, change: LimitsChange, limits: Limits) -> LimitsChange {
    LimitsChange {
        iops_max: change.iops_max.or(before.iops_max),
        iops_burst: change.iops_burst.or(before.iops_burst).filter(|_| limits.iops_max != 0),
        rate_max: change.rate_max.or(before.rate_max),
        rate_burst: change.rate_burst.or(before.rate_burst).filter(|_| limits.rate_max != 0),
        iops_min: change.iops_min.or(before.iops_min),
    }
}
