//! Decides whether a client may use a volume that guests hold, and takes the hold of a guest before its first I/O.
//!
//! NBD, vhost-user and files of pools all come here, with the process of the client.
//! See `state::holds` for the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;
use xsan_common::host::process::{self, Program, Qemu};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::Command;
use xsan_control_core::state::error::StateError;
use xsan_control_core::state::uses::{Intent, Use};
use xsan_control_core::timing::{HOST_HEARD, LEADER_WAIT};
use xsan_control_raft::handle::ProposeError;
use xsan_control_raft::trial::Real;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{NodeId, VolumeId};
use xsan_protocol::map::{Access, Volume};
use xsan_protocol::proto::command::{ClaimHolds, EndHold, TakeHold};
use xsan_protocol::proto::{FileUse, Hold, HoldMode};

use super::messages::{Guest, Request};
use super::{Guests, TICK, disks, libvirt};

/// How long a client waits for the end of a hold. Its guest may just have stopped.
const RELEASE_WAIT: Duration = HOST_HEARD;
/// How long a starting guest waits for libvirt's description of its disks.
const DESCRIBE_WAIT: Duration = Duration::from_secs(2);

/// A client that opens a volume.
#[derive(Clone, Debug)]
pub struct Opener {
    pub(super) program: Program,
    owner: String,
    /// Whether it has asked to write. An open over NBD does not show that.
    writes: bool,
}

impl Opener {
    /// - `pid`: its process, or 0.
    /// - `owner`: the owner in whose name it opens the volume.
    pub fn new(pid: u32, owner: String) -> Self {
        // This process only reads headers. Like a pool, it may do that beside a guest.
        let program = if pid == std::process::id() { Program::PoolServer } else { Program::of(pid) };
        Self { program, owner, writes: false }
    }

    pub(super) fn writer(pid: u32) -> Self {
        Self { writes: true, ..Self::new(pid, String::new()) }
    }

    /// Whether it is xsan-pool or this process.
    pub fn is_pool_or_node(&self) -> bool {
        self.program == Program::PoolServer
    }

    /// Whether it is neither a guest of this host, nor xsan-pool, nor this process.
    pub fn is_other_program(&self) -> bool {
        self.program == Program::Other
    }
}

pub(super) fn refused(error: StateError) -> ProposeError {
    ProposeError::Refused(error.into())
}

impl Guests {
    pub(super) fn has_holds(&self) -> bool {
        self.handle.state().feature_level() >= FeatureLevel::HOLDS
    }

    /// Whether holds decide about this client. Otherwise `owners` asks libvirt, too.
    pub fn knows(&self, opener: &Opener) -> bool {
        self.has_holds() && matches!(opener.program, Program::Guest(_))
    }

    /// Lets a client open a volume. A guest or a writer waits some seconds if a guest on a dead host holds it.
    ///
    /// Other clients are refused then: the host may only be cut off, and a reader must not cost its guest the disk.
    ///
    /// # Errors
    /// 306 `VolumeAttached`: a guest holds the volume, or this guest has lost it.
    pub async fn admit(&self, _: Real, id: VolumeId, opener: &Opener) -> Result<(), ProposeError> {
        let state = self.handle.state();
        let Some(volume) = state.map().volumes.get(&id).filter(|_| self.has_holds()) else { return Ok(()) };
        match &opener.program {
            Program::Guest(qemu) if state.holds().of_run(id, self.handle.node(), qemu.run).is_none() => {
                let hold = self.new_hold(&state, volume, qemu).await;
                self.take_hold(id, hold, qemu.is_incoming).await?;
            }
            Program::Other => {
                let holds = |state: &ClusterState| self.foreign_holds(state, id, opener);
                let present = holds(&state);
                if present.iter().any(|hold| opener.writes || hold.guest == opener.owner) {
                    self.outlast(id, holds).await?;
                } else if !present.is_empty() {
                    self.await_release(id, holds).await?;
                }
            }
            // xsan-pool asks for each of its programs.
            Program::Guest(_) | Program::PoolServer => {}
        }
        self.check(id, opener)
    }

    /// A guest that connects over TCP resumes its own save, on this host only.
    fn foreign_holds(&self, state: &ClusterState, id: VolumeId, opener: &Opener) -> Vec<Hold> {
        let mut holds = refusing_holds(state, id, opener);
        holds.retain(|hold| {
            hold.owner.is_empty() || (hold.node, &hold.owner) != (self.handle.node().0, &opener.owner)
        });
        holds
    }

    fn check(&self, id: VolumeId, opener: &Opener) -> Result<(), ProposeError> {
        let state = self.handle.state();
        let Some(volume) = state.map().volumes.get(&id) else { return Ok(()) };
        let own = self.handle.node();
        let hold = match &opener.program {
            Program::Guest(qemu) => state.holds().of_run(id, own, qemu.run),
            Program::Other => state.holds().of(id).iter().find(|hold| {
                hold.node == own.0
                    && !hold.owner.is_empty()
                    && hold.owner == opener.owner
                    && !has_exited(hold)
            }),
            Program::PoolServer => None,
        };
        if let Some(hold) = hold {
            let lost = StateError::HoldLost { name: volume.name.clone(), guest: hold.guest.clone() };
            return if hold.is_lost { Err(refused(lost)) } else { Ok(()) };
        }
        let holds = refusing_holds(&state, id, opener);
        if holds.is_empty() { Ok(()) } else { Err(refused(state.held(volume, &holds))) }
    }

    /// Lets a process use a file of a pool. Returns the run of the guest that it is, or 0.
    pub async fn use_file(
        &self,
        real: Real,
        id: VolumeId,
        pid: u32,
        wanted: FileUse,
    ) -> Result<u64, ProposeError> {
        let has_others = self.handle.state().feature_level() >= FeatureLevel::GUARDS;
        if let Some(qemu) = process::other_qemu(pid).filter(|_| has_others) {
            self.use_file_as(id, &qemu, wanted).await?;
            if wanted == FileUse::Shrink {
                self.outlast(id, |state| holds_of_others(state, id, qemu.run)).await?;
            }
            return Ok(qemu.run);
        }
        let opener = Opener::writer(pid);
        let run = if let Program::Guest(qemu) = &opener.program { qemu.run } else { 0 };
        match wanted {
            FileUse::HoldToRead | FileUse::HoldShared | FileUse::HoldAlone | FileUse::Release => {}
            FileUse::Open if run == 0 => {}
            FileUse::Open => match self.admit(real, id, &opener).await {
                // A saved guest has no locks that would name the conflict.
                Err(ProposeError::Refused(refusal)) if !self.meets_save(id) => {
                    tracing::info!("{}", refusal.message)
                }
                result => result?,
            },
            FileUse::Write => {
                self.admit(real, id, &opener).await?;
                let _ = timeout(DESCRIBE_WAIT, self.await_write_hold(id, run)).await;
            }
            FileUse::Shrink => {
                let state = self.handle.state();
                if let Some(volume) = state.map().volumes.get(&id).filter(|_| run != 0 && self.enlarges(id)) {
                    // QEMU sets the size that this node gave it, but the operator has enlarged the file again.
                    state
                        .refusal(volume, Use::Guest, Intent::Shrink { run: 0 })
                        .map_or(Ok(()), Err)
                        .map_err(refused)?;
                }
                self.admit(real, id, &opener).await?;
                self.outlast(id, |state| holds_of_others(state, id, run)).await?;
            }
        }
        Ok(run)
    }

    /// A guest writes to a backing file in a commit, which may make that file its disk. A restart must see that hold.
    async fn await_write_hold(&self, id: VolumeId, run: u64) {
        let mode = || self.handle.state().holds().of_run(id, self.handle.node(), run).map(Hold::mode);
        while mode() == Some(HoldMode::Read) {
            self.refresh.notify_one();
            tokio::time::sleep(TICK / 2).await;
        }
    }

    fn meets_save(&self, id: VolumeId) -> bool {
        let is_relevant = |hold: &Hold| hold.is_saved && (!hold.is_lost || hold.node == self.handle.node().0);
        self.handle.state().holds().of(id).iter().any(is_relevant)
    }

    /// The hold for a guest that opens a volume. libvirt lists a hot-plugged disk only after that.
    async fn new_hold(&self, state: &ClusterState, volume: &Volume, qemu: &Qemu) -> Hold {
        let described = async {
            let request = Request::Describe { guest: qemu.uuid.clone(), with_backing: false };
            let guest = libvirt::call::<Option<Guest>>(request).await.ok()??;
            disks::mode_of(&self.paths().possible_uses(state.map(), &guest), volume.id)
        };
        let mode = match volume.access {
            _ if volume.snapshot_of.is_some() => HoldMode::Read,
            Access::Exclusive => HoldMode::Exclusive,
            Access::Shared => HoldMode::Shared,
            Access::Any | Access::OneWriter => {
                timeout(DESCRIBE_WAIT, described).await.ok().flatten().unwrap_or(HoldMode::Shared)
            }
        };
        self.hold_for(qemu, mode)
    }

    pub(super) fn hold_for(&self, qemu: &Qemu, mode: HoldMode) -> Hold {
        Hold {
            uuid: qemu.uuid.clone(),
            guest: qemu.name.clone(),
            node: self.handle.node().0,
            run: qemu.run,
            pid: qemu.pid,
            mode: mode as i32,
            ..Hold::default()
        }
    }

    /// Takes a hold, or changes it. `may_migrate`: the guest may be coming from a host that holds the volume, too.
    pub(super) async fn take_hold(
        &self,
        id: VolumeId,
        hold: Hold,
        may_migrate: bool,
    ) -> Result<(), ProposeError> {
        let conflicting = |state: &ClusterState| {
            state
                .map()
                .volumes
                .get(&id)
                .map(|volume| state.holds().conflicting(volume, &hold))
                .unwrap_or_default()
        };
        let mut joins = Vec::new();
        for other in conflicting(&self.handle.state()) {
            if may_migrate && other.uuid == hold.uuid && self.leaves(&other).await {
                joins.push(other.run);
            }
        }
        let refusing = |state: &ClusterState| {
            conflicting(state).into_iter().filter(|other| !joins.contains(&other.run)).collect()
        };
        self.outlast(id, refusing).await?;
        let take =
            TakeHold { volume: id.0, hold: Some(hold), joins, has_arrived: false, has_memory: may_migrate };
        self.handle.propose_and_apply(Command::TakeHold(take)).await.map(drop)
    }

    /// Waits for the end of holds whose guests have just stopped, or whose hosts are dead.
    ///
    /// # Errors
    /// 306 `VolumeAttached`: some of them stay.
    pub async fn outlast_all(&self, _: Real, id: VolumeId) -> Result<(), ProposeError> {
        self.outlast(id, |state| state.holds().valid(id).cloned().collect()).await
    }

    /// Like `outlast_all`, for some of the holds.
    pub(super) async fn outlast(
        &self,
        id: VolumeId,
        holds: impl Fn(&ClusterState) -> Vec<Hold>,
    ) -> Result<(), ProposeError> {
        self.claim_all(id, &holds).await?;
        if self.await_release(id, &holds).await.is_ok() {
            return Ok(());
        }
        // The leader took a host that had just died for a live one.
        self.claim_all(id, &holds).await?;
        self.check_released(id, holds)
    }

    /// Like [`Self::outlast`], but no hold is lost.
    async fn await_release(
        &self,
        id: VolumeId,
        holds: impl Fn(&ClusterState) -> Vec<Hold>,
    ) -> Result<(), ProposeError> {
        for hold in holds(&self.handle.state()) {
            if hold.node == self.handle.node().0 && has_exited(&hold) {
                self.end_hold(id, hold.run).await?;
            }
        }
        let mut states = self.handle.watch_state();
        let _ = timeout(RELEASE_WAIT, states.wait_for(|state| holds(state).is_empty())).await;
        self.check_released(id, holds)
    }

    fn check_released(
        &self,
        id: VolumeId,
        holds: impl Fn(&ClusterState) -> Vec<Hold>,
    ) -> Result<(), ProposeError> {
        let state = self.handle.state();
        match (holds(&state), state.map().volumes.get(&id)) {
            (holds, Some(volume)) if !holds.is_empty() => Err(refused(state.held(volume, &holds))),
            _ => Ok(()),
        }
    }

    async fn claim_all(
        &self,
        id: VolumeId,
        holds: impl Fn(&ClusterState) -> Vec<Hold>,
    ) -> Result<(), ProposeError> {
        let mut nodes: BTreeSet<NodeId> =
            holds(&self.handle.state()).iter().map(|hold| NodeId(hold.node)).collect();
        nodes.remove(&self.handle.node());
        join_all(nodes.into_iter().map(|node| self.claim(id, node))).await.into_iter().collect()
    }

    /// Lets the leader fence a node if its host is dead, and waits for the decision.
    async fn claim(&self, id: VolumeId, node: NodeId) -> Result<(), ProposeError> {
        let claim = ClaimHolds { volume: id.0, nodes: vec![node.0] };
        self.handle.propose_and_apply(Command::ClaimHolds(claim)).await?;
        let mut states = self.handle.watch_state();
        let is_decided = states.wait_for(|state| {
            !state.locks().claims().iter().any(|claim| claim.volume == id && claim.nodes == [node])
        });
        timeout(LEADER_WAIT, is_decided).await.map(drop).map_err(|_| ProposeError::NoQuorum)
    }

    pub(super) async fn end_hold(&self, id: VolumeId, run: u64) -> Result<(), ProposeError> {
        let end = EndHold { volume: id.0, node: self.handle.node().0, run };
        match self.handle.propose_and_apply(Command::EndHold(end)).await {
            Err(ProposeError::Refused(refusal)) if refusal.code == Code::VolumeNotFound => Ok(()),
            result => result.map(drop),
        }
    }
}

/// Whether the QEMU of a hold of this host is known to have ended. The hold of a managed save outlives it.
pub(super) fn has_exited(hold: &Hold) -> bool {
    hold.pid != 0 && !hold.is_saved && process::run_of(hold.pid).is_ok_and(|run| run != Some(hold.run))
}

fn holds_of_others(state: &ClusterState, id: VolumeId, run: u64) -> Vec<Hold> {
    state.holds().valid(id).filter(|hold| hold.run != run).cloned().collect()
}

/// The holds that refuse a client which has no hold itself.
fn refusing_holds(state: &ClusterState, id: VolumeId, opener: &Opener) -> Vec<Hold> {
    let volume = state.map().volumes.get(&id).filter(|_| opener.program != Program::PoolServer);
    let holds = volume.into_iter().flat_map(|volume| state.holds().exclusive(volume));
    holds
        .filter(|hold| hold.owner.is_empty() || hold.owner != opener.owner || hold.is_saved)
        .cloned()
        .collect()
}
