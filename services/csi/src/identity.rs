//! The service `Identity` of CSI, and the registration with kubelet.

use std::path::PathBuf;

use tonic::{Request, Response};
use xsan_protocol::error::Code;

use crate::calls::Reply;
use crate::controller::Controller;
use crate::proto::plugin_capability::Kind;
use crate::proto::registration::{InfoRequest, Outcome, OutcomeReply, Plugin, registration_server};
use crate::proto::{
    BoolValue, Empty, Expansion, Feature, PluginCapabilities, PluginCapability, PluginInfo, PluginService,
    ProbeReply, identity_server,
};

/// Every persistent volume names its driver, so this must never change.
const DRIVER: &str = "csi.xsan";

pub struct Identity(pub Controller);

#[tonic::async_trait]
impl identity_server::Identity for Identity {
    async fn get_plugin_info(&self, _: Request<Empty>) -> Reply<PluginInfo> {
        Ok(Response::new(PluginInfo {
            name: DRIVER.into(),
            vendor_version: env!("CARGO_PKG_VERSION").into(),
        }))
    }

    async fn get_plugin_capabilities(&self, _: Request<Empty>) -> Reply<PluginCapabilities> {
        let kinds = [
            Kind::Service(Feature { number: PluginService::Controller.into() }),
            Kind::Service(Feature { number: PluginService::SnapshotMetadata.into() }),
            Kind::Expansion(Feature { number: Expansion::Online.into() }),
        ];
        let capabilities = kinds.map(|kind| PluginCapability { kind: Some(kind) }).into();
        Ok(Response::new(PluginCapabilities { capabilities }))
    }

    /// The driver is ready when the node answers and the libvirt pool exists.
    async fn probe(&self, _: Request<Empty>) -> Reply<ProbeReply> {
        let log =
            |error: &crate::error::Error| tracing::warn!(code = error.code().number(), "not ready: {error}");
        let value = self.0.prepare_pool().await.inspect_err(log).is_ok();
        Ok(Response::new(ProbeReply { ready: Some(BoolValue { value }) }))
    }
}

pub struct Registration {
    /// The socket of the driver.
    pub endpoint: PathBuf,
}

#[tonic::async_trait]
impl registration_server::Registration for Registration {
    async fn get_info(&self, _: Request<InfoRequest>) -> Reply<Plugin> {
        let (endpoint, versions) = (self.endpoint.display().to_string(), vec!["1.0.0".into()]);
        Ok(Response::new(Plugin { kind: "CSIPlugin".into(), name: DRIVER.into(), endpoint, versions }))
    }

    /// kubelet repeats a registration that has failed.
    async fn notify_registration_status(&self, outcome: Request<Outcome>) -> Reply<OutcomeReply> {
        match outcome.into_inner() {
            Outcome { is_registered: true, .. } => tracing::info!("kubelet has registered the driver"),
            Outcome { error, .. } => {
                tracing::error!(code = Code::Unsupported.number(), "kubelet refuses the driver: {error}");
            }
        }
        Ok(Response::new(OutcomeReply {}))
    }
}
