//! Keeps a guest of libvirt from using its exclusive volume on two hosts. `sessions` calls it for each open.
//!
//! The guest's name owns the volume, and is the same on both hosts. So the cluster's state cannot distinguish
//! a live migration from a second start, and libvirt is asked.
//!
//! Invariants, while libvirtd runs on both hosts
//! - A guest opens the volume on a second host only by live migration, or if the first host is fenced.
//! - A running guest does not open the volume again after another host had it. Its memory no longer fits the disk.

use std::net::IpAddr;

use xsan_protocol::map::{Access, Volume};

use super::server::LinkServer;
use crate::api::fan_out;
use crate::libvirt;
use crate::raft::handle::ProposeError;
use crate::state::command::Command;
use crate::state::error::StateError;

/// Whether a client that gave this owner may be a guest of `vm attach`.
fn may_be_guest(volume: &Volume, owner: &str) -> bool {
    volume.access == Access::Exclusive && !owner.is_empty() && owner.parse::<IpAddr>().is_err()
}

impl LinkServer {
    /// Refuses a guest that connects again, if another host has had its volume meanwhile.
    pub(super) async fn refuse_replaced_guest(&self, name: &str, owner: &str) -> Result<(), ProposeError> {
        let state = self.handle.state();
        let volume = state.map().volume_named(name).filter(|volume| may_be_guest(volume, owner));
        let Some(volume) = volume.filter(|_| libvirt::is_installed()) else { return Ok(()) };
        // A node that was cut off has an old state. After this command, which changes nothing, it has caught up.
        self.handle.propose_and_apply(Command::Fence { volume: volume.id, nodes: Vec::new() }).await?;
        let (state, own) = (self.handle.state(), self.handle.node());
        match state.map().volumes.get(&volume.id).and_then(|volume| volume.successor_of(own)) {
            Some(home) if libvirt::stays(owner, name, false).await => {
                let (name, owner, nodes) = (name.to_owned(), owner.to_owned(), vec![state.node_name(home)]);
                Err(ProposeError::Refused(StateError::VolumeOwned { name, owner, nodes }.into()))
            }
            _ => Ok(()),
        }
    }

    /// Refuses a guest that runs on another host too, and does not move here.
    ///
    /// The volume is attached first, and only earlier attachments count. So one of two simultaneous starts wins,
    /// and dead hosts are fenced already. `keep_attached` ends the attachment of a refused client.
    pub(super) async fn refuse_second_start(&self, volume: &Volume, owner: &str) -> Result<(), ProposeError> {
        if !may_be_guest(volume, owner) {
            return Ok(());
        }
        let state = self.handle.state();
        let earlier = volume.attached_nodes.iter().take_while(|node| **node != self.handle.node());
        let earlier: Vec<_> = earlier.filter_map(|node| state.map().nodes.get(node)).collect();
        for node in earlier {
            match fan_out::guest_stays(&self.channels, node, volume).await {
                Some(false) => {}
                Some(true) => return Err(ProposeError::Refused(state.owned(volume).into())),
                // The gateway tries again. A silent node is fenced by then. Beside a libvirtd that hangs, the guest may run.
                None => {
                    tracing::warn!(
                        volume = volume.name,
                        node = node.name,
                        "an open waits: the other host does not say whether the guest runs there"
                    );
                    return Err(ProposeError::NoQuorum);
                }
            }
        }
        Ok(())
    }
}
