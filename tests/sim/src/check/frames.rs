//! Checks the order of the frames that one data process sends for its groups.
//!
//! A later pass or a later epoch usually repairs what a wrong order does. Only rare runs would lose data by it.

use std::collections::BTreeMap;

use xsan_dataplane::net::frame::{Frame, Meta};
use xsan_formats::ids::{BlockKey, Epoch, GroupId, NodeId, Seq};
use xsan_formats::units::UNIT_SIZE;
use xsan_formats::wire::header::Opcode;

#[derive(Default)]
pub struct SentFrames {
    /// The newest epoch in which this process has followed a primary.
    followed: BTreeMap<GroupId, Epoch>,
    /// The newest entry that each node has got for each unit.
    appended: BTreeMap<(NodeId, GroupId, Epoch, BlockKey, u32), Seq>,
}

impl SentFrames {
    pub fn on_sent(&mut self, to: NodeId, frame: &Frame) -> Result<(), String> {
        let header = &frame.header;
        let (group, epoch, key) = (header.group, header.epoch, header.key);
        let units =
            header.offset / UNIT_SIZE as u32..(header.offset + header.length).div_ceil(UNIT_SIZE as u32);
        match (header.opcode, frame.meta) {
            (Opcode::Append, Meta::Append(entry)) => {
                self.appended.extend(units.map(|unit| ((to, group, epoch, key, unit), entry.version.seq)));
            }
            (Opcode::Push, Meta::Push(push)) => {
                let newest = self.appended.get(&(to, group, epoch, key, units.start));
                if let Some(seq) = newest.filter(|seq| **seq > push.as_of) {
                    return Err(format!(
                        "node {to} gets a unit of {key} that lacks entry {seq}, after that entry"
                    ));
                }
            }
            // The answer to a flush is left out: it waits for the device, also beyond its epoch.
            (Opcode::AppendOk | Opcode::PeerInfo, _) if header.status.is_none() => {
                let newest = self.followed.entry(group).or_insert(epoch);
                if epoch < *newest {
                    return Err(format!(
                        "a member of group {group} follows epoch {epoch} after epoch {newest}"
                    ));
                }
                *newest = epoch;
            }
            _ => {}
        }
        Ok(())
    }
}
