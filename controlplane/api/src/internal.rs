//! The gRPC service between control processes: Raft's messages, joins, forwarded commands and node status.

use tonic::{Request, Response, Status, Streaming};
use xsan_control_core::state::command::Command;
use xsan_control_raft::handle::ProposeError;
use xsan_control_raft::peer::DeviceOrder;
use xsan_control_raft::service::Receiver;
use xsan_control_runtime::membership::address::OwnAddress;
use xsan_control_runtime::membership::split::Split;
use xsan_control_runtime::proposals::decode_proposals;
use xsan_protocol::error::Code;
use xsan_protocol::ids::{Incarnation, NodeId};
use xsan_protocol::proto;
use xsan_protocol::proto::raft_server::Raft;
use xsan_protocol::status::status;
use xsan_rpc::Admission;

use super::error::ApiError;
use super::peers::link::PeerLink;
use super::{joins, network, nodes};
use crate::observe::{Context, fan_out, logs};

/// Raft's messages are handled on Raft's own runtime. All other requests move to the main runtime.
pub struct Internal {
    pub context: Context,
    pub receiver: Receiver,
    pub address: OwnAddress,
    pub split: Split,
    /// Identifies the cluster's founding. It tells clusters with the same name apart when a node joins.
    pub founding: u64,
}

type Message = proto::RaftMessage;

#[tonic::async_trait]
impl Raft for Internal {
    async fn vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.receiver.vote(request).await
    }

    async fn pre_vote(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.receiver.pre_vote(request).await
    }

    async fn append_entries(&self, request: Request<Message>) -> Result<Response<Message>, Status> {
        self.receiver.append_entries(request).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<Message>>,
    ) -> Result<Response<Message>, Status> {
        self.receiver.install_snapshot(request).await
    }

    async fn transfer_leader(&self, _: Request<Message>) -> Result<Response<Message>, Status> {
        Err(status(Code::Unsupported, "cluster".to_owned(), "leadership cannot be transferred"))
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Result<Response<proto::JoinReply>, Status> {
        let (context, admission, founding) = (self.context.clone(), Admission::of(&request)?, self.founding);
        self.context
            .answer(async move { joins::join(&context, &admission, request.into_inner(), founding).await })
            .await
    }

    async fn rejoin(
        &self,
        request: Request<proto::RejoinRequest>,
    ) -> Result<Response<proto::RejoinReply>, Status> {
        let (context, reply) = (self.context.clone(), proto::RejoinReply { founding: self.founding });
        self.context
            .answer(async move {
                nodes::rejoin(&context, request.into_inner(), reply.founding).await.map(|()| reply)
            })
            .await
    }

    async fn compare_ancestry(
        &self,
        request: Request<proto::Ancestry>,
    ) -> Result<Response<proto::Ancestry>, Status> {
        let answer = self.split.answer(request.get_ref()).map(Response::new);
        answer.ok_or_else(|| Status::permission_denied("the two clusters have not split"))
    }

    async fn look_up_member(
        &self,
        request: Request<proto::LookUpMemberRequest>,
    ) -> Result<Response<proto::LookUpMemberReply>, Status> {
        Ok(Response::new(self.context.handle.look_up_member(NodeId(request.into_inner().node))))
    }

    async fn introduce(
        &self,
        request: Request<proto::Introduction>,
    ) -> Result<Response<proto::Introduction>, Status> {
        Ok(Response::new(self.address.answer(request.get_ref(), &self.context.handle.state())))
    }

    async fn propose(
        &self,
        request: Request<proto::ProposeRequest>,
    ) -> Result<Response<proto::ProposeReply>, Status> {
        let command = Command::from_bytes(&request.into_inner().command)
            .map_err(|_| ApiError::Invalid { field: "command", object: "cluster".to_owned() })?;
        let context = self.context.clone();
        self.context
            .answer(async move {
                if context.handle.leadership().is_none() {
                    return Err(ApiError::Raft(ProposeError::NotLeader));
                }
                let reply = context.handle.propose_here(command).await?;
                let map_version = context.handle.state().version().0;
                Ok(proto::ProposeReply { response: reply.encode(), map_version })
            })
            .await
    }

    async fn propose_groups(
        &self,
        request: Request<proto::GroupProposals>,
    ) -> Result<Response<proto::ProposeGroupsReply>, Status> {
        if self.context.handle.leadership().is_none() {
            return Err(ApiError::Raft(ProposeError::NotLeader).into());
        }
        self.context.leader.on_proposals(decode_proposals(&request.into_inner()));
        Ok(Response::new(proto::ProposeGroupsReply {}))
    }

    async fn report_slow(
        &self,
        request: Request<proto::SlowReport>,
    ) -> Result<Response<proto::SlowReportReply>, Status> {
        if self.context.handle.leadership().is_none() {
            return Err(ApiError::Raft(ProposeError::NotLeader).into());
        }
        let report = request.into_inner();
        let nodes = report.nodes.into_iter().map(NodeId);
        self.context.leader.on_slow_report(xsan_control_raft::clock::now(), NodeId(report.from), nodes);
        Ok(Response::new(proto::SlowReportReply {}))
    }

    async fn report_space(
        &self,
        request: Request<proto::NodeSpace>,
    ) -> Result<Response<proto::NodeSpaceReply>, Status> {
        if self.context.handle.leadership().is_none() {
            return Err(ApiError::Raft(ProposeError::NotLeader).into());
        }
        let proto::NodeSpace { from, incarnation, space } = request.into_inner();
        self.context.leader.on_space(NodeId(from), Incarnation(incarnation), space.unwrap_or_default());
        Ok(Response::new(proto::NodeSpaceReply {}))
    }

    async fn local_status(
        &self,
        request: Request<proto::LocalStatusRequest>,
    ) -> Result<Response<proto::LocalStatusReply>, Status> {
        self.context.check_addressee(&request)?;
        let unreached = fan_out::local_unreached(&self.context, &request.get_ref().tries).await;
        Ok(Response::new(proto::LocalStatusReply { unreached, ..fan_out::local_status(&self.context) }))
    }

    async fn local_peer(
        &self,
        request: Request<proto::LocalPeerRequest>,
    ) -> Result<Response<proto::ReadMirrorsReply>, Status> {
        self.context.check_addressee(&request)?;
        let (context, peer) = (self.context.clone(), request.into_inner().peer);
        let read = async move { PeerLink::new(&context).read(context.handle.state().peer(&peer)?).await };
        self.context.answer(read).await
    }

    async fn local_check_network(
        &self,
        request: Request<proto::LocalCheckNetworkRequest>,
    ) -> Result<Response<proto::NodeLinks>, Status> {
        self.context.check_addressee(&request)?;
        let (context, request) = (self.context.clone(), request.into_inner());
        self.context.answer(async move { Ok(network::local(&context, request).await) }).await
    }

    async fn local_events(
        &self,
        request: Request<proto::ListEventsRequest>,
    ) -> Result<Response<proto::ListEventsReply>, Status> {
        self.context.check_addressee(&request)?;
        Ok(Response::new(fan_out::local_events(&self.context)))
    }

    async fn local_history(
        &self,
        request: Request<proto::HistoryRequest>,
    ) -> Result<Response<proto::NodeHistory>, Status> {
        self.context.check_addressee(&request)?;
        Ok(Response::new(self.context.history.report()))
    }

    async fn local_change_device(
        &self,
        request: Request<proto::ChangeDeviceRequest>,
    ) -> Result<Response<proto::ChangeDeviceReply>, Status> {
        self.context.check_addressee(&request)?;
        crate::admitted::check_host_call(&self.context, &xsan_rpc::Admission::of(&request)?)?;
        let (context, change) = (self.context.clone(), request.into_inner().change);
        let change =
            change.ok_or_else(|| ApiError::Invalid { field: "change", object: "node".to_owned() })?;
        let order = DeviceOrder::to_make(context.handle.for_real().await, change);
        self.context.answer(async move { super::devices::local(&context, order, false).await }).await
    }

    async fn local_logs(
        &self,
        request: Request<proto::ReadLogsRequest>,
    ) -> Result<Response<proto::ReadLogsReply>, Status> {
        self.context.check_addressee(&request)?;
        let context = self.context.clone();
        self.context.answer(async move { Ok(logs::local(&context).await) }).await
    }

    async fn local_guests(
        &self,
        request: Request<proto::ListGuestsRequest>,
    ) -> Result<Response<proto::ListGuestsReply>, Status> {
        self.context.check_addressee(&request)?;
        let context = self.context.clone();
        self.context.answer(async move { Ok(fan_out::local_guests(&context).await) }).await
    }

    async fn local_guest_stays(
        &self,
        request: Request<proto::GuestStaysRequest>,
    ) -> Result<Response<proto::GuestStaysReply>, Status> {
        self.context.check_addressee(&request)?;
        let (guests, request) = (self.context.guests.clone(), request.into_inner());
        self.context.answer(async move { Ok(guests.answer_stays(request).await) }).await
    }

    async fn local_quotas(
        &self,
        request: Request<proto::LocalQuotasRequest>,
    ) -> Result<Response<proto::QuotaReports>, Status> {
        self.context.check_addressee(&request)?;
        let (context, real) = (self.context.clone(), self.context.handle.for_real().await);
        let grants = request.into_inner().grants.map(|grants| (real, grants));
        self.context
            .answer(async move { Ok(crate::observe::quotas::exchange_locally(&context, grants).await) })
            .await
    }

    async fn local_usage(
        &self,
        request: Request<proto::UsageRequest>,
    ) -> Result<Response<proto::UsageReply>, Status> {
        self.context.check_addressee(&request)?;
        let context = self.context.clone();
        self.context
            .answer(async move {
                fan_out::local_usage(&context, request.into_inner()).await.ok_or(ApiError::NoDataProcess)
            })
            .await
    }

    async fn local_perf(
        &self,
        request: Request<proto::PerfStatsRequest>,
    ) -> Result<Response<proto::PerfStatsReply>, Status> {
        self.context.check_addressee(&request)?;
        let (context, request) = (self.context.clone(), request.into_inner());
        self.context
            .answer(
                async move { fan_out::local_perf(&context, request).await.ok_or(ApiError::NoDataProcess) },
            )
            .await
    }

    async fn local_flush(
        &self,
        request: Request<proto::FlushRequest>,
    ) -> Result<Response<proto::FlushReply>, Status> {
        self.context.check_addressee(&request)?;
        let (context, request) = (self.context.clone(), request.into_inner());
        self.context
            .answer(
                async move { fan_out::local_flush(&context, request).await.ok_or(ApiError::NoDataProcess) },
            )
            .await
    }

    async fn local_audit(
        &self,
        request: Request<proto::ListAuditRequest>,
    ) -> Result<Response<proto::ListAuditReply>, Status> {
        self.context.check_addressee(&request)?;
        let (context, request) = (self.context.clone(), request.into_inner());
        let unreadable = |error: std::io::Error| ApiError::DataDir { problem: error.to_string() };
        self.context
            .answer(async move { fan_out::local_audit(&context, request).await.map_err(unreadable) })
            .await
    }

    async fn local_roster(
        &self,
        request: Request<proto::LocalRosterRequest>,
    ) -> Result<Response<proto::LocalRosterReply>, Status> {
        self.context.check_addressee(&request)?;
        let (context, version) = (self.context.clone(), request.into_inner().version);
        self.context.answer(async move { Ok(fan_out::local_roster(&context, version).await) }).await
    }

    async fn fetch_roster(
        &self,
        request: Request<proto::FetchRosterRequest>,
    ) -> Result<Response<proto::FetchRosterReply>, Status> {
        let view = self.context.security.trust.view();
        let roster = (view.roster.version > request.into_inner().known).then(|| view.roster.clone());
        Ok(Response::new(proto::FetchRosterReply { roster }))
    }

    async fn fetch_authority(
        &self,
        request: Request<proto::FetchAuthorityRequest>,
    ) -> Result<Response<proto::FetchAuthorityReply>, Status> {
        let (directory, fingerprint) = (self.context.security.directory(), request.into_inner().key);
        let read = async move { directory.authority(&fingerprint).ok_or(ApiError::NoAuthority) };
        Ok(self
            .context
            .answer(read)
            .await?
            .map(|key| proto::FetchAuthorityReply { private_key: key.to_pem() }))
    }

    async fn get_beat_key(
        &self,
        request: Request<proto::BeatKey>,
    ) -> Result<Response<proto::BeatKey>, Status> {
        self.context.check_addressee(&request)?;
        let node = Admission::of(&request)?.caller.node.ok_or(ApiError::Unexpected)?;
        Ok(Response::new(self.context.security.beats.on_key(node, request.get_ref())))
    }

    async fn local_block(
        &self,
        request: Request<proto::BlockQuery>,
    ) -> Result<Response<proto::BlockReplica>, Status> {
        self.context.check_addressee(&request)?;
        let (context, query) = (self.context.clone(), request.into_inner());
        self.context
            .answer(async move { fan_out::local_block(&context, query).await.ok_or(ApiError::NoDataProcess) })
            .await
    }
}
