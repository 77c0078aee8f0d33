//! Clusters in one process on loopback: founding, joining, fail-over of the leader, restarts.

mod common;

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use prost::Message;
use xsan_common::config::Startup;
use xsan_controlplane::node::{ControlNode, NodeError, Settings};
use xsan_protocol::error::Code;
use xsan_protocol::proto;

use common::{FakeData, address, client, join, settings, start, wait_for};

struct Member {
    settings: Settings,
    node: ControlNode,
    data: FakeData,
}

/// Starts three voters whose data processes have leases.
async fn three(directory: &std::path::Path, subnet: u8) -> Vec<Member> {
    let first = settings(directory, subnet + 1, Startup::Init);
    let other = Startup::Join { address: address(&first) };
    let all = [first, settings(directory, subnet + 2, other.clone()), settings(directory, subnet + 3, other)];
    let mut members = Vec::new();
    for (index, mut settings) in all.into_iter().enumerate() {
        join(&mut settings).await.expect("the cluster accepts the node");
        let node = start(&settings).await;
        let data = FakeData::start(&settings, 1000 + index as u64);
        members.push(Member { settings, node, data });
    }
    wait_for("three voters", async || {
        members.iter().all(|m| m.node.handle().state().map().nodes.values().filter(|n| n.voter).count() == 3)
    })
    .await;
    wait_for("leases", async || members.iter().all(|member| member.data.has_lease())).await;
    members
}

fn leader(members: &[Member]) -> Option<usize> {
    members.iter().position(|member| member.node.handle().leadership().is_some_and(|l| l.may_grant))
}

fn volume(name: &str) -> proto::CreateVolumeRequest {
    proto::CreateVolumeRequest { name: name.into(), size_bytes: 1 << 30, ..Default::default() }
}

fn number(status: &tonic::Status) -> Option<Code> {
    let detail = proto::ErrorDetail::decode(status.details()).expect("every status has details");
    Code::from_number(u16::try_from(detail.code).expect("a number of the table"))
}

mod timed {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_survives_its_leader() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut members = three(directory.path(), 10).await;
        let leads = leader(&members).expect("there is a leader");

        let follower = (leads + 1) % 3;
        let mut api = client(&members[follower].settings).await;
        let made = api.create_volume(volume("vm-1")).await.expect("through a follower").into_inner();
        let listed =
            api.list_volumes(proto::ListVolumesRequest::default()).await.expect("a read").into_inner();
        assert_eq!(listed.volumes.len(), 1, "a follower shows the volume that was created through it");
        assert_eq!(listed.volumes[0].state, "healthy");
        let refused = api.create_volume(volume("vm-1")).await.expect_err("the volume exists");
        assert_eq!(number(&refused), Some(Code::VolumeExists));
        wait_for("the map at every data process", async || {
            members.iter().all(|member| member.data.received().map.volumes.len() == 1)
        })
        .await;

        let dead = members.remove(leads);
        let dead_node = dead.node.handle().node().0;
        let killed = Instant::now();
        drop(dead);
        wait_for("a new leader", async || leader(&members).is_some()).await;
        let election = killed.elapsed();
        assert!(election < Duration::from_millis(2500), "{election:?}");

        wait_for("groups without the dead node", async || {
            members.iter().all(|member| {
                let map = member.data.received().map;
                map.groups.iter().all(|g| g.primary != dead_node && g.members.len() == 2)
            })
        })
        .await;
        let moved = killed.elapsed();
        println!("new leader after {election:?}, groups moved after {moved:?}");
        assert!(
            moved > Duration::from_millis(1500),
            "groups move only after the lease of the dead node has ended: {moved:?}"
        );
        for member in &members {
            let received = member.data.received();
            println!("least lease left: {:?}", received.margin_min);
            assert!(!received.lapsed, "the lease of a live node ended during the election");
        }

        let mut api = client(&members[0].settings).await;
        api.create_volume(volume("vm-2")).await.expect("two of three are a quorum");
        let status = api.cluster_status(proto::ClusterStatusRequest {}).await.expect("a read").into_inner();
        assert_eq!(status.volume_count, 2);
        let groups = status.groups.expect("counts");
        assert_eq!((groups.total, groups.degraded, groups.at_risk), (256, 256, 256));
        let states: Vec<_> = status.nodes.iter().map(|node| node.state.as_str()).collect();
        assert_eq!(states.iter().filter(|state| **state == "up").count(), 2, "{states:?}");
        let found = api.get_volume(proto::GetVolumeRequest { name: "vm-1".into() }).await.expect("a read");
        assert_eq!(found.into_inner().volume, Some(made));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_rejoins_its_groups() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut members = three(directory.path(), 20).await;
    let mut api = client(&members[0].settings).await;
    api.create_volume(volume("vm-1")).await.expect("created");
    let leads = leader(&members).expect("there is a leader");
    let Member { settings, node, data } = members.remove((leads + 1) % 3);
    let id = node.handle().node();
    drop(data);
    node.stop().await;
    let mut api = client(&members[0].settings).await;
    api.create_volume(volume("vm-2")).await.expect("two of three are a quorum");

    let node = start(&settings).await;
    assert_eq!(node.handle().node(), id);
    wait_for("the volume that was created meanwhile", async || {
        node.handle().state().map().volumes.len() == 2
    })
    .await;
    // Its data process has a new incarnation: a learner until it has all data, then acting again.
    let data = FakeData::start(&settings, 5000);
    wait_for("its replicas as learners", async || {
        let groups = data.received().map.groups;
        let own = |group: &proto::Group| {
            group.members.iter().any(|m| m.node == id.0 && m.incarnation == 5000 && m.learner)
        };
        !groups.is_empty() && groups.iter().all(own)
    })
    .await;
    wait_for("its lease", async || data.has_lease()).await;
}

/// Kind and reporting node of each event that a node lists, and the nodes that did not answer it.
async fn events(settings: &Settings) -> (Vec<(String, String)>, Vec<String>) {
    let listed = client(settings).await.list_events(proto::ListEventsRequest {}).await;
    let listed = listed.expect("a read").into_inner();
    assert!(listed.events.is_sorted_by_key(|event| event.unix_ms));
    (listed.events.into_iter().map(|event| (event.kind, event.seen_by)).collect(), listed.silent_nodes)
}

/// Regression: only events since the last election were listed. Earlier ones were in log files only.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_of_earlier_leaders_are_listed() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut members = three(directory.path(), 50).await;
    let leads = leader(&members).expect("there is a leader");
    let Member { settings, node, data } = members.remove(leads);
    let other = &members[0].settings;
    let elected = |settings: &Settings| ("leader-elected".to_owned(), settings.name.clone());
    let own = elected(&settings);
    wait_for("a follower to list what the leader saw", async || events(other).await.0.contains(&own)).await;
    let on = proto::SetMaintenanceRequest { node: settings.name.clone(), on: true, ..Default::default() };
    client(other).await.set_maintenance(on).await.expect("maintenance is possible");
    let before = ("maintenance-on".to_owned(), settings.name.clone());
    wait_for("the leader to see it", async || events(other).await.0.contains(&before)).await;

    // Stop cleanly at once. The last events are saved, and the silent node is reported.
    drop(data);
    node.stop().await;
    let by_others =
        |listed: &[(String, String)]| members.iter().any(|m| listed.contains(&elected(&m.settings)));
    wait_for("a new leader's events", async || {
        let (listed, silent) = events(other).await;
        by_others(&listed) && !listed.contains(&before) && silent == [settings.name.clone()]
    })
    .await;

    let node = start(&settings).await;
    wait_for("the events of both", async || {
        let (listed, silent) = events(other).await;
        by_others(&listed) && listed.contains(&before) && silent.is_empty()
    })
    .await;
    drop(node);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_keeps_its_state_and_refuses_invalid_joins() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let own = settings(directory.path(), 31, Startup::Init);
    let node = start(&own).await;
    let data = FakeData::start(&own, 1);
    wait_for("its lease", async || data.has_lease()).await;
    let mut api = client(&own).await;
    let refused = api.create_volume(volume("vm-1")).await.expect_err("one node, three replicas");
    assert_eq!(number(&refused), Some(Code::TooFewNodes));
    let one = proto::CreateVolumeRequest { replica_count: 1, ..volume("vm-1") };
    api.create_volume(one).await.expect("one replica fits");

    let other = Startup::Join { address: address(&own) };
    let refusal = async |change: &dyn Fn(&mut Settings)| {
        let mut stranger = settings(directory.path(), 32, other.clone());
        change(&mut stranger);
        number(&join(&mut stranger).await.expect_err("the cluster refuses the node")).expect("a number")
    };
    assert_eq!(refusal(&|s| s.name = "node-31".into()).await, Code::NodeIdTaken);
    assert_eq!(refusal(&|s| s.cluster.name = "other".into()).await, Code::ClusterIdMismatch);

    let before = node.handle().state();
    drop(data);
    node.stop().await;
    let again = start(&own).await;
    wait_for("the earlier state", async || again.handle().state().map().volumes == before.map().volumes)
        .await;
    wait_for("a leader", async || again.handle().leadership().is_some_and(|l| l.may_grant)).await;
    let taken = ControlNode::start(Settings { data_dir: directory.path().join("x"), ..own.clone() }).await;
    let error = taken.err().expect("the address is in use");
    assert!(matches!(error, NodeError::Address { .. }));
}

/// A client asked a node that had just booted whether any host had booted. Its old map hid a loss of writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_leader_has_no_current_map() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut all = Vec::new();
    for Member { settings, node, .. } in three(directory.path(), 90).await {
        node.stop().await;
        all.push(settings);
    }
    let _first = start(&all[0]).await;
    let (mut api, request) = (client(&all[0]).await, |is_current| proto::GetMapRequest {
        only_nodes: true,
        is_current,
        skips_snapshots: false,
    });
    api.get_map(request(false)).await.expect("the map from before the stop");
    let refused = api.get_map(request(true)).await.expect_err("no leader");
    assert_eq!(number(&refused), Some(Code::NoQuorum));
    let _second = start(&all[1]).await;
    wait_for("a current map", async || api.get_map(request(true)).await.is_ok()).await;
}

/// Regression: the founder restarted without its log.
/// It founded a second cluster of the same name, with itself as the only voter.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_served_does_not_start_without_its_log() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let fresh = settings(directory.path(), 41, Startup::Init);
    start(&fresh).await.stop().await;
    let established = Settings { established: true, ..fresh };
    start(&established).await.stop().await;
    let log = established.data_dir.join("control/raft.redb");
    std::fs::remove_file(&log).expect("the log exists");
    for left_over in [None, Some("")] {
        if let Some(content) = left_over {
            std::fs::write(&log, content).expect("the file is writable");
        }
        let error = ControlNode::start(established.clone()).await.err().expect("the log is lost");
        assert_eq!(error.code(), Code::RaftLogLost);
        assert_eq!(
            xsan_common::process::exit::of_daemon(error.code()),
            xsan_common::process::exit::DO_NOT_RESTART
        );
        assert_eq!(log.exists(), left_over.is_some(), "no new log was created");
    }
}

fn replace(from: &Path, to: &Path) {
    if to.exists() {
        std::fs::remove_dir_all(to).expect("the copy can be deleted");
    }
    let copied = Command::new("cp").arg("-a").args([from, to]).status().expect("cp is installed");
    assert!(copied.success());
}

/// Regression: a node was restored from a backup of its running host.
/// No data process had been started since the backup, so the list of data processes revealed nothing.
/// The leader did not replicate to a log that lacked acknowledged entries, and the node waited forever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_acknowledged_entries_does_not_vote() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut members = three(directory.path(), 50).await;
    let leads = leader(&members).expect("there is a leader");
    let Member { settings, node, data } = members.remove((leads + 1) % 3);
    drop(data);
    node.stop().await;
    let (control, old) = (settings.data_dir.join("control"), directory.path().join("old"));
    replace(&control, &old);
    let settings = Settings { established: true, ..settings };
    let node = start(&settings).await;
    let mut api = client(&members[0].settings).await;
    api.create_volume(volume("vm-1")).await.expect("created");
    wait_for("the volume", async || node.handle().state().map().volumes.len() == 1).await;
    node.stop().await;
    start(&settings).await.stop().await;

    replace(&old, &control);
    let error = ControlNode::start(settings.clone()).await.err().expect("the log lacks acknowledged entries");
    assert_eq!(error.code(), Code::DataDirOutdated, "{error}");
    assert!(error.to_string().contains("acknowledged entry"), "{error}");
}
