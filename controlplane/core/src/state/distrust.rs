//! The links that the cluster avoids, and the nodes that it has isolated. `leader::links` chooses both.
//!
//! They are part of the state, so that a new leader keeps the choices of the old one.
//!
//! Invariant: they name only nodes of the map, and no link of an earlier incarnation of a data process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::NodeId;
use xsan_formats::proto;

use super::command::Reply;
use super::error::StateError;
use super::{ClusterState, Touched};
use crate::links::{Link, Plane};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Distrust {
    pub links: BTreeSet<Link>,
    pub isolated: BTreeSet<NodeId>,
}

impl Distrust {
    pub fn is_empty(&self) -> bool {
        self.links.is_empty() && self.isolated.is_empty()
    }

    pub fn trusts(&self, plane: Plane, from: NodeId, to: NodeId) -> bool {
        !self.links.contains(&Link { from, to, plane })
    }

    /// Forgets everything about the nodes that are not `kept`.
    fn retain(&mut self, kept: impl Fn(NodeId) -> bool) {
        self.links.retain(|link| kept(link.from) && kept(link.to));
        self.isolated.retain(|node| kept(*node));
    }
}

impl From<&Distrust> for proto::Distrust {
    fn from(distrust: &Distrust) -> Self {
        let mut by_node = BTreeMap::new();
        for link in &distrust.links {
            let new = || proto::DistrustedLinks { from: link.from.0, ..Default::default() };
            let of_node = by_node.entry(link.from).or_insert_with(new);
            match link.plane {
                Plane::Control => of_node.control.push(link.to.0),
                Plane::Data => of_node.data.push(link.to.0),
                Plane::Meta => of_node.meta.push(link.to.0),
            }
        }
        let isolated = distrust.isolated.iter().map(|node| node.0).collect();
        Self { links: by_node.into_values().collect(), isolated }
    }
}

impl From<&proto::Distrust> for Distrust {
    fn from(message: &proto::Distrust) -> Self {
        let mut links = BTreeSet::new();
        for of_node in &message.links {
            for (plane, nodes) in Plane::ALL.into_iter().zip([&of_node.control, &of_node.data, &of_node.meta])
            {
                links.extend(nodes.iter().map(|to| Link {
                    from: NodeId(of_node.from),
                    to: NodeId(*to),
                    plane,
                }));
            }
        }
        links.retain(|link| link.from != link.to);
        Self { links, isolated: message.isolated.iter().copied().map(NodeId).collect() }
    }
}

impl ClusterState {
    pub fn distrust(&self) -> &Distrust {
        &self.distrust
    }

    pub(super) fn set_distrust(
        &mut self,
        command: &proto::Distrust,
        touched: &mut Touched,
    ) -> Result<Reply, StateError> {
        let mut distrust = Distrust::from(command);
        let is_allowed = self.feature_level() >= FeatureLevel::GUARDS;
        distrust.retain(|node| is_allowed && self.map.nodes.contains_key(&node));
        self.replace_distrust(distrust, touched);
        Ok(Reply::Done)
    }

    /// Trusts all links of a node that has restarted or left.
    pub(super) fn trust_links_of(&mut self, node: NodeId, touched: &mut Touched) {
        let mut distrust = self.distrust().clone();
        distrust.retain(|other| other != node);
        self.replace_distrust(distrust, touched);
    }

    fn replace_distrust(&mut self, distrust: Distrust, touched: &mut Touched) {
        if distrust != *self.distrust {
            (self.distrust, touched.settings) = (Arc::new(distrust), true);
        }
    }
}
