//! Limits of a volume's I/O at the gateway.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::raw::{Raw, pattern};
use crate::server::Server;

mod timed {
    use super::*;

    #[test]
    fn connections_share_the_limit_of_their_volume() {
        let server = Server::start();
        let shared = &server.volumes[0];
        shared.iops_max.store(100, Ordering::Relaxed);
        let mut clients: Vec<Raw> = (0..4).map(|_| Raw::open(&server, "disk")).collect();
        let started = Instant::now();
        std::thread::scope(|scope| {
            for client in &mut clients {
                scope.spawn(|| (0..25).for_each(|_| assert_eq!(client.write(0, &pattern(1, 4096)), 0)));
            }
        });
        // The first of 100 requests are the burst: 50 ms.
        let least = Duration::from_millis(900);
        assert!(started.elapsed() >= least, "{:?}", started.elapsed());
        assert!(shared.limited_ns.load(Ordering::Relaxed) >= least.as_nanos() as u64);
        // Without the limit, the next requests do not wait.
        shared.iops_max.store(0, Ordering::Relaxed);
        let started = Instant::now();
        (0..100).for_each(|_| assert_eq!(clients[0].write(0, &pattern(1, 4096)), 0));
        assert!(started.elapsed() < least, "{:?}", started.elapsed());
        clients.into_iter().for_each(Raw::disconnect);
        server.assert_quiet();
    }
}
