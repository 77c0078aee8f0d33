use super::*;

const GUEST: Writer = Writer::Process { pid: 7, run: 1 };
const REMOTE: Writer =
    Writer::Host { address: Some(IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1))), boot: 0 };

/// The writers after a restart, when a group has lost the earlier writes.
fn restarted() -> Writers {
    let mut writers = Writers::default();
    [GUEST, REMOTE].into_iter().for_each(|writer| writers.restore(writer, Risk::Unflushed));
    writers.on_loss(true);
    writers
}

fn flush_fails(writers: &mut Writers, number: u64) -> bool {
    writers.on_first_change(number);
    writers.on_flush(number).is_some()
}

#[test]
fn a_writer_that_returns_inherits_its_loss_until_it_has_seen_it_and_closes_the_volume() {
    for writer in [GUEST, REMOTE] {
        let mut writers = restarted();
        assert!(!writers.take_failing(), "the writer may never return");
        let (silent, _) = writers.connect(writer);
        writers.disconnect(silent);
        let (number, _) = writers.connect(writer);
        assert!(flush_fails(&mut writers, number) && flush_fails(&mut writers, number));
        assert!(writers.take_failing() && writers.take_failing());
        assert!(writers.at_risk().any(|(one, risk, _)| (one, risk) == (writer, Risk::Lost)));
        // A broken connection ended the error, so the repeated flush of a paused guest succeeded.
        let (early, _) = writers.connect(writer);
        assert!(flush_fails(&mut writers, early));
        [number, early].into_iter().for_each(|number| _ = writers.disconnect(number));
        let (number, _) = writers.connect(writer);
        assert!(flush_fails(&mut writers, number) && writers.take_failing());
        writers.on_close(number);
        writers.disconnect(number);
        let (number, _) = writers.connect(writer);
        assert!(!flush_fails(&mut writers, number) && !writers.take_failing());
    }
}

#[test]
fn a_new_client_inherits_nothing_even_if_further_groups_report_the_loss() {
    let mut writers = restarted();
    let (process, mark) = writers.connect(Writer::Process { pid: 7, run: 2 });
    mark.is_active.store(true, SeqCst);
    let [reading, other] = [(), ()].map(|()| writers.connect(REMOTE).0);
    writers.on_start_read(reading);
    for _ in 0..2 {
        assert!([other, reading, process].iter().all(|number| !flush_fails(&mut writers, *number)));
        assert!(!writers.take_failing());
        writers.on_loss(true);
    }
}

#[test]
fn a_read_of_the_first_page_does_not_excuse_a_known_client() {
    let mut writers = restarted();
    let [process, host] = [GUEST, REMOTE].map(|writer| writers.connect(writer).0);
    writers.on_first_change(host);
    for number in [process, host] {
        writers.on_start_read(number);
        assert!(flush_fails(&mut writers, number));
    }
}

#[test]
fn a_writer_leaves_the_record_when_it_is_idle_and_flushed() {
    let mut writers = Writers::default();
    let (number, mark) = writers.connect(GUEST);
    mark.is_active.store(true, SeqCst);
    let mut tick = |is_flushed| {
        writers.review(true, || is_flushed);
        (writers.are_idle(), writers.at_risk().count())
    };
    assert_eq!([true, true, false, true].map(&mut tick), [(false, 1), (true, 1), (true, 1), (true, 0)]);
    writers.disconnect(number);
    writers.forget(|_| false);
    assert!(writers.is_empty());
}

#[test]
fn the_late_end_of_a_broken_connection_does_not_fail_a_new_client_of_its_host() {
    let mut writers = restarted();
    let (old, _) = writers.connect(REMOTE);
    assert!(flush_fails(&mut writers, old));
    let (new, _) = writers.connect(REMOTE);
    writers.on_start_read(new);
    assert!(!flush_fails(&mut writers, new) && flush_fails(&mut writers, old));
    [old, new].into_iter().for_each(|number| _ = writers.disconnect(number));
    let (again, _) = writers.connect(REMOTE);
    assert!(!flush_fails(&mut writers, again));
}
