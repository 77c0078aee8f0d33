//! A TCP proxy that can hold back all bytes of its clients, and their closes, and deliver them later.

use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use anyhow::Result;

/// Its threads end with the test's process.
pub struct Proxy {
    pub address: SocketAddr,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    holds: AtomicBool,
    held_bytes: AtomicUsize,
}

impl Proxy {
    pub fn start(at: IpAddr, server: SocketAddr) -> Result<Self> {
        let (listener, shared) = (TcpListener::bind((at, 0))?, Arc::<Shared>::default());
        let proxy = Self { address: listener.local_addr()?, shared: shared.clone() };
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let Ok(server) = TcpStream::connect(server) else { continue };
                let ends = Arc::new([client, server]);
                ends.iter().for_each(|end| drop(end.set_nodelay(true)));
                for (from, shared) in [(0, shared.clone()), (1, Arc::default())] {
                    let ends = ends.clone();
                    thread::spawn(move || carry(&ends[from], &ends[1 - from], &shared));
                }
            }
        });
        Ok(proxy)
    }

    pub fn hold(&self) {
        self.shared.holds.store(true, SeqCst);
    }

    /// Returns the least number of bytes that were held back.
    pub fn release(&self) -> usize {
        self.shared.holds.store(false, SeqCst);
        self.shared.held_bytes.swap(0, SeqCst)
    }
}

fn carry(mut from: &TcpStream, mut to: &TcpStream, shared: &Shared) {
    let mut bytes = vec![0; 1 << 20];
    loop {
        let count = from.read(&mut bytes).unwrap_or(0);
        if shared.holds.load(SeqCst) {
            shared.held_bytes.fetch_add(count, SeqCst);
        }
        while shared.holds.load(SeqCst) {
            thread::sleep(Duration::from_millis(5));
        }
        if count == 0 || to.write_all(&bytes[..count]).is_err() {
            return drop(to.shutdown(Shutdown::Write));
        }
    }
}
