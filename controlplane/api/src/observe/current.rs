//! Whether a survey is current: the leader's view of a node can be two seconds older than the node.
//!
//! A node keeps its lease for a while after it has died, and a new leader assumes that all nodes have one.
//! So only a node's own answer proves that its registered data process still runs.
//! `health`, and the commands that decide whether a node may go, wait for such answers.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use xsan_protocol::ids::{MapVersion, NodeId};
use xsan_protocol::map::Member;

use super::Context;
use super::survey::Survey;

/// Longer than a lease, so that the leader has noticed each node that died before the survey.
const REPORTS_WAIT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(50);

impl Survey {
    /// Repeats the survey until all reports are as new as the leader's map at its start, or the time is over.
    pub async fn current(context: &Context) -> Self {
        let deadline = Instant::now() + REPORTS_WAIT;
        let mut survey = Self::take(context).await;
        let awaited = survey.newest_version();
        loop {
            survey.awaited = awaited;
            let is_current =
                survey.doubts().next().is_none() && !survey.lags() && survey.groups_settling() == 0;
            if is_current || survey.health.is_empty() || Instant::now() >= deadline {
                return survey;
            }
            sleep(PAUSE).await;
            survey = Self::take(context).await;
        }
    }

    /// The newest map that any node has. Nodes of earlier releases report only that of their data process.
    fn newest_version(&self) -> MapVersion {
        let reported = self.answers.values().flat_map(|answer| {
            [answer.status.map_version, answer.status.data.as_ref().map_or(0, |data| data.map_version)]
        });
        self.state.version().max(MapVersion(reported.max().unwrap_or(0)))
    }

    /// Whether this node's own state is older than the awaited map.
    pub fn lags(&self) -> bool {
        self.state.version() < self.awaited
    }

    /// The reason why a node that is up according to the leader may not serve.
    pub fn doubt(&self, node: NodeId) -> Option<&'static str> {
        self.health.get(&node).filter(|health| health.up)?;
        let Some(answer) = self.answers.get(&node) else { return Some("it does not answer") };
        let Some(data) = &answer.status.data else { return Some("its data process does not report") };
        let has_store = |id| data.stores.iter().any(|store| store.id == id && !store.failed);
        let known = self.state.map().nodes.get(&node)?.data.as_ref()?;
        // Earlier releases do not name their incarnation.
        if answer.status.map_version != 0 && answer.status.incarnation != known.incarnation.0 {
            Some("its data process hangs, or has restarted")
        } else if known.stores.iter().any(|store| !store.failed && !store.leaving && !has_store(store.id.0)) {
            Some("its stores have changed")
        } else if data.map_version < self.awaited.0 {
            Some("its data process has an old map")
        } else {
            None
        }
    }

    /// All nodes with a doubt.
    pub fn doubts(&self) -> impl Iterator<Item = (NodeId, &'static str)> {
        self.state.map().nodes.keys().filter_map(|node| Some((*node, self.doubt(*node)?)))
    }

    /// Counts the groups that have all their replicas, of which some may still lack the last writes.
    pub fn groups_settling(&self) -> usize {
        let settling = self.state.groups().filter(|(pool, group)| {
            let is_complete = |holder: &&Member| self.has_everything(group.id, holder);
            let wanted = usize::from(pool.replica_count);
            !group.is_settled()
                && self.acting(group) >= wanted
                && group.holders().filter(is_complete).count() < wanted
        });
        settling.count()
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::LocalStatusReply;

    use super::super::sample::{answers, state, survey};
    use super::super::status;
    use super::*;

    /// `health` exited with 0 after a killed leader had restarted. A script then wiped the next disk, and lost a volume.
    #[test]
    fn a_node_that_is_up_only_for_the_leader_is_not_healthy() {
        let state = state(3, 3);
        let codes = |change: fn(&mut LocalStatusReply), awaited| {
            let mut answers = answers(3, &[]);
            let status = &mut answers.get_mut(&NodeId(2)).unwrap().status;
            (status.map_version, status.incarnation) = (1, 2);
            change(status);
            let survey = Survey { awaited: MapVersion(awaited), ..survey(&state, answers) };
            let findings = status::cluster(&survey).findings;
            Vec::from_iter(findings.into_iter().map(|found| format!("{} {}", found.code, found.object)))
        };
        assert_eq!(codes(|_| (), 0), [""; 0]);
        let changes: [fn(&mut LocalStatusReply); 4] = [
            |status| status.data = None,
            |status| status.incarnation = 9,
            |status| status.incarnation = 0,
            |status| status.data.as_mut().unwrap().stores[0].id = 9,
        ];
        for change in changes {
            assert_eq!(codes(change, 0), ["STATE_UNKNOWN node n2"]);
        }
        assert_eq!(codes(|_| (), 1).len(), 3, "no data process has the map");
        assert_eq!(codes(|_| (), u64::MAX).len(), 4, "this node lacks it too");
    }
}
