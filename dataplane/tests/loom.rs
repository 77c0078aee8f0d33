//! Model check of `Parker`, which lets shards sleep. It tries every interleaving of the memory model.
//!
//! The model runs the shards' own code with the atomics of loom.

#[path = "../src/shard/parker.rs"]
mod parker;

// With loom's own `Arc`, each count would multiply the interleavings.
use std::sync::Arc;

use loom::sync::atomic::{self, AtomicUsize, Ordering};
use loom::thread;
use parker::Parker;

/// Replaces the queue by its length and the eventfd by the number of its signals.
#[derive(Default)]
struct Shared {
    queued: AtomicUsize,
    wakes: AtomicUsize,
    parker: Parker,
}

#[test]
fn a_sleeping_consumer_is_always_woken() {
    loom::model(|| {
        let shared = Arc::new(Shared::default());
        let producers: Vec<_> = (0..2)
            .map(|_| {
                let shared = shared.clone();
                thread::spawn(move || {
                    shared.queued.fetch_add(1, Ordering::Release);
                    if shared.parker.must_wake() {
                        shared.wakes.fetch_add(1, Ordering::Release);
                    }
                })
            })
            .collect();
        let taken = shared.queued.swap(0, Ordering::Acquire);
        let sleeps = shared.parker.park(|| shared.queued.load(Ordering::Acquire) == 0);
        producers.into_iter().for_each(|producer| producer.join().unwrap());
        shared.parker.unpark();
        if sleeps && taken < 2 {
            assert!(
                shared.wakes.load(Ordering::Acquire) > 0,
                "the consumer sleeps on {} messages",
                2 - taken
            );
        }
    });
}
