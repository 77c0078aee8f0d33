//! The holds of guests that libvirt has not started, such as those of Proxmox, on the files of pools.
//!
//! xsan-pool reports their open files. Such a hold ends with the last of these, or with its process.
//!
//! No manager confirms a live migration. So a QEMU that was started to receive the guest may join its hold,
//! and ends the earlier one before its first write. The source cannot write after that, even if it is continued.

use tokio::time::timeout;
use xsan_common::host::process::Qemu;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::StateError;
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::ids::VolumeId;
use xsan_protocol::map::Access;
use xsan_protocol::proto::command::TakeHold;
use xsan_protocol::proto::{FileUse, Hold, HoldMode, HoldOrigin};

use super::Guests;
use super::admit::refused;

impl Guests {
    /// Lets such a guest use a file, and changes its hold.
    pub(super) async fn use_file_as(
        &self,
        id: VolumeId,
        qemu: &Qemu,
        wanted: FileUse,
    ) -> Result<(), ProposeError> {
        let (state, node) = (self.handle.state(), self.handle.node());
        let Some(volume) = state.map().volumes.get(&id) else { return Ok(()) };
        let present = state.holds().of_run(id, node, qemu.run);
        let origin = if qemu.is_incoming { HoldOrigin::Incoming } else { HoldOrigin::Started };
        let hold = |mode: HoldMode| Hold { origin: origin.into(), ..self.hold_for(qemu, mode) };
        let is_shared = volume.access == Access::Shared
            || state.holds().valid(id).any(|other| {
                other.run != qemu.run
                    && other.origin() != HoldOrigin::Libvirt
                    && other.mode() == HoldMode::Shared
            });
        let mode = match (wanted, present) {
            (FileUse::Open, _) | (FileUse::Release, None) => return Ok(()),
            // Its record stays, so that it never writes again.
            (FileUse::Release | FileUse::HoldToRead, Some(Hold { is_lost: true, .. })) => return Ok(()),
            (_, Some(Hold { is_lost: true, guest, .. })) => {
                return Err(refused(StateError::HoldLost {
                    name: volume.name.clone(),
                    guest: guest.clone(),
                }));
            }
            (FileUse::Release, Some(_)) => return self.end_hold(id, qemu.run).await,
            (FileUse::Write | FileUse::Shrink, Some(present)) => return self.end_sources(id, present).await,
            // The worker of xsan-pool is of release 0.3.0, and would never report the close.
            (FileUse::Write | FileUse::Shrink, None) => {
                let refusing =
                    |state: &ClusterState| state.holds().conflicting(volume, &hold(HoldMode::Shared));
                return self.outlast(id, refusing).await;
            }
            (FileUse::HoldToRead, _) => HoldMode::Read,
            // QEMU takes its locks after the open. These then refuse it, unless it shares the file too.
            (FileUse::HoldAlone, _) if !is_shared => HoldMode::Exclusive,
            (FileUse::HoldAlone | FileUse::HoldShared, _) => HoldMode::Shared,
        };
        if present.is_some_and(|present| present.mode() == mode) {
            return Ok(());
        }
        self.take_hold(id, hold(mode), false).await
    }

    /// Ends the holds of the runs from which a guest has come, and waits until no replica takes their writes.
    async fn end_sources(&self, id: VolumeId, hold: &Hold) -> Result<(), ProposeError> {
        if hold.origin() != HoldOrigin::Incoming {
            return Ok(());
        } else if self.handle.state().holds().sources_of(id, hold).next().is_some() {
            let take = TakeHold {
                volume: id.0,
                hold: Some(hold.clone()),
                joins: Vec::new(),
                has_arrived: true,
                has_memory: false,
            };
            self.handle.propose_and_apply(Command::TakeHold(take)).await?;
        }
        let mut states = self.handle.watch_state();
        let is_fenced = states
            .wait_for(|state| !state.claims().iter().any(|claim| (claim.volume, claim.node) == (id, None)));
        timeout(LEADER_WAIT, is_fenced).await.map(drop).map_err(|_| ProposeError::NoQuorum)
    }
}
