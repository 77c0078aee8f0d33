//! The opens of volumes that wait until every data process knows a map.
//!
//! Changed by the commands in `state::attach`. `leader::claims` decides when a claim ends.
//!
//! Invariant: no two claims have the same volume, node and owner. A claim may outlive its volume and its node.

use xsan_formats::ids::{Incarnation, MapVersion, NodeId, VolumeId};
use xsan_formats::limits::CLAIMS_MAX;
use xsan_formats::map::ClusterMap;
use xsan_formats::proto;

use crate::state::error::StateError;
use crate::state::image::Key;
use crate::state::invariants::{Checked, are_distinct, rules_of};

/// Oldest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub(in crate::state) struct Claims(Vec<Claim>);

/// An open of a volume that has to wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    pub volume: VolumeId,
    /// `None`: no node opens the volume. Attachments have ended against the will of their nodes.
    pub node: Option<NodeId>,
    pub incarnation: Incarnation,
    pub owner: String,
    /// Every data process that may serve must know this map first.
    pub since: MapVersion,
}

impl From<&Claim> for proto::Claim {
    fn from(claim: &Claim) -> Self {
        Self {
            volume: claim.volume.0,
            node: claim.node.map_or(0, |node| node.0),
            incarnation: claim.incarnation.0,
            owner: claim.owner.clone(),
            since: claim.since.0,
        }
    }
}

impl From<proto::Claim> for Claim {
    fn from(claim: proto::Claim) -> Self {
        Self {
            volume: VolumeId(claim.volume),
            node: (claim.node != 0).then_some(NodeId(claim.node)),
            incarnation: Incarnation(claim.incarnation),
            owner: claim.owner,
            since: MapVersion(claim.since),
        }
    }
}

impl Claims {
    pub fn load(claims: Vec<proto::Claim>) -> Self {
        Self(claims.into_iter().map(Claim::from).collect())
    }

    pub fn all(&self) -> &[Claim] {
        &self.0
    }

    pub fn of(&self, volume: VolumeId) -> impl Iterator<Item = &Claim> {
        self.0.iter().filter(move |claim| claim.volume == volume)
    }

    /// Adds the claim of a node. A repeated one keeps its place, and only names the newer incarnation.
    pub fn add(&mut self, claim: Claim) -> Result<(), StateError> {
        match self.index_of(claim.volume, claim.node, &claim.owner) {
            Some(index) => self.0[index].incarnation = claim.incarnation,
            None if self.0.len() < CLAIMS_MAX => self.0.push(claim),
            None => return Err(StateError::TooManyClaims),
        }
        Ok(())
    }

    /// Lets all opens of a volume wait for a newer map, also later ones. A fence must not fail, so this has no limit.
    pub fn add_fence(&mut self, volume: VolumeId, owner: &str, since: MapVersion) {
        self.delay(volume, since);
        if self.index_of(volume, None, owner).is_none() {
            self.0.push(Claim {
                volume,
                node: None,
                incarnation: Incarnation(0),
                owner: owner.to_owned(),
                since,
            });
        }
    }

    /// Lets the present claims of a volume wait for a newer map. Returns whether it has any.
    pub fn delay(&mut self, volume: VolumeId, since: MapVersion) -> bool {
        self.0.iter_mut().filter(|claim| claim.volume == volume).for_each(|claim| claim.since = since);
        self.of(volume).next().is_some()
    }

    pub fn remove(&mut self, volume: VolumeId, node: Option<NodeId>, owner: &str) -> Option<Claim> {
        Some(self.0.remove(self.index_of(volume, node, owner)?))
    }

    fn index_of(&self, volume: VolumeId, node: Option<NodeId>, owner: &str) -> Option<usize> {
        self.0
            .iter()
            .position(|claim| (claim.volume, claim.node, claim.owner.as_str()) == (volume, node, owner))
    }

    pub fn check(&self, map: &ClusterMap) -> Checked {
        let (rule, claims) = (rules_of(Key::Head), || self.0.iter());
        rule(
            "claims are distinct",
            are_distinct(claims().map(|claim| (claim.volume, claim.node, &claim.owner))),
        )?;
        rule("claims wait for no future map", claims().all(|claim| claim.since <= map.version))
    }
}
