//! Two secure clusters that are peers, behind one switch. The cable between them has a delay and a rate.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::cluster::network::Network;
use crate::cluster::node::{NodeOptions, Security};
use crate::cluster::{Cluster, RESYNC_DEADLINE};
use crate::faults::switch::{Link, Ports};
use crate::load::nbd::{Client, NbdError};
use crate::support::wait::{Look, until};

/// The name of each site at the other one.
pub const NAMES: [&str; 2] = ["site-a", "site-b"];

#[derive(Debug)]
pub struct Sites {
    pub clusters: [Cluster; 2],
    cable: Link,
}

impl Sites {
    /// The policy `default` of each site has a replica on each of its nodes.
    pub fn start(
        node_counts: [usize; 2],
        options: NodeOptions,
        round_trip: Duration,
        rate: u64,
    ) -> Result<Self> {
        Self::start_with(node_counts, [options.clone(), options], round_trip, rate)
    }

    /// Like `start`, with options for each site.
    pub fn start_with(
        node_counts: [usize; 2],
        options: [NodeOptions; 2],
        round_trip: Duration,
        rate: u64,
    ) -> Result<Self> {
        let [first, second] = options.map(|options| NodeOptions { security: Security::Secure, ..options });
        let network = Network::switched(node_counts.iter().sum(), 1)?;
        let start = |first, count: usize, options| {
            let mut cluster = Cluster::prepare_in_turn(None, || Ok(network.behind(first)), options)?;
            cluster.add_nodes(count)?;
            cluster.run(&format!("policy set default --replica-count {count}")).map(|_| cluster)
        };
        let clusters = [start(0, node_counts[0], first)?, start(node_counts[0], node_counts[1], second)?];
        let sites = Self { clusters, cable: Link { rate: Some(rate), ..Link::slow(round_trip / 2) } };
        sites.link();
        let token = sites.clusters[0].cli_json(&["peer", "token", NAMES[1]])?;
        let token = token["token"].as_str().context("the answer has no token")?;
        sites.clusters[1].run(&format!("peer add {} {token}", NAMES[0]))?;
        Ok(sites)
    }

    fn set_cable(&self, link: Link) {
        let [first, second] = self.clusters.each_ref().map(|cluster| cluster.nodes().len());
        for one in 0..first {
            (first..first + second).for_each(|other| self.clusters[0].switch().set_both(one, other, link));
        }
    }

    pub fn link(&self) {
        self.set_cable(self.cable);
    }

    /// Lets a firewall between the sites drop the packets to these ports.
    pub fn close(&self, ports: Ports) {
        self.set_cable(Link { closed: Some(ports), ..self.cable });
    }

    pub fn cut(&self) {
        self.set_cable(Link::CUT);
    }

    /// The bytes of all packets between the sites so far.
    pub fn cable_bytes(&self) -> u64 {
        self.clusters[0].switch().counts().cable_bytes
    }

    /// Lets this process open a volume after a failover, as the manual says.
    ///
    /// A client's record outlasts its close by a moment. A failover in that moment makes the client outdated.
    pub fn take_over_if_refused(&self, site: usize, volume: &str) -> Result<()> {
        const REFUSED_BY_POLICY: u32 = 0x8000_0002;
        let cluster = &self.clusters[site];
        if let Err(NbdError::Refused(REFUSED_BY_POLICY)) =
            Client::connect(cluster.gateway(0), volume, RESYNC_DEADLINE)
        {
            println!("{volume} refuses this process at {}, and is taken over", NAMES[site]);
            cluster.run(&format!("volume takeover {volume} --yes"))?;
        }
        Ok(())
    }

    /// Waits until `mirror status` at a site fulfils a condition, and returns it.
    pub fn wait_mirror(&self, site: usize, name: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        until(&format!("mirror {name} at {}", NAMES[site]), RESYNC_DEADLINE, || {
            Ok(match self.clusters[site].cli_json(&["mirror", "status", name]) {
                Ok(status) if holds(&status) => Look::Done(status),
                other => {
                    Look::NotYet(other.map_or_else(|error| error.to_string(), |status| status.to_string()))
                }
            })
        })
    }

    /// Waits until the other site has a new point of the primary, and knows it. Returns that point.
    pub fn sync(&self, primary: usize, name: &str) -> Result<Value> {
        self.wait_mirror(primary, name, |status| {
            status["peer_role"] == "standby" && status["problem"].is_null()
        })?;
        self.clusters[primary].run(&format!("mirror sync {name}"))?;
        Ok(self.clusters[1 - primary].cli_json(&["mirror", "status", name])?["newest"].take())
    }
}
