//! The counters of the services of all stores. Each gateway is asked once, and all at the same time.

use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::timeout;
use xsan_protocol::proto::{ListServicesRequest, MetaProcess, ServiceStats};

use super::ObjectClient;

/// Limit for the list of gateways, and for the answer of each one. They need no I/O for it.
const ANSWER_MAX: Duration = Duration::from_millis(1500);

/// The answer of one node's xsan-meta.
#[derive(Clone, Debug)]
pub struct GatewayReport {
    pub node: u32,
    /// The services that run there. `None`: it does not answer.
    pub services: Option<Vec<ServiceStats>>,
    /// The arrival of the answer.
    pub time: Instant,
}

impl ObjectClient {
    /// Asks every gateway for the counters of its services. Returns nothing if the cluster names no gateway in time.
    pub async fn services(&self) -> Vec<GatewayReport> {
        let Ok(Ok(gateways)) = timeout(ANSWER_MAX, self.gateways.control.list_gateways()).await else {
            return Vec::new();
        };
        let ask = |gateway: MetaProcess| {
            let client = self.clone();
            async move {
                let services = timeout(ANSWER_MAX, client.services_at(&gateway)).await.ok().flatten();
                GatewayReport { node: gateway.node, services, time: Instant::now() }
            }
        };
        let mut reports = gateways.into_iter().map(ask).collect::<JoinSet<_>>().join_all().await;
        reports.sort_by_key(|report| report.node);
        reports
    }

    async fn services_at(&self, gateway: &MetaProcess) -> Option<Vec<ServiceStats>> {
        let mut service = self.gateways.connect(&gateway.address.parse().ok()?).await.ok()?;
        Some(service.list_services(ListServicesRequest {}).await.ok()?.into_inner().services)
    }
}
