//! Collects the nodes' reports of their stores' space, as input for the planner.
//!
//! Kept by `leader::Term` on the Raft leader, for one term. Reads no clock and no messages.
//!
//! Invariants
//! - A report counts only while the data process that sent it is up.
//! - A new report replaces the node's earlier one completely.

use std::collections::BTreeMap;

use xsan_formats::ids::{GroupId, Incarnation, Layer, Lineage, MapVersion, NodeId, StoreId};
use xsan_formats::proto;

use super::usage::{StoreSpace, Usage};

#[derive(Debug, Default)]
pub struct SpaceReports {
    reports: BTreeMap<NodeId, (Incarnation, proto::SpaceReport)>,
    /// The sum of the reports of the `counted` nodes.
    usage: Usage,
    /// The nodes whose reports are in `usage`; `None` if it has to be counted again.
    counted: Option<Vec<NodeId>>,
}

impl SpaceReports {
    pub fn on_report(&mut self, node: NodeId, incarnation: Incarnation, report: proto::SpaceReport) {
        let is_counted = self.counted.as_ref().is_some_and(|counted| counted.contains(&node));
        match self.reports.get(&node) {
            Some((_, old)) if is_counted => {
                subtract(&mut self.usage, node, old);
                add(&mut self.usage, node, &report);
            }
            _ => self.counted = None,
        }
        self.reports.insert(node, (incarnation, report));
    }

    /// The map under which a data process has searched a lineage, or one of its layers, in all groups that it leads.
    pub fn searched(
        &self,
        node: NodeId,
        incarnation: Option<Incarnation>,
        lineage: Lineage,
        layer: Option<Layer>,
    ) -> Option<MapVersion> {
        let (of, report) = self.reports.get(&node)?;
        (Some(*of) == incarnation).then(|| report.searched_for(lineage, layer))
    }

    /// Returns the space that is known now.
    ///
    /// `current` returns the incarnation of a node's data process if that process is up.
    pub fn usage(&mut self, current: impl Fn(NodeId) -> Option<Incarnation>) -> &Usage {
        let counts = |(node, (incarnation, _)): (&NodeId, &(Incarnation, _))| {
            (current(*node) == Some(*incarnation)).then_some(*node)
        };
        let counted: Vec<NodeId> = self.reports.iter().filter_map(counts).collect();
        if self.counted.as_ref() != Some(&counted) {
            self.usage = Usage::default();
            counted.iter().for_each(|node| add(&mut self.usage, *node, &self.reports[node].1));
            self.counted = Some(counted);
        }
        &self.usage
    }
}

/// Adds the report of one node.
pub fn add(usage: &mut Usage, node: NodeId, report: &proto::SpaceReport) {
    for store in &report.stores {
        let id = StoreId(store.store);
        let proto::StoreSpace { capacity_bytes, used_bytes, .. } = *store;
        usage.stores.insert((node, id), StoreSpace { capacity_bytes, used_bytes });
        let replicas = store.replicas.iter();
        usage.replicas.extend(replicas.map(|replica| ((GroupId(replica.group), node, id), replica.bytes)));
        usage.waiting.extend(store.waiting_groups.iter().map(|group| (GroupId(*group), node, id)));
    }
}

/// The reverse of `add`.
fn subtract(usage: &mut Usage, node: NodeId, report: &proto::SpaceReport) {
    for store in &report.stores {
        let id = StoreId(store.store);
        usage.stores.remove(&(node, id));
        store
            .replicas
            .iter()
            .for_each(|replica| _ = usage.replicas.remove(&(GroupId(replica.group), node, id)));
        store.waiting_groups.iter().for_each(|group| _ = usage.waiting.remove(&(GroupId(*group), node, id)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];
    const GROUP: GroupId = GroupId(7);

    fn report(store: u64, bytes: u64) -> proto::SpaceReport {
        let replicas = vec![proto::ReplicaSpace { group: GROUP.0, bytes }];
        let store = proto::StoreSpace {
            store,
            capacity_bytes: 1000,
            used_bytes: bytes + 1,
            replicas,
            ..Default::default()
        };
        proto::SpaceReport::new(vec![store], &Default::default())
    }

    #[test]
    fn only_the_newest_report_of_a_running_data_process_counts() {
        let mut reports = SpaceReports::default();
        reports.on_report(NODES[0], Incarnation(1), report(10, 100));
        reports.on_report(NODES[1], Incarnation(5), report(20, 200));
        let up = |node: NodeId| Some(Incarnation(if node == NODES[0] { 1 } else { 5 }));
        assert_eq!(reports.usage(up).replicas.values().sum::<u64>(), 300);
        reports.on_report(NODES[1], Incarnation(5), report(21, 300));
        let usage = reports.usage(up).clone();
        let first = StoreSpace { capacity_bytes: 1000, used_bytes: 101 };
        let second = StoreSpace { capacity_bytes: 1000, used_bytes: 301 };
        let stores = [((NODES[0], StoreId(10)), first), ((NODES[1], StoreId(21)), second)];
        assert_eq!(usage.stores, stores.into());
        let replicas = [((GROUP, NODES[0], StoreId(10)), 100), ((GROUP, NODES[1], StoreId(21)), 300)];
        assert_eq!(usage.replicas, replicas.into());
        // Node 2 restarts, and its new incarnation has not reported yet.
        let restarted = |node| up(node).filter(|_| node == NODES[0]).or(Some(Incarnation(6)));
        assert_eq!(reports.usage(restarted).stores, stores[..1].iter().copied().collect());
        assert_eq!(reports.usage(|_| None), &Usage::default());
        assert_eq!(reports.usage(up), &usage);
    }
}
