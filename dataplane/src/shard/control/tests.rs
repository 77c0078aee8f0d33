//! Tests of the messages that shard 0 exchanges with the control process.

use xsan_formats::ids::{PoolId, VolumeHandle};

use super::*;
use crate::replication::StoredUsage;

const SHARD: ShardIndex = ShardIndex(1);

fn volume() -> Volume {
    Volume {
        id: VolumeId(7),
        name: "vm".into(),
        lineage: Lineage(7),
        handle: VolumeHandle::FIRST,
        size_bytes: 1 << 30,
        pool: PoolId(1),
        durability: Default::default(),
        policy: String::new(),
        created_unix_ms: 1,
        attached_nodes: vec![],
        limits: Default::default(),
        ..Volume::default()
    }
}

fn reported_volumes(control: &Control) -> (Vec<u32>, Vec<String>) {
    let mut status = proto::DataStatus::default();
    control.add_sessions(&mut status);
    (status.open_volumes, status.opening_volumes)
}

/// After a reconnect, the control process did not get the space of stores that had not changed.
#[test]
fn the_space_of_all_stores_is_sent_after_a_change_and_after_a_reconnect() {
    let link = LinkSender::default();
    link.open();
    let mut control = Control::new(link.clone(), 2, "c".into(), Arc::default(), Arc::default());
    let store = |store, used_bytes| proto::StoreSpace { store, used_bytes, ..Default::default() };
    let sent_space = |control: &mut Control, parts: [Vec<proto::StoreSpace>; 2]| -> Vec<Vec<u64>> {
        let Outcome::Ask { number, .. } = control.ask_status() else { panic!("the shards were not asked") };
        for part in parts {
            let report = Box::new(Report::Status(Box::default(), part));
            control.on_message(SHARD, Message::Report { number, report });
        }
        let space = |message: LinkMessage| match message.body {
            Some(Body::Space(space)) => Some(space.stores.iter().map(|store| store.used_bytes).collect()),
            _ => None,
        };
        link.take().into_iter().filter_map(space).collect()
    };
    assert!(sent_space(&mut control, [vec![], vec![]]).is_empty());
    assert_eq!(sent_space(&mut control, [vec![store(1, 10)], vec![store(2, 20)]]), [[10, 20]]);
    assert!(sent_space(&mut control, [vec![], vec![]]).is_empty());
    assert_eq!(sent_space(&mut control, [vec![], vec![store(2, 30)]]), [[10, 30]]);
    control.on_link(LinkEvent::Down);
    assert_eq!(sent_space(&mut control, [vec![], vec![]]), [[10, 30]]);
    assert!(sent_space(&mut control, [vec![], vec![]]).is_empty());
}

#[test]
fn the_hello_with_the_stores_follows_a_status_that_has_them() {
    let link = LinkSender::default();
    link.open();
    let mut control = Control::new(link.clone(), 1, "c".into(), Arc::default(), Arc::default());
    let asked = [control.ask_status(), control.on_message(SHARD, Message::Devices(Box::default()))];
    for outcome in asked {
        let Outcome::Ask { number, .. } = outcome else { panic!("the shards were not asked") };
        let report = Box::new(Report::Status(Box::default(), vec![]));
        control.on_message(SHARD, Message::Report { number, report });
    }
    let sent: Vec<Body> = link.take().into_iter().filter_map(|message| message.body).collect();
    assert!(matches!(sent[..], [Body::Status(_), Body::Status(_), Body::Hello(_)]), "{sent:?}");
}

/// The old map stayed in use until the link broke for another reason.
#[test]
fn the_whole_map_is_asked_for_when_a_change_does_not_fit() {
    let link = LinkSender::default();
    link.open();
    let mut control = Control::new(link.clone(), 1, "c".into(), Arc::default(), Arc::default());
    let mut change = |base, version| {
        let changed = Some(proto::ClusterMap { version, ..Default::default() });
        let part = proto::MapChange { base, changed, is_last: true, ..Default::default() };
        let message = LinkMessage { request_id: 0, body: Some(Body::MapChange(part)) };
        matches!(control.on_link(LinkEvent::Message(Box::new(message))), Outcome::Map(_))
    };
    assert_eq!([change(0, 3), change(3, 4)], [true, true]);
    assert!(link.is_up());
    assert!(!change(3, 5), "the map has version 4");
    assert!(!link.is_up());
    assert!(change(0, 5));
}

/// The control process counted sessions itself, and its count was wrong after a restart or a broken link.
#[test]
fn a_status_lists_the_open_volumes_even_after_the_link_broke() {
    let mut control = Control::new(LinkSender::default(), 2, "c".into(), Arc::default(), Arc::default());
    for request in [1, 2] {
        control.opens.insert(request, Open { shard: SHARD, number: request, name: "vm".into() });
    }
    assert_eq!(reported_volumes(&control), (vec![], vec!["vm".to_owned(); 2]));
    for request in [1, 2] {
        let Outcome::Messages(messages) = control.opened(request, Ok(Box::new((volume(), MapVersion(1)))))
        else {
            panic!("the shards got no messages")
        };
        let [(_, Message::Sweep { number, .. }), (_, Message::Sweep { .. })] = messages[..] else {
            panic!("not every shard was asked to end old sessions: {messages:?}")
        };
        assert!(matches!(control.on_message(SHARD, Message::Swept(number)), Outcome::Nothing));
        let Outcome::Messages(messages) = control.on_message(SHARD, Message::Swept(number)) else {
            panic!("the client's shard got no answer")
        };
        assert!(matches!(messages[..], [(SHARD, Message::Opened { result: Ok(_), .. })]), "{messages:?}");
    }
    assert_eq!(reported_volumes(&control), (vec![7], vec![]));
    control.on_link(LinkEvent::Down);
    control.on_message(SHARD, Message::Close(VolumeId(7)));
    assert_eq!(reported_volumes(&control), (vec![7], vec![]), "one of two sessions is still open");
    control.on_message(SHARD, Message::Close(VolumeId(7)));
    assert_eq!(reported_volumes(&control), (vec![], vec![]));
}

#[test]
fn requests_carry_the_pid_and_refusals_their_message() {
    let link = LinkSender::default();
    link.open();
    let mut control = Control::new(link.clone(), 2, "c".into(), Arc::default(), Arc::default());
    let opener = Opener { pid: 77, ..Opener::default() };
    control.on_message(SHARD, Message::Open { number: 5, name: "vm".into(), opener });
    for number in [6, 7] {
        let opener = Opener { pid: 78, is_unprivileged: true, ..Opener::default() };
        control.on_message(SHARD, Message::Admit { number, volume: VolumeId(7), opener });
    }
    let sent = link.take();
    assert!(matches!(&sent[0].body, Some(Body::OpenVolume(open)) if open.pid == 77));
    assert_eq!(
        sent[1].body,
        Some(Body::AdmitGuest(proto::AdmitGuest { volume: 7, pid: 78, is_unprivileged: true }))
    );
    let mut answer = |event| {
        let Outcome::Messages(mut messages) = control.on_link(event) else {
            panic!("no shard got an answer")
        };
        match messages.pop() {
            Some((
                SHARD,
                Message::Opened { number, result: Err(refusal) }
                | Message::Admitted { number, result: Err(refusal) },
            )) => (number, refusal),
            other => panic!("no refusal: {other:?}"),
        }
    };
    let refusal = Refusal { code: Code::VolumeAttached, message: Some("web-7 has it".into()) };
    for (request, number) in sent.iter().zip([5, 6]) {
        let error = proto::LinkError { code: 306, message: "web-7 has it".into(), ..Default::default() };
        let message = LinkMessage { request_id: request.request_id, body: Some(Body::Error(error)) };
        assert_eq!(answer(LinkEvent::Message(Box::new(message))), (number, refusal.clone()));
    }
    assert_eq!(answer(LinkEvent::Down), (7, Code::NoQuorum.into()));
}

#[test]
fn the_usage_of_all_shards_is_added_up() {
    use crate::replication::{LayerUsage, UsagePart};

    let link = LinkSender::default();
    link.open();
    let mut control = Control::new(link.clone(), 2, "c".into(), Arc::default(), Arc::default());
    let request =
        LinkMessage { request_id: 9, body: Some(Body::UsageRequest(proto::UsageRequest::default())) };
    let Outcome::Messages(asked) = control.on_link(LinkEvent::Message(Box::new(request))) else {
        panic!("no shard was asked")
    };
    let [(_, Message::CountUsage(number, _)), _] = asked[..] else {
        panic!("not every shard was asked: {asked:?}")
    };
    for groups in [None, Some(3), Some(4)] {
        assert!(link.take().is_empty());
        let layers = vec![LayerUsage { lineage: Lineage(7), layer: Layer(1), used_bytes: 2, freed_bytes: 1 }];
        control.on_message(
            SHARD,
            Message::Usage(UsagePart {
                number,
                layers,
                stored: vec![StoredUsage { lineage: Lineage(7), bytes: 4, saved_bytes: 5, cold_bytes: 1 }],
                held: vec![(Lineage(7), Layer(1), 3)],
                groups,
            }),
        );
    }
    let layers =
        vec![proto::LayerUsage { lineage: 7, layer: 1, used_bytes: 6, freed_bytes: 3, held_bytes: 9 }];
    let body = Some(Body::UsageReply(proto::UsageReply {
        layers,
        groups: 7,
        stored_bytes: [(7, 12)].into(),
        saved_bytes: [(7, 15)].into(),
        cold_bytes: [(7, 3)].into(),
    }));
    assert_eq!(link.take(), [LinkMessage { request_id: 9, body }]);
}
