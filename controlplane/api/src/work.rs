//! Gives this node's xsan-meta the transfers and backups that it is appointed to, and commits its reports.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::timeout;
use tonic::{Request, Response, Status};
use xsan_control_core::state::ClusterState;
use xsan_protocol::ids::{StoreId, VolumeId};
use xsan_protocol::proto::mirror_command::Step;
use xsan_protocol::proto::work_server::Work;
use xsan_protocol::proto::{self, WatchWorkReply, WorkReply, Worker, backup_command};

use super::buckets::newest;
use super::error::ApiError;
use super::{Context, backup_schedules, mirrors};
use crate::observe::survey::Survey;

const WATCH_WAIT: Duration = Duration::from_secs(10);

type Answer<T> = Result<Response<T>, Status>;

fn appointments(state: &ClusterState, run: u64) -> Vec<u64> {
    let transfers = state.mirrors().iter().filter_map(|mirror| mirror.transfer.as_ref()?.worker);
    let workers = transfers.chain(state.catalog().backups.iter().filter_map(|schedule| schedule.worker));
    Vec::from_iter(BTreeSet::from_iter(
        workers.filter(|worker| worker.run == run).map(|worker| worker.appointment),
    ))
}

/// The room below the fill limit in the fullest store of a mirror's pools.
fn room_bytes(survey: &Survey, mirror: u64) -> u64 {
    let (state, map) = (&survey.state, survey.state.map());
    let volumes = state
        .mirrors()
        .with_id(mirror)
        .into_iter()
        .flat_map(|mirror| &mirror.members)
        .flat_map(|one| &one.volumes);
    let pools = BTreeSet::from_iter(volumes.map(|id| state.destination(&map.volumes[&VolumeId(*id)])));
    let groups = pools.iter().flat_map(|pool| map.pools[pool].groups());
    let stores =
        BTreeSet::from_iter(groups.flat_map(|id| &map.groups[&id].members).map(|member| member.store));
    let reported = survey
        .answers
        .values()
        .filter_map(|answer| answer.status.data.as_ref())
        .flat_map(|data| &data.stores);
    let percent = u64::from(state.settings().fill_limit_percent);
    let used = reported.filter(|store| !store.failed && stores.contains(&StoreId(store.id)));
    used.map(|store| (store.capacity_bytes / 100 * percent).saturating_sub(store.used_bytes))
        .min()
        .unwrap_or(u64::MAX)
}

#[tonic::async_trait]
impl Work for Context {
    async fn watch_work(&self, request: Request<proto::WatchWorkRequest>) -> Answer<WatchWorkReply> {
        let (proto::WatchWorkRequest { run, known }, mut states) =
            (request.into_inner(), self.handle.watch_state());
        // The reply is the same with or without news.
        let _ =
            timeout(WATCH_WAIT, states.wait_for(|state| appointments(state, run) != known)).await.map(drop);
        let (state, is_own) =
            (self.handle.state(), |worker: Option<Worker>| worker.is_some_and(|one| one.run == run));
        let mirrors = state
            .mirrors()
            .iter()
            .filter(|mirror| is_own(mirror.transfer.as_ref().and_then(|one| one.worker)));
        Ok(Response::new(WatchWorkReply {
            transfers: mirrors.filter_map(|mirror| state.transfer_order(mirror)).collect(),
            backups: state
                .catalog()
                .backups
                .iter()
                .filter(|schedule| is_own(schedule.worker))
                .cloned()
                .collect(),
        }))
    }

    async fn locate_point(
        &self,
        request: Request<proto::LocatePointRequest>,
    ) -> Answer<proto::LocatePointReply> {
        let proto::LocatePointRequest { peer, request } = request.into_inner();
        let request = request.unwrap_or_default();
        // The peer may have heard of the point from a node with a newer state.
        let located = match self.handle.state().locate_point(&peer, &request) {
            Err(_) => newest(self).await.locate_point(&peer, &request),
            located => located,
        };
        Ok(Response::new(located.map_err(ApiError::from)?))
    }

    async fn measure_room(
        &self,
        request: Request<proto::MeasureRoomRequest>,
    ) -> Answer<proto::MeasureRoomReply> {
        let bytes = room_bytes(&Survey::of_serving(self).await, request.into_inner().mirror);
        Ok(Response::new(proto::MeasureRoomReply { bytes }))
    }

    async fn report_transfer(&self, request: Request<proto::TransferReport>) -> Answer<WorkReply> {
        let report = request.into_inner();
        mirrors::commit(self, (report.mirror, 0), Step::Report(report)).await?;
        Ok(Response::new(WorkReply {}))
    }

    async fn report_backup(&self, request: Request<proto::BackupResult>) -> Answer<WorkReply> {
        let result = request.into_inner();
        backup_schedules::commit(self, &result.name.clone(), backup_command::Step::End(result)).await?;
        Ok(Response::new(WorkReply {}))
    }
}
