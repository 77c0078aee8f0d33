//! Opens volumes for the data process, and keeps the attachments in the cluster state up to date.
//!
//! Part of `server`, once per connection. `attachments` decides which change is due.
//!
//! Invariants
//! - Every open is answered within `OPEN_WAIT`, even if others take longer.
//! - A proposed attach or detach affects only the incarnation that it was proposed for.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout_at};
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::attach::is_owned_by_other;
use xsan_control_core::state::command::{Attach, Command, Detach, Fence, Open, Reply};
use xsan_control_core::state::error::{Refusal, StateError};
use xsan_control_core::state::uses::Intent;
use xsan_control_core::timing::LEADER_WAIT;
use xsan_control_guests::Opener;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::ids::{FencingToken, Incarnation, NodeId, VolumeId};
use xsan_protocol::map::Volume;
use xsan_protocol::mirrors::MIRROR_OWNER;
use xsan_protocol::objects::is_internal;
use xsan_protocol::proto::link_message::Body;
use xsan_protocol::proto::{self, LinkMessage};

use super::attachments::{Attachments, Due};
use super::clients::is_of_work;
use super::server::{LinkServer, RETRY_INTERVAL, link_error};

/// Most opens in progress, and most opens that wait in the queue.
/// Further opens are refused as `Busy`.
pub const OPENS_MAX: usize = 256;
/// Time limit of an open. Beyond it, the answer is an error that the client may retry.
const OPEN_WAIT: Duration = LEADER_WAIT;
/// An open that waits for a peer is refused this long before its limit, so that its client learns the reason.
const PEER_WAIT_MARGIN: Duration = Duration::from_secs(1);

/// An open that waits in the queue.
pub struct WaitingOpen {
    request_id: u64,
    pub name: String,
    pub owner: String,
    pub pid: u32,
    pub tcp_ends: Vec<String>,
    /// See `proto::OpenVolume`.
    pub writer: u64,
    is_unprivileged: bool,
    deadline: Instant,
}

impl WaitingOpen {
    pub fn new(request_id: u64, open: proto::OpenVolume) -> Self {
        let proto::OpenVolume { name, owner, pid, tcp_ends, writer, is_unprivileged } = open;
        Self {
            request_id,
            name,
            owner,
            pid,
            tcp_ends,
            writer,
            is_unprivileged,
            deadline: Instant::now() + OPEN_WAIT,
        }
    }

    /// Whether the client is a program on this host, and neither a task nor this process. Only clients on this host have a process.
    fn is_local(&self) -> bool {
        ![0, std::process::id()].contains(&self.pid) && !is_of_work(&self.owner)
    }
}

/// Returns the answer to a request about a volume, or the reason why there is none at the deadline.
async fn answer_by(
    deadline: Instant,
    volume: &str,
    has_holds: impl Fn() -> bool,
    answer: impl Future<Output = Result<Body, ProposeError>>,
) -> Body {
    match timeout_at(deadline, answer).await {
        Ok(Ok(body)) => body,
        Ok(Err(ProposeError::Refused(refusal))) => {
            // The data process explains the refusals that its map shows. It knows no holds and no tasks.
            let is_of_task =
                [Code::TaskRunning, Code::VolumeIncomplete, Code::TaskEnded].contains(&refusal.code);
            let message = match refusal.code {
                // The SDK reads the number, and then gives up.
                code @ (Code::Denied
                | Code::ClientOutdated
                | Code::Standby
                | Code::MirrorRefused
                | Code::PeerAwaited) => {
                    format!("error {} {}: {}", code.number(), code.name(), refusal.message)
                }
                _ if is_of_task || has_holds() => refusal.message,
                _ => String::new(),
            };
            Body::Error(proto::LinkError {
                code: refusal.code.number().into(),
                object: refusal.object,
                message,
            })
        }
        Ok(Err(error)) => link_error(error.code(), format!("volume {volume}")),
        Err(_) => link_error(Code::Timeout, format!("volume {volume}")),
    }
}

/// Ends an attachment whose clients and owner may come back.
fn cut_off(volume: VolumeId, node: NodeId, token: FencingToken) -> Command {
    Command::Fence(Fence { volume: volume.0, nodes: vec![node.0], names: vec![token.0] })
}

impl LinkServer {
    /// Runs opens in parallel. Returns when the connection ends.
    pub(super) async fn serve_opens(
        &self,
        mut waiting: mpsc::Receiver<WaitingOpen>,
        outbound: &mpsc::Sender<LinkMessage>,
        incarnation: Incarnation,
        attachments: &Attachments,
    ) {
        let mut running = FuturesUnordered::new();
        loop {
            tokio::select! {
                open = waiting.recv(), if running.len() < OPENS_MAX => {
                    let Some(open) = open else { return };
                    running.push(async move {
                        let request_id = open.request_id;
                        let body = Some(self.open(open, incarnation, attachments).await);
                        outbound.send(LinkMessage { request_id, body }).await
                    });
                }
                Some(sent) = running.next() => if sent.is_err() { return },
            }
        }
    }

    async fn open(&self, open: WaitingOpen, incarnation: Incarnation, attachments: &Attachments) -> Body {
        if open.writer != 0 {
            let admitted = async {
                self.admit_writer(&open, incarnation, attachments).await?;
                Ok(Body::GuestAdmitted(proto::GuestAdmitted {}))
            };
            return answer_by(open.deadline, &open.name, || true, admitted).await;
        }
        let opened = async {
            // Only connections to the Unix socket have a process.
            if (is_internal(&open.name) || open.owner.starts_with(MIRROR_OWNER)) && open.pid == 0 {
                return Err(ProposeError::Refused(
                    StateError::VolumeNotFound { name: open.name.clone() }.into(),
                ));
            }
            let opener = Opener::new(open.pid, self.owner(&open.owner));
            if open.is_unprivileged {
                self.guests.check_given(&open.name, &opener).await?;
            }
            self.await_peer(&open).await?;
            let is_unknown = !self.guests.knows(&opener);
            if is_unknown {
                self.guests
                    .refuse_replaced_guest(self.handle.for_real().await, &open.name, &open.owner)
                    .await?;
            }
            let known = self.handle.state().map().volume_named(&open.name).map(|volume| volume.id);
            if let Some(id) = known {
                self.guests.admit(self.handle.for_real().await, id, &opener).await?;
            }
            let client = self.client_of(&open, &opener, self.owner(&open.owner)).await;
            let move_home = self.maybe_take_home(&open.name, open.is_local(), attachments).await;
            let mut volume = self.attach(&open, client.as_ref(), incarnation, attachments).await?;
            if let Some(command) = move_home {
                self.move_home(command, open.deadline).await;
                volume = self.attach(&open, client.as_ref(), incarnation, attachments).await?;
            }
            // This node's state may have been too old before.
            self.await_peer(&open).await?;
            self.guests.admit(self.handle.for_real().await, volume.id, &opener).await?;
            if is_unknown {
                self.guests.refuse_second_start(&volume, &open.owner).await?;
            } else {
                self.refuse_guest_beside_writer(&volume).await?;
            }
            if let Some(client) = client {
                self.record_client(&volume, client, attachments).await?;
            }
            self.mark_header_unread(&open, &opener, &volume).await?;
            Ok(Body::OpenVolumeReply(proto::OpenVolumeReply {
                volume: Some((&volume).into()),
                map_version: self.handle.state().version().0,
            }))
        };
        let has_holds = || {
            let state = self.handle.state();
            state.map().volume_named(&open.name).is_some_and(|volume| !state.holds().of(volume.id).is_empty())
        };
        answer_by(open.deadline, &open.name, has_holds, opened).await
    }

    /// Lets the open of a mirrored volume wait until this node knows that the peer has not taken it over.
    async fn await_peer(&self, open: &WaitingOpen) -> Result<(), ProposeError> {
        let awaited = || {
            let state = self.handle.state();
            let mirror = self.asked_peers.awaited(&state, state.map().volume_named(&open.name)?)?;
            Some(format!("mirror {} waits for the first answer of peer {}", mirror.name, mirror.peer))
        };
        let Some(message) = awaited() else { return Ok(()) };
        let heard = self.asked_peers.wait_while(|| awaited().is_some());
        if timeout_at(open.deadline - PEER_WAIT_MARGIN, heard).await.is_err() {
            let object = format!("volume {}", open.name);
            return Err(ProposeError::Refused(Refusal { code: Code::PeerAwaited, object, message }));
        }
        let state = self.handle.state();
        let checked =
            state.map().volume_named(&open.name).map_or(Ok(()), |volume| state.admit(volume, Intent::Open));
        checked.map_err(|error| ProposeError::Refused(error.into()))
    }

    /// Decides whether a process may connect to the vhost-user socket of a volume.
    pub(super) async fn admit(&self, guest: proto::AdmitGuest) -> Body {
        let admitted = async {
            let opener = Opener::new(guest.pid, self.owner(""));
            let (id, state) = (VolumeId(guest.volume), self.handle.state());
            let name = state.map().volumes.get(&id).map_or("", |volume| &volume.name);
            // A hold would count as proof that the disk was given. The open decides later: libvirt lists a new disk only then.
            if !guest.is_unprivileged || self.guests.check_given(name, &opener).await.is_ok() {
                self.guests.admit(self.handle.for_real().await, id, &opener).await?;
            }
            Ok(Body::GuestAdmitted(proto::GuestAdmitted {}))
        };
        answer_by(Instant::now() + OPEN_WAIT, &guest.volume.to_string(), || true, admitted).await
    }

    /// Attaches a volume, unless it is attached already.
    async fn attach(
        &self,
        open: &WaitingOpen,
        client: Option<&proto::VolumeClient>,
        incarnation: Incarnation,
        attachments: &Attachments,
    ) -> Result<Volume, ProposeError> {
        let (node, name) = (self.handle.node(), &open.name);
        let mut state = self.handle.watch_state();
        // An attach is refused until this incarnation is registered.
        let registered = state.wait_for(|state| state.is_registered(node, incarnation));
        let is_old =
            registered.await.map_err(|_| ProposeError::Stopped)?.feature_level() < FeatureLevel::POLICIES;
        let known = || self.handle.state().map().volume_named(name).cloned();
        if let Some(volume) = known() {
            let checked =
                client.map_or(Ok(()), |client| self.handle.state().check_not_outdated(name, client));
            checked.map_err(|error| ProposeError::Refused(error.into()))?;
            attachments.wait_for_detach(volume.id).await;
        }
        let owner = self.owner(&open.owner);
        let is_attached = |volume: &Volume| {
            let is_here = volume.attached_nodes.contains(&node);
            let is_alone = volume.attached_nodes.len() == 1 && !is_owned_by_other(volume, &owner);
            is_here && (is_alone || is_old) && self.handle.state().check_may_open(volume, &owner).is_ok()
        };
        // A volume that is attached but not open may have a detach in progress.
        // Propose an attach in that case, so that it follows the detach.
        if let Some(volume) = known().filter(|volume| is_attached(volume) && attachments.is_open(volume.id)) {
            return Ok(volume);
        }
        let command = if is_old {
            Command::Attach(Attach { volume: name.clone(), node: node.0, incarnation: incarnation.0 })
        } else {
            self.open_command(open, incarnation)
        };
        match self.handle.propose_and_apply(command).await? {
            Reply::Volume(volume) => Ok(*volume),
            Reply::Done => self.wait_for_claim(name, &owner).await,
            _ => Err(ProposeError::NoQuorum),
        }
    }

    pub(super) fn open_command(&self, open: &WaitingOpen, incarnation: Incarnation) -> Command {
        Command::Open(Open {
            volume: open.name.clone(),
            node: self.handle.node().0,
            incarnation: incarnation.0,
            owner: self.owner(&open.owner),
            is_local: open.is_local(),
        })
    }

    /// Waits for the end of an open that had to wait.
    pub(super) async fn wait_for_claim(&self, name: &str, owner: &str) -> Result<Volume, ProposeError> {
        let node = self.handle.node();
        let mut state = self.handle.watch_state();
        let is_over = |state: &Arc<ClusterState>| {
            let volume = state.map().volume_named(name).map(|volume| volume.id);
            !state.claims().iter().any(|claim| {
                (Some(claim.volume), claim.node, claim.owner.as_str()) == (volume, Some(node), owner)
            })
        };
        let state = state.wait_for(is_over).await.map_err(|_| ProposeError::Stopped)?.clone();
        let volume = state.map().volume_named(name);
        let volume = volume.ok_or_else(|| StateError::VolumeNotFound { name: name.to_owned() });
        match volume.and_then(|volume| state.check_may_open(volume, owner).map(|()| volume)) {
            Ok(volume) if is_owned_by_other(volume, owner) => Err(state.owned(volume)),
            Ok(volume) if volume.attached_nodes.contains(&node) => return Ok(volume.clone()),
            // The volume was fenced again, or this data process is not registered any more.
            Ok(_) => return Err(ProposeError::NoQuorum),
            Err(error) => Err(error),
        }
        .map_err(|error| ProposeError::Refused(error.into()))
    }

    /// The owner of a volume that a client opens. Clients on a node's host belong to that node.
    pub(super) fn owner(&self, given: &str) -> String {
        let state = self.handle.state();
        let own = self.handle.node();
        match given.parse::<IpAddr>() {
            Ok(address) if !address.is_loopback() => state.host_at(address),
            Err(_) if !given.is_empty() => given.to_owned(),
            _ => state.map().nodes.get(&own).map_or_else(|| own.to_string(), |node| node.name.clone()),
        }
    }

    /// Keeps the cluster state in line with the open volumes of the data process. Never returns.
    pub(super) async fn keep_attached(&self, incarnation: Incarnation, attachments: &Attachments) -> ! {
        let node = self.handle.node();
        loop {
            attachments.changed().await;
            loop {
                let state = self.handle.state();
                if !state.is_registered(node, incarnation) {
                    // An unregistered data process has no attached volumes.
                    break;
                }
                let result = match attachments.due(&state, node) {
                    Some(Due::Detach(ended)) => {
                        let state = &state;
                        let detach = |(volume, token): (VolumeId, FencingToken)| async move {
                            let has_clients =
                                state.clients().of(volume).iter().any(|client| client.token == token.0);
                            match has_clients && attachments.is_cut_off(volume) {
                                true => self.end_attachment(cut_off(volume, node, token)).await,
                                false => self.detach(volume, token, incarnation).await,
                            }
                        };
                        let results = join_all(ended.into_iter().map(detach)).await;
                        attachments.end_detach();
                        results.into_iter().collect()
                    }
                    Some(Due::EndWriter(writer)) => {
                        self.handle.propose_and_apply(Command::ForgetClient(writer)).await.map(drop)
                    }
                    Some(Due::Attach { name }) => {
                        tracing::warn!(%name, "an open volume is not attached; attaching it again");
                        let command = Command::Attach(Attach {
                            volume: name,
                            node: node.0,
                            incarnation: incarnation.0,
                        });
                        self.handle.propose(command).await.map(drop)
                    }
                    None => break,
                };
                if let Err(error) = result {
                    tracing::warn!(
                        code = error.code().number(),
                        "the attachments in the cluster state cannot be updated: {error}"
                    );
                    sleep(RETRY_INTERVAL).await;
                    // Wait for the next status, which may need another change.
                    break;
                }
            }
        }
    }

    async fn detach(
        &self,
        volume: VolumeId,
        token: FencingToken,
        incarnation: Incarnation,
    ) -> Result<(), ProposeError> {
        self.end_attachment(Command::Detach(Detach {
            volume: volume.0,
            node: self.handle.node().0,
            incarnation: incarnation.0,
            name: token.0,
            is_forced: false,
        }))
        .await
    }

    async fn end_attachment(&self, command: Command) -> Result<(), ProposeError> {
        match self.handle.propose(command).await {
            // The volume was deleted in the meantime.
            Err(ProposeError::Refused(refusal)) if refusal.code == Code::VolumeNotFound => Ok(()),
            result => result.map(drop),
        }
    }

    /// Detaches all volumes of a dead data process.
    /// Stops once its next incarnation is registered: the registration detaches the rest.
    pub(super) async fn detach_all(&self, incarnation: Incarnation) {
        let node = self.handle.node();
        loop {
            let state = self.handle.state();
            let mut volumes = state.map().volumes.values();
            let attached = volumes.find_map(|volume| Some((volume, volume.token_for(node)?)));
            let Some((attached, token)) = attached.filter(|_| state.is_registered(node, incarnation)) else {
                return;
            };
            let volume = attached.id;
            // A snapshot has the same token in each run of the data process.
            let command = if state.feature_level() < FeatureLevel::POLICIES || attached.snapshot_of.is_some()
            {
                Command::Detach(Detach {
                    volume: volume.0,
                    node: node.0,
                    incarnation: incarnation.0,
                    name: token.0,
                    is_forced: attached.has_path_at(node),
                })
            } else {
                cut_off(volume, node, token)
            };
            if let Err(error) = self.end_attachment(command).await {
                let code = error.code().number();
                tracing::warn!(code, %volume, "the volume of a dead data process cannot be detached yet: {error}");
                sleep(RETRY_INTERVAL).await;
            }
        }
    }
}
