//! Ends the wait of `asked_peers`: at the peers' answers, or after a minute.
//!
//! If another node no longer waits, the cluster has not been down as a whole, or has waited already.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{sleep, timeout};

use super::driver::hear;
use crate::Context;
use crate::observe::fan_out;
use crate::peers::link::PeerLink;

const PEERS_WAIT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const ASK_INTERVAL: Duration = Duration::from_secs(1);

pub async fn ask_peers(context: &Context) {
    let state = loop {
        match fan_out::catch_up(context).await.filter(|state| !state.map().nodes.is_empty()) {
            Some(state) if has_applied_all(context) => break state,
            _ => sleep(RETRY_INTERVAL).await,
        }
    };
    let waiting = state.mirrors().iter().filter(|mirror| context.asked_peers.holds_back(mirror));
    let peers = BTreeSet::from_iter(waiting.map(|mirror| mirror.peer.clone()));
    let asked = async {
        tokio::select! {
            biased;
            _ = join_all(Vec::from_iter(peers.into_iter().map(|peer| ask(context, peer)))) => {}
            () = until_another_node_serves(context) => {}
        }
    };
    if timeout(PEERS_WAIT, asked).await.is_err() {
        tracing::warn!("a peer has not answered for a minute; its mirrored volumes open without its word");
    }
    context.asked_peers.end();
}

/// A new leader may not have applied its whole log yet.
fn has_applied_all(context: &Context) -> bool {
    context.handle.leadership().is_none_or(|leadership| leadership.may_grant)
}

async fn ask(context: &Context, peer: String) {
    let mut link = PeerLink::new(context);
    while hear(context, &mut link, &peer, &mut context.handle.state()).await.is_err()
        && context.handle.state().peer(&peer).is_ok()
    {
        sleep(ASK_INTERVAL).await;
    }
    context.asked_peers.add(&peer);
}

async fn until_another_node_serves(context: &Context) {
    loop {
        let state = context.handle.state();
        let answers =
            join_all(Vec::from_iter(state.map().nodes.values().map(|node| fan_out::status(context, node))))
                .await;
        // That node may have committed a peer's answer which this one has not applied.
        if answers.iter().flatten().any(|status| status.has_asked_peers)
            && fan_out::catch_up(context).await.is_some()
        {
            return;
        }
        sleep(ASK_INTERVAL).await;
    }
}
