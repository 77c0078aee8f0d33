//! Test data: the answers of a few nodes to a survey.

use std::collections::HashMap;
use std::sync::Arc;

pub use xsan_control_core::sample::*;
use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::NodeId;
use xsan_protocol::map::Access;
use xsan_protocol::proto;

use super::survey::{Answer, Survey};

fn store_status(node: u32, used_bytes: u64) -> proto::StoreStatus {
    proto::StoreStatus {
        id: u64::from(node),
        device: "/dev/x".into(),
        capacity_bytes: CAPACITY,
        used_bytes,
        ..Default::default()
    }
}

/// Returns the answers of all nodes that are not `down`. Node 1 leads. Each node uses 100 bytes.
pub fn answers(node_count: u32, down: &[u32]) -> HashMap<NodeId, Answer> {
    let health = |node: u32| {
        let up = !down.contains(&node);
        let heartbeat_age_ms = Some(if up { 100 } else { 42_000 });
        proto::NodeHealth { node, up, heard: up, heartbeat_age_ms, waited_ms: 0, out: false }
    };
    let answer = |node: u32| proto::LocalStatusReply {
        data: Some(proto::DataStatus { stores: vec![store_status(node, 100)], ..Default::default() }),
        release: "0.1.0".into(),
        health: if node == 1 { (1..=node_count).map(health).collect() } else { vec![] },
        ..Default::default()
    };
    let up = (1..=node_count).filter(|node| !down.contains(node));
    up.map(|node| (NodeId(node), Answer { status: answer(node), skew_ms: 0 })).collect()
}

/// The roster of a secure cluster that has no finding.
pub fn roster() -> proto::Roster {
    let made =
        xsan_trust::certificates::authority(&xsan_trust::Key::generate(), None, std::time::SystemTime::now());
    let authority = Some(proto::Authority {
        expires_unix_ms: u64::MAX,
        certificate: made.certificate,
        ..Default::default()
    });
    proto::Roster { version: 1, stage: proto::Stage::Secure.into(), authority, ..Default::default() }
}

/// A survey of the cluster, after it was made secure and its volumes got the default access.
pub fn survey(state: &ClusterState, answers: HashMap<NodeId, Answer>) -> Survey {
    survey_with(state, roster(), answers)
}

pub fn survey_with(state: &ClusterState, roster: proto::Roster, answers: HashMap<NodeId, Answer>) -> Survey {
    let mut image = state.image();
    for volume in image.volumes.iter_mut().filter_map(|record| record.volume.as_mut()) {
        if volume.access == Access::Any.to_message() {
            volume.access = Access::OneWriter.to_message();
        }
    }
    survey_of_image(image, roster, answers)
}

pub fn survey_of_image(
    mut image: proto::StateImage,
    roster: proto::Roster,
    answers: HashMap<NodeId, Answer>,
) -> Survey {
    image.roster = Some(roster);
    let state = ClusterState::from_image(image).expect("only the roster is new");
    Survey::new(Arc::new(state), answers, NodeId(1), 1, NOW_UNIX_MS)
}
