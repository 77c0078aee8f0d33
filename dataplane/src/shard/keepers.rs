//! Carries requests to the shards of keepers, and their replies back. A keeper may be on this node, or on this shard.

use xsan_formats::ids::{NodeId, StoreId};
use xsan_formats::wire::header::Opcode;

use super::Shard;
use super::message::Message;
use crate::net::frame::Frame;
use crate::replication::{Origin, unreachable_reply};

impl Shard {
    pub(super) fn ask_keeper(&mut self, node: NodeId, store: StoreId, frame: Frame) {
        let header = frame.header;
        let is_sent = match self.map.nodes.get(&node).and_then(|node| node.shard_of(store)) {
            Some(shard) if node == self.identity.node => {
                return self.send_keeper_frame(Origin::Shard(shard), frame);
            }
            Some(shard) => self.send_to((node, shard), frame),
            None => false,
        };
        if !is_sent {
            // So a read decodes at once.
            self.send_keeper_frame(Origin::Shard(self.identity.shard), unreachable_reply(&header));
        }
    }

    pub(super) fn send_keeper_frame(&mut self, to: Origin, frame: Frame) {
        match to {
            Origin::Shard(shard) => self.send_message(shard, Message::Keeper(frame)),
            Origin::Connection(connection) => _ = self.peers.send_on(connection, frame),
        }
    }

    pub(super) fn on_keeper_frame(&mut self, from: Origin, frame: Frame) {
        self.replicate(|replication, stores, now, out| match frame.header.opcode {
            Opcode::FragmentsReply | Opcode::CompareFragmentsReply => {
                replication.on_keeper_reply(frame, stores, now, out)
            }
            _ => replication.on_keeper_request(from, frame, stores, now, out),
        });
    }
}
