//! Reports the guests and the pools of this host: after each event of libvirt, and when xsan-control asks.
//!
//! No report waits for the monitor of a guest, or for a pool. So one that hangs hides no guest.

use std::ffi::c_void;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use virt::connect::Connect;
use virt::error::Error;
use virt::{event, sys};
use xsan_control_guests::messages::{Host, State};

use crate::{Connection, Failure, answer, describe, pools};

/// Interval of reports without an event. libvirt has none for some changes of a disk.
const INTERVAL: Duration = Duration::from_secs(5);
/// Events of this time share one report.
const SETTLE: Duration = Duration::from_millis(20);
/// Wait before the next connection.
const RETRY: Duration = Duration::from_secs(1);
const EVENTS: [sys::virDomainEventID; 6] = [
    sys::VIR_DOMAIN_EVENT_ID_LIFECYCLE,
    sys::VIR_DOMAIN_EVENT_ID_IO_ERROR,
    sys::VIR_DOMAIN_EVENT_ID_DEVICE_ADDED,
    sys::VIR_DOMAIN_EVENT_ID_DEVICE_REMOVED,
    sys::VIR_DOMAIN_EVENT_ID_TRAY_CHANGE,
    sys::VIR_DOMAIN_EVENT_ID_BLOCK_JOB_2,
];

/// Whether a look at libvirt is due.
struct Due(Mutex<bool>, Condvar);

static REPORT: Due = Due(Mutex::new(false), Condvar::new());
static POOLS: Due = Due(Mutex::new(false), Condvar::new());

impl Due {
    fn wake(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = true;
        self.1.notify_one();
    }

    fn wait(&self) {
        let due = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        drop(self.1.wait_timeout_while(due, INTERVAL, |is_due| !*is_due));
        thread::sleep(SETTLE);
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }
}

/// libvirt passes further arguments for most events. Its interface takes this type for all of them.
extern "C" fn on_event(_: sys::virConnectPtr, _: sys::virDomainPtr, _: *mut c_void) {
    REPORT.wake();
}

/// Ends the process with its input: `xsan-control` has ended.
pub fn run() -> Result<(), Failure> {
    thread::spawn(|| {
        std::io::stdin().lines().map_while(Result::ok).for_each(|_| REPORT.wake());
        std::process::exit(0);
    });
    event::event_register_default_impl()?;
    thread::spawn(|| while event::event_run_default_impl().is_ok() {});
    thread::spawn(follow_pools);
    loop {
        // libvirtd may not run, or may just restart.
        if let Ok(Connection(connection)) = &Connection::open() {
            let callbacks: Vec<i32> =
                EVENTS.into_iter().filter_map(|id| register(connection, id).ok()).collect();
            report(connection)?;
            for callback in callbacks {
                // Each callback keeps the connection open.
                // SAFETY: the connection is open, and the number is that of one of its callbacks.
                unsafe { sys::virConnectDomainEventDeregisterAny(connection.as_ptr(), callback) };
            }
            answer(None::<Host>)?;
        }
        thread::sleep(RETRY);
    }
}

/// libvirt answers no question about pools while it refreshes one, which takes long if a file is away.
fn follow_pools() {
    loop {
        POOLS.wait();
        if let Ok(Connection(connection)) = &Connection::open() {
            while connection.is_alive().unwrap_or(false) {
                if pools::update(connection) {
                    REPORT.wake();
                }
                POOLS.wait();
            }
        }
    }
}

fn register(connection: &Connect, id: sys::virDomainEventID) -> Result<i32, Error> {
    let (all, id) = (std::ptr::null_mut(), id.cast_signed());
    // SAFETY: the connection is open, and the callback reads none of its arguments.
    let callback = unsafe {
        sys::virConnectDomainEventRegisterAny(
            connection.as_ptr(),
            all,
            id,
            Some(on_event),
            std::ptr::null_mut(),
            None,
        )
    };
    if callback < 0 { Err(Error::last_error()) } else { Ok(callback) }
}

/// Reports until the connection breaks. A failed look reports nothing, because a missing guest would lose its holds.
fn report(connection: &Connect) -> Result<(), Failure> {
    let memory_bytes = connection.get_node_info().map_or(0, |info| info.memory << 10);
    while connection.is_alive().unwrap_or(false) {
        if let Ok(all) = describe::guests(connection) {
            let (stopped, guests) = all.into_iter().partition(|guest| guest.state == State::ShutOff);
            answer(Some(Host { guests, stopped, memory_bytes, pools: pools::known() }))?;
            POOLS.wake();
        }
        if connection.is_alive().unwrap_or(false) {
            REPORT.wait();
        }
    }
    Ok(())
}
