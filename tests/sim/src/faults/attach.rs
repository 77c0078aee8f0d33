//! Gateways open and close the volume. Others take it over while they are paused or cut off.
//!
//! The fencing token in a gateway's requests is part of the map (see `state::attach` in the control plane).
//! Once an open was granted, no request with a token that had ended before it may take effect.

use xsan_control_core::state::command::{Command, Detach, Open};
use xsan_formats::ids::{FencingToken, MapVersion, VolumeHandle, VolumeId};

use crate::plan::{MS, SECOND};
use crate::world::World;

/// The volume that clients use.
pub const VOLUME: VolumeId = VolumeId(1);
/// Interval at which a host repeats an open.
const OPEN_RETRY: u64 = 100 * MS;

impl World {
    /// The token in requests of a host's clients, according to its map.
    /// `None`: the host has to open the volume first.
    pub fn token(&self, host: usize) -> Option<FencingToken> {
        if !self.plan.opens {
            return Some(VolumeHandle::FIRST.as_token());
        } else if self.has_paths() {
            return self.path_token(host);
        }
        let map = &self.hosts[host].process.as_ref()?.map;
        map.volumes.get(&VOLUME)?.token_for(self.hosts[host].node)
    }

    /// Whether a host's map still has the attachment with this token.
    pub fn accepts(&self, host: usize, token: FencingToken) -> bool {
        let process = self.hosts[host].process.as_ref();
        let volume = process.and_then(|process| process.map.volumes.get(&VOLUME));
        !self.plan.opens || volume.is_none_or(|volume| volume.accepts(token))
    }

    /// The present map version if the attachment with this token has ended.
    pub fn ended_in(&self, token: FencingToken) -> Option<MapVersion> {
        let state = &self.control.state;
        let volume = state.map().volumes.get(&VOLUME).filter(|_| self.plan.opens)?;
        (!volume.accepts(token)).then_some(state.version())
    }

    /// A client asks a host to open the volume.
    pub fn open_volume(&mut self, host: usize) {
        let this = &self.hosts[host];
        let Some(process) = this.process.as_ref().filter(|_| this.control_runs(self.now)) else { return };
        if self.now < self.workload.opened_at.get(&host).map_or(0, |at| at + OPEN_RETRY) {
            return;
        }
        let (node, incarnation) = (this.node, process.incarnation);
        self.workload.opened_at.insert(host, self.now);
        if self.has_paths() {
            return self.connect_path(host, false);
        }
        let (volume, owner) = ("v".to_owned(), String::new());
        self.propose(
            host,
            Command::Open(Open { volume, node: node.0, incarnation: incarnation.0, owner, is_local: false }),
        );
    }

    /// The last client of a host closes the volume. The host opens it again for the next one.
    /// Another host may be paused meanwhile, so that its attachment is fenced.
    pub fn fault_reopen(&mut self, host: usize, other: usize) {
        if self.has_paths() && !self.random.one_in(4) {
            return self.fault_late_path(host, other);
        } else if self.random.one_in(2) {
            let until = self.now + 3 * SECOND + self.random.below(2 * SECOND);
            self.log(|| format!("host {other}: its data process pauses, and clients move to others"));
            self.hosts[other].data_paused_until = until;
        }
        self.close_volume(host);
    }

    pub fn close_volume(&mut self, host: usize) {
        let node = self.hosts[host].node;
        let volume = &self.control.state.map().volumes[&VOLUME];
        if let (Some(token), Some(process)) = (volume.token_for(node), &self.hosts[host].process) {
            // Only a forced detach ends the path of an NVMe host.
            let (incarnation, is_forced) = (process.incarnation, volume.has_path_at(node));
            self.propose(
                host,
                Command::Detach(Detach {
                    volume: VOLUME.0,
                    node: node.0,
                    incarnation: incarnation.0,
                    name: token.0,
                    is_forced,
                }),
            );
        }
    }

    /// Opens the volume at all hosts of an idle cluster.
    pub fn open_everywhere(&mut self) -> Result<(), String> {
        let end = self.now + 60 * SECOND;
        loop {
            let lacking = self.present().find(|host| self.token(*host).is_none());
            let Some(host) = lacking else { break };
            if self.now > end {
                return Err(format!("host {host} cannot open the volume on an idle cluster"));
            }
            self.open_volume(host);
            self.run_for(self.now + OPEN_RETRY)?;
        }
        self.run_until(60 * SECOND, Self::is_quiet)
    }

    /// A flush leaves out groups. A power failure rarely follows soon enough to show that another host has written.
    pub fn on_partial_flush(&mut self, host: usize) {
        self.count_once("flush left out clean groups");
        let volume = &self.control.state.map().volumes[&VOLUME];
        let has_others = volume.attached_nodes.len() > 1 || self.gateways.has_writes_of_others(host);
        if has_others && volume.token_for(self.hosts[host].node) == self.token(host) {
            self.ledger.violation = Some(format!("a flush through host {host} ignores another writer"));
        }
    }

    /// Notes the effect of a committed command on the attachments.
    pub fn note_attachments(&mut self, since: Option<MapVersion>, command: &Command) {
        if !self.plan.opens {
            return;
        }
        let state = self.control.state.clone();
        let Some(volume) = state.map().volumes.get(&VOLUME) else { return };
        self.gateways.note_ended(volume, state.version());
        if self.has_paths() {
            self.note_paths();
        }
        match (command, since) {
            (Command::Fence(_), _) => self.count("gateway fenced"),
            (Command::EndOpen(end), Some(since)) if end.granted => {
                self.count("volume opened after others");
                if self.plan.hops_often() {
                    // The earlier gateway learns late that it is not alone any more.
                    for host in self.hosts.iter_mut().filter(|host| host.node.0 != end.node) {
                        host.maps_late_until = host.maps_late_until.max(self.now + 300 * MS);
                    }
                }
                let ended = self.gateways.ended_before(since);
                self.ledger.fence(ended);
            }
            _ => {}
        }
    }
}
