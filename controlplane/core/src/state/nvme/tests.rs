use xsan_formats::feature::FeatureLevel;
use xsan_formats::ids::{FencingToken, NodeId};
use xsan_formats::map::{ClusterMap, Node};
use xsan_formats::nvme::Arrival;
use xsan_formats::proto::nvme_export::Outcome;
use xsan_formats::proto::nvme_report::Open;
use xsan_formats::proto::nvme_reservation_request::Action;
use xsan_formats::proto::{NvmeController, NvmePath, NvmeReport, NvmeReservationRequest};

use super::*;
use crate::sample;
use crate::state::command::{self, Command, ConfirmNvme, EndNvmePaths, ReportNvme, SetAccess, TakeOver};

const VM: VolumeId = VolumeId(1);

/// Applies the command as every node does, and returns the message of a refusal.
fn apply(state: &mut ClusterState, command: Command) -> Option<String> {
    assert_eq!(Command::from_bytes(&command.to_bytes()).as_ref(), Ok(&command));
    let (reply, _) = state.apply(&command);
    assert_eq!(ClusterState::from_image(state.image()).as_ref(), Ok(&*state));
    if let Reply::Refused(refusal) = reply { Some(refusal.message) } else { None }
}

fn export(host: &str) -> Command {
    Command::ExportVolume(ExportVolume {
        volume: VM.0,
        host: host.into(),
        read_only: false,
        uuid: vec![1; UUID_BYTES],
        migrates: false,
    })
}

/// The hosts `a`, `b` and `c` have the ids 1 to 3.
fn with_hosts(exported: &[&str]) -> ClusterState {
    let mut state = sample::state(3, 3);
    for name in ["a", "b", "c"] {
        let host =
            NvmeHost { name: name.into(), nqn: format!("nqn.{name}"), request: 1, ..NvmeHost::default() };
        assert_eq!(
            apply(
                &mut state,
                Command::AddNvmeHost(AddNvmeHost {
                    host: Some(host),
                    replaces: false,
                    subsystem: "nqn.s".into()
                })
            ),
            None
        );
    }
    exported.iter().for_each(|host| assert_eq!(apply(&mut state, export(host)), None));
    state
}

/// `open` has the serial numbers with their hosts.
fn report(
    state: &mut ClusterState,
    node: u32,
    last_serial: u64,
    open: &[(u64, u32)],
    reservations: &[NvmeReservationRequest],
) {
    let open = open.iter().map(|&(serial, host)| Open {
        serial,
        host,
        revision: state.nvme.host(host).unwrap().revision,
        ..Open::default()
    });
    let report = NvmeReport {
        last_serial,
        open: open.collect(),
        reservations: reservations.to_vec(),
        ..NvmeReport::default()
    };
    let incarnation = state.registered(NodeId(node)).unwrap().0;
    assert_eq!(
        apply(state, Command::ReportNvme(ReportNvme { node, incarnation, report: Some(report) })),
        None
    );
}

fn confirm(state: &mut ClusterState) {
    apply(state, Command::ConfirmNvme(ConfirmNvme { version: state.version().0 }));
}

fn namespace(state: &ClusterState) -> &NvmeNamespace {
    state.map.volumes[&VM].nvme.as_ref().unwrap()
}

fn path(state: &ClusterState, host: u32) -> Option<(u32, FencingToken)> {
    let export = namespace(state).export(host)?;
    Some((export.node, export.usable_token(&state.map)?))
}

#[test]
fn a_successor_serves_only_when_all_refuse_the_former_path_which_never_returns() {
    let mut state = with_hosts(&["a"]);
    report(&mut state, 1, 10, &[(10, 1)], &[]);
    report(&mut state, 2, 20, &[(20, 1)], &[]);
    assert_eq!(path(&state, 1), None);
    confirm(&mut state);
    let (node, first) = path(&state, 1).unwrap();
    assert!(node == 1 && state.map.volumes[&VM].accepts(first));

    apply(&mut state, Command::EndNvmePaths(EndNvmePaths { nodes: vec![1] }));
    assert!(path(&state, 1).is_none() && !state.map.volumes[&VM].accepts(first));
    report(&mut state, 1, 10, &[(10, 1)], &[]);
    confirm(&mut state);
    assert_eq!(path(&state, 1).unwrap().0, 2);
    assert_eq!(state.nvme.hosts[0].controllers.len(), 1);

    // A report that is older than the controller does not end it. A forced end of its attachment does.
    report(&mut state, 2, 19, &[], &[]);
    assert!(path(&state, 1).is_some());
    // The node has proposed this one while the volume was idle.
    sample::close(&mut state, "vm", 2);
    assert!(path(&state, 1).is_some());
    let token = state.map.volumes[&VM].token_for(NodeId(2)).unwrap();
    let incarnation = state.registered(NodeId(2)).unwrap().0;
    let detach = command::Detach { volume: VM.0, node: 2, incarnation, name: token.0, is_forced: true };
    apply(&mut state, Command::Detach(detach));
    assert_eq!((state.nvme.hosts[0].active, path(&state, 1)), (None, None));
}

/// Reports one controller of host `a` at a node, from the machine 192.0.2.`machine`. Returns whether it is listed.
fn connect(state: &mut ClusterState, (node, serial): (u32, u64), machine: u8, flags: &str) -> bool {
    let portal = state.map.nodes[&NodeId(node)].address.to_string();
    let open = Open {
        serial,
        host: 1,
        revision: state.nvme.hosts[0].revision,
        path: Some(NvmePath { node, portal, address: format!("192.0.2.{machine}"), host_id: vec![1] }),
        is_new: flags.contains("new"),
        is_steady: flags.contains("steady"),
    };
    let report = Some(NvmeReport { last_serial: serial, open: vec![open], ..NvmeReport::default() });
    let incarnation = state.registered(NodeId(node)).unwrap().0;
    assert_eq!(apply(state, Command::ReportNvme(ReportNvme { node, incarnation, report })), None);
    state.nvme.hosts[0].controllers.contains(&NvmeController { node, serial })
}

fn end_all(state: &mut ClusterState) {
    apply(state, Command::EndNvmePaths(EndNvmePaths { nodes: vec![1, 2, 3] }));
}

#[test]
fn a_standby_that_outlasts_the_others_is_no_start() {
    let mut state = with_hosts(&["a"]);
    assert!(connect(&mut state, (1, 1), 1, "new") && connect(&mut state, (2, 1), 1, "new"));
    report(&mut state, 1, 1, &[], &[]);
    connect(&mut state, (2, 1), 1, "new");
    let host = &state.nvme.hosts[0];
    assert_eq!([host.first, host.active].map(|one| one.unwrap().node), [1, 2]);

    let mut earlier = sample::at_level(&with_hosts(&["a"]), FeatureLevel::NVME);
    assert!(connect(&mut earlier, (1, 1), 1, "new") && connect(&mut earlier, (2, 1), 2, "new"));
    let host = &earlier.nvme.hosts[0];
    assert!(host.first.is_none() && host.paths.is_empty(), "a node of 0.4.0 would have another state");
}

#[test]
fn of_two_machines_that_connect_at_once_the_second_never_takes_over() {
    let mut state = with_hosts(&["a"]);
    assert!(connect(&mut state, (1, 1), 1, "new") && !connect(&mut state, (2, 1), 2, "new"));
    end_all(&mut state);
    assert!(!connect(&mut state, (2, 2), 2, "") && connect(&mut state, (1, 2), 1, ""));
}

#[test]
fn a_node_with_the_nqn_of_another_machine_is_a_twin_on_its_own_gateway_too() {
    let mut map = ClusterMap::clone(with_hosts(&["a"]).map());
    for id in [1, 2] {
        let node = Node { address: [10, 0, 0, id as u8].into(), ..map.nodes[&NodeId(id)].clone() };
        map.nodes.insert(node.id, node);
    }
    let address_of = |node| map.nodes[&NodeId(node)].address.to_string();
    let path = |node, address: &str| NvmePath {
        node,
        portal: address_of(node),
        address: address.into(),
        host_id: vec![],
    };
    let (own, second) = (address_of(1), address_of(2));
    for (old, new, is_twin) in [
        (path(1, &own), path(2, &own), false),
        (path(1, &own), path(2, &second), true),
        (path(2, "10.0.0.77"), path(1, &own), true),
        (path(1, "192.0.2.1"), path(1, "198.51.100.1"), true),
        // One machine with a card in each subnet.
        (path(1, "192.0.2.1"), path(2, "198.51.100.1"), false),
    ] {
        let host = NvmeHost {
            paths: vec![old],
            controllers: vec![NvmeController::default()],
            ..NvmeHost::default()
        };
        assert_eq!(host.arrival(&new, true, &map) == Arrival::Twin, is_twin, "{host:?} {new:?}");
    }
}

#[test]
fn a_reconnect_from_another_temporary_address_is_no_twin() {
    let path =
        |address: &str| NvmePath { portal: "fd00::1".into(), address: address.into(), ..NvmePath::default() };
    let controllers = vec![NvmeController { node: 1, serial: 1 }];
    let host = NvmeHost { paths: vec![path("fd00::a")], controllers, ..NvmeHost::default() };
    let arrivals = [false, true].map(|is_new| host.arrival(&path("fd00::b"), is_new, &with_hosts(&[]).map));
    assert_eq!(arrivals, [Arrival::Joins, Arrival::Twin]);
}

#[test]
fn a_host_returns_to_its_first_node_when_that_is_steady_and_stays() {
    let mut state = with_hosts(&["a"]);
    let active = |state: &ClusterState| state.nvme.hosts[0].active.unwrap().node;
    connect(&mut state, (2, 1), 1, "new");
    connect(&mut state, (1, 1), 1, "new steady");
    assert_eq!(active(&state), 2);
    connect(&mut state, (2, 2), 1, "");
    assert_eq!(active(&state), 1);
    let maintenance = |on| Command::SetMaintenance(command::SetMaintenance { node: 2, on, force: true });
    assert_eq!(apply(&mut state, maintenance(true)), None);
    connect(&mut state, (2, 2), 1, "steady");
    assert_eq!(active(&state), 1);
    assert_eq!(apply(&mut state, maintenance(false)), None);
    assert_eq!((active(&state), state.nvme.hosts[0].controllers.len()), (2, 1));
}

#[test]
fn an_exclusive_volume_belongs_to_one_host_until_a_takeover() {
    let mut state = with_hosts(&["a"]);
    let exclusive = Command::SetAccess(SetAccess { volume: VM.0, access: Access::Exclusive.to_message() });
    assert!(apply(&mut state, exclusive.clone()).unwrap().contains("exported to NVMe host a"));

    let mut state = with_hosts(&[]);
    assert_eq!([apply(&mut state, exclusive), apply(&mut state, export("a"))], [None, None]);
    let open = command::Open {
        volume: "vm".into(),
        node: 1,
        incarnation: state.registered(NodeId(1)).unwrap().0,
        owner: "x".into(),
        is_local: false,
    };
    for refused in [export("b"), Command::Open(open)] {
        assert!(apply(&mut state, refused).unwrap().contains("exported to NVMe host a"));
    }
    report(&mut state, 1, 10, &[(10, 1)], &[]);
    assert_eq!(apply(&mut state, Command::TakeOver(TakeOver { volume: VM.0, owner: String::new() })), None);
    assert!(state.map.volumes[&VM].exports().is_empty() && state.nvme.hosts[0].active.is_some());
}

fn unexport(host: &str) -> Command {
    Command::UnexportVolume(UnexportVolume { volume: VM.0, host: host.into() })
}

#[test]
fn an_unexport_frees_an_exclusive_volume() {
    let mut state = with_hosts(&[]);
    let exclusive = Command::SetAccess(SetAccess { volume: VM.0, access: Access::Exclusive.to_message() });
    assert_eq!([apply(&mut state, exclusive), apply(&mut state, export("a"))], [None, None]);
    // The gateway dies with its host, and never closes the volume.
    report(&mut state, 1, 10, &[(10, 1)], &[]);
    assert_eq!([apply(&mut state, unexport("a")), apply(&mut state, export("b"))], [None, None]);
    assert!(!state.claims().is_empty(), "the next path waits for the fence");
}

#[test]
fn a_saved_state_has_no_number_that_a_host_may_have_lost() {
    let mut state = with_hosts(&["a"]);
    let mut saved = state.clone();
    saved.renumber_exports();
    let saved = ClusterState::from_image(saved.image()).unwrap();
    assert_eq!([apply(&mut state, unexport("a")), apply(&mut state, export("a"))], [None, None]);
    assert!(namespace(&saved).exports[0].number > state.nvme.last_namespace);
}

#[test]
fn reservations_follow_the_specification_and_replace_the_tokens_of_losers() {
    use Action::{Acquire, Clear, Preempt, Register, Release, Replace, Unregister};
    use Outcome::{Conflict, Done, Invalid};
    let (mut state, open) = (with_hosts(&["a", "b", "c"]), [(1, 1), (2, 2), (3, 3)]);
    report(&mut state, 1, 3, &open, &[]);
    // The host, its request with both keys and the type, the outcome, and the uses of all hosts afterwards.
    let steps = [
        (1, Acquire, 0, 0, 1, Conflict, "www"),
        (1, Register, 0, 11, 0, Done, "www"),
        (1, Register, 0, 12, 0, Conflict, "www"),
        (2, Register, 0, 22, 0, Done, "www"),
        (1, Acquire, 11, 0, 7, Invalid, "www"),
        (1, Acquire, 11, 0, 3, Done, "wwr"),
        (2, Acquire, 22, 0, 3, Conflict, "wwr"),
        (2, Release, 22, 0, 3, Done, "wwr"),
        (1, Release, 11, 0, 1, Invalid, "wwr"),
        (2, Preempt, 22, 99, 2, Conflict, "wwr"),
        (2, Preempt, 22, 11, 2, Done, "-w-"),
        (1, Preempt, 11, 22, 2, Conflict, "-w-"),
        (2, Replace, 22, 23, 0, Done, "-w-"),
        (2, Unregister, 23, 0, 0, Done, "www"),
        (2, Register, 0, 22, 0, Done, "www"),
        (3, Register, 0, 33, 0, Done, "www"),
        (3, Acquire, 33, 0, 6, Done, "-ww"),
        (3, Replace, 33, 0, 0, Done, "-w-"),
        (1, Register, 0, 11, 0, Done, "ww-"),
        (1, Preempt, 11, 0, 1, Done, "wrr"),
        (1, Clear, 11, 0, 0, Done, "www"),
    ];
    for (number, (host, action, key, other_key, kind, outcome, uses)) in (1..).zip(steps) {
        confirm(&mut state);
        let before = state.clone();
        let (serial, host_id) = (u64::from(host), vec![0; UUID_BYTES]);
        let request = NvmeReservationRequest {
            serial,
            volume: VM.0,
            number,
            host_id,
            action: action.into(),
            key,
            other_key,
            kind,
            ignores_key: false,
        };
        (0..2).for_each(|_| report(&mut state, 1, 3, &open, std::slice::from_ref(&request)));
        let now = namespace(&state);
        let found = [1, 2, 3].map(|host| ["-", "r", "w"][now.allows(host) as usize]).concat();
        assert_eq!((now.export(host).unwrap().outcome(), found.as_str()), (outcome, uses), "step {number}");
        for loser in (1..=3).filter(|host| now.allows(*host) < namespace(&before).allows(*host)) {
            assert!(!state.map.volumes[&VM].accepts(path(&before, loser).unwrap().1), "step {number}");
            assert!(now.fenced_in > state.map.nvme_known.0);
        }
    }
}
