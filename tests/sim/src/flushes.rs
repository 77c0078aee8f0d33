//! Watches what primaries take for flushed.
//!
//! A power loss shows a wrong flush only if it also hits the one member that has the entry.
//! So this compares each claim with the simulated devices at once.

use crate::links::host_of;
use crate::world::World;

impl World {
    /// Notes the journals of a host, and checks the entries that its primaries have newly counted as flushed.
    pub fn watch_flushes(&mut self, host: usize) {
        let this = &mut self.hosts[host];
        let (mark, flushed) = (this.journal_device().mark(), this.flushed_mark());
        let Some(process) = this.process.as_ref().filter(|_| self.plan.watches_flushes()) else { return };
        let mut claims = Vec::new();
        for group in self.control.state.map().groups.values() {
            let Some((_, durable)) = process.driver.replication.journal(group.id) else { continue };
            let replica = this.holdings.replicas.entry(group.id).or_default();
            replica.on_journal(durable, mark, flushed);
            let claim = process.driver.replication.flushed(group.id);
            let is_new = std::mem::replace(&mut replica.claim, claim) != claim;
            // The members of an earlier epoch may have been reset since.
            claims.extend(
                claim.filter(|(epoch, _)| is_new && *epoch == group.epoch).map(|(_, seq)| (group, seq)),
            );
        }
        for (group, seq) in claims {
            for member in group.acting().map(|member| &self.hosts[host_of(member.node)]) {
                let mark = member.holdings.replicas.get(&group.id).and_then(|replica| replica.mark_of(seq));
                if mark.is_some_and(|mark| mark > member.flushed_mark()) {
                    let (id, node) = (group.id, member.node);
                    self.ledger.violation = Some(format!(
                        "entry {seq} of group {id} counts as flushed before node {node} has flushed it"
                    ));
                }
            }
        }
    }
}
