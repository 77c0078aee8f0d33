//! Asks the xsan-meta of a node about the repository of a schedule. The secrets of the schedule go only to that node.

use std::time::Duration;

use tonic::Status;
use tonic::transport::{Channel, Endpoint};
use xsan_client::Refusal;
use xsan_control_api::observe::fan_out;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::health::advise;
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_protocol::proto::BackupPlan;
use xsan_protocol::proto::backups_client::BackupsClient;
use xsan_rpc::Dialer;

use crate::caller::{Caller, Failure};

const CONNECT_WAIT: Duration = Duration::from_secs(3);

/// The repository of a schedule, as one node reaches it.
pub struct Repository {
    /// With its secrets.
    pub plan: BackupPlan,
    pub node: String,
    pub service: BackupsClient<Channel>,
}

/// Returns the plan of a schedule, with its secrets.
pub async fn plan_of(caller: &Caller, name: &str) -> Result<BackupPlan, Failure> {
    let state = fan_out::catch_up(&caller.context).await.unwrap_or_else(|| caller.context.handle.state());
    let plan = state.backup_schedule(name).ok().and_then(|schedule| schedule.plan.clone());
    plan.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no backup schedule {name}")))
}

fn silent(node: &str) -> Failure {
    let remedy =
        "start that node; on any host that reaches the repository, xsan-cli backup list and restore work too";
    Failure::new(
        Code::Unreachable,
        advise(Code::Unreachable, &format!("node {node} does not answer"), remedy),
    )
}

impl Repository {
    /// Without a `node`, a directory is read by the node of its schedule, and a bucket by this one.
    ///
    /// `wait` limits each call.
    pub async fn open(caller: &Caller, schedule: &str, node: &str, wait: Duration) -> Result<Self, Failure> {
        let (plan, handle) = (plan_of(caller, schedule).await?, &caller.context.handle);
        let state = handle.state();
        if state.feature_level() < FeatureLevel::RESTORES {
            let problem = "the page lists and restores points once the upgrade of the cluster is finished";
            return Err(Failure::new(Code::UpgradeUnfinished, problem));
        }
        let is_up = |name: &&str| {
            let process = state.map().node_named(name).and_then(|node| state.catalog().process(node.id.0));
            process.is_some() || !plan.repository.contains("://")
        };
        let own = state.node_name(handle.node());
        let usual = Some(plan.node.as_str()).filter(|name| !name.is_empty()).filter(is_up).unwrap_or(&own);
        let node = if node.is_empty() { usual } else { node }.to_owned();
        let unknown = || Failure::new(Code::NodeNotFound, format!("there is no node {node}"));
        let process = state.catalog().process(state.map().node_named(&node).ok_or_else(unknown)?.id.0);
        let endpoint =
            process.and_then(|process| Endpoint::from_shared(format!("http://{}", process.address)).ok());
        let endpoint = endpoint.ok_or_else(|| silent(&node))?.timeout(wait);
        let dialer = Dialer::Node(caller.context.security.trust.clone());
        let channel = tokio::time::timeout(CONNECT_WAIT, dialer.channel(&endpoint)).await;
        let channel = channel.ok().and_then(Result::ok).ok_or_else(|| silent(&node))?;
        Ok(Self {
            plan,
            node,
            service: BackupsClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX),
        })
    }

    /// The failure of a call. `remedy` is for a missing answer.
    pub fn failure(&self, status: Status, remedy: &str) -> Failure {
        let problem =
            format!("node {} has not answered about repository {}", self.node, self.plan.repository);
        match Refusal::from_status(&status) {
            Some(refusal) => match refusal.code() {
                // These depend on the host.
                Some(code @ (Code::RepositoryUnusable | Code::LibvirtFailed | Code::NotFound)) => {
                    Failure::new(code, format!("at {}: {}", self.node, refusal.message))
                }
                _ => status.into(),
            },
            None => Failure::new(Code::Timeout, advise(Code::Timeout, &problem, remedy)),
        }
    }
}
