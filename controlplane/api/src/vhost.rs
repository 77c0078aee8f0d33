//! Answers requests about the sockets on which virtual machines of this host reach volumes.
//!
//! The data process of this node has the sockets. No other node is asked.

use std::time::Duration;

use xsan_control_core::timing::GATHER_WAIT;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto;
use xsan_protocol::proto::link_message::Body;

use super::Context;
use super::error::ApiError;
use crate::dispatch::handlers;

/// A virtual machine that has just ended may still count as connected.
const CLOSE_RETRIES: u32 = 10;
const CLOSE_RETRY_WAIT: Duration = Duration::from_millis(100);

handlers! {
    OpenVhost => |node, r| open(node, r.volume).await;
    CloseVhost => |node, r| close(node, r.volume).await;
}

pub async fn open(context: &Context, name: String) -> Result<proto::OpenVhostReply, ApiError> {
    let path = request(context, &name, false).await?;
    Ok(proto::OpenVhostReply { path })
}

pub async fn close(context: &Context, name: String) -> Result<proto::CloseVhostReply, ApiError> {
    for _ in 0..CLOSE_RETRIES {
        match request(context, &name, true).await {
            Err(ApiError::VhostSocket { code: Code::VhostSocketInUse, .. }) => {
                tokio::time::sleep(CLOSE_RETRY_WAIT).await;
            }
            result => return Ok(proto::CloseVhostReply { path: result? }),
        }
    }
    Err(ApiError::VhostSocket { name, code: Code::VhostSocketInUse })
}

/// Returns the path of the socket.
async fn request(context: &Context, name: &str, close: bool) -> Result<String, ApiError> {
    if !close {
        context.catch_up().await?;
    }
    let found = context.known(name).await;
    let volume = found.ok_or_else(|| ApiError::VolumeNotFound { name: name.to_owned() })?;
    let state = context.handle.state();
    // Until the upgrade is finished, a guest may move to a node that knows only the bare name.
    let names_cluster = state.feature_level() >= FeatureLevel::SAFE_DEFAULTS;
    let request = proto::VhostSocketRequest { volume: volume.0, close, names_cluster };
    if names_cluster && !close && state.guests().has_bare_socket(volume) {
        send(context, name, proto::VhostSocketRequest { names_cluster: false, ..request }).await?;
    }
    send(context, name, request).await
}

async fn send(context: &Context, name: &str, request: proto::VhostSocketRequest) -> Result<String, ApiError> {
    let body = Body::VhostSocketRequest(request);
    match context.link.change(context.handle.for_real().await, body, GATHER_WAIT).await {
        Ok(Body::VhostSocketReply(reply)) => Ok(reply.path),
        Ok(Body::Error(error)) => {
            let code = u16::try_from(error.code).ok().and_then(Code::from_number).unwrap_or(Code::Internal);
            Err(ApiError::VhostSocket { name: name.to_owned(), code })
        }
        Ok(_) => Err(ApiError::Unexpected),
        Err(_) => Err(ApiError::NoDataProcess),
    }
}
