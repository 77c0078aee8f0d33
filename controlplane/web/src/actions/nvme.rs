//! The actions on NVMe hosts and their exports.

use serde_json::json;
use xsan_client::view::nvme::{ConnectView, ExportView};
use xsan_client::view::value;
use xsan_protocol::proto;

use super::{Action, Outcome, change};

pub(super) async fn add_host(mut action: Action) -> Outcome {
    let request = proto::AddNvmeHostRequest {
        name: action.own("name", "NVMe host")?,
        nqn: action.fields.text("nqn")?,
        networks: action.fields.or_default("networks")?,
        is_mutual: action.fields.flag("mutual")?,
        ..Default::default()
    };
    Ok(value(ConnectView::of(&change!(action, AddNvmeHost, request))))
}

/// It changes nothing. It is an action because its answer has secrets, and so needs a ticket.
pub(super) async fn show_host(mut action: Action) -> Outcome {
    let request = proto::GetNvmeHostRequest { name: action.own("name", "NVMe host")?, is_caller: false };
    let host = change!(action, GetNvmeHost, request);
    action.for_real().await?;
    Ok(value(ConnectView::of(&host)))
}

pub(super) async fn delete_host(mut action: Action) -> Outcome {
    let request = proto::DeleteNvmeHostRequest { name: action.own("name", "NVMe host")? };
    change!(action, DeleteNvmeHost, request.clone());
    Ok(json!({ "deleted": request.name }))
}

pub(super) async fn export(mut action: Action) -> Outcome {
    let (volume, host) = (action.own("volume", "volume")?, action.own("host", "NVMe host")?);
    let request = proto::ExportVolumeRequest {
        volume,
        host,
        read_only: action.fields.flag("read_only")?,
        ..Default::default()
    };
    let status = change!(action, ExportVolume, request);
    Ok(value(ExportView::all(&status).next()))
}

pub(super) async fn unexport(mut action: Action) -> Outcome {
    let (volume, host) = (action.own("volume", "volume")?, action.own("host", "NVMe host")?);
    let reply = change!(action, UnexportVolume, proto::UnexportVolumeRequest { volume, host });
    Ok(json!({ "was_exported": reply.was_exported }))
}
