//! Makes the file of `xsan-cli cluster backup`. `recovery::reseed` reads it.
//!
//! The file describes a cluster with a new number, and nodes with new identities. So no earlier data directory can
//! take part in it, and no node's private key has to leave its host.

use xsan_common::host::random;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::error::Refusal;
use xsan_control_raft::clock::unix_ms;
use xsan_control_raft::handle::ProposeError;
use xsan_protocol::error::Code;
use xsan_protocol::proto::{BackUpStateReply, StateBackup, StateSaved};
use xsan_trust::Key;

use super::Context;
use super::error::ApiError;
use crate::dispatch::handlers;
use crate::observe::fan_out;

handlers! {
    BackUpState => |node, r| make(node, r.follows).await;
}

/// `follows`: whether the caller promises further calls. `None`: it says nothing new.
pub async fn make(context: &Context, follows: Option<bool>) -> Result<BackUpStateReply, ApiError> {
    let state = fan_out::catch_up(context).await.ok_or(ApiError::Raft(ProposeError::NoQuorum))?;
    let mut saved = (*state).clone();
    saved.doubt_moving_data();
    saved.renumber_exports();
    let (mut image, mut backup) = (saved.image(), StateBackup::default());
    image.head.iter_mut().for_each(|head| head.map_version += ClusterState::VERSIONS_SKIPPED);
    image.nodes.iter_mut().for_each(|node| node.instance = random::number());
    if let Some(roster) = &mut image.roster {
        roster.next_authority = None;
        for node in &mut roster.nodes {
            let key = Key::generate();
            node.key = key.fingerprint();
            backup.node_keys.insert(node.node, key.to_pem());
        }
        if let Some(authority) = &roster.authority {
            let key = context.security.directory().authority(&authority.key).ok_or_else(|| {
                let message = "it does not have the authority's key yet; try again".to_owned();
                let object = format!("node {}", state.node_name(context.handle.node()));
                ApiError::Refused(Refusal { code: Code::Busy, object, message })
            })?;
            backup.authority_key = key.to_pem();
        }
    }
    let backup = StateBackup {
        created_unix_ms: unix_ms(),
        founding: random::number(),
        founding_of_stores: context.founding_of_stores,
        image: Some(image),
        ..backup
    };
    if let Some(follows) = follows {
        let saved = StateSaved { unix_ms: backup.created_unix_ms, follows };
        context.last_backup.set(context.handle.for_real().await, saved).await;
    }
    Ok(BackUpStateReply { file: backup.to_file(), map_version: state.version().0 })
}
