//! The commands that bind a queue to a controller: connect and authentication.
//!
//! Invariants
//! - A queue joins a controller only after its host is authenticated.
//! - An I/O queue is refused at its connect, or not at all. A refusal within its authentication hangs Linux for minutes.
//! - A host learns the same from an unknown NQN as from a wrong network.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use xsan_common::host::random;
use xsan_formats::error::Code;
use xsan_formats::nvme::{DISCOVERY_NQN, Secret};
use xsan_formats::proto::{NvmeController, NvmeHost, NvmePath, NvmeTable};
use xsan_trust::{Peer, Proof, parse_network};

use super::admin::Admin;
use super::auth::Exchange;
use super::controller::Controller;
use super::queue::{Closed, Data, Session};
use super::wire::{Command, Connect, Status, Transfer};
use crate::disk::os;

const CONNECT: u8 = 1;
const AUTHENTICATION_SEND: u8 = 5;
const AUTHENTICATION_RECEIVE: u8 = 6;
/// The bytes of an authentication command that name its protocol.
const CHAP_PROTOCOL: [u8; 3] = [1, 1, 0xe9];
const MUST_AUTHENTICATE: u64 = 1 << 17;
/// Most data that an admin command returns.
const PAGE_BYTES_MAX: usize = 128 * 1024;
/// The wait for the present list of hosts, in a process that has just started or for a host that was just added.
const TABLE_WAIT: Duration = Duration::from_secs(3);
const TABLE_CHECKED: Duration = Duration::from_millis(10);
/// The wait of a connect for an active path. That of a silent host or node has ended by then.
pub(super) const ACTIVE_WAIT: Duration = Duration::from_secs(12);

/// A queue from its connect on.
pub(super) struct Joining {
    controller: Arc<Controller>,
    keep_alive_ms: u32,
    /// `None`: the host needs no secret.
    exchange: Option<Exchange>,
}

/// A refused connect, and the reason for the log.
type Refused = (Status, String);

impl Session {
    /// Carries out a command that is no I/O. The next command waits meanwhile.
    pub async fn on_control(
        &mut self,
        command: Command,
        transfer: Result<Transfer, Status>,
        data: &[u8],
    ) -> Result<(), Closed> {
        let queue = self.queue.clone();
        let room = match transfer {
            Ok(Transfer::None | Transfer::InCapsule(_)) => Ok(0),
            Ok(Transfer::ToHost(room)) if room <= PAGE_BYTES_MAX => Ok(room),
            Ok(Transfer::ToHost(_)) => Err(Status::INVALID_FIELD),
            Ok(Transfer::FromHost(_)) => Err(Status::INVALID_DATA_DESCRIPTOR),
            Err(status) => Err(status),
        };
        let kind = (command.opcode() == Command::FABRICS).then_some(command.fabrics_type());
        let (mut page, mut denial) = (Vec::new(), None);
        let outcome = match (room, kind, queue.admin.get()) {
            (Err(status), ..) => Err(status),
            (_, Some(CONNECT), _) if self.joining.is_none() => {
                self.connect(&command, data).await.map_err(|(status, reason)| {
                    denial = Some(reason);
                    status
                })
            }
            (_, Some(CONNECT), _) => Err(Status::OUT_OF_SEQUENCE),
            (_, Some(AUTHENTICATION_SEND | AUTHENTICATION_RECEIVE), _) => {
                self.authenticate(&command, data, &mut page, &mut denial)
            }
            (Ok(room), _, Some(admin)) => match queue.on_admin(admin, &command, room, &mut page).await {
                Some(outcome) => outcome,
                None => return Ok(()),
            },
            _ if queue.controller.get().is_some() => Err(Status::INVALID_OPCODE),
            _ if self.joining.is_some() => Err(Status::AUTHENTICATION_REQUIRED),
            _ => Err(Status::OUT_OF_SEQUENCE),
        };
        queue.answer(command.id(), outcome, Data::Page(page, room.unwrap_or(0))).await;
        if let Some(reason) = denial {
            return Err(self.deny(reason));
        }
        queue.admin.get().inspect(|admin| queue.send_events(admin));
        Ok(())
    }

    pub fn deny(&self, reason: String) -> Closed {
        let guard = &self.queue.shared.options.guard;
        guard.audit.refusal(&guard.trust.identify(&self.peer()), "NVMe", "", Code::Denied);
        Closed::Denied(reason)
    }

    /// The reason for the log, if the host has connected and has not proved its secret.
    pub fn unproved(&self) -> Option<String> {
        let name =
            &self.joining.as_ref().filter(|_| self.queue.controller.get().is_none())?.controller.host_name;
        Some(format!(
            "host {name} is not authenticated: it has not proved its secret; it needs --dhchap-secret, and a kernel with CONFIG_NVME_HOST_AUTH"
        ))
    }

    /// Offers an authenticated controller to the cluster, at its first I/O queue. Linux gives a new controller up if that queue is refused.
    async fn make_ready(&self, controller: &Controller) -> Result<(), Refused> {
        let (shared, path, table) = (&self.queue.shared, &controller.path, self.queue.shared.table());
        let Some(host) = table.host(controller.host).filter(|_| controller.ready_ns.get().is_none()) else {
            return Ok(());
        };
        controller.is_new.fetch_or(controller.lists_early.load(SeqCst) && host.has_other_id(path), SeqCst);
        let (is_new, has_multipath) = (controller.is_new.load(SeqCst), controller.has_multipath.load(SeqCst));
        if shared.target.refuses_twin(controller, host.arrival(path, is_new, &shared.volumes.map())) {
            (shared.report_now)();
            let reason = "another machine has its NQN; each needs its own /etc/nvme/hostnqn";
            return Err((Status::INVALID_HOST, reason.to_owned()));
        }
        let single = |problem| {
            (Status::BUSY, format!("it has no multipath, and {problem}; boot it with nvme_core.multipath=Y"))
        };
        // A second path would be a second device with the same UUID.
        let has_other = host.active.is_some_and(|active| is_new || active.node != path.node);
        if !has_multipath && (has_other || !is_new && host.is_further(path)) {
            return Err(single("a path already"));
        }
        controller.ready_ns.get_or_init(os::boottime_ns);
        (shared.report_now)();
        let own =
            || controller.serial.get().map(|serial| NvmeController { node: path.node, serial: *serial });
        let is_listed = |host: &NvmeHost| own().is_some_and(|own| host.controllers.contains(&own));
        // Without multipath, Linux holds its I/O back only until this answer. With it, os-brick expects the device then.
        let may_answer = || {
            let is_standby = |host: &NvmeHost| {
                is_listed(host) && host.is_served(&shared.volumes.map()) && host.active != own()
            };
            controller.is_active.load(SeqCst)
                || has_multipath && (!is_new || shared.table().host(host.id).is_some_and(is_standby))
        };
        controller.is_held.store(true, SeqCst);
        let waiting = async {
            while !may_answer() && controller.ended().is_none() {
                monoio::time::sleep(TABLE_CHECKED).await;
            }
        };
        _ = monoio::time::timeout(ACTIVE_WAIT, waiting).await;
        controller.is_held.store(false, SeqCst);
        // The host goes on to its other paths, and may write through them. So a later report must not claim a start.
        controller.is_new.fetch_and(shared.table().host(host.id).is_some_and(is_listed), SeqCst);
        match controller.ended() {
            Some((reason, _)) => Err((Status::BUSY, format!("its controller has ended: {reason}"))),
            None if has_multipath || may_answer() => Ok(()),
            None => Err(single("this path is not active yet")),
        }
    }

    fn peer(&self) -> Peer {
        Peer::at(self.queue.ends[0], Proof::None)
    }

    /// Returns the hosts, and the slot of this node's controller ids if the list is current.
    async fn current_table(&self, nqn: &str) -> (Arc<NvmeTable>, Option<u32>) {
        let shared = &self.queue.shared;
        shared.options.guard.trust.until_current(monoio::time::sleep).await;
        let slot = || shared.target.gateway_in(&shared.table()).map(|gateway| gateway.slot);
        let known = async {
            while slot().is_none() || shared.table().host_with(nqn).is_none() {
                monoio::time::sleep(TABLE_CHECKED).await;
            }
        };
        _ = monoio::time::timeout(TABLE_WAIT, known).await;
        (shared.table(), slot())
    }

    fn admit<'a>(&self, table: &'a NvmeTable, connect: &Connect) -> Result<&'a NvmeHost, String> {
        let (address, nqn) = (self.queue.ends[0], &connect.host_nqn);
        if !self.peer().is_known(&self.queue.shared.options.guard.trust.view().roster) {
            return Err(format!(
                "the cluster is secure, and NVMe has no TLS; allow the network of {address} with xsan-cli cluster secure --allow"
            ));
        }
        let host = table
            .host_with(nqn)
            .ok_or_else(|| format!("no host has the NQN {nqn:?}; add it with xsan-cli nvme host add"))?;
        let mut networks = host.networks.iter().filter_map(|network| parse_network(network));
        match host.networks.is_empty() || networks.any(|network| network.contains(&address)) {
            true => Ok(host),
            false => Err(format!("host {} may connect only from {}", host.name, host.networks.join(", "))),
        }
    }

    async fn connect(&mut self, command: &Command, data: &[u8]) -> Result<u64, Refused> {
        let connect = Connect::decode(command, data)
            .map_err(|status| (status, "its connect command is invalid".to_owned()))?;
        let (table, slot) = self.current_table(&connect.host_nqn).await;
        let host = self.admit(&table, &connect).map_err(|reason| (Status::INVALID_HOST, reason))?;
        let (target, is_discovery) = (&self.queue.shared.target, connect.subsystem == DISCOVERY_NQN);
        let refuse = |status, reason: &str| (status, format!("host {}: {reason}", host.name));
        if !is_discovery && connect.subsystem != table.subsystem {
            let reason =
                format!("it asks for {:?}, and this cluster is {}", connect.subsystem, table.subsystem);
            return Err(refuse(Status::invalid_parameter(Connect::SUBSYSTEM_AT, true), &reason));
        }
        let controller = if connect.queue == 0 {
            let [address, portal] = self.queue.ends.map(|end| end.to_string());
            let new = Controller {
                host: host.id,
                host_name: host.name.clone(),
                revision: host.revision,
                path: NvmePath { node: target.node.0, portal, address, host_id: connect.host_id.to_vec() },
                is_discovery,
                ..Controller::default()
            };
            let slot =
                slot.ok_or_else(|| refuse(Status::BUSY, "this node has not reached the cluster yet"))?;
            target.add(slot, new).ok_or_else(|| refuse(Status::BUSY, "it has too many controllers"))?
        } else if is_discovery || connect.queue > target.queues_max {
            return Err(refuse(
                Status::invalid_parameter(Connect::QUEUE_AT, false),
                "it asks for too many queues",
            ));
        } else {
            let takes = |one: &Arc<Controller>| {
                (one.revision, one.is_discovery) == (host.revision, false)
                    && one.path.host_id == connect.host_id
                    && one.is_enabled.load(SeqCst)
                    && one.ended().is_none()
            };
            let missing = || {
                refuse(Status::invalid_parameter(Connect::CONTROLLER_AT, true), "its controller has ended")
            };
            target.find(host.id, connect.controller).filter(takes).ok_or_else(missing)?
        };
        // Discovery shows only addresses, and some hosts cannot authenticate for it.
        let exchange = match Secret::parse(&host.secret) {
            _ if is_discovery || host.secret.is_empty() => None,
            Some(secret) => Some(Exchange::new(
                (secret, connect.host_nqn),
                (Secret::parse(&host.controller_secret), connect.subsystem),
            )),
            None => return Err(refuse(Status::INVALID_HOST, "this release cannot read its secret")),
        };
        let result = u64::from(controller.id) | if exchange.is_some() { MUST_AUTHENTICATE } else { 0 };
        self.queue.id.set(connect.queue);
        self.queue.depth.set(connect.depth);
        if connect.queue != 0 {
            self.make_ready(&controller).await.map_err(|(status, reason)| refuse(status, &reason))?;
        }
        self.joining = Some(Joining { controller, keep_alive_ms: connect.keep_alive_ms, exchange });
        if result & MUST_AUTHENTICATE == 0 {
            self.join().map_err(|reason| refuse(Status::OUT_OF_SEQUENCE, reason))?;
        }
        Ok(result)
    }

    fn authenticate(
        &mut self,
        command: &Command,
        data: &[u8],
        page: &mut Vec<u8>,
        denial: &mut Option<String>,
    ) -> Result<u64, Status> {
        let Some(Joining { controller, exchange: Some(exchange), .. }) = &mut self.joining else {
            return Err(Status::OUT_OF_SEQUENCE);
        };
        if command.0[41..44] != CHAP_PROTOCOL {
            return Err(Status::INVALID_FIELD);
        } else if command.fabrics_type() == AUTHENTICATION_SEND {
            exchange.on_message(data, random::number);
        } else {
            *page = exchange.next_message();
        }
        let name = controller.host_name.clone();
        let problem = match exchange.outcome() {
            Some(Ok(())) if self.queue.controller.get().is_none() => self.join().err().map(str::to_owned),
            Some(Err(failure)) => Some(failure.to_string()),
            _ => None,
        };
        *denial = problem.map(|problem| format!("host {name} is not authenticated: {problem}"));
        Ok(0)
    }

    /// Makes the queue a part of its controller.
    fn join(&mut self) -> Result<(), &'static str> {
        let (queue, peer) = (self.queue.clone(), self.peer());
        let Joining { controller, keep_alive_ms, .. } =
            self.joining.as_ref().expect("the queue is connected");
        let bit = 1 << queue.id.get();
        if controller.queues.fetch_or(bit, SeqCst) & bit != 0 {
            return Err("it has this queue already");
        }
        queue.controller.get_or_init(|| controller.clone());
        if queue.id.get() == 0 {
            let admin = queue.admin.get_or_init(|| Admin::new(*keep_alive_ms));
            queue.review_admin(admin, os::boottime_ns());
        } else {
            self.receiver.grow(queue.shared.options.receive_bytes);
        }
        if let Some(watch) = self.receiver.stream().watch() {
            watch.note_plain("nvme");
            watch.keep_while(move |roster| peer.is_known(roster));
        }
        Ok(())
    }
}
