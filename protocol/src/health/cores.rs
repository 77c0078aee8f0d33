//! The findings about the places of a node's shards, for `health` and `doctor`.

use super::Check;
use crate::proto::CoreReport;

/// The kernel may take a few pages elsewhere, also from a NUMA node that has room.
const FAR_MEMORY_PERCENT: u32 = 10;

/// Returns one message for each check that fails.
pub fn problems(report: &CoreReport) -> Vec<(Check, String)> {
    let [mut unpinned, mut shared, mut far] = [const { Vec::new() }; 3];
    for (index, shard) in report.shards.iter().enumerate() {
        let (core, node) = (shard.core, shard.numa_node);
        unpinned.extend(
            shard
                .runs_on
                .iter()
                .map(|cores| format!("shard {index} has lost core {core}, and runs on {cores}")),
        );
        if !shard.guests.is_empty() {
            shared.push(format!("shard {index} shares core {core} with guest {}", shard.guests.join(", ")));
        }
        for device in shard.devices.iter().filter(|device| device.is_far) {
            let (path, own) = (&device.path, device.numa_node());
            far.push(format!("shard {index} on NUMA node {node} serves {path} on NUMA node {own}"));
        }
        if let Some(percent) = shard.far_memory_percent.filter(|percent| *percent >= FAR_MEMORY_PERCENT) {
            far.push(format!("shard {index} has {percent} % of its buffers outside of NUMA node {node}"));
        }
    }
    let all = [(Check::ShardUnpinned, unpinned), (Check::ShardCoreShared, shared), (Check::ShardFar, far)];
    all.into_iter()
        .filter(|(_, parts)| !parts.is_empty())
        .map(|(check, parts)| (check, parts.join("; ")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::{DevicePlace, ShardPlace};

    #[test]
    fn only_another_socket_and_a_real_share_of_the_memory_are_far() {
        let found = |is_far, percent| {
            let devices = vec![DevicePlace { path: "/dev/a".into(), numa_node: Some(1), is_far }];
            let shard = ShardPlace { devices, far_memory_percent: Some(percent), ..ShardPlace::default() };
            problems(&CoreReport { shards: vec![shard], ..CoreReport::default() })
        };
        assert_eq!(found(false, 9), []);
        let both = "shard 0 on NUMA node 0 serves /dev/a on NUMA node 1; shard 0 has 10 % of its buffers outside of NUMA node 0";
        assert_eq!(found(true, 10), [(Check::ShardFar, both.to_owned())]);
    }
}
