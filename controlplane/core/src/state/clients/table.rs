//! The records of clients that have not closed their volumes, and of outdated clients.
//!
//! `state::clients` explains their steps. Knows no hold, lock or ownership.
//!
//! Invariant: each record is of a node of the map, and is outdated or of a volume of the map.

use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{FencingToken, NodeId, VolumeId};
use xsan_formats::map::{ClusterMap, Volume};
use xsan_formats::proto::volume_client::Standing;
use xsan_formats::proto::{OutdatedClient, VolumeClient};

use crate::state::Touched;
use crate::state::command::ClientOfVolume;
use crate::state::image::Key;
use crate::state::invariants::{Checked, rules_of};
use crate::state::lists::Lists;

/// Records of one volume, and outdated clients of the cluster. The oldest record gives way to a further one.
const CLIENTS_MAX: usize = 256;

/// Whether the attachment that a client has used still exists.
pub fn is_connected(volume: &Volume, client: &VolumeClient) -> bool {
    volume.token_for(NodeId(client.node)) == Some(FencingToken(client.token))
}

/// Whether two records may describe the same program.
fn may_be_same(a: &VolumeClient, b: &VolumeClient) -> bool {
    if a.run != 0 && b.run != 0 { a.run == b.run } else { a.owner == b.owner }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Clients {
    by_volume: Lists<VolumeId, VolumeClient>,
    /// Oldest first.
    outdated: Arc<Vec<OutdatedClient>>,
}

impl Clients {
    /// The clients that have not closed a volume, oldest first.
    pub fn of(&self, volume: VolumeId) -> &[VolumeClient] {
        self.by_volume.get(volume)
    }

    /// The clients that protect a volume although they are not connected.
    pub fn absent<'a>(&'a self, volume: &'a Volume) -> impl Iterator<Item = &'a VolumeClient> {
        let is_absent = |client: &&VolumeClient| {
            client.writer == 0 && client.standing() == Standing::Expected && !is_connected(volume, client)
        };
        self.of(volume.id).iter().filter(is_absent)
    }

    /// The records of processes on a node's host that no detach will end soon.
    pub fn lingering(&self, map: &ClusterMap, node: NodeId) -> impl Iterator<Item = ClientOfVolume> {
        let recorded = self.by_volume.iter().flat_map(|(id, clients)| {
            let volume = map.volumes.get(&id);
            let lingers = move |client: &&VolumeClient| {
                client.writer == 0 && clients.iter().filter(|one| one.writer == 0).count() > 1
                    || volume.is_none_or(|volume| !is_connected(volume, client))
            };
            clients.iter().filter(lingers).map(move |client| (id.0, client))
        });
        let outdated = self.outdated.iter().filter_map(|one| Some((0, one.client.as_ref()?)));
        recorded.chain(outdated).filter(move |(_, client)| client.node == node.0 && client.run != 0).map(
            |(volume, client)| ClientOfVolume {
                volume,
                client: Some(VolumeClient { writer: 0, ..client.clone() }),
            },
        )
    }

    pub(in crate::state) fn outdated(&self) -> &[OutdatedClient] {
        &self.outdated
    }

    /// The outdated client of the named volume that `client` may be.
    pub(super) fn outdated_as(&self, name: &str, client: &VolumeClient) -> Option<&VolumeClient> {
        let mut outdated =
            self.outdated.iter().filter(|one| one.name == name).filter_map(|one| one.client.as_ref());
        outdated
            .find(|old| (old.node, &old.owner) == (client.node, &client.owner) && may_be_same(old, client))
    }

    /// The volumes that have records.
    pub(super) fn volumes(&self) -> Vec<VolumeId> {
        self.by_volume.iter().map(|(volume, _)| volume).collect()
    }

    /// Records a connected client, in place of its earlier records.
    pub(in crate::state) fn add(&mut self, volume: &Volume, new: &VolumeClient, touched: &mut Touched) {
        let mut clients = self.of(volume.id).to_vec();
        // A known process has returned only if this is surely the same one.
        let has_returned =
            |old: &VolumeClient| if old.run == 0 { old.owner == new.owner } else { old.run == new.run };
        // A writer that has returned keeps its right, although it may only read for a while.
        let is_replaced = |old: &VolumeClient| has_returned(old) && (old.writer == 0) == (new.writer == 0);
        clients.retain(|old| is_connected(volume, old) || !is_replaced(old));
        if !clients.contains(new) {
            clients.push(new.clone());
        }
        clients.drain(..clients.len().saturating_sub(CLIENTS_MAX));
        touched.volumes.extend(self.by_volume.set(volume.id, clients));
    }

    /// Ends the records of writers, because another host writes now.
    pub(in crate::state) fn outdate_writers(
        &mut self,
        volume: &Volume,
        former: Vec<VolumeClient>,
        touched: &mut Touched,
    ) {
        self.forget(volume.id, |client| former.contains(client), touched);
        self.outdate(volume, former, touched);
    }

    pub(super) fn forget(
        &mut self,
        volume: VolumeId,
        is_meant: impl Fn(&VolumeClient) -> bool,
        touched: &mut Touched,
    ) {
        touched.volumes.extend(self.by_volume.retain(volume, |client| !is_meant(client)));
    }

    pub(super) fn forget_outdated(
        &mut self,
        is_meant: impl Fn(&VolumeClient) -> bool,
        touched: &mut Touched,
    ) {
        self.drop_outdated(|one| one.client.as_ref().is_some_and(&is_meant), touched);
    }

    /// Called when an attachment ends, unless its data process has ended it. `is_forced`: the cluster has ended it.
    pub(in crate::state) fn on_attachment_ended(
        &mut self,
        Volume { id: volume, tokens: live, .. }: &Volume,
        (node, token): (NodeId, FencingToken),
        is_forced: bool,
        touched: &mut Touched,
    ) {
        let is_its = |client: &VolumeClient| (client.node, client.token) == (node.0, token.0);
        let mut clients = self.of(*volume).to_vec();
        // A writer that had not written again since its return ends with the last client of its host.
        let closing = Vec::from_iter(clients.iter().filter(|client| is_its(client)).cloned());
        let has_closed = |client: &VolumeClient| {
            is_its(client)
                || client.writer != 0
                    && !live.contains(&FencingToken(client.token))
                    && closing.iter().any(|one| may_be_same(client, one))
        };
        clients.retain(|client| is_forced || !has_closed(client));
        clients
            .iter_mut()
            .filter(|client| is_its(client))
            .for_each(|client| client.set_standing(Standing::Fenced));
        touched.volumes.extend(self.by_volume.set(*volume, clients));
    }

    /// Called before a takeover. `ends_attachments`: it also fences the connected clients.
    pub(in crate::state) fn dismiss(
        &mut self,
        volume: &Volume,
        ends_attachments: bool,
        touched: &mut Touched,
    ) {
        let mut clients = self.of(volume.id).to_vec();
        for client in clients.iter_mut().filter(|client| client.standing() == Standing::Expected) {
            if !is_connected(volume, client) {
                client.set_standing(Standing::Dismissed);
            } else if ends_attachments {
                client.set_standing(Standing::Fenced);
            }
        }
        touched.volumes.extend(self.by_volume.set(volume.id, clients));
        self.drop_outdated(|one| one.name == volume.name, touched);
    }

    pub(super) fn outdate_all(&mut self, volume: &Volume, touched: &mut Touched) {
        self.outdate(volume, self.of(volume.id).to_vec(), touched);
        touched.volumes.extend(self.by_volume.set(volume.id, Vec::new()));
    }

    /// Called when an owner opens an exclusive volume.
    ///
    /// Below feature level `SAFE_DEFAULTS`, a fenced owner whose process is unknown may open it again later.
    pub(in crate::state) fn outdate_other_owners(
        &mut self,
        volume: &Volume,
        owner: &str,
        level: FeatureLevel,
        touched: &mut Touched,
    ) {
        let (own, mut others): (Vec<_>, Vec<_>) =
            self.of(volume.id).iter().cloned().partition(|client| client.owner == owner);
        if level < FeatureLevel::SAFE_DEFAULTS {
            others.retain(|client| client.standing() != Standing::Fenced || client.run != 0);
        }
        self.outdate(volume, others, touched);
        touched.volumes.extend(self.by_volume.set(volume.id, own));
    }

    fn outdate(&mut self, volume: &Volume, clients: Vec<VolumeClient>, touched: &mut Touched) {
        if clients.is_empty() {
            return;
        }
        let all = Arc::make_mut(&mut self.outdated);
        let outdated = |client| OutdatedClient { name: volume.name.clone(), client: Some(client) };
        all.extend(clients.into_iter().map(outdated));
        all.drain(..all.len().saturating_sub(CLIENTS_MAX));
        touched.settings = true;
    }

    fn drop_outdated(&mut self, is_meant: impl Fn(&OutdatedClient) -> bool, touched: &mut Touched) {
        if self.outdated.iter().any(&is_meant) {
            Arc::make_mut(&mut self.outdated).retain(|one| !is_meant(one));
            touched.settings = true;
        }
    }

    /// Takes the clients from the record of a volume.
    pub(in crate::state) fn load(&mut self, volume: VolumeId, clients: Vec<VolumeClient>) {
        self.by_volume.set(volume, clients);
    }

    /// Takes the outdated clients from the head of the state.
    pub(in crate::state) fn load_outdated(&mut self, outdated: Vec<OutdatedClient>) {
        self.outdated = outdated.into();
    }

    pub(in crate::state) fn check(&self, map: &ClusterMap) -> Checked {
        let is_known = |client: &VolumeClient| map.nodes.contains_key(&NodeId(client.node));
        for (volume, clients) in self.by_volume.iter() {
            let rule = rules_of(Key::Volume(volume));
            rule("only a volume of the map has clients", map.volumes.contains_key(&volume))?;
            rule("its clients are at nodes of the map", clients.iter().all(is_known))?;
            // All attachments of a snapshot have the same token.
            let volume = &map.volumes[&volume];
            let is_ended =
                |client: &VolumeClient| volume.snapshot_of.is_some() || !is_connected(volume, client);
            let mut ended = clients.iter().filter(|client| client.standing() != Standing::Expected);
            rule("its fenced and dismissed clients have no attachment", ended.all(is_ended))?;
        }
        let are_known = self.outdated.iter().all(|one| one.client.as_ref().is_some_and(is_known));
        rules_of(Key::Head)("outdated clients are at nodes of the map", are_known)
    }
}
