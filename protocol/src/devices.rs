//! Operators see devices, and a fast device has several stores. This module adds their reports up.

use crate::health;
use crate::proto::StoreStatus;

/// Returns one status for each device, in the order of their first stores. A device has failed if one of its stores has.
pub fn of_stores(stores: &[StoreStatus]) -> Vec<StoreStatus> {
    let mut devices: Vec<StoreStatus> = Vec::new();
    for store in stores {
        match devices.iter_mut().find(|known| known.device == store.device) {
            Some(device) => add(device, store),
            None => devices.push(store.clone()),
        }
    }
    devices
}

/// The used share of a device's fullest store. Each store refuses writes on its own.
pub fn fill_percent(device: &StoreStatus) -> u64 {
    device.fullest_percent.unwrap_or_else(|| health::fill_percent(device.used_bytes, device.capacity_bytes))
}

fn add(device: &mut StoreStatus, store: &StoreStatus) {
    device.fullest_percent = Some(fill_percent(device).max(fill_percent(store)));
    // A missing store has no id.
    device.further_ids.extend([device.id, store.id].into_iter().filter(|id| *id != 0));
    device.further_ids.sort_unstable();
    device.id = if device.further_ids.is_empty() { 0 } else { device.further_ids.remove(0) };
    device.capacity_bytes += store.capacity_bytes;
    device.used_bytes += store.used_bytes;
    device.journal_bytes += store.journal_bytes;
    device.journal_used_bytes += store.journal_used_bytes;
    device.checksum_errors += store.checksum_errors;
    device.repaired_pages += store.repaired_pages;
    device.saved_bytes += store.saved_bytes;
    device.write_us_p99 = device.write_us_p99.max(store.write_us_p99);
    device.underuse.extend_from_slice(&store.underuse);
    device.failed |= store.failed;
    device.leaving |= store.leaving;
    device.encrypted |= store.encrypted;
    if device.hanging_device.is_empty() {
        device.hanging_device.clone_from(&store.hanging_device);
    }
    if device.problem.is_empty() {
        device.problem.clone_from(&store.problem);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_has_the_sums_of_its_stores_and_fails_with_any() {
        let store = |id, device: &str| StoreStatus {
            id,
            device: device.into(),
            used_bytes: id,
            capacity_bytes: 20,
            ..Default::default()
        };
        let missing = StoreStatus { failed: true, problem: "is dead".into(), ..store(0, "/a") };
        let devices = of_stores(&[store(12, "/a"), store(5, "/b"), missing.clone(), store(10, "/a")]);
        let first = StoreStatus {
            id: 10,
            further_ids: vec![12],
            used_bytes: 22,
            capacity_bytes: 60,
            fullest_percent: Some(60),
            ..missing
        };
        assert_eq!(devices, [first, store(5, "/b")]);
    }
}
