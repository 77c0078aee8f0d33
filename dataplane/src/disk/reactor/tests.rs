use std::cell::Cell;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use monoio::time::{sleep, timeout};

use super::*;
use crate::disk::buffers::BufferPool;
use crate::disk::driver::Driver;
use crate::disk::monoio_buffers::SharedGather;
use crate::disk::os;
use crate::disk::runtime::{Runtime, spawn};

const DEADLINE: Duration = Duration::from_secs(30);

fn run(test: impl AsyncFnOnce(Rc<Reactor>)) {
    let test =
        async { timeout(DEADLINE, test(Reactor::of_thread().unwrap())).await.expect("the test hangs") };
    Runtime::new(Driver::IoUring).unwrap().block_on(test);
}

/// Polls an operation once, so that it is staged.
async fn stage(mut operation: std::pin::Pin<&mut impl Future>) {
    assert!(poll_fn(|context| Poll::Ready(operation.as_mut().poll(context).is_pending())).await);
}

fn is_empty(reactor: &Reactor) -> bool {
    let state = reactor.0.borrow();
    state.free.len() == state.slots.len()
}

#[test]
fn a_dropped_receive_keeps_its_buffer_until_the_kernel_has_cancelled_it() {
    run(async |reactor| {
        let (pool, (own, mut other)) = (BufferPool::anonymous(16 << 20), UnixStream::pair().unwrap());
        let used = pool.used_bytes();
        let mut receive = Box::pin(reactor.receive(own.as_raw_fd(), pool.alloc(4096).unwrap()));
        stage(receive.as_mut()).await;
        reactor.round().await;
        drop(receive);
        assert_ne!(pool.used_bytes(), used);
        while !is_empty(&reactor) {
            reactor.round().await;
        }
        assert_eq!(pool.used_bytes(), used);
        other.write_all(b"next").unwrap();
        assert_eq!(reactor.receive(own.as_raw_fd(), Vec::with_capacity(9)).await.1, b"next");
    });
}

/// Its descriptor may belong to another connection by then.
#[test]
fn a_send_that_is_dropped_before_its_submission_sends_nothing() {
    run(async |reactor| {
        let (own, mut other) = UnixStream::pair().unwrap();
        stage(std::pin::pin!(reactor.send(own.as_raw_fd(), b"lost".to_vec(), Wake::AtOnce))).await;
        reactor.send(own.as_raw_fd(), b"sent".to_vec(), Wake::AtOnce).await.0.unwrap();
        drop(own);
        let mut received = Vec::new();
        other.read_to_end(&mut received).unwrap();
        assert_eq!(received, b"sent");
        assert!(is_empty(&reactor));
    });
}

#[test]
fn a_dropped_wait_for_an_eventfd_ends_once_and_takes_no_signal() {
    run(async |reactor| {
        let eventfd = Rc::new(os::eventfd().unwrap());
        let mut wait = Box::pin(reactor.read_counter(&eventfd));
        stage(wait.as_mut()).await;
        reactor.round().await;
        drop(wait);
        while !is_empty(&reactor) {
            reactor.round().await;
        }
        assert_eq!(Rc::strong_count(&eventfd), 1);
        reactor.signal(&eventfd, Wake::AtOnce).await.unwrap();
        assert_eq!(reactor.read_counter(&eventfd).await.unwrap(), 8);
    });
}

#[test]
fn a_deferred_send_returns_without_another_event_and_does_not_wait_for_room() {
    run(async |reactor| {
        let (own, _other) = UnixStream::pair().unwrap();
        let error = loop {
            if let Err(error) = reactor.send(own.as_raw_fd(), vec![0; 16 << 10], Wake::Deferred).await.0 {
                break error;
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
    });
}

#[test]
fn more_operations_than_both_queues_hold_all_end() {
    run(async |reactor| {
        let eventfd = Rc::new(os::eventfd().unwrap());
        os::set_nonblocking(&*eventfd, true).unwrap();
        let signals = Vec::from_iter((0..2 * COMPLETIONS_MAX).map(|_| {
            let (reactor, eventfd) = (Rc::clone(&reactor), Rc::clone(&eventfd));
            spawn(async move { reactor.signal(&eventfd, Wake::Deferred).await.unwrap() })
        }));
        for signal in signals {
            signal.await;
        }
        let mut counter = [0; 8];
        (&*eventfd).read_exact(&mut counter).unwrap();
        assert_eq!(u64::from_ne_bytes(counter), 2 * u64::from(COMPLETIONS_MAX));
    });
}

#[test]
fn a_thread_that_sleeps_in_monoio_wakes_for_the_reactor() {
    run(async |reactor| {
        let (own, mut other) = UnixStream::pair().unwrap();
        let writer = std::thread::spawn(move || {
            for byte in 0..20 {
                std::thread::sleep(Duration::from_micros(500 * u64::from(byte)));
                other.write_all(&[byte]).unwrap();
            }
        });
        for byte in 0..20 {
            assert_eq!(reactor.receive(own.as_raw_fd(), vec![0].into_boxed_slice()).await.1[..], [byte]);
        }
        writer.join().unwrap();
    });
}

#[test]
fn buffers_that_were_sent_in_place_stay_allocated_until_the_kernel_releases_them() {
    run(async |reactor| {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let own = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let other = listener.accept().unwrap().0;
        let pool = BufferPool::anonymous(64 << 20);
        let (used, releases) = (pool.used_bytes(), Rc::new(Cell::new(0)));
        // The peer reads nothing, so the last sends stay in the own socket.
        let (mut sends, mut expected) = (0, Vec::new());
        while releases.get() == sends {
            let (mut data, mut shared) = (pool.alloc(128 << 10).unwrap(), SharedGather::default());
            data.fill(sends as u8);
            shared.fill(|gather| gather.push_data(data.freeze()));
            let releases = Rc::clone(&releases);
            let on_release = move |release| {
                assert_eq!(release, Release::Copied, "loopback copies");
                releases.update(|count| count + 1);
            };
            let sent = reactor.send_in_place(own.as_raw_fd(), shared, on_release).await;
            expected.resize(expected.len() + sent.unwrap(), sends as u8);
            sends += 1;
            sleep(Duration::from_millis(50)).await;
        }
        assert_ne!(pool.used_bytes(), used);
        std::iter::from_fn(|| pool.alloc(128 << 10))
            .collect::<Vec<_>>()
            .iter_mut()
            .for_each(|data| data.fill(255));

        let mut received = Vec::new();
        while received.len() < expected.len() {
            received.extend(reactor.receive(other.as_raw_fd(), Vec::with_capacity(1 << 20)).await.1);
        }
        assert!(received == expected);
        while releases.get() < sends {
            sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(pool.used_bytes(), used);
    });
}

#[test]
fn a_task_that_never_pauses_does_not_hold_back_the_operations_of_others() {
    run(async |reactor| {
        let (own, _other) = UnixStream::pair().unwrap();
        let is_sent = Rc::new(Cell::new(false));
        let waker = Rc::new(Cell::new(None::<Waker>));
        // Two tasks wake each other. Each step takes a whole period.
        let [first, second] = [(); 2].map(|()| {
            let (is_sent, waker, mut steps) = (Rc::clone(&is_sent), Rc::clone(&waker), 0);
            spawn(poll_fn(move |context| {
                std::thread::sleep(Duration::from_nanos(PERIOD_NS));
                waker.replace(Some(context.waker().clone())).inspect(Waker::wake_by_ref);
                steps += 1;
                if is_sent.get() || steps == 1000 { Poll::Ready(is_sent.get()) } else { Poll::Pending }
            }))
        });
        reactor.send(own.as_raw_fd(), b"sent".to_vec(), Wake::AtOnce).await.0.unwrap();
        is_sent.set(true);
        assert!(first.await && second.await);
    });
}
