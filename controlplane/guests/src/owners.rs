//! Keeps a guest whose process is unknown from using its exclusive volume on two hosts.
//!
//! That is a guest which connects over TCP, and every guest below feature level `HOLDS`.
//! Its name owns the volume, and is the same on both hosts. So the cluster's state cannot distinguish
//! a live migration from a second start, and libvirt is asked.
//!
//! Invariants, while libvirtd runs on both hosts
//! - A guest opens the volume on a second host only by live migration, or if the first host is fenced.
//! - A running guest does not open the volume again after another host had it. Its memory no longer fits the disk.

use std::net::IpAddr;

use xsan_control_core::state::command::{Command, Fence};
use xsan_control_core::state::error::StateError;
use xsan_control_raft::handle::ProposeError;
use xsan_control_raft::trial::Real;
use xsan_protocol::calls::LocalGuestStays;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::{GuestStaysReply, GuestStaysRequest, Hold};

use super::Guests;
use super::disks::OWNER;
use super::libvirt::{self, LibvirtError};
use super::messages::{Disk, Guest, Request, Source, State};

/// Where a guest is on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Absent,
    Starting,
    /// Also if it is paused.
    Running,
    Migrating,
}

/// Whether a client that gave this owner may be a guest of `vm attach`.
fn may_be_guest(volume: &Volume, owner: &str) -> bool {
    volume.access == Access::Exclusive && !owner.is_empty() && owner.parse::<IpAddr>().is_err()
}

/// The phase of a guest that owns `volume` over NBD, or of any guest if `volume` is empty.
///
/// QEMU may be waiting for the export, during a start or a hot plug. libvirt then answers no question about jobs.
async fn ask_phase(name: &str, volume: &str) -> Result<Phase, LibvirtError> {
    let describe = Request::Describe { guest: name.to_owned(), with_backing: false };
    let Some(guest) = libvirt::call::<Option<Guest>>(describe).await? else { return Ok(Phase::Absent) };
    let wanted = format!("{volume}{OWNER}{name}");
    let is_meant = |disk: &Disk| match &disk.source {
        Source::NbdSocket { export, .. } | Source::NbdHost { export, .. } => *export == wanted,
        _ => false,
    };
    Ok(match guest.state {
        State::ShutOff => Phase::Absent,
        State::Starting => Phase::Starting,
        State::Migrating => Phase::Migrating,
        // A hot-plugged disk is listed once QEMU has opened it.
        _ if !volume.is_empty() && !guest.disks.iter().any(is_meant) => Phase::Absent,
        _ if libvirt::call(Request::IsLeaving { guest: guest.uuid }).await? => Phase::Migrating,
        _ => Phase::Running,
    })
}

impl Guests {
    /// Owners of volumes need not be guests, and hosts need not run libvirtd. So a failure counts as absent.
    async fn phase(&self, guest: &str, volume: &str) -> Phase {
        ask_phase(guest, volume).await.unwrap_or_else(|error| {
            if self.report().is_some() {
                tracing::warn!(guest, volume, %error, "cannot check whether a guest is started on two hosts");
            }
            Phase::Absent
        })
    }

    /// Answers another node on which the guest opens a volume.
    pub async fn answer_stays(&self, request: GuestStaysRequest) -> GuestStaysReply {
        let phase = self.phase(&request.guest, &request.volume).await;
        GuestStaysReply {
            stays: matches!(phase, Phase::Running | Phase::Starting),
            leaves: phase == Phase::Migrating,
        }
    }

    async fn ask_stays(&self, node: NodeId, guest: &str, volume: &str) -> Option<GuestStaysReply> {
        let request = GuestStaysRequest { guest: guest.to_owned(), volume: volume.to_owned() };
        let state = self.handle.state();
        let node = state.map().nodes.get(&node)?;
        self.nodes.ask::<LocalGuestStays>(node, request).await
    }

    /// Whether libvirt on the host of a hold confirms that its guest migrates.
    pub(super) async fn leaves(&self, hold: &Hold) -> bool {
        self.ask_stays(NodeId(hold.node), &hold.uuid, "").await.is_some_and(|reply| reply.leaves)
    }

    /// Refuses a guest that connects again, if another host has had its volume meanwhile.
    pub async fn refuse_replaced_guest(&self, _: Real, name: &str, owner: &str) -> Result<(), ProposeError> {
        let state = self.handle.state();
        let volume = state.map().volume_named(name).filter(|volume| may_be_guest(volume, owner));
        let Some(volume) = volume.filter(|_| libvirt::is_installed()) else { return Ok(()) };
        // A node that was cut off has an old state. After this command, which changes nothing, it has caught up.
        self.handle
            .propose_and_apply(Command::Fence(Fence {
                volume: volume.id.0,
                nodes: Vec::new(),
                names: Vec::new(),
            }))
            .await?;
        let (state, own) = (self.handle.state(), self.handle.node());
        match state.map().volumes.get(&volume.id).and_then(|volume| volume.successor_of(own)) {
            Some(home) if self.phase(owner, name).await == Phase::Running => {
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
    pub async fn refuse_second_start(&self, volume: &Volume, owner: &str) -> Result<(), ProposeError> {
        if !may_be_guest(volume, owner) {
            return Ok(());
        }
        let state = self.handle.state();
        for node in volume.attached_nodes.iter().take_while(|node| **node != self.handle.node()) {
            match self.ask_stays(*node, &volume.owner, &volume.name).await {
                Some(reply) if reply.stays => return Err(ProposeError::Refused(state.owned(volume).into())),
                Some(_) => {}
                // The gateway tries again. A silent node is fenced by then. Beside a libvirtd that hangs, the guest may run.
                None => {
                    tracing::warn!(
                        volume = volume.name,
                        node = state.node_name(*node),
                        "an open waits: the other host does not say whether the guest runs there"
                    );
                    return Err(ProposeError::NoQuorum);
                }
            }
        }
        Ok(())
    }
}
