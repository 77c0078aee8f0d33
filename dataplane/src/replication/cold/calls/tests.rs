//! Tests of calls to keepers that are slow, or whose journals are full.

use xsan_formats::wire::header::Header;

use super::*;

const MS: u64 = 1_000_000;
const STORE: StoreId = StoreId(7);

fn open(calls: &mut Calls, number: u64, caller: Caller, sent_ns: u64) {
    let keeper = Keeper { position: 0, is_incoming: false, node: NodeId(2), store: STORE };
    let put =
        matches!(caller, Caller::Task(..)).then(|| Box::new(Frame::new(Header::new(Opcode::PutFragment))));
    let deadline_ns = sent_ns + TIMEOUT_NS;
    let call = Call {
        caller,
        keeper,
        index: 0,
        is_member: false,
        parts: Vec::new(),
        awaited: 1,
        sent_ns,
        deadline_ns,
        is_late: false,
        put,
        resend_ns: None,
    };
    calls.open.insert(number, call);
}

fn reply(request_id: u64, status: Option<Code>) -> Frame {
    let mut header = Header { request_id, status, ..Header::new(Opcode::FragmentsReply) };
    header.set_wide(u64::MAX);
    Frame::new(header)
}

/// Regression: when one journal was full, all keepers got their fragments again. 4+2 wrote 100 times its data.
#[test]
fn a_full_journal_gets_its_fragment_again_ever_more_rarely_and_then_fails_it() {
    let (mut calls, mut now_ns, mut sent) = (Calls::default(), 0, Vec::new());
    open(&mut calls, 1, Caller::Task(GroupId(0), 1), now_ns);
    while calls.on_reply(reply(1, Some(Code::JournalFull)), now_ns).is_none() {
        let before = sent.len();
        while sent.len() == before {
            now_ns += 20 * MS;
            calls.resend(now_ns, &mut sent);
            assert!(calls.on_tick(now_ns).iter().all(|answer| answer.result.is_none()), "it has timed out");
            assert!(calls.is_jammed(STORE, now_ns));
        }
    }
    assert!(now_ns >= RESEND_NS && sent.len() < 30, "{} times in {now_ns} ns", sent.len());
    assert!(calls.is_idle() && !calls.is_silent(STORE));
    open(&mut calls, 2, Caller::Task(GroupId(0), 2), now_ns);
    assert!(calls.on_reply(reply(2, None), now_ns).is_some() && !calls.is_jammed(STORE, now_ns));
}

/// Regression: when all keepers were slow, each read decoded, which made them slower still.
#[test]
fn a_read_is_late_only_if_it_is_much_slower_than_the_others() {
    let mut calls = Calls::default();
    let mut is_late = |number: u64, took_ms: u64| {
        let sent_ns = number * 10_000 * MS;
        open(&mut calls, number, Caller::Read(number), sent_ns);
        let late = calls.on_tick(sent_ns + took_ms * MS);
        calls.on_reply(reply(number, None), sent_ns + took_ms * MS);
        !late.is_empty()
    };
    let late = Vec::from_iter((0..100).filter(|number| is_late(*number, 400)));
    assert!(late.first() == Some(&0) && late.len() < 10, "{late:?}");
    assert!(is_late(100, 1500));
}
