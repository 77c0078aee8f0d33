//! `xsan-cli discover`: lists the nodes that announce themselves on this host's networks.

use std::net::IpAddr;

use clap::Args;
use xsan_client::view::device::BeaconView;
use xsan_client::view::json;
use xsan_common::net::beacon::{self, Listener, Network};
use xsan_protocol::error::Code;

use super::setup::host_failure;
use crate::failure::Failure;
use crate::text::Column::Text;
use crate::text::{table, yes_or_no};

#[derive(Clone, Debug, Args)]
pub struct DiscoverOptions {
    /// Listen only on the interface with this address [default: on all]
    #[arg(long, value_name = "IP")]
    bind_ip: Option<IpAddr>,
}

pub async fn run(options: DiscoverOptions, as_json: bool) -> Result<String, Failure> {
    let failed = |error: std::io::Error| {
        let object = options.bind_ip.map_or("this host".to_owned(), |ip| format!("address {ip}"));
        host_failure(
            Code::InvalidArgument,
            &object,
            format!("cannot listen for nodes: {error}"),
            "name an address of this host with --bind-ip",
        )
    };
    let beacons = Listener::on(options.bind_ip)
        .map_err(failed)?
        .collect(beacon::ROUND, &[Network::Nodes, Network::Clients])
        .await;
    if as_json {
        return Ok(json(Vec::from_iter(beacons.iter().map(BeaconView::of))));
    }
    if beacons.is_empty() {
        return Ok("no node announces itself here; some networks drop multicast, and routers never pass these beacons".into());
    }
    let rows = beacons
        .into_iter()
        .map(|one| vec![one.cluster_id, one.node, one.address, yes_or_no(one.is_secure).into()]);
    Ok(table(&[Text("CLUSTER"), Text("NODE"), Text("ADDRESS"), Text("SECURE")], rows))
}
